//! Random partitions on two hosts, mixed with kills, restarts, `lab up`, failing edits and restarts of vswitchd. After each step, the
//! unicast, multicast and broadcast datagrams that arrive, the delay of a link and the rows of `impair ls` must agree with a model of the
//! commands. One node cannot start while it is cut off from another.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};
use std::{env, fs};

use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use rand::{RngExt, SeedableRng};
use vswitch_tests::ctl::assert_says;
use vswitch_tests::process::Output;
use vswitch_tests::wait::wait_until;
use vswitch_tests::{Cluster, Lab};

use model::{ALL, BACK, FRONT, Model, NODES, Own, Path, WIRE, WIRE_ENDS, container, host_of, is_node};

mod checks;
mod model;

const SEED_VARIABLE: &str = "PARTITIONS_SEED";
const STEPS: u16 = 30;
const FILE: &str = "/tmp/x.clab.yml";

/// The node that, for one step, starts only if it reaches [`SERVER`] in the management network.
const CLIENT: &str = "a";
const SERVER: &str = "b";

/// The files of a schedule that has begun a partition, and of one that has ended it.
const SCHEDULES: [(&str, &str, bool); 2] =
    [("/tmp/begun", "1ms loss 100%", true), ("/tmp/ended", "0s loss 100%\n1ms loss 0%", false)];

struct Scenario {
    cluster: Cluster,
    model: Model,
    random: StdRng,
}

impl Scenario {
    fn new(seed: u64) -> Scenario {
        let mut scenario = Scenario {
            cluster: Cluster::joined(2),
            model: Model::default(),
            random: StdRng::seed_from_u64(seed),
        };
        scenario.run(CLIENT, &format!("network create --ipv6 {FRONT}"));
        scenario.run(CLIENT, &format!("network create --ipv6 -d overlay {BACK}"));
        for lab in &scenario.cluster.labs {
            lab.ok_again(&["network", "inspect", BACK]);
            SCHEDULES.iter().for_each(|(path, text, _)| fs::write(lab.path(path), text).unwrap());
        }

        for name in ALL.into_iter().filter(|name| !is_node(name)) {
            let networks = model::networks_of(name).flat_map(|network| ["--net", network]);
            scenario.host(name).run_idle(name, &networks.collect::<Vec<_>>());
        }
        scenario.up(&NODES);
        scenario
    }

    fn host(&self, name: &str) -> &Lab {
        &self.cluster.labs[host_of(name)]
    }

    /// Runs vswitchctl on a container's host, where it must succeed.
    fn run(&self, name: &str, command: &str) {
        println!("vswitchctl {command}");
        self.host(name).ok(&command.split(' ').collect::<Vec<_>>());
    }

    fn pick<T>(&mut self, choices: impl IntoIterator<Item = T>) -> Option<T> {
        choices.into_iter().choose(&mut self.random)
    }

    fn step(&mut self) {
        let name = self.pick(ALL).unwrap();
        match self.random.random_range(0..29) {
            0..8 => self.partition(),
            8..12 => self.heal(),
            12..16 => self.change_wire(),
            16..18 => self.toggle_link(name),
            18..20 if !self.model.stopped.contains(name) => {
                self.run(name, &format!("kill {name}"));
                self.host(name).wait_until_exited(&container(name));
                self.model.stopped.insert(name);
            }
            18..22 => self.restart(name),
            22..25 => self.repair(name),
            25 => self.edit_netem(name),
            26 => self.fail_edit(),
            _ => self.restart_daemon(name),
        }
    }

    /// Returns the arguments of `impair` for a path, and the paths that they select for each sender. Half of the time, it uses the short
    /// form, with or without `--both-ways`.
    fn select(&mut self, path: Path) -> (String, Vec<Vec<Path>>) {
        let Path { from, to, network } = path;
        if self.random.random() {
            return (format!("{from}:{network} --to {}", container(to)), vec![vec![path]]);
        }
        if host_of(from) == host_of(to) && self.random.random() {
            return (
                format!("{from} --to {to} --both-ways"),
                vec![Path::between(from, to), Path::between(to, from)],
            );
        }

        // Only a node of the lab can use another node's short name.
        let name = if is_node(from) { to.into() } else { container(to) };
        (format!("{from} --to {name}"), vec![Path::between(from, to)])
    }

    fn partition(&mut self) {
        // A host does not know the stopped containers of another.
        let is_known =
            |path: &Path| host_of(path.from) == host_of(path.to) || !self.model.stopped.contains(path.to);
        let paths: Vec<Path> = Path::all().filter(is_known).collect();
        let network = self.pick(paths.iter().map(|path| path.network).collect::<BTreeSet<_>>());
        let path = self.pick(paths.into_iter().filter(|path| Some(path.network) == network)).unwrap();
        let (arguments, paths) = self.select(path);

        if self.random.random() {
            self.run(path.from, &format!("impair set {arguments} --loss 100%"));
            self.model.partitions.extend(paths.concat());
            return;
        }

        let (file, _, is_cut) = self.pick(SCHEDULES).unwrap();
        self.run(path.from, &format!("impair set {arguments} --schedule {file}"));
        for path in paths.concat() {
            self.model.partitions.remove(&path);
            self.model.schedules.insert(path, is_cut);
        }
    }

    fn heal(&mut self) {
        let ruled: Vec<Path> =
            self.model.partitions.iter().chain(self.model.schedules.keys()).copied().collect();
        let Some(path) = self.pick(ruled) else { return };
        let (arguments, senders) = self.select(path);
        self.run(path.from, &format!("impair rm {arguments}"));
        senders.iter().for_each(|paths| self.model.heal(paths));
    }

    /// Overrides the topology file's delay at one end of the wire, or returns to it.
    fn change_wire(&mut self) {
        let node = self.pick(WIRE_ENDS).unwrap();
        if self.model.own.remove(node).is_some() {
            self.run(node, &format!("impair rm {node}:{WIRE}"));
            self.model.forget_rules(node, WIRE);
            return;
        }

        let choices =
            [(Own::Cut, "--loss 100%"), (Own::Delay(3), "--delay 3ms"), (Own::Delay(0), "--delay 0ms")];
        let (own, flags) = self.pick(choices).unwrap();
        self.run(node, &format!("impair set {node}:{WIRE} {flags}"));
        self.model.own.insert(node, own);
    }

    /// Changes the topology file's delay, together with the settings of `name` if that is a node.
    fn edit_netem(&mut self, name: &'static str) {
        self.model.netem_edits += 1;
        let before = self.model.own.len();
        self.model.own.retain(|_, own| *own == Own::Cut);
        self.model.losses += before - self.model.own.len();
        self.repair(name);
    }

    /// Makes an edit that removes every node, and corrects it. Meanwhile, it may heal a partition.
    fn fail_edit(&mut self) {
        let failed = self
            .try_up(&self.model.topology().replace("topology: {", "topology: {defaults: {cmd: 'false'}, "));
        assert_ne!(failed.code, 0);
        assert!(!self.host(CLIENT).names().iter().any(|name| name.starts_with("clab-")));
        self.forget_second_network(&NODES, &failed.stderr);

        let kept: Vec<Path> =
            self.model.partitions.iter().copied().filter(|path| is_node(path.from)).collect();
        if let Some(path) = self.pick(kept).filter(|_| self.random.random()) {
            self.run(
                path.from,
                &format!("impair rm {}:{} --to {}", path.from, path.network, container(path.to)),
            );
            self.model.heal(&[path]);
        }
        self.up(&NODES);
    }

    /// Cuts the client off from the server, so that `lab up` cannot recreate it, and heals that while the client is absent.
    fn strand_client(&mut self) {
        // The failed `lab up` would also remove any other node that it has recreated.
        self.repair(CLIENT);
        let pair = format!("{CLIENT} --to {SERVER} --both-ways");
        self.run(CLIENT, &format!("impair set {pair} --loss 0%"));
        self.run(CLIENT, &format!("impair set {pair} --loss 100%"));
        self.run(CLIENT, &format!("kill {CLIENT}"));
        assert_ne!(self.up_with_dependent_client(1), 0);
        assert!(!self.host(CLIENT).names().contains(&container(CLIENT)));

        self.run(CLIENT, &format!("impair rm {pair}"));
        for path in [Path::between(CLIENT, SERVER), Path::between(SERVER, CLIENT)].concat() {
            self.model.partitions.remove(&path);
            self.model.schedules.remove(&path);
        }
        for node in [CLIENT, SERVER] {
            if self.model.down.remove(&(node, FRONT)) {
                self.run(node, &format!("link up {node}:{FRONT}"));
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
        self.try_up(&self.model.topology().replace(&client, &format!("{client}{check}, {stages}, "))).code
    }

    fn try_up(&self, topology: &str) -> Output {
        fs::write(self.host(CLIENT).path(FILE), topology).unwrap();
        let output = self.host(CLIENT).ctl(&["lab", "up", FILE]);
        println!("vswitchctl lab up\n{}", output.stderr);
        output
    }

    fn toggle_link(&mut self, name: &'static str) {
        let network = self.pick(model::networks_of(name)).unwrap();
        let link = match self.pick(self.model.down.clone()) {
            Some(down) if self.random.random() => down,
            _ => (name, network),
        };

        let was_down = self.model.down.remove(&link);
        self.run(link.0, &format!("link {} {}:{}", if was_down { "up" } else { "down" }, link.0, link.1));
        self.model.down.extend((!was_down).then_some(link));
    }

    fn restart(&mut self, name: &'static str) {
        let was_stopped = self.model.stopped.remove(name);
        self.run(name, &format!("{} {name}", if was_stopped { "start" } else { "restart -t 0" }));

        // The lab's watcher configures a node again, and renames it meanwhile.
        let lab = self.host(CLIENT);
        let look = || lab.ok(&["lab", "inspect", FILE]) + &lab.ok(&["ps", "--format={{.Names}}"]);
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
        println!("recreating {recreated:?}");
        let output = self.try_up(&self.model.topology());
        assert_eq!(output.code, 0);
        self.forget_second_network(recreated, &output.stderr);

        for node in recreated {
            self.model.stopped.remove(node);
            self.run(node, &format!("network connect {BACK} {}", container(node)));
        }
    }

    /// New containers are not in the second network, so `lab up` must name each setting that they had there, and no others.
    fn forget_second_network(&mut self, nodes: &[&'static str], messages: &str) {
        let before = self.model.rows().len();
        for node in nodes {
            for path in self.model.partitions.iter().filter(|path| (path.from, path.network) == (*node, BACK))
            {
                assert_says(
                    messages,
                    &[&format!("impairment of {node}:"), &format!(" to {}", container(path.to))],
                );
            }
            self.model.forget_rules(node, BACK);
            self.model.down.remove(&(*node, BACK));
        }

        let losses = std::mem::take(&mut self.model.losses) + before - self.model.rows().len();
        assert_eq!(messages.matches("cannot keep").count(), losses, "{messages}");
    }

    fn restart_daemon(&mut self, name: &str) {
        let lab = &mut self.cluster.labs[host_of(name)];
        if self.random.random() {
            println!("killing the vswitchd of {name}");
            lab.kill9();
        } else {
            println!("stopping the vswitchd of {name}");
            lab.term();
        }
        lab.start();
        self.cluster.wait_until_settled();
    }
}

fn run(seed: u64) {
    println!("{SEED_VARIABLE}={seed}");
    let mut scenario = Scenario::new(seed);
    let stranded_at = scenario.random.random_range(0..STEPS);
    for step in 0..STEPS {
        scenario.cluster.wait_until_equal();
        if step == stranded_at {
            scenario.strand_client();
        } else {
            scenario.step();
        }

        scenario.cluster.wait_until_equal();
        checks::list(&scenario.cluster, &scenario.model);
        checks::traffic(&scenario.cluster, &scenario.model, step);
        checks::delay(&scenario.cluster, &scenario.model);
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
