//! Networks with a parent interface, which the simulated scenarios lack.

use std::collections::BTreeSet;
use std::time::Instant;

use vswitch_proto::command::SharedChange;
use vswitch_proto::command::options::{LAN_OPTION, PARENT_NODE_OPTION, PARENT_OPTION};
use vswitch_proto::stored;
use vswitch_state::peers::nat_flag::VxlanUse;
use vswitch_state::shared::testing::{Fleet, into};
use vswitch_state::testing::pool;
use vswitch_state::{State, View};

use crate::node::{Daemon, id};
use crate::scenario::create_container;

/// Creates the network `lan` with a parent interface and these options. Returns what the first node uses VXLAN for.
fn find(options: &[(&str, &str)], has_container: bool) -> VxlanUse {
    let mut fleet = Fleet::new(2);
    fleet.apply(id(0), SharedChange::RaiseLevel { level: stored::newest() }).unwrap();
    let network = fleet.create("lan", |request| {
        request.pools = vec![pool("10.1.0.0/24")];
        for (name, value) in [(LAN_OPTION, "on"), (PARENT_OPTION, "eth0")].iter().chain(options) {
            request.options.insert((*name).into(), (*value).into());
        }
    });

    let attachment = into(network.unwrap());
    let local =
        if has_container { create_container(&mut fleet, 0, vec![attachment]) } else { State::default() };
    let view = View { shared: &fleet.shared, me: id(0), ..View::alone(&local) };
    VxlanUse::find(view, &Daemon::new(Instant::now(), &BTreeSet::new()).table)
}

#[test]
fn a_container_in_an_overlay_without_tunnels_uses_no_vxlan() {
    assert_eq!(find(&[], true), VxlanUse::Unused);
}

#[test]
fn the_node_that_connects_an_overlay_to_a_lan_uses_vxlan_without_containers() {
    let network = "lan".parse().unwrap();
    assert_eq!(find(&[(PARENT_NODE_OPTION, "host1")], false), VxlanUse::Lan { network });
    assert_eq!(find(&[(PARENT_NODE_OPTION, "host1"), ("encrypted", "true")], false), VxlanUse::Unused);
}
