//! An address lease that a node is about to release must not prevent that node's containers from joining a network.
//!
//! A node releases leases in the background, and the leader handles proposals in any order. These tests pause the leader, so that
//! it receives a release and a lease request at the same time. The sleeps only make that more likely. The request must succeed
//! without them too.

use std::thread::{scope, sleep};
use std::time::Duration;

use serde_json::json;
use vswitch_tests::docker::call_plugin;
use vswitch_tests::wait::wait_until;
use vswitch_tests::{Cluster, Lab};

/// Time for a proposal to reach the leader's socket.
const HEAD_START: Duration = Duration::from_millis(150);

/// Number of rounds. Only about one in four hits the order that matters, in which the request is rejected just before the
/// release.
const ROUNDS: usize = 12;

fn leader_and_follower(cluster: &Cluster) -> (&Lab, &Lab) {
    cluster.wait_until_settled();
    let leader = cluster.leader(0);
    (&cluster.labs[leader], &cluster.labs[1 - leader])
}

#[test]
fn a_request_that_overtakes_a_release_is_granted() {
    let cluster = Cluster::with(2, &["--docker-plugin"]);
    cluster.join_all();
    the_end_of_a_wire(&cluster);
    an_address_that_docker_asks_for(&cluster);
}

fn the_end_of_a_wire(cluster: &Cluster) {
    let (leader, host) = leader_and_follower(cluster);
    host.ok(&["network", "create", "-d", "overlay", "--wire", "wire"]);
    for container in ["far", "a"] {
        host.run_idle(container, &["--net=wire"]);
    }
    host.run_idle("b", &[]);
    for (old, new) in [("a", "b"), ("b", "a")].into_iter().cycle().take(ROUNDS) {
        let is_connected = |container| host.inspect(container).network_settings.networks.contains_key("wire");
        leader.pause();
        scope(|scope| {
            scope.spawn(|| host.ok(&["network", "disconnect", "wire", old]));
            wait_until("the old end is gone from its host", || is_connected(old), |is| !is);
            scope.spawn(|| host.ok(&["network", "connect", "wire", new]));
            sleep(HEAD_START);
            leader.resume();
        });
        assert!(is_connected(new));
    }
}

fn an_address_that_docker_asks_for(cluster: &Cluster) {
    let (leader, host) = leader_and_follower(cluster);
    host.ok(&["network", "create", "-d", "overlay", "--subnet=10.5.0.0/24", "blue"]);
    let create = json!({
        "NetworkID": "7".repeat(64), "IPv6Data": [],
        "Options": {"com.docker.network.generic": {"vswitch.network": "blue"}},
        "IPv4Data": [{"AddressSpace": "vswitch", "Pool": "10.5.0.0/24", "Gateway": "10.5.0.1/24"}],
    });
    assert_eq!(call_plugin(host, "/NetworkDriver.CreateNetwork", &create.to_string()), json!({}));
    let address = json!({"PoolID": "cluster/blue/10.5.0.0/24", "Address": "10.5.0.9"});
    let request = |mac: &str| {
        let mut body = address.clone();
        body["Options"] = json!({"com.docker.network.endpoint.macaddress": mac});
        let answer = call_plugin(host, "/IpamDriver.RequestAddress", &body.to_string());
        assert_eq!(answer, json!({"Address": "10.5.0.9/24"}), "for {mac}");
    };
    request("02:42:00:00:00:01");
    leader.pause();
    assert_eq!(call_plugin(host, "/IpamDriver.ReleaseAddress", &address.to_string()), json!({}));
    scope(|scope| {
        scope.spawn(|| request("02:42:00:00:00:02"));
        sleep(HEAD_START);
        leader.resume();
    });
}
