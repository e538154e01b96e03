//! Virtual machines whose own DHCP client shares a lease with vswitchd.

use std::os::unix::net::UnixStream;

use vswitch_tests::ctl::assert_says;
use vswitch_tests::dhcp::{self, Program, Server};
use vswitch_tests::lan::{Lan, exchange, netns};
use vswitch_tests::process::Process;
use vswitch_tests::wait::wait_until;
use vswitch_tests::{Host, Lab};

use super::servers::without_server;
use super::{create, wait_for_doctor};

/// Passes frames between a new TAP interface and the stream socket in descriptor 3. Like QEMU 7.2, it never reconnects.
const CARD: &str = r#"
import contextlib, fcntl, os, select, socket, struct
TUNSETIFF, IFF_TAP, IFF_NO_PI = 0x400454ca, 0x2, 0x1000
tap = os.open("/dev/net/tun", os.O_RDWR)
fcntl.ioctl(tap, TUNSETIFF, struct.pack("16sH22x", b"eth0", IFF_TAP | IFF_NO_PI))
stream = socket.socket(fileno=3)
print("ready", flush=True)
while True:
    readable, _, _ = select.select([tap, stream], [], [])
    if tap in readable:
        frame = os.read(tap, 65536)
        stream.sendall(struct.pack(">I", len(frame)) + frame)
    if stream in readable:
        length, = struct.unpack(">I", stream.recv(4, socket.MSG_WAITALL))
        frame = stream.recv(length, socket.MSG_WAITALL)
        with contextlib.suppress(OSError):  # The interface may be down.
            os.write(tap, frame)
"#;

/// The event script for udhcpc.
const CONFIGURE: &str = "#!/bin/sh
case $1 in
    deconfig) ip -4 address flush dev eth0 ;;
    bound) ip address add $ip/24 dev eth0 ;;
esac";

/// Options that make udhcpc send a DUID as its client ID (RFC 4361), instead of its MAC address.
const WITH_DUID: [&str; 3] = ["-C", "-x", "0x3d:ff0000000100020000ab110102030405060708"];

/// A machine that takes the place of the virtual machine `vm` at its stream socket. It needs far less CPU time than an emulated guest.
struct Guest {
    dhcp_client: Option<Process>,
    _card: Process,
    host: Host,
}

impl Guest {
    fn connect(lab: &Lab) -> Guest {
        let template = "{{.NetworkSettings.Networks.lan.Socket.Path}}";
        let path = lab.ok(&["inspect", "-f", template, "vm"]);
        let socket = UnixStream::connect(lab.path(path.trim())).unwrap();

        let host = Host::new();
        let card = Process::spawn_with_socket(&host, &["python3", "-c", CARD], socket.into());
        card.wait_for("ready");
        std::fs::write(host.path("/tmp/configure"), CONFIGURE).unwrap();
        host.sh(&format!("chmod +x /tmp/configure; ip link set eth0 address {} up", lab.mac("vm", "lan")));
        Guest { dhcp_client: None, _card: card, host }
    }

    /// Releases the guest's lease, if it has one, and returns the address of a new lease.
    fn lease(&mut self, options: &[&str]) -> String {
        if let Some(mut client) = self.dhcp_client.take() {
            client.signal("TERM");
            client.wait();
        }
        self.host.sh("ip -4 address flush dev eth0");

        let command = ["busybox", "udhcpc", "-fR", "-A1", "-i", "eth0", "-s", "/tmp/configure"];
        self.dhcp_client = Some(Process::spawn(&self.host, &[&command, options].concat()));
        let look =
            || self.host.sh("ip -4 -oneline address show eth0 | awk -F '[ /]+' '{ printf \"%s\", $4 }'");
        wait_until("the guest has a lease", look, |address| !address.is_empty())
    }

    fn assert_reachable(&self, lan: &Lan, address: &str) {
        exchange(&netns(lan.router()), &netns(&self.host), address.parse().unwrap());
    }
}

/// Returns a LAN with a server, and a guest that has no address yet.
fn start(program: Program) -> (Lan, Server, Guest) {
    let lan = without_server();
    let lab = lan.host(0);
    let server = Server::start(lan.router(), program, 100);
    create(lab, &["-o", "parent=u0", "lan"]);

    // This leaves the name `eth0` free, which a new endpoint must not take.
    lab.ok(&["vm", "add", "--name=vm", "--net=bridge", "--net=lan", "--stream"]);
    lab.ok(&["network", "disconnect", "bridge", "vm"]);

    let guest = Guest::connect(lab);
    (lan, server, guest)
}

pub fn wait_until_listed(lab: &Lab, address: &str) {
    let has_address = |listed: &String| listed.split_whitespace().any(|word| word == address);
    wait_until(&format!("`vm ls` shows {address}"), || lab.ok(&["vm", "ls"]), has_address);
}

/// Waits until the server has acknowledged an address twice more.
fn wait_for_renewals(server: &Server, address: &str) {
    let before = server.acknowledgments(address);
    wait_until("the lease is renewed", || server.acknowledgments(address), |now| *now >= before + 2);
}

#[test]
fn a_guest_keeps_its_address_until_it_takes_a_reserved_one() {
    const RESERVED: &str = "10.8.0.60";
    if !dhcp::is_available() {
        return;
    }
    let (lan, server, mut guest) = start(Program::Dnsmasq);
    let lab = lan.host(0);
    let first = guest.lease(&[]);
    assert_eq!(lab.address("vm", "lan"), first);

    // The server loses its leases. The guest answers its ping, so it offers another address.
    drop(server);
    let server = Server::start(lan.router(), Program::Dnsmasq, 100);
    wait_for_renewals(&server, &first);
    assert_eq!(lab.address("vm", "lan"), first);

    drop(server);
    let reservation = format!("dhcp-host={},{RESERVED}", lab.mac("vm", "lan"));
    let server = Server::with_options(lan.router(), Program::Dnsmasq, 100, &reservation);
    server.wait_for_lease(|| first.clone());
    assert_eq!(lab.address("vm", "lan"), first, "the guest has not moved yet");

    assert_eq!(guest.lease(&[]), RESERVED);
    wait_until_listed(lab, RESERVED);
    guest.assert_reachable(&lan, RESERVED);
    assert_says(&lab.ok(&["vm", "options", "vm", "--memory=192m", "--qemu-version=10.0"]), &["/eth1.sock"]);
    wait_for_doctor(lab, &["DHCP"], false);
    lab.wait_for_log(&format!("changed the address from {first} to {RESERVED}"));
    assert!(!lab.log().contains("connect it again"), "{}", lab.log());
}

#[test]
fn the_lease_stays_with_a_guest_that_has_got_another_address_from_kea() {
    if !dhcp::is_available() {
        return;
    }
    let (lan, server, mut guest) = start(Program::Kea);
    let first = guest.lease(&[]);
    assert_eq!(lan.host(0).address("vm", "lan"), first);

    // Kea then offers its next address, unless vswitchd has renewed the lease right after the release.
    let second = wait_until("the guest has moved", || guest.lease(&[]), |address| *address != first);
    wait_until_listed(lan.host(0), &second);

    let before = server.acknowledgments(&first);
    wait_for_renewals(&server, &second);
    assert_eq!(server.acknowledgments(&first), before);
    guest.assert_reachable(&lan, &second);
}

#[test]
fn a_guest_with_a_duid_keeps_a_lease_of_its_own() {
    if !dhcp::is_available() {
        return;
    }
    for program in [Program::Dnsmasq, Program::Kea] {
        let (lan, server, mut guest) = start(program);
        let listed = lan.host(0).address("vm", "lan");
        let own = guest.lease(&WITH_DUID);
        assert_ne!(own, listed, "{program:?}");

        wait_for_renewals(&server, &listed);
        assert_eq!(lan.host(0).address("vm", "lan"), listed, "{program:?}");
        guest.assert_reachable(&lan, &own);
    }
}

#[test]
fn vm_run_warns_of_an_address_that_the_router_does_not_know() {
    if !vswitch_tests::guest::is_available() {
        return;
    }
    let mut lan = Lan::new();
    lan.add_host(&[]);
    let lab = lan.host(0);
    lab.sh("truncate -s 1M /tmp/a.img");
    let warnings_of = |name: &str, flags: &[&str]| {
        let run = ["vm", "run", "--no-kvm", "-m16m", "--name", name];
        // With this option, the guest gets no seed from vswitch.
        let own_seed = ["/tmp/a.img", "--", "-S", "-smbios", "type=1,serial=ds=nocloud"];
        let output = lab.ctl(&[&run, flags, &own_seed].concat());
        assert_eq!(output.code, 0, "{output:?}");
        output.stderr
    };

    create(lab, &["-o", "parent=u0", "lan"]);
    let warnings = warnings_of("leased", &["--network=lan", "--network=bridge"]);
    assert!(!warnings.contains("router"), "{warnings}");
    let warnings = warnings_of("fixed", &["--network=lan", "--ip=10.8.0.53"]);
    assert_says(&warnings, &["router", "reserve 10.8.0.53", &lab.mac("fixed", "lan").to_string()]);

    create(lab, &["-o", "parent=u0.42", "--subnet=10.42.0.0/24", "--ip-range=10.42.0.192/28", "range"]);
    let warnings = warnings_of("ranged", &["--network=range"]);
    assert_says(&warnings, &["router", "vm ls", &lab.mac("ranged", "range").to_string()]);
}
