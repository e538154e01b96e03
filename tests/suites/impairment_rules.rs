//! Impairments for chosen destinations. The tests check that no packet arrives early, but set no upper limit on delay.

use std::fs;
use std::net::UdpSocket;
use std::time::{Duration, Instant};

use anyhow::ensure;
use vswitch_proto::api::Impaired;
use vswitch_proto::command::independent_seed;
use vswitch_tests::ctl::assert_says;
use vswitch_tests::endpoint::Endpoint;
use vswitch_tests::impairment::{Mesh, assert_partitions};
use vswitch_tests::wait::{eventually, wait_until};
use vswitch_tests::{Cluster, Lab};

with_each_interface!(a_partition_is_one_way_and_keeps_the_delay_beneath_it,);
with_rootless_wires!(a_partition_is_one_way_and_keeps_the_delay_beneath_it,);

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

fn rows(lab: &Lab) -> Vec<Impaired> {
    lab.http("GET", "/v1/impairments?rules=true", "").parsed()
}

fn three_containers(lab: Lab) -> Lab {
    lab.ok(&["network", "create", "--ipv6", "--subnet=10.5.0.0/24", "net"]);
    for name in ["a", "b", "c"] {
        lab.run_idle(name, &["--net=net"]);
    }
    lab
}

/// Sends a datagram, which must be the next to arrive, and returns the time that it took.
fn send(from: &UdpSocket, to: &UdpSocket) -> Duration {
    let start = Instant::now();
    from.send_to(b"delivered", to.local_addr().unwrap()).unwrap();
    assert_eq!(to.recv(&mut [0; 20]).unwrap(), b"delivered".len());
    start.elapsed()
}

fn a_partition_is_one_way_and_keeps_the_delay_beneath_it(ports: &str) {
    let mut lab = three_containers(Lab::with_ports(ports));
    let sockets =
        [false, true].map(|is_v6| ["a", "b", "c"].map(|name| Endpoint::new(&lab, name, "net").udp(is_v6)));
    lab.ok(&words("impair set a:eth0 --to b --delay 40ms"));
    lab.ok(&words("impair set a:eth0 --to b --loss 100%"));
    lab.kill9();
    lab.start();

    // Unicast probes are what fails when a neighbor entry expires during a partition.
    let mac = lab.mac("a", "net");
    for [a, b, c] in &sockets {
        let address = a.local_addr().unwrap().ip();
        lab.exec_ok("b", &words(&format!("ip neigh replace {address} lladdr {mac} dev eth0 nud probe")));
        let entry = || lab.exec_ok("b", &["ip", "neigh", "show", &address.to_string()]);
        wait_until("the probe is answered", entry, |entry| entry.contains("REACHABLE"));

        a.send_to(b"lost", b.local_addr().unwrap()).unwrap();
        send(b, a);
        send(a, c);
    }
    wait_until(
        "only the partition has had packets",
        || rows(&lab),
        |rows| (rows[0].stats.frames, rows[1].stats.lost) == (0, 2),
    );
    assert_says(
        &lab.ctl(&words("trace a b")).stdout,
        &["impaired by the rule to b: loss 100%", "impair_loss"],
    );
    assert_says(&lab.ok(&words("impair ls")), &["to b: delay 40ms", "to b: loss 100%"]);
    assert_eq!(lab.ok(&words("impair ls -q")), "a:eth0\n");
    assert_eq!(
        lab.http("GET", "/v1/impairments", "").parsed::<Vec<Impaired>>(),
        [],
        "rules are listed only on request"
    );

    lab.ok(&words("impair rm a:eth0 --to b"));
    for [a, b, _] in &sockets {
        assert!(send(a, b) >= Duration::from_millis(40));
    }

    // Another rule leaves the counters of the first alone.
    lab.ok(&words("impair set a:eth0 --to 10.5.0.0/24 --rate 200mbit --queue 100 --loss 1%"));
    Endpoint::new(&lab, "a", "net").transfer(Endpoint::new(&lab, "c", "net"), false, 1 << 20);
    let found = rows(&lab);
    assert!(found[0].stats.released == 2 && found[1].stats.released > 700, "{found:?}");

    lab.ok(&words("impair rm a:eth0"));
    assert_eq!((rows(&lab), lab.port("a").path), (Vec::new(), lab.port("c").path));
    lab.assert_reaches("a", "b");
}

#[test]
fn a_rule_follows_a_container_on_another_host() {
    let cluster = Cluster::joined(2);
    let (here, there) = cluster.start_pair();
    here.wait_until_reaches("a", "b");

    let reaches = || here.exec("a", &["busybox", "ping", "-c1", "-W1", &there.address("b", "net")]).code == 0;
    assert_partitions(here, "a:eth0", "b", &reaches, &|| {
        let old = there.address("b", "net");
        here.ok(&words("restart -t0 a"));
        there.ok(&words("rm -f b"));
        wait_until(
            "the name is missed",
            || rows(here),
            |rows| rows[0].warning.contains("no container named b"),
        );

        there.run_idle_when_free("successor", &["--net=net", "--ip", &old]);
        there.run_idle("b", &["--net=net"]);
        here.wait_until_reaches("a", &old);
    });
}

#[test]
fn a_bad_rule_changes_nothing() {
    let lab = three_containers(Lab::new());
    lab.ok(&words("network create --wire wire"));
    lab.ok(&words("network connect wire a"));
    let rules: Vec<String> =
        (0..64).map(|n| format!(r#"{{"to": ["192.0.2.{n}"], "impairment": {{"delay_us": 1}}}}"#)).collect();
    let answer = lab.http(
        "POST",
        "/v1/containers/b/interfaces/eth0/impairment-rules",
        &format!("[{}]", rules.join(",")),
    );
    assert_eq!(answer.status, 204);

    for (line, code, message) in [
        ("set a:eth0 --loss 1 --to c,nobody", 3, "no container named nobody has an address from vswitch"),
        ("set a:eth0 --loss 1 --to 10.0.0.0/33", 2, "a prefix such as 10.0.3.0/24"),
        (
            "set a:wire --loss 1 --to c",
            2,
            "does not know the addresses of c on this link; give an IP address or a prefix",
        ),
        ("set a:eth0/in --loss 1 --to c", 2, "set the rule on the sender's interface"),
        ("set a:eth0 b:eth0 --loss 1 --to c", 2, "b:eth0: an interface may have at most 64 rules"),
        ("set a:eth0 --delay 1ms --queue 6 --to c", 2, "a queue needs a bottleneck"),
        ("rm b:eth0 --to c", 3, "b:eth0 has no rule to c"),
    ] {
        assert_says(&lab.fails(&words(&format!("impair {line}")), code), &[message]);
        assert_eq!(rows(&lab).len(), 64, "{line}");
    }

    for (flags, warning) in [
        ("--to c,192.0.2.1 --delay 1ms", ""),
        ("--to b --delay 0ms", "zeros only remove a rule"),
        ("--to 10.5.0.0/24 --loss 100%", "the partition does not apply to c, because"),
        ("--to c --loss 100%", ""),
        ("--loss 100%", "the partition does not apply to 192.0.2.1, because"),
        ("--to b,c --delay 1ms", "the partition does not apply to b,c, because"),
    ] {
        let stderr = lab.ctl(&words(&format!("impair set a:eth0 {flags}"))).stderr;
        assert!(stderr.contains(warning) && stderr.is_empty() == warning.is_empty(), "{flags}: {stderr}");
    }
}

#[test]
fn a_topology_file_has_rules_and_keeps_those_of_the_user() {
    let lab = Lab::new();
    let write = |netem: &str| {
        let links = format!("[{{endpoints: ['a:eth1', 'b:eth1'], mtu: 1500, netem: [{netem}]}}]");
        fs::write(
            lab.path("/tmp/x.clab.yml"),
            format!("name: x\ntopology: {{nodes: {{a: {{}}, b: {{}}}}, links: {links}}}"),
        )
        .unwrap();
    };
    let up = |netem: &str| {
        write(netem);
        lab.ok(&words("lab up --strict /tmp/x.clab.yml"));
        lab.ok(&["impair", "ls", "--format={{.interface}} {{.to}} {{.asked}}"])
    };

    let netem = "{delay: 1ms, rules: [{to: 10.0.0.0/8, delay: 2ms}, {to: [10.0.0.2, 'fd00::/8'], rate: 1mbit, queue: 64kb}]}";
    let expected =
        "eth1 [] delay 1ms\neth1 [10.0.0.0/8] delay 2ms\neth1 [10.0.0.2 fd00::/8] rate 1mbit, queue 64kb\n";
    assert_eq!(up(netem), expected);
    let before = rows(&lab)[1].impairment;
    assert_eq!((up(netem).as_str(), rows(&lab)[1].impairment), (expected, before));

    lab.ok(&words("impair set a:eth0 --to b --delay 3ms"));
    lab.ok(&words("impair set a:eth1 --to 192.0.2.1 --delay 4ms"));
    let with_own =
        |of_file: &str| format!("eth0 [clab-x-b] delay 3ms\n{of_file}eth1 [192.0.2.1] delay 4ms\n");
    assert_eq!(up("{to: 10.0.0.3, delay: 5ms}"), with_own("eth1 [10.0.0.3] delay 5ms\n"));
    lab.ok(&words("impair set a:eth1 --to 10.0.0.3 --loss 100% --seed 1"));
    assert_eq!(
        up("{to: 10.0.0.3, delay: 6ms}"),
        with_own("eth1 [10.0.0.3] delay 6ms\n") + "eth1 [10.0.0.3] loss 100%, seed 1\n"
    );
    lab.ok(&words("impair rm a:eth1 --to 10.0.0.3"));
    assert_eq!(up(""), with_own(""));
    assert_says(
        &up("{seed: 7, rules: [{to: 10.0.0.3, loss: 1}]}"),
        &[&format!("seed {}", independent_seed(7, 2))],
    );

    // A node has this name while it starts.
    lab.ok(&words("rename clab-x-b clab-x-b.new"));
    assert_says(&lab.ok(&words("trace clab-x-a clab-x-b.new")), &["impaired by the rule to clab-x-b"]);

    write("{to: b, delay: 5ms}");
    assert_says(
        &lab.fails(&words("lab check /tmp/x.clab.yml"), 2),
        &["invalid destination 'b' in netem: give an IP address"],
    );
}

#[test]
fn fifty_containers_with_a_rule_for_each_other_lose_nothing() {
    let lab = Lab::new();
    // All 2,450 queues hold a frame at the same time.
    let mesh = Mesh::new(&lab, 50, Duration::from_secs(2));
    assert_eq!(mesh.exchange(Duration::ZERO).len(), 50 * 49);

    eventually("each rule has forwarded its datagram", || {
        let released: Vec<u64> = rows(&lab).iter().map(|row| row.stats.released).collect();
        ensure!(released == [1; 50 * 49], "{released:?}");
        Ok(())
    });
}
