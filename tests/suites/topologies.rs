//! Labs modeled on public topology files, with this machine's programs in place of their images.

use std::fs;
use std::path::Path;

use vswitch_tests::ctl::without_warning;
use vswitch_tests::endpoint::Endpoint;
use vswitch_tests::wait::wait_until;
use vswitch_tests::{Lab, frr, pattern};

/// Writes files below `/tmp` of a new machine, and starts the lab that the first one describes.
fn start(files: &[(&str, &str)]) -> Lab {
    let lab = Lab::new();
    for (path, content) in files {
        let path = lab.path(Path::new("/tmp").join(path));
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }
    up(&lab, files[0].0);
    lab
}

/// Runs `lab up` without a warning about the file, and returns the nodes that it lists.
fn up(lab: &Lab, path: &str) -> String {
    let up = lab.ctl(&["lab", "up", "--strict", &format!("/tmp/{path}")]);

    // A node may publish a port, and a busy machine may make a command slow.
    let stderr = without_warning(&up.stderr, "waiting for a command in node");
    assert_eq!((up.code, stderr.as_str()), (0, ""), "{up:?}");
    up.stdout
}

/// A lab in which two hosts share an access point, as in `topo.clab.yml` from wide-vsix/qdisc-sandbox.
const SHARED: &str = r#"
name: shared_line
topology:
  nodes:
    userA:
      kind: linux
      exec:
        - ip addr add 192.0.2.2/25 dev eth1
        - ip route add 192.0.2.128/25 via 192.0.2.1
    userB:
      kind: linux
      exec:
        - ip addr add 192.0.2.3/25 dev eth1
        - ip route add 192.0.2.128/25 via 192.0.2.1
    AP:
      kind: bridge
    router:
      kind: linux
      exec:
        - ip addr add 192.0.2.1/25 dev eth1
        - ip addr add 192.0.2.129/25 dev eth2
      sysctls:
        net.ipv6.conf.all.disable_ipv6: 0
        net.ipv6.conf.all.forwarding: 1
        net.ipv4.conf.all.forwarding: 1

    far:
      kind: linux
      exec:
        - ip addr add 192.0.2.130/25 dev eth1
        - ip route add 192.0.2.0/25 via 192.0.2.129

  links:
    - endpoints: ["userA:eth1", "AP:eth1"]
    - endpoints: ["userB:eth1", "AP:eth2"]
    - endpoints: ["AP:eth3", "router:eth1"]
    - endpoints: ["router:eth2", "far:eth1"]
"#;

#[test]
fn hosts_at_a_bridge_reach_each_other_and_what_is_behind_a_router() {
    let lab = start(&[("shared.clab.yml", SHARED)]);
    for (user, other) in [("userA", "192.0.2.3"), ("userB", "192.0.2.2")] {
        for address in [other, "192.0.2.130"] {
            lab.assert_reaches(&format!("clab-shared_line-{user}"), address);
        }
    }
    let settings = ["ipv4", "ipv6"].map(|family| format!("/proc/sys/net/{family}/conf/all/forwarding"));
    let forwards = lab.exec_ok("clab-shared_line-router", &["cat", &settings[0], &settings[1]]);
    assert_eq!(forwards, "1\n1\n");
}

/// A lab whose routers read their configuration from environment variables, as in `clos3.yml` from sflow-rt/containerlab.
const CLOS: &str = r#"
name: clos
mgmt:
  network: fixed
  ipv4_subnet: 172.30.7.0/24
  ipv6_subnet: fd00:172:30:7::/80

topology:
  defaults:
    env:
      STATISTICS: 172.30.7.8
  groups:
    routers:
      binds: [start.sh:/run/start.sh]
      cmd: sh /run/start.sh
      exec:
        - touch /tmp/linked
  nodes:
    leaf1:
      group: routers
      mgmt_ipv4: 172.30.7.2
      mgmt_ipv6: fd00:172:30:7::2
      env:
        AS: 65001
        PEERS: eth1 eth2
        PORT: eth3
        NET: "192.0.2.1/25"
    leaf2:
      group: routers
      mgmt_ipv4: 172.30.7.3
      mgmt_ipv6: fd00:172:30:7::3
      env:
        AS: 65002
        PEERS: eth1 eth2
        PORT: eth3
        NET: "192.0.2.129/25"
    spine1:
      group: routers
      mgmt_ipv4: 172.30.7.4
      mgmt_ipv6: fd00:172:30:7::4
      env:
        AS: 65003
        PEERS: eth1 eth2
    spine2:
      group: routers
      mgmt_ipv4: 172.30.7.5
      mgmt_ipv6: fd00:172:30:7::5
      env:
        AS: 65003
        PEERS: eth1 eth2
    h1:
      exec:
        - ip addr add 192.0.2.2/25 dev eth1
        - ip route add 192.0.2.128/25 via 192.0.2.1
    h2:
      exec:
        - ip addr add 192.0.2.130/25 dev eth1
        - ip route add 192.0.2.0/25 via 192.0.2.129
    collector:
      mgmt_ipv4: 172.30.7.8
      mgmt_ipv6: fd00:172:30:7::8
      cmd: busybox httpd -f -p 8008 -h /etc
      ports:
        - 8008:8008
  links:
    - endpoints: ["leaf1:eth1","spine1:eth1"]
    - endpoints: ["leaf1:eth2","spine2:eth1"]
    - endpoints: ["leaf2:eth1","spine1:eth2"]
    - endpoints: ["leaf2:eth2","spine2:eth2"]
    - endpoints: ["h1:eth1","leaf1:eth3"]
    - endpoints: ["h2:eth1","leaf2:eth3"]
"#;

/// Script that writes the configuration of a BGP router whose peers have only IPv6 link-local addresses.
const BGP: &str = r#"
until [ -e /tmp/linked ]; do sleep 0.1; done
id=$(ip -4 -o address show dev eth0 | sed 's/.* inet \([0-9.]*\).*/\1/')
{
    echo 'ip forwarding'
    [ -z "$NET" ] || printf 'interface %s\n ip address %s\n' "$PORT" "$NET"
    printf 'router bgp %s\n bgp router-id %s\n' "$AS" "$id"
    printf ' no bgp ebgp-requires-policy\n bgp bestpath as-path multipath-relax\n'
    for link in $PEERS; do
        printf ' neighbor %s interface remote-as external\n neighbor %s timers connect 1\n' "$link" "$link"
    done
    printf ' address-family ipv4 unicast\n  redistribute connected\n'
} >/tmp/frr.conf
"#;

#[test]
fn leaves_and_spines_find_their_settings_in_the_environment() {
    let script = [BGP, &frr::script("bgpd")].concat();
    let lab = start(&[("clos3.yml", CLOS), ("start.sh", script.as_str())]);
    let leaf = lab.endpoint("clab-clos-leaf1", "fixed");
    assert_eq!(
        (leaf.ip_address.as_str(), leaf.global_ipv6_address.as_str()),
        ("172.30.7.2", "fd00:172:30:7::2")
    );
    let page = || lab.run(&["busybox", "wget", "-qO-", "http://127.0.0.1:8008/hostname"]);
    wait_until("the collector has a port of the host", page, |page| page.stdout == "collector\n");
    let fetch = "busybox wget -qO- http://$STATISTICS:8008/hostname";
    assert_eq!(lab.exec_ok("clab-clos-leaf1", &["sh", "-c", fetch]), "collector\n");
    lab.wait_until_reaches("clab-clos-h1", "192.0.2.130");
}

/// A lab whose routers share a bridge and have two links between them, as in `is-is/topology.yml` from
/// holo-routing/containerlab-topologies.
const BROADCAST: &str = r#"
name: is-is

topology:
  defaults:
    binds:
      - ../scripts/start.sh:/run/start.sh
    exec:
      - "sh /run/start.sh"

  # No node is one of these
  kinds:
    ceos:
      image: example.org/ceos
    srl:
      image: example.org/srlinux

  nodes:
    lan:
      kind: bridge

    r1:
      kind: linux
      #kind: ceos
      #startup-config: ceos/r1.conf
      binds:
        - frr/r1.conf:/tmp/frr.conf

    r2:
      kind: linux
      binds:
        - frr/r2.conf:/tmp/frr.conf

    r3:
      kind: linux
      binds:
        - frr/r3.conf:/tmp/frr.conf

    r4:
      kind: linux
      binds:
        - frr/r4.conf:/tmp/frr.conf

  links:
    - endpoints: ["r1:eth1", "lan:eth1"]
    - endpoints: ["r2:eth1", "lan:eth2"]
    - endpoints: ["r3:eth1", "lan:eth3"]
    - endpoints: ["r2:eth2", "r4:eth1"]
    - endpoints: ["r2:eth3", "r4:eth2"]
    - endpoints: ["r3:eth2", "r4:eth3"]
"#;

/// Builds the IS-IS configuration of router `n`, whose interfaces are in `networks`. Network 1 is the bridge.
fn isis(n: usize, networks: &[usize]) -> String {
    let mut config = format!("ip forwarding\ninterface lo\n ip address 10.255.0.{n}/32\n ip router isis 1\n");
    for (interface, network) in (1..).zip(networks) {
        let kind = if *network == 1 { "" } else { " isis network point-to-point\n" };
        config += &format!(
            "interface eth{interface}\n ip address 10.0.{network}.{n}/24\n ip router isis 1\n{kind} \
             isis hello-interval 1\n isis hello-multiplier 100\n"
        );
    }
    config + &format!("router isis 1\n net 49.0000.0000.0000.000{n}.00\n lsp-gen-interval 1\n")
}

/// Builds a script that runs `begin` and then an FRR daemon, all in the background.
fn in_background(begin: &str, daemon: &str) -> String {
    ["{\n", begin, &frr::script(daemon), "} >/tmp/log 2>&1 &\n"].concat()
}

#[test]
fn routers_at_a_bridge_and_at_wires_learn_routes_by_isis() {
    let begin = "for link in /sys/class/net/eth*; do ip link set \"${link##*/}\" mtu 1500; done\n";
    let script = in_background(begin, "isisd");
    let configs = [isis(1, &[1]), isis(2, &[1, 2, 3]), isis(3, &[1, 4]), isis(4, &[2, 3, 4])];
    let lab = start(&[
        ("is-is/topology.yml", BROADCAST),
        ("scripts/start.sh", script.as_str()),
        ("is-is/frr/r1.conf", configs[0].as_str()),
        ("is-is/frr/r2.conf", configs[1].as_str()),
        ("is-is/frr/r3.conf", configs[2].as_str()),
        ("is-is/frr/r4.conf", configs[3].as_str()),
    ]);
    lab.wait_until_reaches("clab-is-is-r1", "10.255.0.4");
    lab.wait_until_reaches("clab-is-is-r4", "10.255.0.1");
}

/// A lab in which two routers share a VRRP address that the host reaches through their bridge, as in `vrrpv3-ipv4/topology.yml`
/// from holo-routing/containerlab-topologies. Only the master responds on that address.
const VIRTUAL: &str = r#"
name: vrrp

topology:

  defaults:
    binds:
      - ../scripts/start.sh:/run/start.sh
    exec:
      - "sh /run/start.sh"
    sysctls:
      net.ipv4.conf.all.arp_ignore: 1

  nodes:
    lan:
      kind: bridge

    one:

      kind: linux

      binds:
        - frr/one.conf:/tmp/frr.conf

    two:

      kind: linux

      binds:
        - frr/two.conf:/tmp/frr.conf

  links:
    # 192.0.2.0/24
    - endpoints: ["host:lan-host", "lan:eth-host"]

    - endpoints: ["one:eth-lan", "lan:eth-one"]
    - endpoints: ["two:eth-lan", "lan:eth-two"]
"#;

#[test]
fn the_host_reaches_a_virtual_router_of_which_one_fails() {
    let begin = "ip link add vrrp5 link eth-lan address 00:00:5e:00:01:05 type macvlan mode bridge
                 ip addr add 192.0.2.5/32 dev vrrp5; ip link set vrrp5 up\n";
    let script = in_background(begin, "vrrpd");
    let configs = [(1, 200), (2, 100)].map(|(n, priority)| {
        format!(
            "interface eth-lan\n ip address 192.0.2.{n}/24\n vrrp 5 version 3\n vrrp 5 priority {priority}\n \
             vrrp 5 advertisement-interval 200\n vrrp 5 ip 192.0.2.5\n"
        )
    });
    let lab = start(&[
        ("vrrp/topology.yml", VIRTUAL),
        ("scripts/start.sh", script.as_str()),
        ("vrrp/frr/one.conf", configs[0].as_str()),
        ("vrrp/frr/two.conf", configs[1].as_str()),
    ]);
    lab.sh("ip addr add 192.0.2.3/24 dev lan-host");
    let wait_for_answer = || {
        let ping = || lab.run(&["busybox", "ping", "-c", "1", "-W", "1", "192.0.2.5"]);
        wait_until("the virtual router answers", ping, |ping| ping.code == 0);
    };
    wait_for_answer();
    lab.ok(&["link", "down", "clab-vrrp-one:eth-lan"]);
    wait_for_answer();
}

/// A leaf-spine lab whose hosts set their own MAC addresses, as in `dc/vxlan-dc.clab.yaml` from martimy/clab_vxlan_frr.
const DC: &str = r#"
name: dc

topology:
  defaults:
    kind: linux
    sysctls: {net.ipv4.ip_forward: 1}
  nodes:
    s1:
      exec:
        - ip addr add 10.1.1.1/24 dev eth1
        - ip addr add 10.1.2.1/24 dev eth2
        - ip route add 10.255.0.1 via 10.1.1.2
        - ip route add 10.255.0.2 via 10.1.2.2
    s2:
      exec:
        - ip addr add 10.2.1.1/24 dev eth1
        - ip addr add 10.2.2.1/24 dev eth2
        - ip route add 10.255.0.1 via 10.2.1.2
        - ip route add 10.255.0.2 via 10.2.2.2
    l1:
      exec:
        - ip addr add 10.255.0.1/32 dev lo
        - ip addr add 10.1.1.2/24 dev eth1
        - ip addr add 10.2.1.2/24 dev eth2
        - ip route add 10.255.0.2 nexthop via 10.1.1.1 nexthop via 10.2.1.1
    l2:
      exec:
        - ip addr add 10.255.0.2/32 dev lo
        - ip addr add 10.1.2.2/24 dev eth1
        - ip addr add 10.2.2.2/24 dev eth2
        - ip route add 10.255.0.1 nexthop via 10.1.2.1 nexthop via 10.2.2.1
    host1:
      exec:
        - ip link set dev eth1 address 02:00:5e:10:00:01 mtu 1400
        - ip addr add 192.0.2.1/24 dev eth1
    host2:
      exec:
        - ip link set dev eth1 address 02:00:5e:10:00:02 mtu 1400
        - ip addr add 192.0.2.2/24 dev eth1
    host3:
      exec:
        - ip link set dev eth1 address 02:00:5e:10:00:03 mtu 1400
        - ip addr add 192.0.2.3/24 dev eth1
  links:
    - endpoints: ["s1:eth1", "l1:eth1"]
    - endpoints: ["s1:eth2", "l2:eth1"]

    - endpoints: ["s2:eth1", "l1:eth2"]
    - endpoints: ["s2:eth2", "l2:eth2"]

    - endpoints: ["l1:eth3", "host1:eth1"]
    - endpoints: ["l2:eth3", "host2:eth1"]
    - endpoints: ["l2:eth4", "host3:eth1"]
"#;

#[test]
fn hosts_keep_mac_addresses_of_their_own_in_a_vxlan_of_leaves() {
    let file = "dc/vxlan-dc.clab.yaml";
    let mut lab = start(&[(file, DC)]);
    for (n, other, ports) in [(1, 2, "eth3"), (2, 1, "eth3 eth4")] {
        let script = format!(
            "ip link add vxlan100 type vxlan id 100 dstport 4789 local 10.255.0.{n} remote 10.255.0.{other}
             ip link add br100 type bridge forward_delay 0
             for port in vxlan100 {ports}; do ip link set $port master br100 up; done
             ip link set br100 up"
        );
        lab.exec_ok(&format!("clab-dc-l{n}"), &["sh", "-ec", &script]);
    }
    let nodes = up(&lab, file);
    lab.kill9();
    lab.start();
    assert_eq!(up(&lab, file), nodes, "there is nothing to do");
    for (address, mac) in [("192.0.2.2", "02:00:5e:10:00:02"), ("192.0.2.3", "02:00:5e:10:00:03")] {
        lab.wait_until_reaches("clab-dc-host1", address);
        let neighbor = lab.exec_ok("clab-dc-host1", &["ip", "neigh", "show", address]);
        assert!(neighbor.contains(mac), "{neighbor}");
    }
    let end = |container, network| Endpoint::new(&lab, container, network);
    let (one, three) = (end("clab-dc-host1", "dc-host1.eth1"), end("clab-dc-host3", "dc-host3.eth1"));
    let (sender, receiver) = one.connect(three, "192.0.2.3".parse().unwrap());
    pattern::transfer(sender, receiver, 1 << 20);
}
