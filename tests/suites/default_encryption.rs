//! Overlay networks are encrypted by default if a node has a public address.

use vswitch_proto::api::{Membership, Node};
use vswitch_tests::ctl::{assert_says, only_line};
use vswitch_tests::endpoint::Endpoint;
use vswitch_tests::lab::DATA_DIR;
use vswitch_tests::nat::Router;
use vswitch_tests::packet::{Packet, holds};
use vswitch_tests::process::Output;
use vswitch_tests::ssh::Ssh;
use vswitch_tests::wait::wait_until;
use vswitch_tests::{Cluster, Host, Lab};

use crate::encryption::{MARKER, deliver};

mod engines;

const TOPOLOGY: &str = "/tmp/far.clab.yml";

/// Adds a machine that has both a private and a public address, and whose daemon has no cluster address yet.
fn add_machine(cluster: &mut Cluster, arguments: &[&str]) {
    let index = cluster.labs.len();
    let host = cluster.plug(index);
    host.sh(&format!("ip address add 203.0.113.{}/24 dev u0", index + 1));
    let name = format!("--node-name=host{index}");
    cluster.labs.push(Lab::with(host, &[&[name.as_str()], arguments].concat()));
}

/// Creates machines, of which the first has founded a cluster at the address `founder`.
fn founded_at(founder: &str, machines: usize) -> Cluster {
    let mut cluster = Cluster::without_daemons();
    (0..machines).for_each(|_| add_machine(&mut cluster, &[]));
    cluster.labs[0].ok(&["cluster", "init", "--advertise-addr", founder]);
    cluster
}

fn join(cluster: &Cluster, index: usize, arguments: &[&str]) -> Output {
    cluster.labs[index]
        .ctl_with_quorum(&[&["cluster", "join", "--token", &cluster.token()], arguments].concat())
}

fn create(lab: &Lab, name: &str, options: &[&str]) -> Output {
    lab.ctl_with_quorum(&[&["network", "create", "-d", "overlay"], options, &[name]].concat())
}

fn encrypted_option(lab: &Lab, network: &str) -> Option<String> {
    lab.inspect_network(network).options.get("encrypted").cloned()
}

/// Sends a datagram between the first two machines in a network, and returns whether it was readable on the cable.
fn is_readable(cluster: &Cluster, network: &str) -> bool {
    let cable = Packet::open(&cluster.fabric().path("/proc/1/ns/net"), "port0");
    let names = [0, 1].map(|index| format!("{network}{index}"));
    let [from, to] =
        [0, 1].map(|index| Endpoint::run(&cluster.labs[index], &names[index], network).udp(false));

    deliver(&from, &to, 200);
    cable.drain().iter().any(|frame| holds(frame, MARKER))
}

#[test]
fn traffic_between_public_addresses_is_encrypted_unless_declined() {
    let cluster = founded_at("203.0.113.1", 2);
    join(&cluster, 1, &["203.0.113.1"]).succeeded("the join");
    cluster.wait_until_settled();
    let lab = &cluster.labs[0];

    let created = create(lab, "blue", &[]);
    assert_eq!(created.code, 0, "{created:?}");
    assert_says(&created.stderr, &["network blue is encrypted", "203.0.113.1", "-o encrypted=false"]);
    assert_eq!(create(lab, "clear", &["-o", "encrypted=false"]).stderr, "");
    cluster.wait_until_equal();
    assert!(!is_readable(&cluster, "blue"));
    assert!(is_readable(&cluster, "clear"));

    create(lab, "wire", &["--wire"]).succeeded("the wire");
    assert_eq!(lab.inspect_network("wire").options["com.docker.network.driver.mtu"], "1410");
    create(lab, "foreign", &["-o", "vxlan.remote=203.0.113.9"]).succeeded("the network with a remote");
    assert_eq!(encrypted_option(lab, "foreign"), None);
}

#[test]
fn an_mtu_without_room_for_the_default_encryption_needs_a_decision() {
    let cluster = founded_at("203.0.113.1", 1);
    let lab = &cluster.labs[0];
    let mtu = |bytes: u32| format!("--opt=com.docker.network.driver.mtu={bytes}");

    let refused = lab.fails(&["network", "create", "-d", "overlay", &mtu(1419), "large"], 2);
    assert_says(&refused, &["MTU of 1418, not 1419", "set the option encrypted"]);
    create(lab, "large", &[&mtu(1419), "-o", "encrypted=false"]).succeeded("the unencrypted network");

    create(lab, "small", &[&mtu(1418)]).succeeded("the encrypted network");
    assert_eq!(encrypted_option(lab, "small").as_deref(), Some("true"));
}

#[test]
fn a_single_host_is_judged_by_the_addresses_that_it_could_advertise() {
    for (addresses, is_encrypted) in [
        ("10.8.0.1/24", false),
        ("100.64.0.1/24", false),
        ("10.8.0.1/24 2001:db8::1/64", false),
        ("203.0.113.1/24", true),
        ("2001:db8::1/64", true),
        ("10.8.0.1/24 203.0.113.1/24", true),
    ] {
        let host = Host::new();
        host.sh(&format!(
            "echo 0 >/proc/sys/net/ipv6/conf/default/accept_dad
             ip link add u0 up type veth peer name provider; ip link set provider up
             for address in {addresses}; do ip address add $address dev u0; done"
        ));
        let lab = Lab::with(host, &[]);

        // The first network creates the cluster.
        for name in ["first", "second"] {
            create(&lab, name, &[]).succeeded(addresses);
            assert_eq!(encrypted_option(&lab, name).is_some(), is_encrypted, "{addresses}");
        }
    }
}

#[test]
fn the_first_public_node_joins_only_if_no_network_is_exposed_by_default() {
    let mut cluster = founded_at("10.8.0.1", 3);
    create(&cluster.labs[0], "blue", &[]).succeeded("the default network");
    create(&cluster.labs[0], "chosen", &["-o", "encrypted=false"]).succeeded("the unencrypted network");
    let nodes = |cluster: &Cluster| cluster.labs[0].ok(&["node", "ls", "--format={{.Hostname}}"]);

    let refused = join(&cluster, 1, &["10.8.0.1", "--advertise-addr=203.0.113.2"]);
    assert_eq!(refused.code, 4, "{refused:?}");
    assert_says(
        only_line(&refused.stderr).unwrap(),
        &["203.0.113.2 is a public", ": blue: ", "--allow-unencrypted"],
    );
    assert_eq!(cluster.status(1).membership, Membership::Alone);
    assert_eq!(nodes(&cluster), "host0\n");

    add_machine(&mut cluster, &["--require-encryption"]);
    join(&cluster, 3, &["10.8.0.1", "--advertise-addr=203.0.113.4"]).succeeded("the join without VXLAN");
    let doctor = || cluster.labs[0].ctl(&["doctor"]).stdout;
    wait_until("doctor sees that there is no tunnel", doctor, |report| {
        !report.contains("cross the internet")
    });

    // The member that requires encryption is the end of no VXLAN tunnel.
    let refused = join(&cluster, 1, &["10.8.0.1", "--advertise-addr=203.0.113.2"]);
    assert_says(&refused.stderr, &["203.0.113.2 is a public", ": blue: "]);
    join(&cluster, 1, &["10.8.0.1"]).succeeded("the join of a private node");
    for index in [1, 3] {
        cluster.labs[index].ok_again(&["cluster", "leave"]);
    }

    join(&cluster, 1, &["10.8.0.1", "--advertise-addr=203.0.113.2", "--allow-unencrypted"])
        .succeeded("the join");
    join(&cluster, 2, &["10.8.0.1", "--advertise-addr=203.0.113.3"]).succeeded("a further join");
    assert_eq!(encrypted_option(&cluster.labs[2], "blue"), None);
}

#[test]
fn a_member_that_becomes_public_gets_no_vxlan_until_that_is_allowed() {
    let mut cluster = founded_at("10.8.0.1", 2);
    join(&cluster, 1, &["10.8.0.1"]).succeeded("the join");
    cluster.wait_until_settled();
    create(&cluster.labs[0], "blue", &[]).succeeded("the default network");
    cluster.wait_until_equal();
    assert!(is_readable(&cluster, "blue"));

    let [from, to] =
        [0, 1].map(|index| Endpoint::new(&cluster.labs[index], ["blue0", "blue1"][index], "blue").udp(false));
    let move_to = |cluster: &mut Cluster, ip: &str, setting: &str| {
        assert_eq!(cluster.labs[1].term(), 0);
        cluster.labs[1].start_with(&["--node-name=host1", &format!("--listen={ip}:7946"), setting]);

        let node = || cluster.labs[0].http("GET", "/v1/nodes", "").parsed::<Vec<Node>>().remove(1);
        let has_moved = |node: &Node| node.address.ip().to_string() == ip;
        wait_until("the new address is recorded", node, has_moved).vtep.to_string()
    };

    assert_eq!(move_to(&mut cluster, "203.0.113.2", "--allow-unencrypted=false"), "10.8.0.2");
    let health = || cluster.labs[0].ctl(&["cluster", "health"]).stdout;
    let report = wait_until("the refusal is shown", health, |report| report.contains("cross the internet"));
    assert_says(&report, &["new public address 203.0.113.2", ": blue: ", "allow-unencrypted"]);
    deliver(&from, &to, 200);

    // The setting is needed only for the first public address.
    cluster.labs[1].sh("ip address add 203.0.113.12/24 dev u0; ip address add 203.0.113.22/24 dev u0");
    assert_eq!(move_to(&mut cluster, "203.0.113.12", "--allow-unencrypted"), "203.0.113.12");
    assert_eq!(move_to(&mut cluster, "203.0.113.22", "--allow-unencrypted=false"), "203.0.113.22");
}

#[test]
fn a_member_that_moves_to_a_public_address_keeps_its_encrypted_networks() {
    let cluster = founded_at("10.8.0.1", 2);
    join(&cluster, 1, &["10.8.0.1"]).succeeded("the join");
    cluster.wait_until_settled();
    let [founder, moving] = &cluster.labs[..] else { panic!("there are two") };
    create(founder, "blue", &[]).succeeded("the default network");
    create(founder, "secret", &["-o", "encrypted"]).succeeded("the encrypted network");
    cluster.wait_until_equal();
    founder.run_idle("server", &["--net=secret"]);
    moving.run_idle("client", &["--net=secret"]);
    let node = || founder.http("GET", "/v1/nodes", "").parsed::<Vec<Node>>().remove(1);

    moving.sh("ip address del 10.8.0.2/24 dev u0; ip route add 10.8.0.0/24 dev u0");
    let moved = wait_until("the node moves", node, |node| node.address.ip().to_string() == "203.0.113.2");
    assert_eq!(moved.vtep.to_string(), "10.8.0.2");
    moving.wait_until_reaches("client", "server");

    founder.ok_again(&["network", "rm", "blue"]);
    wait_until("the endpoint is recorded", node, |node| node.vtep == node.address.ip());
}

#[test]
fn a_member_that_is_restarted_at_a_public_address_keeps_its_encrypted_networks() {
    let mut cluster = founded_at("10.8.0.1", 2);
    join(&cluster, 1, &["10.8.0.1"]).succeeded("the join");
    cluster.wait_until_settled();
    create(&cluster.labs[0], "blue", &[]).succeeded("the default network");
    create(&cluster.labs[0], "secret", &["-o", "encrypted"]).succeeded("the encrypted network");
    cluster.wait_until_equal();
    cluster.labs[0].run_idle("server", &["--net=secret"]);
    cluster.labs[1].run_idle("client", &["--net=secret"]);

    assert_eq!(cluster.labs[1].term(), 0);
    cluster.labs[1].sh("ip address del 10.8.0.2/24 dev u0; ip route add 10.8.0.0/24 dev u0");
    cluster.labs[1].start_with(&["--node-name=host1", "--listen=203.0.113.2:7946"]);
    cluster.labs[1].wait_until_reaches("client", "server");
    cluster.labs[0].wait_until_reaches("server", "client");

    let health = || cluster.labs[0].ctl(&["cluster", "health"]).stdout;
    let report = wait_until("the refusal is shown", health, |report| report.contains("cross the internet"));
    assert_says(&report, &["moved from 10.8.0.2 to 203.0.113.2"]);
    assert!(!report.contains("--vtep"), "{report}");
}

#[test]
fn a_restart_completes_an_interrupted_join() {
    let mut cluster = founded_at("10.8.0.1", 2);
    create(&cluster.labs[0], "blue", &[]).succeeded("the default network");
    create(&cluster.labs[1], "mine", &["--subnet=10.5.0.0/24"]).succeeded("the own network");
    let own = cluster.status(1).cluster;
    cluster.labs[1].sh(&format!("cp -a {DATA_DIR}/cluster /tmp/own"));

    // A crash before the last step of a join leaves this directory.
    let keep_own = format!("cp -a /tmp/own {DATA_DIR}/cluster.replaced");
    let interrupt_join = |cluster: &mut Cluster, arguments: &[&str]| {
        join(cluster, 1, &[&["10.8.0.1", "--discard"], arguments].concat()).succeeded("the join");
        cluster.wait_until_settled();
        cluster.labs[1].kill9();
        cluster.labs[1].sh(&keep_own);
        cluster.labs[1].start();
    };

    // The flag does not outlast the crash, so the check refuses this join.
    interrupt_join(&mut cluster, &["--advertise-addr=203.0.113.2", "--allow-unencrypted"]);
    cluster.labs[1].wait_for_log("the interrupted join has failed");
    assert_eq!(cluster.status(1).cluster, own);

    interrupt_join(&mut cluster, &[]);
    let is_kept = || cluster.labs[1].path(DATA_DIR).join("cluster.replaced").exists();
    wait_until("the own cluster is deleted", is_kept, |is_kept| !is_kept);
    assert_eq!(cluster.status(1).cluster, cluster.status(0).cluster);

    cluster.labs[1].sh(&keep_own);
    cluster.labs[1].ok_again(&["cluster", "leave"]);
    assert_eq!(cluster.status(1).membership, Membership::Alone);
    assert!(!is_kept());
}

#[test]
fn a_join_discards_the_own_cluster_only_if_it_succeeds() {
    let mut cluster = founded_at("10.8.0.1", 2);
    create(&cluster.labs[0], "blue", &[]).succeeded("the default network");

    create(&cluster.labs[1], "mine", &["--subnet=10.5.0.0/24"]).succeeded("the own network");
    for name in ["a", "b"] {
        cluster.labs[1].run_idle(name, &["--net=mine"]);
    }
    let own = cluster.status(1).cluster;
    let assert_is_kept = |cluster: &Cluster| {
        assert_eq!(cluster.status(1).cluster, own);
        cluster.labs[1].wait_until_reaches("a", "b");
    };

    let arguments = ["10.8.0.1", "--advertise-addr=203.0.113.2", "--discard", "--allow-unencrypted"];
    assert_says(&join(&cluster, 1, &arguments[..3]).stderr, &["203.0.113.2 is a public", ": blue: "]);
    assert_is_kept(&cluster);

    // The daemon crashes just after it has moved its files.
    cluster.labs[1].kill9();
    cluster.labs[1].sh(&format!("cd {DATA_DIR}; mv cluster cluster.replaced"));
    cluster.labs[1].start();
    assert_is_kept(&cluster);

    join(&cluster, 1, &arguments).succeeded("the join");
    cluster.labs[1].ok_again(&["cluster", "leave", "--force"]);
    assert_eq!(cluster.status(1).membership, Membership::Alone);
}

#[test]
fn a_founder_that_became_public_exposes_its_networks_only_to_nodes_that_agree() {
    let mut cluster = founded_at("10.8.0.1", 2);
    create(&cluster.labs[0], "blue", &[]).succeeded("the default network");
    cluster.labs[0].ok(&["cluster", "init", "--advertise-addr=203.0.113.1"]);

    assert_says(&join(&cluster, 1, &["203.0.113.1"]).stderr, &["203.0.113.1 is a public", ": blue: "]);

    // A node behind NAT uses no VXLAN.
    let router = Router::new(&cluster, 10, 1, "random");
    router.host.sh("ip route add 203.0.113.0/24 dev u0");
    cluster.labs.push(Lab::with(router.add_host(10), &["--node-name=home"]));
    let joined = join(&cluster, 2, &["203.0.113.1"]);
    assert!(joined.code == 0 && joined.stderr.contains("behind NAT"), "{joined:?}");
}

#[test]
fn a_public_node_counts_although_its_firewall_makes_it_a_node_behind_nat() {
    let cluster = founded_at("10.8.0.1", 2);
    let [founder, public] = &cluster.labs[..] else { panic!("there are two") };
    founder.sh("ip address del 203.0.113.1/24 dev u0; ip route add 203.0.113.0/24 dev u0");
    public.sh("ip address del 10.8.0.2/24 dev u0; ip route add 10.8.0.0/24 dev u0
         nft 'table ip closed { chain in { type filter hook input priority 0; iifname u0 tcp dport 7946 drop;
             iifname u0 udp dport 7946 drop; }; }'");
    create(founder, "blue", &[]).succeeded("the default network");
    assert_says(&join(&cluster, 1, &["10.8.0.1"]).stderr, &["203.0.113.2 is a public", ": blue: "]);

    assert_says(&join(&cluster, 1, &["10.8.0.1", "--allow-unencrypted"]).stderr, &["behind NAT"]);
    create(founder, "red", &[]).succeeded("the new network");
    assert_eq!(encrypted_option(founder, "red").as_deref(), Some("true"));
}

#[test]
fn a_node_with_damaged_files_does_not_skip_the_check() {
    let mut cluster = founded_at("10.8.0.1", 2);
    create(&cluster.labs[0], "blue", &[]).succeeded("the default network");
    cluster.labs[1].ok(&["cluster", "init", "--advertise-addr=10.8.0.2"]);
    assert_eq!(cluster.labs[1].term(), 0);
    cluster.labs[1].sh(&format!("rm {DATA_DIR}/cluster/identity"));
    cluster.labs[1].start();

    let refused = join(&cluster, 1, &["10.8.0.1", "--advertise-addr=203.0.113.2"]);
    assert_says(&refused.stderr, &["203.0.113.2 is a public", "--allow-unencrypted"]);
    cluster.labs[1].sh(&format!("ls {DATA_DIR}/cluster.damaged-*/log.journal"));
}

#[test]
fn an_automatic_join_needs_the_setting_and_doctor_names_the_exposed_networks() {
    let mut cluster = founded_at("10.8.0.1", 1);
    create(&cluster.labs[0], "blue", &[]).succeeded("the default network");
    create(&cluster.labs[0], "chosen", &["-o", "encrypted=false"]).succeeded("the unencrypted network");
    cluster.labs[0].ok(&["cluster", "init", "--advertise-addr=203.0.113.1"]);
    let token = cluster.labs[0].ok(&["cluster", "token", "show", "-q", "--role=learner"]);

    let mut start = |setting: &str, log: &str| {
        let host = cluster.plug(cluster.labs.len());
        let number = cluster.labs.len() + 1;
        host.sh(&format!(
            "ip address add 203.0.113.{number}/24 dev u0; umask 077; echo {} >/tmp/token",
            token.trim()
        ));
        let name = format!("--node-name=auto{number}");
        let lab = Lab::with(
            host,
            &[&name, "--cluster-store=raft://203.0.113.1", "--join-token-file=/tmp/token", setting],
        );
        lab.wait_for_log(log);
        cluster.labs.push(lab);
        cluster.labs[0].ctl(&["doctor"]).stdout
    };

    let alone = start("--allow-unencrypted=false", "set allow-unencrypted for vswitchd");
    assert!(!alone.contains("cross the internet"), "{alone}");

    start("--allow-unencrypted", "this node has joined the cluster");
    let doctor = || cluster.labs[0].ctl(&["doctor"]).stdout;
    let report = wait_until("doctor warns", doctor, |report| report.contains("cross the internet"));
    assert_says(&report, &["public address 203.0.113.1", ": blue: ", "-o encrypted"]);
}

#[test]
fn a_lab_encrypts_its_new_links_and_leaves_running_ones_alone() {
    let cluster = founded_at("203.0.113.1", 2);
    join(&cluster, 1, &["203.0.113.1"]).succeeded("the join");
    cluster.wait_until_settled();
    let ssh = Ssh::new(&cluster);
    let first = &cluster.labs[0];
    let up = |top: &str, more_links: &str| {
        let text = format!(
            "{top}\nname: far\ntopology:\n  defaults: {{network-mode: none}}\n  nodes: {{a: , b: {{host: host1}}}}\n  \
             links: [{{endpoints: ['a:eth1', 'b:eth1']}}{more_links}]\n"
        );
        std::fs::write(first.path(TOPOLOGY), text).unwrap();
        ssh.ctl(&["lab", "up", TOPOLOGY])
    };
    let mtus = || first.exec_ok("clab-far-a", &["sh", "-c", "cat /sys/class/net/eth*/mtu"]);
    let links = || first.ok(&["network", "ls", "--filter=driver=overlay", "--format={{.Encrypted}} {{.ID}}"]);

    up("encrypted: false", "").succeeded("the unencrypted lab");
    let running = links();
    assert!(running.starts_with("false "), "{running}");

    let refused = up("", ", {endpoints: ['a:eth2', 'b:eth2'], mtu: 1450}");
    assert_eq!(refused.code, 2, "{refused:?}");
    assert_says(only_line(&refused.stderr).unwrap(), &["MTU of 1418, not 1450", "'encrypted'"]);

    let second_link = ", {endpoints: ['a:eth2', 'b:eth2']}";
    assert_says(&up("", second_link).stderr, &["encrypting the new links", "203.0.113.1"]);
    let both = links();
    assert!(both.contains(&running) && both.contains("true "), "{both}");
    assert_eq!(mtus(), "1442\n1410\n");

    up("", second_link).succeeded("the unchanged lab");
    assert_eq!(links(), both);
}
