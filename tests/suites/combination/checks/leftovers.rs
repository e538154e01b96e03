//! Checks that nothing is left when all containers and networks have been removed.

use anyhow::ensure;
use vswitch_proto::api::{FdbEntry, Node};
use vswitch_tests::Lab;
use vswitch_tests::footprint::Footprint;
use vswitch_tests::lab::FABRIC;
use vswitch_tests::wait::{eventually, wait_until};

use crate::combination::hosts::HOSTS;
use crate::combination::world::World;

/// The state of a host before the first command.
pub struct Baseline {
    footprint: Footprint,
    settings: String,
}

impl Baseline {
    pub fn of(lab: &Lab) -> Baseline {
        // The first guest creates the directory for sockets, which stays.
        lab.ok(&["vm", "add", "--stream", "--name=first"]);
        lab.ok(&["rm", "first"]);
        Baseline { footprint: Footprint::of(lab), settings: settings(lab) }
    }
}

/// Returns a host's addresses and routes, the programs of LAN networks on its interface, and the ports in its fabric.
fn settings(lab: &Lab) -> String {
    lab.sh(&format!(
        "ip -4 -oneline address | awk '{{ print $2, $4 }}'; ip -4 route
         ip -details link show u0 | grep -o 'promiscuity [0-9]*'
         for hook in ingress egress; do tc filter show dev u0 $hook | grep 'vswitch_\\(lan\\|host\\)' || true; done
         [ ! -e {FABRIC} ] || nsenter --net={FABRIC} ip -brief link | cut -d ' ' -f 1 | cut -d @ -f 1 | sort"
    ))
}

pub fn nothing_is_left(world: &World) {
    for (host, baseline) in HOSTS.into_iter().zip(&world.baselines) {
        let lab = world.lab(host);
        let links = || lab.sh("ip -all netns exec ip -oneline link show | grep 'link/ether' || true");
        wait_until(&format!("the adopted namespaces of host{host} are empty"), links, String::is_empty);
        lab.sh("ip -all netns delete");
        lab.wait_for_footprint(&baseline.footprint);
        let what = format!("host{host} has its first settings {:?}", baseline.settings);
        wait_until(&what, || settings(lab), |now| *now == baseline.settings);
        eventually(&format!("host{host} has no ports, MAC addresses or leases"), || {
            let (ports, entries) = (lab.ports(), world.get::<Vec<FdbEntry>>(host, "fdb")?);
            ensure!(ports.is_empty() && entries.is_empty(), "{ports:?} {entries:?}");
            let nodes: Vec<Node> = world.get(host, "nodes")?;
            ensure!(nodes.iter().all(|node| node.leases == 0), "{nodes:?}");
            Ok(())
        });
    }
}
