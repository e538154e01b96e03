//! Measures the CPU time that one more endpoint costs the two nodes of a cluster.

use std::thread;

use anyhow::Context;
use vswitch_tests::cluster::{Cluster, address};

use super::Figure;
use super::machine::Machine;
use super::settle::settle;
use crate::builds::programs::Programs;
use crate::lab::process::{self, SHORT};
use crate::machine::process_cpu_s;
use crate::peers::vswitch::NETWORK;

/// Maximum number of endpoints that a sample adds. They stay, because a new endpoint could otherwise reuse an idle address.
const BATCH_MAX: u32 = 20;

/// Number of concurrent clients that fill a cluster. The daemons do some of their work only once for several changes.
const FILLING_CLIENTS: u32 = 8;

/// Two nodes in an overlay network. The first has many endpoints, and its peer has one.
pub struct Endpoints {
    nodes: [Machine; 2],
    count: u32,
    batch: u32,
    _bridge: Cluster,
}

impl Endpoints {
    pub fn start(programs: &Programs, is_rootless: bool) -> anyhow::Result<Endpoints> {
        let bridge = Cluster::without_daemons();
        let start = |index: usize| {
            let mut machine = Machine::new(bridge.plug(index), programs, is_rootless)?;
            let listen = format!("--listen={}", address(index));
            machine.start_daemon(&[&listen, &format!("--node-name=host{index}")])?;
            anyhow::Ok(machine)
        };
        let own = start(0)?;
        let peer = start(1)?;

        own.ctl(&["cluster", "init"])?;
        let token = own.ctl(&["cluster", "token", "show", "--quiet"])?;
        peer.ctl(&["cluster", "join", "--token", token.trim(), &address(0).to_string()])?;

        own.ctl(&["network", "create", "--driver=overlay", "--subnet=10.99.0.0/16", NETWORK])?;
        process::wait_until("the network on the peer", SHORT, || {
            Ok(peer.ctl(&["network", "inspect", NETWORK]).ok())
        })?;
        peer.ctl(&["run", "--detach", "--net", NETWORK, "sleep", "infinity"])?;

        Ok(Endpoints { nodes: [own, peer], count: 0, batch: BATCH_MAX, _bridge: bridge })
    }

    /// Adds so many endpoints that `samples` samples see `mean` endpoints on average.
    pub fn fill(&mut self, mean: u32, samples: u32) -> anyhow::Result<()> {
        self.batch = mean.min(BATCH_MAX);
        let count = mean.saturating_sub(samples * self.batch / 2);
        let fill_share = |first: u32| {
            (first..count).step_by(FILLING_CLIENTS as usize).try_for_each(|number| self.add(number))
        };

        thread::scope(|scope| {
            let clients =
                Vec::from_iter((0..FILLING_CLIENTS).map(|first| scope.spawn(move || fill_share(first))));
            clients.into_iter().try_for_each(|client| client.join().ok().context("cannot add an endpoint")?)
        })?;

        self.count = count;
        Ok(())
    }

    /// Adds a batch of endpoints, and returns each daemon's CPU time per endpoint, up to the end of its work in the background.
    pub fn take(&mut self) -> anyhow::Result<Vec<(Figure, f64)>> {
        let before_s = self.cpu_s()?;
        (self.count..self.count + self.batch).try_for_each(|number| self.add(number))?;
        self.count += self.batch;
        self.settle()?;
        let after_s = self.cpu_s()?;

        let each_ms = |node: usize| (after_s[node] - before_s[node]) * 1e3 / f64::from(self.batch);
        Ok(vec![(Figure::Endpoint, each_ms(0)), (Figure::PeerEndpoint, each_ms(1))])
    }

    /// Waits until both daemons have finished their work in the background.
    pub fn settle(&self) -> anyhow::Result<()> {
        settle(&self.pids()?)
    }

    fn add(&self, number: u32) -> anyhow::Result<()> {
        let own = &self.nodes[0];
        let name = format!("c{number}");

        // A rootless daemon cannot adopt root's namespaces.
        if own.is_rootless {
            own.ctl(&["run", "--detach", "--name", &name, "--net", NETWORK, "sleep", "infinity"])?;
        } else {
            own.run(&["ip", "netns", "add", &name])?;
            own.ctl(&["adopt", "--name", &name, "--net", NETWORK, &format!("--netns=/run/netns/{name}")])?;
        }
        Ok(())
    }

    fn pids(&self) -> anyhow::Result<[u32; 2]> {
        let [own, peer] = self.nodes.each_ref().map(|node| node.daemon_pid().context("a node has no daemon"));
        Ok([own?, peer?])
    }

    fn cpu_s(&self) -> anyhow::Result<[f64; 2]> {
        let [own, peer] = self.pids()?;
        Ok([process_cpu_s(own)?, process_cpu_s(peer)?])
    }
}
