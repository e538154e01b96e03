//! Rate limits on container traffic.

use vswitch_tests::Lab;
use vswitch_tests::ctl::Ping;

/// Sends 25 pings of 1000 bytes within a quarter of a second, and returns the number of replies. 8 kbit/s allows one such ping
/// per second.
fn answered(lab: &Lab, from: &str, to: &str) -> u32 {
    let command = ["busybox", "ping", "-c", "25", "-i", "0.01", "-s", "1000", "-W", "1", to];
    Ping::of(lab.exec(from, &command)).received
}

/// Returns the rate limit and the forwarding path of a container's port.
fn port(lab: &Lab, container: &str) -> (String, String) {
    let port = lab.port(container);
    (port.rate, port.path)
}

#[test]
fn a_container_has_the_limit_of_its_network_or_its_own() {
    let mut lab = Lab::new();
    lab.ok(&["network", "create", "-o", "vswitch.rate=8kbit", "slow"]);
    lab.run_idle("limited", &["--net=slow"]);
    lab.run_idle("free", &["--net=slow", "--rate=0"]);
    lab.run_idle("peer", &["--network", "name=slow,rate=1gbit"]);
    let peer = lab.address("peer", "slow");
    assert_eq!(answered(&lab, "free", &peer), 25);
    assert!((1..10).contains(&answered(&lab, "limited", &peer)));

    let limit = |container| {
        lab.ok(&["inspect", "--format={{json .NetworkSettings.Networks.slow.DriverOpts}}", container])
    };
    assert_eq!(
        ["limited", "free", "peer"].map(limit),
        ["{\"vswitch.rate\":\"8kbit\"}\n", "null\n", "{\"vswitch.rate\":\"1gbit\"}\n"]
    );
    let before = port(&lab, "free");
    assert_eq!((port(&lab, "limited").0.as_str(), before.0.as_str()), ("8kbit", ""));

    // Limits can change while a container runs, and both changes survive a restart of the daemon.
    lab.ok(&["update", "--rate=8kbit", "free"]);
    lab.ok(&["update", "--rate=0", "limited"]);
    for _ in 0..2 {
        assert_eq!(answered(&lab, "limited", &peer), 25);
        assert!((1..10).contains(&answered(&lab, "free", &peer)));
        assert_eq!(port(&lab, "limited"), before, "the kernel forwards for it again, if it does for others");
        lab.kill9();
        lab.start();
    }
}

#[test]
fn invalid_limits_are_refused_by_name() {
    let lab = Lab::new();
    let refused = |args: &[&str]| lab.fails(args, 2);
    let create = |rate: &str| refused(&["network", "create", "-o", &format!("vswitch.rate={rate}"), "net"]);
    assert!(create("100mbps").contains("invalid vswitch.rate \"100mbps\": units that end in bps"));
    assert!(create("100").contains("less than 1kbit"));
    let run = |options: &[&str]| refused(&[&["run", "-d"], options, &["--", "sleep", "1"]].concat());
    assert!(run(&["--rate=fast"]).contains("such as 100mbit"));
    assert!(run(&["--rate=1mbit", "--net=host"]).contains("cannot limit traffic in network host"));
    assert!(run(&["--rate=1mbit", "--net=container:x"]).contains("conflicting options"));
    lab.run_idle("c", &[]);
    lab.ok(&["network", "create", "net"]);
    assert!(
        refused(&["network", "connect", "--driver-opt=a=b", "net", "c"]).contains("vswitch.rate=RATE and")
    );
    lab.ok(&["network", "connect", "--driver-opt=vswitch.rate=5mbit", "net", "c"]);
    assert!(lab.ok(&["port", "ls"]).contains("5mbit"));
}
