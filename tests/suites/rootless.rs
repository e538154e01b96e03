//! Rootless daemons.

use vswitch_tests::Host;
use vswitch_tests::rootless::User;

mod with_users;

/// Forms a cluster of three daemons, each on its own loopback address.
fn three_daemons_are_three_hosts(user: &User<'_>) {
    let (_daemons, sockets) = user.starts_cluster(3);
    let does = |n: usize, args: &[&str]| user.ok_at(&sockets[n - 1], args);
    does(1, &["network", "create", "-d", "overlay", "net"]);
    for n in 1..=3 {
        does(n, &["network", "inspect", "net"]);
        does(n, &["run", "-d", &format!("--name=c{n}"), "--net=net", "sleep", "100000"]);
    }
    for (from, to) in [(1, "c2"), (2, "c3"), (3, "c1")] {
        does(from, &["exec", &format!("c{from}"), "busybox", "ping", "-c", "1", "-W", "1", to]);
    }
    assert!(does(2, &["stats"]).contains("TUNNELS"));
    assert!(does(3, &["verify"]).contains("No problems.\n"));
    for n in 1..=3 {
        does(n, &["rm", "-f", &format!("c{n}")]);
    }
}

/// Runs directly on the real machine, outside any test namespace.
#[test]
#[ignore = "an ordinary user runs it, with make test-all"]
fn daemons_of_this_user_are_three_hosts() {
    let host = Host::real();
    three_daemons_are_three_hosts(&User::of_tests(&host));
}
