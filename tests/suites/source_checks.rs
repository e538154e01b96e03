//! The checks of the source code. They are a binary of their own, so that they can run without building the other suites.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod build_settings;
mod tidy;
