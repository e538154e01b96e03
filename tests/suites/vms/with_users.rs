//! Virtual machines that ordinary users run. These tests need root to create the users.

vswitch_needs::needs!(Root);

use std::os::unix::net::UnixListener;

use anyhow::ensure;
use vswitch_proto::api::SocketStatus;
use vswitch_tests::capture::{self, capture};
use vswitch_tests::cluster::{self, Cluster};
use vswitch_tests::ctl::assert_says;
use vswitch_tests::guest::{self, Guest};
use vswitch_tests::outside::{Outside, PAGE, SERVER};
use vswitch_tests::rootless::User;
use vswitch_tests::wait::{eventually, wait_until};
use vswitch_tests::{Host, Lab};

use super::{socket, words};

/// Returns the command that configures an interface by DHCP, and prints the host name, the domain and whether it got a router.
fn dhcp(interface: &str) -> String {
    format!("udhcpc -nq -O mtu -s /dhcp -i {interface} 2>/dev/null")
}

fn ping(target: &str) -> String {
    format!("ping -c 1 -W 1 {target}")
}

#[test]
fn a_guest_reaches_containers_other_hosts_and_the_outside() {
    if !guest::is_available() {
        return;
    }
    let (outside, mut cluster) = (Outside::new(), Cluster::without_daemons());
    let _page = outside.serve_page();
    let hosts = [0, 1].map(|index| cluster.plug(index));
    outside.connect(&hosts[0], 0);
    let as_user = User::new(&hosts[0]).prefix().to_vec();
    cluster.labs.extend(hosts.into_iter().enumerate().map(|(index, host)| cluster::daemon(host, index, &[])));
    cluster.join_all();
    let [lab, other] = &mut cluster.labs[..] else { unreachable!() };
    lab.ok(&words("network create --ipv6 --subnet fd00:7::/64 web"));
    lab.ok(&words("network create -d overlay -o encrypted secret"));
    lab.ok(&words("network create slow"));
    lab.run_idle("c", &["--net=web", "--net=slow"]);
    other.run_idle("far", &["--net=secret"]);
    lab.ok(&words("vm add --name fast --net web --net secret -p 8080:80 --owner lab"));
    lab.ok(&words("vm add --name plain --net slow --stream --connect --owner lab"));
    // The small ring overflows in the download below.
    let options = lab.ok(&words("vm options fast plain --memory 256m")).replace(",rx_queue_size=1024", "");
    let mut guest = Guest::boot(lab, &as_user, &options);

    let names = ["eth0", "eth1", "eth2"].map(|interface| guest.eventually(&dhcp(interface)));
    assert_eq!(names, ["fast.web has a router", "fast.secret", "plain.slow has a router"]);
    guest.eventually("udhcpc6 -nq -s /dhcp -i eth0");
    let fast = lab.endpoint("fast", "web");
    assert_says(&guest.sh("ip address show eth0"), &[&fast.ip_address, &fast.global_ipv6_address]);
    let near = [lab.address("c", "slow"), "-4 c".into(), "-6 c".into(), "far".into()];
    near.iter().for_each(|target| drop(guest.eventually(&ping(target))));
    lab.assert_reaches("c", "plain");
    other.assert_reaches("far", "fast");
    for server in [SERVER[0].to_string(), format!("[{}]", SERVER[1])] {
        assert_eq!(guest.eventually(&format!("wget -qO- http://{server}/")), PAGE.trim());
    }

    // The gateway's TCP recovers from frames that do not fit into the guest's ring.
    let sum = outside.distant().sh("head -c 4M /dev/urandom | tee /tmp/www/large | md5sum");
    guest.sh("echo 4096 4000000 4000000 >/proc/sys/net/ipv4/tcp_rmem");
    let mut files = vec!["/tmp/large".to_owned()];
    eventually("a download overflows the ring", || {
        let each = format!("for file in {}; do", files.join(" "));
        guest.sh(&format!("{each} wget -qO $file http://{}/large & done; wait", SERVER[0]));
        assert_eq!(guest.sh(&format!("{each} md5sum <$file; done")), sum.repeat(files.len()).trim());
        // A fast guest keeps up with a single connection.
        files.extend((files.len()..6).map(|number| format!("/tmp/large{number}")));
        ensure!(lab.dropped("vm_full") > 0);
        Ok(())
    });
    guest.sh("httpd -h /tmp");
    assert_eq!(lab.sh("busybox wget -qO- http://127.0.0.1:8080/large | md5sum"), sum);
    let upload = format!("busybox wget -qO- http://{}/large | md5sum", lab.address("fast", "secret"));
    assert_eq!(other.exec_ok("far", &["sh", "-c", &upload]), sum);

    let capturing = capture(lab, &["fast"]);
    guest.sh(&ping("-4 c"));
    capture::end(capturing);
    let types = capture::dissect_file(&lab.path(capture::FILE), "icmp", &["icmp.type"]);
    assert_eq!(types, [[["8"]], [["0"]]]);
    lab.ok(&words("link down fast:eth0"));
    guest.eventually("grep 0 /sys/class/net/eth0/carrier");
    lab.ok(&words("link up fast:eth0"));
    guest.eventually(&ping("-4 c"));

    lab.kill9();
    lab.start();
    near.iter().for_each(|target| drop(guest.eventually(&ping(target))));
    assert_eq!(lab.sh("busybox wget -qO- http://127.0.0.1:8080/large | md5sum"), sum);
    assert_eq!(socket(lab, "fast", "secret").status, SocketStatus::Running);
    assert_says(&lab.ok(&["verify"]), &["No problems."]);
}

#[test]
fn a_guest_of_an_ordinary_user_needs_no_root() {
    if !guest::is_available() {
        return;
    }
    let outside = Outside::new();
    let (_page, host) = (outside.serve_page(), outside.machine());
    let user = User::new(&host);
    let mut daemon = user.starts_daemon("", &[]);
    user.ok(&words("network create one"));
    user.ok(&words("network create two"));
    user.ok(&words("run -d --name c --net one --net two sleep 100000"));
    user.ok(&words("vm add --name fast --net one --connect"));
    user.ok(&words("vm add --name plain --net two --stream --connect -p 8081:80"));
    assert_says(&user.ctl(&words("vm add --name third --owner guest")).stderr, &["omit --owner"]);
    let mut guest = Guest::boot(&host, user.prefix(), &user.ok(&words("vm options plain fast -m 192m")));
    assert_eq!(
        ["eth0", "eth1"].map(|interface| guest.eventually(&dhcp(interface))),
        ["plain.two has a router", "fast.one has a router"]
    );
    guest.sh("echo guest >/tmp/index.html; httpd -h /tmp");
    let check = |guest: &mut Guest| {
        for network in ["one", "two"] {
            let address = format!("{{{{.NetworkSettings.Networks.{network}.IPAddress}}}}");
            guest.eventually(&ping(user.ok(&["inspect", "-f", &address, "c"]).trim()));
        }
        assert_eq!(guest.eventually(&format!("wget -qO- http://{}/", SERVER[0])), PAGE.trim());
        assert_eq!(host.sh("busybox wget -qO- http://127.0.0.1:8081/"), "guest\n");
    };
    check(&mut guest);
    daemon.signal("KILL");
    daemon.wait();
    let _daemon = user.starts_daemon("", &[]);
    check(&mut guest);
}

#[test]
fn the_daemon_follows_no_path_that_a_user_controls() {
    let lab = Lab::with(Host::new(), &["--socket-group=1717"]);
    let user = User::new(&lab);
    user.ok(&words("vm add --name own --stream"));
    user.ok(&words("vm add --name dialed --stream --connect"));
    let [own, dialed] = ["own", "dialed"].map(|vm| socket(&lab, vm, "bridge").path);
    let directory = dialed.strip_suffix("/eth0.sock").unwrap();
    assert_eq!(lab.sh(&format!("stat -c '%U %a' {own} {directory}")), "lab 600\nlab 700\n");

    lab.sh("mkdir /tmp/of-root; touch /tmp/of-root/file");
    let of_root = UnixListener::bind(lab.path("/tmp/of-root/socket")).unwrap();
    of_root.set_nonblocking(true).unwrap();
    user.does(&["ln", "-s", "/tmp/of-root/socket", &dialed]);
    user.does(&["ln", "-s", "/tmp/of-root", &format!("{directory}/link")]);
    wait_until("the link is refused", || socket(&lab, "dialed", "bridge").error, |error| !error.is_empty());
    assert!(of_root.accept().is_err(), "the daemon has followed the link");
    user.ok(&words("rm dialed"));
    assert!(!lab.path(directory).exists() && lab.path("/tmp/of-root/file").exists());
}
