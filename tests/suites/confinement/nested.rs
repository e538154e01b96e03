//! Containers of a daemon that itself runs in a container.

use vswitch_tests::docker::Docker;
use vswitch_tests::process::Process;
use vswitch_tests::wait::wait_until;
use vswitch_tests::{Host, Lab};

use super::files::{MAKE_MARKERS, READ_MARKERS};
use super::powers::{CHANGE_HOST, USE_OWN_NETWORK};

/// Checks the containers of a daemon. `ctl` runs vswitchctl, which must succeed.
fn check_containers(ctl: impl Fn(&[&str]) -> String) {
    let run = |flags: &[&str], script: &str| ctl(&[&["run", "--rm"], flags, &["sh", "-ec", script]].concat());
    for flag in ["--net=bridge", "--net=host"] {
        assert_eq!(run(&[flag], READ_MARKERS), "public\n", "{flag}");
    }
    assert_eq!(run(&[], USE_OWN_NETWORK), "65534\n");
    assert_eq!(run(&["--net=host"], CHANGE_HOST), "");

    assert_eq!(run(&["-v/srv:/data"], "cat /data/marker"), "secret\n");
    assert_eq!(run(&["--rootfs=/", "-v/srv:/data"], "cat /data/marker /root/marker"), "secret\nsecret\n");

    ctl(&["run", "-d", "--name=idle", "--init", "sleep", "100000"]);
    assert_eq!(ctl(&["exec", "idle", "sh", "-c", READ_MARKERS]), "public\n");
    run(&["--net=container:idle"], "ip link set eth0 mtu 1400");
    run(&[], "busybox ping -c 1 -W 30 idle");
}

#[test]
fn containers_run_in_a_system_container_like_lxc() {
    let host = Host::with_own_files();
    host.sh(MAKE_MARKERS);

    // Like LXC's root, this one owns the files and the network of its system, and has 65,536 IDs.
    let unshare = "unshare --user --net --mount --pid --fork --kill-child";
    let init = "until [ -e /tmp/mapped ]; do sleep 0.05; done; exec sh -ec \"$0\"";
    let boot = "mount -t proc none /proc; mount -t sysfs none /sys; exec /mnt/vswitchd --data-dir=/tmp/data";
    let system = Process::spawn(
        &host,
        &[&Vec::from_iter(unshare.split(' '))[..], &["--keep-caps", "sh", "-c", init, boot]].concat(),
    );
    let pid = system.pid();
    host.sh(&format!(
        "while [ /proc/{pid}/ns/user -ef /proc/self/ns/user ]; do sleep 0.05; done
         for map in uid_map gid_map; do echo 0 0 65536 >/proc/{pid}/$map; done; touch /tmp/mapped"
    ));
    system.wait_for("ready");

    check_containers(|args| host.ok(args));
}

#[test]
fn containers_run_in_a_container_with_docker() {
    let docker = Docker::beside(Lab::with(Host::new(), &[]));

    // The image gets the host's programs as a volume, and a copy of its /etc.
    docker.sh("mkdir -p /tmp/outer/usr /tmp/outer/tmp; cd /tmp/outer; cp -a /etc .; find / -maxdepth 1 -type l -exec cp -P {} . ';'
               tar -c . | docker import - outer");
    let documented = ["--device=/dev/net/tun", "--cap-add=NET_ADMIN", "--cap-add=SYS_ADMIN"];
    let volumes = ["-v/usr:/usr:ro", "-v/mnt:/mnt:ro", "--tmpfs=/usr/local/etc:mode=755"];
    let script = format!("{MAKE_MARKERS} exec /mnt/vswitchd");
    let start = ["run", "-d", "--name=outer", "--security-opt=apparmor=unconfined"];
    docker.does(&[&start[..], &documented, &volumes, &["outer", "sh", "-ec", &script]].concat());

    let ctl = |args: &[&str]| {
        docker.docker(&[&["exec", "outer", "/mnt/vswitchctl"], args].concat()).succeeded(args)
    };
    let log = || docker.docker(&["logs", "outer"]);
    wait_until("the daemon is ready", log, |log| log.stderr.contains("ready"));

    check_containers(ctl);
    assert_eq!(ctl(&["run", "--rm", "sh", "-c", CHANGE_HOST]), "");
}
