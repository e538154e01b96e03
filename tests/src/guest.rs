//! A Linux guest in QEMU, which a test controls through its serial console.
//!
//! QEMU emulates the processor, so the tests need no KVM.

use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, ensure};
use vswitch_needs::Need;

use crate::process::Process;
use crate::wait::{DEADLINE, eventually, eventually_within};
use crate::{Host, Lab};

/// Directory with the guest's kernel, drivers and busybox, which `packaging/setup` downloads.
const FILES: &str = "/var/cache/vswitch/guest";

/// Timeout after which a boot counts as hung. Booting takes up to 15 seconds of CPU time, and the other tests may leave QEMU only a
/// tenth of a CPU, so [`DEADLINE`] is too short.
const BOOT_DEADLINE: Duration = Duration::from_secs(480);

/// Longest pause between two reads of a booting guest's log. Each read runs vswitchctl, which takes CPU time from QEMU.
const BOOT_PAUSE_MAX: Duration = Duration::from_secs(2);

/// Script that builds `/tmp/initrd` from the files in the current directory. The guest runs each line that it reads from its
/// console, and then prints the exit code. `/dhcp` is the event script for busybox's DHCP clients.
const MAKE_INITRD: &str = r#"
mkdir -p /tmp/guest/bin /tmp/guest/etc /tmp/guest/proc /tmp/guest/sys /tmp/guest/dev /tmp/guest/tmp
cp busybox /tmp/guest/bin
cp modules/*.ko /tmp/guest
cd /tmp/guest
cat >init <<'END'
#!/bin/busybox sh
/bin/busybox --install -s /bin
mount -t proc proc /proc; mount -t sysfs sys /sys; mount -t devtmpfs dev /dev
echo 0 >/proc/sys/net/ipv6/conf/default/accept_dad
for module in /*.ko; do insmod $module; done
for interface in /sys/class/net/*; do ip link set ${interface##*/} up; done
stty -echo
[ ! -e /on-boot ] || sh /on-boot
printf '\nexit code 0\n'
while read -r line; do sh -ec "$line" </dev/null; printf '\nexit code %s\n' $?; done
END
cat >dhcp <<'END'
#!/bin/sh
[ "$1" = bound ] || exit 0
[ -z "$ipv6" ] || exec ip address add $ipv6/128 dev $interface
ip link set $interface mtu $mtu
ip address add $ip/$mask dev $interface
echo "$hostname.$domain${router:+ has a router}"
[ -z "$router" ] || ip route | grep -q default || { ip route add default via $router; echo nameserver $dns >/etc/resolv.conf; }
END
chmod 0755 init dhcp
find . | bin/busybox cpio -o -H newc >/tmp/initrd
"#;

/// Returns whether QEMU and the guest's files exist. If they do not, the test counts as skipped.
pub fn is_available() -> bool {
    Need::Installed("qemu-system-x86_64").check() && Need::Installed(FILES).check()
}

/// Source of a program that attaches an XDP program to an interface.
const XDP_SOURCE: &str = include_str!("guest_xdp.c");

/// Adds the command `xdp INTERFACE` and the modules `/bonding/tls.ko` and `/bonding/bonding.ko` to a machine's next guests.
pub fn add_xdp_and_bonding(host: &Host) {
    host.sh(&format!("mkdir -p /tmp/guest/bin; cp -r {FILES}/bonding /tmp/guest"));
    let command = ["cc", "-static", "-x", "c", "-o", "/tmp/guest/bin/xdp", "-"];
    host.run_with_input(&command, XDP_SOURCE.as_bytes()).succeeded(command);
}

/// Gives a machine's next guests the drivers for disks and for the power button, and a script that they run after they boot.
pub fn add_disk_drivers(host: &Host, on_boot: &str) {
    host.sh(&format!("mkdir -p /tmp/guest; cp {FILES}/disks/*.ko /tmp/guest"));
    std::fs::write(host.path("/tmp/guest/on-boot"), on_boot).expect("the directory exists");
}

/// Builds the guest's initramfs on a machine, and returns the QEMU options that boot it.
///
/// The CPU lacks CMPXCHG16B. QEMU 7.2 corrupts the flags when it emulates that instruction, and Linux crashes if an interrupt follows.
pub fn boot_options(host: &Host) -> String {
    host.sh(&format!("cd {FILES}\n{MAKE_INITRD}"));
    format!(
        "-accel tcg -global x86_64-cpu.cx16=off -nodefaults -display none -no-reboot \
         -kernel {FILES}/vmlinuz -initrd /tmp/initrd \
         -append 'console=ttyS0 loglevel=1 no_timer_check cryptomgr.notests mitigations=off panic=-1'"
    )
}

/// Waits until the log of a booting guest's container contains one of `texts`, and returns the log.
pub fn wait_for_boot(lab: &Lab, container: &str, texts: &[&str]) -> String {
    eventually_within(BOOT_DEADLINE, BOOT_PAUSE_MAX, &format!("{container} prints one of {texts:?}"), || {
        let log = lab.ok(&["logs", container]);
        ensure!(texts.iter().any(|text| log.contains(text)), "{log:?}");
        Ok(log)
    })
}

pub struct Guest {
    qemu: Process,
    console: BufReader<UnixStream>,
    monitor: PathBuf,
}

impl Guest {
    /// Boots a guest and waits for its shell. `prefix` is a command that runs QEMU, for example as another user.
    pub fn boot(host: &Host, prefix: &[String], options: &str) -> Guest {
        let boot = boot_options(host);
        let sockets = "-monitor unix:/tmp/monitor,server=on,wait=off -serial unix:/tmp/console,server=on";
        let script = format!("exec qemu-system-x86_64 {boot} {sockets} {options}");
        let words: Vec<&str> = prefix.iter().map(String::as_str).chain(["sh", "-c", &script]).collect();
        let qemu = Process::spawn(host, &words);
        let connect = || UnixStream::connect(host.path("/tmp/console")).with_context(|| qemu.output());
        let console = eventually("QEMU has a console", connect);
        console.set_read_timeout(Some(BOOT_DEADLINE)).expect("the timeout is not zero");
        let mut guest = Guest { qemu, console: BufReader::new(console), monitor: host.path("/tmp/monitor") };
        guest.read_result("booting");
        guest.console.get_ref().set_read_timeout(Some(DEADLINE)).expect("the timeout is not zero");
        guest
    }

    /// Runs one line of shell commands in the guest, and returns the exit code and the trimmed output.
    pub fn run(&mut self, line: &str) -> (i32, String) {
        writeln!(self.console.get_mut(), "{line}").unwrap_or_else(|e| panic!("{e}: {}", self.qemu.output()));
        self.read_result(line)
    }

    /// Runs commands that must succeed, and returns their output.
    pub fn sh(&mut self, line: &str) -> String {
        let (code, output) = self.run(line);
        assert_eq!(code, 0, "`{line}` in the guest: {output}\nQEMU: {}", self.qemu.output());
        output
    }

    /// Repeats commands until they succeed, and returns their output.
    pub fn eventually(&mut self, line: &str) -> String {
        eventually(&format!("`{line}` succeeds in the guest"), || match self.run(line) {
            (0, output) => Ok(output),
            (_, output) => anyhow::bail!("{output}\nQEMU: {}", self.qemu.output()),
        })
    }

    /// Returns the messages that QEMU itself has printed.
    pub fn messages(&self) -> String {
        self.qemu.output()
    }

    /// Runs a command in QEMU's monitor, and returns its output.
    pub fn monitor(&self, command: &str) -> String {
        let mut socket = UnixStream::connect(&self.monitor).expect("QEMU has a monitor");
        socket.set_read_timeout(Some(DEADLINE)).expect("the timeout is not zero");
        writeln!(socket, "{command}").expect("the monitor accepts input");
        let mut text = String::new();
        for byte in BufReader::new(socket).bytes() {
            text.push(byte.expect("the monitor answers").into());
            // The first line is a greeting, and the second one echoes the command.
            if let Some(answer) = text.strip_suffix("(qemu) ").and_then(|text| text.splitn(3, '\n').nth(2)) {
                return answer.trim().into();
            }
        }
        panic!("QEMU has exited: {}", self.qemu.output());
    }

    /// Adds a card to the running guest, with the options that `vm options` has printed for it.
    pub fn plug(&self, options: &[&str]) {
        for option in options.chunks(2) {
            let command = match option[0] {
                "-chardev" => "chardev-add",
                "-netdev" => "netdev_add",
                _ => "device_add",
            };
            assert_eq!(self.monitor(&format!("{command} {}", option[1])), "");
        }
    }

    fn read_result(&mut self, task: &str) -> (i32, String) {
        let mut output = String::new();
        loop {
            let mut line = String::new();
            let read = self.console.read_line(&mut line);
            if !matches!(read, Ok(1..)) {
                // Print this first, because QEMU may not answer either.
                eprintln!("{task}: {read:?} after {output}{line}\nQEMU: {}", self.qemu.output());
                panic!("the guest does not answer: {}", self.monitor("info registers"));
            }
            if let Some(code) = line.trim_end().strip_prefix("exit code ") {
                return (code.parse().expect("an exit code is a number"), output.trim().into());
            }
            output.push_str(&line.replace('\r', ""));
        }
    }
}
