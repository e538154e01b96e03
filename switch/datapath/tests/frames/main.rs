//! Tests the datapath against models and simulated hosts. The tests share one binary to save link time. Only the allocation test
//! is separate, because it needs its own allocator.

mod coalesce;
mod gso;
mod guard;
mod hosts;
mod isolation;
mod model;
mod segments;
mod tcp_flow;
mod tcp_path;
mod tcp_world;
