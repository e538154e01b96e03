use super::*;
use crate::{Environment, read};

fn lab(text: &str) -> Lab {
    let environment =
        Environment { variable: &|_| None, directory: "/srv", home: "", host: "h1", name: None };
    read(text, &environment).unwrap().0
}

/// Returns the plan for a single-host lab, without its empty stages.
fn up(lab: &Lab, found: &Found) -> Plan {
    let mut plans = super::up(lab, &[(None, found.clone())].into());
    let plan = plans.remove(&None).unwrap();
    plan.into_iter().filter(|stage| !stage.is_empty()).collect()
}

const LAB: &str = "
name: x
topology:
  nodes:
    a: {image: one, exec: ['ip link']}
    b: {image: one}
    c: {network-mode: none}
    d: {network-mode: 'container:c', image: two}
    sw: {kind: bridge}
    far: {kind: ext-container, exec: ['ip addr']}
    here: {kind: host, exec: ['true']}
  links:
    - endpoints: ['a:eth1', 'b:eth1']
    - endpoints: ['b:eth2', 'sw:p1']
    - endpoints: ['c:eth1', 'sw:p2']
    - endpoints: ['far:eth5', 'c:eth2']
";

/// Applies a step to the simulated state, assuming that it succeeds.
fn apply(lab: &Lab, found: &mut Found, step: &Step) {
    match step {
        Step::AddNetwork(name) => {
            assert!(found.networks.insert(name.clone(), lab.networks[name].summary()).is_none(), "{name}");
        }
        Step::RemoveNetwork(name) => {
            assert!(found.nodes.values().all(|node| !node.links.contains_key(name)), "{name} is in use");
            assert!(found.networks.remove(name).is_some());
        }
        Step::AddNode(name) => {
            let node = &lab.nodes[name];
            let links = lab.links_of(name).into_iter();
            let links: BTreeMap<_, _> =
                links.map(|(network, end)| (network.clone(), end.interface.clone())).collect();
            assert!(
                links.keys().all(|network| found.networks.contains_key(network)),
                "{name} has no networks"
            );
            let is_external = matches!(node.kind, Kind::ExtContainer | Kind::Host);
            let there = FoundNode {
                is_external,
                is_ready: is_external,
                is_running: true,
                digest: lab.digest(node),
                settings: lab.setting_digests(node),
                links,
                ..FoundNode::default()
            };
            assert!(found.nodes.insert(name.clone(), there).is_none(), "{name} is there already");
        }
        Step::RemoveNode(name) => assert!(found.nodes.remove(name).is_some(), "{name}"),
        Step::Disconnect(name, networks) => {
            let links = &mut found.nodes.get_mut(name).unwrap().links;
            assert!(networks.iter().all(|network| links.remove(network).is_some()), "{step:?}");
        }
        Step::Connect(name, networks) => {
            for network in networks {
                assert!(found.networks.contains_key(network), "{step:?}");
                let interface = lab.networks[network].ends[name].interface.clone();
                assert!(
                    found.nodes.get_mut(name).unwrap().links.insert(network.clone(), interface).is_none()
                );
            }
        }
        Step::Restore(name) => {
            let there = found.nodes.get_mut(name).unwrap();
            let links = lab.links_of(name).into_iter();
            there.links = links.map(|(network, end)| (network.clone(), end.interface.clone())).collect();
            (there.is_restarted, there.is_ready) = (false, false);
        }
        Step::Finish(name) => found.nodes.get_mut(name).unwrap().is_ready = true,
        Step::Fetch(_)
        | Step::AddManagement
        | Step::RemoveManagement
        | Step::Exec(_)
        | Step::Impair(..)
        | Step::RecordAddresses
        | Step::Route(_)
        | Step::PruneAddresses
        | Step::AwaitHealth(_)
        | Step::AwaitExit(_) => {}
    }
}

fn do_all(lab: &Lab, found: &mut Found) -> Vec<Step> {
    let steps: Vec<Step> = up(lab, found).concat();
    steps.iter().for_each(|step| apply(lab, found, step));
    steps
}

fn named(steps: &[Step]) -> String {
    let parts = format!("{steps:?}");
    let mut parts = parts.split("Name(");
    let first = parts.next().unwrap_or_default().to_owned();
    parts.fold(first, |text, part| text + &part.replacen(')', "", 1)).replace('"', "")
}

#[test]
fn a_lab_is_made_in_stages() {
    let stages: Vec<String> = up(&lab(LAB), &Found::default()).iter().map(|stage| named(stage)).collect();
    assert_eq!(
        stages,
        [
            "[Fetch(b), Fetch(d)]",
            "[AddManagement, AddNetwork(x-a.eth1), AddNetwork(x-c.eth2), AddNetwork(x-sw)]",
            "[AddNode(a), AddNode(b), AddNode(c), AddNode(far)]",
            "[AddNode(d)]",
            "[Exec(a), Exec(far), Exec(here)]",
            "[Finish(a), Finish(b), Finish(c), Finish(d)]",
        ]
    );
}

#[test]
fn nodes_with_an_address_in_the_file_come_before_those_that_get_any() {
    let nodes = "{a: {}, b: {mgmt-ipv4: 172.20.20.2}, c: {mgmt-ipv6: '3fff:172:20:20::2'}}";
    let lab = lab(&format!("name: x\ntopology: {{nodes: {nodes}}}\n"));
    let stages: Vec<String> = up(&lab, &Found::default()).iter().map(|stage| named(stage)).collect();
    assert_eq!(stages[1..3], ["[AddNode(b), AddNode(c)]", "[AddNode(a)]"]);
}

#[test]
fn a_lab_that_is_there_needs_nothing_wherever_its_start_was_cut_short() {
    let lab = lab(LAB);
    let all = up(&lab, &Found::default()).concat();
    for done in 0..=all.len() {
        let mut found = Found::default();
        all[..done].iter().for_each(|step| apply(&lab, &mut found, step));
        let steps = do_all(&lab, &mut found);
        assert_eq!(up(&lab, &found), Plan::new(), "after {done} steps, and then {steps:?}");
        // `exec` commands run in every node that was created, and in external nodes whenever any node was not ready.
        let runs = |name: &str| steps.contains(&Step::Exec(name.into()));
        assert_eq!(runs("here"), done < all.len(), "after {done} steps");
        assert_eq!(runs("a"), steps.contains(&Step::AddNode("a".into())));
    }
}

#[test]
fn only_what_differs_is_made_anew() {
    let lab = lab(LAB);
    let mut whole = Found::default();
    do_all(&lab, &mut whole);
    let repaired = |change: &dyn Fn(&mut Found)| {
        let mut found = whole.clone();
        change(&mut found);
        let steps = do_all(&lab, &mut found);
        assert_eq!(found, whole, "{steps:?}");
        let added = steps.into_iter().filter(|step| matches!(step, Step::AddNode(_) | Step::AddNetwork(_)));
        named(&added.collect::<Vec<_>>())
    };
    let network = |name: &str| name.parse::<Name>().unwrap();
    assert_eq!(repaired(&|_| ()), "[]");
    assert_eq!(repaired(&|found| drop(found.nodes.remove("a"))), "[AddNode(a)]");
    // A node that shares another node's network namespace is recreated along with it.
    assert_eq!(
        repaired(&|found| found.nodes.get_mut("c").unwrap().is_running = false),
        "[AddNode(c), AddNode(d)]"
    );
    assert_eq!(repaired(&|found| found.nodes.get_mut("b").unwrap().settings.push('x')), "[AddNode(b)]");
    let cut = |found: &mut Found| drop(found.nodes.get_mut("b").unwrap().links.remove(&network("x-a.eth1")));
    assert_eq!(repaired(&cut), "[AddNode(b)]");
    let lost = |found: &mut Found| {
        found.networks.remove(&network("x-a.eth1"));
        found.nodes.values_mut().for_each(|node| drop(node.links.remove(&network("x-a.eth1"))));
    };
    assert_eq!(repaired(&lost), "[AddNetwork(x-a.eth1)]");
    let other = |found: &mut Found| {
        found.networks.insert(network("x-old"), "wire 9500".into());
        found.nodes.insert("old".into(), FoundNode::default());
    };
    // A node that is not ready means that a start was interrupted, so the commands in external containers run again.
    assert_eq!(repaired(&other), "[AddNode(far)]");
}

#[test]
fn another_file_of_the_same_lab_changes_only_its_part() {
    let mut found = Found::default();
    do_all(&lab(LAB), &mut found);
    let smaller = lab(&LAB.replace("    - endpoints: ['a:eth1', 'b:eth1']\n", ""));
    let steps = do_all(&smaller, &mut found);
    assert_eq!(
        named(&steps),
        "[Disconnect(a, [x-a.eth1]), Disconnect(b, [x-a.eth1]), RemoveNetwork(x-a.eth1)]"
    );
    down(&found, true).concat().iter().for_each(|step| apply(&smaller, &mut found, step));
    assert_eq!(found, Found::default());
}

#[test]
fn a_container_that_the_user_has_connected_loses_only_a_network_that_goes() {
    let mut found = Found::default();
    do_all(&lab(LAB), &mut found);
    let links = [("x-sw".parse().unwrap(), "eth9".parse().unwrap())].into();
    let mine =
        FoundNode { is_external: true, is_ready: true, is_running: true, links, ..FoundNode::default() };
    found.nodes.insert("mine".into(), mine);
    assert_eq!(up(&lab(LAB), &found), Plan::new());
    let changed = lab(&LAB.replace("'sw:p1']", "'sw:p1']\n      mtu: 1400"));
    let steps = do_all(&changed, &mut found);
    assert!(steps.contains(&Step::RemoveNode("mine".into())), "{steps:?}");
}

#[test]
fn the_host_has_the_links_of_the_file() {
    let mut found = Found::default();
    let linked = lab(&LAB.replace("  links:\n", "  links:\n    - endpoints: ['host:up', 'sw:p3']\n"));
    let steps = do_all(&linked, &mut found);
    assert!(steps.contains(&Step::AddNode("host".into())), "{steps:?}");
    assert_eq!(up(&linked, &found), Plan::new());
    found.nodes.remove("host");
    assert_eq!(named(&do_all(&linked, &mut found)), "[AddNode(host)]");
    // A reboot stops all nodes, and removes the addresses from the host's interfaces.
    found.nodes.values_mut().for_each(|node| node.is_running = node.is_external);
    let steps = do_all(&linked, &mut found);
    assert!(steps.contains(&Step::AddNode("host".into())) && steps.contains(&Step::Exec("here".into())));
    assert_eq!(named(&do_all(&lab(LAB), &mut found)), "[RemoveNode(host)]");
}

#[test]
fn undone_steps_leave_nothing_of_a_lab() {
    let lab = lab(LAB);
    let mut found = Found::default();
    let steps = do_all(&lab, &mut found);
    undo(&steps).concat().iter().for_each(|step| apply(&lab, &mut found, step));
    assert_eq!(found, Found::default());
}

const HOSTS: &str = "
name: x
topology:
  nodes:
    a: {host: h1}
    b: {host: h2}
    c: {host: h2}
    sw: {kind: bridge}
  links:
    - endpoints: ['a:eth1', 'b:eth1']
    - endpoints: ['b:eth2', 'c:eth2']
    - endpoints: ['a:eth3', 'sw:p1']
    - endpoints: ['c:eth3', 'sw:p2']
";

/// Formats the steps of each host, with separators between the stages.
fn steps(plans: &Hosts<Plan>) -> Vec<String> {
    let shown = |(host, plan): (&Option<HostName>, &Plan)| {
        let stages = plan.iter().map(|stage| named(stage)).filter(|stage| stage != "[]");
        format!(
            "{}: {}",
            host.as_ref().map_or("here", HostName::as_str),
            stages.collect::<Vec<_>>().join(" ")
        )
    };
    plans.iter().map(shown).collect()
}

#[test]
fn hosts_share_stages_and_the_networks_between_them() {
    let lab = lab(HOSTS);
    let h2: Option<HostName> = Some("h2".parse().unwrap());
    assert_eq!(lab.hosts().into_iter().collect::<Vec<_>>(), [h2.clone().unwrap()]);
    let mut found: Hosts<Found> = [(None, Found::default()), (h2.clone(), Found::default())].into();
    let plans = super::up(&lab, &found);
    assert_eq!(
        steps(&plans),
        [
            "here: [AddManagement, AddNetwork(x-a.eth1), AddNetwork(x-sw)] [AddNode(a)] [Finish(a)]",
            "h2: [AddManagement, AddNetwork(x-b.eth2)] [AddNode(b), AddNode(c)] [Finish(b), Finish(c)]",
        ]
    );
    for n in 0..plans[&None].len() {
        for (host, plan) in &plans {
            for step in &plan[n] {
                apply(&lab, found.get_mut(host).unwrap(), step);
            }
            // Networks that span hosts are visible on every host.
            let shared = lab.networks.iter().filter(|(_, network)| network.is_overlay);
            let shared = shared.map(|(name, network)| (name.clone(), network.summary()));
            if n == 3 {
                found.get_mut(&h2).unwrap().networks.extend(shared);
            }
        }
    }
    assert!(super::up(&lab, &found).values().all(|plan| plan.concat().is_empty()));

    // A node that moves is removed from one host and created on the other.
    let moved = self::lab(&HOSTS.replace("c: {host: h2}", "c: {}"));
    assert_eq!(
        steps(&super::up(&moved, &found)),
        [
            "here: [Disconnect(a, [x-sw])] [RemoveNetwork(x-sw)] [AddManagement, AddNetwork(x-b.eth2), AddNetwork(x-sw)] \
             [Connect(a, [x-sw]), AddNode(c)] [Finish(c)]",
            "h2: [RemoveNode(c), Disconnect(b, [x-b.eth2])] [RemoveNetwork(x-b.eth2)] [Connect(b, [x-b.eth2])]",
        ]
    );
    assert_eq!(named(&down(&found[&h2], false)[1]), "[RemoveNetwork(x-b.eth2)]");
}

fn explained(text: &str, found: &Found) -> Vec<String> {
    explain(&lab(text), &[(None, found.clone())].into())
}

#[test]
fn links_change_live_wherever_the_change_is_cut_short() {
    let mut before = Found::default();
    do_all(&lab(LAB), &mut before);
    let text = LAB.replace("['a:eth1', 'b:eth1']", "['a:eth7', 'c:eth7']");
    assert_eq!(
        explained(&text, &before),
        [
            "changing the links of node a: removing eth1, adding eth7",
            "changing the links of node b: removing eth1",
            "changing the links of node c: adding eth7",
        ]
    );
    let changed = lab(&text);
    let all = up(&changed, &before).concat();
    for done in 0..=all.len() {
        let mut found = before.clone();
        all[..done].iter().for_each(|step| apply(&changed, &mut found, step));
        assert_eq!(do_all(&changed, &mut found), all[done..]);
        assert_eq!(up(&changed, &found), Plan::new());
    }
}

#[test]
fn recreated_nodes_have_a_reason() {
    let mut found = Found::default();
    do_all(&lab(LAB), &mut found);
    found.nodes.get_mut("c").unwrap().is_running = false;
    assert_eq!(
        explained(&LAB.replace("b: {image: one}", "b: {image: two, cap-add: [NET_RAW]}"), &found),
        [
            "recreating node b: cap-add, image changed",
            "recreating node c: it is not running",
            "recreating node d: it shares the network of c",
        ]
    );
}

#[test]
fn nodes_of_version_0_1_are_kept_until_they_change() {
    let text = "name: x\ntopology: {nodes: {a: {exec: [ip link]}, b: {}}, links: [{endpoints: ['a:eth1', 'b:eth1']}]}\n";
    let mut found = Found::default();
    do_all(&lab(text), &mut found);
    // That version gave the nodes these digests, and no digests of their settings.
    for (node, digest) in found.nodes.values_mut().zip(["382f264c18a76b71", "f39c0b1e68171a49"]) {
        (node.digest, node.settings) = (digest.into(), String::new());
    }
    assert_eq!(up(&lab(text), &found), Plan::new());
    // That version ignored these keys.
    let more = text
        .replace("b: {}", "b: {dns: {servers: [192.0.2.53]}, startup-delay: 1}")
        .replace("1']}", "1'], netem: {loss: 1}}");
    assert_eq!(explained(&more, &found), Vec::<String>::new());
    // Its hosts know no steps that change a link.
    assert_eq!(
        explained(&text.replace("1']}", "1'], mtu: 1400}"), &found),
        ["recreating node a: its links changed", "recreating node b: its links changed"]
    );
    assert_eq!(
        explained(&text.replace("ip link", "ip addr"), &found),
        ["recreating node a: its settings or links changed"]
    );
}

#[test]
fn a_new_interface_gets_the_commands_that_name_it_and_the_routes() {
    let exec = "[ip a add 10.0.0.1/8 dev eth1, ip l set eth10 up, 'sysctl net.ipv4.conf.eth1.x=1', ip -4 r add default, reboot]";
    let lab = lab(&format!("name: x\ntopology: {{nodes: {{a: {{exec: {exec}}}}}}}\n"));
    let exec = &lab.nodes["a"].exec;
    let commands = |name: &str| crate::change::commands_for(&lab.nodes["a"], &[&name.parse().unwrap()]);
    assert_eq!(commands("eth1"), [(&exec[0][..], false), (&exec[2][..], false), (&exec[3][..], true)]);
    assert_eq!(commands("eth2"), []);
}

#[test]
fn restarted_nodes_are_restored_in_place() {
    let (lab, mut found) = (lab(LAB), Found::default());
    do_all(&lab, &mut found);
    let whole = found.clone();
    found.nodes.get_mut("a").unwrap().links.clear();
    ["a", "c"].iter().for_each(|name| found.nodes.get_mut(*name).unwrap().is_restarted = true);
    assert_eq!(named(&restore(&lab, &found).concat()), "[Restore(a), Exec(a), Finish(a)]");
    assert_eq!(
        explained(LAB, &found),
        [
            "restoring node a: it restarted",
            "restoring node c: it restarted",
            "recreating node d: it shares the network of c"
        ]
    );
    do_all(&lab, &mut found);
    assert_eq!(found, whole);
}

#[test]
fn nodes_start_in_the_order_of_their_dependencies_and_delays() {
    let text = "
name: x
topology:
  defaults: {network-mode: none, exec: ['true']}
  nodes:
    db: {healthcheck: {test: [CMD, 'true']}}
    init: {stages: {create: {wait-for: [{node: db, stage: healthy}]}}}
    app: {stages: {configure: {wait-for: [{node: init, stage: exit}]}}}
    late: {startup-delay: 5}
";
    let (lab, mut found) = (lab(text), Found::default());
    assert_eq!(
        up(&lab, &found).iter().map(|stage| named(stage)).collect::<Vec<_>>().join(" "),
        "[AddNode(app), AddNode(db)] [Exec(db)] [AwaitHealth(db)] [AddNode(init), AddNode(late)] [Exec(init), Exec(late)] \
         [AwaitExit(init)] [Exec(app)] [Finish(app), Finish(db), Finish(init), Finish(late)]"
    );
    do_all(&lab, &mut found);
    found.nodes.get_mut("init").unwrap().is_running = false;
    assert_eq!(up(&lab, &found), Plan::new());
}
