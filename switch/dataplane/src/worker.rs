//! The workers: threads that read frames from ports and tunnels, call [`decide`] to choose a destination, and write the frames
//! out.
//!
//! # Theory of operation
//! Each port is owned by one worker, which reads the port's device and has its NAT flows and impairments. A virtual machine, which
//! can keep a worker busy, goes to the worker with the fewest of them. Any other port goes to worker `port % workers`. If a TAP has
//! several queues, the next workers read the others, and pass the frames that need the owner's state to the owner (`handoff`).
//! Otherwise, the worker that reads a frame also writes it to its destination, so the frames of a flow stay in order. Every worker
//! can therefore write to all ports.
//!
//! Below the control plane's handle, a frame passes through these layers from the top down. A module uses only those that come
//! after it in the table.
//!
//! | Layer | Modules |
//! | --- | --- |
//! | Control | `dataplane` |
//! | Scheduling | `worker_loop`, `engine`, `pipeline` |
//! | Input | `vm_input`, `port_input`, `decryption`, `tunnel_admission`, `tunnel`, `released`, `impairments`, `ack_pacing` |
//! | Decision | `delivery` |
//! | Output | `gateway_output`, `tunnel_output`, `underlay_output`, `output` |
//! | Ports | `port_link`, `port_config`, `handoff`, `inbound_frames`, `meter`, `device`, `source`, `raw_frame`, `wake` |
//!
//! An I/O engine (`engine`) reads and writes the frames. There are two engines, based on io_uring and on epoll. All other code is
//! shared between them. An engine knows two kinds of input (`source`): descriptors from which it reads frames, and descriptors
//! that only signal readiness. A TAP is of the first kind. The devices in [`crate::vm`] and [`crate::xdp`] are of the second, and
//! `vm_input` reads their frames.
//!
//! Ports and underlay receivers share a worker's time according to the cost of their frames rather than the frame count
//! ([`budget`](vswitch_datapath::budget)). If a port floods, or its frames are segmented into hundreds of datagrams, the worker
//! defers that port, counts the deferral, and continues to serve the others. To keep a busy TAP's queue short, the worker
//! paces the ACKs for its bulk TCP connections ([`held_acks`](vswitch_datapath::held_acks)).
//!
//! With epoll, the worker reads a burst of at most [`DataplaneConfig::burst_frames`] frames from each ready port in turn, and
//! collects new events between rounds. A port leaves the rotation when its device is empty, and its next frame triggers a new
//! event. Each frame is written before the next is read, so a worker needs only one buffer. With io_uring, the kernel reads ahead
//! into a limited number of buffers, and frames are written in order, in batches.
//!
//! A frame is written with the virtio-net header that it arrived with. The receiving kernel completes checksums and segmentation.
//!
//! Frames to and from other hosts go through the [`Underlay`], which can be added, replaced or removed at any time. Every worker
//! sends through the underlay and reads a subset of its receiving sockets. The kernel distributes flows among those sockets. A
//! received batch is forwarded completely before the next round. Encrypted networks have a second underlay with its own UDP port.
//!
//! # Invariants
//! 1. A worker blocks only while it polls. Devices are non-blocking, tables are loaded without a lock, and the reply channels to
//!    the control plane always have capacity.
//! 2. Nothing is allocated per frame.
//! 3. Any device or underlay error drops one frame and is counted.
//! 4. Once [`Dataplane::detach`] has returned a device, no worker uses it.
//!
//! # Errors
//! When a TAP's interface is removed, the worker reports it once through [`DataplaneConfig::on_port_death`] and stops reading it.
//! With io_uring, this report can be missed. The kernel wakes a TAP's readers before it detaches the device (tun_detach_all,
//! drivers/net/tun.c), so a read in between finds no frame and is never woken again. The control plane therefore calls
//! [`Dataplane::find_dead`] periodically. The device stays attached until the control plane detaches it, and frames sent to it
//! are counted as [`DropReason::TapGone`]. A worker cannot detect that the last process in a namespace has exited, because the
//! TAPs keep the namespace alive (see [`crate::tap`]).
//!
//! If a worker panics or its engine fails permanently, the failure is reported to [`DataplaneConfig::vitals`].
//!
//! [`decide`]: vswitch_datapath::forward::decide
//! [`Underlay`]: crate::underlay::Underlay
//! [`DropReason::TapGone`]: vswitch_datapath::forward::DropReason::TapGone

pub use dataplane::{
    AttachError, Dataplane, DataplaneConfig, DetachError, PublishError, SetLinkError, SetUnderlayError,
    WorkerError,
};
pub use device::Device;
pub use engine::{EngineError, EngineKind};
pub use impairments::PortImpairmentStats;
pub use port_config::{PortConfig, PortImpairments, RuleId};

mod ack_pacing;
mod dataplane;
mod decryption;
mod delivery;
mod device;
mod engine;
mod gateway_output;
mod handoff;
mod impairments;
mod inbound_frames;
mod meter;
mod output;
mod pipeline;
mod port_config;
mod port_input;
mod port_link;
mod raw_frame;
mod released;
mod source;
mod tunnel;
mod tunnel_admission;
mod tunnel_output;
mod underlay_output;
mod vm_input;
mod wake;
mod worker_loop;
