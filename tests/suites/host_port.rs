//! The host as a member of a network, and `vswitchctl forward`, which reaches containers without such a membership.

use std::thread;

use anyhow::ensure;
use serde_json::json;
use vswitch_tests::boot::Machine;
use vswitch_tests::cni::Pod;
use vswitch_tests::ctl::assert_says;
use vswitch_tests::process::Process;
use vswitch_tests::rootless::User;
use vswitch_tests::wait::{eventually, wait_until};
use vswitch_tests::{Host, Lab};

mod guards;
mod network_manager;

/// Gives a container a web server, whose page is the container's name.
fn serve(host: &Host, container: &str, address: &str) {
    let script = format!(
        "mkdir -p /tmp/www; echo {container} >/tmp/www/index.html; busybox httpd -p {address}:80 -h /tmp/www"
    );
    host.ok(&["exec", container, "sh", "-c", &script]);
}

/// Fetches a web page, with the host as the client.
fn fetch(host: &Host, address: &str) -> String {
    host.sh(&format!("busybox wget -qO- http://{address}/"))
}

#[test]
fn the_host_reaches_a_network_until_it_is_disconnected() {
    let mut lab = Lab::new();
    // The gateway may have an interface of its own.
    let settings = "ip -o link | sed '/: vswitch0@/d; s/^[0-9]*//'; ip -o addr | sed 's/^[0-9]*//'; ip route";
    let untouched = lab.sh(settings);
    lab.ok(&["network", "create", "--subnet", "10.7.0.0/24", "blue"]);
    lab.run_idle("web", &["--net=blue"]);
    serve(&lab, "web", "10.7.0.2");
    let connected = lab.ctl(&["network", "connect", "blue", "host"]);
    assert_eq!(connected.code, 0, "{connected:?}");
    assert!(
        connected.stdout.starts_with("The host has the address 10.7.0.3 on vsw-blue.\n"),
        "{connected:?}"
    );
    for line in ["  resolvectl dns vsw-blue 10.7.0.1\n", "  resolvectl domain vsw-blue '~blue'\n"] {
        assert!(connected.stdout.contains(line), "{connected:?}");
    }
    assert!(
        connected.stdout.contains("If .blue is also a public domain, these commands hide it"),
        "{connected:?}"
    );
    assert!(connected.stderr.contains("every service that listens on all addresses"), "{connected:?}");
    assert_eq!(fetch(&lab, "10.7.0.2"), "web\n");
    lab.assert_reaches("web", "10.7.0.3");
    assert!(!lab.sh("ip route").contains("default"), "the way out of the host stays its own");

    // The gateway answers the host only for names in this network, so that the host's resolver cannot loop back to itself.
    let ask = |name: &str| lab.run(&["busybox", "nslookup", "-type=a", name, "10.7.0.1"]);
    assert!(ask("web.blue").stdout.contains("10.7.0.2"));
    let refused =
        [ask("unknown.blue"), ask("example.com")].map(|asked| format!("{}{}", asked.stdout, asked.stderr));
    assert!(refused[0].contains("NXDOMAIN") && refused[1].contains("REFUSED"), "{refused:?}");

    let name = lab.sh("hostname");
    assert_eq!(
        lab.ok(&["port", "ls", "--format={{.container}} {{.owner}} {{.interface}}"]).lines().last(),
        Some(format!("{} host vsw-blue", name.trim()).as_str())
    );
    assert_says(&lab.fails(&["stop", "host"], 2), &["is this host, not a container", "vswitchctl rm host"]);
    let members = lab.inspect_network("blue").containers;
    assert!(members.values().any(|member| member.owner == "host" && member.ipv4_address == "10.7.0.3/24"));
    assert!(lab.ctl(&["info"]).stderr.lines().all(|line| !line.contains("overlaps")), "with its own route");

    lab.kill9();
    lab.start();
    assert_eq!(fetch(&lab, "10.7.0.2"), "web\n");
    lab.sh("ip link del vsw-blue");
    let output = || lab.run(&["busybox", "timeout", "1", "busybox", "wget", "-qO-", "http://10.7.0.2/"]);
    wait_until("the interface is made again", output, |output| output.stdout == "web\n");

    lab.ok(&["network", "disconnect", "blue", "host"]);
    assert_eq!(lab.sh(settings), untouched);
    assert_eq!(lab.ok(&["ps", "-a", "--format={{.Names}}"]), "web\n");
    assert!(lab.fails(&["network", "disconnect", "blue", "host"], 3).contains("network connect"));
}

#[test]
fn networks_that_the_host_cannot_join_say_why() {
    let lab = Lab::new();
    lab.ok(&["network", "create", "--subnet", "10.7.0.0/24", "blue"]);
    lab.sh("ip link add lan type bridge; ip link set lan up; ip addr add 10.7.0.200/25 dev lan");
    let refused = lab.fails(&["network", "connect", "blue", "host"], 4);
    assert!(refused.contains("route to 10.7.0.128/25 overlaps") && refused.contains("--subnet"), "{refused}");
    lab.sh("ip link del lan");
    for network in ["host", "none"] {
        assert!(lab.fails(&["network", "connect", network, "host"], 4).contains("cannot be connected"));
    }
    assert_says(
        &lab.fails(&["adopt", "--netns", "/proc/self/ns/net", "--name", "own"], 2),
        &["vswitchctl network connect NETWORK host"],
    );
    assert_eq!(lab.ok(&["ps", "-aq"]), "", "nothing is left of all this");

    lab.sh("ip link add vsw-blue type bridge");
    assert!(lab.ok(&["network", "connect", "blue", "host"]).contains("on vsw-blue1."));
    assert!(lab.fails(&["network", "connect", "blue", "host"], 4).contains("already"));

    // If a container is named `host`, the name refers to that container.
    lab.run_idle("host", &[]);
    lab.ok(&["network", "create", "red"]);
    assert_eq!(lab.ok(&["network", "connect", "red", "host"]), "");
    let members = lab.inspect_network("red").containers;
    assert!(members.values().all(|member| member.name == "host" && member.owner.is_empty()), "{members:?}");
}

#[test]
fn prune_keeps_the_networks_that_the_host_is_in() {
    let lab = Lab::new();
    for (network, driver) in [("blue", "overlay"), ("red", "bridge")] {
        lab.ok(&["network", "create", "-d", driver, network]);
        lab.ok(&["network", "connect", network, "host"]);
        assert!(lab.fails(&["network", "rm", network], 4).contains("in use"));
    }

    for noun in ["network", "system"] {
        assert_eq!(lab.ok(&[noun, "prune", "-f"]), "");
    }
    assert_says(&lab.sh("ip -o link"), &["vsw-blue", "vsw-red"]);

    for network in ["blue", "red"] {
        lab.ok(&["network", "disconnect", network, "host"]);
    }
    assert_eq!(lab.ok(&["network", "prune", "-f"]), "Deleted Networks:\nblue\nred\n\n");
}

#[test]
fn the_host_and_containers_leave_a_network_at_the_same_time() {
    let members = ["host", "a", "b", "c", "d"];
    let lab = Lab::with_idle(&members[1..]);
    lab.ok(&["network", "create", "blue"]);

    for _ in 0..5 {
        for member in members {
            lab.ok(&["network", "connect", "blue", member]);
        }
        thread::scope(|scope| {
            for member in members {
                let lab = &lab;
                scope.spawn(move || lab.ok(&["network", "disconnect", "blue", member]));
            }
        });
    }
    lab.ok(&["network", "rm", "blue"]);
}

/// Socket of a second vswitchd on the same machine.
const OTHER: &str = "/run/other.sock";

fn start_other(host: &Host) -> Process {
    let command = ["vswitchd", "--ports=tap", "--data-dir=/tmp/other", "--socket", OTHER];
    let daemon = Process::spawn(host, &command);
    eventually("the other daemon answers", || {
        let listed = host.ctl(&["-H", &format!("unix://{OTHER}"), "ps"]);
        ensure!(listed.code == 0, "{listed:?} {}", daemon.output());
        Ok(())
    });
    daemon
}

#[test]
fn an_interface_of_a_stopped_vswitchd_is_no_leftover_of_another() {
    let mut lab = Lab::with(Host::new(), &["--ports", "tap"]);
    let mut other = start_other(&lab);
    let socket = format!("unix://{OTHER}");
    lab.ok(&["-H", &socket, "network", "create", "--wire", "r1-r2"]);
    lab.ok(&["-H", &socket, "network", "connect", "--interface=up0", "r1-r2", "host"]);
    let index = |lab: &Lab| lab.sh("cat /sys/class/net/up0/ifindex");
    let before = index(&lab);
    other.signal("KILL");
    other.wait();
    lab.kill9();
    lab.start();
    assert_eq!(index(&lab), before);
    let _other = start_other(&lab);
    assert_eq!(index(&lab), before);
    lab.ok(&["-H", &socket, "network", "disconnect", "r1-r2", "host"]);
    assert!(!lab.sh("ls /sys/class/net").contains("up0"));
}

#[test]
fn the_host_is_connected_again_after_a_boot() {
    let mut machine = Machine::new(7, &[]);
    machine.lab().start();
    let lab = machine.lab();
    lab.ok(&["network", "create", "blue"]);
    lab.ok(&["run", "-d", "--name=web", "--net=blue", "--restart=always", "sleep", "100000"]);
    lab.ok(&["network", "connect", "blue", "host"]);
    lab.ok(&["network", "create", "--wire", "r1-r2"]);
    lab.ok(&["network", "connect", "--interface=up0", "r1-r2", "host"]);
    machine.reboot();
    let lab = machine.lab();
    // Another program takes the interface name before the daemon starts.
    lab.sh("ip tuntap add up0 mode tap; ip link set up0 up");
    let other = lab.sh("cat /sys/class/net/up0/address");
    lab.start();
    let output = || lab.run(&["busybox", "ping", "-c", "1", "-W", "1", "172.18.0.2"]);
    wait_until("the host reaches the container", output, |output| output.code == 0);
    assert!(lab.sh("ip -o addr show vsw-blue").contains("172.18.0.3/16"), "its address is the same");
    let info = |lab: &Lab| lab.ok(&["info"]);
    let is_told = |info: &String| info.contains("the interface up0 already exists in the network namespace");
    wait_until("the name is said to be taken", || info(lab), is_told);
    lab.kill9();
    lab.start();
    wait_until("it is said again", || info(lab), is_told);
    assert_eq!(lab.sh("cat /sys/class/net/up0/address"), other);
    lab.sh("ip link del up0");
    wait_until("the interface is made", || info(lab), |info| !is_told(info));
    assert!(lab.sh("ls /sys/class/net").contains("up0"));
}

#[test]
fn a_kubelet_and_the_rules_of_kube_proxy_reach_pods() {
    let lab = Lab::new();
    lab.sh("ip link add lan type bridge; ip link set lan up; ip addr add 192.0.2.10/24 dev lan
         ip route add default via 192.0.2.1; echo 1 >/proc/sys/net/ipv4/ip_forward");
    let pods = ["one", "two"].map(|id| Pod::new(&lab, id).with("host", json!(true)));
    for pod in &pods {
        pod.does(&lab, "ADD");
    }
    let inside = |id: &str, command: &str| lab.sh(&format!("nsenter --net=/run/netns/{id} {command}"));
    let page = |id: &str| lab.sh(&format!("mkdir -p /tmp/{id}; echo {id} >/tmp/{id}/index.html"));
    for id in ["one", "two"] {
        page(id);
        inside(id, &format!("busybox httpd -p 80 -h /tmp/{id}"));
    }
    // Simulate a kubelet probe.
    let address = lab.address("two", "pods");
    assert_eq!(fetch(&lab, &address), "two\n");
    // Simulate a Kubernetes Service, reached through its cluster IP and a node port, with kube-proxy's masquerading.
    let ruled = lab.run_with_input(
        &["nft", "-f", "-"],
        format!(
            "table ip kube {{
               chain services {{
                 ip daddr 10.96.0.10 tcp dport 80 dnat to {address}:80
                 ip daddr 192.0.2.10 tcp dport 30080 dnat to {address}:80
               }}
               chain output {{ type nat hook output priority -100; jump services; }}
               chain prerouting {{ type nat hook prerouting priority -100; jump services; }}
               chain postrouting {{ type nat hook postrouting priority 100; ct status dnat masquerade; }}
             }}"
        )
        .as_bytes(),
    );
    assert_eq!(ruled.code, 0, "{ruled:?}");
    for place in ["10.96.0.10", "192.0.2.10:30080"] {
        assert_eq!(fetch(&lab, place), "two\n", "from the node");
        for id in ["one", "two"] {
            let fetched = inside(id, &format!("busybox wget -qO- http://{place}/"));
            assert_eq!(fetched, "two\n", "from pod {id} by {place}");
        }
    }
    pods.iter().for_each(|pod| drop(pod.does(&lab, "DEL")));
    assert_eq!(lab.ok(&["ps", "-a", "--format={{.Owner}}"]), "host\n", "for the next pod");
}

/// Starts `vswitchctl forward`, and waits until it listens.
fn forward(host: &Host, arguments: &[&str]) -> Process {
    let process = Process::spawn(host, &[&["vswitchctl", "forward"], arguments].concat());
    process.wait_for("Forwarding from 127.0.0.1:");
    process
}

#[test]
fn forwarded_ports_reach_services_of_a_container_only() {
    let lab = Lab::new();
    lab.run_idle("web", &["--net=none"]);
    serve(&lab, "web", "127.0.0.1");
    let forwarded = forward(&lab, &["web", "8080:80", "81"]);
    forwarded.wait_for("Forwarding from 127.0.0.1:81 -> 81\n");
    assert_eq!(fetch(&lab, "127.0.0.1:8080"), "web\n");
    assert_eq!(lab.run(&["busybox", "wget", "-qO-", "http://127.0.0.1:81/"]).code, 1);
    forwarded.wait_for("container web has no service on TCP port 81");
    // Both directions are forwarded until end of file.
    let echo = Process::spawn(
        &lab,
        &["vswitchctl", "exec", "web", "busybox", "nc", "-l", "-p", "81", "-e", "wc", "-c"],
    );
    let output = || lab.run(&["sh", "-c", "head -c 300000 /dev/zero | busybox nc -w 30 127.0.0.1 81"]);
    wait_until("the answer comes after the end of the question", output, |output| {
        output.stdout == "300000\n"
    });
    drop(echo);
    let taken = lab.fails(&["forward", "web", "8080:80"], 4);
    assert!(
        taken.contains("cannot listen on 127.0.0.1:8080") && taken.contains(":80 for any free port"),
        "{taken}"
    );
    drop(forwarded);
    lab.ok(&["stop", "-t", "0", "web"]);
    assert!(lab.fails(&["forward", "web", "80"], 4).contains("vswitchctl start web"));
    assert!(lab.fails(&["forward", "nobody", "80"], 3).contains("nobody"));
    assert!(lab.fails(&["forward", "web", "80/udp"], 2).contains("only TCP"));
}

mod with_users {
    vswitch_needs::needs!(Root);

    use super::*;

    #[test]
    fn an_ordinary_user_forwards_ports_and_does_not_connect_the_host() {
        let host = Host::new();
        let user = User::new(&host);
        let _daemon = user.starts_daemon("", &[]);
        user.ok(&["run", "-d", "--name=web", "--", "busybox", "httpd", "-f", "-p", "80", "-h", "/etc"]);
        let refused = user.ctl(&["network", "connect", "bridge", "host"]);
        assert!(refused.code == 4 && refused.stderr.contains("vswitchctl forward"), "{refused:?}");
        let forwarded = user.spawns(&["/mnt/vswitchctl", "forward", "web", "80"]);
        forwarded.wait_for("Forwarding from 127.0.0.1:8080 -> 80\n");
        let name = user.ok(&["exec", "web", "cat", "/etc/hostname"]);
        assert_eq!(host.sh("busybox wget -qO- http://127.0.0.1:8080/hostname"), name);
    }
}
