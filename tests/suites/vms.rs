//! Virtual machines as ports. Here, the tests themselves use the stream sockets; those in the submodules boot real guests.

use std::io::{Read, Write};
use std::net::Ipv4Addr;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;

use etherparse::PacketBuilder;
use vswitch_proto::api::{Created, EndpointSocket, SocketStatus};
use vswitch_proto::id::MacAddr;
use vswitch_tests::ctl::{assert_says, only_line};
use vswitch_tests::front_end::{FrontEnd, VERSION_1};
use vswitch_tests::packet::{Packet, frame, holds};
use vswitch_tests::process::Process;
use vswitch_tests::wait::{DEADLINE, wait_until};
use vswitch_tests::{Host, Lab};

mod across_hosts;
mod advice;
pub mod batches;
mod leaving;
mod reconnection;
mod with_users;

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

fn socket(host: &Host, vm: &str, network: &str) -> EndpointSocket {
    host.endpoint(vm, network).socket.unwrap()
}

fn wait_for_status(host: &Host, vm: &str, network: &str, status: SocketStatus) {
    wait_until(&format!("{vm} is {status:?}"), || socket(host, vm, network), |found| found.status == status);
}

/// Connects to a stream socket as its guest.
fn plug(lab: &Lab, vm: &str, network: &str) -> UnixStream {
    let stream = UnixStream::connect(lab.path(socket(lab, vm, network).path)).unwrap();
    wait_for_status(lab, vm, network, SocketStatus::Running);
    stream
}

fn send(stream: &UnixStream, source: MacAddr, payload: &[u8]) {
    send_frame(stream, &frame(MacAddr::BROADCAST, source, 0x88b5, payload));
}

fn send_frame(mut stream: &UnixStream, frame: &[u8]) {
    stream.write_all(&[&(frame.len() as u32).to_be_bytes()[..], frame].concat()).unwrap();
}

/// Reads frames from a stream socket up to the one that contains `marker`, and returns them.
fn receive_until(mut stream: &UnixStream, marker: &[u8]) -> Vec<Vec<u8>> {
    stream.set_read_timeout(Some(DEADLINE)).unwrap();
    let mut frames: Vec<Vec<u8>> = Vec::new();
    while !frames.last().is_some_and(|frame| holds(frame, marker)) {
        let mut length = [0; 4];
        stream.read_exact(&mut length).unwrap();
        let mut frame = vec![0; u32::from_be_bytes(length) as usize];
        stream.read_exact(&mut frame).unwrap();
        frames.push(frame);
    }
    frames
}

#[test]
fn a_virtual_machine_has_impairment_rules_and_is_their_destination() {
    let lab = Lab::with_idle(&["c"]);
    lab.ok(&words("vm add --name vm --stream"));
    let stream = plug(&lab, "vm", "bridge");
    lab.ok(&words("impair set vm:eth0 --to c --duplicate 100%"));
    lab.ok(&words("impair set c:eth0 --to vm --loss 100%"));

    let [from, to] =
        ["vm", "c"].map(|name| lab.address(name, "bridge").parse::<Ipv4Addr>().unwrap().octets());
    let ethernet = PacketBuilder::ethernet2(lab.mac("vm", "bridge").0, lab.mac("c", "bridge").0);
    let mut ping = Vec::new();
    ethernet.ipv4(from, to, 64).icmpv4_echo_request(1, 1).write(&mut ping, b"ping").unwrap();
    lab.exec_ok(
        "c",
        &words(&format!(
            "ip neigh replace {} lladdr {} dev eth0",
            Ipv4Addr::from(from),
            lab.mac("vm", "bridge")
        )),
    );

    send_frame(&stream, &ping);
    wait_until("both replies are lost", || lab.dropped("impair_loss"), |count| *count == 2);
}

#[test]
fn a_virtual_machine_is_managed_like_a_container() {
    let mut lab = Lab::new();
    lab.ok(&words("network create --wire cable"));
    lab.run_idle("c", &["--net=bridge", "--net=cable"]);
    let id = lab.ok(&words("vm add --name vm --stream -l a=b"));
    lab.ok(&words("network connect --interface wan cable vm"));
    let directory = format!("/run/vswitch/vswitchd.vm/{}", &id[..12]);
    assert_eq!(socket(&lab, "vm", "cable").path, format!("{directory}/wan.sock"));
    assert_eq!(
        lab.sh(&format!("cd {directory}; stat -c '%n %a' . *")),
        ". 755\neth0.sock 600\nwan.sock 600\n"
    );
    assert_eq!(lab.ok(&words("ps -f label=a --format {{.Owner}},{{.Command}}")), "vm,\"stream\"\n");
    assert_says(&lab.ctl(&words("trace c vm")).stdout, &["vm_disconnected"]);
    assert!(lab.port("vm").up && lab.port("vm").link_down);

    let (bridge, wire, mac) =
        (plug(&lab, "vm", "bridge"), plug(&lab, "vm", "cable"), lab.mac("vm", "bridge"));
    assert_eq!((lab.port("vm").path.as_str(), lab.port("vm").link_down), ("stream", false));
    assert_says(&lab.ok(&words("trace vm c")), &["through eth0", "virtual machine", "delivered"]);
    assert_says(&lab.ok(&words("trace vm 203.0.113.80 --tcp 80")), &["next hop 172.17.0.1"]);
    let [at_bridge, at_wire] = ["eth0", "eth1"].map(|interface| Packet::open(&lab.netns("c"), interface));
    let other = lab.mac("c", "bridge");
    send(&bridge, other, b"spoofed");
    wait_until(
        "doctor names the MAC address",
        || lab.ctl(&["doctor"]).stdout,
        |found| found.contains(&format!("{other} instead of {mac}")),
    );
    lab.ok(&words("impair set vm:eth0 --loss 100%"));
    send(&bridge, mac, b"impaired");
    wait_until("the frame is lost", || lab.dropped("impair_loss"), |count| *count == 1);
    lab.ok(&words("impair rm vm:eth0"));
    lab.ok(&words("update --rate 1mbit vm"));
    send(&bridge, mac, b"allowed");
    let frames = at_bridge.drain_until(b"allowed");
    assert!(!frames.iter().any(|frame| holds(frame, b"spoofed") || holds(frame, b"impaired")));
    assert_eq!(lab.port("vm").rate, "1mbit");
    send(&wire, other, b"any source");
    at_wire.drain_until(b"any source");
    at_wire.send(&frame(other, mac, 0x88b5, b"and back")).unwrap();
    receive_until(&wire, b"and back");
    assert_says(&lab.http("GET", "/metrics", "").body, &["vswitch_port_carrier{", "container=\"vm\""]);

    // A length that no frame has closes the connection.
    (&bridge).write_all(&[0xff; 4]).unwrap();
    wait_for_status(&lab, "vm", "bridge", SocketStatus::Waiting);
    assert_says(&lab.ctl(&["doctor"]).stdout, &["eth0 of vm", &socket(&lab, "vm", "bridge").error]);
    // The violation stays on record, but an orderly disconnection is not reported as another one.
    drop(plug(&lab, "vm", "bridge"));
    wait_for_status(&lab, "vm", "bridge", SocketStatus::Waiting);
    let found = socket(&lab, "vm", "bridge");
    assert!(found.violations == 1 && found.last_violation.contains("4294967295 bytes"), "{found:?}");
    assert!(!lab.ctl(&["doctor"]).stdout.contains("last connection"));
    lab.sh(&format!("rm {directory}/eth0.sock; mkdir /run/vswitch/vswitchd.vm/0123456789ab"));
    assert_says(&lab.ctl(&["verify"]).stdout, &["eth0.sock is missing"]);
    lab.kill9();
    lab.start();
    lab.ok(&words("rename vm renamed"));
    send(&plug(&lab, "renamed", "bridge"), mac, b"restarted");
    at_bridge.drain_until(b"restarted");
    assert!(!lab.http("POST", "/v1/ports/migrate", "").body.contains("renamed"));
    lab.ok(&words("network disconnect cable renamed"));
    assert_eq!(lab.sh("cd /run/vswitch/vswitchd.vm; ls *"), "eth0.sock\n");
    lab.ok(&words("rm renamed"));
    assert_eq!(lab.sh("ls /run/vswitch/vswitchd.vm"), "");
}

#[test]
fn doctor_explains_wrong_qemu_options_and_a_virtual_machine_outlasts_a_reboot() {
    let mut lab = Lab::new();
    lab.ok(&words("vm add --name vm"));
    let address = lab.address("vm", "bridge");
    lab.kill9();
    lab.sh("rm -r /run/vswitch; cat /proc/sys/kernel/random/uuid >/tmp/boot_id");
    lab.sh("mount --bind /tmp/boot_id /proc/sys/kernel/random/boot_id");
    lab.start();
    assert_eq!(lab.address("vm", "bridge"), address);
    let connect = || {
        wait_for_status(&lab, "vm", "bridge", SocketStatus::Waiting);
        FrontEnd::new(UnixStream::connect(lab.path(socket(&lab, "vm", "bridge").path)).unwrap(), VERSION_1)
    };
    let wait_for_doctor = |text: &str| {
        let words = || lab.ctl(&["doctor"]).stdout.split_whitespace().collect::<Vec<_>>().join(" ");
        wait_until(text, words, |shown| shown.contains(text) && shown.contains("vswitchctl vm options vm"));
    };
    // QEMU sends these requests if it has two queues, and then if it has private memory.
    let qemu = connect();
    (0..4).for_each(|ring| qemu.request(13, &[ring], &[qemu.call.as_fd()]));
    wait_for_doctor("several queues");
    qemu.request(2, &[VERSION_1], &[]);
    wait_for_doctor("does not share the guest's memory");
    drop(qemu);

    // This guest never offers a receive buffer.
    let qemu = connect();
    assert!(qemu.start());
    lab.run_idle("c", &[]);
    lab.ping_in_vain("c", &address);
    wait_for_doctor("no frame has passed");
}

#[test]
fn options_are_printed_and_mistakes_are_explained() {
    let lab = Lab::new();
    lab.run_idle("c", &[]);
    lab.ok(&words("vm add --name a --connect"));
    lab.ok(&words("vm add --name s --stream"));
    lab.ok(&words("vm add --name comma --interface a,b"));
    lab.ok(&words("vm add --name equal --interface a=b"));
    let (path, mac) = (socket(&lab, "a", "bridge").path, lab.mac("a", "bridge"));
    assert_eq!(
        lab.ok(&words("vm options a --format dpdk")),
        format!(
            "--no-pci --no-huge --vdev net_virtio_user0,path={path},mac={mac},queue_size=1024,server=1\n"
        )
    );
    assert_says(&lab.ok(&words("vm options a --format libvirt")), &[&format!("path='{path}' mode='server'")]);
    for (flags, avoids_msix) in [("7.2", true), ("7.2 --kvm", false), ("10", false)] {
        let xml = lab.ok(&words(&format!("vm options a --format libvirt --qemu-version {flags}")));
        assert_eq!(xml.contains("name='vectors'"), avoids_msix, "{xml}");
        assert_says(&xml, &["<qemu:property name='host_mtu' type='unsigned' value='1500'/>"]);
    }
    lab.ok(&words("network create --wire cable"));
    lab.ok(&words("network connect cable a"));
    assert_eq!(lab.ok(&words("vm options a --qemu-version 10")).matches("host_mtu").count(), 1);
    assert_says(&lab.ctl(&words("vm options a --qemu-version 6.2")).stderr, &["7.2 or later"]);
    let old = lab.ctl(&words("vm options s --qemu-version 7.2 --model e1000 --kvm"));
    assert_says(&(old.stdout + &old.stderr), &["-accel kvm", "-device e1000,", "does not reconnect"]);
    for (command, code, message) in [
        ("vm options a --qemu-version 9.2 --model e1000", 2, "--stream"),
        ("vm options a --memory 512", 2, "add a unit"),
        ("vm options s --format dpdk", 2, "needs vhost-user"),
        ("vm options comma --format dpdk", 2, "avoid commas"),
        ("vm options equal --format dpdk", 2, "equal signs"),
        ("vm options a a", 2, "given twice"),
        ("vm options c", 4, "has no sockets"),
        ("vm add --name a", 4, "already in use"),
        ("vm add --name b --net container:c", 2, "name a network"),
        ("vm add --name b --net host", 2, "cannot give it a socket"),
        ("vm add --name b --owner no-such-user", 2, "there is no user"),
        ("stop a", 2, "is a virtual machine"),
        ("forward a 8080:80", 2, "publish"),
    ] {
        assert_says(&lab.fails(&words(command), code), &[message]);
    }
    lab.sh("chmod 0777 /run/vswitch/vswitchd.vm");
    assert_says(&lab.fails(&words("vm add --name b"), 1), &["only vswitchd can write to"]);
    assert_eq!(lab.names(), ["equal", "comma", "s", "a", "c"]);
}

#[test]
fn a_socket_path_is_escaped_or_refused() {
    let host = Host::new();
    for (index, (name, refusal)) in [
        (r"a\tb", Some("control characters")),
        (r"a\nb", Some("control characters")),
        (r"a\033b", Some("control characters")),
        (r"a\357\277\277b", Some("control characters")),
        (r"a\377b", Some("not UTF-8")),
        (r"<a\047 &b", None),
    ]
    .into_iter()
    .enumerate()
    {
        let start = format!(
            "path=$(printf '/tmp/{name}.sock'); ln -sf \"$path\" /tmp/api
             exec /mnt/vswitchd --data-dir /tmp/data{index} --socket \"$path\""
        );
        let mut daemon = Process::spawn(&host, &["sh", "-c", &start]);
        daemon.wait_for("ready");
        host.ok(&words("-H unix:///tmp/api vm add --name vm"));
        let printed = host.ctl(&words("-H unix:///tmp/api vm options vm --format libvirt"));
        match refusal {
            Some(reason) => {
                assert_eq!((printed.code, printed.stdout.as_str()), (2, ""), "{printed:?}");
                assert_says(only_line(&printed.stderr).unwrap(), &[reason, "--socket"]);
            }
            None => assert_says(&printed.stdout, &["path='/tmp/&lt;a&apos; &amp;b.vm/"]),
        }
        daemon.signal("TERM");
        daemon.wait();
    }
}

#[test]
fn a_container_that_runs_a_virtual_machine_has_sockets_instead_of_interfaces() {
    let mut lab = Lab::new();
    let request = r#"{"name": "node", "sockets": {"protocol": "stream"},
        "command": ["sh", "-c", "test -S /run/vswitch-vm/eth0.sock && exec sleep 100000"]}"#;
    lab.http("POST", "/v1/containers", request).parsed::<Created>();
    lab.ok(&words("restart -t 0 node"));
    lab.kill9();
    lab.start();
    lab.ok(&words("network create second"));
    lab.ok(&words("network connect second node"));
    assert_eq!(
        lab.exec_ok("node", &["sh", "-c", "echo $(ls /sys/class/net /run/vswitch-vm | grep -v :)"]),
        "eth0.sock eth1.sock lo\n"
    );
    let _inside = UnixStream::connect(lab.file("node", "/run/vswitch-vm/eth0.sock")).unwrap();
    wait_for_status(&lab, "node", "bridge", SocketStatus::Running);
    assert_says(&lab.ok(&["verify"]), &["No problems."]);
    lab.ok(&words("rm -f node"));
    assert_eq!(lab.sh("ls /run/vswitch/vswitchd.vm"), "");
}
