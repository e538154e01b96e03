//! An overlay network between three joined hosts, from the user's point of view.

use vswitch_proto::api::{FdbEntry, FdbKind};
use vswitch_tests::Cluster;
use vswitch_tests::cluster::address;

#[test]
fn containers_on_three_hosts_are_in_one_network() {
    let cluster = Cluster::joined(3);
    let [one, two, three] = &cluster.labs[..] else { panic!("there are three") };
    let id = one.ok(&["network", "create", "-d", "overlay", "multi-host-network"]);
    one.run_idle("c1", &["--net=multi-host-network"]);
    two.run_idle("c2", &["--net=multi-host-network"]);
    three.run_idle("c3", &["--net=multi-host-network"]);
    for (host, container) in ["c1", "c2", "c3"].into_iter().enumerate() {
        for name in ["c1", "c2", "c3", "c1.multi-host-network"] {
            cluster.wait_for_name(host, container, name);
            cluster.labs[host].assert_reaches(container, name);
        }
    }
    // Each host shows the same network, with the containers of all hosts.
    for lab in &cluster.labs {
        let network = lab.inspect_network("multi-host-network");
        assert_eq!((network.id.as_str(), network.scope.as_str()), (id.trim_end(), "global"));
        let mut rows: Vec<_> =
            network.containers.values().map(|c| (c.name.as_str(), c.ipv4_address.as_str())).collect();
        rows.sort_unstable();
        assert_eq!(rows, [("c1", "10.0.0.2/24"), ("c2", "10.0.0.3/24"), ("c3", "10.0.0.4/24")]);
        let table =
            lab.ok(&["network", "ls", "--filter", "driver=overlay", "--format", "{{.Name}} {{.Scope}}"]);
        assert_eq!(table, "multi-host-network global\n");
    }
    // The underlay has an MTU of 1500 bytes, of which the tunnel needs 50.
    assert_eq!(one.exec_ok("c1", &["cat", "/sys/class/net/eth0/mtu"]), "1450\n");
    // The locations of containers are configured, not learned.
    let entries: Vec<FdbEntry> = one.http("GET", "/v1/fdb?network=multi-host-network", "").parsed();
    let places: Vec<_> = entries.iter().map(|e| (e.kind, e.vtep.map(|v| v.to_string()))).collect();
    let far = |index: usize| (FdbKind::Endpoint, Some(address(index).to_string()));
    assert_eq!(places, [(FdbKind::Endpoint, None), far(1), far(2)]);
    let error = two.fails(&["network", "rm", "multi-host-network"], 4);
    assert!(error.contains("c1 on node host0") && error.contains("c3 on node host2"), "{error}");
    cluster.wait_until_equal();
}
