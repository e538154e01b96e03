//! A lost VXLAN path counts as blocked only while the peer is running, and containers depend on the path.

use crate::cluster::Cluster;
use crate::node::id;
use crate::scenario::Client::Quiet;
use crate::scenario::Machine;
use crate::scenario::Site::{Home, Learner, Server};
use crate::underlay::Port;
use crate::{client, scenario};

fn idle_pair(other: Machine) -> Cluster {
    let mut cluster = scenario(&[client(Server, Quiet), other], &[]).build();
    assert_never_blocked(&mut cluster, 100);
    cluster
}

fn run(cluster: &mut Cluster, seconds: u32) {
    (0..seconds).for_each(|_| cluster.run_second());
}

fn assert_never_blocked(cluster: &mut Cluster, seconds: u32) {
    for second in 0..seconds {
        cluster.run_second();
        assert_eq!(cluster.nodes[0].daemon.table.blocked_vxlan_paths(), [], "second {second}");
    }
}

#[test]
fn both_ends_of_an_idle_path_notice_a_block_and_its_end() {
    for delay in [0, 7, 14, 21, 28] {
        let mut cluster = idle_pair(client(Server, Quiet));
        run(&mut cluster, delay);
        cluster.underlay.blocked.extend([(0, 1, Port::Vxlan)]);
        run(&mut cluster, 45);
        for _ in 0..300 {
            cluster.run_second();
            assert_eq!(cluster.nodes[0].daemon.table.blocked_vxlan_paths(), [id(1)]);
            assert_eq!(cluster.nodes[1].daemon.table.blocked_vxlan_paths(), [id(0)]);
        }

        cluster.underlay.blocked.clear();
        run(&mut cluster, 10);
        assert_never_blocked(&mut cluster, 60);
    }
}

#[test]
fn a_peer_that_sleeps_and_wakes_is_never_blocked() {
    let mut cluster = idle_pair(client(Server, Quiet));
    for seconds in 60..95 {
        for (is_awake, seconds) in [(false, seconds), (true, 70)] {
            cluster.underlay.hosts[1].is_up = is_awake;
            cluster.nodes[1].is_running = is_awake;
            assert_never_blocked(&mut cluster, seconds);
        }
    }
}

#[test]
fn a_block_survives_a_restart_and_ends_when_the_peer_sleeps() {
    let mut cluster = idle_pair(client(Server, Quiet));
    cluster.underlay.blocked.extend([(0, 1, Port::Vxlan)]);
    run(&mut cluster, 45);
    cluster.restart(0);
    run(&mut cluster, 10);
    assert_eq!(cluster.nodes[0].daemon.table.blocked_vxlan_paths(), [id(1)]);

    cluster.underlay.hosts[1].is_up = false;
    run(&mut cluster, 60);
    assert_never_blocked(&mut cluster, 60);
}

#[test]
fn a_peer_without_echoes_or_without_vxlan_is_never_blocked() {
    for other in [Machine { lacks_echoes: true, ..client(Server, Quiet) }, client(Home, Quiet)] {
        let mut cluster = idle_pair(other);
        cluster.underlay.blocked.extend([(0, 1, Port::Vxlan)]);
        assert_never_blocked(&mut cluster, 200);
    }
}

#[test]
fn a_peer_that_has_closed_its_vxlan_port_is_not_blocked_until_it_opens_the_port_again() {
    let mut cluster = idle_pair(client(Server, Quiet));
    cluster.nodes[1].lacks_vxlan = true;
    assert_never_blocked(&mut cluster, 200);

    cluster.nodes[1].lacks_vxlan = false;
    cluster.underlay.blocked.extend([(0, 1, Port::Vxlan)]);
    run(&mut cluster, 45);
    assert_eq!(cluster.nodes[0].daemon.table.blocked_vxlan_paths(), [id(1)]);
}

#[test]
fn a_node_without_unencrypted_containers_reports_no_block() {
    let mut cluster = idle_pair(client(Learner, Quiet));
    cluster.underlay.blocked.extend([(0, 1, Port::Vxlan)]);
    run(&mut cluster, 200);
    assert_eq!(cluster.nodes[1].daemon.table.blocked_vxlan_paths(), []);
}
