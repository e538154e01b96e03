vswitch_needs::needs!(Namespaces);

use std::os::fd::AsRawFd;
use std::time::Duration;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use super::*;
use vswitch_netlink::{GSO_BYTES, LinkConfig, TX_QUEUE_FRAMES, configure, delete_link, links};

fn has_link(ns: &NetNs, name: &str) -> bool {
    links(ns).unwrap().iter().any(|link| link.name == name)
}

fn persistent() -> TapConfig {
    TapConfig { persistent: true, ..TapConfig::default() }
}

/// Returns settings that fail immediately if the device is in use.
fn at_once() -> TapConfig {
    TapConfig { timeout: Duration::ZERO, ..persistent() }
}

/// Returns settings that wait for a device in use, long enough for a very busy machine.
fn patient() -> TapConfig {
    TapConfig { timeout: Duration::from_secs(60), ..persistent() }
}

fn set_up(ns: &NetNs, name: &str) {
    let config = LinkConfig {
        mac: "02:42:ac:11:00:02".parse().unwrap(),
        mtu: 1500,
        tx_queue_frames: TX_QUEUE_FRAMES,
        gso_bytes: GSO_BYTES,
        addresses: vec!["172.17.0.2/16".parse().unwrap()],
        gateways: vec![],
        route_metric: 0,
    };
    configure(ns, name, &config).unwrap();
}

#[test]
fn names_are_checked_before_the_kernel_sees_them() {
    for good in ["eth0", "a", "fifteen-bytes-x"] {
        assert!(wire_name(good).is_ok(), "{good}");
    }
    for bad in ["", ".", "..", "sixteen-bytes-xx", "a/b", "a b", "a:b", "tap%d", "a\0b", "é"] {
        assert!(matches!(wire_name(bad), Err(TapError::Name(_))), "{bad}");
    }
}

#[test]
fn the_device_is_in_its_namespace_only() {
    let ns = NetNs::create().expect("needs root");
    let tap = Tap::open(&ns, "eth0", TapConfig::default()).unwrap();
    let link = links(&ns).unwrap().into_iter().find(|link| link.name == "eth0").unwrap();
    assert!(link.is_tap && !link.up);
    drop(tap);
    assert!(!has_link(&ns, "eth0"), "a device that is not persistent goes with its descriptor");
}

#[test]
fn a_persistent_device_is_found_again_by_name() {
    let ns = NetNs::create().expect("needs root");
    drop(Tap::open(&ns, "eth0", persistent()).unwrap());
    let before = links(&ns).unwrap();
    let tap = Tap::open(&ns, "eth0", persistent()).unwrap();
    assert_eq!(links(&ns).unwrap().len(), before.len());
    assert!(tap.granted().has(libc::TUN_F_CSUM), "offloads are set again");
    tap.delete().unwrap();
    assert!(!has_link(&ns, "eth0"));
}

#[test]
fn two_namespaces_may_use_one_name_and_one_device_serves_one_descriptor() {
    let (a, b) = (NetNs::create().expect("needs root"), NetNs::create().expect("needs root"));
    let in_a = Tap::open(&a, "eth0", TapConfig::default()).unwrap();
    let in_b = Tap::open(&b, "eth0", TapConfig::default()).unwrap();
    assert!(matches!(Tap::open(&a, "eth0", at_once()), Err(TapError::InUse(name)) if name == "eth0"));
    drop((in_a, in_b));
}

#[test]
fn a_device_is_waited_for_while_its_last_user_ends() {
    let ns = NetNs::create().expect("needs root");
    let last = Tap::open(&ns, "eth0", persistent()).unwrap();
    std::thread::scope(|scope| {
        let next = scope.spawn(|| Tap::open(&ns, "eth0", patient()));
        // The call must be waiting, because otherwise it would already have failed.
        std::thread::sleep(Duration::from_millis(100));
        drop(last);
        next.join().unwrap().unwrap().delete().unwrap();
    });
}

#[test]
fn name_of_another_interface_is_refused() {
    let ns = NetNs::create().expect("needs root");
    assert!(
        matches!(Tap::open(&ns, "lo", TapConfig::default()), Err(TapError::NotOurs(name)) if name == "lo")
    );
    assert!(has_link(&ns, "lo"));
}

#[test]
fn kill_switches_reach_the_device() {
    let ns = NetNs::create().expect("needs root");
    let with = |offloads| {
        let config = TapConfig { offloads, ..TapConfig::default() };
        Tap::open(&ns, "eth0", config).unwrap().granted()
    };
    let all = with(Offloads::default());
    let tso = libc::TUN_F_TSO4 | libc::TUN_F_TSO6 | libc::TUN_F_TSO_ECN;
    assert!(all.has(libc::TUN_F_CSUM | tso), "{all:?}");
    assert_eq!(with(Offloads { no_tso: true, ..Offloads::default() }), Granted(all.0 & !tso));
    assert_eq!(with(Offloads { no_uso: true, ..Offloads::default() }), Granted(libc::TUN_F_CSUM | tso));
    assert_eq!(with(Offloads { no_csum: true, ..Offloads::default() }), Granted(0));
}

#[test]
fn headers_are_little_endian_whatever_the_device_had_before() {
    let ns = NetNs::create().expect("needs root");
    let first = Tap::open(&ns, "eth0", persistent()).unwrap();
    assert!(tun::is_vnet_little_endian(&first).unwrap());
    drop(first);
    // Simulate a device created by another program, which does not set the byte order.
    let other = ns
        .run(|| attach("eth1", &wire_name("eth1").unwrap(), &TapConfig::default(), false).unwrap())
        .unwrap();
    assert!(!tun::is_vnet_little_endian(&other).unwrap());
    tun::set_persist(&other, true).unwrap();
    drop(other);
    for name in ["eth0", "eth1"] {
        let again = Tap::open(&ns, name, persistent()).unwrap();
        assert!(tun::is_vnet_little_endian(&again).unwrap(), "{name}");
        again.delete().unwrap();
    }
}

/// A frame written to the device arrives in the namespace, where the kernel answers an ARP request for its address.
#[test]
fn frames_pass_in_both_directions() {
    let ns = NetNs::create().expect("needs root");
    let tap = Tap::open(&ns, "eth0", TapConfig::default()).unwrap();
    assert_eq!(tap.read(&mut [0; 100]).unwrap_err().kind(), io::ErrorKind::WouldBlock);
    set_up(&ns, "eth0");
    let mut request = vec![0; 12];
    request.extend([0xff; 6]);
    request.extend([2, 0x42, 172, 17, 0, 3, 8, 6, 0, 1, 8, 0, 6, 4, 0, 1]);
    request.extend([2, 0x42, 172, 17, 0, 3, 172, 17, 0, 3, 0, 0, 0, 0, 0, 0, 172, 17, 0, 2]);
    assert_eq!(tap.write(&request).unwrap(), request.len());
    let reply = loop {
        wait_readable(&tap);
        let mut buffer = [0; 2000];
        let length = tap.read(&mut buffer).unwrap();
        let frame = &buffer[12..length];
        if frame[12..14] == [8, 6] {
            break frame.to_vec();
        }
    };
    assert_eq!(reply[..6], [2, 0x42, 172, 17, 0, 3]);
    assert_eq!(reply[6..12], [2, 0x42, 172, 17, 0, 2]);
    assert_eq!(reply[20..22], [0, 2], "an ARP reply");
}

#[test]
fn the_descriptor_shows_that_the_device_was_removed() {
    let ns = NetNs::create().expect("needs root");
    let tap = Tap::open(&ns, "eth0", persistent()).unwrap();
    assert!(delete_link(&ns, "eth0").unwrap());
    assert_eq!(tap.read(&mut [0; 100]).unwrap_err().raw_os_error(), Some(libc::EBADFD));
    assert_eq!(tap.write(&[0; 100]).unwrap_err().raw_os_error(), Some(libc::EBADFD));
    tap.delete().unwrap();
}

fn wait_readable(tap: &Tap) {
    let mut fds = [PollFd::new(tap.as_fd(), PollFlags::POLLIN)];
    let timeout = PollTimeout::try_from(Duration::from_secs(20)).unwrap();
    assert_eq!(poll(&mut fds, timeout).unwrap(), 1, "nothing to read, and no end either");
}

#[test]
fn a_device_is_located_where_it_was_moved() {
    let (ns, other) = (NetNs::create().expect("needs root"), NetNs::create().expect("needs root"));
    let tap = Tap::open(&ns, "eth0", TapConfig::default()).unwrap();
    assert_eq!(tap.namespace().unwrap(), ns);
    let target = format!("/proc/{}/fd/{}", std::process::id(), other.as_fd().as_raw_fd());
    let moved =
        ns.run(|| std::process::Command::new("ip").args(["link", "set", "eth0", "netns", &target]).status());
    assert!(moved.unwrap().unwrap().success());
    assert_eq!(tap.namespace().unwrap(), other);
    delete_link(&other, "eth0").unwrap();
    assert!(tap.namespace().is_err());
}

#[test]
fn a_device_in_use_is_waited_for_as_long_as_is_asked() {
    let ns = NetNs::create().expect("needs root");
    let tap = Tap::open(&ns, "eth0", persistent()).unwrap();
    assert!(matches!(Tap::open(&ns, "eth0", at_once()), Err(TapError::InUse(_))));
    std::thread::scope(|scope| {
        let waiting = scope.spawn(|| Tap::open(&ns, "eth0", patient()));
        drop(tap);
        assert!(waiting.join().unwrap().is_ok());
    });
}

#[test]
fn a_process_without_capabilities_cannot_attach_another_queue() {
    // A user namespace may lack the owner's ID.
    vswitch_needs::Need::Root.require();
    let ns = NetNs::create().unwrap();
    let _tap = Tap::open(&ns, "eth0", TapConfig { queues: 2, ..TapConfig::default() }).unwrap();
    let attached = ns.run(|| {
        // This affects only the temporary thread.
        let mut sets = rustix::thread::capabilities(None).unwrap();
        sets.effective = rustix::thread::CapabilitySet::empty();
        rustix::thread::set_capabilities(None, sets).unwrap();
        attach("eth0", &wire_name("eth0").unwrap(), &TapConfig::default(), true)
    });
    let Err(TapError::Create { source, .. }) = attached.unwrap() else { panic!("it was not refused") };
    assert_eq!(source.raw_os_error(), Some(libc::EPERM));
}
