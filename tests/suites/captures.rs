//! `vswitchctl capture`: the content of capture files, and cleanup after a capture.

use std::fs;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread;

use anyhow::{Context, ensure};
use vswitch_proto::id::MacAddr;
use vswitch_proto::wire::ethernet::ETHERTYPE_VLAN;
use vswitch_tests::Lab;
use vswitch_tests::capture::{FILE, capture, capture_by, dissect_file, end, tally, tcp_data};
use vswitch_tests::packet::{ETHERTYPE, Packet, frame};
use vswitch_tests::process::Process;
use vswitch_tests::wait::eventually;

/// Number of packet sockets in a container.
fn packet_sockets(lab: &Lab, container: &str) -> usize {
    lab.exec_ok(container, &["cat", "/proc/net/packet"]).lines().count() - 1
}

#[test]
fn a_capture_has_what_the_container_has_sent() {
    const WORDS: usize = 40_000;
    let lab = Lab::with_idle(&["a"]);
    let serve = "seq 100000 199999 | head -n 40000 >/tmp/index.html; exec busybox httpd -f -p 80 -h /tmp";
    lab.ok(&["run", "-d", "--name=web", "--", "sh", "-c", serve]);
    let url = format!("http://{}/", lab.address("web", "bridge"));
    eventually("the server answers", || {
        ensure!(lab.exec("a", &["busybox", "wget", "-q", "-O", "/dev/null", &url]).code == 0);
        Ok(())
    });
    let running = capture(&lab, &["web"]);
    let page = lab.exec_ok("a", &["busybox", "wget", "-q", "-O", "-", &url]);
    assert_eq!(page.len(), 7 * WORDS);
    lab.assert_reaches("a", "web");
    eventually("the last frame is in the file", || {
        let pings = dissect_file(&lab.path(FILE), "icmp.type == 0", &["frame.number"]);
        ensure!(!pings.is_empty());
        Ok(())
    });
    assert!(end(running).contains(" frames captured"));

    let filter = "tcp.srcport == 80 && frame.interface_name == \"eth0 of web\"";
    let content = tcp_data(&lab.path(FILE), filter);
    assert!(content.ends_with(page.as_bytes()), "{} bytes of {}", content.len(), page.len());
}

#[test]
fn a_capture_follows_a_network_and_leaves_nothing_behind() {
    let lab = Lab::new();
    lab.ok(&["network", "create", "net"]);
    lab.run_idle("a", &["--net=net"]);
    let before = packet_sockets(&lab, "a");
    let running = capture(&lab, &["net"]);
    assert_eq!(packet_sockets(&lab, "a"), before + 1);
    // A container that starts later is captured too, and the capture does not keep a removed container alive.
    lab.run_idle("b", &["--net=net"]);
    eventually("it has begun to capture the new container", || {
        ensure!(packet_sockets(&lab, "b") == before + 1);
        Ok(())
    });
    lab.assert_reaches("a", "b");
    lab.ok(&["rm", "-f", "b"]);
    for interface in ["eth0 of a", "eth0 of b"] {
        let filter = format!("icmp && frame.interface_name == \"{interface}\"");
        eventually("the request and the reply are in the file", || {
            let found = dissect_file(&lab.path(FILE), &filter, &["frame.number"]).len();
            ensure!(found >= 2, "{found} frames of {interface}");
            Ok(())
        });
    }
    lab.assert_reaches("a", &lab.endpoint("a", "net").gateway);
    end(running);

    let killed = capture(&lab, &["a"]);
    killed.signal("KILL");
    eventually("its socket is closed", || {
        ensure!(packet_sockets(&lab, "a") == before);
        Ok(())
    });
}

#[test]
fn a_capture_of_a_network_skips_an_interface_that_it_cannot_open() {
    let lab = Lab::with_idle(&["a", "b"]);
    // vswitchd no longer finds this interface, like that of a container that is starting or stopping.
    lab.exec_ok(
        "b",
        &["sh", "-ec", "ip link set eth0 down; ip link set eth0 name other address 02:00:00:00:00:99"],
    );
    assert!(lab.fails(&["capture", "b", "--duration=1", "-w", FILE], 1).contains("b has no interface eth0"));

    let running = capture(&lab, &["bridge"]);
    lab.assert_reaches("a", &lab.endpoint("a", "bridge").gateway);
    end(running);
    let filter = "icmp && frame.interface_name == \"eth0 of a\"";
    assert!(!dissect_file(&lab.path(FILE), filter, &["frame.number"]).is_empty());
}

#[test]
fn a_capture_of_many_interfaces_begins() {
    let lab = Lab::new();
    // Use more interfaces than the queue to the client can hold before the client starts reading.
    for number in 0..20 {
        lab.run_idle(&format!("c{number}"), &[]);
    }
    let timed = lab.ctl(&["capture", "bridge", "--duration=1", "-w", FILE]);
    assert_eq!(timed.code, 0, "{timed:?}");

    // All captures share one limit on the number of interfaces, and release their share when they stop.
    let running = [(); 3].map(|()| capture(&lab, &["bridge"]));
    assert!(lab.fails(&["capture", "bridge"], 1).contains("at most 64 interfaces can be captured"));
    let of_one = capture(&lab, &["c0"]);
    running.into_iter().chain([of_one]).for_each(|capture| _ = end(capture));
    eventually("the places are free", || {
        let timed = lab.ctl(&["capture", "bridge", "--duration=1", "-w", FILE]);
        ensure!(timed.code == 0, "{timed:?}");
        Ok(())
    });
}

#[test]
fn a_captured_frame_has_its_vlan_tag() {
    let lab = Lab::with_idle(&["a", "b"]);
    let running = capture(&lab, &["b"]);
    // The kernel strips the VLAN tag from each frame that it receives.
    let tagged = [&[0x20, 7][..], &ETHERTYPE.to_be_bytes(), b"tagged"].concat();
    let sender = Packet::open(&lab.netns("a"), "eth0");
    let (to, from) = (lab.mac("b", "bridge"), lab.mac("a", "bridge"));
    sender.send(&frame(to, from, ETHERTYPE_VLAN, &tagged)).unwrap();
    let found = eventually("the frame is in the file", || {
        let found = dissect_file(&lab.path(FILE), "vlan", &["vlan.id", "vlan.priority", "vlan.etype"]);
        ensure!(!found.is_empty());
        Ok(found)
    });
    assert_eq!(found[0], [["7"], ["1"], [&*format!("{ETHERTYPE:#06x}")]]);
    end(running);
}

#[test]
fn frames_that_a_capture_has_lost_are_counted() {
    /// More frames than fit into all buffers between a container and a client that does not read.
    const MANY: u32 = 40_000;
    let lab = Lab::with_idle(&["a"]);
    let running = capture(&lab, &["a"]);
    running.signal("STOP");
    let (own, sender) = (lab.mac("a", "bridge"), Packet::open(&lab.netns("a"), "eth0"));
    let to_nobody = frame(MacAddr([2, 0, 0, 0, 0, 9]), own, ETHERTYPE, &[7; 1400]);
    let sent = (0..MANY).filter(|_| sender.send(&to_nobody).is_ok()).count();
    running.resume();
    // Once the last frame is in the file, all queued frames have been written too.
    eventually("the last frame is in the file", || {
        sender.send(&frame(own, own, ETHERTYPE, b"the end"))?;
        let found = fs::read(lab.path(FILE))?;
        ensure!(found.windows(7).rev().any(|window| window == b"the end"));
        Ok(())
    });
    let told = end(running);
    let (captured, lost) = tally(&told);
    assert!(lost > 0 && captured + lost > sent, "{told}, {sent} were sent");

    // One signal stops the capture, even while frames keep arriving.
    let running = capture(&lab, &["a"]);
    let is_over = AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| {
            // Limit the number of frames, so that this thread also exits if the test fails.
            let frames = (0..5_000_000).take_while(|_| !is_over.load(Relaxed));
            frames.for_each(|_| drop(sender.send(&to_nobody)));
        });
        let told = end(running);
        is_over.store(true, Relaxed);
        assert!(told.contains(" frames captured"), "{told}");
    });
}

#[test]
fn an_interrupted_capture_has_all_frames_up_to_then() {
    /// More frames than the client's connection can buffer.
    const MANY: usize = 1500;
    let lab = Lab::with_idle(&["a"]);
    let (own, sender) = (lab.mac("a", "bridge"), Packet::open(&lab.netns("a"), "eth0"));
    let to_nobody = frame(MacAddr([2, 0, 0, 0, 0, 9]), own, ETHERTYPE, &[7; 1400]);
    for signal in ["INT", "TERM"] {
        let mut running = capture(&lab, &["a"]);
        running.signal("STOP");
        let sent = (0..MANY).filter(|_| sender.send(&to_nobody).is_ok()).count();
        running.signal(signal);
        running.resume();
        assert_eq!(running.wait(), 0, "{}", running.output());
        let (captured, lost) = tally(&running.output());
        assert!(captured + lost >= sent, "{}, {sent} were sent", running.output());
        assert_eq!(dissect_file(&lab.path(FILE), "", &["frame.number"]).len(), captured);
    }

    // The rest of the output is not read, so the last frames cannot be written.
    let script = "mkfifo /tmp/pipe; (head -c 4 >/tmp/begun; exec sleep 100000) </tmp/pipe >/dev/null 2>&1 &
                  exec /mnt/vswitchctl capture a >/tmp/pipe";
    let before = packet_sockets(&lab, "a");
    let mut stuck = Process::spawn(&lab, &["sh", "-c", script]);
    eventually("the capture has begun", || {
        ensure!(fs::metadata(lab.path("/tmp/begun"))?.len() == 4, "{}", stuck.output());
        Ok(())
    });
    (0..MANY).for_each(|_| drop(sender.send(&to_nobody)));
    stuck.signal("INT");
    eventually("the daemon has ended the capture", || {
        ensure!(packet_sockets(&lab, "a") == before);
        Ok(())
    });
    assert_eq!(stuck.try_wait(), None, "{}", stuck.output());
    let code = eventually("the second signal ends it at once", || {
        stuck.signal("INT");
        stuck.try_wait().context("it goes on")
    });
    assert_eq!(code, 130, "{}", stuck.output());
}

#[test]
fn a_capture_ends_with_the_program_that_reads_it() {
    let lab = Lab::with_idle(&["a"]);
    // No frames arrive, so the capture must notice the closed pipe without a failed write.
    let mut piped = Process::spawn(&lab, &["sh", "-c", "/mnt/vswitchctl capture a | head -c 4 | wc -c"]);
    assert_eq!((piped.wait(), piped.output().trim()), (0, "4"));
    let unknown = lab.http("DELETE", "/v1/capture/7", "");
    assert_eq!(unknown.status, 404, "{unknown:?}");
}

#[test]
fn a_capture_goes_on_without_its_terminal_if_it_is_told_to() {
    let lab = Lab::with_idle(&["a"]);
    // Ignore SIGHUP, as nohup(1) does.
    let script = format!("trap '' HUP; exec /mnt/vswitchctl capture -w {FILE} a");
    let running = capture_by(&lab, &["sh", "-c", &script]);
    running.signal("HUP");
    lab.assert_reaches("a", "172.17.0.1");
    lab.assert_reaches("a", "172.17.0.1");
    end(running);
    let pings = dissect_file(&lab.path(FILE), "icmp.type == 8", &["frame.number"]);
    assert_eq!(pings.len(), 2);
}

#[test]
fn a_capture_on_a_full_disk_has_the_frames_that_fit() {
    let lab = Lab::with_idle(&["a"]);
    lab.sh("mkdir /tmp/small; mount -t tmpfs -o size=256k none /tmp/small");
    let file = "/tmp/small/capture.pcapng";
    let mut running = Process::spawn(&lab, &["vswitchctl", "capture", "-w", file, "a"]);
    let (own, sender) = (lab.mac("a", "bridge"), Packet::open(&lab.netns("a"), "eth0"));
    let to_nobody = frame(MacAddr([2, 0, 0, 0, 0, 9]), own, ETHERTYPE, &[7; 1400]);
    let code = eventually("the disk is full", || {
        sender.send(&to_nobody)?;
        running.try_wait().context("it goes on")
    });
    assert_eq!(code, 1, "{}", running.output());
    assert_eq!(running.wait(), 1);
    let told = running.output();
    assert!(told.contains("the capture cannot be written: No space left on device"), "{told}");
    let frames = dissect_file(&lab.path(file), "", &["frame.number"]).len();
    assert_eq!(tally(&told).0, frames, "{told}");
}

#[test]
fn a_capture_ends_at_its_limits_and_invalid_ones_are_refused() {
    let lab = Lab::with_idle(&["a"]);
    let mut counted = capture(&lab, &["a", "--count=3", "--snaplen=20"]);
    lab.assert_reaches("a", "172.17.0.1");
    lab.assert_reaches("a", "172.17.0.1");
    assert_eq!(counted.wait(), 0);
    assert!(counted.output().contains("3 frames captured"));
    let frames = dissect_file(&lab.path(FILE), "", &["frame.cap_len", "frame.len"]);
    assert_eq!(frames.len(), 3);
    assert!(frames.iter().all(|row| row[0] == ["20"] && row[1] != ["20"]), "{frames:?}");
    let timed = lab.ctl(&["capture", "a", "--duration=1", "-w", FILE]);
    assert_eq!(timed.code, 0, "{timed:?}");

    let dropped = capture(&lab, &["--drops"]);
    lab.ok(&["network", "create", "other"]);
    lab.run_idle("b", &["--net=other"]);
    lab.assert_cannot_reach("a", &lab.address("b", "other"));
    end(dropped);
    let found = dissect_file(&lab.path(FILE), "icmp", &["frame.comment"]);
    assert!(found.iter().any(|row| row[0] == ["egress_isolated from eth0 of a"]), "{found:?}");

    assert!(lab.fails(&["capture", "nobody"], 3).contains("no such container: nobody"));
    lab.ok(&["network", "create", "empty"]);
    assert!(lab.fails(&["capture", "empty"], 4).contains("start a container first"));
    assert_eq!(lab.ctl(&["capture"]).code, 2);
    assert!(lab.fails(&["capture", "a", "-w", "/nowhere/file"], 1).contains("cannot write /nowhere/file"));
}

#[test]
fn a_link_of_a_lab_is_captured_once() {
    let lab = Lab::new();
    let node = |host| format!("{{exec: [ip address add 192.0.2.{host}/24 dev eth2]}}");
    let file = format!(
        "{{name: x, topology: {{nodes: {{r1: {}, c2: {}}}, links: [{{endpoints: ['r1:eth2', 'c2:eth2']}}]}}}}",
        node(1),
        node(2)
    );
    fs::write(lab.path("/tmp/x.clab.yml"), file).unwrap();
    lab.ok(&["lab", "up", "/tmp"]);
    for link in ["r1:eth2", "x-c2.eth2"] {
        let running = capture(&lab, &[link]);
        for target in ["clab-x-c2", "192.0.2.2"] {
            lab.exec_ok("r1", &["busybox", "ping", "-c1", target]);
        }
        end(running);
        assert_eq!(dissect_file(&lab.path(FILE), "icmp", &["icmp.type"]).len(), 2, "{link}");
    }
    assert!(lab.fails(&["capture", "r1:eth9"], 3).contains("it has eth0, eth2"));
    for command in [
        "trace r1 c2",
        "logs c2",
        "top r1",
        "inspect c2",
        "port r1",
        "flow ls --container r1",
        "stop -t0 r1",
        "start r1",
    ] {
        lab.ok(&Vec::from_iter(command.split(' ')));
    }
    lab.fails(&["rm", "r1"], 3);
}
