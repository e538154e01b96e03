//! Nodes of kind `vm`, and the virtual machines of `vswitchctl vm run`.
//!
//! Such a node is a container of the built-in runner that runs the host's QEMU on an overlay of a disk image. The guest's serial
//! console is the container's terminal, and the container's endpoints are sockets, to which QEMU connects.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use vswitch_proto::api::SocketConfig;
use vswitch_proto::command::SocketProtocol;
use vswitch_proto::id::MacAddr;
pub use vswitch_proto::qemu::Device;
use vswitch_proto::qemu::{self, DISK_IN_CONTAINER, Nic, Qemu, SEED_IN_CONTAINER, VIRTIO};

use crate::levels::{Level, Text};
use crate::links::default_mac;
use crate::node::{Node, boolean};
use crate::topology::Lab;
use crate::{Place, Problem};

/// The architecture of the guests, as in the name of QEMU's program.
pub const GUEST_ARCH: &str = "x86_64";

/// Name of the file in a disk's directory that holds the guest's changes to its image.
pub const OVERLAY: &str = "overlay.qcow2";

/// Path in QEMU's container of the socket to which QEMU's monitor connects.
pub const MONITOR: &str = "/run/vswitch-guest/monitor.sock";

/// The value of `nic` for virtio devices without receive offloads.
pub const VIRTIO_NO_RX_OFFLOAD: &str = "virtio-no-rx-offload";

/// Valid sizes of a disk, in bytes.
pub const DISK_BYTES: std::ops::RangeInclusive<u64> = 1 << 20..=64 << 40;

/// QEMU's options that add a drive.
const DRIVES: [&str; 8] = ["cdrom", "drive", "blockdev", "hdb", "hdc", "hdd", "fda", "fdb"];

/// Maximum number of network devices. They share the 32 slots of a PCI bus with the guest's other devices.
pub const DEVICES_MAX: usize = 24;

/// The keys that describe a container's program, and have no meaning for a guest.
pub const CONTAINER_KEYS: [&str; 9] =
    ["image", "rootfs", "entrypoint", "exec", "user", "sysctls", "env", "env-files", "healthcheck.test"];

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Vm {
    /// Absolute path of the disk image on the node's host.
    pub disk: String,
    /// Size to which the disk grows if it is smaller.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk_bytes: Option<u64>,
    pub memory_bytes: u64,
    pub cpus: u16,
    /// QEMU's name for the model of the network devices, or `virtio-no-rx-offload`.
    pub nic: String,
    /// Whether QEMU emulates the processor even if it could use KVM.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_emulated: bool,
    /// The position of the node's `startup-config` key, and the absolute path that it names unless it holds the user data itself.
    #[serde(skip)]
    pub startup_config: Option<(Place, Option<String>)>,
    /// The user data for cloud-init. This crate reads no files, so the caller adds the content of a file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user_data: Option<String>,
}

impl Default for Vm {
    fn default() -> Vm {
        Vm {
            disk: String::new(),
            disk_bytes: None,
            memory_bytes: 1 << 30,
            cpus: 1,
            nic: VIRTIO.into(),
            is_emulated: false,
            startup_config: None,
            user_data: None,
        }
    }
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

        let startup_config = settings.text("startup-config");
        // As in containerlab, a value with several lines is the configuration itself.
        let is_inline = |config: &&Text| config.text.contains('\n');
        let cpus = |text: &str| text.parse().ok().filter(|count| *count > 0);
        Ok(Vm {
            disk,
            disk_bytes: read(
                settings.text("disk-size"),
                None,
                "a disk size up to 64TB, such as 20GB",
                |text| memory_bytes(text).filter(|bytes| DISK_BYTES.contains(bytes)).map(Some),
            )?,
            memory_bytes: read(
                settings.text("memory"),
                1 << 30,
                "a memory size, such as 512MB or 2GB",
                memory_bytes,
            )?,
            cpus: read(settings.text("cpu"), 1, "a whole number of CPUs", cpus)?,
            nic: read(
                settings.text("nic"),
                VIRTIO.into(),
                "a device model, such as virtio or e1000",
                parse_nic,
            )?,
            is_emulated: !settings.text("kvm").map_or(Ok(true), |text| boolean("kvm", text))?,
            startup_config: startup_config
                .map(|config| (config.place, (!is_inline(&config)).then(|| absolute(&config.text)))),
            user_data: startup_config.filter(is_inline).map(|config| config.text.clone()),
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

    /// Whether the guest gets a seed. Without user data, it gets none if QEMU's additional `options` may provide one: on another
    /// drive, or with cloud-init's `ds=` setting.
    pub fn needs_seed(&self, options: &[String]) -> bool {
        let may_be_seed = |pair: &[String]| {
            let option = &pair[0];
            let value = &pair[1];
            let is_drive = option.starts_with('-') && DRIVES.contains(&option.trim_start_matches('-'));
            is_drive && !value.contains("if=pflash") || value.split([' ', ',', '=']).any(|word| word == "ds")
        };
        self.user_data.is_some() || !options.windows(2).any(may_be_seed)
    }

    /// Returns QEMU's options, and warnings about the network devices. `name` is for those warnings, `devices` are keyed by their
    /// position, and `options` are the user's additional options.
    pub fn options(
        &self,
        name: &str,
        qemu: Qemu,
        devices: &BTreeMap<usize, Device>,
        options: &[String],
    ) -> (Vec<String>, Vec<String>) {
        let model = self.model();
        let has_rx_offload = self.nic != VIRTIO_NO_RX_OFFLOAD;
        // A guest that has a driver for virtio network devices also has one for virtio disks.
        let bus = if model == VIRTIO { "virtio" } else { "ide" };
        // By default, QEMU would pause the guest when the host's disk is full.
        let drive =
            format!("file={DISK_IN_CONTAINER}/{OVERLAY},format=qcow2,if={bus},discard=unmap,werror=report");

        let fixed = "-cpu max -display none -monitor none -nic none -chardev stdio,id=console,signal=off -serial chardev:console";
        let mut words: Vec<String> = fixed.split(' ').map(String::from).collect();
        words.extend(["-qmp".into(), format!("unix:{MONITOR}")]);
        words.extend(["-smp".into(), self.cpus.to_string(), "-drive".into(), drive]);
        words.extend(qemu::shared_memory(self.memory_bytes));

        let mut warnings = Vec::new();
        let protocol = self.sockets(qemu).protocol;
        for number in 0..devices.last_key_value().map_or(0, |(last, _)| last + 1) {
            let Some(&Device { ref interface, mac, mtu, is_wire, is_server, .. }) = devices.get(&number)
            else {
                // A device without a link keeps the guest's numbering the same as the file's.
                words.extend(["-device".into(), model.into()]);
                continue;
            };
            let socket = &qemu::socket_in_container(interface);
            let nic = Nic { socket, protocol, is_server, mac, model, mtu, is_wire, has_rx_offload };
            words.extend(qemu.nic(number, &nic));
            warnings.extend(nic.mtu_warning(&format!("{name}:{interface}")));
        }

        words.extend(options.iter().cloned());
        if self.needs_seed(options) {
            // The seed comes last, so that the other devices have the same PCI addresses with and without it.
            words.extend([
                "-drive".into(),
                format!("driver=vvfat,dir={SEED_IN_CONTAINER},label=CIDATA,if=virtio,read-only=on"),
            ]);
        }

        // QEMU uses the first accelerator that works, so one in `options` takes precedence.
        let accelerators: &[&str] = if self.is_emulated { &["tcg"] } else { &["kvm", "tcg"] };
        words.extend(accelerators.iter().flat_map(|name| ["-accel", name]).map(String::from));
        (words, warnings)
    }
}

fn has_option(options: &[String], names: &[&str]) -> bool {
    options.iter().any(|word| word.starts_with('-') && names.contains(&word.trim_start_matches('-')))
}

/// Returns whether QEMU's additional options choose the firmware, or boot a kernel directly.
pub fn has_own_firmware(options: &[String]) -> bool {
    has_option(options, &["bios", "kernel"]) || options.iter().any(|word| word.contains("pflash"))
}

/// Returns whether QEMU's additional options may boot something other than the disk.
pub fn may_boot_elsewhere(options: &[String]) -> bool {
    has_option(options, &DRIVES)
        || has_option(options, &["bios", "kernel", "boot", "readconfig"])
        || options.iter().any(|word| word.contains("bootindex"))
}

/// Assigns each device its position in the guest. Interfaces that are not named `ethN` come last.
pub fn by_position(mut devices: Vec<Device>) -> BTreeMap<usize, Device> {
    devices.sort_by_key(|device| device_number(&device.interface).is_none());
    let mut positions = BTreeMap::new();
    for device in devices {
        let next = positions.last_key_value().map_or(0, |(last, _)| last + 1);
        positions.insert(device_number(&device.interface).unwrap_or(next), device);
    }
    positions
}

/// Parses the model of a guest's network devices.
pub fn parse_nic(text: &str) -> Option<String> {
    let is_model = !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || "-_".contains(c));
    is_model.then(|| if matches!(text, "virtio" | "virtio-net") { VIRTIO } else { text }.to_owned())
}

/// Returns the position of the guest's network device for an interface, which must be named `ethN`.
pub fn device_number(interface: &str) -> Option<usize> {
    (0..DEVICES_MAX).find(|number| interface == format!("eth{number}"))
}

/// Returns the guest's MAC address in the management network. QEMU needs it before the endpoint exists.
pub fn management_mac(lab: &Lab, node: &Node) -> MacAddr {
    default_mac(&format!("{} {} eth0", lab.name, node.name))
}

/// Parses a size with a binary unit, such as `512m`, `512MB` or `1.5GiB`.
fn memory_bytes(text: &str) -> Option<u64> {
    let (number, unit) = text.split_at(text.find(char::is_alphabetic)?);
    let mebibytes = match unit.to_ascii_lowercase().as_str() {
        "m" | "mb" | "mib" => 1.0,
        "g" | "gb" | "gib" => 1024.0,
        "t" | "tb" | "tib" => 1024.0 * 1024.0,
        _ => return None,
    } * number.trim().parse::<f64>().ok()?;
    (1.0..=f64::from(u32::MAX)).contains(&mebibytes).then_some((mebibytes as u64) << 20)
}
