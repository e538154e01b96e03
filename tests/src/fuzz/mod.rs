//! Fuzz functions. Each takes arbitrary bytes and panics if a property does not hold. libFuzzer drives them (see `tests/fuzz`),
//! and the `fuzz_regression` suite runs them on the committed corpus and on a limited number of mutations.

mod burst;
mod cluster_port;
mod decoding;
mod dhcp;
mod docker;
mod encrypted_paths;
mod encryption;
mod forward_path;
mod fragments;
mod guest_dhcp;
mod icmp;
mod packets;
mod script;
mod stream_socket;
mod tcp_flow;
mod template;
mod tunnel;
mod vhost_user;

pub use burst::burst;
pub use cluster_port::cluster_port;
pub use decoding::{api_decoding, stream_decoding};
pub use dhcp::dhcp;
pub use docker::{dns, docker_calls};
pub use encrypted_paths::encrypted_paths;
pub use encryption::encrypted;
pub use forward_path::forward_path;
pub use fragments::icmp_and_fragments;
pub use guest_dhcp::guest_dhcp;
pub use stream_socket::stream_socket;
pub use tcp_flow::tcp_flow;
pub use template::template;
pub use tunnel::{gso, vxlan};
pub use vhost_user::{vhost_user, virtqueue};
