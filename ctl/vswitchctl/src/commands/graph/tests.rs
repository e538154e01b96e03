use super::*;

/// The topology of two hosts. `web` spans both hosts, and their `bridge` networks have the same ID.
const TOPOLOGY: &str = r#"{
    "networks": [
        {"id": "ID2", "name": "web", "encrypted": false, "driver": "overlay", "subnets": ["10.0.0.0/24"], "remotes": ["198.51.100.7"]},
        {"id": "ID3", "name": "unused", "encrypted": false, "driver": "overlay", "subnets": []}
    ],
    "hosts": [
        {"name": "h1", "vtep": "192.0.2.1", "unlisted": 0,
         "networks": [{"id": "ID1", "name": "bridge", "encrypted": false, "driver": "bridge", "subnets": ["172.17.0.0/16"]}],
         "containers": [
            {"name": "c10", "is_host": false, "interfaces": [{"network": "ID1", "name": "eth0", "ipv4": "172.17.0.2", "ipv6": null}]},
            {"name": "c9", "is_host": false, "interfaces": [
                {"network": "ID2", "name": "eth0", "ipv4": "10.0.0.2", "ipv6": "fd00::2"},
                {"network": "ID9", "name": "eth1", "ipv4": null, "ipv6": null}]},
            {"name": "side", "is_host": false, "network_of": "c9", "interfaces": []},
            {"name": "h1", "is_host": true, "interfaces": []}]},
        {"name": "h2", "vtep": "192.0.2.2", "unlisted": 7, "problem": "it is slow",
         "networks": [{"id": "ID1", "name": "bridge", "encrypted": false, "driver": "bridge", "subnets": ["172.17.0.0/16"]}],
         "containers": [{"name": "c", "is_host": false, "interfaces": [{"network": "ID2", "name": "", "ipv4": "10.0.0.3", "ipv6": null}]}]}
    ]
}"#;

fn topology() -> Topology {
    let ids =
        (1..10).fold(TOPOLOGY.to_owned(), |text, n| text.replace(&format!("ID{n}"), &format!("{n:064x}")));
    serde_json::from_str(&ids).unwrap()
}

#[test]
fn a_cluster_becomes_a_diagram() {
    let diagram = diagram(&topology());
    let names: Vec<&str> = diagram.networks.iter().map(|network| network.name.as_str()).collect();
    assert_eq!(names, ["unused", "web", "bridge"], "the bridge of h2 has no containers");
    assert_eq!(diagram.networks[1].detail, "10.0.0.0/24 overlay");
    let [first, second, remote] = &diagram.hosts[..] else { panic!("{diagram:?}") };
    let nodes: Vec<(&str, Vec<usize>)> =
        first.nodes.iter().map(|n| (n.name.as_str(), n.edges.iter().map(|e| e.network).collect())).collect();
    assert_eq!(nodes, [("c9", vec![1]), ("c10", vec![2]), ("the host itself", vec![]), ("side", vec![])]);
    assert_eq!(first.nodes[0].edges[0].label, "10.0.0.2");
    assert_eq!(first.nodes[0].edges[0].detail, "eth0 10.0.0.2 fd00::2");
    assert_eq!(first.nodes[3].detail, "network of c9");
    assert_eq!(first.networks, [2, 0]);
    assert_eq!(second.problem, "incomplete: it is slow; 7 more containers");
    assert_eq!((remote.name.as_str(), &remote.networks[..]), ("198.51.100.7", &[1][..]));
}

#[test]
fn published_ports_are_short() {
    let port = |ip: &str, public: u16, private: u16, protocol: &str| ListedPort {
        ip: Some(ip.into()),
        private_port: private,
        public_port: Some(public),
        protocol: protocol.into(),
    };
    let exposed = ListedPort { private_port: 9, protocol: "tcp".into(), ..ListedPort::default() };
    let ports = [
        port("0.0.0.0", 8080, 80, "tcp"),
        port("::", 8080, 80, "tcp"),
        exposed,
        port("127.0.0.1", 53, 53, "udp"),
        port("fd00::1", 22, 22, "tcp"),
        port("0.0.0.0", 7001, 1, "tcp"),
        port("0.0.0.0", 7000, 0, "tcp"),
        port("0.0.0.0", 7002, 2, "tcp"),
        port("0.0.0.0", 65535, 65535, "tcp"),
    ];
    let shown = ["7000-7002→0-2", "8080→80", "65535→65535", "[fd00::1]:22→22", "127.0.0.1:53→53/udp"];
    assert_eq!(published(&ports), shown);
}
