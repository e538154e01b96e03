//! Defaults of a container of `vswitchctl run` under the service, compared with those of a Docker container.

use std::collections::{BTreeMap, BTreeSet};

use vswitch_tests::ctl::assert_says;
use vswitch_tests::systemd::{IMAGE_ROOT, Systemd};

/// Script that prints a process's environment and limits inside its container, as `KEY: VALUE` lines.
const PROBE: &str = r#"
echo "umask: $(umask)"
echo "id: $(id -u) $(id -G)"
echo "variables:" $(env | cut -d = -f 1 | sort)
echo "oom_score_adj: $(cat /proc/self/oom_score_adj)"
echo "personality: $(linux32 uname -m)"
echo "adjtimex: $(adjtimex -q; echo $?)"
grep -E '^(Cap|NoNewPrivs|SigBlk)' /proc/self/status | tr '\t' ' '
sed -n 's/^\(Max .\{22\}\)/\1: /p' /proc/self/limits | tr -s ' ' | sed 's/ :/:/'
stat -L -c '%n: %A %u' /dev /dev/* /dev/pts/ptmx /etc /etc/* /etc/app/* /proc /sys /run /run/* /run/*/* /run/*/*/* 2>/dev/null |
    grep -v '^/dev/std'
echo "hosts:" $(grep -v "^$(hostname -i)" /etc/hosts)
[ "$(cat /etc/hostname)" = "$(hostname)" ] && grep -q "$(hostname)" /etc/hosts && echo "host name: in both files"
awk '$2 ~ "^/(dev|dev/(mqueue|pts|shm)|proc/sys|sys|sys/fs/cgroup|run/.*/tmp)$" { print "mount " $2 ": " $3, substr($4, 1, 2) }' /proc/mounts
grep -r . /proc/sys/net /proc/sys/fs/mqueue /proc/sys/kernel/shm* /proc/sys/kernel/msg* 2>/dev/null | sed 's/:/: /'
"#;

/// Prefixes of the keys whose values intentionally differ from Docker. docs/docker-cli.md lists them.
const INTENDED: &[&str] = &[
    "Cap",
    "Max core file size",
    "Max open files",
    "Max processes",
    "/dev/core",
    "/dev/net",
    "/etc/mtab",
    "mount /sys/fs/cgroup",
    "/proc/sys/net/ipv6/conf/eth0/accept_ra",
    // The kernel hides these in a user namespace.
    "/proc/sys/net/core/xfrm_",
    "/proc/sys/net/ipv6/route/gc_",
    "/proc/sys/net/ipv6/route/min_adv_mss",
    "/proc/sys/net/ipv6/route/mtu_expires",
    "/proc/sys/net/ipv6/route/skip_notify_on_dev_down",
    // This value is random for each namespace.
    "/proc/sys/net/ipv4/tcp_fastopen_key",
];

/// Flags for mount points that have to be created, several levels deep.
const MOUNTS: &str = "-v /srv/new/data:/run/app/data --tmpfs /run/deep/down/tmp -v /srv/probe:/etc/app/probe";

fn parse(output: &str) -> BTreeMap<&str, &str> {
    output.lines().filter_map(|line| line.split_once(": ")).map(|(key, value)| (key, value.trim())).collect()
}

fn compare_with_docker(machine: &Systemd, flags: &str) {
    // A random host name may consist of digits only, which the C library does not resolve.
    let flags = format!("--hostname box {flags}");
    let probe = |run: &str| {
        machine
            .sh(&format!("rm -rf /srv/new; {run} sh /etc/app/probe; stat -c '%n: %A' /srv/new /srv/new/data"))
    };
    let docker = probe(&format!("docker run --rm {flags} {MOUNTS} busybox"));
    let vswitch = probe(&format!("vswitchctl run --rm {flags} {MOUNTS} --rootfs {IMAGE_ROOT} --"));
    let (docker, vswitch) = (parse(&docker), parse(&vswitch));
    assert_eq!(docker["/run/app"], "drwxr-xr-x 0");
    assert_eq!(docker["/proc/sys/net/ipv4/ip_unprivileged_port_start"], "0");

    let keys: BTreeSet<&str> = docker.keys().chain(vswitch.keys()).copied().collect();
    let differences: Vec<String> = keys
        .into_iter()
        .filter(|key| docker.get(key) != vswitch.get(key))
        .filter(|key| !INTENDED.iter().any(|intended| key.starts_with(intended)))
        .map(|key| format!("{key}: Docker {:?}, vswitch {:?}", docker.get(key), vswitch.get(key)))
        .collect();
    assert!(differences.is_empty(), "with `{flags}`:\n{}", differences.join("\n"));
    for set in ["CapEff", "CapBnd"] {
        let [docker, vswitch] = [&docker, &vswitch].map(|found| u64::from_str_radix(found[set], 16).unwrap());
        assert_eq!(docker & !vswitch, 0, "{set} lacks capabilities that Docker grants");
    }
}

fn log_in_with_ssh(machine: &Systemd) {
    machine.sh(
        "ssh-keygen -q -t ed25519 -N '' -f /srv/key; install -D /srv/key.pub /root/.ssh/authorized_keys
                vswitchctl run -d --name sshd -p 2222:22 --tmpfs /run/sshd:mode=755 -v /etc/ssh:/etc/ssh:ro \\
                    -v /root/.ssh:/root/.ssh:ro -- /usr/sbin/sshd -D -e",
    );
    let login = "ssh -tt -i /srv/key -o StrictHostKeyChecking=no -p 2222 127.0.0.1 tty";
    assert_says(&machine.wait_for(login), &["/dev/pts/"]);
}

fn add_capabilities(machine: &Systemd) {
    let effective =
        machine.sh("vswitchctl run --rm --cap-drop ALL --cap-add IPC_LOCK -- grep CapEff /proc/self/status");
    assert_eq!(effective, "CapEff:\t0000000000004000\n");
    let run = "vswitchctl run --rm --cap-add LINUX_IMMUTABLE -- true";
    assert_says(&machine.run(run).stderr, &["CapabilityBoundingSet=CAP_LINUX_IMMUTABLE"]);
    machine.sh(&format!(
        "printf '[Service]\\nCapabilityBoundingSet=CAP_LINUX_IMMUTABLE\\n' | systemctl edit --stdin vswitchd
         systemctl restart vswitchd; {run}"
    ));
}

#[test]
fn a_container_has_the_defaults_of_a_docker_container() {
    let machine = Systemd::boot_new();
    machine.install_package();
    machine.import_image();
    machine.write("/srv/probe", PROBE);
    compare_with_docker(&machine, "");
    compare_with_docker(&machine, "--tty --user 65534:65534");
    assert_eq!(machine.sh(&format!("stat -c %a {IMAGE_ROOT}/tmp")), "1777\n");
    machine.sh("vswitchctl run --rm -u nobody -v /srv/new/data:/run/app/data -- ls /run/app/data /dev/net");

    // The container's scope has the same device policy as the service. No driver uses major number 60, so without a policy the
    // error would be different.
    let open_device = "sh -c 'mknod /dev/other c 60 0 && : </dev/other'";
    for run in ["docker run --rm busybox", "vswitchctl run --rm --privileged --"] {
        let output = machine.run(&format!("{run} {open_device}"));
        assert!(output.stderr.contains("not permitted"), "{run}: {output:?}");
    }
    log_in_with_ssh(&machine);
    add_capabilities(&machine);
}
