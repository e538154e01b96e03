//! A cloud server that does not know its public address, and homes that reach it by that address or by a DNS name.

use std::thread;

use vswitch_tests::ctl::assert_says;
use vswitch_tests::endpoint::Endpoint;
use vswitch_tests::lab::DATA_DIR;
use vswitch_tests::nat::Router;
use vswitch_tests::outside::own_configuration;
use vswitch_tests::process::Output;
use vswitch_tests::wait::wait_until;
use vswitch_tests::{Cluster, Host, Lab};

use crate::behind_nat::add_without_address;

const NAMES: [&str; 3] = ["c0", "c1", "c2"];

/// Creates a cluster with the encrypted network `blue` on a server whose public address is 10.8.0.1. Also returns the server's NAT.
fn cloud_server() -> (Cluster, Host) {
    let mut cluster = Cluster::without_daemons();
    let nat = add_without_address(&mut cluster, &["--underlay-mtu=1460"]);
    assert_says(&cluster.labs[0].ok(&["cluster", "init"]), &["172.31.0.5:7946"]);
    cluster.labs[0].ok(&["network", "create", "-d", "overlay", "-o", "encrypted", "blue"]);
    (cluster, nat)
}

/// Creates a router. Like the internet, it silently drops packets for the server's private address.
fn router(cluster: &Cluster, index: usize) -> Router {
    let router = Router::new(cluster, index, 1, "random");
    router.host.sh("ip route add blackhole 172.31.0.0/24");
    router
}

fn add_node(cluster: &mut Cluster, host: Host, arguments: &[&str]) {
    let name = format!("--node-name=host{}", cluster.labs.len());
    cluster.labs.push(Lab::with(host, &[&[name.as_str(), "--underlay-mtu=1460"], arguments].concat()));
}

fn try_join(cluster: &Cluster, index: usize, arguments: &[&str]) -> Output {
    cluster.labs[index]
        .ctl_with_quorum(&[&["cluster", "join", "--token", &cluster.token()], arguments].concat())
}

/// Joins both homes at once.
fn join_homes(cluster: &Cluster, address: &str) {
    thread::scope(|scope| {
        for index in [1, 2] {
            scope.spawn(move || {
                let joined = try_join(cluster, index, &[address]);
                assert!(joined.code == 0 && joined.stderr.contains("behind NAT"), "{joined:?}");
            });
        }
    });
}

fn start_containers(cluster: &Cluster) {
    cluster.wait_until_settled();
    cluster.labs.iter().zip(NAMES).for_each(|(lab, name)| _ = Endpoint::run(lab, name, "blue"));
}

fn assert_traffic(cluster: &Cluster, pairs: &[(usize, usize)]) {
    let end = |index: usize| Endpoint::new(&cluster.labs[index], NAMES[index], "blue");
    for &(from, to) in pairs {
        cluster.labs[from].wait_until_reaches(NAMES[from], &end(to).ip(false).to_string());
        end(from).transfer(end(to), false, 256 << 10);
    }
}

/// Checks Raft, the tunnels to the server, and the tunnel between the homes.
fn assert_all_works(cluster: &Cluster) {
    cluster.wait_until_settled();
    assert_traffic(cluster, &[(0, 1), (2, 0), (1, 2)]);
}

fn restart(lab: &mut Lab) {
    lab.kill9();
    lab.start();
}

#[test]
fn homes_join_at_the_public_address_and_keep_using_it() {
    let (mut cluster, _nat) = cloud_server();
    let routers = [10, 11].map(|index| router(&cluster, index));
    add_node(&mut cluster, routers[0].add_host(10), &[]);
    add_node(&mut cluster, routers[1].add_host(11), &[]);
    // Docker's networks use the same range as the server's private network.
    cluster.labs[2].sh("ip link add docker0 up type bridge; ip address add 172.31.0.1/16 dev docker0");
    join_homes(&cluster, "10.8.0.1");
    start_containers(&cluster);
    assert_all_works(&cluster);
    for lab in &cluster.labs[..2] {
        wait_until("health is good", || lab.ctl(&["cluster", "health"]), |shown| shown.code == 0);
    }
    for index in [1, 0] {
        restart(&mut cluster.labs[index]);
        assert_all_works(&cluster);
    }
    assert!(!cluster.labs[2].log().contains("has moved"));
    cluster.labs[1].ok(&["rm", "-f", "c1"]);
    cluster.labs[1].ok_again(&["cluster", "leave"]);
    assert!(!cluster.labs[1].path(DATA_DIR).join("cluster/contacts").exists());
}

#[test]
fn a_second_server_is_told_how_to_get_unencrypted_networks() {
    let (mut cluster, _nat) = cloud_server();
    let host = cluster.plug(1);
    add_node(&mut cluster, host, &[]);
    let joined = try_join(&cluster, 1, &["10.8.0.1"]);
    assert_says(
        &joined.stderr,
        &["only encrypted networks", "`--listen 172.31.0.5:7946 --advertise 10.8.0.1:7946`"],
    );
    start_containers(&cluster);
    assert_traffic(&cluster, &[(0, 1)]);

    assert_eq!(cluster.labs[0].term(), 0);
    cluster.labs[0].start_with(&[
        "--node-name=host0",
        "--listen=172.31.0.5:7946",
        "--advertise=10.8.0.1:7946",
    ]);
    cluster.wait_until_settled();
    cluster.labs[0].ok_again(&["network", "create", "-d", "overlay", "clear"]);
    cluster.wait_until_equal();
    cluster.labs[0].run_idle("a", &["--net=clear"]);
    cluster.labs[1].run_idle("b", &["--net=clear"]);
    cluster.labs[1].wait_until_reaches("b", "a");
    assert_traffic(&cluster, &[(1, 0)]);
}

#[test]
fn a_refused_join_names_the_cause_and_leaves_no_node() {
    let (mut cluster, _nat) = cloud_server();
    let router = router(&cluster, 10);
    add_node(&mut cluster, router.add_host(10), &[]);
    assert_says(&try_join(&cluster, 1, &["172.31.0.5"]).stderr, &["does not answer", "public address"]);
    // The router forwards no port.
    let failed = try_join(&cluster, 1, &["--advertise-addr=10.8.0.11", "10.8.0.1"]);
    assert_says(&failed.stderr, &["cannot reach it at 10.8.0.11:7946"]);
    assert_eq!(cluster.labs[0].ok(&["node", "ls", "--format={{.Hostname}}"]), "host0\n");
    assert_eq!(cluster.labs[1].sh(&format!("ls {DATA_DIR}/cluster")), "");
}

#[test]
fn a_join_that_loses_its_connection_can_be_repeated() {
    let (mut cluster, _nat) = cloud_server();
    let router = router(&cluster, 10);
    add_node(&mut cluster, router.add_host(10), &[]);
    // Only the connection with the join request passes.
    router.host.sh("nft 'table ip outage { chain through { type filter hook forward priority 0;
                        ct state new limit rate 1/day burst 1 packets accept; ct state new drop; }; }'");
    assert_says(&try_join(&cluster, 1, &["10.8.0.1"]).stderr, &["the connection then failed", "join again"]);
    router.host.sh("nft delete table ip outage");
    let joined = try_join(&cluster, 1, &["10.8.0.1"]);
    assert_eq!(joined.code, 0, "{joined:?}");
    cluster.wait_until_settled();
}

/// Gives the server the public address 10.8.0.`number`, and updates its name on the other machines.
fn move_server(cluster: &Cluster, nat: &Host, number: u8) {
    // Taking the link down makes the NAT forget masqueraded connections.
    nat.sh(&format!(
        "ip link set u0 down; ip -4 address flush dev u0; ip address add 10.8.0.{number}/24 dev u0; ip link set u0 up
         nft flush table ip cloud
         nft add rule ip cloud in iifname u0 dnat to 172.31.0.5
         nft add rule ip cloud out oifname u0 masquerade"
    ));
    cluster.labs[1..]
        .iter()
        .for_each(|lab| _ = lab.sh(&format!("echo 10.8.0.{number} server.test >/etc/hosts")));
}

#[test]
fn homes_follow_the_name_of_the_server() {
    let (mut cluster, nat) = cloud_server();
    let routers = [10, 11].map(|index| router(&cluster, index));
    let homes = [routers[0].add_host(10), routers[1].add_host(11)];
    homes.iter().for_each(own_configuration);
    homes[1].sh(&format!("umask 077; echo {} >/tmp/token", cluster.token()));
    let [first, second] = homes;
    add_node(&mut cluster, first, &[]);
    second.sh("echo 10.8.0.1 server.test >/etc/hosts");
    add_node(&mut cluster, second, &["--cluster-store=raft://server.test", "--join-token-file=/tmp/token"]);
    cluster.labs[1].sh("echo 10.8.0.1 server.test >/etc/hosts");
    assert_eq!(try_join(&cluster, 1, &["server.test"]).code, 0);
    cluster.labs[2].wait_for_log("this node has joined the cluster");
    start_containers(&cluster);
    assert_traffic(&cluster, &[(1, 2)]);

    move_server(&cluster, &nat, 50);
    assert_all_works(&cluster);

    // One home is off while the address changes. The other restarts afterward, when the name does not resolve.
    assert_eq!(cluster.labs[1].term(), 0);
    move_server(&cluster, &nat, 60);
    cluster.labs[1].start();
    assert_all_works(&cluster);
    cluster.labs[2].sh("echo >/etc/hosts");
    restart(&mut cluster.labs[2]);
    assert_all_works(&cluster);
}
