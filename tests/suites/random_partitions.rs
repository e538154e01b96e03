//! Random partitions, mixed with kills, restarts, `lab up` and restarts of vswitchd. After each step, the datagrams that arrive and
//! the rows of `impair ls` must agree with a model of the commands. One node cannot start while it is cut off from another.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr, UdpSocket};
use std::time::{Duration, Instant};
use std::{env, fs};

use anyhow::ensure;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use rand::{RngExt, SeedableRng};
use vswitch_proto::api::Impaired;
use vswitch_proto::command::list_destinations;
use vswitch_tests::Lab;
use vswitch_tests::ctl::assert_says;
use vswitch_tests::netns::inside;
use vswitch_tests::wait::{eventually, wait_until};

const SEED_VARIABLE: &str = "PARTITIONS_SEED";
const STEPS: usize = 30;
const FILE: &str = "/tmp/x.clab.yml";

/// The containers. Those in [`NODES`] belong to the lab.
const ALL: [&str; 5] = ["a", "b", "c", "p", "q"];
const NODES: [&str; 3] = ["a", "b", "c"];

/// The node that, for one step, starts only if it reaches [`SERVER`] in the management network.
const CLIENT: &str = "a";
const SERVER: &str = "b";

/// The lab's management network, which has all containers.
const FRONT: &str = "front";
/// A second network with all containers. It is not in the topology file, so a recreated node must be connected again.
const BACK: &str = "back";
/// The lab's bridge, which has only the nodes. vswitch does not know its addresses, so its rules cannot use names.
const BRIDGE: &str = "x-sw";

/// One direction between two containers in one network.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Path {
    from: &'static str,
    to: &'static str,
    network: &'static str,
}

impl Path {
    fn all() -> impl Iterator<Item = Path> {
        let pairs = ALL.into_iter().flat_map(|from| ALL.map(|to| (from, to))).filter(|(from, to)| from != to);
        let paths =
            pairs.flat_map(|(from, to)| [FRONT, BACK, BRIDGE].map(|network| Path { from, to, network }));
        paths.filter(|path| path.network != BRIDGE || is_node(path.from) && is_node(path.to))
    }

    fn reversed(self) -> Path {
        Path { from: self.to, to: self.from, ..self }
    }

    /// Returns the value of `--to` for this path.
    fn destination(self) -> String {
        if self.network == BRIDGE { bridge_address(self.to) } else { container(self.to) }
    }
}

fn is_node(name: &str) -> bool {
    NODES.contains(&name)
}

fn container(name: &str) -> String {
    if is_node(name) { format!("clab-x-{name}") } else { name.into() }
}

fn bridge_address(node: &str) -> String {
    format!("192.0.2.{}", node.as_bytes()[0])
}

/// The state that the commands so far have asked for.
#[derive(Debug, Default)]
struct Model {
    partitions: BTreeSet<Path>,
    /// The links that are down, by container and network.
    down: BTreeSet<(&'static str, &'static str)>,
    stopped: BTreeSet<&'static str>,
    /// How often each node's settings were edited.
    edits: BTreeMap<&'static str, u32>,
}

impl Model {
    fn is_open(&self, path: Path) -> bool {
        !self.partitions.contains(&path)
            && !self.down.contains(&(path.from, path.network))
            && !self.down.contains(&(path.to, path.network))
    }

    fn rows(&self) -> Vec<String> {
        let partitions = self.partitions.iter();
        let partitions = partitions
            .map(|path| format!("{}:{} to {}", container(path.from), path.network, path.destination()));
        let down = self.down.iter().map(|(name, network)| format!("{}:{network} down", container(name)));
        let mut rows: Vec<String> = partitions.chain(down).collect();
        rows.sort();
        rows
    }

    fn topology(&self) -> String {
        let nodes = NODES.map(|node| {
            let edits = self.edits.get(node).unwrap_or(&0);
            format!(
                "{node}: {{env: {{EDITS: '{edits}'}}, exec: [ip addr add {}/24 dev eth1]}}",
                bridge_address(node)
            )
        });
        let links = NODES.map(|node| format!("{{endpoints: ['{node}:eth1', 'sw:{node}']}}"));
        format!(
            "name: x\nmgmt: {{network: {FRONT}}}\ntopology: {{nodes: {{sw: {{kind: bridge}}, {}}}, links: [{}]}}\n",
            nodes.join(", "),
            links.join(", ")
        )
    }
}

struct Scenario {
    lab: Lab,
    model: Model,
    random: StdRng,
}

impl Scenario {
    fn new(seed: u64) -> Scenario {
        let mut scenario =
            Scenario { lab: Lab::new(), model: Model::default(), random: StdRng::seed_from_u64(seed) };
        for network in [FRONT, BACK] {
            scenario.run(&format!("network create --ipv6 {network}"));
        }
        for name in ALL.into_iter().filter(|name| !is_node(name)) {
            scenario.lab.run_idle(name, &["--net", FRONT, "--net", BACK]);
        }
        scenario.up(&NODES);
        scenario
    }

    /// Runs vswitchctl, which must succeed, and returns its messages.
    fn run(&self, command: &str) -> String {
        println!("vswitchctl {command}");
        let output = self.lab.ctl(&command.split(' ').collect::<Vec<_>>());
        assert_eq!(output.code, 0, "{command}: {output:?}");
        output.stderr
    }

    fn pick<T>(&mut self, choices: impl IntoIterator<Item = T>) -> Option<T> {
        choices.into_iter().choose(&mut self.random)
    }

    fn step(&mut self) {
        let name = self.pick(ALL).unwrap();
        match self.random.random_range(0..20) {
            0..6 => self.partition(),
            6..9 => self.heal(),
            9..11 => self.toggle_link(name),
            11..13 if !self.model.stopped.contains(name) => {
                self.run(&format!("kill {name}"));
                self.lab.wait_until_exited(&container(name));
                self.model.stopped.insert(name);
            }
            11..15 => self.restart(name),
            15..18 => self.repair(name),
            _ => self.restart_daemon(),
        }
    }

    /// Returns the arguments of `impair` for a path, and the paths that they select. Half of the time, it uses the short form,
    /// with or without `--both-ways`.
    fn select(&mut self, path: Path) -> (String, Vec<Path>) {
        if path.network != BRIDGE && self.random.random() {
            let paths = [FRONT, BACK].map(|network| Path { network, ..path });
            if self.random.random() {
                let both = [paths, paths.map(Path::reversed)].concat();
                return (format!("{} --to {} --both-ways", path.from, path.to), both);
            }

            // Only a node of the lab can use another node's short name.
            let to = if is_node(path.from) { path.to.into() } else { path.destination() };
            return (format!("{} --to {to}", path.from), paths.into());
        }
        (format!("{}:{} --to {}", path.from, path.network, path.destination()), vec![path])
    }

    fn partition(&mut self) {
        let path = self.pick(Path::all()).unwrap();
        let (arguments, paths) = self.select(path);
        self.run(&format!("impair set {arguments} --loss 100%"));
        self.model.partitions.extend(paths);
    }

    fn heal(&mut self) {
        let Some(path) = self.pick(self.model.partitions.clone()) else { return };
        let (arguments, paths) = self.select(path);
        self.run(&format!("impair rm {arguments}"));
        self.model.partitions.retain(|path| !paths.contains(path));
    }

    /// Cuts the client off from the server, so that `lab up` cannot recreate it, and heals that while the client is absent.
    fn strand_client(&mut self) {
        // The failed `lab up` would also remove any other node that it has recreated.
        self.repair(CLIENT);
        let pair = format!("{CLIENT} --to {SERVER} --both-ways");
        self.run(&format!("impair set {pair} --loss 100%"));
        self.run(&format!("kill {CLIENT}"));
        assert_ne!(self.up_with_dependent_client(1), 0);
        assert!(!self.lab.names().contains(&container(CLIENT)));

        self.run(&format!("impair rm {pair}"));
        for network in [FRONT, BACK] {
            let path = Path { from: CLIENT, to: SERVER, network };
            self.model.partitions.remove(&path);
            self.model.partitions.remove(&path.reversed());
        }
        for node in [CLIENT, SERVER] {
            if self.model.down.remove(&(node, FRONT)) {
                self.run(&format!("link up {node}:{FRONT}"));
            }
        }
        assert_eq!(self.up_with_dependent_client(20), 0);

        // In the other steps, the client must start in spite of partitions.
        self.repair(CLIENT);
    }

    /// Runs `lab up` with a client that exits unless the server answers in time. Returns the exit code.
    fn up_with_dependent_client(&self, wait_s: u32) -> i32 {
        let test = format!("busybox ping -4 -c 1 -W {wait_s} {SERVER} || (kill 1; false)");
        let check = format!("healthcheck: {{test: [CMD-SHELL, '{test}'], interval: 1}}");
        let stages = "stages: {healthy: {exec: [{command: 'true'}]}}";
        let client = format!(" {CLIENT}: {{");
        let topology = self.model.topology().replace(&client, &format!("{client}{check}, {stages}, "));
        fs::write(self.lab.path(FILE), topology).unwrap();

        let output = self.lab.ctl(&["lab", "up", FILE]);
        println!("{}", output.stderr);
        output.code
    }

    fn toggle_link(&mut self, name: &'static str) {
        let network = self.pick(Path::all().filter(|path| path.from == name)).unwrap().network;
        let link = match self.pick(self.model.down.clone()) {
            Some(down) if self.random.random() => down,
            _ => (name, network),
        };

        let was_down = self.model.down.remove(&link);
        self.run(&format!("link {} {}:{}", if was_down { "up" } else { "down" }, link.0, link.1));
        self.model.down.extend((!was_down).then_some(link));
    }

    fn restart(&mut self, name: &'static str) {
        let was_stopped = self.model.stopped.remove(name);
        self.run(&format!("{} {name}", if was_stopped { "start" } else { "restart -t 0" }));

        // The lab's watcher configures a node again, and renames it meanwhile.
        let look = || self.lab.ok(&["lab", "inspect", FILE]) + &self.lab.ok(&["ps", "--format={{.Names}}"]);
        wait_until("the node is restored", look, |text| {
            !text.contains("restarted") && !text.contains(".new")
        });
    }

    /// Runs `lab up`, after editing the settings of `name` if that is a node.
    fn repair(&mut self, name: &'static str) {
        *self.model.edits.entry(name).or_default() += 1;
        let recreated: Vec<_> =
            NODES.into_iter().filter(|node| *node == name || self.model.stopped.contains(node)).collect();
        self.up(&recreated);
    }

    fn up(&mut self, recreated: &[&'static str]) {
        fs::write(self.lab.path(FILE), self.model.topology()).unwrap();
        println!("recreating {recreated:?}");
        let messages = self.run(&format!("lab up {FILE}"));

        // The new containers are not in the second network, so `lab up` must name each setting that they had there.
        let before = self.model.rows().len();
        for node in recreated {
            for path in self.model.partitions.iter().filter(|path| (path.from, path.network) == (*node, BACK))
            {
                assert_says(
                    &messages,
                    &[&format!("impairment of {node}:"), &format!(" to {}", path.destination())],
                );
            }
            self.model.partitions.retain(|path| (path.from, path.network) != (*node, BACK));
            self.model.down.remove(&(*node, BACK));
            self.model.stopped.remove(node);
            self.run(&format!("network connect {BACK} {}", container(node)));
        }
        assert_eq!(messages.matches("cannot keep").count(), before - self.model.rows().len(), "{messages}");
    }

    fn restart_daemon(&mut self) {
        if self.random.random() {
            println!("killing vswitchd");
            self.lab.kill9();
        } else {
            println!("stopping vswitchd");
            self.lab.term();
        }
        self.lab.start();
    }

    fn check_list(&self) {
        let rows: Vec<Impaired> = self.lab.http("GET", "/v1/impairments?rules=true", "").parsed();
        let describe = |row: &Impaired| {
            if row.to.is_empty() {
                assert_eq!(row.asked, "link down");
                return format!("{}:{} down", row.container, row.network);
            }
            assert!(row.impairment.is_partition(), "{row:?}");
            format!("{}:{} to {}", row.container, row.network, list_destinations(&row.to))
        };

        let mut listed: Vec<String> = rows.iter().map(describe).collect();
        listed.sort();
        assert_eq!(listed, self.model.rows());
        assert_eq!(self.lab.ok(&["impair", "ls", "--format={{.container}}"]).lines().count(), listed.len());
    }

    /// Sends datagrams on all paths until each open path has delivered two. No other path may deliver any.
    fn check_traffic(&self) {
        let running = ALL.into_iter().filter(|name| !self.model.stopped.contains(name));
        let peers: BTreeMap<&str, Peer> = running.map(|name| (name, Peer::new(&self.lab, name))).collect();
        let paths = Path::all().filter(|path| peers.contains_key(path.from) && peers.contains_key(path.to));
        let probes: Vec<(Path, IpAddr)> = paths
            .flat_map(|path| peers[path.to].addresses[path.network].iter().map(move |ip| (path, *ip)))
            .collect();

        // The second round gives a datagram that leaks as much time as a whole round of others.
        for round in 0..2_u8 {
            let mut missing: BTreeSet<_> =
                probes.iter().filter(|(path, _)| self.model.is_open(*path)).collect();
            eventually("all open paths deliver", || {
                for (index, (path, ip)) in probes.iter().enumerate() {
                    let port = peers[path.to].socket.local_addr()?.port();
                    // A link that is down may refuse the datagram.
                    let _ = peers[path.from].socket.send_to(&[round, u8::try_from(index)?], (*ip, port));
                }

                for [sent_in, index] in peers.values().flat_map(Peer::received) {
                    let probe = &probes[usize::from(index)];
                    assert!(self.model.is_open(probe.0), "a datagram has crossed {probe:?}");
                    if sent_in == round {
                        missing.remove(probe);
                    }
                }
                ensure!(missing.is_empty(), "nothing has arrived on {missing:?}");
                Ok(())
            });
        }
    }
}

/// A running container's addresses in each network, and a socket in it for both IP versions.
struct Peer {
    addresses: BTreeMap<&'static str, Vec<IpAddr>>,
    socket: UdpSocket,
}

impl Peer {
    fn new(lab: &Lab, name: &str) -> Peer {
        let networks = lab.inspect(&container(name)).network_settings.networks;
        let mut addresses = BTreeMap::new();
        for network in [FRONT, BACK] {
            let endpoint = &networks[network];
            let both = [&endpoint.ip_address, &endpoint.global_ipv6_address];
            addresses.insert(network, both.map(|ip| ip.parse().unwrap()).into());
        }
        addresses.insert(BRIDGE, vec![bridge_address(name).parse().unwrap()]);

        let socket =
            inside(&lab.netns(&container(name)), || UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0))).unwrap();
        socket.set_nonblocking(true).unwrap();
        Peer { addresses, socket }
    }

    fn received(&self) -> impl Iterator<Item = [u8; 2]> {
        std::iter::from_fn(|| {
            let mut datagram = [0; 2];
            self.socket.recv(&mut datagram).ok().map(|_| datagram)
        })
    }
}

fn run(seed: u64) {
    println!("{SEED_VARIABLE}={seed}");
    let mut scenario = Scenario::new(seed);
    let stranded_at = scenario.random.random_range(0..STEPS);
    for step in 0..STEPS {
        if step == stranded_at {
            scenario.strand_client();
        } else {
            scenario.step();
        }
        scenario.check_list();
        scenario.check_traffic();
    }
}

fn number_from(variable: &str) -> Option<u64> {
    env::var(variable).ok().map(|text| text.parse().expect("the variable holds a number"))
}

#[test]
fn traffic_and_the_list_follow_the_commands() {
    run(number_from(SEED_VARIABLE).unwrap_or(1));
}

/// Runs new seeds for `SOAK_SECONDS`.
#[test]
#[ignore = "minutes: make soak"]
fn soak_new_seeds() {
    let first = number_from(SEED_VARIABLE).unwrap_or_else(|| rand::random::<u32>().into());
    let end = Instant::now() + Duration::from_secs(number_from("SOAK_SECONDS").unwrap_or(600));

    let mut seed = first;
    while Instant::now() < end {
        run(seed);
        seed += 1;
    }
    println!("{} scenarios passed, starting with seed {first}", seed - first);
}
