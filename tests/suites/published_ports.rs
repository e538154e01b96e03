//! Published ports: which container gets a port, how ports are shown, and how long they stay published.

use anyhow::ensure;
use vswitch_proto::api::{Problem, ProblemArea};
use vswitch_tests::ctl::assert_says;
use vswitch_tests::lab::Lab;
use vswitch_tests::wait::{eventually, wait_until};

/// Sockets of the host that listen on a TCP port, as `ADDRESS:PORT`.
fn listening(lab: &Lab, port: &str) -> Vec<String> {
    let sockets = lab.sh("busybox netstat -ltn");
    let local = sockets.lines().filter_map(|line| line.split_whitespace().nth(3));
    let mut found: Vec<String> =
        local.filter(|at| at.ends_with(&format!(":{port}"))).map(str::to_owned).collect();
    found.sort();
    found
}

fn ports(lab: &Lab, container: &str) -> String {
    lab.ok(&["ps", "-a", &format!("--filter=name=^{container}$"), "--format={{.Ports}}"]).trim_end().into()
}

#[test]
fn ports_are_shown_as_docker_shows_them() {
    let lab = Lab::new();
    let options = [
        "-p=8080:80",
        "-p=127.0.0.1:5353:53/udp",
        "-p=[::1]:9000:90",
        "--expose=443",
        "-p=7000-7002:7000-7002",
    ];
    lab.run_idle("web", &options);
    assert_eq!(
        lab.ok(&["port", "web"]),
        "53/udp -> 127.0.0.1:5353\n\
         80/tcp -> 0.0.0.0:8080\n80/tcp -> [::]:8080\n\
         90/tcp -> [::1]:9000\n\
         7000/tcp -> 0.0.0.0:7000\n7000/tcp -> [::]:7000\n\
         7001/tcp -> 0.0.0.0:7001\n7001/tcp -> [::]:7001\n\
         7002/tcp -> 0.0.0.0:7002\n7002/tcp -> [::]:7002\n"
    );
    assert_eq!(lab.ok(&["port", "web", "80"]), "0.0.0.0:8080\n[::]:8080\n");
    assert_eq!(lab.ok(&["port", "web", "53/udp"]), "127.0.0.1:5353\n");
    assert!(lab.fails(&["port", "web", "53"], 3).contains("no public port '53/tcp' published for web"));
    assert!(lab.ok(&["port", "ls"]).contains("eth0"), "the ports of the switch are still listed");
    assert_eq!(
        ports(&lab, "web"),
        "443/tcp, 0.0.0.0:7000-7002->7000-7002/tcp, [::]:7000-7002->7000-7002/tcp, 127.0.0.1:5353->53/udp, \
         0.0.0.0:8080->80/tcp, [::]:8080->80/tcp, [::1]:9000->90/tcp"
    );
    let shown = |format: &str| lab.ok(&["inspect", "--format", format, "web"]).trim_end().to_owned();
    assert_eq!(shown(r#"{{(index (index .NetworkSettings.Ports "80/tcp") 1).HostPort}}"#), "8080");
    assert_eq!(
        shown(r#"{{json (index .HostConfig.PortBindings "53/udp")}}"#),
        r#"[{"HostIp":"127.0.0.1","HostPort":"5353"}]"#
    );
    assert_eq!(shown(r#"{{json (index .Config.ExposedPorts "443/tcp")}}"#), "{}");
    assert_eq!(shown(r#"{{json (index .NetworkSettings.Ports "443/tcp")}}"#), "null");
    let filtered = |filter: &str| lab.ok(&["ps", "--filter", filter, "--format={{.Names}}"]);
    assert_eq!((filtered("publish=8080").as_str(), filtered("publish=80").as_str()), ("web\n", ""));
    assert_eq!((filtered("expose=443").as_str(), filtered("expose=444").as_str()), ("web\n", ""));
    assert_eq!(listening(&lab, "8080"), ["0.0.0.0:8080", ":::8080"]);
}

#[test]
fn a_port_is_one_containers_until_that_ends() {
    let lab = Lab::new();
    lab.run_idle("web", &["-p=8080:80"]);
    let run = ["run", "-d", "--name=other", "-p=8080:80", "--", "sleep", "100000"];
    assert!(lab.fails(&run, 4).contains("port 8080 is published by container web"));
    assert_eq!(lab.ok(&["ps", "-aq", "--filter=name=other"]), "", "nothing is left of it");
    // Another protocol and a range do not conflict.
    lab.run_idle("udp", &["-p=8080:80/udp"]);
    lab.run_idle("range", &["-p=8080-8081:80"]);
    assert!(ports(&lab, "range").starts_with("0.0.0.0:8081->80/tcp"), "{}", ports(&lab, "range"));
    lab.fails(&["run", "-d", "-p=8080-8081:80", "--", "sleep", "100000"], 4);

    lab.ok(&["stop", "-t=0", "web"]);
    assert_eq!((ports(&lab, "web").as_str(), listening(&lab, "8080").len()), ("", 0));
    lab.ok(&run);
    assert!(lab.fails(&["start", "web"], 4).contains("port 8080 is published by container other"));
    lab.ok(&["rm", "-f", "other"]);
    lab.ok(&["start", "web"]);
    lab.ok(&["kill", "web"]);
    wait_until("nothing listens", || listening(&lab, "8080"), Vec::is_empty);
    lab.ok(&["start", "web"]);
    lab.ok(&["restart", "-t=0", "web"]);
    assert_eq!(ports(&lab, "web"), "0.0.0.0:8080->80/tcp, [::]:8080->80/tcp");

    let _program = lab.occupy("8090");
    let run = ["run", "-d", "-p=8090:80", "--", "sleep", "100000"];
    assert_says(&lab.fails(&run, 4), &["port 8090 is in use by process ", " (busybox)"]);
    let run = ["run", "-d", "-p=192.0.2.1:80:80", "--", "sleep", "100000"];
    assert!(lab.fails(&run, 2).contains("192.0.2.1 is not an address of this host"));
}

#[test]
fn free_ports_are_found_and_kept() {
    let mut lab = Lab::new();
    lab.run_idle("web", &["-p=80", "-P", "--expose=90-91"]);
    let before = lab.ok(&["port", "web"]);
    assert_eq!(before.lines().count(), 6, "{before}");
    for port in ["80", "90", "91"] {
        let places = lab.ok(&["port", "web", port]);
        let numbers: Vec<&str> = places.lines().filter_map(|line| line.rsplit(':').next()).collect();
        assert!(numbers.len() == 2 && numbers[0] == numbers[1], "the same for IPv4 and IPv6: {places}");
        assert_eq!(listening(&lab, numbers[0]).len(), 2);
    }
    lab.kill9();
    lab.start();
    assert_eq!(lab.ok(&["port", "web"]), before);
}

#[test]
fn a_container_without_a_way_out_has_no_ports() {
    let lab = Lab::new();
    let run = |options: &[&str]| {
        lab.ctl(&[&["run", "-d"], options, &["-p=8080:80", "--", "sleep", "100000"]].concat())
    };
    let on_host = run(&["--net=host", "--name=host"]);
    assert!(
        on_host.code == 0
            && on_host.stderr.contains("Published ports are discarded when using host network mode"),
        "{on_host:?}"
    );
    lab.ok(&["network", "create", "--internal", "closed"]);
    let inside = run(&["--net=closed", "--name=inside"]);
    assert!(
        inside.code == 0
            && inside.stderr.contains("none of the container's networks has external connectivity"),
        "{inside:?}"
    );
    assert_eq!((ports(&lab, "host").as_str(), ports(&lab, "inside").as_str()), ("", "80/tcp"));
    let sharing = run(&["--net=container:inside"]);
    assert_eq!(sharing.code, 2, "{sharing:?}");
    assert!(
        sharing.stderr.contains("conflicting options: port publishing and the container type network mode")
    );
    assert_eq!(listening(&lab, "8080").len(), 0);

    // The ports open when the container joins its first network with external access, and close when it leaves the last one.
    lab.ok(&["network", "connect", "bridge", "inside"]);
    assert_eq!(ports(&lab, "inside"), "0.0.0.0:8080->80/tcp, [::]:8080->80/tcp");
    lab.ok(&["network", "create", "open"]);
    lab.ok(&["network", "connect", "open", "inside"]);
    lab.ok(&["network", "disconnect", "bridge", "inside"]);
    assert_eq!(listening(&lab, "8080").len(), 2);
    lab.ok(&["network", "disconnect", "open", "inside"]);
    assert_eq!((ports(&lab, "inside").as_str(), listening(&lab, "8080").len()), ("80/tcp", 0));
}

#[test]
fn a_port_that_another_program_took_is_reported_and_comes_back() {
    let mut lab = Lab::new();
    lab.run_idle("web", &["-p=8080:80", "-p=8081:81"]);
    let before = ports(&lab, "web");
    lab.kill9();
    assert_eq!(listening(&lab, "8080").len(), 0);
    let program = lab.occupy("8080");
    lab.start();
    assert!(lab.inspect("web").state.running);
    assert_eq!(ports(&lab, "web"), before);
    let taken = "port 8080 is in use by process ";
    let problems = || lab.http("GET", "/v1/problems", "").parsed::<Vec<Problem>>();
    let is_told = |p: &Problem| p.area == ProblemArea::Ports && p.message.contains(taken);
    wait_until("the problem is reported", problems, |problems| problems.iter().any(is_told));
    assert!(lab.ok(&["port", "ls"]).contains(taken));
    assert_eq!(listening(&lab, "8081").len(), 2, "the other port is there");
    // The port is still reserved for the container.
    let run = ["run", "-d", "-p=8080:80", "--", "sleep", "100000"];
    assert!(lab.fails(&run, 4).contains("port 8080 is published by container web"));
    drop(program);
    eventually("the port is back", || {
        ensure!(listening(&lab, "8080").len() == 2);
        let problems: Vec<Problem> = lab.http("GET", "/v1/problems", "").parsed();
        ensure!(problems.iter().all(|problem| problem.area != ProblemArea::Ports), "{problems:?}");
        Ok(())
    });
}

#[test]
fn ports_are_added_and_removed_while_a_container_runs() {
    let mut lab = Lab::new();
    lab.run_idle("web", &["-p=8080:80"]);
    lab.run_idle("other", &["-p=9000:80"]);
    lab.ok(&["port", "add", "web", "8081:90", "127.0.0.1:5353:53/udp"]);
    let all = "127.0.0.1:5353->53/udp, 0.0.0.0:8080->80/tcp, [::]:8080->80/tcp, 0.0.0.0:8081->90/tcp, [::]:8081->90/tcp";
    assert_eq!((ports(&lab, "web").as_str(), listening(&lab, "8081").len()), (all, 2));

    let _program = lab.occupy("8090");
    for (port, told) in [
        ("9000:80", "port 9000 is published by container other"),
        ("8090:80", "port 8090 is in use by process "),
        ("8080:80", "8080:80/tcp is already published by web"),
    ] {
        assert!(lab.fails(&["port", "add", "web", "8082:82", port], 4).contains(told));
    }
    assert!(
        lab.fails(&["port", "add", "web", "8080:82"], 2)
            .contains("port 8080 is mapped to two container ports")
    );
    let on_loopback = "is already published on 127.0.0.1";
    assert!(lab.fails(&["port", "add", "web", "5353:53/udp"], 2).contains(on_loopback));
    assert!(lab.fails(&["port", "add", "web", "127.0.0.1:8082:82", "8082:82"], 2).contains(on_loopback));
    assert!(
        lab.fails(&["port", "add", "web", "127.0.0.1:8080:80"], 2).contains("already published on 0.0.0.0")
    );
    let too_many = lab.fails(&["port", "add", "web", "20000-21999:20000-21999"], 2);
    assert!(
        too_many.contains("more than 2048 published ports") && too_many.contains("IPv4 and IPv6"),
        "{too_many}"
    );
    assert_eq!(
        (ports(&lab, "web").as_str(), listening(&lab, "8082").len()),
        (all, 0),
        "nothing is half done"
    );

    lab.ok(&["port", "rm", "web", "8080", "53/udp"]);
    let left = "0.0.0.0:8081->90/tcp, [::]:8081->90/tcp";
    assert_eq!((ports(&lab, "web").as_str(), listening(&lab, "8080").len()), (left, 0));
    assert!(lab.fails(&["port", "rm", "web", "80"], 3).contains("no public port '80/tcp' published for web"));
    lab.ok(&["restart", "-t=0", "web"]);
    lab.kill9();
    lab.start();
    assert_eq!((ports(&lab, "web").as_str(), listening(&lab, "8081").len()), (left, 2));

    // For a stopped container, port changes take effect at its next start.
    lab.ok(&["stop", "-t=0", "web"]);
    lab.ok(&["port", "add", "web", "8080:80"]);
    lab.ok(&["port", "rm", "web", "0.0.0.0:8081"]);
    assert_eq!(listening(&lab, "8080").len(), 0);
    lab.ok(&["start", "web"]);
    assert_eq!(ports(&lab, "web"), "0.0.0.0:8080->80/tcp, [::]:8080->80/tcp");
}

/// Trying the taken ports again for each request would take longer than the client waits.
#[test]
fn many_ports_come_from_one_range() {
    let lab = Lab::new();
    let flags: Vec<String> =
        (1..=1000).map(|port| format!("--publish=127.0.0.1:20000-20999:{port}")).collect();
    let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
    lab.ok(&[&["run", "-d", "--name=pool"], &flags[..], &["sleep", "1000"]].concat());
    assert_eq!(lab.ok(&["port", "pool", "1000"]), "127.0.0.1:20999\n");
}
