//! The main features on the kernels that distributions ship. Each test boots its kernel in QEMU, and runs itself again in the guest.

vswitch_needs::needs!(Root, Installed("qemu-system-x86_64"), Installed("dnsmasq"));

use std::process::Command;
use std::{env, thread};

use vswitch_needs::Need;
use vswitch_tests::binary;
use vswitch_tests::packet::kernel_corrects_checksum_offsets;
use vswitch_tests::pages::machine::Reader;
use vswitch_tests::pages::root;

use crate::confinement::powers;
use crate::fast_path::in_kernel::direct_wires;
use crate::gateway::datagrams_in_kernel;
use crate::lan::in_kernel::security;

mod apparmor;
mod netem;
mod transfers;

const DEBIAN_12: &str = "/var/cache/vswitch/kernels/bookworm";
const DEBIAN_13_BACKPORTS: &str = "/var/cache/vswitch/kernels/trixie-backports";

/// Runs the steps on a kernel that `packaging/setup` has downloaded. A boot is expensive, so all steps run even if one fails.
fn run_on(kernel: &'static str, steps: &[(&str, fn())]) {
    if env::var_os("ON_STOCK_KERNEL").is_some() {
        let failed = steps.iter().filter(|(name, step)| {
            println!("--- {name}");
            std::panic::catch_unwind(step).is_err()
        });
        let failed: Vec<&str> = failed.map(|(name, _)| *name).collect();
        assert!(failed.is_empty(), "these steps failed: {failed:?}");
        return;
    }
    Need::Installed(kernel).require();
    let mut boot = Command::new(root().join("tests/kernels/boot"));
    boot.arg(kernel).arg(binary("vswitchd").parent().unwrap());
    boot.arg(env::current_exe().unwrap()).arg(thread::current().name().unwrap());
    assert!(boot.status().unwrap().success(), "the test failed in the guest, whose console is shown above");
}

fn follow_readme() {
    crate::pages::follow("README.md", Reader::Root);
}

fn pass_frames_through_wires() {
    ["veth", "rootless"].into_iter().for_each(crate::wires::every_frame_passes_a_wire);
}

fn switch_without_root() {
    let lab = crate::fast_path::in_kernel::rootless::tcp_needs_no_worker(&[]);
    crate::fast_path::in_kernel::rootless::connect_without_transactions(&lab);
}

/// Repeats two tests in the guest, because the host's kernel may correct the checksum offset before vswitch sees the frame.
fn drop_misplaced_checksums() {
    assert!(!kernel_corrects_checksum_offsets(), "this step needs a kernel that leaves the offset unchanged");

    security::an_offloaded_checksum_cannot_overwrite_checked_headers();
    datagrams_in_kernel::an_offloaded_checksum_cannot_change_the_destination_of_a_flow();
}

fn run_in_vrf() {
    let lab = vswitch_tests::Lab::new();
    lab.sh("mkdir /tmp/cgroup; mount -t cgroup2 -o nsdelegate none /tmp/cgroup; umount /tmp/cgroup");
    let script = "ip link add v up type vrf table 5; ip vrf exec v ip vrf identify";
    assert_eq!(lab.ok(&["run", "--rm", "--privileged", "sh", "-ec", script]), "v\n");

    // A container with a limit has its own cgroup, in which `ip` creates more.
    lab.run_idle("limited", &["--privileged", "--pids-limit=100"]);
    assert_eq!(lab.exec_ok("limited", &["sh", "-ec", script]), "v\n");
    lab.ok(&["rm", "-f", "limited"]);
    lab.sh("grep nsdelegate /proc/mounts");
    let has_cgroup = || std::path::Path::new("/sys/fs/cgroup/vswitch").exists();
    vswitch_tests::wait::wait_until("the cgroup is removed", has_cgroup, |exists| !exists);
}

/// Script that moves into a child cgroup, as systemd does.
const MOVE_TO_CHILD_CGROUP: &str = "
mkdir /tmp/cgroup; mount -t cgroup2 none /tmp/cgroup; mkdir /tmp/cgroup/init.scope
echo $$ >/tmp/cgroup/init.scope/cgroup.procs
echo moved; exec sleep 100000";

fn exec_with_child_cgroups() {
    let lab = vswitch_tests::Lab::new();
    lab.ok(&["run", "-d", "--name=nested", "--privileged", "-m200m", "sh", "-ec", MOVE_TO_CHILD_CGROUP]);
    vswitch_tests::wait::wait_until("init has moved", || lab.ok(&["logs", "nested"]), |log| log == "moved\n");
    let cgroup_of_exec = || lab.exec_ok("nested", &["cat", "/proc/self/cgroup"]);
    let before = cgroup_of_exec();

    let group = format!("/sys/fs/cgroup/vswitch/{}", lab.inspect("nested").id);
    lab.sh(&format!("echo +memory >{group}/cgroup.subtree_control"));
    assert_eq!(cgroup_of_exec(), "0::/init.scope\n");
    assert_eq!(before, "0::/\n", "without controllers, exec stays out of the child cgroup");

    lab.ok(&["update", "-m300m", "nested"]);
    lab.ok(&["restart", "-t0", "nested"]);
    lab.ok(&["rm", "-f", "nested"]);
}

#[test]
fn debian_12() {
    run_on(
        DEBIAN_12,
        &[
            ("README", follow_readme),
            ("transfers", transfers::are_lossless),
            ("wires", pass_frames_through_wires),
            ("switching without root", switch_without_root),
            (
                "direct delivery",
                direct_wires::direct_delivery_follows_the_receiver_while_the_daemon_is_paused,
            ),
            ("misplaced checksums", drop_misplaced_checksums),
            ("no power over the host", powers::a_container_cannot_change_the_host),
            ("power over the own network", powers::a_container_controls_its_own_network),
            ("resource limits", powers::a_container_gets_limits_above_the_daemons),
            ("XDP", powers::only_a_privileged_container_loads_an_xdp_program),
            ("VRF", run_in_vrf),
            ("child cgroups", exec_with_child_cgroups),
            ("netem", netem::loss_matches),
        ],
    );
}

#[test]
fn debian_13_backports_with_apparmor() {
    run_on(
        DEBIAN_13_BACKPORTS,
        &[
            ("AppArmor policy", apparmor::load_policy),
            ("README", follow_readme),
            ("confined programs as root", apparmor::confined_programs_stop_as_root),
            ("confined programs without root", apparmor::confined_programs_stop_without_root),
            ("forbidden signals", apparmor::forbidden_signals_are_reported),
        ],
    );
}

#[test]
#[ignore = "minutes: make soak"]
fn soak_debian_12() {
    run_on(
        DEBIAN_12,
        &[
            ("comparison with Linux", crate::like_linux::kernel_paths_match),
            ("netem and CoDel", netem::impairments_match),
        ],
    );
}

#[test]
#[ignore = "minutes: make soak"]
fn soak_debian_13_backports_with_apparmor() {
    run_on(
        DEBIAN_13_BACKPORTS,
        &[
            ("AppArmor policy", apparmor::load_policy),
            ("transfers", transfers::are_lossless),
            ("wires", pass_frames_through_wires),
            ("switching without root", switch_without_root),
            ("comparison with Linux", crate::like_linux::kernel_paths_match),
        ],
    );
}
