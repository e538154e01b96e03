//! Rootless Docker, started by rootlesskit, with the same user's daemon as its plugin.

use std::fs;
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;

use anyhow::ensure;
use vswitch_tests::Host;
use vswitch_tests::docker::IMAGE_FILES;
use vswitch_tests::name_server::NameServer;
use vswitch_tests::process::Process;
use vswitch_tests::rootless::User;
use vswitch_tests::wait::{eventually, wait_until};

const SOCKET: &str = "unix:///run/user/1717/docker.sock";

/// Path of the script that starts rootless Docker. Debian ships it in a contrib directory.
const SCRIPT: &str = "/usr/share/docker.io/contrib/dockerd-rootless.sh";

/// Address of the host's DNS server, and the address that it returns for a test name.
const NAMES: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 0, 53));
const ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 7));

/// A lab with two images.
const LAB: &str = "
name: own
routes: auto
topology:
  defaults:
    image: 'busybox:latest'
    image-pull-policy: Never
    privileged: false
    cap-add: [NET_ADMIN]
    cmd: sleep 100000
    network-mode: none
  nodes:
    a: {exec: [ip addr add 192.0.2.1/24 dev eth1]}
    b: {}
  links: [{endpoints: ['a:eth1', 'b:eth1'], ipv4: [192.0.2.1/24, 192.0.2.2/24]}]
";

/// Starts the engine, and imports busybox.
fn start_engine(host: &Host, user: &User<'_>) -> Process {
    host.sh("mount -t cgroup2 none /sys/fs/cgroup");
    let engine = user.spawns(&[SCRIPT, "--storage-driver=vfs"]);
    eventually("the engine answers", || {
        let info = user.run(&["docker", "-H", SOCKET, "info"]);
        ensure!(info.code == 0 && info.stdout.contains("rootless"), "{info:?}: {}", engine.output());
        Ok(())
    });
    host.sh(IMAGE_FILES);
    user.does(&["sh", "-ec", &format!("tar -C /tmp/image -c . | docker -H {SOCKET} import - busybox")]);
    engine
}

#[test]
fn containers_of_a_users_docker_are_in_networks_of_the_cluster() {
    let Some(host) = Host::with_debian13() else { return };
    let (user, other) = (User::new(&host), User::second(&host));
    let names = NameServer::start_within(Path::new(&format!("/proc/{}/ns/net", host.pid())), NAMES);
    names.add("some.host.example", &[ADDRESS]);
    host.sh(&format!("rm -f /etc/resolv.conf; echo nameserver {NAMES} >/etc/resolv.conf"));
    let _engine = start_engine(&host, &user);
    let docker = |args: &[&str]| user.does(&[&["docker", "-H", SOCKET], args].concat());
    let start = |ports| {
        user.starts_daemon("", &["--rootless=docker", "--listen=127.0.0.1:7946", "--node-name=one", ports])
    };
    let mut daemon = start("--ports=auto");
    let (_second, second) = other.starts_node(2);

    // Test a local network with a published port.
    docker(&["network", "create", "-d", "vswitch", "blue"]);
    let server = "echo web >/index.html; exec httpd -f -p 80 -h /";
    docker(&["run", "-d", "--name=web", "--net=blue", "-p", "8080:80", "busybox", "sh", "-c", server]);
    let is_served = |from: &[&str], url: &str| {
        eventually(&format!("{url} answers"), || {
            let output = user.run(&[from, &["busybox", "wget", "-T", "5", "-qO-", url]].concat());
            ensure!(output.stdout == "web\n", "{output:?}: {}", daemon.output());
            Ok(())
        });
    };
    is_served(&[], "http://127.0.0.1:8080/");
    is_served(&["docker", "-H", SOCKET, "run", "--rm", "--net=blue", "busybox"], "http://web/");
    assert!(!user.ok(&["port", "ls", "--format={{.path}}"]).contains("fast"), "it may have CAP_NET_ADMIN");

    // Test an overlay network between two hosts.
    user.ok(&["cluster", "init"]);
    let token = user.ok(&["cluster", "token", "show", "-q"]);
    other.ok_at(&second, &["cluster", "join", "--token", token.trim(), "127.0.0.1:7946"]);
    user.ok(&["network", "create", "-d", "overlay", "--subnet=10.5.0.0/24", "shared"]);
    let shared =
        ["--ipam-driver=vswitch", "-o", "vswitch.network=shared", "--ipam-opt=vswitch.network=shared"];
    docker(
        &[&["network", "create", "-d", "vswitch"], &shared[..], &["--subnet=10.5.0.0/24", "shared"]].concat(),
    );
    docker(&["network", "connect", "shared", "web"]);
    other.ok_at(&second, &["run", "-d", "--name=far", "--net=shared", "sleep", "100000"]);
    let fetched = ["exec", "far", "busybox", "wget", "-T", "5", "-qO-", "http://web/"];
    assert_eq!(other.ok_at(&second, &fetched), "web\n");
    assert!(docker(&["exec", "web", "nslookup", "-type=a", "far"]).contains("10.5.0."));
    assert!(!user.run(&["/mnt/vswitchctl", "doctor"]).stdout.contains("may not resolve"));
    docker(&["rm", "-f", "web"]);

    // Docker's own resolv.conf names a DNS server that only Docker can reach.
    user.ok(&["run", "-d", "--name=lab", "sleep", "100000"]);
    let asked = ["exec", "lab", "busybox", "nslookup", "some.host.example"];
    eventually("a name of the host's server is found", || {
        let output = user.run(&[&["/mnt/vswitchctl"], &asked[..]].concat());
        ensure!(output.stdout.contains(&ADDRESS.to_string()), "{output:?}: {}", daemon.output());
        Ok(())
    });

    files_in_etc_are_readable(&user);

    // Labs can use images from this Docker Engine.
    let file = user.home("own.clab.yml");
    fs::write(host.path(&file), LAB).unwrap();
    let engine = format!("DOCKER_HOST={SOCKET}");
    let lab = |args: &[&str]| user.run(&[&["env", &engine, "/mnt/vswitchctl", "lab"], args].concat());
    let up = lab(&["up", "--runtime=docker", &file]);
    assert_eq!(up.code, 0, "{up:?}");
    let ping = ["exec", "--name=own", "a", "ping", "-c", "1", "-W", "1", "b"];
    let assert_works = || {
        wait_until("one node reaches the other", || lab(&ping), |ping| ping.code == 0);
        user.waits_for_fast_ports(2);
    };
    // No shim keeps this wire alive, because both of its containers are Docker's.
    user.ok(&["rm", "-f", "lab"]);
    assert_works();
    daemon.signal("KILL");
    daemon.wait();
    let _daemon = start("--ports=veth");
    assert_works();
    let down = lab(&["down", &file]);
    assert_eq!(down.code, 0, "{down:?}");
    assert_eq!(docker(&["ps", "-aq"]), "");
    ports_veth_gives_the_fast_path(&user);
}

/// Checks that Docker's containers use the fast path in the network `blue`, which needs a daemon with `--ports veth`.
fn ports_veth_gives_the_fast_path(user: &User<'_>) {
    let run = |args: &[&str]| user.does(&[&["docker", "-H", SOCKET, "run", "--net=blue"], args].concat());
    run(&["-d", "--name=fast", "busybox", "sleep", "100000"]);
    user.waits_for_fast_ports(1);
    run(&["--rm", "busybox", "ping", "-c", "1", "-W", "30", "fast"]);
}

/// RootlessKit replaces the files in /etc with links into another mount.
fn files_in_etc_are_readable(user: &User<'_>) {
    let use_etc = "awk 'BEGIN { print 1 }'; id -un; head -n 1 /etc/ssl/certs/ca-certificates.crt";
    for root in [&[][..], &["--rootfs=/"]] {
        let output = user.ok(&[&["run", "--rm", "--user=nobody"], root, &["sh", "-ec", use_etc]].concat());
        assert_eq!(output, "1\nnobody\n-----BEGIN CERTIFICATE-----\n");
    }
}
