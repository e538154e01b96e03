//! Containers run by a real Podman.
//!
//! All tests are in one module, so that they can be excluded by name when Podman cannot run for lack of root.

mod with_podman;
