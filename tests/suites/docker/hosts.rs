//! Two hosts with a Docker engine each, and a shared network.

use std::net::{IpAddr, Ipv4Addr};

use vswitch_tests::Cluster;
use vswitch_tests::name_server::NameServer;
use vswitch_tests::outside::{own_configuration, set_name_servers};

use super::*;

/// Starts one engine per machine of a cluster. Keep the cluster alive: it owns the bridge.
pub fn engines(arguments: &[&str], count: usize) -> (Vec<Docker>, Cluster) {
    engines_and_others(arguments, count, 0)
}

/// Starts `count` engines, and `others` additional machines without an engine, which the returned cluster
/// owns.
fn engines_and_others(arguments: &[&str], count: usize, others: usize) -> (Vec<Docker>, Cluster) {
    let mut cluster = Cluster::with(count + others, &[&["--docker-plugin"], arguments].concat());
    cluster.join_all();
    let labs: Vec<_> = cluster.labs.drain(..count).collect();
    (labs.into_iter().map(Docker::beside).collect(), cluster)
}

/// Gives the hosts a DNS server with an empty zone. Without a response, Docker's resolver would wait for seconds.
pub fn serve_names(hosts: &[Docker], cluster: &Cluster) -> NameServer {
    let server = IpAddr::V4(Ipv4Addr::new(10, 8, 0, 254));
    cluster.fabric().sh(&format!("ip address add {server}/24 dev bridge0"));
    for host in hosts {
        own_configuration(host);
        set_name_servers(host, &[server]);
    }
    NameServer::start_within(&cluster.fabric().path("/proc/1/ns/net"), server)
}

/// Runs a test scenario on the hosts, and then removes what it left on them and in the cluster.
fn tell_hosts(hosts: &mut [Docker], story: impl FnOnce(&mut [Docker])) {
    tell(&mut *hosts, story);
    hosts.iter().for_each(Docker::clears);
    eventually("only the predefined networks are left", || {
        let pruned = hosts[0].ctl(&["network", "prune", "--force"]);
        let left = hosts[0].ok(&["network", "ls", "--format={{.Name}}"]);
        ensure!(left.lines().count() == 3, "there are {left}; {pruned:?}");
        Ok(())
    });
}

/// The command that creates the shared network on each host.
pub const CREATE: [&str; 9] = [
    "network",
    "create",
    "-d",
    "vswitch",
    "--ipam-driver=vswitch",
    "--opt=vswitch.network=blue",
    "--ipam-opt=vswitch.network=blue",
    "--subnet=10.0.0.0/24",
    "blue",
];

#[test]
fn two_hosts_have_one_network() {
    let (mut hosts, cluster) = engines(&["--docker-grace-s=2"], 2);
    let _names = serve_names(&hosts, &cluster);
    tell_hosts(&mut hosts, containers_on_two_hosts_find_each_other_by_name);
    tell_hosts(&mut hosts, containers_on_two_hosts_have_a_wire);
    tell_hosts(&mut hosts, containers_on_two_hosts_outlive_a_daemon_and_an_engine_that_are_killed);
    tell_hosts(&mut hosts, the_first_host_says_what_a_shared_network_is_like);
}

#[test]
fn two_hosts_have_names_and_compose_files_in_common() {
    let (mut hosts, cluster) = engines(&[], 2);
    let _names = serve_names(&hosts, &cluster);
    tell_hosts(&mut hosts, names::a_container_finds_names_of_each_of_its_networks);
    tell_hosts(&mut hosts, options::compose_files_of_two_hosts_have_one_network);
    tell_hosts(&mut hosts, labs::a_lab_with_an_image_on_another_host);
}

#[test]
fn two_hosts_have_an_encrypted_network() {
    let (mut hosts, _cluster) = engines(&[], 2);
    let (name, create) = CREATE.split_last().unwrap();
    let encrypted = [create, &["--opt=encrypted", name]].concat();
    tell_hosts(&mut hosts, |hosts| {
        let [one, two] = &*hosts else { panic!("there are two") };
        one.does(&encrypted);
        two.does(&CREATE);
        one.starts("c1", &["--net=blue"]);
        two.starts("c2", &["--net=blue"]);
        one.wait_for_ping("c1", "10.0.0.3");
        assert_says(&two.within("c2", &["ifconfig", "eth0"]), &["MTU:1418"]);
    });
    tell_hosts(&mut hosts, |hosts| {
        hosts[0].does(&CREATE);
        assert_says(&hosts[1].refuses(&encrypted), &["was created without encrypted"]);
    });
}

fn containers_on_two_hosts_find_each_other_by_name(hosts: &mut [Docker]) {
    let [one, two] = &*hosts else { panic!("there are two") };
    one.does(&CREATE);
    two.does(&CREATE);
    one.starts("c1", &["--net=blue"]);
    two.starts("c2", &["--net=blue", "--network-alias=second"]);
    let addresses = [one.members("blue"), two.members("blue")].concat();
    assert!(
        addresses[0].starts_with("c1 10.0.0.2/24") && addresses[1].starts_with("c2 10.0.0.3/24"),
        "{addresses:?}"
    );
    one.assert_pings("c1", "10.0.0.3");
    one.wait_for_ping("c1", "c2");
    two.wait_for_ping("c2", "c1");
    one.assert_pings("c1", "second");
    one.assert_pings("c1", "c2.blue");
    assert!(one.within("c1", &["ifconfig", "eth0"]).contains("MTU:1450"), "a tunnel needs 50 bytes");
    // The gateway is the resolver, and can also be queried directly.
    assert_says(&one.within("c1", &["nslookup", "c2", "10.0.0.1"]), &["10.0.0.3"]);
    let unknown = one.docker(&["exec", "c1", "ping", "-c", "1", "c9"]);
    assert!(unknown.stderr.contains("bad address"), "{unknown:?}");
    let shown = two.inspect_network("blue");
    let mut names: Vec<&str> = shown.containers.values().map(|c| c.name.as_str()).collect();
    names.sort_unstable();
    assert_eq!(names, ["c1", "c2"]);

    // Containers in another network are not affected.
    one.does(&["network", "create", "-d", "vswitch", "red"]);
    one.starts("r1", &["--net=red"]);
    let by_name = one.docker(&["exec", "r1", "ping", "-c", "1", "c2"]);
    assert!(by_name.stderr.contains("bad address"), "{by_name:?}");
    one.assert_pings_in_vain("r1", "10.0.0.3");

    // A container that moves to another host keeps its address, but has another MAC address.
    two.does(&["rm", "-f", "c2"]);
    one.starts_when_free("c2", &["--net=blue", "--ip=10.0.0.3"]);
    one.wait_for_ping("c1", "10.0.0.3");
    one.wait_for_ping("c1", "c2");
    assert_says(
        &two.refuses(&["run", "--rm", "--net=blue", "--ip=10.0.0.3", "busybox", "true"]),
        &["10.0.0.3 is already in use"],
    );
    for host in [one, two] {
        host.removes_containers();
        host.wait_until_nothing_is_left();
    }
    one.does(&["network", "rm", "blue"]);
    wait_until(
        "no lease is left",
        || one.inspect_network("blue").containers,
        std::collections::BTreeMap::is_empty,
    );
    // The Docker engine of the other host still has the network.
    eventually("it is refused, and the message names the engine", || {
        let refused = one.ctl(&["network", "rm", "blue"]);
        ensure!(refused.code != 0, "{refused:?}");
        ensure!(refused.stderr.contains("is used by the Docker network blue on node host1: "), "{refused:?}");
        Ok(())
    });
    one.ok(&["network", "prune", "--force"]);
    two.starts("c3", &["--net=blue"]);
    two.does(&["rm", "-f", "c3"]);
    two.does(&["network", "rm", "blue"]);
    one.ok_again(&["network", "rm", "blue"]);
}

fn containers_on_two_hosts_have_a_wire(hosts: &mut [Docker]) {
    let [one, two] = hosts else { panic!("there are two") };
    let name = "--opt=vswitch.network=r1-r2";
    let create = ["network", "create", "-d", "vswitch", "--ipam-driver=null", name, "r1-r2"];
    let refused = one.refuses(&create);
    assert_says(
        &refused,
        &["first create it with vswitchctl network create -d overlay --ipam-driver null r1-r2"],
    );
    one.ok(&["network", "create", "-d", "overlay", "--wire", "r1-r2"]);
    for (host, container, address) in [(&*one, "r1", "10.9.0.1/24"), (&*two, "r2", "10.9.0.2/24")] {
        host.does(&create);
        host.starts(container, &["--net=r1-r2", "--cap-add=NET_ADMIN", "--restart=always"]);
        host.within(container, &["ip", "addr", "add", address, "dev", "eth0"]);
    }
    one.wait_for_ping("r1", "10.9.0.2");
    let refused = two.refuses(&["run", "--rm", "--net=r1-r2", "busybox", "true"]);
    assert_says(&refused, &["r1-r2 is a wire, and both of its ends are in use"]);
    two.does(&["restart", "--time=0", "r2"]);
    two.within("r2", &["ip", "addr", "add", "10.9.0.2/24", "dev", "eth0"]);
    one.wait_for_ping("r1", "10.9.0.2");
    let before = two.started("r2");
    two.kill9_engine();
    two.start_engine();
    two.wait_for_restart("r2", &before);
    two.within("r2", &["ip", "addr", "add", "10.9.0.2/24", "dev", "eth0"]);
    one.wait_for_ping("r1", "10.9.0.2");
    for host in [&*one, &*two] {
        host.removes_all("r1-r2");
    }
    one.ok_again(&["network", "rm", "r1-r2"]);
}

fn the_first_host_says_what_a_shared_network_is_like(hosts: &mut [Docker]) {
    let [one, two] = &*hosts else { panic!("there are two") };
    let shared = ["--ipam-driver=vswitch", "--opt=vswitch.network=blue", "--ipam-opt=vswitch.network=blue"];
    for (option, part) in [
        ("--opt=colour=red", "unknown driver option"),
        ("--opt=com.docker.network.driver.mtu=7", "mtu"),
        ("--ipam-opt=vswitch.colour=red", "vswitch.colour"),
    ] {
        let create = [&["network", "create", "-d", "vswitch"], &shared[..], &[option, "blue"]].concat();
        assert_says(&one.refuses(&create), &[part]);
        let left = one.ctl(&["network", "inspect", "blue"]);
        assert!(left.code != 0, "{option} leaves {left:?}");
    }
    let asked = [
        "--subnet=10.5.0.0/24",
        "--gateway=10.5.0.254",
        "--ip-range=10.5.0.128/28",
        "--aux-address=router=10.5.0.129",
        "--ipv6",
        "--subnet=fd05::/64",
        "--opt=com.docker.network.driver.mtu=1300",
    ];
    one.does(&[&["network", "create", "-d", "vswitch"], &shared[..], &asked, &["blue"]].concat());
    // Names resolve to addresses of both families.
    let without_ipv6 = [&["network", "create", "-d", "vswitch"], &shared[..], &["blue"]].concat();
    assert_says(&two.refuses(&without_ipv6), &["add --ipv6 --subnet fd05::/64"]);
    let ipv6 = ["--ipv6", "--subnet=fd05::/64"];
    two.does(&[&["network", "create", "-d", "vswitch"], &shared[..], &ipv6, &["blue"]].concat());
    one.starts("c1", &["--net=blue"]);
    two.starts("c2", &["--net=blue"]);
    let members = [one.members("blue"), two.members("blue")].concat();
    assert!(members[0].starts_with("c1 10.5.0.128/24"), "{members:?}");
    assert!(members[1].starts_with("c2 10.5.0.130/24"), "{members:?}");
    for (host, container) in [(one, "c1"), (two, "c2")] {
        host.assert_pings(container, "10.5.0.254");
        assert!(host.within(container, &["ifconfig", "eth0"]).contains("MTU:1300"));
        assert!(host.within(container, &["ip", "route"]).contains("default via 10.5.0.254"));
    }
    let told = "{{range .NetworkSettings.Networks}}{{.GlobalIPv6Address}} {{.IPv6Gateway}}{{end}}";
    for (host, container) in [(one, "c1"), (two, "c2")] {
        let told = host.says(told, container);
        assert!(told.starts_with("fd05::") && told.trim_end().ends_with(" fd05::1"), "{container}: {told}");
    }
    one.wait_for_ping("c1", "10.5.0.130");
    one.wait_for_ping("c1", "c2");
    two.wait_for_ping("c2", "c1");
    for host in [one, two] {
        host.removes_all("blue");
    }
    one_that_is_internal(one, two);
}

fn one_that_is_internal(one: &Docker, two: &Docker) {
    let shared = ["--ipam-driver=vswitch", "--opt=vswitch.network=inner", "--ipam-opt=vswitch.network=inner"];
    let first = ["network", "create", "-d", "vswitch", "--internal", "--subnet=10.7.0.0/24"];
    one.does(&[&first[..], &shared[..], &["inner"]].concat());
    two.does(&[&["network", "create", "-d", "vswitch"], &shared[..], &["inner"]].concat());
    for (host, container) in [(one, "i1"), (two, "i2")] {
        // Without a default route, DNS queries do not pass through the gateway, so set it as the DNS server.
        host.starts(container, &["--net=inner", "--dns=10.7.0.1"]);
        let routes = host.within(container, &["ip", "route"]);
        assert!(!routes.contains("default"), "{routes}");
    }
    two.wait_for_ping("i2", "i1");
    for host in [one, two] {
        host.removes_all("inner");
    }
}

#[test]
fn a_shared_network_says_what_it_needs() {
    let (hosts, _fabric) = engines(&[], 1);
    let docker = &hosts[0];
    let mtu = "--opt=com.docker.network.driver.mtu=1300";
    docker.ok(&["network", "create", "-d", "overlay", "--subnet=10.5.0.0/24", mtu, "blue"]);
    let (network, ipam) = ("--opt=vswitch.network=blue", "--ipam-opt=vswitch.network=blue");
    for (options, part) in [
        (&[network][..], "add --ipam-driver vswitch"),
        (&[network, "--ipam-driver=vswitch"], "use --subnet 10.5.0.0/24"),
        (&["--ipam-driver=vswitch", ipam], "add -o vswitch.network=blue"),
        (&[network, "--ipam-driver=vswitch", ipam, "--subnet=10.6.0.0/24"], "has the subnet 10.5.0.0/24"),
        (&[network, "--ipam-driver=vswitch", ipam, "--ipv6"], "has no IPv6 subnet"),
        (
            &[network, "--ipam-driver=vswitch", ipam, "--opt=com.docker.network.driver.mtu=1400"],
            "was created without com.docker.network.driver.mtu=1400",
        ),
    ] {
        let create = [&["network", "create", "-d", "vswitch"], options, &["blue"]].concat();
        assert_says(&docker.refuses(&create), &[part]);
    }
    assert_eq!(docker.does(&["network", "ls", "-q", "--filter=driver=vswitch"]), "");
    let create = ["network", "create", "-d", "vswitch", "--ipam-driver=vswitch", network, ipam];
    docker.does(&[&create[..], &["--subnet=10.5.0.0/24", "blue"]].concat());
    docker.ok(&["network", "prune", "--force"]);
    docker.starts("c1", &["--net=blue"]);
    docker.run_idle("lab", &["--net=blue"]);
    assert!(docker.within("c1", &["ifconfig", "eth0"]).contains("MTU:1300"));
    docker.wait_for_ping("c1", "lab");
    docker.wait_until_reaches("lab", "c1");
    options::containers_that_pause_and_stop_come_back(docker, "blue", "10.5.0.99");
}

#[test]
fn replicas_that_start_without_a_quorum_may_have_the_same_name() {
    let readme = include_str!("../../../README.md");
    let file = readme.split_once("```yaml\n").and_then(|(_, rest)| rest.split_once("```")).unwrap().0;
    let file = file.replace("image: nginx", "image: busybox, command: sleep 100000");
    let (mut hosts, _cluster) = engines(&[], 2);
    let [one, two] = &mut hosts[..] else { panic!("there are two") };
    for host in [&*one, &*two] {
        options::composes(host, &file);
    }
    let network = two.does(&["network", "ls", "-q", "--filter=driver=vswitch"]);
    two.starts("twin", &["--net", &network]);
    one.wait_for_spares(1);
    two.kill9();
    options::compose(one, "up -d --force-recreate -t 0");
    let network = one.does(&["network", "ls", "-q", "--filter=driver=vswitch"]);
    one.starts("twin", &["--net", &network]);
    two.start();
    let doctor = || one.ctl(&["doctor"]).stdout;
    let report = wait_until("doctor reports unrelated containers", doctor, |report| {
        report.contains("twin started without a quorum")
    });
    assert!(!report.contains("web"), "{report}");
    one.does(&["rm", "-f", "twin"]);
    wait_until("doctor has no finding", doctor, |report| !report.contains("quorum"));
}

#[test]
fn without_a_quorum_what_runs_goes_on() {
    // Two of four voters are not a majority.
    let (mut hosts, mut cluster) = engines_and_others(&["--docker-grace-s=2"], 2, 2);
    for host in &hosts {
        host.does(&CREATE);
    }
    hosts[0].starts("c1", &["--net=blue"]);
    hosts[1].starts("c2", &["--net=blue"]);
    hosts[0].wait_for_ping("c1", "c2");
    hosts[1].wait_for_ping("c2", "c1");
    hosts[0].starts("c3", &["--net=blue"]);
    hosts[1].wait_for_ping("c2", "c3");
    hosts[0].wait_for_spares(1);
    for other in &mut cluster.labs {
        other.kill9();
    }
    let message = eventually("the loss of the quorum is noticed", || {
        let output = hosts[0].docker(&["run", "--rm", "--net=blue", "--ip=10.0.0.99", "busybox", "true"]);
        ensure!(output.code != 0, "it ran: {output:?}");
        Ok(output.stderr)
    });
    assert!(message.contains("quorum") || message.contains("the cluster did not respond"), "{message}");
    // Running containers still communicate, through the tunnel and by name.
    hosts[0].assert_pings("c1", "10.0.0.3");
    hosts[0].assert_pings("c1", "c2");
    hosts[1].assert_pings("c2", "c1");
    // Containers restart with their addresses, and new ones get spare addresses.
    hosts[0].does(&["restart", "-t0", "c1"]);
    assert_eq!(hosts[0].says("{{.NetworkSettings.Networks.blue.IPAddress}}", "c1").trim(), "10.0.0.2");
    // Docker does not say which container is starting. As on a bridge, the first one gets the lowest address.
    for order in [["c1", "c3"], ["c3", "c1"]] {
        ["c1", "c3"].iter().for_each(|name| _ = hosts[0].does(&["stop", "-t0", name]));
        order.iter().for_each(|name| _ = hosts[0].does(&["start", name]));
        assert_eq!(
            hosts[0].says("{{.NetworkSettings.Networks.blue.IPAddress}}", order[0]).trim(),
            "10.0.0.2"
        );
    }
    let wait_for_swap = |host: &Docker, from: &str| {
        for (name, reply) in [("c1", "from 10.0.0.4:"), ("c3", "from 10.0.0.2:")] {
            let ping = || host.docker(&["exec", from, "ping", "-c1", "-W1", name]);
            wait_until("the name has its new address", ping, |output| output.stdout.contains(reply));
        }
    };
    hosts[0].starts("new", &["--net=blue"]);
    wait_for_swap(&hosts[0], "new");
    hosts[0].assert_pings("new", "c1");
    hosts[0].does(&["network", "create", "-d", "vswitch", "local"]);
    hosts[0].starts("l1", &["--net=local"]);
    hosts[0].starts("l2", &["--net=local"]);
    hosts[0].assert_pings("l1", "l2");
    hosts[0].assert_pings("c1", "10.0.0.1");
    // A restart does not restore the quorum.
    hosts[0].kill9();
    hosts[0].start();
    hosts[0].starts("l3", &["--net=local"]);
    hosts[0].wait_for_ping("l3", "l1");
    hosts[0].does(&["run", "--rm", "--net=blue", "busybox", "ping", "-c1", "-W30", "new"]);
    hosts[0].does(&["rm", "-f", "l1", "l2", "l3"]);
    hosts[0].does(&["network", "rm", "local"]);
    for other in &mut cluster.labs {
        other.start();
    }
    hosts[0].wait_for_ping("c1", "c2");
    hosts[1].wait_for_ping("c2", "new");
    wait_for_swap(&hosts[1], "c2");
    let output = || hosts[0].docker(&["run", "--rm", "--net=blue", "--ip=10.0.0.99", "busybox", "true"]);
    wait_until("containers get any address again", output, |output| output.code == 0);
    drop(hosts);
    drop(cluster);
}

fn containers_on_two_hosts_outlive_a_daemon_and_an_engine_that_are_killed(hosts: &mut [Docker]) {
    for host in &*hosts {
        host.does(&CREATE);
    }
    hosts[0].starts("c1", &["--net=blue"]);
    hosts[1].starts("c2", &["--net=blue", "--restart=always"]);
    let before = hosts[1].started("c2");
    hosts[0].wait_for_ping("c1", "c2");
    // Address leases take effect again only once the cluster has a leader.
    hosts[0].kill9();
    hosts[0].start();
    hosts[0].wait_for_ping("c1", "10.0.0.3");
    hosts[0].wait_for_ping("c1", "c2");
    hosts[1].wait_for_ping("c2", "10.0.0.2");
    hosts[1].wait_for_ping("c2", "c1");
    hosts[1].kill9_engine();
    hosts[1].start_engine();
    hosts[1].wait_for_restart("c2", &before);
    hosts[1].wait_for_ping("c2", "c1");
    hosts[0].wait_for_ping("c1", "c2");
    for host in &*hosts {
        host.removes_all("blue");
    }
}
