//! The test harness: machines made of namespaces, daemons on them, and traffic between their containers.
//!
//! Each test creates a [`Lab`]: a [`Host`] with a `vswitchd` on it. Tests are isolated from each other and
//! leave nothing behind, so that they can run in parallel. They use the daemon as users do, through
//! `vswitchctl` and HTTP.
//!
//! | module | content |
//! | --- | --- |
//! | [`host`] | a machine: namespaces with their own pid 1 |
//! | [`process`] | a process on a machine, and the output of a completed one |
//! | [`lab`] | a machine with a daemon that can be killed and restarted |
//! | [`boot`] | a machine that loses power and reboots |
//! | [`systemd`] | a Debian 13 machine whose real systemd is process 1 |
//! | [`descriptor_store`] | the store in which systemd keeps a daemon's descriptors, without systemd |
//! | [`docker`] | a machine with a Docker engine as well |
//! | [`docker29`] | the plugin calls of Docker Engine 29, without that engine |
//! | [`control_group`] | the cgroup of an engine's containers |
//! | [`podman`] | a machine with Podman as well |
//! | [`containerd`] | a machine with containerd as well, which starts pods for a kubelet |
//! | [`frr`] | FRR routers, run directly or from an image |
//! | [`rootless`] | an unprivileged user on a machine, who runs rootless daemons |
//! | [`cni`] | a simulated container that is connected through the `vswitch-cni` plugin |
//! | [`cluster`] | machines with daemons, joined by a bridge, whose cables can be unplugged |
//! | [`nat`] | home routers that masquerade their private networks |
//! | [`lan`] | a LAN with a router and other machines |
//! | [`dhcp`] | DHCP servers for that LAN, and a reference client |
//! | [`guest`] | a virtual machine in QEMU |
//! | [`ctl`] | `vswitchctl` on a machine, and its output |
//! | [`pinging`] | a continuous ping that counts losses |
//! | [`impairment`] | impaired links, and the frames that they lose |
//! | [`internet`] | an internet link with delay, a rate, a queue, loss and an MTU |
//! | [`home`] | a server, its client, and a home machine behind such a link |
//! | [`ssh`] | shells on the other machines of a cluster |
//! | [`node_settings`] | checks of lab node settings, for Docker and Podman |
//! | [`terminal`] | a process behind a pseudo-terminal |
//! | [`http`] | requests to the daemon, well-formed or not |
//! | [`hung`] | a file system that never responds |
//! | [`endpoint`] | a container in a network, and sockets inside it |
//! | [`engines`] | the I/O engines that work on this machine |
//! | [`netns`] | sockets and settings inside a container's network namespace |
//! | [`outside`] | a router and an external host with public addresses |
//! | [`name_server`] | a DNS server with records that a test chooses |
//! | [`c_library`] | name resolution by glibc and musl |
//! | [`packet`] | raw Ethernet frames |
//! | [`front_end`] | a simulated vhost-user guest |
//! | [`shared_memory`] | a guest's memory, mapped for the benchmarks |
//! | [`xdp`] | an XDP program for the interfaces of containers |
//! | [`pattern`] | pseudorandom data that reveals damage to a stream |
//! | [`attack`] | containers that attack the switch |
//! | [`client_attack`] | clients that overload the API |
//! | [`capture`] | captures by `vswitchctl`, and dissection of frames with tshark |
//! | [`overlay`] | two hosts with a container each, and a choice of switches between them |
//! | [`ovs`] | Open vSwitch, as one of these switches |
//! | [`dpdk`] | DPDK's testpmd, as a guest on vhost-user ports |
//! | [`pages`] | the pages of the documentation, with the commands that they show |
//! | [`flags`] | the flags of Docker, in its help and in our documentation |
//! | [`flows`] | numbered datagrams that detect loss and reordering |
//! | [`footprint`] | resources in use on a machine, to detect leaks |
//! | [`wait`] | polling for a condition |
//! | [`simulator`] | a cluster in one process, with faults, reproducible from a seed |
//! | [`fuzz`] | the functions that libFuzzer and the suite `fuzz_regression` run |
//!
//! Tests wait by polling, with a deadline far beyond what a healthy system needs; none asserts how long an
//! operation took.

pub mod attack;
pub mod boot;
pub mod c_library;
pub mod capture;
pub mod client_attack;
pub mod cluster;
pub mod cni;
pub mod containerd;
pub mod control_group;
pub mod ctl;
pub mod descriptor_store;
pub mod dhcp;
pub mod docker;
pub mod docker29;
pub mod dpdk;
pub mod endpoint;
pub mod engines;
pub mod flags;
pub mod flows;
pub mod footprint;
pub mod front_end;
pub mod frr;
pub mod fuzz;
pub mod guest;
pub mod home;
pub mod host;
pub mod http;
pub mod hung;
pub mod impairment;
pub mod internet;
pub mod lab;
pub mod lan;
pub mod name_server;
pub mod nat;
pub mod netns;
pub mod node_settings;
pub mod outside;
pub mod overlay;
pub mod ovs;
pub mod packet;
pub mod pages;
pub mod pattern;
pub mod pinging;
pub mod podman;
pub mod process;
pub mod rootless;
pub mod shared_memory;
pub mod simulator;
pub mod ssh;
pub mod systemd;
pub mod terminal;
pub mod wait;
pub mod xdp;

pub use cluster::Cluster;
pub use endpoint::Endpoint;
pub use host::{Host, binary};
pub use lab::Lab;
pub use outside::Outside;
