//! Impaired links of labs: every frame is accounted for, new settings act at once, and schedules and traces are followed.

use std::collections::BTreeSet;
use std::fs;
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::thread;
use std::time::{Duration, Instant, UNIX_EPOCH};

use anyhow::ensure;
use vswitch_proto::api::{Impaired, ImpairmentStats};
use vswitch_tests::ctl::assert_says;
use vswitch_tests::impairment::lost;
use vswitch_tests::lab::DATA_DIR;
use vswitch_tests::netns::inside;
use vswitch_tests::ssh::Ssh;
use vswitch_tests::wait::{DEADLINE, eventually, wait_until};
use vswitch_tests::{Cluster, Lab, pattern};

with_each_interface!(every_frame_is_delivered_or_counted,);
with_rootless_wires!(every_frame_is_delivered_or_counted,);

const FILE: &str = "/tmp/x.clab.yml";
pub const RECEIVER: &str = "192.0.2.2:7";

/// Writes a lab with a wire between the nodes `a` and `b`, which send nothing on their own.
fn write(lab: &Lab, netem: &str, host_of_b: &str) {
    let node = |own: u8, other: u8| {
        format!(
            "exec: [ip addr add 192.0.2.{own}/24 dev eth1, ip neigh add 192.0.2.{other} lladdr 02:00:00:00:00:0{other} dev eth1]"
        )
    };
    let end =
        |node: &str, own: u8| format!("{{node: {node}, interface: eth1, mac: '02:00:00:00:00:0{own}'}}");
    let mtu = if host_of_b.is_empty() { 1500 } else { 1400 };
    let text = format!(
        "name: x\ntopology:\n  defaults: {{network-mode: none, sysctls: {{net.ipv6.conf.all.disable_ipv6: 1}}}}\n  \
         nodes: {{a: {{{}}}, b: {{{host_of_b} {}}}}}\n  links: [{{endpoints: [{}, {}], mtu: {mtu}, netem: [{netem}]}}]\n",
        node(1, 2),
        node(2, 1),
        end("a", 1),
        end("b", 2),
    );
    fs::write(lab.path(FILE), text).unwrap();
}

/// The lab of [`write`], with a UDP socket in each node.
pub struct Wire {
    pub lab: Lab,
    sender: UdpSocket,
    receiver: UdpSocket,
}

impl Wire {
    pub fn new(lab: Lab) -> Wire {
        write(&lab, "", "");
        lab.ok(&["lab", "up", "--strict", FILE]);
        let sender = inside(&lab.netns("clab-x-a"), || UdpSocket::bind("0.0.0.0:0")).unwrap();
        let receiver = inside(&lab.netns("clab-x-b"), || UdpSocket::bind("0.0.0.0:8")).unwrap();
        receiver.set_read_timeout(Some(DEADLINE)).unwrap();
        Wire { lab, sender, receiver }
    }

    pub fn impair(&self, flags: &str) {
        self.lab.ok(&["impair", "set", "a:eth1"].into_iter().chain(flags.split(' ')).collect::<Vec<_>>());
    }

    pub fn impaired(&self) -> Impaired {
        serde_json::from_str(&self.lab.ok(&["impair", "ls", "--format=json"])).unwrap()
    }

    /// Sends full-size frames.
    fn send(&self, count: u64) {
        (0..count).for_each(|_| _ = self.sender.send_to(&[0; 1472], "192.0.2.2:8").unwrap());
    }

    /// Returns the number of frames that the kernel of `a` has sent, and the number that the kernel of `b` has received.
    fn frames(&self) -> (u64, u64) {
        let counters = |node: &str| {
            let table =
                inside(&self.lab.netns(node), || fs::read_to_string("/proc/thread-self/net/dev")).unwrap();
            let row = table.split_once("eth1:").unwrap().1.lines().next().unwrap();
            row.split_whitespace().map(|number| number.parse().unwrap()).collect::<Vec<u64>>()
        };
        let (a, b) = (counters("clab-x-a"), counters("clab-x-b"));
        // A TAP counts the frames that overflow its queue as dropped instead of sent.
        (a[9] + a[11], b[1])
    }

    /// Sets an impairment and runs `traffic`. Then waits until the counters explain the frames that have arrived.
    fn account(&self, flags: &str, traffic: impl FnOnce()) -> ImpairmentStats {
        self.impair(flags);
        let before = self.frames();
        traffic();
        eventually("the counters add up", || {
            let (stats, after) = (self.impaired().stats, self.frames());
            let (sent, received) = (after.0 - before.0, after.1 - before.1);
            let losses = stats.lost + stats.overflowed + stats.codel_dropped + stats.missed;
            ensure!(
                sent + stats.duplicated == received + losses,
                "{sent} sent, {received} received: {stats:?}"
            );
            ensure!(
                (stats.frames, stats.released) == (sent, received),
                "{sent} sent, {received} received: {stats:?}"
            );
            Ok(stats)
        })
    }

    fn send_while_paused(&self, count: u64) {
        self.lab.pause();
        self.send(count);
        self.lab.resume();
    }
}

fn every_frame_is_delivered_or_counted(ports: &str) {
    let wire = Wire::new(Lab::with_ports(ports));
    let stats = wire.account("--delay=20ms", || wire.send_while_paused(5_000));
    assert_eq!((stats.frames, stats.released), (5_000, 5_000));

    let all = "--delay=5ms --jitter=4ms --jitter-reorders --loss=5% --loss-burst=3 --corruption=1% --duplicate=5% \
               --reorder=5% --rate=40mbit --codel";
    let stats = wire.account(all, || wire.send_while_paused(12_000));
    let ImpairmentStats { lost, overflowed, codel_dropped, missed, duplicated, .. } = stats;
    assert!(
        stats.frames == 12_000 && ![lost, overflowed, codel_dropped, missed, duplicated].contains(&0),
        "{stats:?}"
    );
    let warning = format!("warning: clab-x-a:eth1: vswitchd could not keep up: it missed {missed} frames");
    assert_says(&wire.lab.ctl(&["impair", "ls"]).stderr, &[&warning]);

    let listener = inside(&wire.lab.netns("clab-x-b"), || TcpListener::bind(RECEIVER)).unwrap();
    // The kernel counts a TSO frame as one packet.
    wire.lab.exec_ok("clab-x-a", &["ethtool", "-K", "eth1", "tso", "off"]);
    let stats = wire.account("--delay=20ms --limit=100000", || {
        thread::scope(|scope| {
            for _ in 0..4 {
                let sender = inside(&wire.lab.netns("clab-x-a"), || TcpStream::connect(RECEIVER)).unwrap();
                let receiver = listener.accept().unwrap().0;
                scope.spawn(|| pattern::transfer(sender, receiver, 3 << 20));
            }
        });
    });
    assert_eq!(stats.frames, stats.released, "{stats:?}");
}

#[test]
fn new_settings_leave_nothing_of_the_old_ones() {
    let wire = Wire::new(Lab::new());
    // These frames would take 10 minutes, and one minute.
    for old in ["--rate=1kbit", "--delay=60s --limit=45"] {
        wire.impair(old);
        let before = wire.frames().1;
        wire.send(100);
        wait_until("the queue is full", || wire.impaired().stats, |stats| stats.overflowed == 55);
        wire.impair("--rate=100mbit");
        wire.send(20);
        wait_until("all frames arrive", || wire.frames().1 - before, |received| *received == 65);
        let stats = wire.impaired().stats;
        assert!(
            (stats.frames, stats.released) == (20, 20) && stats.mean_delay_us() < Some(30_000_000),
            "{stats:?}"
        );
    }
}

#[test]
fn a_topology_file_loses_other_frames_in_each_run_unless_it_has_a_seed() {
    let lab = Lab::new();
    let up = |netem: &str, flags: &[&str]| {
        write(&lab, netem, "");
        lab.ok(&[&["lab", "up", "--strict", FILE], flags].concat());
        lab.ok(&["impair", "ls", "--format={{.asked}} at {{.set_at_ms}}"])
    };
    let seed = |shown: &str| shown.split_once("seed ").unwrap().1.split_once(' ').unwrap().0.to_owned();
    let first = up("{loss: 20}", &[]);
    assert_eq!(up("{loss: 20}", &[]), first);
    let second = up("{loss: 20}", &["--reconfigure"]);
    assert_eq!(BTreeSet::from([seed(&first), seed(&second)]).len(), 2);
    for given in [seed(&first), "42".into()] {
        let netem = format!("{{loss: 20, seed: {given}}}");
        let shown = up(&netem, &[]);
        assert_eq!((seed(&shown), up(&netem, &[])), (given, shown));
    }
    assert_eq!(up("", &[]), "");
}

#[test]
fn schedules_and_traces_are_followed_and_outlive_the_daemon() {
    let mut wire = Wire::new(Lab::new());
    wire.lab
        .sh("cd /tmp; printf '0s loss 100%%\\r\\n0.6s loss 0 duplicate 100\\r\\n' >outage; echo 200 >trace");
    let began = Instant::now();
    wire.impair("--schedule=/tmp/outage");
    let passed = || {
        wire.send(1);
        wire.impaired().stats
    };
    wait_until("the outage ends", passed, |stats| stats.released >= 2 && stats.duplicated > 0);
    assert!(began.elapsed() >= Duration::from_millis(600));
    wire.lab.ok(&["impair", "rm", "a:eth1"]);
    wire.receiver = inside(&wire.lab.netns("clab-x-b"), || UdpSocket::bind(RECEIVER)).unwrap();
    wire.receiver.set_read_timeout(Some(DEADLINE)).unwrap();

    wire.impair("--trace=/tmp/trace");
    wire.lab.sh("rm /tmp/trace");
    wire.lab.kill9();
    wire.lab.start();
    let began = Instant::now();
    (0..4).for_each(|_| _ = wire.sender.send_to(&[0; 1472], RECEIVER).unwrap());
    (0..4).for_each(|_| _ = wire.receiver.recv(&mut [0; 1472]).unwrap());
    assert!(began.elapsed() >= Duration::from_millis(600));

    // A link whose file is lost must not be better than it should be.
    wire.lab.kill9();
    wire.lab.sh(&format!("for file in {DATA_DIR}/impairments/*; do echo 1 >$file; done"));
    wire.lab.start();
    wire.send(3);
    wait_until("the frames are lost", || wire.impaired().stats, |stats| stats.lost == 3);
    assert_says(&wire.impaired().warning, &["is damaged; set the impairment again"]);
    wire.lab.sh("echo 200 >/tmp/trace");
    wire.impair("--trace=/tmp/trace");
    wire.send(1);
    wait_until("a frame passes", || wire.impaired().stats, |stats| stats.released == 1);
}

#[test]
fn files_are_checked_and_stay_out_of_the_journal() {
    let lab = Lab::with_idle(&["c", "d"]);
    lab.sh("cd /tmp; printf '1\\n5\\n3\\n' >bad; printf '0s rate 1mbit\\n' >rate; seq 3 >short; truncate -s 65M huge");
    for (flags, message) in [
        ("--trace=/tmp/bad", "/tmp/bad: line 3: 3 comes after 5"),
        ("--schedule=/tmp/bad", "/tmp/bad: line 1: invalid time '1'"),
        ("--schedule=/tmp/rate --trace=/tmp/short", "/tmp/rate: line 1: a trace takes the place of the rate"),
        ("--trace=/tmp/huge", "/tmp/huge has more than 67108864 bytes"),
        ("--delay=1ms --codel", "CoDel needs a bottleneck"),
        ("--reorder=1%", "reordering needs a delay"),
    ] {
        let args: Vec<&str> = ["impair", "set", "c:eth0"].into_iter().chain(flags.split(' ')).collect();
        assert_says(&lab.fails(&args, 2), &[message]);
    }
    write(&lab, "{trace: bad}", "");
    assert_says(&lab.fails(&["lab", "check", FILE], 2), &["/tmp/bad: line 3"]);
    let unknown = format!(r#"{{"trace": "{}"}}"#, "0".repeat(64));
    assert_eq!(lab.http("PUT", "/v1/containers/c/interfaces/eth0/impairment", &unknown).status, 404);
    assert_eq!(lab.http("PUT", &format!("/v1/impairments/files/{}", "0".repeat(64)), "1\n").status, 400);
    assert_eq!(lab.ok(&["impair", "ls", "-q"]), "");

    // Ten minutes at 108 Mbit/s.
    let trace: String = (1..=600_000).map(|ms| format!("{ms}\n").repeat(9)).collect();
    fs::write(lab.path("/tmp/long"), trace).unwrap();
    let journal_bytes = || fs::metadata(lab.path(format!("{DATA_DIR}/state.journal"))).unwrap().len();
    let before = journal_bytes();
    lab.ok(&["impair", "set", "c:eth0", "--trace=/tmp/long"]);
    assert!(journal_bytes() < before + (1 << 20));

    // An upload removes the old copies that no link uses.
    lab.ok(&["impair", "set", "d:eth0", "--trace=/tmp/short"]);
    lab.ok(&["impair", "rm", "c:eth0"]);
    lab.sh(&format!("touch -d yesterday {DATA_DIR}/impairments/*"));
    lab.ok(&["impair", "set", "c:eth0", "--schedule=/tmp/rate"]);
    assert_eq!(lab.sh(&format!("cat {DATA_DIR}/impairments/* | sort")), "0s rate 1mbit\n1\n2\n3\n");
}

#[test]
fn a_topology_file_takes_its_files_to_other_hosts() {
    let cluster = Cluster::joined(2);
    let ([here, there], ssh) = (&[&cluster.labs[0], &cluster.labs[1]], Ssh::new(&cluster));
    write(here, "{}, {trace: trace, schedule: steps, codel: true, duplicate: 100}", "host: host1,");
    let up = |trace: &str| {
        here.sh(&format!("cd /tmp; echo {trace} >trace; echo 0s delay 30ms >steps"));
        ssh.ok(&["lab", "up", "--strict", FILE]);
        there.ok(&["impair", "ls", "--format={{.asked}} at {{.set_at_ms}}"])
    };
    let first = up("1");
    assert_says(
        &first,
        &["duplicate 100%", &format!("trace {:.12}", here.sh("sha256sum /tmp/trace")), "codel 5ms/100ms"],
    );
    assert_eq!(up("1"), first);
    assert_says(&up("2"), &[&format!("trace {:.12}", here.sh("sha256sum /tmp/trace"))]);
    let ping = || here.exec("clab-x-a", &["busybox", "ping", "-c2", "-i0.2", "192.0.2.2"]).stdout;
    wait_until("replies are duplicated", ping, |output| output.contains("DUP!"));
}

#[test]
fn an_outage_in_a_schedule_fills_the_queue() {
    let wire = Wire::new(Lab::new());
    wire.lab.sh("cd /tmp; echo 0s rate 0.0mbit queue 6 >outage; echo 1 >trace");
    wire.impair("--schedule=/tmp/outage --delay=33.333333333333336ms");
    let before = wire.frames().1;
    wire.send(10);
    wait_until("the queue is full", || wire.impaired().stats, |stats| stats.overflowed == 4);

    let lines = wire.lab.sh("/mnt/vswitchctl impair ls --interval 10ms | head -n 3");
    let rows: Vec<Impaired> = lines.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let ImpairmentStats { backlog_frames, backlog_bytes, released, .. } = rows[2].stats;
    assert_eq!((backlog_frames, backlog_bytes, released, rows[2].mtu), (6, 6 * 1514, 0, 1500));

    let set = wire.lab.ctl(&["impair", "set", "a:eth1", "--trace=/tmp/trace", "--delay=30ms", "--limit=6"]);
    assert_says(
        &set.stderr,
        &["warning: clab-x-a:eth1: a limit of 6 frames caps the rate at 2.42mbit", "--queue"],
    );
    wait_until("the waiting frames arrive", || wire.frames().1 - before, |received| *received == 6);
}

#[test]
fn several_interfaces_share_a_start_but_not_their_losses() {
    let mut lab = Lab::new();
    lab.sh("echo 1 >/tmp/trace");
    let text = "name: x\ntopology:\n  nodes: {a: {}, b: {startup-delay: 1}}\n  \
                links: [{endpoints: ['a:eth1', 'b:eth1'], netem: {loss: 20, seed: 7, trace: trace}}]\n";
    fs::write(lab.path(FILE), text).unwrap();
    let check = |lab: &Lab| {
        let rows: Vec<Impaired> = lab.http("GET", "/v1/impairments", "").parsed();
        let [first, second] = [0, 1].map(|index| rows[index].impairment);
        assert!(rows.iter().all(|row| !row.file_lost), "{rows:?}");
        assert_eq!((first.seed, first.set_at_ms), (7, second.set_at_ms));

        let both = lost(first.seed, 1_000).intersection(&lost(second.seed, 1_000)).count();
        assert!((25..55).contains(&both), "{both}");
        Duration::from_millis(first.set_at_ms)
    };

    let began = UNIX_EPOCH.elapsed().unwrap();
    let up = lab.ctl(&["lab", "up", "--strict", FILE]);
    assert_says(&up.stderr, &["warning: link a:eth1: the default MTU is 9500"]);
    assert!(up.code == 0 && check(&lab) >= began + Duration::from_secs(1), "{up:?}");

    lab.kill9();
    lab.sh(&format!("rm {DATA_DIR}/impairments/*"));
    lab.start();
    assert_eq!(lab.ctl(&["lab", "up", FILE]).code, 0);
    check(&lab);

    lab.ok(&["rm", "-f", "clab-x-a"]);
    assert_eq!(lab.ctl(&["lab", "up", FILE]).code, 0);
    check(&lab);

    lab.ok(&["impair", "set", "a:eth1", "b:eth1", "--loss=20%", "--seed=7", "--trace=/tmp/trace"]);
    check(&lab);
}

#[test]
fn one_file_runs_under_several_names() {
    let lab = Lab::new();
    write(&lab, "{delay: 1ms}", "");
    thread::scope(|scope| {
        for name in ["--name=ci-1", "--name=ci-2"] {
            scope.spawn(|| lab.ok(&["lab", "up", name, FILE]));
        }
    });
    let listed = lab.ok(&["impair", "ls", "--format={{.container}}:{{.interface}}"]);
    assert_eq!(listed, "clab-ci-1-a:eth1\nclab-ci-2-a:eth1\n");

    lab.ok(&["lab", "down", "--name=ci-1", "--cleanup", FILE]);
    lab.ok(&["lab", "exec", "--name=ci-2", "a", "busybox", "ping", "-c1", "-W60", "192.0.2.2"]);
    lab.ok(&["lab", "down", "--name=ci-2", "--cleanup"]);
    assert_eq!(lab.sh("/mnt/vswitchctl ps -aq; find /tmp -name 'clab-*'"), "");
}
