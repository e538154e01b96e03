//! Replays old logs, which must give the states that the old versions computed.
//!
//! A log also contains the commands that were rejected. If a later version accepted one of them, a node that replays its log would
//! differ from a node that starts from a snapshot.

use vswitch_state::Rejected;
use vswitch_state::shared::SharedApplied;
use vswitch_state::shared::testing::{Fleet, into};

use super::*;

const ONE: NodeId = NodeId(1);
const TWO: NodeId = NodeId(2);

fn replay<M: StateMachine>(level: u8, name: &str) -> M {
    let commands: Vec<M::Command> =
        parts(&read(level, name)).iter().map(|bytes| decode(bytes).unwrap()).collect();
    state_after(&commands)
}

#[test]
fn stored_commands_give_the_stored_states() {
    for level in OLDEST..=NEWEST {
        let stored = read(level, "state");
        let replayed = replay::<State>(level, LOCAL);
        assert_eq!(replayed, State::from_bytes(&stored).unwrap(), "level {level}");
        assert!(replayed.to_bytes() == stored, "level {level}");

        let stored = read(level, "shared-state");
        let replayed = replay::<Shared>(level, SHARED);
        assert_eq!(replayed, Shared::from_bytes(&stored).unwrap(), "level {level}");
        assert!(replayed.to_bytes() == stored, "level {level}");
    }
}

/// A cluster of two nodes at one level, with a dual-stack network.
struct OldCluster {
    fleet: Fleet,
    network: NetworkId,
}

impl OldCluster {
    fn at(level: u8) -> OldCluster {
        let mut fleet = Fleet::default();
        for n in [1, 2] {
            fleet.add(NodeInfo { levels: Levels::new(OLDEST, level), ..info(n) }, Role::Voter).unwrap();
        }
        fleet.apply(ONE, SharedChange::RaiseLevel { level }).unwrap();

        let network = fleet.create("blue", |request| {
            let pool = |subnet: &str| PoolRequest {
                subnet: subnet.parse().unwrap(),
                gateway: None,
                ip_range: None,
                aux_addresses: BTreeMap::new(),
            };
            request.ipv6 = true;
            request.pools = vec![pool("10.9.0.0/24"), pool("fd09::/64")];
        });
        OldCluster { network: network.unwrap(), fleet }
    }

    /// Gives the first node a spare address, and returns it unless the level has no spares.
    fn add_spare(&mut self) -> Option<(EndpointId, Addresses)> {
        let endpoints = vec![self.fleet.endpoint_id()];
        self.fleet.apply(ONE, SharedChange::AddSpares { network: self.network, endpoints }).unwrap();

        let spare = self.fleet.shared.spares_in(&self.network).last()?;
        Some((spare.endpoint, spare.addresses))
    }

    fn reserve(&mut self, node: NodeId, attachment: Attachment) -> Result<Addresses, Rejected> {
        self.fleet.reserve(node, "c", attachment).map(|(_, addresses)| addresses)
    }

    fn occupy(&mut self, endpoint: EndpointId, attachment: Attachment) -> Result<Addresses, Rejected> {
        let container = self.fleet.container_id();
        let request = Reserve { endpoint, container, container_name: name("c"), attachment, is_fixed: false };
        match self.fleet.apply(ONE, SharedChange::Occupy(request))? {
            SharedApplied::Reserved { addresses, .. } => Ok(addresses),
            other => panic!("{other:?}"),
        }
    }
}

fn docker_ids_are_unique_below_8(cluster: &mut OldCluster, level: u8) {
    let docker = NetworkId([0xd1; 32]);
    let bind = SharedChange::Bind { network: cluster.network, docker, name: None };
    cluster.fleet.apply(ONE, bind.clone()).unwrap();

    for change in [bind, SharedChange::Unbind { docker: vec![docker] }] {
        let outcome = cluster.fleet.apply(TWO, change);
        assert_eq!(matches!(outcome, Err(Rejected::IdTaken(_))), level < 8, "level {level}: {outcome:?}");
    }
}

fn container_ids_are_unique_below_8(cluster: &mut OldCluster, level: u8) {
    let container = cluster.fleet.container_id();
    cluster.fleet.reserve_for(ONE, container, "c", into(cluster.network)).unwrap();

    let outcome = cluster.fleet.reserve_for(TWO, container, "c", into(cluster.network));
    assert_eq!(
        matches!(outcome, Err(Rejected::AlreadyLeased { .. })),
        level < 8,
        "level {level}: {outcome:?}"
    );
}

fn later_options_are_unknown(cluster: &mut OldCluster, level: u8) {
    let outcome = cluster.fleet.create("secret", |request| request.options = map("encrypted", ""));
    assert_eq!(
        matches!(outcome, Err(Rejected::UnknownOption { .. })),
        level < 12,
        "level {level}: {outcome:?}"
    );

    // The options up to level 11 were always accepted.
    cluster.fleet.create("apart", |request| request.options = map(ISOLATE_OPTION, "on")).unwrap();
}

fn addresses_stay_with_their_node_from_15(cluster: &mut OldCluster, level: u8) {
    let (endpoint, _) = cluster.fleet.reserve(ONE, "c", into(cluster.network)).unwrap();
    let generation = cluster.fleet.shared.lease(&endpoint).unwrap().generation;
    assert_eq!(generation == 0, level < 15, "level {level}");

    cluster.fleet.apply(ONE, SharedChange::Vacate { leases: vec![(endpoint, generation)] }).unwrap();
    assert_eq!(cluster.fleet.shared.spares_in(&cluster.network).is_empty(), level < 15, "level {level}");
}

fn spares_exist_from_14(cluster: &mut OldCluster, level: u8) {
    assert_eq!(cluster.add_spare().is_none(), level < 14, "level {level}");
}

fn spares_are_not_taken_at_14(cluster: &mut OldCluster, level: u8) {
    let plain = into(cluster.network);
    let is_refused =
        |outcome: Result<Addresses, Rejected>| matches!(outcome, Err(Rejected::SpareAddress { .. }));
    let Some((_, spare)) = cluster.add_spare() else { return };
    let with_ip = Attachment { ipv4: spare.ipv4, ..plain.clone() };
    assert_eq!(is_refused(cluster.reserve(TWO, with_ip)), level == 14, "level {level}");

    let (_, spare) = cluster.add_spare().unwrap();
    let with_mac = Attachment { mac: Some(spare.mac), ..plain.clone() };
    assert_eq!(is_refused(cluster.reserve(TWO, with_mac)), level == 14, "level {level}");

    let (_, spare) = cluster.add_spare().unwrap();
    let (endpoint, _) = cluster.fleet.reserve(ONE, "c", plain.clone()).unwrap();
    let with_mac = Attachment { mac: Some(spare.mac), ..plain };
    assert_eq!(is_refused(cluster.occupy(endpoint, with_mac)), level == 14, "level {level}");
}

fn occupying_ignores_requested_addresses_at_14(cluster: &mut OldCluster, level: u8) {
    let plain = into(cluster.network);
    let Some((endpoint, spare)) = cluster.add_spare() else { return };
    let ipv6 = "fd09::77".parse().ok();
    let mixed = Attachment { ipv4: spare.ipv4, ipv6, ..plain.clone() };
    let expected = if level == 14 { spare.ipv6 } else { ipv6 };
    assert_eq!(cluster.occupy(endpoint, mixed).unwrap().ipv6, expected, "level {level}");

    let (endpoint, spare) = cluster.add_spare().unwrap();
    let other = Attachment { ipv4: "10.9.0.77".parse().ok(), ..plain };
    let expected = if level == 14 { Ok(spare) } else { Err(Rejected::UnknownLease(endpoint)) };
    assert_eq!(cluster.occupy(endpoint, other), expected, "level {level}");
}

#[test]
fn commands_follow_the_rules_of_their_level() {
    // The start of each state's digest. It was computed while vswitchd still ran at these levels, and must never change.
    let levels = [
        (6, 0x9599_18b9_1477_996c),
        (7, 0xb848_12d1_6538_7cfa),
        (8, 0x9145_2577_746b_d223),
        (11, 0x7511_c6e3_6447_fa17),
        (12, 0xdab4_6386_092a_fdd3),
        (13, 0x9a83_2eb9_46ef_9f1b),
        (14, 0xec77_9f0f_85ef_22b1),
        (15, 0xe333_9564_9fc8_a796),
        (16, 0x25b2_75f4_d0a2_0762),
        (17, 0xc394_68cd_5128_f3b5),
    ];
    for (level, digest) in levels {
        let mut cluster = OldCluster::at(level);
        docker_ids_are_unique_below_8(&mut cluster, level);
        container_ids_are_unique_below_8(&mut cluster, level);
        later_options_are_unknown(&mut cluster, level);
        addresses_stay_with_their_node_from_15(&mut cluster, level);
        spares_exist_from_14(&mut cluster, level);
        spares_are_not_taken_at_14(&mut cluster, level);
        occupying_ignores_requested_addresses_at_14(&mut cluster, level);

        let found = u64::from_be_bytes(*cluster.fleet.shared.digest().first_chunk().unwrap());
        assert_eq!(found, digest, "level {level}");
    }
}
