//! A passing fault leaves no trace. `switch/state/tests/peers` checks the same rules in simulated time, with their deadlines.
//!
//! The tests look at traffic and DNS before they run `cluster health` or `doctor`, whose probes could repair a wrong verdict.

mod homes;
mod laptops;
mod random;
mod site;

use vswitch_tests::cluster::address;
use vswitch_tests::nat::Router;
use vswitch_tests::wait::wait_until;

use crate::encryption::filter_input;
use crate::home_routers::wait_for_traffic;
use site::Network::{Plain, Secret};
use site::{STATEFUL, Site};

fn with_firewalled_learner() -> Site {
    let mut site = Site::new(0);
    let host = site.cluster.plug(1);
    filter_input(&host, STATEFUL);
    site.join(host);
    site
}

#[test]
fn turning_a_firewall_off_and_on_stops_no_traffic() {
    let site = with_firewalled_learner();
    let sockets = [0, 1].map(|host| site.run_replica(host, Secret));
    wait_for_traffic(&sockets, "the start");

    filter_input(site.lab(1), "");
    site.wait_for_address(1, "10.8.0.2:7946", &sockets);
    filter_input(site.lab(1), STATEFUL);
    site.wait_for_address(1, "behind NAT", &sockets);

    site.transfer(0, 1, Secret);
    site.wait_for_no_trace();
}

#[test]
fn opening_only_the_tcp_port_stops_no_traffic() {
    let mut site = with_firewalled_learner();
    let sockets = [0, 1].map(|host| site.run_replica(host, Secret));
    wait_for_traffic(&sockets, "the start");

    filter_input(site.lab(1), &format!("tcp dport 7946 accept; {STATEFUL}"));
    site.wait_for_address(1, "10.8.0.2:7946", &sockets);
    site::assert_flowing(&sockets);

    for host in [0, 1] {
        site.restart(host);
        wait_for_traffic(&sockets, "a restart");
        site.transfer(host, 1 - host, Secret);
    }
}

#[test]
fn a_replica_leaves_dns_only_while_frames_do_not_reach_it() {
    let mut site = Site::new(2);
    for network in [Plain, Secret] {
        wait_for_traffic(&[1, 2].map(|host| site.run_replica(host, network)), "the start");
    }
    let expect = |site: &Site, plain: &[usize], secret: &[usize]| {
        site.wait_for_replicas(1, Plain, plain);
        site.wait_for_replicas(1, Secret, secret);
    };

    site.cluster.set_cable(2, false);
    expect(&site, &[1], &[1]);
    site.restart(1);
    site.cluster.set_cable(2, true);
    expect(&site, &[1, 2], &[1, 2]);

    filter_input(site.lab(2), "udp dport 7946 drop;");
    expect(&site, &[1, 2], &[1]);
    filter_input(site.lab(2), "udp dport 4789 drop;");
    expect(&site, &[1], &[1, 2]);
    for command in [&["cluster", "health"][..], &["doctor"]] {
        let warning =
            "clients avoid the replicas on host2, because VXLAN packets (UDP port 4789) get no reply";
        wait_until(warning, || site.lab(0).ctl(command).stdout, |shown| shown.contains(warning));
    }

    filter_input(site.lab(2), "");
    expect(&site, &[1, 2], &[1, 2]);
    site.wait_for_no_trace();
}

#[test]
fn a_learner_that_has_moved_is_ordinary_again_after_a_fault() {
    let site = Site::new(1);
    site.lab(1).sh("ip -4 address flush dev u0; ip address add 10.8.0.51/24 dev u0");
    site.wait_for_address(1, "10.8.0.51:7946", &[]);
    let sockets = [0, 1].map(|host| site.run_replica(host, Secret));
    wait_for_traffic(&sockets, "the move");

    filter_input(site.lab(1), "tcp dport 7946 drop;");
    site.wait_for_address(1, "behind NAT", &sockets);
    filter_input(site.lab(1), "");
    site.wait_for_address(1, "10.8.0.51:7946", &sockets);

    wait_for_traffic(&[0, 1].map(|host| site.run_replica(host, Plain)), "the fault");
    site.lab(0).ok_again(&["cluster", "promote", "host1"]);
}

#[test]
fn homes_use_another_learner_while_all_relays_are_down() {
    let mut site = Site::new(3);
    let routers = [1, 2].map(|number| Router::new(&site.cluster, 10 + usize::from(number), number, "random"));
    for router in &routers {
        site.join(router.add_host(10));
    }
    let sockets = [4, 5].map(|host| site.run_replica(host, Secret));
    wait_for_traffic(&sockets, "the start");
    site.wait_for_no_trace();

    for lab in &mut site.cluster.labs[..3] {
        lab.kill9();
    }
    wait_for_traffic(&sockets, "the loss of the relays");
    site.transfer(4, 5, Secret);
}

#[test]
fn a_replica_behind_a_relay_gets_clients() {
    let site = Site::new(3);
    let sockets = [1, 2, 3].map(|host| site.run_replica(host, Secret));
    wait_for_traffic(&sockets, "the start");

    filter_input(site.lab(1), &format!("ip saddr {} drop;", address(2)));
    filter_input(site.lab(2), &format!("ip saddr {} drop;", address(1)));
    wait_for_traffic(&sockets, "the cut");
    site.cluster.set_cable(3, false);
    site.wait_for_replicas(1, Secret, &[1, 2]);

    wait_until(
        "the relay is shown",
        || site.lab(1).ctl(&["node", "ls"]).stdout,
        |table| table.contains("10.8.0.3:7946 (via host0)"),
    );
    assert_eq!(site.shown_address(1, 2), "10.8.0.3:7946");
    site.wait_for_replicas(1, Secret, &[1, 2]);
}
