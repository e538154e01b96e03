//! The daemons under test, and their containers.
//!
//! If `TEST_PREVIOUS_PROGRAMS` is set, the nodes run those programs, which shows how an earlier release fares in the same scenario.

use std::path::PathBuf;

use anyhow::{Context, ensure};
use vswitch_proto::api::{Flow, FlowList};
use vswitch_tests::lab::DATA_DIR;
use vswitch_tests::outside::{self, SERVER};
use vswitch_tests::wait::{eventually, wait_until};
use vswitch_tests::{Cluster, Host, Lab, cluster, rootless};

use super::machines::{FIREWALL, load_rules};
use super::scenario::{ContainerChange, Event, Route, Scenario, Signal};
use super::site::container_addresses;
use crate::full_disks::{fill_disk, fill_journal, free_space};
use crate::like_linux::site::{Mode, Topology};
use crate::previous_version::{PROGRAMS, Version, copy_previous_programs, replace_programs};

pub struct Daemons<'a> {
    scenario: &'a Scenario,
    pub cluster: Cluster,
    /// The first process of each container.
    pids: [u32; 2],
}

impl<'a> Daemons<'a> {
    pub fn new(scenario: &'a Scenario, mut cluster: Cluster, hosts: Vec<Host>) -> Daemons<'a> {
        for (node, host) in hosts.into_iter().enumerate() {
            cluster.labs.push(start_daemon(scenario, node, host));
        }
        if scenario.nodes() == 2 {
            cluster.join_all();
        }

        let driver = match scenario.topology {
            Topology::Overlay => "-d overlay -o encrypted=false",
            Topology::Encrypted => "-d overlay -o encrypted=true",
            _ => "-d bridge",
        };
        let command = format!("network create {driver} --subnet=10.9.0.0/24 --ipv6 --subnet=fd09::/64 net");
        cluster.labs[0].ok_again(&command.split(' ').collect::<Vec<_>>());

        Daemons { scenario, cluster, pids: [0; 2] }
    }

    fn lab_of(&self, container: usize) -> &Lab {
        &self.cluster.labs[self.scenario.node_of(container)]
    }

    pub fn load_rules(&self, node: usize) {
        load_rules(&self.cluster.labs[node], FIREWALL);
    }

    /// Begins an event of a daemon or its disk.
    pub fn begin(&mut self, event: Event) {
        let labs = &mut self.cluster.labs;
        match event {
            Event::Daemon(node, Signal::Term) => {
                assert_eq!(labs[node].term(), 0);
                assert!(labs[node].has_stored_descriptors() || !must_store(self.scenario));
            }
            Event::Daemon(node, Signal::Kill) => labs[node].kill9(),
            Event::Daemon(node, Signal::Stop) => labs[node].pause(),
            Event::FullDisk(node) => {
                fill_disk(&labs[node]);
                fill_journal(&labs[node]);
            }
            Event::Host(..) | Event::Container(..) => {}
        }
    }

    pub fn end(&mut self, event: Event) {
        let labs = &mut self.cluster.labs;
        match event {
            Event::Daemon(node, Signal::Term | Signal::Kill) => labs[node].start(),
            Event::Daemon(node, Signal::Stop) => labs[node].resume(),
            Event::FullDisk(node) => free_space(&labs[node]),
            Event::Host(..) | Event::Container(..) => {}
        }
    }

    /// Creates a container in place of any earlier one, and returns the path of its network namespace.
    pub fn run(&mut self, container: usize, mac: &str) -> PathBuf {
        let name = format!("c{container}");
        let [ipv4, ipv6] = container_addresses(container);
        let mut command = format!("run -d --name={name} --restart=unless-stopped --net=net");
        command += &format!(" --ip={ipv4} --ip6={ipv6} --mac-address={mac}");
        for flow in self.scenario.published_flows(container) {
            let mode = if flow.route == Route::Relayed { "cluster" } else { "host" };
            command +=
                &format!(" -p=published={0},target={0},protocol={1},mode={mode}", flow.port, flow.protocol());
        }
        command += " -- sleep 100000";

        // The cluster may still be electing a leader, or releasing the addresses.
        let lab = self.lab_of(container);
        eventually("the container is created", || {
            // If no container has this name, it could be the beginning of the other container's ID.
            if lab.names().contains(&name) {
                lab.ctl(&["rm", "-f", &name]);
            }
            let output = lab.ctl(&command.split(' ').collect::<Vec<_>>());
            ensure!(output.code == 0, "{output:?}");
            Ok(())
        });
        self.wait_for_new_process(container)
    }

    /// Ends a container's process.
    pub fn stop(&self, container: usize, change: ContainerChange) {
        let lab = self.lab_of(container);
        let name = format!("c{container}");
        match change {
            ContainerChange::Crash => _ = lab.sh(&format!("kill -KILL {}", self.pids[container])),
            ContainerChange::Restart => _ = lab.ok_again(&["restart", "-t0", &name]),
            _ => {
                // On a full disk, the command ends the process, but fails to store that.
                let output = lab.ctl(&["stop", "-t0", &name]);
                assert!(output.code == 0 || output.stderr.contains("was stopped"), "{output:?}");
            }
        }
    }

    /// Lets a container run again after [`Daemons::stop`], and returns the path of its network namespace.
    pub fn start(&mut self, container: usize, change: ContainerChange, mac: &str) -> PathBuf {
        match change {
            ContainerChange::ReplaceWithSameMac | ContainerChange::ReplaceWithOtherMac => {
                return self.run(container, mac);
            }
            ContainerChange::StopAndStart => {
                _ = self.lab_of(container).ok_again(&["start", &format!("c{container}")]);
            }
            _ => {}
        }
        self.wait_for_new_process(container)
    }

    fn wait_for_new_process(&mut self, container: usize) -> PathBuf {
        let lab = self.lab_of(container);
        let name = format!("c{container}");
        let state = eventually(&format!("{name} runs"), || {
            let state = lab.inspect(&name).state;
            ensure!(![0, self.pids[container]].contains(&state.pid), "{state:?}");
            Ok(state)
        });

        let netns = lab.netns(&name);
        self.pids[container] = state.pid;
        netns
    }

    /// Waits until the containers use the paths under test, and all nodes listen on the cluster-wide ports.
    pub fn wait_until_ready(&self) {
        for container in 0..2 {
            eventually("the container uses the paths under test", || self.check_paths(container));

            let other = self.lab_of(1 - container);
            for flow in
                self.scenario.published_flows(container).iter().filter(|flow| flow.route == Route::Relayed)
            {
                let sockets = || other.sh(&format!("ss -Hltun sport {}", flow.port));
                wait_until("the other node listens", sockets, |sockets| sockets.lines().count() == 2);
            }
        }
    }

    fn check_paths(&self, container: usize) -> anyhow::Result<()> {
        let path = if self.scenario.has_fast_path() { "fast" } else { "tap" };
        let gateway = if self.scenario.has_kernel_nat() { "kernel" } else { "socket" };

        let ports = self.lab_of(container).ports();
        let port = ports.iter().find(|port| port.container.as_str() == format!("c{container}"));
        let port = port.with_context(|| format!("its port is missing from {ports:?}"))?;
        ensure!(port.path == path && port.gateway == gateway, "{port:?}");
        Ok(())
    }

    fn flows(&self) -> Vec<Flow> {
        self.cluster
            .labs
            .iter()
            .flat_map(|lab| lab.http("GET", "/v1/flows", "").parsed::<FlowList>().flows)
            .collect()
    }

    /// Returns the port numbers at both ends of the offloaded TCP connections to live peers.
    pub fn offloaded_ports(&self) -> Vec<u16> {
        let mut ports = Vec::new();
        for flow in self.flows() {
            if flow.protocol == "tcp" && flow.path == "kernel" && flow.state != "connecting" {
                ports.extend([flow.address.port(), flow.remote.unwrap().port()]);
            }
        }
        ports
    }

    /// Checks that the daemons are as they were before the events, once the programs have closed all their sockets.
    pub fn check_for_traces(&self) {
        for container in (0..2).filter(|&container| !self.scenario.is_stopped_for_good(container)) {
            eventually("the container uses its earlier paths", || self.check_paths(container));
        }

        for lab in &self.cluster.labs {
            // The attempts to reach silent peers end when the host gives up.
            lab.sh("echo 1 >/proc/sys/net/ipv4/tcp_syn_retries");
            eventually("the host matches the daemon's state", || {
                let output = lab.ctl(&["verify"]);
                ensure!(output.code == 0, "{output:?}");
                Ok(())
            });
        }

        // A client cannot close its connection to an address that the host has lost. Like a conntrack entry, the flow then times out.
        let addresses: String = self.cluster.labs.iter().map(|lab| lab.sh("ip -oneline address")).collect();
        let is_at_lost_address = |flow: &Flow| {
            flow.host.is_some_and(|host| !addresses.contains(&format!(" {}/", host.ip().to_canonical())))
        };

        eventually("the gateway forgets all connections", || {
            let mut flows = self.flows();
            flows.retain(|flow| flow.state != "half-closed" || !is_at_lost_address(flow));
            flows.retain(|flow| flow.protocol == "tcp" && flow.remote.is_some() && flow.state != "closed");
            ensure!(flows.is_empty(), "{} remain, such as {:?}", flows.len(), flows[0]);
            Ok(())
        });
    }
}

/// Whether each daemon has descriptors to pass on at SIGTERM, and is able to. A daemon may have none while a container is stopped.
fn must_store(scenario: &Scenario) -> bool {
    let stops_container = scenario.events().any(|event| matches!(event, Event::Container(..)));
    scenario.has_descriptor_store && !stops_container && std::env::var_os(PROGRAMS).is_none()
}

fn start_daemon(scenario: &Scenario, node: usize, host: Host) -> Lab {
    outside::own_configuration(&host);
    outside::set_name_servers(&host, &[SERVER[0]]);
    // The host must not give up on silent peers before the test does.
    host.sh("echo 10 >/proc/sys/net/ipv4/tcp_syn_retries");
    if scenario.has_firewall {
        load_rules(&host, FIREWALL);
    }

    if std::env::var_os(PROGRAMS).is_some() {
        copy_previous_programs(&host);
        replace_programs(&host, Version::Previous);
    }
    host.sh(&format!("mkdir {DATA_DIR}; mount -t tmpfs -o size=16m,mode=700 none {DATA_DIR}"));
    if scenario.mode == Mode::Rootless {
        rootless::run_daemons_as_user(&host);
        host.sh(&format!("chown lab: {DATA_DIR}"));
    }

    let mut arguments = scenario.mode.arguments().to_vec();
    arguments.push(if scenario.is_proxy_forced { "--gateway=sockets" } else { "--gateway=auto" });
    let mut lab = if scenario.nodes() == 2 {
        cluster::daemon(host, node, &arguments)
    } else {
        Lab::with(host, &arguments)
    };
    if scenario.has_descriptor_store {
        lab.restart_with_descriptor_store();
    }
    lab
}
