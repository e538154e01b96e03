//! A rootless container has every power over its own namespaces, and none over any other.

use vswitch_tests::ctl::assert_says;
use vswitch_tests::docker::IMAGE_FILES;
use vswitch_tests::rootless::{self, PROBE_FABRIC, REFUSED};
use vswitch_tests::wait::wait_until;
use vswitch_tests::{Host, Lab};

/// Starts a rootless daemon with the containers `a` and `b` on a wire.
fn lab_with_wire(host: Host, arguments: &[&str]) -> Lab {
    rootless::run_daemons_as_user(&host);
    let lab = Lab::with(host, arguments);
    lab.ok(&["network", "create", "--wire", "wire"]);
    for (name, address) in [("a", "10.0.0.1/24"), ("b", "10.0.0.2/24")] {
        lab.run_idle(name, &["--net=wire", "--init"]);
        lab.exec_ok(name, &["ip", "address", "add", address, "dev", "eth0"]);
    }
    lab
}

fn cannot_use_the_fabric(host: Host) {
    let mut lab = lab_with_wire(host, &[]);
    lab.ok(&["network", "create", "--wire", "other"]);
    for _ in 0..2 {
        rootless::assert_fabric_is_refused(&lab, "a");
        for network in ["--net=other", "--net=container:a"] {
            assert_eq!(
                lab.ok(&[&["run", "--rm", network, "--"], PROBE_FABRIC].concat()),
                REFUSED,
                "{network}"
            );
        }
        lab.assert_reaches("a", "10.0.0.2");
        // The next daemon must enter the previous daemon's user namespace, and not a container's.
        lab.kill9();
        lab.start();
    }
}

#[test]
fn a_container_cannot_read_or_change_the_fabric() {
    cannot_use_the_fabric(Host::new());
}

#[test]
fn a_container_without_subordinate_ids_cannot_read_or_change_the_fabric() {
    let host = Host::new();
    rootless::remove_subordinate_ids(&host);
    cannot_use_the_fabric(host);
}

/// Script that removes every mount that it can, and then prints whatever it finds of the host and of the daemon.
const UNCOVER: &str = r#"
for round in 1 2 3; do
    for point in $(cut -d ' ' -f 5 /proc/self/mountinfo | sort -r); do umount -l "$point"; done
done 2>/tmp/errors
mkdir /tmp/bind /tmp/overlay
for below in / /var/lib; do
    mount --bind $below /tmp/bind && echo "bound $below without its submounts"
    mount -t overlay -o lowerdir=$below:/usr none /tmp/overlay && echo "overlaid $below without its submounts"
done 2>/tmp/errors
mount -o remount,bind,rw /var/lib 2>/tmp/errors && echo "made the host's files writable"
for root in "" /proc/1/root /proc/1/cwd; do
    for path in "$@"; do [ ! -e "$root$path" ] || echo "found $root$path"; done
done
[ ! -e /proc/1/cwd/config.json ] || echo "found the container's directory"
grep -lx vswitchd /proc/[0-9]*/comm 2>/tmp/errors
ls /sys/class/net
"#;

/// Script that removes every mount that it can, and then prints the given paths that it can read.
const UNCOVER_DEFAULT_ROOT: &str = r#"
exec 2>/dev/null
mount -o remount,bind,rw /usr && echo "made the host's files writable"
for point in $(cut -d ' ' -f 5 /proc/self/mountinfo | sort -r); do umount -l "$point"; umount -l "$point"; done
for path in "$@" /proc/1 /sys/class; do [ ! -r "$path" ] || echo "found $path"; done
"#;

#[test]
fn a_container_cannot_uncover_the_daemon_or_the_host() {
    let host = Host::new();
    // This data directory is not below /tmp or /run, so it has a mount of its own in the container.
    host.sh("mount -t tmpfs -o mode=1777 none /var/lib; ip link add secret type veth peer name secret-peer");
    let user = rootless::User::new(&host);
    let _daemon = user.starts_daemon("", &["--data-dir=/var/lib/vswitch"]);
    let paths = ["/var/lib/vswitch/containers", "/run/user/1717/vswitch/vswitchd.sock", "/tmp/own"];
    let script = [&["sh", "-c", UNCOVER, "sh"][..], &paths].concat();
    assert_eq!(
        user.ok(&[&["run", "--rm", "--rootfs=/", "--init", "--"][..], &script].concat()),
        "eth0\nlo\n"
    );
    let new_points =
        ["run", "--rm", "--rootfs=/", "--tmpfs=/new", "--tmpfs=/var/lib/new", "--tmpfs=/var/new", "--"];
    assert_eq!(user.ok(&[&new_points[..], &script].concat()), "eth0\nlo\n");
    user.ok(&["run", "-d", "--name=idle", "--rootfs=/", "sleep", "100000"]);
    assert_eq!(user.ok(&[&["exec", "idle"][..], &script].concat()), "eth0\nlo\n");
    let sidecar = ["run", "--rm", "--rootfs=/", "--net=container:idle", "--"];
    assert_eq!(user.ok(&[&sidecar[..], &script].concat()), "eth0\nlo\n");

    // With the default root, the host's mounts are not even below the container's own.
    let script = [&["sh", "-c", UNCOVER_DEFAULT_ROOT, "sh", "/etc/shadow-", "/home"][..], &paths].concat();
    assert_eq!(user.ok(&[&["run", "--rm", "--"][..], &script].concat()), "");
    assert!(paths.iter().all(|path| host.path(path).exists()));
}

/// Script that uses the capabilities in each of a container's namespaces.
const OWN_POWERS: &str = "
hostname renamed
ip link add bridge type bridge
ip link set eth0 mtu 1400
echo 1 >/proc/sys/net/ipv4/ip_forward
nft add table inet filter
mount -o remount,bind,rw /sys
echo 1 >/sys/class/net/bridge/bridge/stp_state
ip netns add inner
ip link add outer type veth peer name inner netns inner
ip netns exec inner test -e /sys/class/net/inner
mkdir /tmp/proc /tmp/mqueue
mount -t proc none /tmp/proc
mount -t mqueue none /tmp/mqueue
mount -o remount,exec /dev/shm
umount /etc/resolv.conf
unshare --pid --fork --mount-proc true
nsenter --target 1 --pid --net --uts --ipc --mount true
touch /tmp/file
chown 1234:1234 /tmp/file
setpriv --reuid=1234 --regid=1234 --clear-groups rm /tmp/file
";

#[test]
fn a_container_keeps_every_power_over_its_own_namespaces() {
    let lab = lab_with_wire(Host::new(), &[]);
    lab.exec_ok("a", &["sh", "-exc", OWN_POWERS]);
    lab.ok(&["run", "--rm", "--", "sh", "-exc", OWN_POWERS]);
    lab.run_idle("main", &[]);
    lab.ok(&["run", "--rm", "--net=container:main", "--", "sh", "-exc", OWN_POWERS]);

    lab.ok(&["run", "-d", "--name=tcpdump", "--net=container:b", "--", "tcpdump", "-lni", "eth0", "icmp"]);
    let log = || lab.ctl(&["logs", "tcpdump"]);
    wait_until("tcpdump listens", log, |log| log.stderr.contains("listening on"));
    lab.assert_reaches("a", "10.0.0.2");
    wait_until("tcpdump shows the ping", log, |log| log.stdout.contains("ICMP echo request"));
}

/// The process of an `exec` is visible in the container before it has joined all namespaces.
#[test]
fn an_exec_never_shows_the_network_of_the_host() {
    let host = Host::new();
    host.sh("ip link add secret type veth peer name secret-peer");
    let lab = lab_with_wire(host, &["--ports=tap"]);
    let watch = "import glob, os\n\
                 while not os.path.exists('/tmp/stop'):\n \
                   for file in glob.glob('/proc/[0-9]*/net/dev'):\n  \
                     try: assert 'secret' not in open(file).read()\n  \
                     except OSError: pass";
    lab.ok(&["run", "-d", "--name=spy", "--", "python3", "-c", watch]);
    for _ in 0..20 {
        lab.exec_ok("spy", &["true"]);
    }
    lab.ctl(&["exec", "spy", "touch", "/tmp/stop"]);
    assert_eq!(lab.wait_until_exited("spy"), 0);
}

#[test]
fn a_container_does_not_start_without_its_user_namespace() {
    let lab = lab_with_wire(Host::new(), &[]);
    let limit = "echo 2 >/proc/sys/user/max_user_namespaces";
    lab.sh(&format!("nsenter --user --target {} sh -c '{limit}'", lab.daemon_pid()));
    assert_says(&lab.fails(&["run", "--rm", "true"], 1), &["user namespace", "user.max_user_namespaces"]);
    lab.assert_reaches("a", "10.0.0.2");
}

/// Script that writes to the /sys of a nested network namespace, although the container's own /sys is read-only.
const WRITE_NESTED_SYS: &str = "
if (echo 1400 >/sys/class/net/lo/mtu); then exit 1; fi
ip netns add x
ip -n x link add b0 type bridge
ip netns exec x sh -c 'echo 16384 >/sys/class/net/b0/bridge/group_fwd_mask'
";

/// Creates a root file system in /tmp/image, with busybox and iproute2's `ip`.
fn create_rootfs(host: &Host) {
    host.sh(IMAGE_FILES);
    host.sh("cd /tmp/image; rm bin/ip; ip=$(command -v ip); cp $ip bin/ip; cp -L --parents $(ldd $ip | grep -o '/[^ ]*') .
             mkdir -p run var/run proc sys; chmod -R a+rwX .");
}

#[test]
fn a_container_can_change_its_own_mounts() {
    let lab = Lab::with_ports("rootless");
    lab.ok(&["run", "--rm", "sh", "-exc", WRITE_NESTED_SYS]);
    let resize =
        "for point in /tmp /run /dev; do mount -o remount,size=100m $point; df -h $point | grep 100M; done";
    lab.ok(&["run", "--rm", "sh", "-exc", resize]);

    create_rootfs(&lab);
    // The busybox shell may prefer its own `ip`.
    lab.ok(&[
        "run",
        "--rm",
        "--rootfs=/tmp/image",
        "sh",
        "-exc",
        &WRITE_NESTED_SYS.replace("\nip ", "\n/bin/ip "),
    ]);
    let copy_root = "cd /dev/shm; mkdir bind overlay empty; mount --bind / bind; mount -t overlay -o lowerdir=/:empty none overlay
                     test -e bind/bin/sh; test -e overlay/bin/sh";
    lab.ok(&["run", "--rm", "--rootfs=/tmp/image", "sh", "-exc", copy_root]);
}

#[test]
fn a_container_cannot_uncover_the_hosts_mounts_in_its_rootfs() {
    let host = Host::new();
    create_rootfs(&host);
    host.sh("mount --rbind /proc /tmp/image/proc; mount --rbind /sys /tmp/image/sys");
    let lab = lab_with_wire(host, &[]);

    let uncover = "for point in /sys /sys /sys /proc /proc; do umount -l $point; done; cat /proc/1/comm; ls /sys/class/net; exit";
    assert_eq!(lab.ok(&["run", "--rm", "--rootfs=/tmp/image", "sh", "-c", uncover]), "sh\neth0\nlo\n");
}

#[test]
fn a_container_can_share_the_hosts_network_through_another_container() {
    let lab = Lab::with_ports("rootless");
    lab.run_idle("h", &["--net=host"]);
    let namespace = lab.ok(&["run", "--rm", "--net=container:h", "readlink", "/proc/self/ns/net"]);
    assert_eq!(namespace, lab.sh("readlink /proc/self/ns/net"));
}
