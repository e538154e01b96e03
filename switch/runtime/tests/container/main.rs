//! Tests with real containers, covering namespaces, terminals, logs and cleanup after a crash.
//!
//! These tests need root privileges, and busybox for the root file system.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

vswitch_needs::needs!(FullRun, Namespaces);

mod bounds;
mod files;
mod lab;
mod lifecycle;
mod nested;
mod streams;
