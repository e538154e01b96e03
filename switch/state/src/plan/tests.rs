use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;
use vswitch_proto::command::{
    Attachment, Command, ContainerKind, HOST_NAMESPACE, LabSpec, NetworkKind, Protocol, PublishMode,
};
use vswitch_proto::security::PortSecurity;

mod overlay;

use super::*;
use crate::testing::{Lab, adopted, host, pool, to};
use crate::{Rejected, State};
use vswitch_proto::command::options::{MTU_OPTION, PORT_SECURITY_OPTION};

const SETTINGS: Settings = Settings { mtu: 1500, underlay_mtu: 1600 };

/// Model of a host that executes actions, and fails on those that a real host would reject.
#[derive(Debug, Default, PartialEq, Eq)]
struct Host {
    interfaces: BTreeMap<(ContainerId, String), HostInterface>,
    /// The ports that dead interfaces had. Their default routes are not modeled.
    dead: BTreeSet<PortId>,
    routes: BTreeMap<ContainerId, BTreeSet<(String, IpAddr)>>,
    dummy_routes: BTreeMap<ContainerId, Vec<DummyRoute>>,
    files: BTreeMap<ContainerId, String>,
    published: BTreeMap<ContainerId, (PortId, Vec<PublishedPort>)>,
}

#[derive(Debug, PartialEq, Eq)]
struct HostInterface {
    endpoint: EndpointId,
    port: PortId,
    mac: MacAddr,
    mtu: u32,
    addresses: Vec<IpNet>,
    link: LinkSettings,
}

impl Host {
    fn carry_out(&mut self, actions: &[Action]) {
        for action in actions {
            match action {
                Action::Attach(a) => self.attach(a),
                Action::Detach(detach) => self.detach(detach),
                Action::SetRoutes { container, routes } => {
                    let routes = routes.iter().map(|r| (r.interface.clone(), r.gateway)).collect();
                    self.routes.insert(*container, routes);
                }
                Action::SetDummyRoutes { container, routes } => {
                    self.dummy_routes.insert(*container, routes.clone());
                }
                Action::SetLink { port, link, .. } => {
                    let mut interfaces = self.interfaces.values_mut();
                    let changed = interfaces.find(|interface| interface.port == *port);
                    changed.expect("the interface with the link exists").link = link.clone();
                }
                Action::WriteHosts { container, content, .. } => {
                    let was = self.files.insert(*container, content.clone());
                    assert_ne!(was.as_ref(), Some(content), "written without a change");
                }
                Action::Publish { container, port, ports, .. } => {
                    self.published.insert(*container, (*port, ports.clone()));
                }
                Action::Unpublish { container } => {
                    self.published.remove(container).expect("it has published ports");
                }
                Action::Join(_) | Action::Leave(_) | Action::Release { .. } => {
                    panic!("{action:?}: these networks have no other driver")
                }
            }
        }
        let has_interface = |port| self.interfaces.values().any(|interface| interface.port == port);
        assert!(self.published.values().all(|(port, _)| has_interface(*port)), "a port leads nowhere");
        self.dummy_routes.retain(|_, routes| {
            routes.retain(|route| has_interface(route.port));
            !routes.is_empty()
        });
        self.routes.retain(|_, routes| !routes.is_empty());
        for (container, routes) in &self.routes {
            for (via, _) in routes {
                assert!(
                    self.interfaces.contains_key(&(*container, via.clone())),
                    "a route through an interface that does not exist"
                );
            }
            let families: BTreeSet<bool> = routes.iter().map(|(_, gateway)| gateway.is_ipv6()).collect();
            assert_eq!(families.len(), routes.len(), "two default routes of one family");
        }
    }

    fn detach(&mut self, Detach { container, interfaces, is_kept, .. }: &Detach) {
        for OldInterface { endpoint, port, name, .. } in interfaces {
            let was_dead = if *is_kept { !self.dead.insert(*port) } else { self.dead.remove(port) };
            assert!(!(was_dead && *is_kept), "a dead interface is detached again");

            let key = (*container, name.clone());
            if self.interfaces.get(&key).is_none_or(|was| was.port != *port) {
                assert!(was_dead || *is_kept, "the interface to delete exists");
                continue;
            }
            assert_eq!(self.interfaces.remove(&key).unwrap().endpoint, *endpoint);
            if let Some(routes) = self.routes.get_mut(container) {
                routes.retain(|(via, _)| via != name);
            }
        }
    }

    fn attach(&mut self, attach: &Attach) {
        let Attach { container, endpoint, port, interface, mac, mtu, addresses, gateways, link, .. } =
            attach.clone();
        assert_eq!(self.dead.remove(&port), attach.is_revived);
        let routes = self.routes.entry(container).or_default();
        routes.extend(gateways.into_iter().map(|gateway| (interface.clone(), gateway)));
        let new = HostInterface { endpoint, port, mac, mtu, addresses, link };
        assert!(self.interfaces.insert((container, interface), new).is_none(), "the name is taken");
    }

    /// Discards the hosts files of containers that have exited or were removed.
    fn forget_dead(&mut self, state: &State) {
        self.files.retain(|id, _| state.container(id).is_some_and(Container::is_live));
    }
}

fn fresh(view: View<'_>) -> Host {
    let mut host = Host::default();
    host.carry_out(&actions(View::alone(&State::new()), view, &SETTINGS));
    host
}

/// Applies `change` and returns the actions that it requires.
fn step<T>(lab: &mut Lab, change: impl FnOnce(&mut Lab) -> Result<T, Rejected>) -> (T, Vec<Action>) {
    let old = lab.state.clone();
    let made = change(lab).unwrap();
    (made, actions(View::alone(&old), View::alone(&lab.state), &SETTINGS))
}

fn kinds(actions: &[Action]) -> Vec<&'static str> {
    let kind = |action: &Action| match action {
        Action::Attach(_) => "attach",
        Action::Detach(_) => "detach",
        Action::SetRoutes { .. } => "routes",
        Action::SetDummyRoutes { .. } => "dummy routes",
        Action::SetLink { .. } => "link",
        Action::WriteHosts { .. } => "hosts",
        Action::Publish { .. } => "publish",
        Action::Unpublish { .. } => "unpublish",
        Action::Join(_) => "join",
        Action::Leave(_) => "leave",
        Action::Release { .. } => "release",
    };
    actions.iter().map(kind).collect()
}

#[test]
fn actions_follow_the_networking_guide() {
    let mut lab = Lab::new();
    let bridge = lab.named("bridge");
    let isolated = lab.create("isolated_nw", |_| ()).unwrap();
    let lab_kind = || ContainerKind::Lab(LabSpec::default());
    let (c1, first) = step(&mut lab, |lab| lab.container("container1", lab_kind(), vec![to(bridge)]));
    let [Action::Attach(attach), Action::WriteHosts { container, content, .. }] = &first[..] else {
        panic!("{first:?}");
    };
    assert_eq!((attach.container, *container), (c1, c1));
    assert_eq!((attach.interface.as_str(), attach.mtu), ("eth0", 1500));
    assert_eq!(attach.addresses, ["172.17.0.2/16".parse::<IpNet>().unwrap()]);
    assert_eq!(attach.gateways, ["172.17.0.1".parse::<IpAddr>().unwrap()]);
    assert!(content.ends_with("172.17.0.2\tcontainer1.bridge\n"), "before it starts");
    let (_, started) = step(&mut lab, |lab| lab.start(c1));
    assert!(started.is_empty(), "its hosts file already has its name: {started:?}");

    let (c2, second) = step(&mut lab, |lab| lab.run("container2", vec![to(bridge)]));
    assert_eq!(
        kinds(&second),
        ["attach", "hosts", "hosts"],
        "the file of container1 gets the name of container2"
    );
    let (c3, third) = step(&mut lab, |lab| lab.run("container3", vec![to(isolated)]));
    assert_eq!(kinds(&third), ["attach", "hosts"], "no other container is on isolated_nw");

    let (_, connected) = step(&mut lab, |lab| lab.connect(c2, to(isolated)));
    assert_eq!(kinds(&connected), ["attach", "hosts", "hosts"]);
    let Action::Attach(attach) = &connected[0] else { unreachable!() };
    assert_eq!((attach.interface.as_str(), attach.gateways.len()), ("eth1", 0), "eth0 has the default route");
    let written: BTreeSet<ContainerId> = connected[1..]
        .iter()
        .map(|a| match a {
            Action::WriteHosts { container, .. } => *container,
            other => panic!("{other:?}"),
        })
        .collect();
    assert_eq!(written, BTreeSet::from([c2, c3]), "not container1");

    let (_, moved) = step(&mut lab, |lab| lab.disconnect(c2, bridge));
    assert_eq!(kinds(&moved), ["detach", "routes", "hosts", "hosts"]);
    let gateway = "172.18.0.1".parse().unwrap();
    let routes = vec![DefaultRoute { interface: "eth1".into(), gateway }];
    assert_eq!(moved[1], Action::SetRoutes { container: c2, routes });
    let (_, exited) = step(&mut lab, |lab| lab.exit(c2));
    assert_eq!(kinds(&exited), ["detach", "hosts"], "the file of container3 loses its name");
}

/// Returns the number of interfaces in the only `Detach` among the actions, and whether their namespace is abandoned.
fn detached(actions: &[Action]) -> (usize, bool) {
    let [Action::Detach(detach), rest @ ..] = actions else { panic!("{actions:?}") };
    assert!(!kinds(rest).contains(&"detach"), "{actions:?}");
    (detach.interfaces.len(), detach.is_abandoned)
}

#[test]
fn a_namespace_is_abandoned_only_when_no_container_can_use_it_again() {
    let mut lab = Lab::new();
    let networks = ["one", "two", "three"].map(|name| lab.create(name, |_| ()).unwrap());
    let all = || networks.map(to).to_vec();

    let own = lab.run("own", all()).unwrap();
    assert_eq!(detached(&step(&mut lab, |lab| lab.disconnect(own, networks[2])).1), (1, false));
    assert_eq!(detached(&step(&mut lab, |lab| lab.exit(own)).1), (2, true));

    let foreign = lab.container("foreign", adopted(1), all()).unwrap();
    lab.start(foreign).unwrap();
    assert_eq!(detached(&step(&mut lab, |lab| lab.exit(foreign)).1), (3, false));

    let owner = lab.run("owner", all()).unwrap();
    let sharing = ContainerKind::Lab(LabSpec { network_of: Some(owner), ..LabSpec::default() });
    lab.container("sharing", sharing, Vec::new()).unwrap();
    assert_eq!(detached(&step(&mut lab, |lab| lab.exit(owner)).1), (3, false));
}

#[test]
fn default_routes_follow_the_families_of_networks_with_a_way_out() {
    let mut lab = Lab::new();
    let internal = lab.create("internal", |r| r.internal = true).unwrap();
    let four = lab.create("four", |r| r.options = [(MTU_OPTION.into(), "9000".into())].into()).unwrap();
    let six = lab.create("six", |r| {
        r.ipv6 = true;
        r.pools = vec![pool("10.6.0.0/16"), pool("fd06::/64")];
    });
    let six = six.unwrap();
    let (_, made) =
        step(&mut lab, |lab| lab.container("c", adopted(1), vec![to(internal), to(four), to(six)]));
    let gateways: Vec<_> = made
        .iter()
        .map(|a| match a {
            Action::Attach(a) => {
                (a.interface.as_str(), a.mtu, a.gateways.iter().map(ToString::to_string).collect())
            }
            other => panic!("an adopted namespace has no names file: {other:?}"),
        })
        .collect();
    let four_gateway = lab.state.network(&four).unwrap().ipv4_gateway().unwrap().to_string();
    let expected: [(&str, u32, Vec<String>); 3] =
        [("eth0", 1500, vec![]), ("eth1", 9000, vec![four_gateway]), ("eth2", 1500, vec!["fd06::1".into()])];
    assert_eq!(gateways, expected);
}

#[test]
fn tables_have_ports_addresses_and_gateways() {
    let mut lab = Lab::new();
    let bridge = lab.named("bridge");
    let none = lab.named("none");
    let six = lab.create("six", |r| {
        r.ipv6 = true;
        r.options = [(MTU_OPTION.into(), "1400".into())].into();
    });
    let six = six.unwrap();
    let a = lab.run("a", vec![to(bridge), to(six)]).unwrap();
    let b = lab.run("b", vec![to(bridge)]).unwrap();
    lab.run("alone", vec![to(none)]).unwrap();
    let gone = lab.run("gone", vec![to(bridge)]).unwrap();
    lab.exit(gone).unwrap();
    let tables = tables(View::alone(&lab.state), &SETTINGS);
    assert_eq!(tables.networks.len(), 2, "none and host are not broadcast domains");
    assert_eq!(tables.ports.len(), 3);
    let vni = |id| lab.state.network(&id).unwrap().vni;
    let domain = &tables.networks[&vni(bridge)];
    let (interface_a, interface_b) = (lab.interface(a, bridge), lab.interface(b, bridge));
    assert_eq!(domain.ports, [interface_a.port, interface_b.port]);
    let registered = [(interface_a.mac, interface_a.port), (interface_b.mac, interface_b.port)];
    assert_eq!(domain.endpoints, registered.into_iter().collect());
    let gateway = domain.gateway.unwrap();
    assert_eq!(gateway.mac.to_string(), "02:42:ac:11:00:01");
    assert_eq!((gateway.ipv4, gateway.ipv6), (Some([172, 17, 0, 1].into()), None));
    let domain = &tables.networks[&vni(six)];
    assert_eq!(domain.gateway.unwrap().ipv6, lab.state.network(&six).unwrap().ipv6_gateway());
    let port = tables.ports[&domain.ports[0]];
    assert_eq!((port.vni, port.mac, port.mtu), (vni(six), lab.interface(a, six).mac, 1400));
}

#[test]
fn an_address_that_comes_back_with_another_mac_is_announced() {
    let mut lab = Lab::new();
    let bridge = lab.named("bridge");
    let (mut known, mut left) = (Tables::default(), Left::default());
    let mut told = |lab: &mut Lab, change: &dyn Fn(&mut Lab)| {
        let old = lab.state.clone();
        change(lab);
        let plan = diff(View::alone(&old), View::alone(&lab.state), &known, &SETTINGS);
        known = plan.tables;
        left.follow(plan.moves).iter().map(|a| (a.ip.to_string(), a.mac.to_string())).collect::<Vec<_>>()
    };
    let run = |name: &'static str| move |lab: &mut Lab| assert!(lab.run(name, vec![to(bridge)]).is_ok());
    let remove = |name: &'static str| {
        move |lab: &mut Lab| {
            let container = lab.state.find_container(name).unwrap().id;
            assert!(lab.exit(container).is_ok());
            assert!(lab.apply(Command::RemoveContainer { container }).is_ok());
        }
    };
    assert_eq!(told(&mut lab, &run("c1")), []);
    assert_eq!(told(&mut lab, &run("c2")), [], "the address had no owner before");
    assert_eq!(told(&mut lab, &remove("c2")), []);
    let other = ("172.17.0.3".to_owned(), "02:00:00:00:00:07".to_owned());
    let at = |lab: &mut Lab| {
        let wanted = Attachment {
            mac: Some("02:00:00:00:00:07".parse().unwrap()),
            ipv4: Some([172, 17, 0, 3].into()),
            ..to(bridge)
        };
        assert!(lab.run("c3", vec![wanted]).is_ok());
    };
    assert_eq!(told(&mut lab, &at), [other]);
    assert_eq!(told(&mut lab, &remove("c3")), []);
    assert_eq!(told(&mut lab, &at), [], "the owner has the same MAC address as before");
}

#[test]
fn tables_have_the_addresses_of_endpoints() {
    let mut lab = Lab::new();
    let strict = lab.create("strict", |r| {
        r.ipv6 = true;
        r.options.insert(PORT_SECURITY_OPTION.into(), "strict".into());
    });
    let strict = strict.unwrap();
    lab.run("c1", vec![to(strict)]).unwrap();
    let tables = tables(View::alone(&lab.state), &SETTINGS);
    let table = &tables.networks[&lab.state.network(&strict).unwrap().vni];
    let port = tables.ports[&table.ports[0]];
    assert_eq!(table.security, PortSecurity::Strict);
    let addresses = [IpAddr::from(port.ipv4.unwrap()), port.ipv6.unwrap().into()];
    assert_eq!(table.neighbors, addresses.into_iter().map(|ip| (ip, port.mac)).collect());
}

#[derive(Debug, Clone)]
enum HostStep {
    Run(u8, Vec<u8>, bool),
    Start(u8),
    Exit(u8),
    Remove(u8),
    Connect(u8, u8, bool),
    Disconnect(u8, u8),
    Publish(u8, bool),
    SetLink(u8, u8, bool),
}

fn random_step() -> impl Strategy<Value = HostStep> {
    let container = || 0..8u8;
    let network = || 0..5u8;
    prop_oneof![
        3 => (container(), prop::collection::vec(network(), 0..4), any::<bool>()).prop_map(|(c, n, l)| HostStep::Run(c, n, l)),
        2 => container().prop_map(HostStep::Start),
        1 => container().prop_map(HostStep::Exit),
        1 => container().prop_map(HostStep::Remove),
        3 => (container(), network(), any::<bool>()).prop_map(|(c, n, alias)| HostStep::Connect(c, n, alias)),
        3 => (container(), network()).prop_map(|(c, n)| HostStep::Disconnect(c, n)),
        2 => (container(), any::<bool>()).prop_map(|(c, any)| HostStep::Publish(c, any)),
        2 => (container(), network(), any::<bool>()).prop_map(|(c, n, is_down)| HostStep::SetLink(c, n, is_down)),
    ]
}

fn take(lab: &mut Lab, networks: &[NetworkId], step: &HostStep) {
    let find = |lab: &Lab, name: &u8| lab.state.find_container(&format!("c{name}")).map(|c| c.id);
    // Rejected steps change nothing, which other tests verify.
    let _outcome = match step {
        HostStep::Run(name, on, is_lab) => {
            let kind =
                if *is_lab { ContainerKind::Lab(LabSpec::default()) } else { adopted(u32::from(*name)) };
            let on = on.iter().map(|n| to(networks[usize::from(*n)])).collect();
            lab.container(&format!("c{name}"), kind, on).map(|_| ())
        }
        HostStep::Start(name) => find(lab, name).map_or(Ok(()), |c| lab.start(c).map(|_| ())),
        HostStep::Exit(name) => find(lab, name).map_or(Ok(()), |c| lab.exit(c).map(|_| ())),
        HostStep::Remove(name) => find(lab, name)
            .map_or(Ok(()), |container| lab.apply(Command::RemoveContainer { container }).map(|_| ())),
        HostStep::Connect(name, network, alias) => find(lab, name).map_or(Ok(()), |c| {
            let aliases = if *alias { vec!["other".parse().unwrap()] } else { vec![] };
            let wanted = Attachment { aliases, ..to(networks[usize::from(*network)]) };
            lab.connect(c, wanted).map(|_| ())
        }),
        HostStep::Disconnect(name, network) => {
            let network = networks[usize::from(*network)];
            find(lab, name).map_or(Ok(()), |c| lab.disconnect(c, network).map(|_| ()))
        }
        HostStep::SetLink(name, network, is_down) => find(lab, name).map_or(Ok(()), |container| {
            let (network, is_down) = (networks[usize::from(*network)], *is_down);
            lab.apply(Command::SetLink { container, network, is_down }).map(|_| ())
        }),
        HostStep::Publish(name, any) => find(lab, name).map_or(Ok(()), |container| {
            let port = PublishedPort {
                protocol: Protocol::Tcp,
                host_ip: [0, 0, 0, 0].into(),
                host_port: 8000 + u16::from(*name),
                container_port: 80,
                mode: PublishMode::Host,
                nodes: Vec::new(),
            };
            let ports = if *any { vec![port] } else { vec![] };
            lab.apply(Command::Publish { container, ports }).map(|_| ())
        }),
    };
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 256, failure_persistence: None, ..ProptestConfig::default() })]

    /// Applying changes one by one, or several at a time, has the same result as planning from scratch.
    #[test]
    fn planning_in_steps_equals_planning_from_scratch(steps in prop::collection::vec((random_step(), any::<bool>()), 1..60)) {
        let mut lab = Lab::new();
        let bridge = lab.named("bridge");
        let small = lab.subnet("small", "10.0.0.0/29").unwrap();
        let six = lab.create("six", |r| r.ipv6 = true).unwrap();
        let internal = lab.create("internal", |r| r.internal = true).unwrap();
        let wire = lab.create("wire", |r| r.kind = NetworkKind::Wire).unwrap();
        let networks = [bridge, small, six, internal, wire];
        let mut host = Host::default();
        let (mut done, mut known) = (State::new(), Tables::default());
        for (step, pause) in &steps {
            take(&mut lab, &networks, step);
            if *pause {
                continue;
            }
            let view = View::alone(&lab.state);
            let plan = diff(View::alone(&done), view, &known, &SETTINGS);
            host.carry_out(&plan.actions);
            host.forget_dead(&lab.state);
            prop_assert_eq!(&host, &fresh(view));
            prop_assert_eq!(&plan.tables, &tables(view, &SETTINGS));
            let copy = lab.state.clone();
            prop_assert!(actions(view, View::alone(&copy), &SETTINGS).is_empty());
            for (port, known) in &plan.tables.ports {
                prop_assert!(plan.tables.networks[&known.vni].ports.contains(port));
            }
            (done, known) = (lab.state.clone(), plan.tables);
        }
    }
}

#[test]
fn the_host_has_a_port_and_no_routes() {
    let mut lab = Lab::new();
    let (blue, red) = (lab.subnet("blue", "10.1.0.0/24").unwrap(), lab.subnet("red", "10.2.0.0/24").unwrap());
    let c = lab.run("c", vec![to(blue)]).unwrap();
    let before = lab.state.clone();
    let host = lab.container("node", host(), vec![to(blue)]).unwrap();
    lab.start(host).unwrap();
    let plan = diff(View::alone(&before), View::alone(&lab.state), &Tables::default(), &SETTINGS);
    let attached: Vec<&Attach> = plan
        .actions
        .iter()
        .filter_map(|action| if let Action::Attach(attach) = action { Some(attach) } else { None })
        .collect();
    assert!(matches!(attached[..], [attach] if attach.gateways.is_empty()), "{attached:?}");
    let of = |network| &plan.tables.networks[&lab.state.network(&network).unwrap().vni];
    assert_eq!(of(blue).host, Some(lab.interface(host, blue).port));
    assert_ne!(of(blue).host, Some(lab.interface(c, blue).port));
    assert_eq!(of(red).host, None);
    // The host's own default route is never changed.
    let before = lab.state.clone();
    lab.connect(host, to(red)).unwrap();
    lab.apply(Command::Disconnect { container: host, network: blue }).unwrap();
    let actions = actions(View::alone(&before), View::alone(&lab.state), &SETTINGS);
    assert!(!actions.iter().any(|action| matches!(action, Action::SetRoutes { .. })), "{actions:?}");
    // The host is reconnected after a reboot.
    lab.exit(host).unwrap();
    assert!(lab.state.container(&host).unwrap().wants_restart());
    assert!(lab.state.means_host("host") && lab.state.means_host("node"));
    let name = |lab: &Lab| lab.state.name_in_commands(lab.state.host_port().unwrap()).to_string();
    assert_eq!(name(&lab), "host");
    lab.run("host", vec![]).unwrap();
    assert!(!lab.state.means_host("host"), "a container has this name");
    assert_eq!(name(&lab), "node");
    assert!(lab.state.means_host(HOST_NAMESPACE));
}

#[test]
fn a_change_in_a_large_network_writes_no_files_of_other_members() {
    const COUNT: usize = names::LISTED_MAX + 30;
    let mut lab = Lab::new();
    let bridge = lab.named("bridge");
    let mut settings = vswitch_proto::command::Settings::default();
    settings.dns.servers = vec!["192.0.2.53".parse().unwrap()];
    let spec = ContainerKind::Lab(LabSpec { settings, ..LabSpec::default() });
    let own_dns = lab.container("own-dns", spec, vec![to(bridge)]).unwrap();
    let (mut host, mut known) = (fresh(View::alone(&lab.state)), tables(View::alone(&lab.state), &SETTINGS));
    // Applies a change, and returns the number of files that it writes.
    let mut follow = |lab: &mut Lab, change: &mut dyn FnMut(&mut Lab)| {
        let old = lab.state.clone();
        change(lab);
        let view = View::alone(&lab.state);
        let plan = diff(View::alone(&old), view, &known, &SETTINGS);
        host.carry_out(&plan.actions);
        host.forget_dead(&lab.state);
        known = plan.tables;
        assert_eq!((&host, &known), (&fresh(view), &tables(view, &SETTINGS)));
        plan.actions.iter().filter(|action| matches!(action, Action::WriteHosts { .. })).count()
    };
    let mut ids = Vec::new();
    for n in 1..COUNT {
        let written =
            follow(&mut lab, &mut |lab| ids.push(lab.run(&format!("c{n}"), vec![to(bridge)]).unwrap()));
        assert_eq!(written, if n > names::LISTED_MAX { 2 } else { n + 1 }, "with {n} other members");
    }
    let lists = |lab: &Lab, id, name| names::hosts_file(View::alone(&lab.state), id).contains(name);
    assert!(
        lists(&lab, &own_dns, "\tc2\n") && lists(&lab, &ids[1], "\tc2\n") && !lists(&lab, &ids[0], "\tc2\n")
    );
    for id in &ids[names::LISTED_MAX - 1..] {
        follow(&mut lab, &mut |lab| _ = lab.exit(*id).unwrap());
    }
    assert!(lists(&lab, &ids[0], "\tc2\n"));
}

#[test]
fn a_starting_container_has_the_names_of_a_running_one() {
    let mut lab = Lab::new();
    let bridge = lab.named("bridge");
    let neighbor = lab.run("neighbor", vec![to(bridge)]).unwrap();
    let c = lab.container("c", ContainerKind::Lab(LabSpec::default()), vec![to(bridge)]).unwrap();
    let state = lab.state.clone();
    let created = View::alone(&state);
    let starting = View { starting: &[c].into(), ..created };
    lab.start(c).unwrap();
    let running = View::alone(&lab.state);

    let plan = diff(created, starting, &tables(created, &SETTINGS), &SETTINGS);
    assert_eq!(plan.tables, tables(running, &SETTINGS));
    let [Action::WriteHosts { container, content, .. }] = &plan.actions[..] else { panic!("{plan:?}") };
    assert_eq!((*container, content), (neighbor, &names::hosts_file(running, &neighbor)));

    let next = diff(starting, running, &plan.tables, &SETTINGS);
    assert_eq!((next.actions, next.tables), (Vec::new(), plan.tables));
}

#[test]
fn a_change_affects_only_the_ports_of_its_networks() {
    let mut lab = Lab::new();
    let wires: Vec<NetworkId> =
        (0..50).map(|n| lab.create(&format!("w{n}"), |r| r.kind = NetworkKind::Wire).unwrap()).collect();
    let ring =
        (0..50).map(|n| lab.run(&format!("c{n}"), vec![to(wires[n]), to(wires[(n + 1) % 50])]).unwrap());
    let ring: Vec<ContainerId> = ring.collect();
    let (old, known) = (lab.state.clone(), tables(View::alone(&lab.state), &SETTINGS));
    lab.exit(ring[7]).unwrap();
    let plan = diff(View::alone(&old), View::alone(&lab.state), &known, &SETTINGS);
    assert_eq!(plan.tables.changed_ports(&known).map(|ports| ports.len()), Some(4));
}
