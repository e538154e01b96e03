//! Diagnostic commands. Unlike the queries in [`read`](crate::read), they send probes, enter containers and ask other nodes.

pub mod capture;
pub mod doctor;
pub mod query;
pub mod topology;
pub mod trace;
pub mod verify;
