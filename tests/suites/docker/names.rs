//! Name resolution across hosts, when Docker's resolver has several servers to query.

use super::*;

/// Creates a shared network on this host, under a local name.
fn share(docker: &Docker, network: &str, subnet: &str, name: &str) {
    docker.does(&[
        "network",
        "create",
        "--driver=vswitch",
        "--ipam-driver=vswitch",
        &format!("--opt=vswitch.network={network}"),
        &format!("--ipam-opt=vswitch.network={network}"),
        &format!("--subnet={subnet}"),
        name,
    ]);
}

pub fn a_container_finds_names_of_each_of_its_networks(hosts: &mut [Docker]) {
    let [one, two] = &*hosts else { panic!("there are two") };
    for (docker, red) in [(one, "front"), (two, "red")] {
        share(docker, "blue", "10.0.0.0/24", "blue");
        share(docker, "red", "10.1.0.0/24", red);
    }
    two.starts("b1", &["--net=blue"]);
    two.starts("r1", &["--net=red"]);
    one.starts("both", &["--net=blue", "--dns=10.0.0.1", "--dns=10.1.0.1"]);
    one.does(&["network", "connect", "front", "both"]);
    one.wait_for_ping("both", "b1");
    // The first server does not know this name.
    one.wait_for_ping("both", "r1");
    for name in ["b1.blue", "r1.red"] {
        one.assert_pings("both", name);
    }
    two.starts("b2.example", &["--net=blue"]);
    one.wait_for_ping("both", "b2.example");
    // The qualified name uses this host's local name of the network.
    one.wait_for_ping("both", "r1.front");
    two.starts("r2", &["--net=red"]);
    for (docker, container, name) in
        [(two, "r2", "b1"), (two, "r2", "r1.front"), (one, "both", "nosuch"), (one, "both", "nosuch.blue")]
    {
        let unknown = docker.docker(&["exec", container, "ping", "-c", "1", name]);
        assert!(unknown.stderr.contains("bad address"), "{unknown:?}");
    }
}
