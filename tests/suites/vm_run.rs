//! Virtual machines that vswitch runs: their seeds, their disks, and the commands `vm run`, `vm ssh`, `vm ls` and `vm rm`.

use std::os::unix::net::{UnixListener, UnixStream};
use std::{fs, io, thread};

use serde_json::{Value, json};
use vswitch_tests::ctl::assert_says;
use vswitch_tests::lab::DATA_DIR;
use vswitch_tests::process::Output;
use vswitch_tests::rootless::User;
use vswitch_tests::wait::wait_until;
use vswitch_tests::{Cluster, Host, Lab, guest};

mod disks;
mod first_steps;
mod images;
mod ownership;
mod random;
mod red_hat;
mod removal;

const FILE: &str = "/tmp/x.clab.yml";

/// An image whose path would add settings or commands wherever it was not kept as text.
const IMAGE: &str = "/tmp/a b,readonly=off,'$(x)\"%h.img";

/// Debian 13 with cloud-init, which `packaging/setup cloud` builds.
const CLOUD_IMAGE: &str = "/var/cache/vswitch/cloud.img";

/// Prints the guest's seed and the text at the start of its disk. The power button appends an `x` to that text, so only a guest that
/// shuts down changes its disk.
const ON_BOOT: &str = r#"
mount -t vfat -o ro "$(findfs LABEL=CIDATA)" /tmp && cat /tmp/user-data
text=$(head -c 16 /dev/vda | tr -d '\0')
button=$(grep -l 'Power Button' /sys/class/input/event*/device/name | cut -d / -f 5)
exec 3</dev/input/$button
echo "the disk has <$text>"
head -c 24 <&3 >/dev/null
printf "${text}x" | dd of=/dev/vda conv=fsync
poweroff -f
"#;

/// Starts a daemon on a machine that has an empty [`IMAGE`], or returns `None` if guests cannot run.
fn lab_with_image() -> Option<Lab> {
    let lab = guest::is_available().then(Lab::new)?;
    fs::write(lab.path(IMAGE), vec![0; 1 << 20]).unwrap();
    Some(lab)
}

/// Returns the QEMU options for a guest that runs [`ON_BOOT`].
fn boot_options(host: &Host) -> String {
    guest::add_disk_drivers(host, ON_BOOT);
    guest::boot_options(host).replace("-accel tcg ", "")
}

/// Boots a guest that runs [`ON_BOOT`] with `vm run`.
fn run_guest(lab: &Lab, flags: &str) -> Output {
    let options = boot_options(lab);
    let run =
        format!("/mnt/vswitchctl vm run -m 192m -v /tmp/initrd:/tmp/initrd {flags} \"$0\" -- {options}");
    lab.run(&["sh", "-c", &run, IMAGE])
}

fn wait_for_disk(lab: &Lab, vm: &str, text: &str) -> String {
    guest::wait_for_boot(lab, vm, &[&format!("the disk has <{text}>")])
}

/// Lists the files and directories of all labs and virtual machines.
fn files(lab: &Lab) -> String {
    // `find` fails if a directory is deleted while it runs.
    let find = || lab.run(&["sh", "-c", "mkdir -p /tmp/vswitch-labs; find /tmp/vswitch-labs -mindepth 1"]);
    wait_until("the files can be listed", find, |output| output.code == 0).stdout
}

#[test]
fn a_lab_keeps_its_disks_until_it_goes_down() {
    let Some(mut lab) = lab_with_image() else { return };
    let options = boot_options(&lab);
    let write = |lab: &Lab, links: Value, cmd: &str| {
        let r1 = json!({
            "kind": "vm", "disk": IMAGE.replace('$', "$$"), "memory": "192MB", "kvm": false, "startup-config": "r1.yaml",
            "binds": ["initrd:/tmp/initrd"], "cmd": cmd,
        });
        let file = json!({"name": "x", "topology": {"nodes": {"r1": r1, "peer": {}}, "links": links}});
        fs::write(lab.path(FILE), file.to_string()).unwrap();
    };
    write(&lab, json!([]), "-no-such-option");
    assert_says(&lab.fails(&["lab", "check", FILE], 2), &["node r1 needs /tmp/r1.yaml"]);
    fs::write(lab.path("/tmp/r1.yaml"), "#cloud-config\n# $(x) ${y}\n").unwrap();
    assert_says(&lab.fails(&["lab", "up", FILE], 1), &["-no-such-option"]);
    assert_eq!(files(&lab), "");

    write(&lab, json!([]), &options);
    let up = lab.ctl(&["lab", "up", "--strict", FILE]);
    assert_says(&up.stderr, &["vswitchctl vm ssh clab-x-r1"]);
    assert_says(&wait_for_disk(&lab, "clab-x-r1", ""), &["# $(x) ${y}"]);
    assert_says(&lab.fails(&["vm", "rm", "-f", "clab-x-r1"], 2), &["lab down --name x"]);
    lab.kill9();
    lab.start();
    lab.ok(&["restart", "clab-x-r1"]);
    wait_for_disk(&lab, "clab-x-r1", "x");

    // The disk outlasts even a `lab up` that fails to recreate the node.
    let links = json!([{"endpoints": ["r1:eth1", "peer:eth1"]}]);
    write(&lab, links.clone(), "-no-such-option");
    assert_eq!(lab.ctl(&["lab", "up", FILE]).code, 1);
    write(&lab, json!([]), &options);
    lab.ok(&["lab", "up", FILE]);
    wait_for_disk(&lab, "clab-x-r1", "xx");
    write(&lab, links, &options);
    lab.ok(&["lab", "up", FILE]);
    wait_for_disk(&lab, "clab-x-r1", "xxx");

    lab.ok(&["lab", "up", "--reconfigure", FILE]);
    wait_for_disk(&lab, "clab-x-r1", "");
    lab.ok(&["rm", "-f", "clab-x-r1", "clab-x-peer"]);
    lab.ok(&["lab", "down", FILE]);
    assert_eq!(files(&lab), "");
    assert!(fs::read(lab.path(IMAGE)).unwrap().iter().all(|byte| *byte == 0));
}

#[test]
fn stop_shuts_the_guest_down_and_rm_deletes_its_disk() {
    let Some(lab) = lab_with_image() else { return };
    run_guest(&lab, "--name r1 --no-kvm --rm").succeeded("vm run");
    wait_for_disk(&lab, "r1", "");
    lab.ok(&["restart", "r1"]);
    wait_for_disk(&lab, "r1", "x");
    lab.ok(&["stop", "r1"]);
    lab.wait_until_gone("r1");
    wait_until("the disk is deleted", || files(&lab), String::is_empty);
}

#[test]
fn a_guest_boots_or_reports_that_kvm_has_failed() {
    let Some(lab) = lab_with_image() else { return };
    let run = run_guest(&lab, "--name r1");
    if run.code != 0 {
        // KVM has failed before the guest could start.
        assert_says(&run.stderr, &["KVM does not work", "--no-kvm"]);
        assert_eq!((lab.names().len(), files(&lab)), (0, String::new()));
        return;
    }
    if guest::wait_for_boot(&lab, "r1", &["the disk has", "--no-kvm"]).contains("--no-kvm") {
        assert_eq!(lab.wait_until_exited("r1"), 70);
        assert_says(&lab.fails(&["vm", "ssh", "r1"], 1), &["KVM does not work", "--no-kvm"]);
        let listed = lab.ctl(&["vm", "ls"]);
        assert!(listed.stdout.contains("Exited (70)") && listed.stderr.contains("--no-kvm"), "{listed:?}");
    }
}

#[test]
fn the_seed_has_the_name_the_domain_and_only_public_keys() {
    let Some(lab) = lab_with_image() else { return };
    lab.sh("mkdir -p /tmp/user/.ssh; cd /tmp/user/.ssh; ssh-keygen -q -t ed25519 -N '' -C '\"]: #' -f id; cp id wrong.pub");
    lab.ok(&["network", "create", "lab"]);
    let run = ["env", "-u", "SSH_AUTH_SOCK", "HOME=/tmp/user", "/mnt/vswitchctl", "vm", "run", "--no-kvm"];
    lab.run(&[&run[..], &["--name=r_1", "--network=lab", "-m16m", IMAGE, "--", "-S"]].concat())
        .succeeded(run);
    let read =
        |name: &str| fs::read_to_string(lab.file("r_1", &format!("/run/vswitch-guest/seed/{name}"))).unwrap();
    let meta: Value = serde_json::from_str(&read("meta-data")).unwrap();
    assert_eq!(meta["local-hostname"], "r-1.lab");
    let key = |path: &str| lab.sh(&format!("cut -d ' ' -f 1,2 {path}")).trim().to_owned();
    let own = key("/tmp/vswitch-labs/.vms-*/*/key.pub");
    assert_eq!(meta["public-keys"], json!([own, key("/tmp/user/.ssh/id.pub")]));
    let eth0 = &serde_json::from_str::<Value>(&read("network-config")).unwrap()["ethernets"]["eth0"];
    assert_eq!(eth0["match"]["macaddress"], lab.mac("r_1", "lab").to_string());
    assert_eq!((&eth0["dhcp4"], &eth0["nameservers"]["search"]), (&json!(true), &json!(["lab"])));
    assert_eq!(lab.exec("r_1", &["grep", "-r", "PRIVATE", "/run/vswitch-guest"]).code, 1);
}

#[test]
fn key_files_from_windows_are_read_or_reported() {
    let Some(lab) = lab_with_image() else { return };
    lab.sh("mkdir -p /tmp/user/.ssh; cd /tmp/user/.ssh; ln -s missing link.pub; mkfifo pipe.pub");
    let utf16 =
        |text: &str, bytes: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(bytes).collect::<Vec<u8>>();
    for (name, content) in [
        ("bom.pub", "\u{feff}ssh-ed25519 A a\r\nssh-ed25519 B\r\n".into()),
        ("little.pub", utf16("\u{feff}ssh-ed25519 C José\r\n", u16::to_le_bytes)),
        ("big.pub", utf16("\u{feff}ssh-ed25519 D\r\n", u16::to_be_bytes)),
        ("ANSI.PUB", b"# mine\r\n\r\nssh-ed25519 E Jos\xe9".into()),
        ("id-cert.pub", "ssh-ed25519-cert-v01@openssh.com F\n".into()),
        ("unmarked.pub", utf16("ssh-ed25519 G\r\n", u16::to_le_bytes)),
        ("putty.pub", "---- BEGIN SSH2 PUBLIC KEY ----\r\nH\r\n---- END SSH2 PUBLIC KEY ----\r\n".into()),
        ("empty.pub", Vec::new()),
        ("large.pub", vec![b'x'; 1 << 17]),
    ] {
        fs::write(lab.path(format!("/tmp/user/.ssh/{name}")), content).unwrap();
    }
    let run = ["env", "-u", "SSH_AUTH_SOCK", "HOME=/tmp/user", "/mnt/vswitchctl", "vm", "run", "--no-kvm"];
    let output = lab.run(&[&run[..], &["--name=r1", "-m16m", IMAGE, "--", "-S"]].concat());
    let skipped = ["link.pub", "pipe.pub", "unmarked.pub", "putty.pub", "empty.pub", "large.pub"];
    assert_says(&output.stderr, &skipped);
    assert_eq!((output.code, output.stderr.lines().count()), (0, skipped.len()), "{output:?}");
    let meta = fs::read(lab.file("r1", "/run/vswitch-guest/seed/meta-data")).unwrap();
    let meta: Value = serde_json::from_slice(&meta).unwrap();
    // The first key is the one that was generated for the guest.
    let keys = &meta["public-keys"].as_array().unwrap()[1..];
    assert_eq!(keys, ["A", "B", "C", "D", "E"].map(|key| format!("ssh-ed25519 {key}")));
}

#[test]
fn virtual_machines_are_listed_and_removed() {
    let Some(lab) = lab_with_image() else { return };
    ["r1", "r2", "r3"].into_iter().for_each(|name| _ = run_paused(&lab, name, &[]));
    lab.ok(&["vm", "add", "--name", "added"]);
    lab.run_idle("idle", &[]);
    assert_eq!(lab.ok(&["vm", "ls", "-q"]), "added\nr1\nr2\nr3\n");
    assert_says(&lab.ok(&["vm", "ls"]), &[IMAGE, &lab.address("r1", "bridge")]);
    assert_says(&lab.fails(&["vm", "rm", "idle"], 2), &["not a virtual machine"]);
    lab.fails(&["vm", "rm", "r1"], 4);
    let waited = lab.ctl(&["vm", "ssh", "--timeout=1", "r1"]);
    assert_says(&waited.stderr, &["r1 did not accept an SSH connection", "vswitchctl logs r1"]);
    assert_eq!((waited.code, lab.names().len()), (1, 5));

    lab.ok(&["stop", "-t0", "r1", "r3"]);
    assert_says(&lab.fails(&["vm", "ssh", "r1"], 4), &["vswitchctl start r1"]);
    fs::write(lab.path(IMAGE), vec![0; 2 << 20]).unwrap();
    lab.ok(&["start", "r1"]);
    lab.ok(&["stop", "-t0", "r1"]);

    let disks = || files(&lab).matches(".qcow2").count();
    assert_eq!(lab.ok(&["vm", "rm", "r1", "added"]), "r1\nadded\n");
    assert_eq!(disks(), 2);
    lab.ok(&["vm", "rm", "r3"]);
    assert_eq!(disks(), 1);
    lab.ok(&["rm", "-f", "r2"]);
    assert_eq!(files(&lab), "");
}

/// Runs a virtual machine whose guest never boots, and returns its directory.
fn run_paused(lab: &Lab, name: &str, flags: &[&str]) -> String {
    lab.ok(&[&["vm", "run", "--no-kvm", "-m16m", "--name", name], flags, &[IMAGE, "--", "-S"]].concat());
    lab.inspect(name).config.labels["vm.directory"].clone()
}

#[test]
fn disks_outlast_a_lost_store() {
    let Some(mut lab) = lab_with_image() else { return };
    let directory = run_paused(&lab, "r1", &[]);
    lab.ok(&["stop", "-t0", "r1"]);
    let checksums = format!("find {directory} -type f | sort | xargs cksum");
    let before = lab.sh(&checksums);
    lab.run_idle("copy", &["--label", &format!("vm.directory={directory}")]);
    assert_says(&lab.ctl(&["rm", "-f", "copy"]).stderr, &[&directory, "was kept"]);
    lab.term();
    lab.sh(&format!("mv {DATA_DIR}/state.journal /tmp"));
    lab.start();
    lab.fails(&["rm", "no-such-name"], 3);
    lab.fails(&["vm", "rm", "r1"], 3);
    lab.ok(&["system", "prune", "-f"]);
    let new = run_paused(&lab, "r1", &[]);
    let disk = lab.sh(&format!("ls {directory}/disk/*.qcow2"));
    lab.ok(&["vm", "run", "--no-kvm", "-m16m", "--name=rescued", disk.trim(), "--", "-S"]);
    lab.ok(&["rm", "-f", "r1", "rescued"]);
    assert!(!lab.path(new).exists());
    assert_eq!(lab.sh(&checksums), before);
}

#[test]
fn a_temporary_disk_is_deleted_only_after_qemu_has_exited() {
    let Some(mut lab) = lab_with_image() else { return };
    let directory = run_paused(&lab, "r1", &["--rm"]);
    let vm = lab.inspect("r1");
    lab.term();
    lab.sh(&format!("mv {DATA_DIR} /tmp/aside"));
    lab.start();
    let cleanup = || lab.run(&["pgrep", "-f", &format!("[v]m cleanup {}", vm.id)]).stdout;
    wait_until("the cleanup process exits", cleanup, String::is_empty);
    assert!(lab.path(&directory).exists());
    lab.sh(&format!("kill -KILL {}", vm.state.pid));
    wait_until("QEMU exits", || lab.path(format!("/proc/{}", vm.state.pid)).exists(), |exists| !exists);
    run_paused(&lab, "r2", &[]);
    assert!(!lab.path(&directory).exists());
}

#[test]
fn prune_keeps_stopped_virtual_machines_and_their_networks() {
    let Some(cluster) = guest::is_available().then(|| Cluster::joined(2)) else { return };
    let (lab, other) = (&cluster.labs[0], &cluster.labs[1]);
    fs::write(lab.path(IMAGE), vec![0; 1 << 20]).unwrap();
    for (name, driver) in [("near", "bridge"), ("wide", "overlay"), ("unused", "bridge")] {
        lab.ok_again(&["network", "create", "--label=a", "-d", driver, name]);
    }
    run_paused(lab, "r1", &["--label=a", "--network=near", "--network=wide"]);
    let r1 =
        json!({"kind": "vm", "disk": IMAGE.replace('$', "$$"), "memory": "16MB", "kvm": false, "cmd": "-S"});
    let topology =
        json!({"nodes": {"r1": r1, "peer": {}}, "links": [{"endpoints": ["r1:eth1", "peer:eth1"]}]});
    fs::write(lab.path(FILE), json!({"name": "x", "topology": topology}).to_string()).unwrap();
    lab.ok(&["lab", "up", FILE]);
    lab.ok(&["stop", "-t0", "r1", "clab-x-r1", "clab-x-peer"]);

    assert_eq!(lab.ok(&["system", "prune", "-f", "--filter=label=a"]), "Deleted Networks:\nunused\n\n");
    assert_says(&lab.ctl_with_input(&["container", "prune"], b"y\n").stderr, &["except virtual machines"]);
    assert_eq!(lab.ok(&["system", "prune", "-af", "--volumes"]), "");
    cluster.wait_until_equal();
    assert_eq!(other.http("POST", "/v1/networks/prune", "{}").status, 200);
    assert_eq!((lab.names().len(), files(lab).matches(".qcow2").count()), (2, 2));
    for vm in ["r1", "clab-x-r1"] {
        lab.ok_again(&["start", vm]);
        wait_until("QEMU starts", || lab.file(vm, "/run/vswitch-guest/started").exists(), |exists| *exists);
    }
}

/// Forwards a socket of `lab` to the daemon of `other`, as `ssh -L` does.
fn forward(lab: &Lab, path: &str, other: &Lab) {
    let (listener, socket) = (UnixListener::bind(lab.path(path)).unwrap(), other.socket());
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let server = UnixStream::connect(&socket).unwrap();
            for (mut from, mut to) in
                [(client.try_clone().unwrap(), server.try_clone().unwrap()), (server, client)]
            {
                thread::spawn(move || io::copy(&mut from, &mut to));
            }
        }
    });
}

#[test]
fn commands_for_another_host_delete_no_disks() {
    let Some(lab) = lab_with_image() else { return };
    lab.ok(&["vm", "run", "--no-kvm", "-m16m", IMAGE, "--", "-S"]);
    // The other host has the same data directory.
    let (before, other) = (files(&lab), Lab::with_idle(&["far", "disguised"]));
    forward(&lab, "/tmp/other", &other);
    assert_eq!(lab.ok(&["-H", "/tmp/other", "rm", "-f", "far"]), "far\n");
    assert_eq!(files(&lab), before);
    // The forwarded socket takes the place of the local one. Unlike the hosts of a test, real hosts have different boot IDs.
    lab.sh(r#"cat /proc/sys/kernel/random/uuid >/tmp/boot_id && unshare -m sh -ec '
        mount --bind /tmp/boot_id /proc/sys/kernel/random/boot_id
        mount --bind /tmp/other "$(/mnt/vswitchctl info -f {{.Socket}})"
        /mnt/vswitchctl rm -f disguised'"#);
    assert_eq!((files(&lab), other.names().len()), (before, 0));
}

#[test]
fn a_refused_vm_run_leaves_nothing_behind() {
    let Some(lab) = lab_with_image() else { return };
    lab.run_idle("taken", &[]);
    fs::write(lab.path("/tmp/cut.qcow2"), b"QFI\xfb\0\0\0\x03").unwrap();
    for (arguments, code, message) in [
        (&["/tmp/missing"][..], 2, "specify the file of a disk image"),
        (&["/tmp"], 2, "it is a directory"),
        (&["/tmp/cut.qcow2"], 1, "cannot create a disk from the image /tmp/cut.qcow2"),
        (&["--network=missing", IMAGE], 3, "missing"),
        (&["--network=host", IMAGE], 2, "cannot share a network namespace"),
        (&["--name=taken", IMAGE], 4, "taken"),
        (&["--memory=512", IMAGE], 2, "add a unit"),
        (&["--disk-size=20", IMAGE], 2, "such as 40g"),
        (&["/dev/null"], 2, "special file"),
        (&["--cpus=1.5", IMAGE], 2, "a whole number of CPUs"),
        (&["--nic=e1000,romfile=/etc/passwd", IMAGE], 2, "a device model"),
        (&["--user-data=/tmp/missing", IMAGE], 3, "/tmp/missing"),
        (&[IMAGE, "--", "-no-such-option"], 1, "-no-such-option"),
    ] {
        assert_says(&lab.fails(&[&["vm", "run", "--no-kvm"], arguments].concat(), code), &[message]);
        assert_eq!((lab.names(), files(&lab)), (vec!["taken".into()], String::new()), "{arguments:?}");
    }
}

#[test]
fn a_qemu_that_fails_late_is_reported() {
    let Some(lab) = lab_with_image() else { return };
    let r1 = json!({
        "kind": "vm", "disk": IMAGE.replace('$', "$$"), "kvm": false, "binds": ["slow:/tmp/slow"], "cmd": "-readconfig /tmp/slow",
    });
    fs::write(lab.path(FILE), json!({"name": "x", "topology": {"nodes": {"r1": r1}}}).to_string()).unwrap();
    lab.sh("mkfifo /tmp/slow");
    let run = ["vm", "run", "--no-kvm", "-v/tmp/slow:/tmp/slow", IMAGE, "--", "-readconfig", "/tmp/slow"];
    for command in [&run[..], &["lab", "up", FILE]] {
        // QEMU gets its invalid configuration two seconds after it has opened the pipe.
        lab.sh("sh -c 'exec >/tmp/slow; sleep 2; echo invalid' >/dev/null 2>&1 &");
        assert_says(&lab.fails(command, 1), &["/tmp/slow:"]);
        assert_eq!((lab.names().len(), files(&lab)), (0, String::new()), "{command:?}");
    }
}

#[test]
#[ignore = "make test-cloud builds the image and runs this test"]
fn a_user_logs_in_to_a_cloud_image() {
    let host = Host::new();
    let user = User::new(&host);
    // The directory of the disks and keys has characters that ssh would interpret.
    let data = user.home("a b%h\"${x}/data");
    user.does(&["mkdir", "-p", &data, &user.home(".ssh")]);
    user.does(&["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", &user.home(".ssh/mine")]);
    let _daemon = user.starts_daemon("", &["--data-dir", &data]);
    user.ok(&["network", "create", "--internal", "lab"]);
    user.ok(&["run", "-d", "--name=web", "--network=lab", "--", "sleep", "infinity"]);
    user.ok(&["vm", "run", "--name", "r1", "--network", "lab", "--no-kvm", CLOUD_IMAGE]);
    let ssh = |arguments: &[&str]| user.ctl(&[&["vm", "ssh"], arguments].concat());
    let output = ssh(&["r1", "hostname; ping -c 1 web >/dev/null && echo kept >file; exit 7"]);
    assert_eq!(
        (output.stdout.as_str(), output.code),
        ("r1\n", 7),
        "{output:?}\n{}",
        user.ok(&["logs", "r1"])
    );
    user.ok(&["restart", "r1"]);
    assert_eq!(ssh(&["r1", "cat", "file"]).succeeded("cat"), "kept\n");
    ssh(&["r1", "systemctl start systemd-user-sessions"]).succeeded("users may log in");
    let as_debian = ["-i", &user.home(".ssh/mine"), "debian@r1", "cat .ssh/authorized_keys"];
    let key = user.does(&["cut", "-d", " ", "-f2", &user.home(".ssh/mine.pub")]);
    assert_says(&ssh(&as_debian).succeeded(as_debian), &[key.trim()]);
    user.ok(&["vm", "rm", "-f", "r1"]);

    let node = json!({"kind": "vm", "disk": CLOUD_IMAGE, "kvm": false,
        "startup-config": "#cloud-config\nwrite_files: [{path: /root/given, content: text}]\n"});
    let file = json!({"name": "x", "topology": {"nodes": {"r1": node}}});
    fs::write(host.path(FILE), file.to_string()).unwrap();
    user.ok(&["lab", "up", FILE]);
    let exec = ["lab", "exec", "--name=x", "r1", "sh", "-c", "cat given; echo \"$0\"", "a 'b' $c"];
    assert_eq!(user.ok(&exec), "texta 'b' $c\n");
    user.ok(&["lab", "down", FILE]);
    assert_eq!(user.ok(&["ps", "-a", "--format={{.Names}}"]), "web\n");
    assert_eq!(user.does(&["find", &format!("{data}-labs"), "-mindepth", "1"]), "");
    assert_eq!(user.does(&["ls", &user.home(".ssh")]), "mine\nmine.pub\n");
}
