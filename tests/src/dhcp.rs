//! Three DHCP servers for a [`Lan`](crate::lan::Lan), and dhclient as the reference client.

use std::net::Ipv4Addr;

use vswitch_needs::Need;

use crate::Host;
use crate::lan::ROUTER;
use crate::process::Process;
use crate::wait::wait_until;

/// Directory into which `packaging/setup` unpacks Kea and dhclient.
const UNPACKED: &str = "/var/cache/vswitch/dhcp";

/// Seconds after which clients renew their leases.
const RENEWAL_S: u32 = 4;

/// Returns whether Kea and dhclient are available. If they are not, the test counts as skipped.
pub fn is_available() -> bool {
    Need::Installed(UNPACKED).check()
}

fn spawn_unpacked(host: &Host, command: &str) -> Process {
    let script = format!(
        "export PATH={UNPACKED}/usr/sbin:{UNPACKED}/sbin:$PATH LD_LIBRARY_PATH=$(echo {UNPACKED}/usr/lib/*-linux-gnu*)
         export KEA_PIDFILE_DIR=/tmp KEA_LOCKFILE_DIR=none; exec {command}"
    );
    Process::spawn(host, &["sh", "-ec", &script])
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Program {
    Dnsmasq,
    Kea,
    Udhcpd,
}

/// A DHCP server on the interface `bridge0`. It stores no leases, and is killed when it is dropped.
pub struct Server(Process);

impl Server {
    /// Starts a server for the twenty addresses from 10.8.0.`first`.
    pub fn start(router: &Host, program: Program, first: u8) -> Server {
        Server::with_options(router, program, first, "")
    }

    /// Starts a server with more lines of dnsmasq's configuration, or more elements of Kea's `option-data`, each after a comma.
    pub fn with_options(router: &Host, program: Program, first: u8, options: &str) -> Server {
        let (first, last) = (format!("10.8.0.{first}"), format!("10.8.0.{}", first + 19));
        let (configuration, command, greeting) = match program {
            Program::Dnsmasq => (
                format!(
                    "port=0\nleasefile-ro\ndhcp-range={first},{last}\ndhcp-option=option:T1,{RENEWAL_S}\n{options}\n"
                ),
                "dnsmasq --no-daemon --conf-file=/tmp/server.conf",
                "DHCP, IP range",
            ),
            Program::Kea => (
                format!(
                    r#"{{"Dhcp4": {{"interfaces-config": {{"interfaces": ["bridge0"]}}, "renew-timer": {RENEWAL_S},
                    "lease-database": {{"type": "memfile", "persist": false}}, "subnet4": [{{"id": 1, "subnet": "10.8.0.0/24",
                    "pools": [{{"pool": "{first} - {last}"}}], "option-data": [{{"name": "routers", "data": "{ROUTER}"}}{options}]}}],
                    "loggers": [{{"name": "kea-dhcp4", "severity": "INFO", "output_options": [{{"output": "stderr"}}]}}]}}}}"#
                ),
                "kea-dhcp4 -c /tmp/server.conf",
                "DHCP4_STARTED",
            ),
            // udhcpd ignores the renewal of a lease that it has lost, so its leases must expire soon.
            Program::Udhcpd => (
                format!(
                    "interface bridge0\nstart {first}\nend {last}\nlease_file /dev/null\noption subnet 255.255.255.0\n\
                     option router {ROUTER}\noption lease 30\noption 0x3a {RENEWAL_S:08x}\n"
                ),
                "busybox udhcpd -f -a 100 /tmp/server.conf",
                "started",
            ),
        };
        router.sh("rm -f /tmp/*.pid");
        std::fs::write(router.path("/tmp/server.conf"), configuration).expect("the machine has a /tmp");
        let process = spawn_unpacked(router, command);
        process.wait_for(greeting);
        Server(process)
    }

    /// Returns how often the server has acknowledged an address.
    pub fn acknowledgments(&self, address: &str) -> usize {
        let is_acknowledgment = |line: &&str| {
            ["DHCPACK", "DHCP4_LEASE_ALLOC", "sending ACK"].iter().any(|word| line.contains(word))
                && line.split_whitespace().any(|word| word == address)
        };
        self.0.output().lines().filter(is_acknowledgment).count()
    }

    /// Waits until the server has acknowledged the address that `look` returns, and returns that address.
    pub fn wait_for_lease(&self, mut look: impl FnMut() -> String) -> String {
        let look = || (look(), self.0.output());
        wait_until("the server grants the address", look, |(address, _)| self.acknowledgments(address) > 0).0
    }
}

/// A machine that dhclient configures.
pub struct Dhclient {
    process: Option<Process>,
    host: Host,
}

impl Dhclient {
    /// Replaces the addresses of a machine's interface `u0` by a lease.
    pub fn start(host: Host) -> Dhclient {
        host.sh(
            r#"echo 'timeout 8; reboot 2; retry 2; initial-interval 1; backoff-cutoff 2;' >/tmp/dhclient.conf
            printf '%s\n' '#!/bin/sh' 'case $reason in
                PREINIT | EXPIRE | FAIL) ip -4 address flush dev u0 ;;
                *) [ "$new_ip_address" = "$old_ip_address" ] || ip -4 address flush dev u0
                   ip address replace "$new_ip_address/24" dev u0 ;;
            esac' >/tmp/script; chmod +x /tmp/script"#,
        );
        let mut client = Dhclient { process: None, host };
        client.restart();
        client
    }

    /// Starts dhclient again with its stored leases, as after a reboot.
    pub fn restart(&mut self) {
        self.process = None;
        self.host.sh("ip -4 address flush dev u0");
        let command =
            "dhclient -d --no-pid -cf /tmp/dhclient.conf -sf /tmp/script -lf /tmp/dhclient.leases u0";
        self.process = Some(spawn_unpacked(&self.host, command));
    }

    /// Waits until the machine has an address, and returns it.
    pub fn address(&self) -> String {
        let look = || self.host.sh("ip -4 -oneline address show u0 | awk -F '[ /]+' '{ printf \"%s\", $4 }'");
        wait_until("dhclient has an address", look, |address| address.parse::<Ipv4Addr>().is_ok())
    }
}

/// Configures a machine's interface `u0` and its `resolv.conf` once, with dhclient and the distribution's own settings and scripts.
pub fn configure_with_dhclient(host: &Host) {
    host.sh(&format!(
        "ip -4 address flush dev u0; mkdir /tmp/etc; cp -a /etc/alternatives {UNPACKED}/etc/dhcp /tmp/etc; touch /tmp/etc/fstab
         mount --bind /tmp/etc /etc"
    ));
    spawn_unpacked(host, "dhclient -d --no-pid -sf $(command -v dhclient-script) -lf /tmp/leases u0")
        .wait_for("bound to");
}
