//! The CNI plugin: every operation in the specification, with valid and invalid input.

use std::collections::BTreeSet;
use std::fs;
use std::thread;

use anyhow::ensure;
use serde_json::{Value, json};
use vswitch_tests::cni::Pod;
use vswitch_tests::ctl::assert_says;
use vswitch_tests::footprint::Footprint;
use vswitch_tests::process::Process;
use vswitch_tests::wait::{eventually, wait_until};
use vswitch_tests::{Cluster, Host, Lab};

#[test]
fn a_pod_has_its_interface_from_add_to_del() {
    let lab = Lab::new();
    let web = Pod { interface: "net7".into(), ..Pod::new(&lab, "web") };
    let added = web.does(&lab, "ADD");
    assert_eq!(
        added,
        json!({
            "cniVersion": "1.1.0",
            "interfaces": [{ "name": "net7", "mac": "02:42:0a:05:00:02", "mtu": 1500, "sandbox": "/run/netns/web" }],
            "ips": [{ "address": "10.5.0.2/24", "gateway": "10.5.0.1", "interface": 0 }],
            "routes": [{ "dst": "0.0.0.0/0", "gw": "10.5.0.1" }],
            "dns": { "nameservers": ["10.5.0.1"] },
        })
    );
    assert!(web.run(&lab, "ip -o addr show net7").contains("10.5.0.2/24"));
    // The pod is listed like any other container, and its name resolves.
    lab.run_idle("lab", &["--net=pods"]);
    lab.assert_reaches("lab", "web");
    web.run(&lab, "busybox ping -c 1 -W 30 10.5.0.1");
    assert_eq!(
        lab.ok(&["ps", "--filter=name=web", "--format={{.Names}} {{.Owner}} {{.State}}"]),
        "web cni running\n"
    );
    assert_eq!(lab.ok(&["port", "ls", "--format={{.container}} {{.owner}}"]), "web cni\nlab lab\n");
    let members = lab.inspect_network("pods").containers;
    let owners: BTreeSet<_> =
        members.values().map(|member| (member.name.as_str(), member.owner.as_str())).collect();
    assert_eq!(owners, [("lab", ""), ("web", "cni")].into());
    assert_eq!(lab.inspect("web").config.labels["io.kubernetes.pod.namespace"], "default");
    // While a process runs in the container, only the runtime may remove it, not the user.
    let mut program = Process::spawn(&lab, &["nsenter", "--net=/run/netns/web", "sleep", "100000"]);
    wait_until("the program is in the container", || lab.sh("ip netns pids web"), |pids| !pids.is_empty());
    assert!(lab.fails(&["rm", "-f", "web"], 4).contains("is run by cni"));
    program.signal("KILL");
    program.wait();
    assert!(lab.fails(&["rm", "web"], 4).contains("is run by cni"));

    let with_result = web.with("prevResult", added.clone());
    with_result.does(&lab, "CHECK");
    with_result.does(&lab, "DEL");
    assert!(!web.run(&lab, "ip -o link").contains("net7"));
    assert_eq!(lab.ok(&["ps", "-a", "--format={{.Names}}"]), "lab\n");
    // The address is free at once.
    let again = web.with("runtimeConfig", json!({ "ips": ["10.5.0.2"] })).does(&lab, "ADD");
    assert_eq!(again["ips"], added["ips"]);
}

#[test]
fn every_step_says_what_is_wrong() {
    let lab = Lab::new();
    let pod = Pod::new(&lab, "pod");
    let with = |change: &dyn Fn(&mut Pod)| {
        let mut changed = pod.clone();
        change(&mut changed);
        changed
    };
    let no_id = with(&|pod| pod.id = String::new());
    let bad_id = with(&|pod| pod.id = "a/b".into());
    let no_interface = with(&|pod| pod.interface = String::new());
    let no_netns = with(&|pod| pod.netns = String::new());
    for step in ["ADD", "DEL", "CHECK"] {
        for (pod, variable) in
            [(&no_id, "CNI_CONTAINERID"), (&bad_id, "CNI_CONTAINERID"), (&no_interface, "CNI_IFNAME")]
        {
            let message = pod.fails(&lab, step, 4);
            assert!(message.contains(variable), "{step}: {message}");
        }
        for name in ["a/b", "much-too-long-name", ".", "a b"] {
            assert_says(&with(&|pod| pod.interface = name.into()).fails(&lab, step, 4), &["CNI_IFNAME"]);
        }
    }
    for step in ["ADD", "CHECK"] {
        assert!(no_netns.fails(&lab, step, 4).contains("CNI_NETNS is missing"));
    }
    assert!(pod.fails(&lab, "REMOVE", 4).contains("ADD, DEL, CHECK, GC, STATUS, VERSION"));
    for step in ["ADD", "DEL", "CHECK", "GC", "STATUS"] {
        assert_says(&pod.with("cniVersion", json!("0.1.0")).fails(&lab, step, 1), &["\"0.1.0\""]);
        let (misspelt, invalid) =
            (pod.with("subnt", json!("10.0.0.0/24")), pod.with("subnet", json!("10.0.0.0/240")));
        if ["DEL", "GC"].contains(&step) {
            // DEL and GC must succeed even with a configuration that ADD rejects.
            let of_ipam = pod.with("ipam", json!({ "type": "vswitch", "network": "blue" }));
            for config in [misspelt, invalid, of_ipam, pod.with("name", json!("a b"))] {
                config.with("cni.dev/valid-attachments", json!([])).does(&lab, step);
            }
        } else {
            assert!(misspelt.fails(&lab, step, 2).contains("unknown key subnt"));
            assert!(invalid.fails(&lab, step, 7).contains("subnet is \"10.0.0.0/240\""));
        }
        assert_says(
            &Pod { config: json!(["pods"]), ..pod.clone() }.fails(&lab, step, 6),
            &["not a JSON object"],
        );
    }
    // These operations were added in CNI 1.1.0.
    for step in ["GC", "STATUS"] {
        pod.with("cniVersion", json!("1.0.0")).fails(&lab, step, 1);
    }
    let gone = Pod { netns: "/run/netns/gone".into(), ..pod.clone() };
    assert!(gone.fails(&lab, "ADD", 3).contains("/run/netns/gone, which does not exist"));
    assert!(pod.with("create", json!(false)).fails(&lab, "ADD", 7).contains("pods"));
    assert_says(&pod.with("driver", json!("macvlan")).fails(&lab, "ADD", 7), &["macvlan"]);
    pod.fails(&lab, "CHECK", 7);
    assert!(pod.fails(&lab, "GC", 7).contains("cni.dev/valid-attachments is missing"));
    assert!(pod.with("prevResult", json!("none")).fails(&lab, "ADD", 7).contains("prevResult"));
    pod.with("prevResult", json!({ "cniVersion": "1.1.0" })).fails(&lab, "CHECK", 3);
    // None of these calls left anything behind.
    assert_eq!(lab.ok(&["ps", "-aq"]), "");
    let versions = json!(["0.3.0", "0.3.1", "0.4.0", "1.0.0", "1.1.0"]);
    assert_eq!(pod.does(&lab, "VERSION")["supportedVersions"], versions);
}

#[test]
fn settings_of_a_network_that_exists_are_compared() {
    let lab = Lab::new();
    let pod = Pod::new(&lab, "pod").with("options", json!({ "vswitch.egress": "off" }));
    pod.does(&lab, "ADD");
    // Add another pod with the same configuration, and a pod whose configuration omits these settings.
    Pod { config: pod.config.clone(), ..Pod::new(&lab, "next") }.does(&lab, "ADD");
    Pod::new(&lab, "plain").does(&lab, "ADD");
    let other = Pod { config: pod.config.clone(), ..Pod::new(&lab, "other") };
    for (key, value, told) in [
        ("options", json!({ "vswitch.egress": "on" }), "was created without vswitch.egress=on"),
        ("subnet", json!("10.9.0.0/24"), "has 10.5.0.0/24, not 10.9.0.0/24"),
        ("gateway", json!("10.5.0.9"), "has the gateway 10.5.0.1, not 10.5.0.9"),
        ("mtu", json!(1300), "com.docker.network.driver.mtu=1300"),
        ("driver", json!("overlay"), "does not use the driver overlay"),
        ("internal", json!(true), "created without --internal"),
    ] {
        assert_says(&other.with(key, value).fails(&lab, "ADD", 7), &[told]);
    }
    lab.ok(&["network", "create", "--internal", "closed"]);
    let open = other.with("name", json!("closed")).with("subnet", json!(null)).with("options", json!(null));
    assert!(open.with("internal", json!(false)).fails(&lab, "ADD", 7).contains("internal is false"));
    open.does(&lab, "ADD");
}

#[test]
fn an_interface_that_exists_is_not_added_again() {
    let lab = Lab::new();
    let pod = Pod::new(&lab, "pod");
    let first = pod.does(&lab, "ADD");
    assert_says(&pod.fails(&lab, "ADD", 11), &["already connected"]);
    pod.with("prevResult", first).does(&lab, "CHECK");
    // An interface that another program created is not taken over either.
    let other = Pod::new(&lab, "other");
    other.run(&lab, "ip tuntap add eth0 mode tap");
    assert_says(&other.fails(&lab, "ADD", 100), &["eth0"]);
    assert_eq!(lab.ok(&["ps", "-a", "--format={{.Names}}"]), "pod\n");
    // The container gets a second interface in another network, and keeps it when the first is removed.
    let second = Pod { interface: "eth1".into(), ..pod.clone() };
    let second = second.with("name", json!("more")).with("subnet", json!("10.6.0.0/24"));
    let added = second.does(&lab, "ADD");
    assert_eq!(added["ips"][0]["address"], "10.6.0.2/24");
    pod.does(&lab, "DEL");
    let links = pod.run(&lab, "ip -o link");
    assert!(links.contains("eth1") && !links.contains("eth0"), "{links}");
    second.with("prevResult", added).does(&lab, "CHECK");
    second.does(&lab, "DEL");
    assert_eq!(lab.ok(&["ps", "-aq"]), "");
}

#[test]
fn several_networks_can_be_asked_for_at_once() {
    let lab = Lab::new();
    let pod = Pod::new(&lab, "pod");
    let pods: Vec<Pod> = (0..6)
        .map(|n| {
            let pod = Pod { interface: format!("net{n}"), ..pod.clone() };
            pod.with("name", json!(format!("pods{n}"))).with("subnet", json!(format!("10.{n}.0.0/24")))
        })
        .collect();
    let host: &Host = &lab;
    for _ in 0..3 {
        thread::scope(|scope| pods.iter().for_each(|pod| drop(scope.spawn(|| pod.does(host, "ADD")))));
        let links = pod.run(&lab, "ip -o link");
        assert!(pods.iter().all(|pod| links.contains(&pod.interface)), "{links}");
        thread::scope(|scope| pods.iter().for_each(|pod| drop(scope.spawn(|| pod.does(host, "DEL")))));
        assert_eq!(lab.ok(&["ps", "-aq"]), "");
    }
}

#[test]
fn results_have_the_form_of_the_version_and_follow_those_of_others() {
    let lab = Lab::new();
    let old = Pod::new(&lab, "old").with("cniVersion", json!("0.4.0"));
    let added = old.does(&lab, "ADD");
    assert_eq!(added["ips"][0]["version"], "4");
    assert_eq!(added["interfaces"][0].get("mtu"), None);
    // An earlier plugin in the chain has created an interface.
    let previous = json!({
        "cniVersion": "1.1.0",
        "interfaces": [{ "name": "first0", "sandbox": "/run/netns/chained" }],
        "ips": [{ "address": "192.0.2.9/24", "interface": 0 }],
        "dns": { "nameservers": ["192.0.2.53"] },
    });
    let chained = Pod::new(&lab, "chained").with("prevResult", previous.clone());
    let added = chained.does(&lab, "ADD");
    assert_eq!(added["interfaces"][0], previous["interfaces"][0]);
    assert_eq!((&added["interfaces"][1]["name"], &added["ips"][1]["interface"]), (&json!("eth0"), &json!(1)));
    assert_eq!(added["dns"], previous["dns"]);
    // DNS settings in the configuration take precedence over the gateway.
    let dns = json!({ "nameservers": ["192.0.2.1"], "search": ["a.example"] });
    let configured = Pod::new(&lab, "configured").with("dns", dns.clone());
    assert_eq!(configured.does(&lab, "ADD")["dns"], dns);
}

#[test]
fn versions_0_3_have_their_format_and_lack_the_later_commands() {
    let lab = Lab::new();
    let pod = Pod::new(&lab, "pod").with("subnet6", json!("fd05::/64"));
    let previous = json!({ "interfaces": [{ "name": "first0" }], "ips": [{ "address": "192.0.2.9/24", "interface": 0 }] });
    for version in ["0.3.0", "0.3.1"] {
        let pod = pod.with("cniVersion", json!(version));
        let chosen = json!({ "ips": ["10.5.0.7", "fd05::7"], "mac": "02:00:00:00:00:07" });
        assert_eq!(
            pod.with("runtimeConfig", chosen).with("prevResult", previous.clone()).does(&lab, "ADD"),
            json!({
                "cniVersion": version,
                "interfaces": [{ "name": "first0" }, { "name": "eth0", "mac": "02:00:00:00:00:07", "sandbox": pod.netns }],
                "ips": [
                    { "version": "4", "address": "192.0.2.9/24", "interface": 0 },
                    { "version": "4", "address": "10.5.0.7/24", "gateway": "10.5.0.1", "interface": 1 },
                    { "version": "6", "address": "fd05::7/64", "gateway": "fd05::1", "interface": 1 },
                ],
                "routes": [{ "dst": "0.0.0.0/0", "gw": "10.5.0.1" }, { "dst": "::/0", "gw": "fd05::1" }],
                "dns": { "nameservers": ["10.5.0.1"] },
            })
        );
        for (step, since) in [("CHECK", "one of 0.4.0,"), ("GC", "one of 1.1.0"), ("STATUS", "one of 1.1.0")]
        {
            assert_says(&pod.fails(&lab, step, 1), &[version, since]);
        }
        // Before 0.4.0, DEL has no prevResult.
        pod.does(&lab, "DEL");
        assert_eq!(lab.ok(&["ps", "-aq"]), "");
    }
}

#[test]
fn a_runtime_chooses_addresses_names_and_ports() {
    let lab = Lab::with_idle(&["lab"]);
    let web = Pod::new(&lab, "web").with(
        "runtimeConfig",
        json!({
            "ips": ["10.5.0.77/24"], "mac": "02:00:00:00:00:77", "aliases": ["front"],
            "portMappings": [{ "hostPort": 8080, "containerPort": 80, "protocol": "tcp" }],
        }),
    );
    let added = web.does(&lab, "ADD");
    assert_eq!(added["ips"][0]["address"], "10.5.0.77/24");
    assert_eq!(added["interfaces"][0]["mac"], "02:00:00:00:00:77");
    lab.ok(&["network", "connect", "pods", "lab"]);
    lab.assert_reaches("lab", "front");
    assert_eq!(lab.ok(&["port", "web", "80"]), "0.0.0.0:8080\n[::]:8080\n");
    let server = format!("nsenter --net={} busybox httpd -p 80 -h /tmp/www", web.netns);
    lab.sh(&format!("mkdir /tmp/www; echo hello >/tmp/www/index.html; {server}"));
    let fetched = lab.sh("busybox wget -qO- http://127.0.0.1:8080/");
    assert_eq!(fetched, "hello\n");
    // Neither the address nor the port can be assigned twice, and a rejected call leaves nothing behind.
    for (key, value) in
        [("ips", json!(["10.5.0.77"])), ("portMappings", json!([{ "hostPort": 8080, "containerPort": 80 }]))]
    {
        let second = Pod::new(&lab, key);
        let message = second.with("runtimeConfig", json!({ key: value })).fails(&lab, "ADD", 11);
        assert!(message.contains("77") || message.contains("8080"), "{message}");
    }
    web.does(&lab, "DEL");
    lab.sh("! busybox wget -qO- http://127.0.0.1:8080/ 2>/dev/null");
    // Podman passes addresses the older way, in CNI_ARGS. Its containers must not be mistaken for Kubernetes pods.
    let podman = Pod {
        arguments: "IgnoreUnknown=1;K8S_POD_NAME=old;IP=10.5.0.78;MAC=02:00:00:00:00:78".into(),
        ..Pod::new(&lab, "podman")
    };
    assert_eq!(podman.does(&lab, "ADD")["ips"][0]["address"], "10.5.0.78/24");
    assert_eq!(lab.ok(&["ps", "--filter=name=old", "--format={{.Owner}}"]), "podman\n");
    let lower = Pod { arguments: "ip=10.5.0.9;mac=02:00:00:00:00:09".into(), ..Pod::new(&lab, "lower") };
    let args = json!({ "cni": { "ips": ["10.5.0.10"], "mac": "02:00:00:00:00:10" } });
    for (pod, address, mac) in [
        (lower, "10.5.0.9/24", "02:00:00:00:00:09"),
        (Pod::new(&lab, "args").with("args", args), "10.5.0.10/24", "02:00:00:00:00:10"),
    ] {
        let added = pod.does(&lab, "ADD");
        assert_eq!(added["ips"][0]["address"], address);
        assert_eq!(added["interfaces"][0]["mac"], mac);
    }
}

#[test]
fn keys_match_in_any_letter_case() {
    let lab = Lab::new();
    let port = json!({ "HostPort": 8080, "ContainerPort": 80, "Protocol": "udp", "HostIP": "127.0.0.1" });
    let config = json!({
        "CNIVersion": "1.1.0", "Name": "pods", "Type": "vswitch", "Subnet": "10.5.0.0/24",
        "RuntimeConfig": { "PortMappings": [port] },
    });
    let pod = Pod { config, ..Pod::new(&lab, "pod") };
    let added = pod.with("PrevResult", json!({ "Interfaces": [{ "Name": "first0" }] })).does(&lab, "ADD");
    assert_eq!(
        (&added["interfaces"][0]["name"], &added["ips"][0]["interface"]),
        (&json!("first0"), &json!(1))
    );
    assert_eq!(lab.ok(&["port", "pod"]), "80/udp -> 127.0.0.1:8080\n");
    let interface = json!({ "Name": "eth0", "Mac": added["interfaces"][1]["mac"] });
    let result = json!({ "Interfaces": [interface], "IPs": [{ "Address": "10.5.0.2/24" }] });
    pod.with("PrevResult", result).does(&lab, "CHECK");
    pod.with("cni.dev/valid-attachments", json!([{ "ContainerID": "pod", "IfName": "eth0" }]))
        .does(&lab, "GC");
    assert_eq!(lab.names(), ["pod"]);
    pod.does(&lab, "DEL");
    assert_eq!(lab.ok(&["ps", "-aq"]), "");
}

#[test]
fn traffic_above_the_bandwidth_is_dropped() {
    let lab = Lab::new();
    // 8 kbit/s allows one of these pings per second, so all of them would take 50 seconds.
    let limit = json!({ "bandwidth": { "egressRate": 8000, "egressBurst": 16000 } });
    let slow = Pod::new(&lab, "slow").with("runtimeConfig", limit);
    slow.does(&lab, "ADD");
    assert_is_limited(&lab, &slow.netns);
}

/// Checks that a rate limit of 8 kbit/s drops most of 50 pings from a network namespace to its gateway.
fn assert_is_limited(lab: &Lab, netns: &str) {
    let dropped = lab.dropped("rate_limit");
    let flood = format!("nsenter --net={netns} busybox ping -c 50 -i 0.02 -s 1000 -W 1 10.5.0.1 || true");
    let summary = lab.sh(&flood);
    let received = summary.lines().find(|line| line.contains("packets transmitted")).expect("a summary");
    let received: u32 =
        received.split(", ").nth(1).and_then(|part| part.split(' ').next()?.parse().ok()).unwrap();
    assert!((1..25).contains(&received), "{summary}");
    let stats: Value = serde_json::from_str(&lab.ok(&["stats", "--format=json"])).unwrap();
    assert!(stats["drops"]["rate_limit"].as_u64().is_some_and(|drops| drops >= dropped + 25), "{stats}");
}

#[test]
fn the_manuals_networks_for_multus_connect_pods() {
    let lab = Lab::new();
    lab.ok(&["network", "create", "-d", "overlay", "--subnet=10.20.0.0/24", "storage"]);
    lab.ok(&["network", "create", "-d", "overlay", "--wire", "r1-r2"]);
    let lines = include_str!("../../docs/cni.md").lines();
    let configs: Vec<Value> = lines
        .filter_map(|line| line.strip_prefix("  config: "))
        .map(|config| serde_json::from_str(config.trim_matches('\'')).unwrap())
        .collect();
    let [r1, r2] = ["r1", "r2"].map(|id| {
        let pod = Pod::new(&lab, id);
        [0, 1].map(|n| Pod { interface: format!("net{}", n + 1), config: configs[n].clone(), ..pod.clone() })
    });
    r1.iter().chain(&r2).for_each(|pod| drop(pod.does(&lab, "ADD")));
    r1[0].run(&lab, &format!("busybox ping -c 1 -W 30 {}", lab.address("r2", "storage")));
    let link = || r1[1].run(&lab, "ip -o link show net2");
    wait_until("the wire has a carrier", link, |link| link.contains("LOWER_UP"));
    r2[1].run(&lab, "ip link set net2 down");
    wait_until("the wire has no carrier", link, |link| link.contains("NO-CARRIER"));
    r1.iter().chain(&r2).for_each(|pod| drop(pod.does(&lab, "DEL")));
    assert_eq!(lab.ok(&["ps", "-aq"]), "");
}

#[test]
fn gc_removes_what_the_runtime_has_forgotten() {
    let lab = Lab::new();
    let pods = ["kept", "lost", "gone"].map(|id| Pod::new(&lab, id));
    pods.iter().for_each(|pod| drop(pod.does(&lab, "ADD")));
    let elsewhere =
        Pod::new(&lab, "elsewhere").with("name", json!("more")).with("subnet", json!("10.6.0.0/24"));
    elsewhere.does(&lab, "ADD");
    lab.run_idle("lab", &["--net=pods"]);
    lab.sh("ip netns del gone");
    let valid =
        json!([{ "containerID": "kept", "ifname": "eth0" }, { "containerID": "lost", "ifname": "eth9" }]);
    let call = Pod { id: String::new(), netns: String::new(), interface: String::new(), ..pods[0].clone() };
    call.with("cni.dev/valid-attachments", valid).does(&lab, "GC");
    eventually("only these are left", || {
        let mut names: Vec<String> =
            lab.ok(&["ps", "-a", "--format={{.Names}}"]).lines().map(String::from).collect();
        names.sort();
        ensure!(names == ["elsewhere", "kept", "lab"], "{names:?}");
        Ok(())
    });
    assert!(!pods[1].run(&lab, "ip -o link").contains("eth0"));
}

#[test]
fn a_running_pod_keeps_its_interface_until_del() {
    let lab = Lab::new();
    let pod = Pod::new(&lab, "pod");
    pod.does(&lab, "ADD");
    let process = Process::spawn(
        &lab,
        &["nsenter", "--net=/run/netns/pod", "sh", "-c", "echo ready; exec sleep 100000"],
    );
    process.wait_for("ready");
    pod.with("cni.dev/valid-attachments", json!([])).does(&lab, "GC");
    let same_id = Pod { id: pod.id.clone(), ..Pod::new(&lab, "other") };
    assert_says(&same_id.call(&lab, "ADD").stdout, &["is run by cni"]);
    pod.run(&lab, "busybox ping -c 1 -W 60 10.5.0.1");
    pod.does(&lab, "DEL");
    assert!(lab.names().is_empty());
}

#[test]
fn check_finds_what_was_changed() {
    let lab = Lab::new();
    let pod = Pod::new(&lab, "pod");
    let pod = pod.with("prevResult", pod.does(&lab, "ADD"));
    for (damage, repair, told) in [
        ("ip route del default", "ip route add default via 10.5.0.1", "route"),
        ("ip link set eth0 down", "ip link set eth0 up; ip route add default via 10.5.0.1", "down"),
        (
            "ip addr del 10.5.0.2/24 dev eth0",
            "ip addr add 10.5.0.2/24 dev eth0",
            "lacks the address 10.5.0.2/24",
        ),
    ] {
        pod.run(&lab, &format!("sh -c '{damage}'"));
        let message = pod.fails(&lab, "CHECK", 100);
        assert!(message.contains(told), "{damage}: {message}");
        pod.run(&lab, &format!("sh -c '{repair}'"));
    }
    assert_says(&pod.fails(&lab, "CHECK", 100), &["route"]);
    pod.run(&lab, "ip route add default via 10.5.0.1");
    pod.does(&lab, "CHECK");
    let other =
        pod.with("prevResult", json!({ "interfaces": [{ "name": "eth0", "mac": "02:00:00:00:00:01" }] }));
    assert!(other.fails(&lab, "CHECK", 100).contains("prevResult"));
}

#[test]
fn without_a_daemon_del_succeeds_and_the_rest_says_so() {
    let mut lab = Lab::new();
    let pods = ["one", "two"].map(|id| Pod::new(&lab, id));
    pods.iter().for_each(|pod| drop(pod.does(&lab, "ADD")));
    lab.kill9();
    assert!(pods[0].fails(&lab, "STATUS", 51).contains("start vswitchd"));
    assert!(pods[0].fails(&lab, "ADD", 11).contains("start vswitchd"));
    pods[0].does(&lab, "DEL");
    lab.sh("ip netns del one");
    lab.start();
    lab.wait_until_gone("one");
    pods[1].does(&lab, "STATUS");
    pods[1].run(&lab, "busybox ping -c 1 -W 30 10.5.0.1");
    // The namespace is deleted before DEL, as happens when the container runtime's host reboots.
    lab.sh("ip netns del two");
    Pod { netns: String::new(), ..pods[1].clone() }.does(&lab, "DEL");
    lab.wait_until_gone("two");
}

#[test]
fn a_plugin_or_daemon_that_is_killed_leaves_nothing() {
    let mut lab = Lab::new();
    let pod = Pod::new(&lab, "pod")
        .with("runtimeConfig", json!({ "portMappings": [{ "hostPort": 8080, "containerPort": 80 }] }));
    pod.does(&lab, "ADD");
    pod.does(&lab, "DEL");
    let before = Footprint::of(&lab);
    for after_ms in [2, 5, 10, 15, 20, 30, 40, 60] {
        let limit = format!("{}", f64::from(after_ms) / 1000.0);
        for step in ["ADD", "DEL"] {
            pod.call_after(&lab, &["timeout", "-s", "KILL", &limit], step);
        }
        // The runtime cleans up after a failure, and tries again.
        pod.does(&lab, "DEL");
        pod.does(&lab, "ADD");
        pod.does(&lab, "DEL");
    }
    lab.wait_for_footprint(&before);
    for after_ms in [0, 5, 10, 20, 40] {
        thread::scope(|scope| {
            let host: &Host = &lab;
            let adding = scope.spawn(|| pod.call(host, "ADD"));
            thread::sleep(std::time::Duration::from_millis(after_ms));
            host.sh("pkill -KILL -x vswitchd");
            adding.join().expect("a call ends");
        });
        lab.kill9();
        lab.start();
        pod.does(&lab, "DEL");
        pod.does(&lab, "ADD");
        pod.does(&lab, "DEL");
        assert_eq!(lab.ok(&["ps", "-aq"]), "", "after {after_ms} ms");
        assert!(!pod.run(&lab, "ip -o link").contains("eth0"));
    }
    let ports = lab.ports();
    assert!(ports.is_empty(), "{ports:?}");
    assert!(fs::read_dir(lab.path("/run/netns")).unwrap().count() == 1);
}

#[test]
fn pods_on_three_hosts_at_once_get_an_address_each() {
    const PODS: usize = 8;
    let cluster = Cluster::joined(3);
    let config = json!({
        "cniVersion": "1.1.0", "name": "pods", "type": "vswitch", "driver": "overlay", "subnet": "10.5.0.0/24",
    });
    let pods: Vec<(&Lab, Pod)> = (0..3 * PODS)
        .map(|n| {
            let lab = &cluster.labs[n % 3];
            (lab, Pod { config: config.clone(), ..Pod::new(lab, &format!("pod{n}")) })
        })
        .collect();
    // The runtime retries a call that fails with "try again".
    let again = |lab: &Lab, pod: &Pod, step: &str| {
        eventually(&format!("{step} of {}", pod.id), || {
            let output = pod.call(lab, step);
            if output.code == 0 {
                return Ok(output.stdout);
            }
            assert!(output.stdout.contains("\"code\":11"), "{output:?}");
            pod.does(lab, "DEL");
            anyhow::bail!("{output:?}")
        })
    };
    let results: Vec<Value> = thread::scope(|scope| {
        let adding: Vec<_> =
            pods.iter().map(|(lab, pod)| scope.spawn(move || again(lab, pod, "ADD"))).collect();
        adding.into_iter().map(|one| serde_json::from_str(&one.join().unwrap()).unwrap()).collect()
    });
    let addresses: BTreeSet<String> =
        results.iter().map(|result| result["ips"][0]["address"].to_string()).collect();
    assert_eq!(addresses.len(), pods.len(), "{addresses:?}");
    let (lab, first) = &pods[0];
    for result in &results[1..4] {
        let address = result["ips"][0]["address"].as_str().and_then(|a| a.split('/').next()).unwrap();
        let command = format!("nsenter --net={} busybox ping -c 1 -W 1 {address}", first.netns);
        let ping = || lab.run(&["sh", "-c", &command]);
        wait_until(&format!("{address} is reached"), ping, |output| output.code == 0);
    }
    thread::scope(|scope| {
        pods.iter().for_each(|(lab, pod)| drop(scope.spawn(move || again(lab, pod, "DEL"))));
    });
    wait_until(
        "no address is leased",
        || cluster.labs[0].inspect_network("pods").containers,
        std::collections::BTreeMap::is_empty,
    );
}

/// Tests in which containerd calls the plugin. containerd needs root.
mod with_containerd {
    use vswitch_tests::containerd::Containerd;

    use super::*;

    #[test]
    fn pods_have_their_host_ports_and_bandwidth_limits() {
        let capabilities = json!({ "portMappings": true, "bandwidth": true });
        let plugin = json!({ "type": "vswitch", "subnet": "10.5.0.0/24", "capabilities": capabilities });
        let node = Containerd::new(&json!({ "cniVersion": "0.3.1", "name": "pods", "plugins": [plugin] }));
        let mut pods = Vec::new();
        for (name, host_port) in [("ingress", 8080), ("egress", 8081)] {
            let annotation = format!("kubernetes.io/{name}-bandwidth");
            pods.push(node.run_pod(name, host_port, &[(&annotation, "8k")]).unwrap());
            assert_eq!(node.ok(&["port", name, "80"]), format!("0.0.0.0:{host_port}\n[::]:{host_port}\n"));
            let url = format!("http://127.0.0.1:{host_port}/");
            let fetch = || node.run(&["timeout", "10", "busybox", "wget", "-qO-", &url]);
            wait_until("the host port answers", fetch, |page| page.stdout == "hello\n");
            assert_is_limited(&node, &node.netns_of(&pods[pods.len() - 1]));
        }
        // containerd reports a refusal, and cleans up after it.
        assert_says(&node.run_pod("third", 8080, &[]).unwrap_err().to_string(), &["8080"]);
        pods.iter().for_each(|pod| node.remove_pod(pod));
        assert_eq!(node.ok(&["ps", "-aq"]), "");
        node.sh("! busybox wget -qO- http://127.0.0.1:8080/ 2>/dev/null");
    }
}

/// Tests that use the CNI reference plugins, which may not be available without root.
mod with_reference_plugins {
    vswitch_needs::needs!(FullRun, Root, Installed("/usr/lib/cni/bridge"));

    use super::*;

    #[test]
    fn addresses_of_another_plugin_are_used_and_given_back() {
        let lab = Lab::new();
        let ipam = json!({ "type": "host-local", "ranges": [[{ "subnet": "10.7.0.0/24" }]], "dataDir": "/tmp/leases" });
        let pod = Pod::new(&lab, "pod").with("subnet", Value::Null).with("ipam", ipam);
        // Debian's plugins do not support the newest CNI version.
        let pod = pod.with("cniVersion", json!("1.0.0"));
        let added = pod.does(&lab, "ADD");
        assert_eq!(added["ips"][0]["address"], "10.7.0.2/24");
        assert_eq!(lab.address("pod", "pods"), "10.7.0.2");
        assert!(lab.path("/tmp/leases/pods/10.7.0.2").exists());
        pod.with("prevResult", added).does(&lab, "CHECK");
        pod.does(&lab, "DEL");
        assert!(!lab.path("/tmp/leases/pods/10.7.0.2").exists());
        // If the network cannot use the address, it is released to the IPAM plugin too.
        lab.run_idle("holder", &["--net=pods", "--ip=10.7.0.3"]);
        pod.fails(&lab, "ADD", 11);
        assert!(!lab.path("/tmp/leases/pods/10.7.0.3").exists());
        let missing = pod.with("ipam", json!({ "type": "nobody" })).fails(&lab, "ADD", 7);
        assert!(missing.contains("nobody") && missing.contains("CNI_PATH"), "{missing}");
    }

    /// Runs ADD in vswitch and then in `tuning`, and returns the pod with the result of that chain.
    fn add_with_tuned_mac(lab: &Lab, pod: &Pod, mac: &str) -> Pod {
        let pod = pod.with("cniVersion", json!("1.0.0"));
        let added = pod.does(lab, "ADD");
        let config = json!({ "cniVersion": "1.0.0", "name": "pods", "type": "tuning", "mac": mac, "prevResult": added });
        let tuned = Pod { plugin: "tuning".into(), config, ..pod.clone() }.does(lab, "ADD");
        pod.with("prevResult", tuned)
    }

    #[test]
    fn check_expects_the_mac_address_that_tuning_set() {
        let lab = Lab::new();
        let mac = "02:00:00:00:00:77";
        let pod = add_with_tuned_mac(&lab, &Pod::new(&lab, "pod"), mac);
        pod.does(&lab, "CHECK");
        pod.run(&lab, "busybox ping -c 1 -W 30 10.5.0.1");

        // CHECK still finds other damage, and any other MAC address, even the one that vswitch assigned.
        pod.run(&lab, "ip route del default");
        assert_says(&pod.fails(&lab, "CHECK", 100), &["no default route"]);
        for other in ["02:00:00:00:00:78", "02:42:0a:05:00:02"] {
            pod.run(&lab, &format!("ip link set eth0 address {other}"));
            assert_says(&pod.fails(&lab, "CHECK", 100), &[&format!("{other} instead of {mac}")]);
        }

        // Strict port security drops all frames from the new address.
        let strict =
            Pod::new(&lab, "strict").with("name", json!("strict")).with("subnet", json!("10.6.0.0/24"));
        let strict = strict.with("options", json!({ "vswitch.port-security": "strict" }));
        let message = add_with_tuned_mac(&lab, &strict, mac).fails(&lab, "CHECK", 100);
        assert_says(&message, &[&format!("{mac} instead of 02:42:0a:06:00:02")]);
    }

    /// Returns the interfaces through which a pod reaches external IPv4 and IPv6 addresses.
    fn outgoing_interfaces(lab: &Lab, pod: &Pod) -> [String; 2] {
        ["192.0.2.1", "2001:db8::1"].map(|address| {
            let route = pod.run(lab, &format!("ip route get {address}"));
            route.split(' ').skip_while(|word| *word != "dev").nth(1).unwrap().to_owned()
        })
    }

    #[test]
    fn the_first_network_keeps_the_default_routes() {
        let mut lab = Lab::new();
        let ipam = json!({
            "type": "host-local", "dataDir": "/tmp/leases", "routes": [{ "dst": "0.0.0.0/0" }, { "dst": "::/0" }],
            "ranges": [[{ "subnet": "10.7.0.0/24" }], [{ "subnet": "fd07::/64" }]],
        });
        let config = json!({ "cniVersion": "0.3.1", "name": "kernel", "type": "bridge", "ipam": ipam });
        let pod = Pod::new(&lab, "pod");
        Pod { plugin: "bridge".into(), config, ..pod.clone() }.does(&lab, "ADD");
        let [second, third] = [5, 6].map(|n| {
            let pod = Pod { interface: format!("net{n}"), ..pod.with("name", json!(format!("pods{n}"))) };
            pod.with("subnet", json!(format!("10.{n}.0.0/24"))).with("subnet6", json!(format!("fd0{n}::/64")))
        });
        second.does(&lab, "ADD");
        let third = third.with("prevResult", third.does(&lab, "ADD"));
        assert_eq!(outgoing_interfaces(&lab, &pod), ["eth0", "eth0"]);
        // The fallback routes move to the third network, and neither that nor a restart changes the order.
        second.does(&lab, "DEL");
        lab.kill9();
        lab.start();
        pod.run(&lab, "busybox ping -c 1 -W 30 10.6.0.1");
        assert_eq!(outgoing_interfaces(&lab, &pod), ["eth0", "eth0"]);
        // Multus deletes the other default routes if a network has its annotation `default-route`.
        pod.run(&lab, "ip -4 route del default dev net6");
        third.does(&lab, "CHECK");
        third.does(&lab, "DEL");

        // The first network's IPv4 route may have any metric, and its IPv6 route may arrive later.
        pod.run(&lab, "ip -6 route del default");
        for metric in [512, 1024, 20100] {
            pod.run(
                &lab,
                &format!("sh -ec 'ip route del default; ip route add default via 10.7.0.1 metric {metric}'"),
            );
            second.does(&lab, "ADD");
            assert_eq!(outgoing_interfaces(&lab, &pod), ["eth0", "net5"], "with the metric {metric}");
            pod.run(&lab, "ip -6 route add default via fd07::1");
            assert_eq!(outgoing_interfaces(&lab, &pod), ["eth0", "eth0"]);
            pod.run(&lab, "ip -6 route del default via fd07::1");
            second.does(&lab, "DEL");
        }

        // If vswitch is first, it keeps its routes too.
        pod.run(&lab, "ip route del default");
        second.does(&lab, "ADD");
        pod.run(
            &lab,
            "sh -ec 'ip route add default via 10.7.0.1 metric 1024; ip -6 route add default via fd07::1'",
        );
        let before = pod.run(&lab, "sh -ec 'ip route show default; ip -6 route show default'");
        lab.kill9();
        lab.start();
        pod.run(&lab, "busybox ping -c 1 -W 30 10.5.0.1");
        assert_eq!(outgoing_interfaces(&lab, &pod), ["net5", "net5"]);
        assert_eq!(pod.run(&lab, "sh -ec 'ip route show default; ip -6 route show default'"), before);
    }

    #[test]
    fn the_kernels_bridge_gets_addresses_from_here() {
        let lab = Lab::new();
        let ipam = json!({ "type": "vswitch", "network": "addresses", "subnet": "10.8.0.0/24" });
        let config = json!({ "cniVersion": "1.0.0", "name": "kernel", "type": "bridge", "bridge": "cni0", "ipam": ipam });
        let pods = ["one", "two"].map(|id| Pod {
            plugin: "bridge".into(),
            config: config.clone(),
            ..Pod::new(&lab, id)
        });
        let pods = [pods[0].clone(), pods[1].with("cniVersion", json!("0.3.1"))];
        let addresses = pods.each_ref().map(|pod| pod.does(&lab, "ADD")["ips"][0]["address"].clone());
        assert_eq!(addresses, ["10.8.0.2/24", "10.8.0.3/24"]);
        lab.sh("iptables -P FORWARD ACCEPT 2>/dev/null || true");
        pods[0].run(&lab, "busybox ping -c 1 -W 30 10.8.0.3");
        // vswitch manages only the addresses, not the interfaces.
        assert_eq!(lab.ok(&["ps", "--format={{.Names}}"]).lines().count(), 2);
        lab.run_idle("third", &["--net=addresses"]);
        assert_eq!(lab.address("third", "addresses"), "10.8.0.4");
        for pod in &pods {
            pod.does(&lab, "DEL");
            pod.does(&lab, "DEL");
        }
        assert_eq!(lab.ok(&["ps", "--format={{.Names}}"]), "third\n");
    }
}
