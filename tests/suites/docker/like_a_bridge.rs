//! Runs random Compose projects on Docker's bridges and then on vswitch, and compares what each container resolves.
//!
//! `NAMES_SEED=n` selects one project. `make soak` runs many.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, UdpSocket};
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};
use vswitch_tests::name_server::NameServer;
use vswitch_tests::netns::inside;
use vswitch_tests::outside::{own_configuration, set_name_servers};

use super::options::{compose, composes};
use super::*;

const FIXED_SEED: u64 = 1;

const NETWORKS: [&str; 3] = ["back", "front", "mid"];
const SERVICES: [&str; 4] = ["api", "db", "pg", "web"];
/// Names for aliases, links and hostnames. They are few, so that they collide.
const ALIASES: [&str; 6] = ["api", "db", "cache", "Site", "shop.example.com", "db.project_mid"];
/// Names that the upstream server knows.
const EXTERNAL: [&str; 2] = ["shop.example.com", "www.example.com"];

const A: u8 = 1;
const PTR: u8 = 12;
const AAAA: u8 = 28;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Bridge,
    Local,
    Shared,
}

struct Project {
    /// The Compose file with only bridges.
    file: Value,
    /// The kind of each network in the run with vswitch.
    kinds: [Kind; 3],
}

impl Project {
    fn random(seed: u64, is_docker_28: bool) -> Project {
        let random = &mut StdRng::seed_from_u64(seed);
        let mut file = json!({});
        for (index, name) in NETWORKS.into_iter().enumerate() {
            // Older engines take the IPv6 addresses of a name from the next network if the first has none. vswitch does not.
            let has_ipv6 = if is_docker_28 { random.random_bool(0.3) } else { seed & 1 == 0 };
            let subnets = [format!("10.5.{index}.0/24"), format!("fd05:{index}::/64")];
            let config: Vec<_> =
                subnets[..=has_ipv6.into()].iter().map(|subnet| json!({"subnet": subnet})).collect();
            let is_internal = random.random_bool(0.2);
            file["networks"][name] =
                json!({"internal": is_internal, "enable_ipv6": has_ipv6, "ipam": {"config": config}});
        }
        for (index, name) in SERVICES.into_iter().enumerate() {
            let command = ["sh", "-c", "cp /etc/hosts /copy; mv /copy /first; exec sleep 1000"];
            let mut service = json!({"image": "busybox", "command": command});
            // The first service is in all networks, because Compose creates only those that are used.
            let count = if index == 0 { NETWORKS.len() } else { random.random_range(1..=NETWORKS.len()) };
            for network in NETWORKS.sample(random, count) {
                let (count, priority) =
                    (random.random_range(0..3), *[0, 0, 0, 1, -1].choose(random).unwrap());
                let aliases: Vec<_> = ALIASES.sample(random, count).collect();
                service["networks"][network] =
                    json!({"aliases": aliases, "priority": random.random_range(0..3)});
                if is_docker_28 {
                    service["networks"][network]["gw_priority"] = json!(priority);
                }
            }
            if let Some(target) = SERVICES[..index].choose(random).filter(|_| random.random_bool(0.7)) {
                let alias = ALIASES.choose(random).unwrap();
                if file["services"][target]["scale"].is_null() {
                    service["links"] = json!([format!("{target}:{alias}")]);
                } else {
                    // `links` would list the replicas in the order of their creation, which differs between the two runs.
                    let links = [1, 2].map(|replica| format!("project-{target}-{replica}:{alias}"));
                    service["external_links"] = json!(links);
                    service["depends_on"] = json!([target]);
                }
            }
            let hostname = json!(ALIASES.choose(random));
            for (key, value) in
                [("hostname", hostname), ("domainname", json!("example.test")), ("scale", json!(2))]
            {
                if random.random_bool(0.2) {
                    service[key] = value;
                }
            }
            file["services"][name] = service;
        }
        let mut any = || *[Kind::Bridge, Kind::Local, Kind::Shared].choose(random).unwrap();
        let mut kinds = [Kind::Shared, any(), any()];
        kinds.shuffle(random);
        Project { file, kinds }
    }

    fn with_vswitch(&self) -> Value {
        let mut file = self.file.clone();
        for (index, kind) in self.kinds.into_iter().enumerate().filter(|(_, kind)| *kind != Kind::Bridge) {
            let network = &mut file["networks"][NETWORKS[index]];
            network["driver"] = json!("vswitch");
            if kind == Kind::Shared {
                network["ipam"]["driver"] = json!("vswitch");
                // These names sort in the opposite order of Docker's.
                network["driver_opts"] = json!({"vswitch.network": format!("shared{}", 9 - index)});
            }
        }
        file
    }

    /// Whether this is the difference that docs/dns.md describes: at equal priority, a shared network comes before other networks.
    fn allows(&self, (container, name): &Lookup, ours: &Found, on_bridges: &Answers) -> bool {
        let network_of = |found: &Found| {
            NETWORKS
                .iter()
                .position(|network| found.iter().all(|owner| owner.contains(&format!("@{network}/"))))
        };
        let theirs = &on_bridges[&(container.clone(), name.clone())];
        let (Some(chosen), Some(hidden)) = (network_of(ours), network_of(theirs)) else { return false };
        let service =
            container.split(['-', '_']).nth(1).expect("Compose names a container after its service");
        let priority =
            |index: usize| &self.file["services"][service]["networks"][NETWORKS[index]]["gw_priority"];
        let is_internal = |index: usize| &self.file["networks"][NETWORKS[index]]["internal"];
        let qualified = (container.clone(), format!("{name}.project_{}", NETWORKS[chosen]));
        self.kinds[chosen] == Kind::Shared
            && self.kinds[hidden] != Kind::Shared
            && priority(chosen) == priority(hidden)
            && is_internal(chosen) == is_internal(hidden)
            // The qualified name shows what the chosen network has, unless an alias hides it.
            && (on_bridges.get(&qualified) == Some(ours) || ALIASES.contains(&qualified.1.as_str()))
    }
}

/// A container, and what it looks up.
type Lookup = (String, String);
/// The results of a lookup. A container's address is written as `CONTAINER@NETWORK/VERSION`, so that runs can be compared.
type Found = BTreeSet<String>;
type Answers = BTreeMap<Lookup, Found>;

/// Returns the data of each record in the response, or else its error code.
fn query(socket: &UdpSocket, name: &str, kind: u8) -> Result<Vec<Vec<u8>>, u8> {
    let mut message = vec![7, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    name.split('.').for_each(|label| message.extend([&[label.len() as u8], label.as_bytes()].concat()));
    message.extend([0, 0, kind, 0, 1]);
    socket.send(&message).expect("the query is sent");
    let mut response = [0; 512];
    socket.recv(&mut response).expect("a response arrives");
    let mut rest = &response[message.len()..];
    let record = |_| {
        while (1..64).contains(&rest[0]) {
            rest = &rest[usize::from(rest[0]) + 1..];
        }
        rest = &rest[if rest[0] == 0 { 1 } else { 2 }..];
        let data;
        (data, rest) = rest[10..].split_at(rest[9].into());
        data.to_vec()
    };
    match response[3] & 0xf {
        0 => Ok((0..response[7]).map(record).collect()),
        code => Err(code),
    }
}

fn reverse_name(address: &IpAddr) -> String {
    match address {
        IpAddr::V4(ip) => {
            ip.octets().iter().fold("in-addr.arpa".into(), |name, byte| format!("{byte}.{name}"))
        }
        IpAddr::V6(ip) => format!("{:032x}", ip.to_bits())
            .chars()
            .fold("ip6.arpa".into(), |name, digit| format!("{digit}.{name}")),
    }
}

/// Looks up every name and address of the project in each of its containers.
fn answers(docker: &Docker) -> Answers {
    let get = |path: &str| -> Value { docker.request("GET", path, "").unwrap().decoded().unwrap() };
    let (mut ids, mut owners) = (BTreeMap::new(), BTreeMap::<IpAddr, String>::new());
    for listed in get("/containers/json").as_array().unwrap() {
        let id = &listed["Id"].as_str().unwrap()[..12];
        let container = get(&format!("/containers/{id}/json"));
        let name = &container["Name"].as_str().unwrap()[1..];
        ids.insert(name.to_owned(), id.to_owned());
        for (network, settings) in container["NetworkSettings"]["Networks"].as_object().unwrap() {
            for (key, version) in [("IPAddress", 4), ("GlobalIPv6Address", 6)] {
                let owner = format!("{name}@{}/{version}", network.trim_start_matches("project_"));
                owners.extend(settings[key].as_str().unwrap().parse().ok().map(|address| (address, owner)));
            }
        }
    }
    let owner = |address: IpAddr| owners.get(&address).cloned().unwrap_or_else(|| address.to_string());
    let without_ids = |text: &str| {
        ids.iter().fold(text.to_owned(), |text, (name, id)| text.replace(id, &format!("<{name}>")))
    };
    let plain = [&SERVICES[..], &ALIASES, &EXTERNAL, &["site", "API", "api-1", "db.example.test"]].concat();
    let plain = plain.into_iter().chain(ids.iter().flat_map(|(name, id)| [name.as_str(), id]));
    let qualified = |name: &str| NETWORKS.map(|network| format!("{name}.project_{network}"));
    let names: BTreeSet<String> =
        plain.flat_map(|name| qualified(name).into_iter().chain([name.into()])).collect();

    let mut answers = Answers::new();
    for container in ids.keys() {
        let process = docker.path(format!("/proc/{}", docker.pid(container)));
        let socket =
            inside(&process.join("ns/net"), || UdpSocket::bind("0.0.0.0:0").expect("a port is free"));
        socket.connect("127.0.0.11:53").expect("loopback is up");
        socket.set_read_timeout(Some(Duration::from_secs(60))).expect("the timeout is valid");
        let look_up = |name: &str, kind: u8| -> Vec<String> {
            let text = |data: Vec<u8>| match kind {
                A => owner(<[u8; 4]>::try_from(data).unwrap().into()),
                AAAA => owner(<[u8; 16]>::try_from(data).unwrap().into()),
                _ => data.escape_ascii().to_string(),
            };
            query(&socket, name, kind).map_or_else(
                |code| vec![format!("error {code}")],
                |records| records.into_iter().map(text).collect(),
            )
        };
        let mut add = |what: String, found: Vec<String>| {
            answers.insert((container.clone(), what), Found::from_iter(found))
        };
        for name in &names {
            add(without_ids(name), [look_up(name, A), look_up(name, AAAA)].concat());
        }
        for (address, owner) in &owners {
            add(format!("the name of {owner}"), look_up(&reverse_name(address), PTR));
        }
        let first = eventually("the container has copied its hosts file", || {
            Ok(std::fs::read_to_string(process.join("root/first"))?)
        });
        let lines = first.lines().filter_map(|line| line.split_once('\t'));
        let lines = lines
            .map(|(address, names)| format!("{} {}", owner(address.parse().unwrap()), without_ids(names)));
        add("/etc/hosts".into(), lines.collect());
    }
    answers
}

fn compare(seeds: impl Iterator<Item = u64>) {
    let docker = Docker::new();
    let loopback = IpAddr::from([127, 0, 0, 53]);
    own_configuration(&docker);
    set_name_servers(&docker, &[loopback]);
    let server = NameServer::start_within(&docker.path("/proc/1/ns/net"), loopback);
    EXTERNAL.iter().for_each(|name| server.add(name, &[IpAddr::from([192, 0, 2, 80])]));
    for seed in seeds {
        let project = Project::random(seed, docker.version() >= 28);
        println!("NAMES_SEED={seed}: {}", project.with_vswitch());
        composes(&docker, &project.file.to_string());
        let on_bridges = answers(&docker);
        assert!(on_bridges.values().flatten().any(|found| found.contains("@back/4")), "{on_bridges:?}");
        compose(&docker, "down -t 0");

        composes(&docker, &project.with_vswitch().to_string());
        eventually("all containers resolve what they resolve on bridges", || {
            let ours = answers(&docker);
            assert!(ours.keys().eq(on_bridges.keys()), "{ours:?}\n{on_bridges:?}");
            let differences: Vec<String> = ours
                .iter()
                .filter(|(lookup, found)| {
                    **found != on_bridges[lookup] && !project.allows(lookup, found, &on_bridges)
                })
                .map(|(lookup, found)| {
                    format!("{lookup:?}: {found:?}, but on bridges {:?}", on_bridges[lookup])
                })
                .collect();
            ensure!(differences.is_empty(), "{}", differences.join("\n"));
            Ok(())
        });
        compose(&docker, "down -t 0");
        eventually("the shared networks are removed", || {
            let pruned = docker.ctl(&["network", "prune", "--force"]);
            ensure!(!docker.ok(&["network", "ls"]).contains("shared"), "{pruned:?}");
            Ok(())
        });
    }
}

fn number(variable: &str) -> Option<u64> {
    Some(std::env::var(variable).ok()?.parse().expect("a number"))
}

#[test]
fn random_projects_resolve_the_same_names_as_on_bridges() {
    compare(std::iter::once(number("NAMES_SEED").unwrap_or(FIXED_SEED)));
}

#[test]
#[ignore = "minutes: make soak"]
fn soak_names() {
    let (start, seconds) = (Instant::now(), number("SOAK_SECONDS").unwrap_or(600));
    let first = number("NAMES_SEED").unwrap_or_else(|| rand::random::<u32>().into());
    compare((first..).take_while(|_| start.elapsed().as_secs() < seconds));
}
