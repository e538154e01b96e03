//! The NAT gateway, which connects containers to external networks and serves their published ports.
//!
//! Each worker has one [`Gateway`], which owns the flows of the containers whose ports the worker owns. The worker passes it the
//! packets that leave their network ([`Gateway::handle_packet`]). All of the gateway's sockets are in one epoll set, and the
//! worker calls [`Gateway::serve`] when that set is readable. The gateway reaches the containers only through the [`Switch`]
//! trait. Packet formats, egress rules and the TCP state machine are pure code, in [`vswitch_datapath::gateway`].
//!
//! A flow takes one of two paths:
//!
//! - A *proxied* flow passes its data through a host socket (userspace NAT).
//! - An *offloaded* flow is translated by eBPF programs (kernel NAT). [`host_policy`] decides whether the host allows this.
//!
//! # Example: a container opens a TCP connection
//! 1. The eBPF programs pass the SYN to the worker. [`Gateway::handle_packet`] checks its source address, and calls
//!    `tcp::handle_segment`.
//! 2. No flow has these addresses, so `tcp::open_outbound` checks the egress rules and the container's flow limits. It then tries
//!    to offload the connection, and proxies the connection if that fails.
//!
//! If the connection is offloaded:
//!
//! 3. `offload::tcp::open_outbound` reserves a host port, installs the translation in the eBPF maps, and sends the translated SYN
//!    through a raw socket, so that the host's firewall sees it.
//! 4. The eBPF programs (`switch/fastpath/bpf/nat.h`) translate the SYN-ACK and the packets that follow, without the worker. If
//!    the host's firewall might drop the connection, the worker first passes one packet in each direction through the firewall
//!    (`offload::tcp::bypass`).
//! 5. A timer calls `OffloadedConnection::check`, which reads the connection's counters from the maps and removes the flow once
//!    it is closed or forbidden.
//! 6. If the container retransmits the SYN, and the destination has not replied to any recent offloaded connection,
//!    `OffloadedConnection::handle_segment` gives up, and `tcp::restart_proxied` starts again with a host socket.
//!
//! If the connection is proxied:
//!
//! 3. `tcp::connect` starts a non-blocking connect(2) and adds the socket to the epoll set. The container gets no reply yet.
//! 4. When the socket has connected, [`Gateway::serve`] calls `ProxiedConnection::serve`, which sends the container a SYN-ACK.
//! 5. `ProxiedConnection::handle_segment` writes the container's data to the socket, and `serve` copies the socket's data into
//!    segments for the container.
//!
//! # Modules
//! | Module | Contents |
//! | --- | --- |
//! | `gateway` | The entry points, which pass each packet, event and timer to its flow |
//! | `flow`, `admission`, `handshakes`, `mappings` | The flow table, its limits, and eviction |
//! | `flow_io`, `scheduler` | The epoll set, the timers and the other resources that all protocols share |
//! | `tcp`, `udp`, `echo`, `icmp_errors`, `resolver` | One module per protocol, including its published ports |
//! | `lost_addresses` | Detects that the host has lost a flow's source address |
//! | `early_packets` | Packets that a container sends before the gateway knows its flows and published ports |
//! | `host_link` | Flows to the host itself, which must pass its firewall |
//! | `offload` | Kernel NAT |
//! | `hairpin`, `remote_containers` | Published ports with a client on this host, or with a container on another host |
//!
//! # Invariants
//! 1. Every socket call is non-blocking, and each call into the gateway does a limited amount of work.
//! 2. The number of flows is limited per container and per worker.
//! 3. A container's flows are closed when its port is detached.
//! 4. A remote peer gets a FIN only after the container's whole stream, even if the process is killed (`tcp::ending`).
#![forbid(unsafe_code)]
// These macros panic if the write fails, as it does on a full disk.
#![cfg_attr(not(test), deny(clippy::print_stderr, clippy::print_stdout))]

pub use context::{Context, Switch};
pub use early_packets::TargetPorts;
pub use flow::{FlowInfo, FlowKey, FlowPage};
pub use flow_io::GatewayCells;
pub use gateway::{Gateway, GatewayConfig, Listener, Publication};
pub use hairpin::Divert;
pub use host_link::{HostLink, LinkNumber};
pub use resolver::NameServers;
pub use tcp::lost::ContainerSocket;
pub use tcp::published::replicas::SPARE_PORT;
pub use udp::UdpClient;

use flow::{After, ContainerSide, Flow, FlowTuple};
use flow_io::Io;

mod admission;
mod container_writer;
mod context;
mod datagram_socket;
mod early_packets;
mod echo;
mod flow;
mod flow_io;
mod gateway;
mod hairpin;
mod handshakes;
mod host_link;
pub mod host_policy;
mod icmp_errors;
mod lost_addresses;
mod mappings;
mod offload;
mod port_counts;
mod receive_buffer;
mod remote_containers;
mod resolver;
mod scheduler;
mod tcp;
mod udp;
