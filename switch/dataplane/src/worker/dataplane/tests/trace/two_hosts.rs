//! Compares the path that the tables of two hosts predict for a tunneled frame with what their workers actually do. The tables
//! are sometimes inconsistent, as they are while a change propagates.

use super::*;
use crate::underlay::tests::{config as underlay_config, open, two_hosts};
use vswitch_datapath::forward::Tunnel;
use vswitch_datapath::forward::trace::tunnel_refusal;

with_each_engine!(both_hosts_do_what_they_tell,);

/// Ports of the two hosts; port 1 sends.
const HERE: [u32; 2] = [1, 2];
const THERE: [u32; 2] = [REMOTE, 6];
const VTEPS: [IpAddr; 2] = [IpAddr::V4(Ipv4Addr::new(10, 9, 0, 1)), IpAddr::V4(Ipv4Addr::new(10, 9, 0, 2))];

/// One of the two hosts, with its containers.
struct Side {
    dataplane: Dataplane,
    fdb: Arc<Fdb>,
    ports: [u32; 2],
    containers: [NetNs; 2],
}

impl Side {
    fn new(engine: EngineKind, host: &NetNs, vtep: IpAddr, ports: [u32; 2]) -> Side {
        let fdb = Arc::new(Fdb::new(FdbConfig::default()));
        let mut config = config(engine, 1);
        (config.fdb, config.forward) = (Arc::clone(&fdb), ForwardConfig { storm: None, gateway: None });
        let dataplane = host.run(|| Dataplane::start(config).unwrap()).unwrap();
        dataplane.set_underlay(Some(open(host, underlay_config(&vtep.to_string())))).unwrap();
        dataplane.publish(tables(&ports));
        let containers = ports.map(|port| silent_container(&dataplane, port));
        Side { dataplane, fdb, ports, containers }
    }

    fn seen(&self) -> Seen {
        Seen::now(&self.dataplane, &self.ports)
    }

    fn trace(&self, tables: &Tables, frame: &Frame<'_>, ingress: Ingress) -> Outcome {
        trace(tables, &self.fdb, frame, ingress, Instant::now()).outcome
    }
}

/// Builds one host's tables for the shared network, with random settings.
fn tables_of(random: &mut StdRng, host: usize) -> Tables {
    let (own, others) = ([HERE, THERE][host], [HERE, THERE][1 - host]);
    let mut tables = tables(&own);
    tables.ports.iter_mut().for_each(|(id, port)| port.ipv4 = Some(ip(id.0)));
    if random.random_bool(0.9) {
        tables.vteps.insert(VTEPS[1 - host]);
    }
    let network = Arc::make_mut(tables.networks.values_mut().next().unwrap());
    network.neighbors = own.iter().chain(&others).map(|port| (ip(*port).into(), mac(*port))).collect();
    network.security =
        [PortSecurity::Registered, PortSecurity::Off, PortSecurity::Strict][random.random_range(0..3)];
    network.is_isolated = random.random_bool(0.1);
    if random.random_bool(0.2) {
        network.gateway = None;
    }
    network.overlay = Some(Overlay {
        vtep: VTEPS[host],
        remotes: others.iter().map(|port| (mac(*port), VTEPS[1 - host])).collect(),
        remote_ports: Default::default(),
        flood_vteps: vec![VTEPS[1 - host]],
        static_vteps: Vec::new(),
        inner_vlan: random.random_bool(0.5),
    });
    if random.random_bool(0.1) {
        // An endpoint has left.
        network.endpoints.remove(&mac(own[0]));
    }
    if random.random_bool(0.1) {
        // That endpoint was the last one on its host.
        network.overlay = None;
    }
    tables
}

/// Adds the expected counts for a frame on the sending host. Returns the number of datagrams that the other host should receive.
fn add_sent(seen: &mut Seen, from: PortId, frame: &Frame<'_>, outcome: &Outcome) -> usize {
    let copies = match outcome {
        Outcome::Tunneled(_) => 1,
        Outcome::Flooded { ports, vteps } => {
            ports.iter().for_each(|to| seen.send(*to));
            vteps.len()
        }
        other => {
            seen.add(from, other);
            0
        }
    };
    match tunnel_refusal(frame) {
        Some(reason) => {
            seen.drop(reason, copies);
            0
        }
        None => copies,
    }
}

/// Waits until a host's counters equal the expected values.
fn wait_for(side: &Side, expected: &Seen, what: &dyn Fn() -> String) {
    let begin = Instant::now();
    while side.seen() != *expected {
        assert!(begin.elapsed() < DEADLINE, "{}\n{:?}\n{expected:?}", what(), side.seen());
        thread::sleep(PAUSE);
    }
}

fn both_hosts_do_what_they_tell(engine: EngineKind) {
    let random = &mut StdRng::seed_from_u64(11);
    let hosts = two_hosts();
    let [here, there] = [0, 1].map(|n| Side::new(engine, &hosts[n], VTEPS[n], [HERE, THERE][n]));
    let (from, sender) = (PortId(HERE[0]), injector(&here.containers[0]));
    // The expected counts are cumulative and never resynchronized, so late or duplicate frames are detected too.
    let mut expected = [here.seen(), there.seen()];
    let mut far = BTreeMap::<String, usize>::new();
    for number in 0..FRAMES {
        if number % 10 == 0 {
            publish(&here.dataplane, tables_of(random, 0));
            publish(&there.dataplane, tables_of(random, 1));
        }
        let (near_tables, far_tables) = (here.dataplane.tables(), there.dataplane.tables());
        let raw = random_frame(random, from.0, 10_000 + number);
        let frame = Frame::parse(&raw).unwrap();
        let told = trace(&near_tables, &here.fdb, &frame, Ingress::Port(from), Instant::now());
        if told.decision.verdict == Verdict::Nat {
            // No part of this frame goes to the other host.
            continue;
        }
        let vni = told.decision.entry.unwrap().vni;
        let copies = add_sent(&mut expected[0], from, &frame, &told.outcome);
        let arrived = Frame::complete(frame.bytes()).unwrap();
        let outcome = there.trace(&far_tables, &arrived, Ingress::Tunnel(Tunnel::vxlan(vni, VTEPS[0])));
        for _ in 0..copies {
            match &outcome {
                Outcome::Flooded { ports, .. } => ports.iter().for_each(|to| expected[1].send(*to)),
                other => expected[1].add(PortId(0), other),
            }
            let outcome = match &outcome {
                Outcome::Dropped(reason) => reason.name().into(),
                other => format!("{other:?}").split(['(', ' ']).next().unwrap_or_default().to_owned(),
            };
            *far.entry(outcome).or_default() += 1;
        }
        send(sender.as_raw_fd(), frame.bytes(), MsgFlags::empty()).unwrap();
        let what = || format!("{}: {told:?}, and there {outcome:?}", Summary(frame.bytes()));
        wait_for(&here, &expected[0], &what);
        wait_for(&there, &expected[1], &what);
    }
    println!("{far:?}");
    for outcome in ["Delivered", "Flooded", "unknown_vtep", "unknown_vni", "isolated"] {
        assert!(far.get(outcome).is_some_and(|count| *count > 5), "{far:?}");
    }
}
