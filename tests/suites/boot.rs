//! Hosts that lose power at random moments and reboot. Afterward, every container that should run must be running and reachable,
//! and nothing else may be left.
//!
//! `BOOT_SEED=n cargo nextest run -p vswitch-tests boot::` repeats one seed. `make soak` runs many.

use std::collections::BTreeMap;
use std::env;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::ensure;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};
use vswitch_proto::api::{ContainerSummary, Port};
use vswitch_tests::boot::runtimes::Runtimes;
use vswitch_tests::boot::{Machine, Power, USERS_DATA};
use vswitch_tests::name_server::NameServer;
use vswitch_tests::outside::{PAGE, SERVER, address, own_configuration, set_name_servers};
use vswitch_tests::process::Process;
use vswitch_tests::rootless::User;
use vswitch_tests::wait::{eventually, wait_until};
use vswitch_tests::{Host, Lab, Outside};

/// Maximum time in milliseconds from the first command after a boot to the next power cut.
const PERIOD_MS: u64 = 600;

const POLICIES: [&str; 5] = ["no", "on-failure", "on-failure:100", "unless-stopped", "always"];

/// Expected state of a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Is {
    Running,
    /// Stopped by a command.
    Stopped,
    /// Killed by a power cut, and not started since.
    Cut,
    Removed,
    /// The power was cut during a command that changes the container.
    Unknown,
}

#[derive(Debug, Clone)]
struct Member {
    policy: &'static str,
    is: Is,
    /// The container's address in the default network, once it is known.
    address: Option<String>,
}

impl Member {
    /// Returns the expected state after a boot.
    fn after_boot(&self) -> Is {
        match (self.is, self.policy) {
            (Is::Running | Is::Cut, "no") => Is::Cut,
            (Is::Running, _) | (Is::Stopped, "always") => Is::Running,
            (is, _) => is,
        }
    }
}

type Members = BTreeMap<String, Member>;

/// Applies a random change to a container, and returns its new expected state.
fn change(host: &Host, power: &Power, name: &str, member: &Member, random: &mut StdRng) -> Is {
    let (command, then): (Vec<&str>, Is) = match member.is {
        Is::Running => match random.random_range(0..3) {
            0 => (vec!["stop", "-t", "0", name], Is::Stopped),
            1 => (vec!["restart", "-t", "0", name], Is::Running),
            _ => (vec!["rm", "-f", name], Is::Removed),
        },
        Is::Stopped | Is::Cut => (vec!["start", name], Is::Running),
        Is::Unknown => (vec!["rm", "-f", name], Is::Removed),
        Is::Removed => {
            let run = ["run", "-d", "--name", name, "--restart", member.policy, "--", "sleep", "100000"];
            (run.to_vec(), Is::Running)
        }
    };
    let output = host.ctl(&command);
    // A container in an unknown state may not exist.
    let is_done = output.code == 0 || (member.is == Is::Unknown && output.code == 3);
    assert!(is_done || power.is_off(), "{command:?}: {output:?}");
    if is_done { then } else { Is::Unknown }
}

/// Changes containers until the power is cut.
fn live(lab: &Lab, power: &Power, members: &mut Members, random: &mut StdRng) {
    let names: Vec<String> = members.keys().cloned().collect();
    while !power.is_off() {
        let name = names.choose(random).expect("there are names");
        let member = members.get_mut(name).expect("it is a name of theirs");
        member.is = change(lab, power, name, member, random);
        if member.is != Is::Running {
            member.address = None;
        }
    }
}

fn listed(lab: &Lab) -> anyhow::Result<Vec<ContainerSummary>> {
    lab.http("GET", "/v1/containers?all=true", "").decoded()
}

fn is_as_expected(member: &Member, state: &str) -> bool {
    match member.is {
        Is::Running => state == "running",
        Is::Stopped | Is::Cut => state == "exited",
        Is::Removed => state == "removed",
        // Any state is acceptable, as long as it is stable.
        Is::Unknown => state != "restarting",
    }
}

/// Waits until all containers are in their expected state, and returns the names of the running ones.
fn settled(lab: &Lab, members: &Members) -> Vec<String> {
    eventually("everything runs that should, and nothing else", || {
        let listed = listed(lab)?;
        for (name, member) in members {
            let found = listed.iter().find(|container| container.names == *name);
            let state = found.map_or("removed", |container| container.state.as_str());
            ensure!(is_as_expected(member, state), "{name} is {state}: {member:?}");
        }
        let running = listed.into_iter().filter(|container| container.state == "running");
        Ok(running.map(|container| container.names).collect())
    })
}

/// Checks that all containers are in their expected state and reach each other, and that nothing else is left.
fn check(lab: &Lab, members: &mut Members) {
    let running = settled(lab, members);
    for name in &running {
        let address = lab.address(name, "bridge");
        let member = members.get_mut(name).unwrap_or_else(|| panic!("{name} is none of ours"));
        let before = member.address.replace(address.clone());
        assert!(before.is_none_or(|before| before == address), "{name} has another address: {address}");
    }
    let next = running.iter().cycle().skip(1);
    running.iter().zip(next).for_each(|(from, to)| lab.assert_reaches(from, to));
    eventually("nothing else is left", || {
        let ports: Vec<Port> = lab.http("GET", "/v1/ports", "").decoded()?;
        ensure!(ports.len() == running.len() && ports.iter().all(|port| port.up), "{ports:?}");
        let shims = lab.sh("pgrep vswitch-shim || true").lines().count();
        ensure!(shims == running.len(), "{shims} shims for {running:?}");
        let (directories, containers) = (lab.sh("ls /tmp/vswitch/containers"), listed(lab)?);
        // A container whose first start was interrupted may have no directory.
        let mut unknown =
            directories.lines().filter(|id| !containers.iter().any(|container| container.id == **id));
        ensure!(unknown.next().is_none(), "{directories} are more than those of {containers:?}");
        let links = lab.sh("ip -o link | grep -v -e ': lo:' -e ': vswitch0@' -e ': vsw-host@' || true");
        ensure!(links.is_empty(), "interfaces of the host: {links}");
        Ok(())
    });
}

/// Cuts the power `cuts` times, at moments determined by the seed.
fn run(seed: u64, cuts: u32) {
    println!("BOOT_SEED={seed}");
    let mut machine = Machine::new(seed, &[]);
    let mut members: Members = POLICIES
        .iter()
        .flat_map(|policy| {
            (0..2).map(move |number| (format!("{}{number}", policy.replace(':', "-")), *policy))
        })
        .map(|(name, policy)| (name, Member { policy, is: Is::Removed, address: None }))
        .collect();
    machine.lab().start();
    for _ in 0..cuts {
        let mut random = StdRng::from_rng(&mut machine.random);
        let moment = Duration::from_millis(machine.random.random_range(0..PERIOD_MS));
        let power = machine.power();
        thread::scope(|scope| {
            scope.spawn(|| {
                thread::sleep(moment);
                power.cut();
            });
            live(machine.lab(), &power, &mut members, &mut random);
        });
        machine.reboot();
        members.values_mut().for_each(|member| member.is = member.after_boot());
        machine.lab().start();
        check(machine.lab(), &mut members);
        machine.assert_strangers_live();
    }
}

/// Components of a host that can come up in any order after a boot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Part {
    Daemon,
    Lan,
    NameServer,
    /// The address at which the daemon listens for other nodes.
    Vpn,
    /// The file system with a container's volume.
    Disk,
    /// A rootless daemon.
    UsersDaemon,
    /// Docker, Podman and Kubernetes, which start their containers.
    Runtimes,
}

const PARTS: [Part; 7] =
    [Part::Daemon, Part::Lan, Part::NameServer, Part::Vpn, Part::Disk, Part::UsersDaemon, Part::Runtimes];

/// Brings up the interface of a VPN.
const VPN: &str = "ip link add vpn0 type veth peer name vpn1; ip link set vpn1 up; ip link set vpn0 up; \
    ip address add 10.8.0.1/24 dev vpn0";

const NAME: &str = "service.example";

/// A web server on port 80.
const WEB: &str = "echo a page from outside >/tmp/index.html; exec busybox httpd -f -p 80 -h /tmp";

/// Containers that each depend on a component of the host or on another container.
const RESIDENTS: [(&str, &[&str], &str); 6] = [
    ("web", &["--restart=on-failure", "-p=8080:80"], WEB),
    ("owner", &["--restart=always", "-p=10.8.0.1:8081:80"], "sleep 100000"),
    ("guest", &["--restart=unless-stopped", "--network=container:owner"], "sleep 100000"),
    (
        "reader",
        &["--restart=always", "--mount=type=bind,source=/tmp/late/volume,target=/srv"],
        "cat /srv/file && sleep 100000",
    ),
    ("one", &["--restart=always", "--net=shared"], "sleep 100000"),
    ("two", &["--restart=on-failure:3", "--net=shared"], "sleep 100000"),
];

/// A host with all components, and the external network around it.
struct House {
    outside: Outside,
    _names: NameServer,
    machine: Machine,
    runtimes: Runtimes,
    users_daemon: Option<Process>,
}

impl House {
    fn new(seed: u64) -> House {
        let outside = Outside::new();
        let names = NameServer::start(&outside, SERVER[0]);
        names.add(NAME, &SERVER[..1]);
        let machine = Machine::new(seed, &["--listen=10.8.0.1:7946", "--node-name=host", "--docker-plugin"]);
        std::fs::create_dir(machine.disk("late").join("volume")).expect("the disk is empty");
        std::fs::write(machine.disk("late/volume").join("file"), "kept\n").expect("the disk is writable");
        House { outside, _names: names, machine, runtimes: Runtimes::default(), users_daemon: None }
    }

    fn appears(&mut self, part: Part) {
        let late = self.machine.disk("late").display().to_string();
        let lab = self.machine.lab();
        match part {
            Part::Daemon => lab.start(),
            Part::Lan => self.outside.plug(lab, 0),
            Part::NameServer => set_name_servers(lab, &SERVER[..1]),
            Part::Vpn => drop(lab.sh(VPN)),
            Part::Disk => drop(lab.sh(&format!("mkdir -p /tmp/late; mount --bind {late} /tmp/late"))),
            Part::UsersDaemon => {
                let data = format!("--data-dir=/tmp/own/{}", USERS_DATA.trim_start_matches("home/"));
                self.users_daemon = Some(User::new(lab).starts_daemon("", &[&data]));
            }
            Part::Runtimes => self.runtimes.start(lab),
        }
    }

    fn boot(&mut self) {
        let home = self.machine.disk("home").display().to_string();
        let lab = self.machine.lab();
        own_configuration(lab);
        lab.sh(&format!("mkdir /tmp/own; mount --bind {home} /tmp/own"));
        User::new(lab);
        let mut parts = PARTS;
        parts.shuffle(&mut self.machine.random);
        // The runtimes' plugin calls wait for the daemon, so the daemon must start first.
        let place = |wanted: Part| parts.iter().position(|part| *part == wanted).expect("it is one of them");
        let (daemon, runtimes) = (place(Part::Daemon), place(Part::Runtimes));
        if runtimes < daemon {
            parts.swap(runtimes, daemon);
        }
        println!("{parts:?}");
        parts.into_iter().for_each(|part| self.appears(part));
    }

    /// Creates the containers, all of which are meant to run forever.
    fn furnish(&mut self) {
        let lab = self.machine.lab();
        lab.ok(&["cluster", "init"]);
        lab.ok(&["network", "create", "-d", "overlay", "--subnet=10.9.0.0/24", "shared"]);
        for (name, options, script) in RESIDENTS {
            lab.ok(&[&["run", "-d", "--name", name], options, &["--", "sh", "-c", script]].concat());
        }
        User::new(lab).ok(&["run", "-d", "--name=own", "--restart=always", "--", "sleep", "100000"]);
    }

    /// Waits until every container is running and reaches what it depends on.
    fn check(&mut self) {
        let lab = self.machine.lab();
        eventually("all containers run", || {
            let running = lab.ok(&["ps", "--filter=status=running", "--format={{.Names}}"]);
            let is_missing = |name: &&str| !running.lines().any(|line| line == *name);
            let missing: Vec<&str> = RESIDENTS.iter().map(|(name, ..)| *name).filter(is_missing).collect();
            let all = lab.ok(&["ps", "-a"]);
            ensure!(missing.is_empty(), "{missing:?} do not run: {all}");
            let expected = RESIDENTS.len() + Runtimes::COUNT;
            ensure!(running.lines().count() == expected && all.lines().count() == expected + 1, "{all}");
            Ok(())
        });
        for (from, to) in [("guest", "web"), ("web", "guest"), ("one", "two"), ("two", "one")] {
            let to = if to == "guest" { lab.address("owner", "bridge") } else { to.into() };
            lab.wait_until_reaches(from, &to);
        }
        let url = format!("http://{}:8080/", address(0)[0]);
        let page = || self.outside.fetch(&url);
        wait_until("the published port leads to the container", page, |page| page.stdout == PAGE);
        let found = || lab.exec("web", &["getent", "ahostsv4", NAME]);
        wait_until("names of the world are known", found, |found| {
            found.stdout.contains(&SERVER[0].to_string())
        });
        assert!(lab.ok(&["logs", "reader"]).ends_with("kept\n"));
        self.runtimes.wait_until_all_reach(lab, SERVER[0]);
        let server = SERVER[0].to_string();
        let ping = ["exec", "own", "busybox", "ping", "-c1", "-W1", &server];
        eventually("the user's container runs and reaches the outside", || {
            let ping = User::new(lab).ctl(&ping);
            ensure!(
                ping.code == 0,
                "{ping:?}: {}",
                self.users_daemon.as_ref().map_or_else(String::new, Process::output)
            );
            Ok(())
        });
        let links = lab.sh("ip -o link | cut -d : -f 2 | cut -d @ -f 1 | grep -v vswitch0 | sort");
        assert_eq!(links.split_whitespace().collect::<Vec<_>>(), ["lo", "vpn0", "vpn1", "vsw-host", "w0"]);
        self.machine.assert_strangers_live();
    }
}

/// Cuts the power of a host with all components, either while everything is running or while it is still starting.
fn run_house(seed: u64, cuts: u32) {
    let mut house = House::new(seed);
    house.boot();
    house.furnish();
    house.check();
    for _ in 0..cuts {
        // Sometimes the power is cut again before everything is running.
        for _ in 0..house.machine.random.random_range(0..2) {
            house.machine.reboot();
            house.boot();
            let moment = house.machine.random.random_range(0..PERIOD_MS);
            thread::sleep(Duration::from_millis(moment));
        }
        house.machine.reboot();
        house.boot();
        house.check();
    }
}

fn run_seeds(seeds: impl Iterator<Item = u64>, run: impl Fn(u64)) {
    for seed in seeds {
        if let Err(panic) = catch_unwind(AssertUnwindSafe(|| run(seed))) {
            eprintln!("BOOT_SEED={seed} repeats this");
            resume_unwind(panic);
        }
    }
}

fn number(name: &str) -> Option<u64> {
    env::var(name).ok().map(|value| value.parse().expect("a number"))
}

fn one_seed() -> impl Iterator<Item = u64> {
    [number("BOOT_SEED").unwrap_or(1)].into_iter()
}

#[test]
fn containers_outlive_power_cuts_at_any_moment() {
    run_seeds(one_seed(), |seed| run(seed, 16));
}

#[test]
fn a_host_comes_back_in_whatever_order_its_parts_appear() {
    run_seeds(one_seed(), |seed| run_house(seed, 3));
}

/// Runs consecutive seeds for `SOAK_SECONDS`, or forever if that is not set. `BOOT_SEED` sets the first seed.
#[test]
#[ignore = "minutes: make soak"]
fn soak_boots() {
    let first = number("BOOT_SEED").unwrap_or_else(|| rand::random::<u32>().into());
    let (start, end) = (Instant::now(), number("SOAK_SECONDS").map(Duration::from_secs));
    run_seeds((first..).take_while(|_| end.is_none_or(|end| start.elapsed() < end)), |seed| {
        run(seed, 20);
        run_house(seed, 5);
    });
}
