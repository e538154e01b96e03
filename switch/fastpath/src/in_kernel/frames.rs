//! Helpers that build test frames and compare the eBPF program's verdict with that of `decide`.

use std::net::{Ipv4Addr, Ipv6Addr};
use std::os::fd::{AsFd, AsRawFd};
use std::time::Instant;

use vswitch_datapath::forward::{Decision, Fdb, Ingress, Verdict, decide};
use vswitch_datapath::frame::Frame;
use vswitch_datapath::tables::Tables;
use vswitch_proto::id::{MacAddr, PortId, Vni};
use vswitch_sys::bpf::{Map, Program, TestInput};
use zerocopy::IntoBytes;

use super::mutation::{Check, TESTING};
use crate::layout::{Settings, endpoint_key, wire_key};
use crate::{FastPath, LOOPBACK, PortEntry};

/// Placeholder interface index for the VXLAN device.
pub(super) const DEVICE: u32 = u32::MAX;

/// TC_ACT_REDIRECT.
const REDIRECTED: u32 = 7;

/// Address of this host's tunnel endpoint.
const LOCAL_VTEP: Ipv4Addr = Ipv4Addr::new(10, 8, 0, 9);

/// A program that gives a frame a tunnel key, as the VXLAN device does, and then passes the frame to `from_tunnel`.
pub(super) struct TunnelProgram {
    entry: Program,
    /// The program array that holds `from_tunnel`. The kernel empties it when it is closed.
    _next: Map,
}

pub(super) fn ethernet(to: MacAddr, from: MacAddr, ethertype: u16, packet: &[u8]) -> Vec<u8> {
    [&to.0[..], &from.0, &ethertype.to_be_bytes(), packet].concat()
}

/// An IPv4 header without options.
pub(super) fn ipv4(from: Ipv4Addr, to: Ipv4Addr, protocol: u8) -> Vec<u8> {
    let start = [0x45, 0, 0, 0, 0, 0, 0, 0, 64, protocol, 0, 0];
    [&start[..], &from.octets(), &to.octets()].concat()
}

/// An IPv6 header for a payload of this length.
pub(super) fn ipv6(from: Ipv6Addr, to: Ipv6Addr, next_header: u8, payload_bytes: usize) -> Vec<u8> {
    let [high, low] = (payload_bytes as u16).to_be_bytes();
    [&[0x60, 0, 0, 0, high, low, next_header, 255][..], &from.octets(), &to.octets()].concat()
}

/// An IPv6 fragment header. The offset is in bytes.
pub(super) fn fragment_header(next_header: u8, offset: u16, has_more: bool) -> Vec<u8> {
    let [high, low] = (offset | u16::from(has_more)).to_be_bytes();
    vec![next_header, 0, high, low, 0, 0, 0, 1]
}

/// Builds the start of a TCP or UDP header with source port 1 and the given destination port.
pub(super) fn ports(destination: u16) -> Vec<u8> {
    [&[0, 1][..], &destination.to_be_bytes(), &[0; 16]].concat()
}

impl FastPath {
    /// Returns the program's verdict for a frame from a port, or `None` for the slow path. Must run in the fabric's namespace.
    pub(super) fn test(&self, from: PortId, frame: &[u8]) -> Option<Verdict> {
        self.test_segments(from, frame, 0)
    }

    /// Like [`FastPath::test`], for a GSO frame with `gso_size` payload bytes per segment.
    pub(super) fn test_segments(&self, from: PortId, frame: &[u8], gso_size: u32) -> Option<Verdict> {
        let port = &self.ports[&from];
        let input =
            TestInput { interface: port.interfaces.host_end, gso_size, repeat: 1, ..TestInput::default() };
        let output = self.from_container.run(frame, input).unwrap();
        // A frame that continues goes to the relay rule of a wire's end.
        let is_in_wire = port.entry.is_some_and(|entry| entry.other_end.is_some());
        let is_relayed = is_in_wire && output.result == 0 && output.scratch[0] != 0;
        assert!(output.result == REDIRECTED || is_relayed, "the program drops nothing: {}", output.result);
        if output.scratch[0] != DEVICE {
            return self.receiver(output.scratch[0]);
        }
        let PortEntry { port, other_end, .. } = port.entry.unwrap();
        let to = endpoint_key(port.vni.get(), MacAddr(*frame.first_chunk().unwrap()));
        let remote = &self.remote[&other_end.map_or(to, |_| wire_key(port.vni.get(), from))];
        let vtep = u32::from_ne_bytes(*remote.tunnel.vtep.first_chunk().unwrap());
        Some(Verdict::Tunnel(Ipv4Addr::from(vtep).into()))
    }

    /// Loads the program for frames from other hosts, omitting the given check.
    pub(super) fn tunnel_program(&self, without: Option<Check>) -> TunnelProgram {
        let settings = Settings::of_tunnel(DEVICE, LOCAL_VTEP.into(), &[LOOPBACK]);
        let from_tunnel = self.load_without(without, "from_tunnel", settings);
        let next = Map::create("next", TESTING.shape("program_under_test").unwrap(), None).unwrap();
        next.update(&[0; 4], from_tunnel.as_fd().as_raw_fd().as_bytes()).unwrap();
        let entry =
            TESTING.load("decapsulate", "decapsulate", &[("program_under_test", &next)], settings.as_bytes());
        TunnelProgram { entry: entry.unwrap(), _next: next }
    }

    /// Runs a program like [`FastPath::test`], but for a frame from another host.
    pub(super) fn test_tunnel(
        &self,
        program: &TunnelProgram,
        from: (Vni, Ipv4Addr),
        frame: &[u8],
    ) -> Option<Verdict> {
        let scratch = [0, from.0.get(), from.1.into(), LOCAL_VTEP.into(), 0];
        let input = TestInput { interface: LOOPBACK, scratch, repeat: 1, ..TestInput::default() };
        let output = program.entry.run(frame, input).unwrap();
        assert_eq!(output.result, REDIRECTED, "the program drops nothing");
        self.receiver(output.scratch[0])
    }

    fn receiver(&self, host_end: u32) -> Option<Verdict> {
        let receiver = || self.ports.iter().find(|(_, port)| port.interfaces.host_end == host_end);
        (host_end != 0).then(|| Verdict::Port(*receiver().expect("a frame goes to a port").0))
    }
}

/// Returns whether a worker reaches the `expected` verdict for the frame, without learning or counting anything about its
/// addresses.
pub(super) fn allows(tables: &Tables, fdb: &Fdb, from: Ingress, frame: &[u8], expected: Verdict) -> bool {
    let Ok(frame) = Frame::complete(frame) else { return false };
    let Decision { verdict, learn, charge, .. } = decide(tables, fdb, &frame, from, Instant::now());
    (verdict, learn, charge) == (expected, None, None)
}
