//! Rootless Docker 29.5 and later, which has a detached network namespace. RootlessKit is real, and a script stands in for dockerd.

use serde_json::json;
use vswitch_tests::Host;
use vswitch_tests::ctl::assert_says;
use vswitch_tests::docker::PLUGIN;
use vswitch_tests::docker29::Plugin;
use vswitch_tests::process::Process;
use vswitch_tests::rootless::User;
use vswitch_tests::wait::wait_until;

/// The command of `dockerd-rootless.sh`.
const ROOTLESSKIT: &str = "rootlesskit --state-dir=/run/user/1717/dockerd-rootless --net=slirp4netns --mtu=65520 \
    --disable-host-loopback --port-driver=builtin --copy-up=/etc --copy-up=/run --propagation=rslave --detach-netns";

/// Creates the network namespace of a container, and writes the PID file.
const DOCKERD: &str = "
mkdir -p /run/docker/netns
touch /run/docker/netns/web
unshare --net=/run/docker/netns/web true
echo $$ >$XDG_RUNTIME_DIR/docker.pid
exec sleep 100000";

/// Does Docker's part of a container's start. The argument is the name of the interface.
const START_CONTAINER: &str = "
nsenter --net=/run/user/1717/dockerd-rootless/netns ip link set $0 netns /run/docker/netns/web
echo web >/tmp/own/index.html
exec nsenter --net=/run/docker/netns/web sh -ec '
    ip link set $0 name eth0 up
    ip address add 10.7.0.2/24 dev eth0
    ip route add default via 10.7.0.1
    exec busybox httpd -f -p 80 -h /tmp/own' $0";

/// Starts the stand-in through the command `wrapper`, and a daemon with the network `blue`. Returns both, and the stand-in's PID.
fn start(host: &Host, user: &User<'_>, wrapper: &[&str]) -> (Process, Process, String) {
    let rootlesskit: Vec<&str> = ROOTLESSKIT.split_whitespace().collect();
    let engine = user.spawns(&[&rootlesskit[..], wrapper, &["sh", "-ec", DOCKERD]].concat());
    let daemon = user.starts_daemon("", &["--rootless=docker", "--docker-grace-s=600"]);
    let pid = host.sh("cat /run/user/1717/docker.pid").trim().to_owned();

    plugin(host, &pid).create_network("blue", &json!({}), &[["LocalDefault", "10.7.0.0/24", "10.7.0.1/24"]]);
    (engine, daemon, pid)
}

fn plugin(host: &Host, pid: &str) -> Plugin {
    Plugin(host.path(format!("/proc/{pid}/root{PLUGIN}")))
}

#[test]
fn a_container_starts_and_answers_on_its_port() {
    let Some(host) = Host::with_debian13() else { return };
    let user = User::new(&host);
    let (_engine, _daemon, pid) = start(&host, &user, &[]);
    let plugin = plugin(&host, &pid);

    plugin.create_endpoint("blue", "web", ["10.7.0.2/24", ""], &json!({}));
    let interface = plugin.join("blue", "web");
    let enter = ["nsenter", "--target", &pid, "--user", "--mount", "--preserve-credentials"];
    let server = user.spawns(&[&enter[..], &["sh", "-ec", START_CONTAINER, &interface]].concat());
    assert_eq!(plugin.try_publish("blue", "web", 8080), json!({}));

    let fetch = || (host.run(&["curl", "-s", "-m", "5", "http://127.0.0.1:8080/"]).stdout, server.output());
    wait_until("the container answers", fetch, |(page, _)| page == "web\n");
    assert!(!user.ok(&["info"]).contains("rootless Docker"));
}

#[test]
fn a_namespace_that_cannot_be_used_is_reported() {
    let Some(host) = Host::with_debian13() else { return };
    let user = User::new(&host);
    let (_engine, daemon, pid) = start(&host, &user, &["env", "--unset=ROOTLESSKIT_STATE_DIR"]);
    let fault = ["cannot use the network namespace of rootless Docker", "DETACH_NETNS=false"];

    let refused = plugin(&host, &pid).try_create_endpoint("blue", "web", ["10.7.0.2/24", ""], &json!({}));
    assert_says(&refused.to_string(), &fault);
    daemon.wait_for(fault[0]);

    let doctor = user.ctl(&["doctor"]);
    assert_ne!(doctor.code, 0, "{doctor:?}");
    assert_says(&doctor.stdout.split_whitespace().collect::<Vec<_>>().join(" "), &fault);
}
