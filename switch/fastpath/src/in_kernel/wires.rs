//! Tests that every frame sent into a wire reaches the other end and no other port.

use std::net::{Ipv4Addr, UdpSocket};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use nix::net::if_::if_nametoindex;
use nix::sys::socket::{NetlinkAddr, bind};
use vswitch_datapath::forward::Verdict;
use vswitch_datapath::tables::Port;
use vswitch_proto::id::{MacAddr, PortId};
use vswitch_proto::wire::vnet_hdr;

use super::fabric::{Fabric, port, run};
use super::frames::{DEVICE, ethernet, ipv4, ports};
use super::mutation::Check;
use super::traffic::{eventually, is_fast, pair, received, segments, transfer};
use crate::delivery::open_rtnetlink;
use crate::{FAR_END, FastPath, PortEntry, RemoteEndpoint, RemoteName, WatchedWireEnd};

const TCP: u8 = 6;

/// Returns the port entries for the two ends of a wire.
fn ends(fabric: &Fabric, ids: [u32; 2]) -> [(PortId, PortEntry); 2] {
    let [one, two] = ids.map(PortId);
    [(one, two), (two, one)].map(|(id, other)| {
        let port = fabric.containers.iter().find(|container| container.id == id).unwrap().port;
        (id, PortEntry { port, is_slow: false, host_guard: 0, other_end: Some(other), has_lan: false })
    })
}

/// A fabric with a wire between two containers.
fn wire(without: Option<Check>) -> Fabric {
    let mut fabric = pair(without);
    let ends = ends(&fabric, [1, 2]);
    fabric.fast.set_ports(&ends).unwrap();
    fabric
}

#[test]
fn the_other_end_of_a_wire_gets_every_frame() {
    let mut fabric = wire(None);
    fabric.add(3, port(3, 100, 1500));
    let macs = fabric.containers.iter().map(|container| container.port.mac).collect::<Vec<_>>();
    let lldp = MacAddr([1, 0x80, 0xc2, 0, 0, 14]);
    let [one, two, three] = macs[..] else { unreachable!() };
    let frames = [
        ethernet(lldp, one, 0x88cc, &[0; 46]),
        ethernet(MacAddr::BROADCAST, one, 0x0806, &[0; 46]),
        ethernet(two, one, 0x8100, &[0; 46]),
        // Addresses that belong to another port in the network, or to no port.
        ethernet(
            three,
            two,
            0x0800,
            &[ipv4([10, 0, 0, 9].into(), [10, 0, 0, 3].into(), TCP), ports(80)].concat(),
        ),
        ethernet(one, one, 0x88b5, &[0; 46]),
        ethernet(MacAddr::ZERO, MacAddr::BROADCAST, 0, &[]),
    ];
    let verdicts = |fabric: &Fabric, from| {
        let test = || frames.each_ref().map(|frame| fabric.fast.test(PortId(from), frame));
        fabric.ns.run(test).unwrap()
    };
    assert_eq!(verdicts(&fabric, 1), [Some(Verdict::Port(PortId(2))); 6]);
    assert_eq!(verdicts(&fabric, 2), [Some(Verdict::Port(PortId(1))); 6]);

    let [(_, entry), _] = ends(&fabric, [1, 2]);
    fabric.fast.set_ports(&[(PortId(1), PortEntry { is_slow: true, ..entry })]).unwrap();
    assert_eq!([1, 2].map(|from| verdicts(&fabric, from)), [[None; 6]; 2], "an end is slow");
    fabric.fast.set_ports(&[(PortId(1), entry)]).unwrap();
    fabric.fast.remove_ports(&[PortId(2)]).unwrap();
    assert_eq!(verdicts(&fabric, 1), [None; 6], "an end is gone");
}

#[test]
fn a_wire_passes_tags_and_a_bounded_number_of_segments() {
    let tcp = [&[0, 1, 0, 80, 0, 0, 0, 1, 0, 0, 0, 1, 0x50, 0x10, 1, 0, 0, 0, 0, 0][..], &[0; 6000]].concat();
    let of = |size| segments(vnet_hdr::GSO_TCPV4, size, 16);
    assert!(is_fast(&wire(None), [0; 10], &[0x81, 0, 0, 5], TCP, &tcp[..600]));
    assert!(is_fast(&wire(None), of(1460), &[], TCP, &tcp));

    // Newer kernels raise a segment size of 4 to 8, so this frame is long enough to have too many segments with either size.
    let long = [&tcp[..], &[0; 12_000]].concat();
    assert!(!is_fast(&wire(None), of(4), &[], TCP, &long));
    assert!(is_fast(&wire(Some(Check::SegmentCount)), of(4), &[], TCP, &long));
}

/// Enables direct delivery to a container, and returns the index of its interface too.
fn watch(fabric: &Fabric, container: usize) -> (WatchedWireEnd, OwnedFd, u32) {
    let container = &fabric.containers[container];
    let open = || (open_rtnetlink().unwrap(), if_nametoindex("eth0").unwrap());
    let (socket, index) = container.ns.run(open).unwrap();
    bind(socket.as_raw_fd(), &NetlinkAddr::new(0, nix::libc::RTMGRP_LINK as u32)).unwrap();
    (fabric.fast.watch_wire_end(container.id, &socket, index).unwrap().unwrap(), socket, index)
}

#[test]
fn only_its_own_interface_changes_what_is_known_of_an_end() {
    let fabric = wire(None);
    let [first, second] = &fabric.containers[..] else { unreachable!() };
    let receiver = fabric.fast.ports[&second.id];
    let known = || {
        let end = fabric.fast.maps.read_wire_end(receiver.slot).unwrap();
        (end.mtu != 0).then_some((MacAddr(end.mac), end.mtu))
    };
    assert_eq!(known(), None);
    let (_of_first, replaced) = (watch(&fabric, 0), watch(&fabric, 1));
    let (watched, _socket, index) = watch(&fabric, 1);
    drop(replaced);
    assert_eq!(known(), Some((second.port.mac, 1500)));
    transfer(first, second, second.ipv4().into(), 1_000_000);

    let mac = MacAddr([2, 0, 0, 0, 0, 9]);
    run(&second.ns, &format!("ip link set eth0 address {mac} mtu 1400"));
    assert_eq!(known(), Some((mac, 1400)));
    // Leaving a bridge causes the same type of message as a deletion.
    for line in ["ip link add br0 type bridge", "ip link set eth0 master br0", "ip link del br0"] {
        run(&second.ns, line);
        assert_eq!(known(), Some((mac, 1400)), "{line}");
    }
    // The first container gets an interface with the same index and the same peer index as the second container's.
    run(&first.ns, "ip link del eth0");
    let host_end = receiver.interfaces.host_end;
    run(&first.ns, &format!("ip link add one index {index} type veth peer name two index {host_end}"));
    run(&first.ns, "ip link set one mtu 9000 up");
    assert_eq!(known(), Some((mac, 1400)));

    drop(watched);
    assert_eq!(known(), None);
    let _watched = watch(&fabric, 1);
    assert_eq!(known(), Some((mac, 1400)));
    let elsewhere = format!("/proc/{}/fd/{}", std::process::id(), first.ns.as_fd().as_raw_fd());
    run(&second.ns, &format!("ip link set eth0 netns {elsewhere}"));
    assert_eq!(known(), None);
}

/// Creates a fabric with a wire from the first container to another host. `tunnel_mtu` limits the size of an IP packet plus its
/// VLAN tags.
fn far_wire(tunnel_mtu: u32) -> Fabric {
    let mut fabric = pair(None);
    let first = &fabric.containers[0];
    // Disable IPv6, or the container's kernel would send frames of its own.
    let off = || std::fs::write("/proc/sys/net/ipv6/conf/all/disable_ipv6", "1").unwrap();
    first.ns.run(off).unwrap();
    let port = Port { mtu: tunnel_mtu, ..first.port };
    let entry = PortEntry { port, is_slow: false, host_guard: 0, other_end: Some(FAR_END), has_lan: false };
    fabric.fast.set_ports(&[(PortId(1), entry)]).unwrap();
    let name = (port.vni, RemoteName::OtherEndOf(PortId(1)));
    let end = RemoteEndpoint { vtep: Ipv4Addr::new(10, 8, 0, 1).into(), ipv4: None, ipv6: None };
    fabric.fast.set_remote_endpoints(&[(name, end)], DEVICE).unwrap();
    fabric
}

#[test]
fn tagged_frames_to_another_host_are_fast_if_their_tag_has_room() {
    const TAG: &[u8] = &[0x81, 0, 0, 5];
    let tcp = [&[0, 1, 0, 80, 0, 0, 0, 1, 0, 0, 0, 1, 0x50, 0x10, 1, 0, 0, 0, 0, 0][..], &[0; 6000]].concat();
    let plain = segments(vnet_hdr::GSO_TCPV4, 1460, 16);
    let mut tagged = plain;
    tagged[6] += TAG.len() as u8;
    // The containers' interfaces have an MTU of 1500.
    for (tunnel_mtu, vnet, tag, payload, expected) in [
        (1500, plain, &[][..], &tcp[..], true),
        (1500, tagged, TAG, &tcp, false),
        (1504, tagged, TAG, &tcp, true),
        (1500, [0; 10], TAG, &tcp[..1477], false),
        (1500, [0; 10], TAG, &tcp[..1476], true),
    ] {
        let is_fast = is_fast(&far_wire(tunnel_mtu), vnet, tag, TCP, payload);
        assert_eq!(is_fast, expected, "{} bytes after tag {tag:?}, of {tunnel_mtu}", payload.len());
    }
}

#[test]
fn a_wire_goes_on_after_the_process_ends() {
    const BYTES: usize = 1_000_000;
    let Fabric { ns, fast, containers, switch } = wire(None);
    let [first, second] = &containers[..] else { unreachable!() };
    let ports: Vec<_> = fast.ports().collect();
    drop((fast, switch));
    transfer(first, second, second.ipv4().into(), BYTES);

    let mut fast = FastPath::load(&ns).unwrap();
    assert_eq!(fast.ports().collect::<Vec<_>>(), ports);
    let before = fast.totals().unwrap();
    for (id, interfaces, entry) in ports {
        fast.attach_port(id, interfaces).unwrap();
        fast.set_ports(&[(id, entry.unwrap())]).unwrap();
    }
    transfer(first, second, second.ipv4().into(), BYTES);
    assert!(fast.totals().unwrap().sent_bytes > before.sent_bytes + BYTES as u64);
    fast.remove_ports(&[second.id]).unwrap();
    let frame = ethernet(second.port.mac, first.port.mac, 0x88b5, &[0; 46]);
    assert_eq!(ns.run(|| fast.test(first.id, &frame)).unwrap(), None);
}

#[test]
fn a_port_in_the_place_of_a_removed_end_gets_none_of_the_frames() {
    let mut fabric = wire(None);
    fabric.add(3, port(3, 200, 1500));
    let [_, second, (stranger, interfaces, entry)] = fabric.fast.ports().collect::<Vec<_>>()[..] else {
        unreachable!()
    };
    // The other end of this wire does not exist, so the port must receive no frames.
    let other_wire = PortEntry { other_end: Some(PortId(4)), ..entry.unwrap() };
    fabric.fast.remove_ports(&[stranger]).unwrap();
    let Fabric { fast, containers, .. } = &mut fabric;
    let [sender, receiver, bystander] = &containers[..] else { unreachable!() };
    let neighbor = format!("ip neigh replace {} lladdr {} dev eth0", receiver.ipv4(), receiver.port.mac);
    run(&sender.ns, &neighbor);
    let socket = sender.ns.run(|| UdpSocket::bind((sender.ipv4(), 0)).unwrap()).unwrap();
    let running = Arc::new(());
    let runs = Arc::downgrade(&running);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while runs.strong_count() > 0 {
                let _ = socket.send_to(&[0; 100], (receiver.ipv4(), 9));
            }
        });
        let _running = running;
        let untouched = received(bystander);
        for _ in 0..200 {
            let before = received(receiver);
            eventually("a frame arrives", || received(receiver) > before + 10);
            fast.remove_ports(&[second.0]).unwrap();
            fast.attach_port(stranger, interfaces).unwrap();
            fast.set_ports(&[(stranger, other_wire)]).unwrap();
            std::thread::sleep(Duration::from_millis(1));
            assert_eq!(received(bystander), untouched);
            fast.remove_ports(&[stranger]).unwrap();
            fast.attach_port(second.0, second.1).unwrap();
            fast.set_ports(&[(second.0, second.2.unwrap())]).unwrap();
        }
    });
}

/// If the interrupted update were not completed, a port could receive frames meant for the previous owner of its slot.
#[test]
fn a_change_that_a_killed_process_began_is_completed() {
    let Fabric { ns, fast, containers: _containers, .. } = wire(None);
    let whole = fast.maps.read_endpoints().unwrap();
    let (key, slot) = whole.iter().next().unwrap();
    fast.maps.remove_endpoint(key).unwrap();
    fast.maps.add_endpoint(&crate::layout::endpoint_key(0xee, MacAddr([0xee; 6])), *slot).unwrap();
    drop(fast);
    assert_eq!(FastPath::load(&ns).unwrap().maps.read_endpoints().unwrap(), whole);
}
