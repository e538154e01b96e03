//! Upgrades a cluster from the real programs of an earlier commit, which `make test-upgrade` builds.
//!
//! Three voters and a node behind NAT run containers, a virtual machine and a cluster-wide port. The same TCP connections and pings
//! stay open from before the first node is upgraded until the protocol level has been raised.

use std::net::{IpAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;
use std::{env, fs};

use anyhow::ensure;
use vswitch_proto::api::ClusterLevels;
use vswitch_proto::stored::NEWEST;
use vswitch_tests::cluster::{address, daemon};
use vswitch_tests::ctl::assert_says;
use vswitch_tests::lab::DATA_DIR;
use vswitch_tests::lan::netns;
use vswitch_tests::nat::Router;
use vswitch_tests::netns::inside;
use vswitch_tests::pattern::{self, BLOCK, Pattern};
use vswitch_tests::pinging::Pinging;
use vswitch_tests::wait::{DEADLINE, eventually, wait_until};
use vswitch_tests::{Cluster, Endpoint, Host, Lab, guest, rootless};

use crate::upgrades::upgrade_commit_and_downgrade;

/// Environment variable that names the directory of the earlier programs.
pub const PROGRAMS: &str = "TEST_PREVIOUS_PROGRAMS";

/// The container of each node.
const CONTAINERS: [&str; 4] = ["c0", "c1", "c2", "c3"];

/// Number of voters, which are the first nodes.
const VOTERS: usize = 3;

/// Index of the node behind NAT.
const HOME: usize = 3;

/// Index of the node that runs the virtual machine.
const VM_HOST: usize = 1;

/// Machine index that determines the address of the external client.
const CLIENT: usize = 20;

/// Gets an address, prints the text at the start of the disk, and writes a new text there. The power button shuts the guest down.
const ON_BOOT: &str = r#"
button=$(grep -l 'Power Button' /sys/class/input/event*/device/name | cut -d / -f 5)
exec 3</dev/input/$button
udhcpc -q -O mtu -s /dhcp
text=$(head -c 16 /dev/vda | tr -d '\0')
printf "${text}x" | dd of=/dev/vda conv=fsync
echo "the disk has <$text>"
head -c 24 <&3 >/dev/null
poweroff -f
"#;

#[derive(Debug, Clone, Copy)]
pub enum Version {
    Previous,
    Current,
}

/// A TCP connection that carries a block of pseudorandom data ten times a second.
struct Stream {
    name: String,
    blocks_received: Arc<AtomicUsize>,
    is_over: Arc<AtomicBool>,
    sender: JoinHandle<usize>,
}

impl Stream {
    fn start(from: Endpoint<'_>, to: Endpoint<'_>) -> Stream {
        let ip = to.ip(false);
        from.lab.wait_until_reaches(from.container, &ip.to_string());
        let (mut near, mut far) = from.connect(to, ip);
        let (blocks_received, is_over) = (Arc::<AtomicUsize>::default(), Arc::<AtomicBool>::default());
        let (count, until) = (blocks_received.clone(), is_over.clone());
        thread::spawn(move || {
            let mut pattern = Pattern(1);
            while pattern.receive(&mut far, BLOCK).is_ok() {
                count.fetch_add(1, Ordering::Relaxed);
            }
        });
        let sender = thread::spawn(move || {
            let is_running = || {
                thread::sleep(Duration::from_millis(100));
                !until.load(Ordering::Relaxed)
            };
            Pattern(1).send_while(&mut near, is_running).expect("the connection stays open") / BLOCK
        });
        let name = format!("TCP from {} to {} in {}", from.container, to.container, from.network);
        Stream { name, blocks_received, is_over, sender }
    }

    fn wait_for_progress(&self) {
        let count = || self.blocks_received.load(Ordering::Relaxed);
        let before = count();
        wait_until(&format!("{} continues", self.name), count, |now| *now > before + 1);
    }

    /// Stops sending, and waits until all data has arrived intact.
    fn finish(self) {
        self.is_over.store(true, Ordering::Relaxed);
        let sent = self.sender.join().unwrap();
        let count = || self.blocks_received.load(Ordering::Relaxed);
        wait_until(&format!("{} is complete", self.name), count, |received| *received == sent);
    }
}

struct Site {
    cluster: Cluster,
    client: Host,
    _router: Router,
}

impl Site {
    /// Creates the cluster with the earlier programs.
    fn new() -> Site {
        let mut cluster = Cluster::without_daemons();
        let (router, client) = (Router::new(&cluster, 10, 1, "fully-random"), cluster.plug(CLIENT));
        for index in 0..CONTAINERS.len() {
            let host = if index == HOME { router.add_host(10) } else { cluster.plug(index) };
            copy_previous_programs(&host);
            replace_programs(&host, Version::Previous);
            cluster.labs.push(Lab::with(host, &[&format!("--node-name=host{index}")]));
        }
        cluster.labs[0].ok(&["cluster", "init"]);
        let token = cluster.token();
        for lab in &cluster.labs[1..] {
            lab.ok(&["cluster", "join", "--token", &token, &address(0).to_string()]);
        }
        cluster.wait_until_settled();
        let nodes = cluster.labs[0].ok(&["node", "ls"]);
        assert_eq!(nodes.matches("behind NAT").count(), 1, "{nodes}");
        Site { cluster, client, _router: router }
    }

    fn start_workloads(&self) {
        let labs = &self.cluster.labs;
        labs[0].ok(&["network", "create", "-d", "overlay", "plain"]);
        labs[0].ok(&["network", "create", "-d", "overlay", "-o", "encrypted", "secret"]);
        self.cluster.wait_until_equal();
        for (lab, name) in labs.iter().zip(CONTAINERS).take(VOTERS) {
            lab.run_idle(name, &["--net=secret", "--net=plain"]);
        }
        labs[HOME]
            .run_idle(CONTAINERS[HOME], &["--net=secret", "-p", "published=8080,target=80,mode=cluster"]);

        let lab = &labs[VM_HOST];
        fs::write(lab.path("/tmp/disk.img"), vec![0; 1 << 20]).unwrap();
        guest::add_disk_drivers(lab, ON_BOOT);
        let options = guest::boot_options(lab).replace("-accel tcg ", "");
        lab.sh(&format!(
            "/mnt/vswitchctl vm run --name vm --no-kvm --network plain -m 192m -v /tmp/initrd:/tmp/initrd /tmp/disk.img -- {options}"
        ));
        guest::wait_for_boot(lab, "vm", &["the disk has <>"]);
    }

    fn endpoint(&self, index: usize, network: &'static str) -> Endpoint<'_> {
        Endpoint::new(&self.cluster.labs[index], CONTAINERS[index], network)
    }

    /// Opens connections in a ring through the containers of each network.
    fn start_streams(&self) -> Vec<Stream> {
        let ring = |network, count| {
            (0..count).map(move |index| {
                Stream::start(self.endpoint(index, network), self.endpoint((index + 1) % count, network))
            })
        };
        ring("plain", VOTERS).chain(ring("secret", CONTAINERS.len())).collect()
    }

    /// Starts pings in a ring through the containers of the unencrypted network, which take the fast path.
    fn start_pings(&self) -> Vec<Pinging> {
        let start = |index: usize| {
            let to = self.endpoint((index + 1) % VOTERS, "plain").ip(false);
            Pinging::start(&self.cluster.labs[index], CONTAINERS[index], &to.to_string())
        };
        (0..VOTERS).map(start).collect()
    }

    /// Returns the pids of the containers and of the virtual machine.
    fn pids(&self) -> Vec<u32> {
        let labs = &self.cluster.labs;
        let all = labs.iter().zip(CONTAINERS).chain([(&labs[VM_HOST], "vm")]);
        all.map(|(lab, name)| lab.inspect(name).state.pid).collect()
    }

    /// Replaces a node's programs while its daemon runs, and then restarts the daemon, as a package does.
    fn install(&mut self, index: usize, version: Version) {
        let lab = &mut self.cluster.labs[index];
        let before = lab.http("GET", "/v1/version", "").body;
        replace_programs(lab, version);
        assert_eq!(lab.term(), 0);
        lab.start();
        let after = lab.http("GET", "/v1/version", "").body;
        assert_ne!(before, after, "FROM must name another commit than the one that is being tested");
        println!("host{index} runs {}", after.trim_end());
    }

    /// Checks that the cluster is healthy, carries all kinds of traffic, and accepts changes on every node.
    fn check(&self, streams: &[Stream]) {
        let labs = &self.cluster.labs;
        self.cluster.wait_until_settled();
        streams.iter().for_each(Stream::wait_for_progress);
        // These two voters are the first and the last to be upgraded, so both versions lead the mixed cluster.
        for leader in [0, 2] {
            eventually(&format!("host{leader} leads"), || {
                let moved = labs[0].ctl(&["cluster", "transfer-leader", &format!("host{leader}")]);
                ensure!(self.cluster.leader(HOME) == leader, "{moved:?}");
                Ok(())
            });
            for (index, lab) in labs.iter().enumerate() {
                lab.run_idle("new", &["--net=secret"]);
                lab.wait_until_reaches("new", CONTAINERS[(index + 1) % labs.len()]);
                lab.ok(&["rm", "-f", "new"]);
            }
        }
        for index in 0..VOTERS {
            labs[index].wait_until_reaches(CONTAINERS[index], "vm");
        }
        self.check_published_port();
        self.cluster.wait_until_equal();
        for lab in labs {
            wait_until("the cluster is healthy", || lab.ctl(&["cluster", "health"]), |shown| shown.code == 0);
        }
    }

    /// Checks that an external client reaches the container behind NAT through every voter, in both directions.
    fn check_published_port(&self) {
        let listener = self.endpoint(HOME, "secret").socket(|| TcpListener::bind("0.0.0.0:80"));
        listener.set_nonblocking(true).unwrap();
        for index in 0..VOTERS {
            let connect = || TcpStream::connect((address(index), 8080));
            let mut client =
                eventually("the port is published", || Ok(inside(&netns(&self.client), connect)?));
            let (mut server, source) = eventually("the client arrives", || Ok(listener.accept()?));
            assert_eq!(source.ip(), IpAddr::V4(address(CLIENT)));
            for end in [&client, &server] {
                end.set_read_timeout(Some(DEADLINE)).unwrap();
            }
            Pattern(2).send(&mut client, 10_000).unwrap();
            Pattern(2).receive(&mut server, 10_000).unwrap();
            pattern::transfer(server, client, 1 << 20);
        }
    }

    fn level(&self) -> u8 {
        self.cluster.labs[0].http("GET", "/v1/cluster/upgrade", "").parsed::<ClusterLevels>().level
    }
}

/// Copies the earlier programs to a machine. Their directory may be below /tmp, where the machine cannot see it.
pub fn copy_previous_programs(host: &Host) {
    let programs = env::var_os(PROGRAMS).expect("`make test-upgrade` names the programs");
    fs::create_dir(host.path("/tmp/previous")).unwrap();

    for file in fs::read_dir(programs).unwrap().map(Result::unwrap) {
        // Cargo's output directory also has subdirectories.
        if file.path().is_file() {
            fs::copy(file.path(), host.path("/tmp/previous").join(file.file_name())).unwrap();
        }
    }
}

/// Switches a machine to the other version. The earlier programs are mounted over those of this build, so that the paths stay the same.
pub fn replace_programs(host: &Host, version: Version) {
    host.sh(match version {
        Version::Previous => "mount --bind /tmp/previous /mnt",
        Version::Current => "umount --lazy /mnt",
    });
}

#[test]
#[ignore = "make test-upgrade builds the earlier programs and runs this test"]
fn a_cluster_is_upgraded_node_by_node_under_traffic() {
    assert!(guest::is_available(), "`packaging/setup test` installs QEMU and the guest");
    let mut site = Site::new();
    site.start_workloads();
    let (streams, pings) = (site.start_streams(), site.start_pings());
    let (pids, level) = (site.pids(), site.level());
    site.check(&streams);

    // Until the level is raised, a node can also go back, which the node behind NAT and a voter do.
    let steps = [
        (0, Version::Current),
        (HOME, Version::Current),
        (VM_HOST, Version::Current),
        (2, Version::Current),
        (HOME, Version::Previous),
        (0, Version::Previous),
        (HOME, Version::Current),
        (0, Version::Current),
    ];
    for (index, version) in steps {
        site.install(index, version);
        site.check(&streams);
        assert_eq!(site.level(), level);
    }

    site.cluster.labs[0].ok(&["cluster", "upgrade", "--commit"]);
    wait_until("the level is raised", || site.level(), |level| *level == NEWEST);
    println!("the level was raised from {level} to {NEWEST}");
    site.check(&streams);
    streams.into_iter().for_each(Stream::finish);
    let losses: Vec<usize> = pings.into_iter().map(Pinging::losses).collect();
    assert_eq!(losses, [0; VOTERS], "pings on the fast path were lost");
    assert_eq!(site.pids(), pids, "a container or the virtual machine was restarted");

    // Every node reads its data at the new level, and the new programs start what the earlier ones created.
    for (lab, name) in site.cluster.labs.iter_mut().zip(CONTAINERS) {
        assert_eq!(lab.term(), 0);
        lab.start();
        lab.ok(&["restart", "-t", "0", name]);
    }
    let lab = &site.cluster.labs[VM_HOST];
    lab.ok(&["restart", "vm"]);
    guest::wait_for_boot(lab, "vm", &["the disk has <x>"]);
    site.check(&[]);
    wait_until("verify finds nothing", || lab.ctl(&["verify"]), |shown| shown.code == 0);
}

#[test]
#[ignore = "make test-upgrade builds the earlier programs and runs this test"]
fn a_committed_upgrade_is_undone_with_the_snapshot() {
    let mut cluster = Cluster::without_daemons();
    for index in 0..2 {
        let host = cluster.plug(index);
        copy_previous_programs(&host);
        replace_programs(&host, Version::Previous);
        cluster.labs.push(daemon(host, index, &[]));
    }
    cluster.join_all();

    upgrade_commit_and_downgrade(&mut cluster, NEWEST, |lab, version| {
        replace_programs(lab, version);
        assert_eq!(lab.term(), 0);
        lab.start();
    });
}

#[test]
#[ignore = "make test-upgrade builds the earlier programs and runs this test"]
fn a_node_that_has_used_a_new_feature_is_downgraded_with_its_backup() {
    let host = Host::new();
    copy_previous_programs(&host);
    replace_programs(&host, Version::Previous);
    let mut lab = Lab::with(host, &[]);
    lab.ok(&["cluster", "init", "--advertise-addr=127.0.0.1"]);
    lab.ok(&["network", "create", "-d", "overlay", "net"]);
    lab.run_idle("a", &["--net=net"]);
    let level = lab.http("GET", "/v1/cluster/upgrade", "").parsed::<ClusterLevels>().level;
    lab.ok(&["cluster", "snapshot", "save", "/tmp/snapshot"]);
    assert_eq!(lab.term(), 0);
    lab.sh("tar -czf /tmp/node.tar.gz --warning=none --exclude='cluster*' -C /tmp vswitch");

    replace_programs(&lab, Version::Current);
    lab.start();
    let commit = || lab.ctl(&["cluster", "upgrade", "--commit"]).stdout;
    wait_until("the level is raised", commit, |output| output.contains(&format!("at level {NEWEST}")));
    lab.ok(&["impair", "set", "a", "--to=192.0.2.1", "--loss=100%"]);

    lab.ok(&["cluster", "leave", "--force"]);
    lab.ok(&["stop", "-t", "0", "a"]);
    assert_eq!(lab.term(), 0);
    replace_programs(&lab, Version::Previous);
    // `--to` needs level 17.
    if level < 17 {
        assert_says(&lab.start_refused(), &["state.journal"]);
    }

    lab.sh(&format!("rm -r {DATA_DIR}; tar -xzf /tmp/node.tar.gz -C /tmp"));
    lab.start();
    lab.ok(&["cluster", "snapshot", "restore", "--advertise-addr=127.0.0.1", "/tmp/snapshot"]);
    lab.ok(&["start", "a"]);
    lab.run_idle("b", &["--net=net"]);
    lab.wait_until_reaches("b", "a");
}

#[test]
#[ignore = "make test-upgrade builds the earlier programs and runs this test"]
fn rootless_containers_keep_running_and_stay_isolated() {
    let host = Host::new();
    copy_previous_programs(&host);
    rootless::run_daemons_as_user(&host);
    host.sh("mount --bind /tmp/previous /run/own/build");
    let mut lab = Lab::with(host, &[]);
    lab.ok(&["network", "create", "--wire", "wire"]);
    let set_address =
        |lab: &Lab, name, address| lab.exec_ok(name, &["ip", "address", "add", address, "dev", "eth0"]);
    for (name, address) in [("a", "10.0.0.1/24"), ("b", "10.0.0.2/24")] {
        lab.run_idle(name, &["--net=wire"]);
        set_address(&lab, name, address);
    }
    let pids = |lab: &Lab| ["a", "b"].map(|name| lab.inspect(name).state.pid);
    let before = pids(&lab);
    for name in ["c", "d"] {
        lab.run_idle(name, &[]);
    }

    lab.sh("umount --lazy /run/own/build");
    assert_eq!(lab.term(), 0);
    lab.start();
    assert_eq!(pids(&lab), before);
    lab.exec_ok("a", &["busybox", "ping", "-c", "1", "-W", "30", "10.0.0.2"]);
    lab.ok(&["run", "--rm", "--net=container:a", "--", "ip", "address", "add", "10.0.0.3/24", "dev", "eth0"]);

    lab.ok(&["restart", "-t", "0", "b"]);
    set_address(&lab, "b", "10.0.0.2/24");
    lab.assert_reaches("b", "10.0.0.3");
    rootless::assert_fabric_is_refused(&lab, "b");

    lab.ok(&["restart", "-t", "0", "d"]);
    assert_eq!(["c", "d"].map(|name| lab.port(name).path), ["fast", "fast"]);
    rootless::assert_fabric_is_refused(&lab, "c");
    lab.wait_until_reaches("c", &lab.address("d", "bridge"));
}

#[test]
#[ignore = "make test-upgrade builds the earlier programs and runs this test"]
fn roots_containers_keep_running_and_are_confined_once_they_restart() {
    let host = Host::new();
    copy_previous_programs(&host);
    host.sh("mount --bind /tmp/previous /mnt");
    let mut lab = Lab::with(host, &[]);
    let nodes = "{a: {}, b: {privileged: true}, c: {privileged: false, cap-add: [NET_ADMIN]}}";
    lab.sh(&format!("echo '{{name: t, prefix: \"\", topology: {{nodes: {nodes}}}}}' >/tmp/t.clab.yml"));
    lab.ok(&["lab", "up", "/tmp/t.clab.yml"]);
    let pids = |lab: &Lab| ["a", "b", "c"].map(|name| lab.inspect(name).state.pid);
    let before = pids(&lab);

    lab.sh("umount --lazy /mnt");
    assert_eq!(lab.term(), 0);
    lab.start();
    assert_eq!(pids(&lab), before);
    lab.exec_ok("a", &["test", "-d", "/home"]);

    lab.ctl(&["lab", "up", "/tmp/t.clab.yml"]).succeeded("lab up");
    let after = pids(&lab);
    assert_eq!([0, 1, 2].map(|node| after[node] == before[node]), [true, false, true]);

    lab.ok(&["restart", "-t", "0", "a"]);
    lab.exec_ok("a", &["test", "!", "-e", "/home"]);
    rootless::assert_fabric_is_refused(&lab, "a");
}

#[test]
#[ignore = "make test-upgrade builds the earlier programs and runs this test"]
fn a_lab_of_the_previous_version_gets_its_netem_back_when_it_is_healed() {
    let host = Host::new();
    copy_previous_programs(&host);
    replace_programs(&host, Version::Previous);
    let mut lab = Lab::with(host, &[]);
    let link = "{endpoints: ['a:e1', 'b:e1'], netem: {delay: 20ms}}";
    let file = format!("{{name: x, topology: {{nodes: {{a: {{}}, b: {{}}}}, links: [{link}]}}}}");
    fs::write(lab.path("/tmp/x.clab.yml"), file).unwrap();
    lab.ok(&["lab", "up", "/tmp/x.clab.yml"]);
    lab.ok(&["impair", "set", "a:e1", "--loss=100%"]);
    let nodes = lab.ok(&["ps", "-q"]);

    replace_programs(&lab, Version::Current);
    assert_eq!(lab.term(), 0);
    lab.start();
    let listed = || lab.ok(&["impair", "ls", "--format={{.source}} {{.delay_us}}"]);
    lab.ok(&["impair", "set", "b:e1", "--loss=100%"]);
    lab.ok(&["impair", "rm", "b:e1"]);
    assert_eq!(listed(), "user 0\nfile 20000\n");

    // The previous daemon has forgotten the delay beneath the first cut.
    lab.ok(&["lab", "up", "/tmp/x.clab.yml"]);
    assert_eq!((listed().as_str(), lab.ok(&["ps", "-q"])), ("user 0\nfile 20000\n", nodes));
    lab.ok(&["impair", "rm", "a:e1"]);
    assert_eq!(listed(), "file 20000\nfile 20000\n");
}

#[test]
#[ignore = "make test-upgrade builds the earlier programs and runs this test"]
fn the_previous_vswitchctl_applies_edits_of_netem() {
    let host = Host::new();
    copy_previous_programs(&host);
    let lab = Lab::with(host, &[]);
    replace_programs(&lab, Version::Previous);
    let up = |netem: &str| {
        let link = format!("{{endpoints: ['a:e1', 'b:e1'], {netem}}}");
        let file = format!("{{name: x, topology: {{nodes: {{a: {{}}, b: {{}}}}, links: [{link}]}}}}");
        fs::write(lab.path("/tmp/x.clab.yml"), file).unwrap();
        lab.ok(&["lab", "up", "/tmp/x.clab.yml"]);
        lab.ok(&["impair", "ls", "--format={{.delay_us}}"])
    };
    let delays = |ms: u8| format!("netem: [{{delay: {ms}ms, rules: [{{to: 192.0.2.3, delay: 1{ms}ms}}]}}]");

    assert_eq!(up(&delays(1)), "1000\n11000\n");
    assert_eq!(up(&delays(2)), "2000\n12000\n");
    assert_eq!(up(""), "");
    assert_eq!(up(&delays(3)), "3000\n13000\n");
    lab.ok(&["impair", "set", "a:e1", "--delay=9ms"]);
    assert_eq!(up(&delays(4)), "4000\n14000\n");
}

#[test]
#[ignore = "make test-upgrade builds the earlier programs and runs this test"]
fn rules_are_set_with_the_previous_daemon_and_outlast_it() {
    let host = Host::new();
    copy_previous_programs(&host);
    replace_programs(&host, Version::Previous);
    let mut lab = Lab::with(host, &[]);
    for name in ["a", "b"] {
        lab.run_idle(name, &[]);
    }

    // Only vswitchctl is new here.
    replace_programs(&lab, Version::Current);
    lab.ok(&["impair", "set", "a", "--to=b", "--loss=100%"]);
    lab.ok(&["impair", "set", "a:eth0", "b:eth0", "--to=a,b", "--loss=100%"]);
    lab.ok(&["impair", "set", "b:eth0", "--delay=1ms"]);
    lab.ok(&["impair", "rm", "b:eth0", "--to=a,b"]);
    lab.ok(&["impair", "rm", "b:eth0"]);
    assert_eq!(lab.ok(&["impair", "ls", "-q"]), "a:eth0\n");

    assert_eq!(lab.term(), 0);
    lab.start();
    lab.assert_cannot_reach("a", &lab.address("b", "bridge"));
    lab.ok(&["impair", "rm", "a", "--to=a,b"]);
    lab.ok(&["impair", "rm", "a", "--to=b"]);
    lab.assert_reaches("a", "b");
}
