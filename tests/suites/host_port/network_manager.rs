//! The installed udev rule keeps NetworkManager away from the host's interfaces.

vswitch_needs::needs!(Root);

use std::process::Command;

use vswitch_tests::ctl::assert_says;
use vswitch_tests::process::{Output, Process};
use vswitch_tests::wait::wait_until;
use vswitch_tests::{Host, Lab};

use crate::host_link::Service;

const REPOSITORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

/// Script that starts udev and D-Bus. udev also hears of the real machine's devices, so it gets its own /dev and only the rules of
/// NetworkManager.
const START_UDEV: &str = "
mkdir -p /run/dev/net /run/dbus; cp -a /dev/null /dev/zero /dev/urandom /run/dev; cp -a /dev/net/tun /run/dev/net
mount --bind /run/dev /dev; mount -o remount,dev /run; mount -o remount,bind,dev /dev
find /usr/lib/udev/rules.d -type f ! -name '*-nm-*' -delete
/usr/lib/systemd/systemd-udevd --daemon >/dev/null 2>&1
dbus-daemon --system --fork";

fn wait_for_state(host: &Host, interface: &str, state: &str) {
    let show = ["nmcli", "--get-values=GENERAL.STATE,GENERAL.REASON", "device", "show", interface];
    wait_until(&format!("{interface} is {state}"), || host.run(&show).stdout, |shown| shown.contains(state));
}

#[test]
fn the_host_keeps_its_address_when_networking_is_turned_off_and_on() {
    let host = Host::with_services();
    host.sh(START_UDEV);
    let mut copy = Command::new("cp");
    copy.current_dir(REPOSITORY)
        .args(["-r", "packaging", "docs", "CHANGELOG.md", "SECURITY.md"])
        .arg(host.path("/tmp"));
    Output::of(copy, b"").succeeded("cp");
    host.sh("/tmp/packaging/install /mnt");

    let lab = Lab::with(host, &["--ports", "tap"]);
    let _manager = Process::spawn(&lab, &["NetworkManager", "--no-daemon"]);
    lab.ok(&["network", "create", "--subnet", "10.7.0.0/24", "blue"]);
    lab.run_idle("web", &["--net=blue"]);
    lab.ok(&["network", "connect", "blue", "host"]);
    for interface in ["vsw-blue", "vsw-host"] {
        wait_for_state(&lab, interface, "unmanaged via udev rule");
    }

    // NetworkManager still manages other TAP interfaces, and this one shows when it has acted.
    lab.sh("ip tuntap add other mode tap; ip link set other up; ip address add 10.6.0.1/24 dev other");
    wait_for_state(&lab, "other", "connected (externally)");
    lab.sh("nmcli networking off");
    let addresses = || lab.sh("ip -4 -brief address");
    wait_until("the other address is removed", addresses, |shown| !shown.contains("10.6.0.1"));
    lab.sh("nmcli networking on");

    assert_says(&addresses(), &["10.7.0.3/24", "192.0.0.65/30"]);
    let service = Service::start(&lab.path("/proc/1/ns/net"), 5000);
    service.assert_reached(&lab.netns("web"), [10, 7, 0, 1].into());
    lab.wait_until_reaches("web", "10.7.0.3");
}
