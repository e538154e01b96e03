//! Nodes of kind `vm`.
//!
//! Such a node is a container of the built-in runner that runs the host's QEMU on a snapshot of a disk image. The guest's serial
//! console is the container's terminal, and the container's endpoints are sockets, to which QEMU connects.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use vswitch_proto::api::SocketConfig;
use vswitch_proto::command::SocketProtocol;
use vswitch_proto::id::{MacAddr, Name};
use vswitch_proto::qemu::{self, Nic, Qemu, VIRTIO};

use crate::hosts::normalize;
use crate::levels::{Level, Text};
use crate::links::default_mac;
use crate::node::{NetworkMode, Node};
use crate::topology::Lab;
use crate::{Place, Problem};

pub const PROGRAM: &str = "qemu-system-x86_64";

/// The value of `nic` for virtio devices without receive offloads.
const VIRTIO_NO_RX_OFFLOAD: &str = "virtio-no-rx-offload";

/// Maximum number of network devices. They share the 32 slots of a PCI bus with the guest's other devices.
pub const DEVICES_MAX: usize = 24;

/// The keys that describe a container's program, and have no meaning for a guest.
pub const CONTAINER_KEYS: [&str; 9] =
    ["image", "rootfs", "entrypoint", "exec", "user", "sysctls", "env", "env-files", "healthcheck.test"];

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Vm {
    /// Absolute path of the disk image on the node's host.
    pub disk: String,
    pub memory_bytes: u64,
    pub cpus: u16,
    /// QEMU's name for the model of the network devices, or `virtio-no-rx-offload`.
    pub nic: String,
}

impl Vm {
    /// Reads the settings of the node at `place`. `absolute` converts a path in the topology file to an absolute path.
    ///
    /// # Errors
    /// When the node has no disk, or a setting is invalid.
    pub fn new(settings: &Level, place: Place, absolute: impl Fn(&str) -> String) -> Result<Vm, Problem> {
        fn read<T>(
            text: Option<&Text>,
            default: T,
            expected: &str,
            parse: impl Fn(&str) -> Option<T>,
        ) -> Result<T, Problem> {
            let Some(Text { place, text }) = text else { return Ok(default) };
            parse(text).ok_or_else(|| Problem::at(*place, format!("'{text}' is not {expected}")))
        }
        let missing =
            || Problem::at(place, "a node of kind vm needs the key 'disk', with the path of its disk image");
        let Text { place, text } = settings.text("disk").ok_or_else(missing)?;
        let disk = absolute(text);
        if disk.contains(':') {
            return Err(Problem::at(*place, format!("the path {disk} contains a colon; rename it")));
        }
        let model = |text: &str| match text {
            "virtio" | "virtio-net" => Some(VIRTIO.to_owned()),
            _ => text.chars().all(|c| c.is_ascii_alphanumeric() || "-_".contains(c)).then(|| text.to_owned()),
        };
        let cpus = |text: &str| text.parse().ok().filter(|count| *count > 0);
        Ok(Vm {
            disk,
            memory_bytes: read(
                settings.text("memory"),
                1 << 30,
                "a memory size, such as 512MB or 2GB",
                memory_bytes,
            )?,
            cpus: read(settings.text("cpu"), 1, "a whole number of CPUs", cpus)?,
            nic: read(settings.text("nic"), VIRTIO.into(), "a device model, such as virtio or e1000", model)?,
        })
    }

    /// Returns QEMU's name for the model of the network devices.
    fn model(&self) -> &str {
        if self.nic == VIRTIO_NO_RX_OFFLOAD { VIRTIO } else { &self.nic }
    }

    /// Returns the kind of socket that the guest's device model needs with this version of QEMU.
    pub fn sockets(&self, qemu: Qemu) -> SocketConfig {
        let protocol =
            if self.model() == VIRTIO { SocketProtocol::VhostUser } else { SocketProtocol::Stream };
        SocketConfig {
            protocol,
            connect: protocol == SocketProtocol::Stream && !qemu.reconnects_streams(),
            owner: None,
        }
    }

    /// Returns the flags of `vswitchctl run` that QEMU's container needs.
    pub fn run_flags(&self) -> [String; 3] {
        // The disk keeps its path, because the paths of its backing files may be relative to it. QEMU puts the snapshot into TMPDIR.
        [
            format!("--volume={}:{}:ro", self.disk, normalize(&self.disk)),
            "--env=TMPDIR=/run".into(),
            "--interactive".into(),
        ]
    }

    /// Returns QEMU's command line for `node`, whose `cmd` holds additional options, and warnings about its network devices. `mtus`
    /// must hold the MTU of each of the node's [`networks`].
    pub fn command(
        &self,
        lab: &Lab,
        node: &Node,
        qemu: Qemu,
        mtus: &BTreeMap<&Name, u32>,
    ) -> (Vec<String>, Vec<String>) {
        let (model, has_rx_offload) = (self.model(), self.nic != VIRTIO_NO_RX_OFFLOAD);
        // A guest that has a driver for virtio network devices also has one for virtio disks.
        let bus = if model == VIRTIO { "virtio" } else { "ide" };
        let drive = format!("file={},if={bus},snapshot=on", normalize(&self.disk).replace(',', ",,"));
        let fixed = "-cpu max -display none -monitor none -nic none -chardev stdio,id=console,signal=off -serial chardev:console";
        let mut words: Vec<String> =
            [PROGRAM].into_iter().chain(fixed.split(' ')).map(String::from).collect();
        words.extend(["-smp".into(), self.cpus.to_string(), "-drive".into(), drive]);
        words.extend(qemu::shared_memory(self.memory_bytes));
        let (networks, mut warnings) = (networks(lab, node), Vec::new());
        let SocketConfig { protocol, connect: is_server, .. } = self.sockets(qemu);
        for number in 0..networks.last_key_value().map_or(0, |(last, _)| last + 1) {
            let Some(&(network, mac)) = networks.get(&number) else {
                // A device without a link keeps the guest's numbering the same as the file's.
                words.extend(["-device".into(), model.into()]);
                continue;
            };
            let interface = format!("eth{number}");
            let socket = &qemu::socket_in_container(&interface);
            let is_wire = lab.networks.get(network).is_some_and(|network| network.is_wire);
            let nic =
                Nic { socket, protocol, is_server, mac, model, mtu: mtus[network], is_wire, has_rx_offload };
            words.extend(qemu.nic(number, &nic));
            warnings.extend(nic.mtu_warning(&format!("{}:{interface}", node.name)));
        }
        words.extend(node.cmd.iter().cloned());
        // QEMU uses the first accelerator that works, so one in `cmd` takes precedence.
        words.extend(["-accel", "kvm", "-accel", "tcg"].map(String::from));
        (words, warnings)
    }
}

/// Returns the network and the MAC address of each connected network device of a guest, by the device's position.
pub fn networks<'a>(lab: &'a Lab, node: &Node) -> BTreeMap<usize, (&'a Name, MacAddr)> {
    let links = lab.links_of(&node.name).into_iter();
    let links =
        links.filter_map(|(name, end)| Some((device_number(end.interface.as_str())?, (name, end.mac))));
    let is_managed = node.network_mode == NetworkMode::Management;
    links.chain(is_managed.then(|| (0, (&lab.management.network, management_mac(lab, node))))).collect()
}

/// Returns the position of the guest's network device for an interface, which must be named `ethN`.
pub fn device_number(interface: &str) -> Option<usize> {
    (0..DEVICES_MAX).find(|number| interface == format!("eth{number}"))
}

/// Returns the guest's MAC address in the management network. QEMU needs it before the endpoint exists.
pub fn management_mac(lab: &Lab, node: &Node) -> MacAddr {
    default_mac(&format!("{} {} eth0", lab.name, node.name))
}

/// Parses a size in mebibytes or gibibytes, such as `512m`, `512MB` or `1.5GiB`.
fn memory_bytes(text: &str) -> Option<u64> {
    let (number, unit) = text.split_at(text.find(char::is_alphabetic)?);
    let mebibytes = match unit.to_ascii_lowercase().as_str() {
        "m" | "mb" | "mib" => 1.0,
        "g" | "gb" | "gib" => 1024.0,
        _ => return None,
    } * number.trim().parse::<f64>().ok()?;
    (1.0..=f64::from(u32::MAX)).contains(&mebibytes).then_some((mebibytes as u64) << 20)
}
