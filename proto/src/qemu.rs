//! Command-line options that connect QEMU to the sockets of a virtual machine.

use alloc::string::String;
use alloc::vec::Vec;
use alloc::{format, vec};
use core::fmt;
use core::net::IpAddr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use crate::api::Route;
use crate::command::SocketProtocol;
use crate::id::MacAddr;

/// The only device model that works with vhost-user.
pub const VIRTIO: &str = "virtio-net-pci";

/// The MTU that a guest assumes unless its card or a DHCP server gives it another one.
pub const DEFAULT_MTU: u32 = 1500;

/// The link speed that a virtio card reports, in Mbit/s. It limits nothing, but LACP ignores a link without a speed.
pub const SPEED_MBIT: i32 = 10_000;

/// Directory at which a container that runs a virtual machine sees its sockets.
pub const SOCKETS_IN_CONTAINER: &str = "/run/vswitch-vm";

/// Label that holds the directory with the disk and the SSH keys of a virtual machine that vswitch runs.
pub const DIRECTORY_LABEL: &str = "vm.directory";

/// Name of the disk's own directory in that directory, and its path in QEMU's container.
pub const DISK: &str = "disk";
pub const DISK_IN_CONTAINER: &str = "/run/vswitch-guest/disk";

/// Path of the seed for cloud-init in QEMU's container.
pub const SEED_IN_CONTAINER: &str = "/run/vswitch-guest/seed";

/// Environment variable of QEMU's container that holds its current [`Device`]s as a JSON list.
pub const DEVICES_VARIABLE: &str = "VSWITCH_DEVICES";

/// A network device of a guest that is connected to a network.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Device {
    pub interface: String,
    pub network: String,
    pub mac: MacAddr,
    pub mtu: u32,
    pub is_wire: bool,
    /// Whether QEMU creates the socket and listens on it.
    pub is_server: bool,
    /// Whether the network gives the guest an IPv4 address.
    pub has_dhcp4: bool,
    /// Whether the network gives the guest an IPv6 address.
    pub has_dhcp6: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub static_config: Option<StaticConfig>,
}

/// The addresses of a device on a LAN that the LAN's DHCP server does not know, with the settings that a lease would have.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct StaticConfig {
    pub addresses: Vec<IpNet>,
    /// Includes the default routes. An unspecified gateway marks an on-link route.
    pub routes: Vec<Route>,
    pub dns_servers: Vec<IpAddr>,
    pub domains: Vec<String>,
}

/// Returns whether a container's command is `vswitchctl vm supervise`, which runs QEMU.
pub fn is_supervisor(command: &[String]) -> bool {
    command.get(1..3).is_some_and(|words| words == ["vm", "supervise"])
}

/// Returns the file name of an interface's socket.
pub fn socket_name(interface: &str) -> String {
    format!("{interface}.sock")
}

/// Returns the path of an interface's socket inside a container that runs a virtual machine.
pub fn socket_in_container(interface: &str) -> String {
    format!("{SOCKETS_IN_CONTAINER}/{}", socket_name(interface))
}

/// Parses the major and minor version from a text such as `9.2.1`, or from the output of `qemu-system-x86_64 --version`.
pub fn parse_version(text: &str) -> Option<(u32, u32)> {
    text.split_whitespace().find_map(|word| {
        let mut numbers = word.split('.').map(str::parse);
        Some((numbers.next()?.ok()?, numbers.next()?.ok()?))
    })
}

/// Returns the options that give the guest `bytes` of memory which the switch can map, as vhost-user requires.
pub fn shared_memory(bytes: u64) -> Vec<String> {
    let size = format!("{}M", bytes.div_ceil(1 << 20));
    let backend = format!("memory-backend-memfd,id=vswitch-memory,size={size},share=on");
    ["-m", &size, "-object", &backend, "-machine", "memory-backend=vswitch-memory"].map(String::from).into()
}

/// The properties of a QEMU process that its options depend on.
#[derive(Debug, Clone, Copy)]
pub struct Qemu {
    /// Major and minor version.
    pub version: (u32, u32),
    /// Whether QEMU is certain to run the guest with KVM.
    pub has_kvm: bool,
}

/// A network device of the guest.
#[derive(Debug, Clone, Copy)]
pub struct Nic<'a> {
    pub socket: &'a str,
    pub protocol: SocketProtocol,
    /// Whether QEMU creates the socket and listens on it.
    pub is_server: bool,
    pub mac: MacAddr,
    pub model: &'a str,
    /// MTU of the device's network in bytes.
    pub mtu: u32,
    /// Whether the device's network is a wire, which also carries frames that exceed its MTU.
    pub is_wire: bool,
    /// Whether the guest may be given frames with partial checksums or several TCP segments.
    pub has_rx_offload: bool,
}

/// The value of a device property. libvirt needs its type.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Value {
    Unsigned(u32),
    Signed(i32),
    Text(&'static str),
    Off,
}

impl fmt::Display for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Value::Unsigned(number) => number.fmt(f),
            Value::Signed(number) => number.fmt(f),
            Value::Text(text) => text.fmt(f),
            Value::Off => f.write_str("off"),
        }
    }
}

impl Nic<'_> {
    pub fn is_virtio(&self) -> bool {
        self.model.starts_with("virtio-net")
    }

    /// Returns the device properties for which libvirt has no usable element. Only virtio devices have them.
    pub fn properties(&self, must_avoid_msix: bool) -> Vec<(&'static str, Value)> {
        if !self.is_virtio() {
            return Vec::new();
        }

        // This is also the largest MTU that a guest can set, so it is omitted where it would only rule out jumbo frames.
        let needs_mtu = !self.is_wire || self.mtu != DEFAULT_MTU;
        let mut all = Vec::from_iter(needs_mtu.then_some(("host_mtu", Value::Unsigned(self.mtu))));
        all.extend([("speed", Value::Signed(SPEED_MBIT)), ("duplex", Value::Text("full"))]);

        if self.protocol == SocketProtocol::VhostUser {
            // QEMU would confirm a guest's request to turn offloads off, but vhost-user cannot pass the request to the switch.
            all.push(("ctrl_guest_offloads", Value::Off));
            if !self.has_rx_offload {
                all.extend(["guest_csum", "guest_tso4", "guest_tso6"].map(|name| (name, Value::Off)));
            }
            all.extend(must_avoid_msix.then_some(("vectors", Value::Unsigned(0))));
        }

        all
    }

    /// Returns a warning if the guest cannot learn from this card that its network has a small MTU.
    pub fn mtu_warning(&self, interface: &str) -> Option<String> {
        let Nic { model, mtu, .. } = self;
        (!self.is_virtio() && *mtu < DEFAULT_MTU).then(|| {
            format!(
                "the MTU of {interface} is {mtu}, but {model} cards cannot pass an MTU to the guest: set it in the guest, or \
                 larger packets may be lost"
            )
        })
    }
}

impl Qemu {
    /// Whether this version, as the client of a stream socket, reconnects after the connection is closed.
    pub fn reconnects_streams(self) -> bool {
        self.version >= (8, 0)
    }

    /// Whether a vhost-user device must not use MSI-X interrupts. Without KVM, they make QEMU 7.2 crash, but not QEMU 10.
    pub fn must_avoid_msix(self) -> bool {
        !self.has_kvm && self.version < (10, 0)
    }

    /// Returns the options for one network device. `index` must be unique within the command line.
    pub fn nic(self, index: usize, nic: &Nic<'_>) -> Vec<String> {
        let Nic { mac, model, .. } = nic;
        let id = format!("vswitch{index}");
        // QEMU reads two commas in a value as one literal comma.
        let path = nic.socket.replace(',', ",,");
        let reconnect = if self.version >= (9, 2) { ",reconnect-ms=100" } else { ",reconnect=1" };

        let mut device = format!("{model},netdev={id},mac={mac}");
        let properties = nic.properties(self.must_avoid_msix());
        device.extend(properties.iter().map(|(name, value)| format!(",{name}={value}")));

        if nic.protocol == SocketProtocol::Stream {
            let server = if nic.is_server { "on" } else { "off" };
            let reconnect = if !nic.is_server && self.reconnects_streams() { reconnect } else { "" };
            let netdev = format!("stream,id={id},server={server},addr.type=unix,addr.path={path}{reconnect}");
            return vec!["-netdev".into(), netdev, "-device".into(), device];
        }

        let role = if nic.is_server { ",server=on,wait=off" } else { reconnect };
        vec![
            "-chardev".into(),
            format!("socket,id={id}-socket,path={path}{role}"),
            "-netdev".into(),
            format!("vhost-user,id={id},chardev={id}-socket"),
            "-device".into(),
            format!("{device},rx_queue_size=1024"),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_follow_the_version() {
        let options = |text, protocol, is_server| {
            let qemu = Qemu { version: parse_version(text).unwrap(), has_kvm: false };
            let mac = MacAddr([2, 0, 0, 0, 0, 1]);
            qemu.nic(
                0,
                &Nic {
                    socket: "/a,b",
                    protocol,
                    is_server,
                    mac,
                    model: VIRTIO,
                    mtu: 1450,
                    is_wire: true,
                    has_rx_offload: true,
                },
            )
            .join(" ")
        };
        let old = "QEMU emulator version 7.2.22 (Debian 1:7.2+dfsg-7)";
        for (version, protocol, is_server, wanted, has_vectors) in [
            (old, SocketProtocol::VhostUser, false, "path=/a,,b,reconnect=1 ", true),
            ("10.0", SocketProtocol::VhostUser, false, "path=/a,,b,reconnect-ms=100 ", false),
            ("10.0", SocketProtocol::VhostUser, true, "path=/a,,b,server=on,wait=off ", false),
            (old, SocketProtocol::Stream, false, "server=off,addr.type=unix,addr.path=/a,,b ", false),
            ("8.2.2", SocketProtocol::Stream, false, "addr.path=/a,,b,reconnect=1 ", false),
            ("9.2.0", SocketProtocol::Stream, true, "server=on,addr.type=unix,addr.path=/a,,b ", false),
        ] {
            let found = options(version, protocol, is_server);
            assert!(found.contains(wanted) && found.contains("vectors=0") == has_vectors, "{found}");
            assert!(found.contains(",host_mtu=1450,speed=10000,duplex=full"), "{found}");
        }
        assert_eq!(parse_version("version 9"), None);
    }
}
