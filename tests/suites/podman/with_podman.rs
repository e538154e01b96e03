//! Containers run by a real Podman: version 4 through CNI, and version 5 through netavark.

use std::fs;
use std::net::TcpStream;

use anyhow::ensure;
use vswitch_tests::cni::Pod;
use vswitch_tests::ctl::assert_says;
use vswitch_tests::docker::Docker;
use vswitch_tests::frr;
use vswitch_tests::impairment::{assert_impairs, assert_partitions};
use vswitch_tests::lan::netns;
use vswitch_tests::netns::inside;
use vswitch_tests::node_settings;
use vswitch_tests::pages::{Page, Step};
use vswitch_tests::podman::{Podman, ROOTLESS};
use vswitch_tests::process::Output;
use vswitch_tests::process::Process;
use vswitch_tests::rootless::User;
use vswitch_tests::wait::{eventually, wait_until};
use vswitch_tests::{Cluster, Host, cluster};

use crate::docker::with_docker::cluster_ports::{ADDRESS_SERVER, client_addresses};

/// Fetches a web server's page, and retries until the server responds.
fn fetch(host: &Host, command: &[&str], url: &str) -> String {
    let page = || host.run(&[command, &["timeout", "5", "busybox", "wget", "-qO-", url]].concat());
    wait_until(&format!("{url} answers"), page, |page| page.code == 0).stdout.trim_end().into()
}

fn containers_are_connected(mut podman: Podman) {
    podman.creates_network("blue", "10.5.0.0/24");
    podman.serves("web", &["--network=blue:alias=front", "-p", "8080:80"]);
    podman.run_idle("lab", &["--net=blue"]);
    let from_lab = ["/mnt/vswitchctl", "exec", "lab"];
    for name in ["web", "front", "web.blue"] {
        assert_eq!(fetch(&podman, &from_lab, &format!("http://{name}/")), "web");
    }
    assert!(podman.within("web", &["ping", "-c", "1", "lab"]).contains(" 0% packet loss"));
    assert_eq!(fetch(&podman, &[], "http://127.0.0.1:8080/"), "web");
    wait_until("nothing differs", || podman.ctl(&["verify"]), |verified| verified.code == 0);
    let row = "--format={{.Names}} {{.Owner}} {{.Networks}}";
    assert_eq!(podman.ok(&["ps", "--filter=name=web", row]), "web podman blue\n");
    let address = podman.address("lab", "blue");
    let ping = |options: &[&str]| podman.within("web", &[&["ping"], options, &[address.as_str()]].concat());
    assert_impairs(&podman, "web:eth0", &ping);
    let reaches = || podman.podman(&["exec", "web", "ping", "-c1", "-W1", &address]).code == 0;
    assert_partitions(&podman, "web:eth0", "lab", &reaches, &|| {
        podman.does(&["stop", "-t0", "web"]);
        podman.does(&["start", "web"]);
    });

    // Podman owns the container, so vswitchctl refuses to remove, disconnect or stop it.
    for (command, remedy) in [
        (&["rm", "-f", "web"][..], "podman rm -f web"),
        (&["network", "disconnect", "-f", "blue", "web"], "podman network disconnect blue web"),
        (&["stop", "web"], "use podman"),
    ] {
        let refused = podman.ctl(command);
        assert!(refused.code != 0 && refused.stderr.contains(remedy), "{command:?}: {refused:?}");
    }
    assert_eq!(fetch(&podman, &[], "http://127.0.0.1:8080/"), "web");

    // Addresses can be chosen.
    let chosen = ["--network=blue", "--ip=10.5.0.77", "--mac-address=02:00:00:00:00:77"];
    podman.serves("chosen", &chosen);
    assert_eq!(podman.address("chosen", "blue"), "10.5.0.77");
    let links = podman.within("chosen", &["ip", "addr", "show", "eth0"]);
    assert!(links.contains("02:00:00:00:00:77") && links.contains("10.5.0.77/24"), "{links}");

    // A port that is taken is refused, and the earlier container keeps it.
    let taken = podman.run_container(&["--rm", "--network=blue", "-p", "8080:80"], "true");
    assert_ne!(taken.code, 0, "{taken:?}");
    assert_eq!(fetch(&podman, &[], "http://127.0.0.1:8080/"), "web");

    // The published ports still work after the daemon is killed, and after the container restarts.
    podman.kill9();
    podman.start();
    assert_eq!(fetch(&podman, &[], "http://127.0.0.1:8080/"), "web");
    podman.does(&["restart", "-t", "0", "web"]);
    assert_eq!(fetch(&podman, &[], "http://127.0.0.1:8080/"), "web");
    assert_eq!(fetch(&podman, &from_lab, "http://web/"), "web");

    // A container that exits while the daemon is down is removed when the daemon starts.
    podman.kill9();
    podman.does(&["rm", "-f", "-t", "0", "chosen"]);
    podman.start();
    podman.wait_until_gone("chosen");
    podman.does(&["rm", "-f", "-t", "0", "web"]);
    assert_eq!(podman.ok(&["ps", "-a", "--format={{.Names}}"]), "lab\n");
    podman.sh("! busybox wget -qO- http://127.0.0.1:8080/ 2>/dev/null");
}

#[test]
fn podman_4_connects_containers_by_cni() {
    let Some(podman) = Podman::with_cni() else { return };
    containers_are_connected(podman);
}

#[test]
fn podman_5_connects_containers_by_netavark() {
    let Some(podman) = Podman::with_netavark() else { return };
    containers_are_connected(podman);
}

#[test]
fn a_network_reload_keeps_addresses_and_ports() {
    let Some(podman) = Podman::with_netavark() else { return };
    podman.does(&[
        "network",
        "create",
        "-d",
        "vswitch",
        "--subnet=10.9.0.0/24",
        "--ipv6",
        "--subnet=fd09::/64",
        "n",
    ]);
    podman.serves("fixed", &["--network=n", "--ip=10.9.0.9", "--ip6=fd09::9", "-p", "8080:80"]);
    podman.serves("plain", &["--network=n"]);
    let assigned = podman.address("plain", "n");

    for _ in 0..2 {
        podman.does(&["network", "reload", "--all"]);

        assert_says(&podman.within("fixed", &["ip", "address"]), &["10.9.0.9/24", "fd09::9/64"]);
        assert_eq!(podman.address("plain", "n"), assigned);
        assert_eq!(fetch(&podman, &[], "http://127.0.0.1:8080/"), "fixed");
        assert_eq!(podman.within("plain", &["wget", "-qO-", "http://10.9.0.9/"]), "fixed");
    }
}

#[test]
fn an_ipv6_subnet_enables_ipv6() {
    let Some(podman) = Podman::with_netavark() else { return };
    podman.does(&["network", "create", "-d", "vswitch", "--subnet=fd09::/64", "n"]);
    podman.serves("web", &["--network=n"]);
    assert_says(&podman.within("web", &["ip", "address"]), &["fd09::2/64"]);
}

#[test]
fn networks_come_and_go_while_a_container_runs() {
    let Some(podman) = Podman::with_netavark() else { return };
    podman.creates_network("blue", "10.5.0.0/24");
    podman.creates_network("green", "10.6.0.0/24");
    podman.serves("web", &["--network=blue"]);
    podman.run_idle("lab", &["--net=green"]);
    podman.does(&["network", "connect", "green", "web"]);
    assert_eq!(fetch(&podman, &["/mnt/vswitchctl", "exec", "lab"], "http://web/"), "web");
    podman.does(&["network", "disconnect", "green", "web"]);
    podman.assert_cannot_reach("lab", "10.6.0.3");
    assert!(podman.within("web", &["ip", "addr"]).contains("10.5.0.2/24"));
    // After the first network and its DNS server are disconnected, the second network's DNS server takes over.
    podman.does(&["network", "connect", "green", "web"]);
    podman.does(&["network", "disconnect", "blue", "web"]);
    assert!(podman.within("web", &["ping", "-c", "1", "lab"]).contains(" 0% packet loss"));
    podman.does(&["rm", "-f", "-t", "0", "web"]);
    // A network that was pruned while it had no containers is recreated for the next container.
    podman.ok(&["network", "prune", "-f"]);
    podman.serves("web", &["--network=blue"]);
    assert_eq!(podman.inspect_network("blue").ipam.config[0].subnet, "10.5.0.0/24");
    podman.does(&["rm", "-f", "-t", "0", "web"]);
    // The network belongs to the daemon and may have other users, so it must also be removed with vswitchctl.
    podman.does(&["network", "rm", "blue"]);
    podman.ok(&["network", "rm", "blue"]);
    podmans_own_network_keeps_the_default_route(&podman);
}

fn podmans_own_network_keeps_the_default_route(podman: &Podman) {
    podman.does(&["network", "create", "--disable-dns", "--subnet=10.7.0.0/24", "-o", "metric=600", "first"]);
    podman.serves("web", &["--network=first"]);
    podman.does(&["network", "connect", "green", "web"]);
    assert_says(&podman.within("web", &["ip", "route", "get", "192.0.2.1"]), &["via 10.7.0.1 dev eth0"]);
    podman.does(&["network", "disconnect", "first", "web"]);
    assert_says(&podman.within("web", &["ip", "route", "get", "192.0.2.1"]), &["via 10.6.0.1 dev eth1"]);
    podman.does(&["rm", "-f", "-t", "0", "web"]);
}

#[test]
fn an_encrypted_network_is_never_replaced_by_a_clear_one() {
    let Some(podman) = Podman::with_netavark() else { return };
    podman.ok(&["network", "create", "-d", "overlay", "-o", "encrypted", "blue"]);
    podman.does(&["network", "create", "-d", "vswitch", "-o", "vswitch.network=blue", "blue"]);
    let run = || podman.run_container(&["--rm", "--network=blue"], "ip link show eth0");
    assert_says(&run().stdout, &["mtu 1418"]);
    podman.ok(&["network", "rm", "blue"]);
    podman.ok(&["network", "create", "-d", "overlay", "blue"]);
    assert_says(&run().stderr, &["was created without encrypted"]);
}

#[test]
fn routes_of_a_network_reach_its_containers() {
    let Some(mut podman) = Podman::with_netavark() else { return };
    let route = "--route=192.0.2.0/24,10.5.0.7,50";
    podman.does(&["network", "create", "-d", "vswitch", "--subnet=10.5.0.0/24", route, "blue"]);
    podman.serves("web", &["--network=blue"]);
    let has_route = |podman: &Podman| {
        let routes = podman.within("web", &["ip", "route"]);
        ensure!(routes.contains("192.0.2.0/24 via 10.5.0.7 dev eth0  metric 50"), "{routes}");
        Ok(())
    };
    has_route(&podman).unwrap();
    // A recreated interface gets the route again.
    podman.kill9();
    let pid = podman.does(&["inspect", "--format={{.State.Pid}}", "web"]);
    podman.sh(&format!("nsenter --net=/proc/{pid}/ns/net ip link del eth0"));
    podman.start();
    eventually("the route is back", || has_route(&podman));
}

#[test]
fn networks_of_podman_say_what_is_wrong() {
    let Some(mut podman) = Podman::with_netavark() else { return };
    podman.ok(&["network", "create", "--subnet=10.5.0.0/24", "blue"]);
    let refused = |podman: &Podman, options: &[&str]| {
        let output = podman.podman(&[&["network", "create", "-d", "vswitch"], options].concat());
        assert_ne!(output.code, 0, "{output:?}");
        output.stderr
    };
    assert_says(
        &refused(&podman, &["--subnet=10.9.0.0/24", "blue"]),
        &["vswitch network blue has 10.5.0.0/24"],
    );
    assert_says(
        &refused(&podman, &["-o", "vswitch.egress=off", "blue"]),
        &["vswitch network blue was created without vswitch.egress=off"],
    );
    assert!(refused(&podman, &["--interface-name=br7", "blue"]).contains("--interface-name"));
    assert_says(&refused(&podman, &["-o", "vswitch.driver=macvlan", "red"]), &["macvlan"]);
    assert_says(&refused(&podman, &["--ipam-driver=dhcp", "red"]), &["--ipam-driver"]);
    for ipam in ["host-local", "none"] {
        podman.does(&["network", "create", "-d", "vswitch", "--ipam-driver", ipam, &format!("with-{ipam}")]);
    }
    assert_eq!(podman.inspect_network("with-host-local").ipam.config.len(), 1);
    // A name may look like the start of another network's ID. A shorter one could also match an ID of Podman's, which it refuses.
    let prefix = &podman.inspect_network("blue").id[..8];
    podman.creates_network(prefix, "10.77.0.0/24");
    assert_eq!(podman.inspect_network(prefix).name, prefix);
    // An existing vswitch network is used as it is.
    let created = [
        "network",
        "create",
        "-d",
        "vswitch",
        "--opt=vswitch.network=blue",
        "--opt=vswitch.driver=bridge",
        "mine",
    ];
    podman.does(&created);
    assert!(podman.does(&["network", "inspect", "mine"]).contains("10.5.0.0/24"));
    // Repeating a command reuses the network that it created the first time.
    let whole =
        ["--subnet=10.6.0.0/24", "--ip-range=10.6.0.128/25", "-o", "mtu=1400", "-o", "vswitch.egress=off"];
    for name in ["green", "again"] {
        let options = [&["network", "create", "-d", "vswitch"], &whole[..]].concat();
        podman.does(
            &[&options[..], &["-o", "vswitch.network=g", "-o", "vswitch.driver=bridge", name]].concat(),
        );
    }
    podman.kill9();
    assert_says(&refused(&podman, &["other"]), &["start vswitchd"]);
}

#[test]
fn containers_of_all_kinds_and_hosts_reach_each_other_by_name() {
    let mut cluster = Cluster::with(3, &["--docker-plugin"]);
    cluster.join_all();
    let [first, second, third] =
        std::mem::take(&mut cluster.labs).try_into().unwrap_or_else(|_| panic!("there are three"));
    first.ok(&["network", "create", "-d", "overlay", "--subnet=10.5.0.0/24", "blue"]);
    for lab in [&second, &third] {
        wait_until("the network is known", || lab.ctl(&["network", "inspect", "blue"]).code, |now| *now == 0);
    }
    let podman = Podman::beside(first, !Podman::supports_cni());
    podman.creates_network("blue", "10.5.0.0/24");
    podman.serves("podman", &["--network=blue"]);
    let docker = Docker::beside(second);
    let (network, addresses) = ("--opt=vswitch.network=blue", "--ipam-opt=vswitch.network=blue");
    docker.does(&["network", "create", "-d", "vswitch", "--ipam-driver=vswitch", network, addresses, "blue"]);
    docker.starts("docker", &["--net=blue"]);
    let pod = Pod::new(&third, "pod").with("name", "blue".into()).with("driver", "overlay".into());
    pod.does(&third, "ADD");
    third.run_idle("lab", &["--net=blue"]);
    for name in ["podman", "docker", "pod"] {
        third.wait_until_reaches("lab", name);
    }
    for name in ["docker", "pod", "lab"] {
        let output = || podman.podman(&["exec", "podman", "ping", "-c", "1", "-W", "1", name]);
        wait_until(&format!("{name} is reached by podman"), output, |output| output.code == 0);
    }
    for name in ["podman", "pod", "lab"] {
        docker.wait_for_ping("docker", name);
    }
}

#[test]
fn a_network_option_publishes_ports_on_all_nodes() {
    let Some(host) = Host::with_newer_podman() else { return };
    let mut cluster = Cluster::unjoined(1);
    cluster.connect(1, &host);
    cluster.labs.push(cluster::daemon(host, 1, &[]));
    cluster.join_all();
    let podman = Podman::beside(cluster.labs.remove(1), true);
    let (other, url) = (&cluster.labs[0], "http://10.8.0.1:8080/");
    podman.does(&["network", "create", "-d", "vswitch", "-o", "vswitch.network=blue", "blue"]);
    podman.creates_network("x", "10.6.0.0/24");
    podman.does(&["network", "create", "--disable-dns", "-o", "metric=1", "theirs"]);
    let published = "--network=blue:vswitch.publish=8080:80 53:53/udp";
    podman.serves("web", &["--network=x", published, "-p", "9090:80"]);
    assert_eq!(fetch(other, &[], url), "web");
    podman.does(&["restart", "-t", "0", "web"]);
    assert_eq!([url, "http://10.8.0.2:9090/"].map(|url| fetch(other, &[], url)), ["web", "web"]);
    for (flags, reason) in [
        (&[published][..], "is published by container web"),
        (&["--network=x:vswitch.publish=8081:80"], "needs an overlay network"),
        (&["--network=blue:vswitch.publish=published=8081,target=80"], "semicolon"),
        (&["--network=blue:vswitch.publish=8081:80", "-p", "8081:80"], "keep it only in vswitch.publish"),
    ] {
        assert_says(&podman.run_container(flags, "true").stderr, &[reason]);
        assert_eq!(podman.names(), ["web"]);
    }
    podman.does(&["network", "disconnect", "blue", "web"]);
    podman.serves("next", &["--network=theirs", published]);
    assert_eq!([url, "http://10.8.0.2:9090/"].map(|url| fetch(other, &[], url)), ["next", "web"]);
    podman.serves("far", &["--network=blue:vswitch.publish=published=8082;target=80;node=host0"]);
    assert_eq!(fetch(other, &[], "http://10.8.0.1:8082/"), "far");
    assert_eq!(podman.sh("ss -Hltn sport 8082"), "");
    podman.does(&["rm", "-f", "-t", "0", "web", "next", "far"]);
    wait_until("the port is closed", || other.sh("ss -Hltn sport 8080"), String::is_empty);

    cluster.fabric().sh("ip address add 10.8.0.254/24 dev bridge0");
    podman.run_container(&["-d", published], ADDRESS_SERVER).succeeded("the server starts");
    wait_until(
        "the server sees the client",
        || client_addresses(&cluster),
        |seen| *seen == ["10.8.0.254"; 2],
    );
}

/// Podman 6 cannot bind a port that has any socket, even in TIME-WAIT.
#[test]
fn a_stopped_container_leaves_no_sockets_on_its_ports() {
    let Some(podman) = Podman::with_netavark() else { return };
    let cluster = Cluster::without_daemons();
    cluster.connect(0, &podman);
    let client = cluster.plug(1);
    podman.creates_network("blue", "10.5.0.0/24");
    podman.serves("web", &["--network=blue", "-p", "8080:80", "-p", "127.0.0.1:8081:80"]);
    for command in ["restart", "stop"] {
        let clients: [(&Host, _); 3] =
            [(&podman, "127.0.0.1:8080"), (&podman, "127.0.0.1:8081"), (&client, "10.8.0.1:8080")];
        let _open = clients.map(|(host, address)| {
            assert_eq!(fetch(host, &[], &format!("http://{address}/")), "web");
            inside(&netns(host), || TcpStream::connect(address)).unwrap()
        });
        podman.does(&[command, "-t", "0", "web"]);
    }
    assert_eq!(podman.sh("ss -Htan sport 8080 or sport 8081"), "");
}

/// Two pods, of which one has a web server.
const PODS: &str = r#"
apiVersion: v1
kind: Pod
metadata: { name: one }
spec:
  terminationGracePeriodSeconds: 0
  containers:
    - name: web
      image: localhost/busybox:latest
      imagePullPolicy: Never
      command: [sh, -c, "mkdir -p /www; echo one >/www/index.html; exec httpd -f -p 80 -h /www"]
      ports: [{ containerPort: 80, hostPort: 8080 }]
---
apiVersion: v1
kind: Pod
metadata: { name: two }
spec:
  terminationGracePeriodSeconds: 0
  containers:
    - { name: client, image: "localhost/busybox:latest", imagePullPolicy: Never, command: [sleep, "100000"] }
"#;

#[test]
fn pods_of_a_kubernetes_file_reach_each_other() {
    let Some(podman) = Podman::with_netavark() else { return };
    podman.creates_network("blue", "10.5.0.0/24");
    podman.sh("tar -C /tmp/image -cf /tmp/image.tar .");
    podman.does(&["import", "/tmp/image.tar", "busybox:latest"]);
    fs::write(podman.path("/tmp/pods.yaml"), PODS).unwrap();
    podman.does(&["kube", "play", "--network=blue", "/tmp/pods.yaml"]);
    assert_eq!(fetch(&podman, &[], "http://127.0.0.1:8080/"), "one");
    assert_eq!(podman.within("two-client", &["wget", "-qO-", "http://one/"]), "one");
    podman.does(&["kube", "down", "/tmp/pods.yaml"]);
    assert_eq!(podman.ok(&["ps", "-aq"]), "");
    labs_with_routers(&podman);
    nodes_have_their_settings(&podman);
}

/// Settings with which `podman` finds the containers of [`Podman::podman`] without its flags.
const STORAGE: &str = r#"
printf '[storage]\ndriver = "vfs"\nrunroot = "/run/podman"\ngraphroot = "/tmp/podman"\n' >/tmp/storage.conf
echo 'unqualified-search-registries = ["docker.io"]' >/tmp/registries.conf
"#;

/// Imports the images for the labs. The router image contains Debian's FRR, and the other image contains busybox.
fn import_images(podman: &Podman) {
    frr::write_image(&podman.path("/tmp/frr.tar"));
    let start = format!("--change=CMD [\"{}\"]", frr::START);
    podman.does(&["import", &start, "/tmp/frr.tar", "quay.io/frrouting/frr:10.5.1"]);
    let tools = "docker.io/wbitt/network-multitool:3.22.2";
    podman.does(&["import", "--change=CMD sh", "/tmp/image.tar", tools]);
}

/// A lab with a router whose BGP peer shares the network namespace of a container outside the lab. It is modeled on
/// `bgp-cplane-dev-v4/topo.yaml` in cilium/cilium, where that container is a Kubernetes node.
const PEERS: &str = r#"
name: peers
topology:
  nodes:
    # A simple router
    router:
      kind: linux
      image: quay.io/frrouting/frr:10.5.1
      cmd: bash
      exec:
      - ip addr add 10.0.1.1/24 dev net0
      - touch /etc/frr/vtysh.conf /etc/frr/frr.conf
      - sed -i -e 's/bgpd=no/bgpd=yes/g' /etc/frr/daemons
      - /usr/lib/frr/frrinit.sh start
      - >-
        vtysh -c 'conf t'
        -c 'router bgp 65000'
        -c '  no bgp ebgp-requires-policy'
        -c '  bgp router-id 10.0.0.1'
        -c '  neighbor SERVERS peer-group'
        -c '  neighbor SERVERS remote-as external'
        -c '  neighbor 10.0.1.2 peer-group SERVERS'
    server:
      kind: linux
      image: wbitt/network-multitool:3.22.2
      network-mode: container:outside
      exec:
      - ip addr add 10.0.1.2/24 dev net0
  links:
  - endpoints: ["router:net0", "server:net0"]
"#;

/// FRR configuration of the router's BGP peer.
const NEIGHBOR: &str = "
router bgp 65001
 bgp router-id 10.0.0.2
 no bgp ebgp-requires-policy
 no bgp network import-check
 neighbor 10.0.1.1 remote-as external
 neighbor 10.0.1.1 timers connect 1
 address-family ipv4 unicast
  network 10.100.0.0/16
";

/// The configuration of the routers in frr.clab.yml.
const RING: &str = "
interface eth1
 ip ospf network point-to-point
interface eth2
 ip ospf network point-to-point
router ospf
 network 10.0.0.0/16 area 0
";

/// Writes four labs: the router from docs/labs.md, a ring of routers, containerlab's example with its configurations, and `PEERS`.
fn write_labs(podman: &Podman) {
    const DAEMONS: &str = "ospfd=yes\nvtysh_enable=yes\n";
    let write = |path: &str, content: &str| {
        let file = podman.path(format!("/tmp/{path}"));
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(file, content).unwrap();
    };
    for step in Page::read(include_str!("../../../docs/labs.md")).steps {
        if let Step::Write { path, content, .. } = step
            && path == "router.clab.yml"
        {
            write(&path, &content);
        }
    }
    write("frr.clab.yml", include_str!("frr.clab.yml"));
    write("frr/frr.conf", RING);
    write("frr/daemons", DAEMONS);
    write("frr01.clab.yml", include_str!("frr01.clab.yml"));
    write("peers.clab.yml", PEERS);
    write("outside/daemons", "bgpd=yes\nvtysh_enable=yes\n");
    write("outside/frr.conf", NEIGHBOR);
    for (router, [eth1, eth2]) in [(1, ["1.1", "2.1"]), (2, ["1.2", "3.1"]), (3, ["2.2", "3.2"])] {
        let link = |name: &str, address: &str| {
            format!(
                "interface {name}\n ip address 192.168.{address}/24\n ip ospf network point-to-point\n \
                 ip ospf hello-interval 1\n ip ospf dead-interval 600\n"
            )
        };
        let links = [link("eth1", eth1), link("eth2", eth2)].concat();
        let config = format!(
            "{links}interface eth3\n ip address 192.168.1{router}.1/24\n\
             router ospf\n passive-interface eth3\n network 192.168.0.0/16 area 0\n"
        );
        write(&format!("router{router}/daemons"), DAEMONS);
        write(&format!("router{router}/frr.conf"), &config);
    }
}

/// Runs `vswitchctl lab` with the same Podman settings as [`Podman::podman`].
fn run_lab(podman: &Podman, args: &[&str]) -> Output {
    let settings = [
        "env",
        "CONTAINERS_CONF=/tmp/containers.conf",
        "CONTAINERS_STORAGE_CONF=/tmp/storage.conf",
        "CONTAINERS_REGISTRIES_CONF=/tmp/registries.conf",
        "PODMAN_IGNORE_CGROUPSV1_WARNING=1",
    ];
    podman.run(&[&settings[..], &["/mnt/vswitchctl", "lab"], args].concat())
}

fn labs_with_routers(podman: &Podman) {
    podman.sh(STORAGE);
    import_images(podman);
    write_labs(podman);
    // The management network can be a vswitch network.
    podman.does(&["network", "create", "-d", "vswitch", "--subnet=172.20.20.0/24", "clab"]);
    let lab = |args: &[&str]| {
        let output = run_lab(podman, args);
        assert_eq!((output.code, output.stderr.as_str()), (0, ""), "{args:?}: {output:?}");
        output.stdout
    };
    assert_says(&lab(&["up", "--runtime=podman", "/tmp/router.clab.yml"]), &[" running "]);
    lab(&["down", "/tmp/router.clab.yml"]);
    lab(&["up", "--runtime=podman", "/tmp/frr.clab.yml"]);
    let up = ["up", "--runtime=podman", "/tmp/frr01.clab.yml"];
    let table = lab(&up);
    assert_eq!(table.lines().filter(|line| line.contains(" running ")).count(), 6, "{table}");
    assert_eq!(lab(&up), table, "there is nothing to do");
    assert_says(
        &lab(&["exec", "--name=frr01", "PC1", "ip", "route"]),
        &["10.10.10.0/24 via 192.168.11.1 dev eth1"],
    );
    routers_find_ways(podman);
    for file in ["/tmp/frr01.clab.yml", "/tmp/frr.clab.yml"] {
        lab(&["down", file]);
    }

    let files = ["daemons", "frr.conf"].map(|file| format!("--volume=/tmp/outside/{file}:/etc/frr/{file}"));
    let run = ["run", "-d", "--name=outside", "--privileged", "--network=none", &files[0], &files[1]];
    podman.does(&[&run[..], &["quay.io/frrouting/frr:10.5.1"]].concat());
    lab(&["up", "--runtime=podman", "/tmp/peers.clab.yml"]);
    let goes_there = |way: &Output| way.stdout.contains("via 10.0.1.2 dev net0 ");
    let way = ["ip", "route", "get", "10.100.0.1"];
    wait_for(podman, "a route is learned", ["peers", "router"], &way, &goes_there);
    lab(&["down", "/tmp/peers.clab.yml"]);
    podman.does(&["rm", "-f", "-t", "0", "outside"]);
    assert_eq!((podman.does(&["ps", "-aq"]).as_str(), podman.ok(&["ps", "-aq"]).as_str()), ("", ""));
}

/// Waits until the output of a command in a lab node satisfies `is_so`. It avoids `vswitchctl lab exec`, which would start four
/// programs per attempt.
fn wait_for(podman: &Podman, what: &str, node: [&str; 2], command: &[&str], is_so: &dyn Fn(&Output) -> bool) {
    let container = format!("clab-{}-{}", node[0], node[1]);
    let pid: u64 = podman.does(&["inspect", "--format={{.State.Pid}}", &container]).parse().unwrap();
    wait_until(what, || podman.run_beside(pid, command), is_so);
}

fn routers_find_ways(podman: &Podman) {
    let answers = |ping: &Output| ping.code == 0;
    let ping = ["ping", "-c", "1", "-W", "1", "192.168.13.2"];
    wait_for(podman, "PC1 reaches PC3", ["frr01", "PC1"], &ping, &answers);
    let neighbors = ["vtysh", "-c", "show ip ospf neighbor"];
    let are_two = |shown: &Output| shown.stdout.matches(" Full/").count() == 2;
    wait_for(podman, "r1 has two neighbours", ["frr", "r1"], &neighbors, &are_two);
    let reaches_r3_by = |interface: &str| {
        let goes_there = |way: &Output| way.stdout.contains(&format!("dev {interface} "));
        let way = ["ip", "route", "get", "10.0.0.3"];
        wait_for(podman, &format!("the way to r3 is {interface}"), ["frr", "r1"], &way, &goes_there);
        let ping = ["ping", "-c", "1", "-W", "1", "-I", "10.0.0.1", "10.0.0.3"];
        wait_for(podman, "r3 answers", ["frr", "r1"], &ping, &answers);
    };
    reaches_r3_by("eth2");
    podman.ok(&["link", "down", "clab-frr-r1:frr-r1.eth2"]);
    reaches_r3_by("eth1");
}

/// A lab with one node that joins the routers' management network and publishes a port.
const WEB: &str = "
name: web
topology:
  nodes:
    web:
      image: 'busybox:latest'
      image-pull-policy: Never
      cmd: httpd -f -p 80 -h /etc
      mgmt-ipv4: 172.20.20.80
      ports: ['8080:80']
";

fn nodes_have_their_settings(podman: &Podman) {
    node_settings::check(podman, "podman", &|args| run_lab(podman, args), &|args| podman.does(args));
    fs::write(podman.path("/tmp/web.clab.yml"), WEB).unwrap();
    let up = run_lab(podman, &["up", "--runtime=podman", "/tmp/web.clab.yml"]);
    assert_eq!(up.code, 0, "{up:?}");
    assert_says(&up.stdout, &[" 172.20.20.80 "]);
    assert_eq!(fetch(podman, &[], "http://127.0.0.1:8080/hostname"), "web");
    assert_eq!(run_lab(podman, &["down", "--name=web"]).code, 0);
}

/// Builds the command line for the user's `podman` with these arguments.
fn podman<'a>(args: &[&'a str]) -> Vec<&'a str> {
    let settings = ["env", "CONTAINERS_CONF=/tmp/containers.conf", "PODMAN_IGNORE_CGROUPSV1_WARNING=1"];
    [&settings[..], &["podman", "--storage-driver=vfs"], args].concat()
}

fn a_rootless_network_reload_keeps_a_fixed_address(user: &User<'_>) {
    user.does(&podman(&["network", "create", "-d", "vswitch", "--subnet=10.9.0.0/24", "n"]));
    let run = "run -d --name=fixed --network=n --ip=10.9.0.9 --rootfs /tmp/own/image sleep 1000";
    user.does(&podman(&run.split(' ').collect::<Vec<_>>()));

    user.does(&podman(&["network", "reload", "--all"]));
    assert_says(&user.does(&podman(&["exec", "fixed", "ip", "address"])), &["10.9.0.9/24"]);

    user.does(&podman(&["rm", "-f", "-t", "0", "fixed"]));
    user.does(&podman(&["network", "rm", "n"]));
    user.ok(&["network", "rm", "n"]);
}

#[test]
fn an_ordinary_users_podman_has_a_daemon_of_that_user() {
    let Some(host) = Host::with_newer_podman() else { return };
    Podman::prepares(&host, true);
    let user = User::new(&host);
    host.sh(ROOTLESS);
    user.does(&["cp", "-r", "/tmp/image", "/tmp/own/image"]);
    // Podman's namespaces can be entered from its user namespace.
    let daemon = start_in_podman(&user);
    user.does(&podman(&["network", "create", "-d", "vswitch", "blue"]));
    let server = "echo web >/tmp/index.html; exec httpd -f -p 80 -h /tmp";
    let run = [
        "run",
        "-d",
        "--name=web",
        "--network=blue",
        "-p",
        "8080:80",
        "--rootfs",
        "/tmp/own/image",
        "sh",
        "-c",
    ];
    user.does(&podman(&[&run[..], &[server]].concat()));
    user.ok(&["run", "-d", "--name=lab", "--net=blue", "sleep", "100000"]);
    for (from, url) in [
        (&["timeout", "5"][..], "http://127.0.0.1:8080/"),
        (&["timeout", "5", "/mnt/vswitchctl", "exec", "lab"], "http://web/"),
    ] {
        eventually(&format!("{url} answers"), || {
            let output = user.run(&[from, &["busybox", "wget", "-qO-", url]].concat());
            ensure!(output.stdout == "web\n", "{output:?}: {}", daemon.output());
            Ok(())
        });
    }
    // Only the container that vswitchd runs is known to have no power over the fabric.
    assert_eq!(user.ok(&["port", "ls", "--format={{.container}} {{.path}}"]), "web tap\nlab fast\n");
    user.does(&podman(&["rm", "-f", "-t", "0", "web"]));
    a_rootless_network_reload_keeps_a_fixed_address(&user);
    assert_eq!(user.ok(&["ps", "-a", "--format={{.Names}}"]), "lab\n");
    user.ok(&["rm", "-f", "lab"]);
    assert!(!daemon.output().contains("WARN"), "{}", daemon.output());
    labs_have_the_users_images(&host, &user, daemon);
}

fn start_in_podman(user: &User<'_>) -> Process {
    let daemon = user.spawns(&podman(&["unshare", "/mnt/vswitchd"]));
    daemon.wait_for("ready");
    daemon
}

/// A lab with images, and a node without one.
const OWN: &str = "
name: own
routes: auto
mgmt: {network: blue}
topology:
  groups:
    images:
      image: 'busybox:latest'
      image-pull-policy: Never
      privileged: false
      cap-add: [NET_ADMIN, NET_RAW]
      cmd: sleep 100000
  nodes:
    a: {group: images, exec: [ip addr add 192.0.2.1/25 dev eth1]}
    b: {group: images, network-mode: none}
    c: {network-mode: none}
  links:
    - {endpoints: ['a:eth1', 'b:eth1'], ipv4: [192.0.2.1/25, 192.0.2.2/25]}
    - {endpoints: ['b:eth2', 'c:eth1'], ipv4: [192.0.2.129/25, 192.0.2.130/25]}
";

fn labs_have_the_users_images(host: &Host, user: &User<'_>, mut daemon: Process) {
    user.does(&["tar", "-C", "/tmp/image", "-cf", "/tmp/own/image.tar", "."]);
    user.does(&podman(&["import", "/tmp/own/image.tar", "busybox:latest"]));
    let file = user.home("own.clab.yml");
    fs::write(host.path(&file), OWN).unwrap();
    let settings = [
        "env",
        "CONTAINERS_CONF=/tmp/containers.conf",
        "STORAGE_DRIVER=vfs",
        "PODMAN_IGNORE_CGROUPSV1_WARNING=1",
        "/mnt/vswitchctl",
    ];
    let ctl = |args: &[&str]| user.run(&[&settings[..], args].concat());
    let up = ctl(&["lab", "up", "--runtime=podman", &file]);
    assert_eq!(up.code, 0, "{up:?}");
    let assert_works = || {
        for (node, address) in [("a", "192.0.2.2"), ("b", "192.0.2.130"), ("a", "c")] {
            let ping = ["lab", "exec", "--name=own", node, "ping", "-c", "1", "-W", "1", address];
            wait_until(&format!("{node} reaches {address}"), || ctl(&ping), |ping| ping.code == 0);
        }
        user.waits_for_fast_ports(4);
    };
    assert_works();
    host.sh("kill -9 $(pidof vswitchd)");
    daemon.wait();
    let _daemon = start_in_podman(user);
    assert_works();
    let down = ctl(&["lab", "down", &file]);
    assert_eq!(down.code, 0, "{down:?}");

    // A daemon outside Podman's user namespace has no access to Podman's containers.
    let (_other, socket) = user.starts_node(2);
    let refused = ctl(&["-H", &format!("unix://{socket}"), "lab", "up", "--runtime=podman", &file]);
    assert_eq!(refused.code, 2, "{refused:?}");
    assert_says(&refused.stderr, &["podman unshare vswitchd"]);
    assert_eq!(user.does(&podman(&["ps", "-aq"])), "");
    let other = format!("VSWITCH_HOST=unix://{socket}");
    let run = podman(&["run", "--rm", "--network=blue", "--rootfs", "/tmp/own/image", "true"]);
    let refused = user.run(&[&["env", other.as_str()], &run[..]].concat());
    assert!(refused.code != 0 && refused.stderr.contains("podman unshare vswitchd"), "{refused:?}");
}
