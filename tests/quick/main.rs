//! The integration tests that `make test` runs. The slow ones are in `tests/suites`.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod fuzz_regression;
mod guide;
mod isolation;
mod overlay;
mod restart;
mod simulator;
