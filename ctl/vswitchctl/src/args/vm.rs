//! Arguments of the commands for virtual machines.
#![allow(rustdoc::broken_intra_doc_links, reason = "brackets in help texts are not links")]

use std::net::IpAddr;
use std::path::PathBuf;

use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand, ValueEnum};
use vswitch_proto::command::{Bind, RestartPolicy};
use vswitch_proto::id::Name;
use vswitch_proto::qemu;

use super::{AttachArgs, NetworkArgs, Published, References, StopArgs, amounts, parse, volumes};
use crate::listing::ListFormat;

#[derive(Debug, Subcommand)]
pub enum VmCommand {
    /// Boot a virtual machine from a disk image in the background
    Run(VmRunArgs),
    /// Log in to a virtual machine, or run a command in it, as soon as it accepts SSH connections
    Ssh(VmSshArgs),
    /// Print an OpenSSH configuration with which scp, rsync, editors and Ansible reach virtual machines
    #[command(after_help = "Example: vswitchctl vm ssh-config r1 >r1.conf && scp -F r1.conf file r1:")]
    SshConfig(References),
    /// Boot stopped virtual machines from their disks
    Start(References),
    /// Shut down virtual machines. Their disks are kept
    Stop(StopArgs),
    /// Open the serial console of a virtual machine. Leave it with ctrl-p ctrl-q
    Console(AttachArgs),
    /// Manage disks, including those that have no virtual machine
    #[command(subcommand)]
    Disk(DiskCommand),
    /// List virtual machines, including stopped ones
    #[command(
        visible_alias = "list",
        after_help = "Template fields: .Name .Image .State .Status .Addresses .Networks .Ports"
    )]
    Ls {
        /// Only display names
        #[arg(short, long)]
        quiet: bool,
        /// Output format: table, 'table TEMPLATE', json or a Go template
        #[arg(long, value_name = "FORMAT", default_value = "table", hide_default_value = true)]
        format: ListFormat,
    },
    /// Remove virtual machines and their disks. The images are kept
    #[command(visible_alias = "remove")]
    Rm {
        /// Force the removal of a running virtual machine by killing it
        #[arg(short, long)]
        force: bool,
        /// Names or IDs of virtual machines
        #[arg(required = true, value_name = "CONTAINER", value_parser = NonEmptyStringValueParser::new())]
        vms: Vec<String>,
    },
    /// Create the sockets that connect a virtual machine or DPDK application to networks
    Add(VmAddArgs),
    /// Print the options that connect QEMU, DPDK or libvirt to the sockets of a virtual machine
    Options(VmOptionsArgs),
    /// Run QEMU as the first process of a container (used by vm run and lab up)
    // Containers store this command line, so later versions must accept it.
    #[command(hide = true)]
    Supervise {
        /// Path of the image, for a disk in the old format
        image: Option<String>,
        /// Size and modification time that the image must have
        #[arg(id = "image_version")]
        version: Option<String>,
        /// Options for QEMU
        #[arg(last = true)]
        options: Vec<String>,
    },
    /// Relay one SSH connection to a guest (used by vm ssh)
    #[command(hide = true)]
    Relay {
        /// Address of the guest
        address: IpAddr,
    },
    /// Connect ssh to a guest (used by vm ssh and vm ssh-config)
    #[command(hide = true)]
    Proxy {
        /// Name or ID of a virtual machine, or of a relay to one
        relay: String,
    },
    /// Delete the disk of a virtual machine once it has been removed (used by vm run --rm)
    #[command(hide = true)]
    Cleanup {
        /// ID of the virtual machine
        id: String,
    },
}

#[derive(Debug, Subcommand)]
pub enum DiskCommand {
    /// List your disks. To boot an unused disk, give its directory to vm run
    #[command(visible_alias = "list", after_help = "Template fields: .Name .Status .Size .Used .Directory")]
    Ls {
        /// Only display directories
        #[arg(short, long)]
        quiet: bool,
        /// Output format: table, 'table TEMPLATE', json or a Go template
        #[arg(long, value_name = "FORMAT", default_value = "table", hide_default_value = true)]
        format: ListFormat,
    },
    /// Delete unused disks with all their data
    #[command(visible_alias = "remove")]
    Rm {
        /// Directories of disks, as vm disk ls shows them
        #[arg(required = true, value_name = "DIRECTORY", value_parser = parse::path())]
        directories: Vec<PathBuf>,
    },
}

#[derive(Debug, Args)]
#[command(
    mut_arg("interface", |arg| arg.hide(true)),
    mut_arg("networks", |arg| arg.help(
        "Connect the virtual machine to a network [default: bridge]. Repeat the flag for more networks. The long form is \
         name=NETWORK,ip=IP,ip6=IP,mac-address=MAC,alias=NAME,rate=RATE"
    )),
    after_help = "The guest gets its own disk, so you can move or delete the image afterward. If the image has cloud-init, the guest gets its \
name and your public SSH keys. The virtual machine is listed as a container: stop, start, restart and logs work as usual, and attach \
opens its serial console.\n\n\
Examples:\n  \
vswitchctl vm run --name r1 --network lab debian.qcow2\n  \
vswitchctl vm run --name web -p 8080:80 --memory 2g --cpus 2 --user-data web.yaml debian.qcow2"
)]
pub struct VmRunArgs {
    /// Name of the virtual machine, which is also its host name [default: a random name]
    #[arg(long)]
    pub name: Option<Name>,
    #[command(flatten)]
    pub network: NetworkArgs,
    /// Publish a port of the virtual machine to the host
    #[arg(short, long, value_name = "[[IP:]HOSTPORT:]PORT[/PROTOCOL]")]
    pub publish: Vec<Published>,
    /// Set a label on the virtual machine
    #[arg(short, long = "label", value_name = "KEY=VALUE", value_parser = parse::label)]
    pub labels: Vec<(String, String)>,
    /// Memory of the guest [default: 1g]
    #[arg(short, long, value_name = "SIZE", value_parser = amounts::bytes)]
    pub memory: Option<u64>,
    /// Number of virtual CPUs [default: 1]
    #[arg(long, value_name = "NUMBER", value_parser = cpus)]
    pub cpus: Option<u16>,
    /// Size of the disk, which takes up space only as the guest writes [default: 20g, or the image's size if that is larger]
    #[arg(long, value_name = "SIZE", value_parser = disk_size)]
    pub disk_size: Option<u64>,
    /// Model of the network cards: virtio, virtio-no-rx-offload, or another of QEMU's models, such as e1000 [default: virtio]
    #[arg(long, value_name = "MODEL", value_parser = nic)]
    pub nic: Option<String>,
    /// Emulate the processor in software, even if KVM is available
    #[arg(long)]
    pub no_kvm: bool,
    /// File with user data for cloud-init
    #[arg(long, value_name = "FILE", value_parser = parse::path())]
    pub user_data: Option<PathBuf>,
    /// Restart policy to apply when QEMU exits: no, on-failure[:N], always or unless-stopped
    #[arg(long, value_name = "POLICY", value_parser = amounts::restart)]
    pub restart: Option<RestartPolicy>,
    /// Automatically remove the virtual machine when it shuts down, and its disk unless that existed before
    #[arg(long)]
    pub rm: bool,
    /// Seconds to wait for the guest to shut down before killing it; -1 to wait indefinitely [default: 60]
    #[arg(long, value_name = "SECONDS", value_parser = amounts::timeout_s, allow_hyphen_values = true)]
    pub stop_timeout: Option<u32>,
    /// Mount a host file or directory that QEMU's options name into QEMU's container. The guest does not see it
    #[arg(short, long = "volume", value_name = "HOST:CONTAINER[:ro]", value_parser = parse::with_paths(volumes::volume))]
    pub volumes: Vec<Bind>,
    /// Accepted as in run; a virtual machine always runs in the background
    #[arg(short, long)]
    detach: bool,
    /// Disk image of an x86-64 guest, in any format that QEMU reads; or the directory of a disk, whose settings become the defaults
    #[arg(value_name = "FILE", value_parser = parse::path())]
    pub image: PathBuf,
    /// Additional options for QEMU
    #[arg(last = true, value_name = "QEMU_OPTION")]
    pub options: Vec<String>,
}

#[derive(Debug, Args)]
#[command(
    after_help = "This command runs ssh, and needs no route to the guest and no published port. It exits with the exit code of ssh. \
The guest's host key is stored with the virtual machine, not in your known_hosts file.\n\n\
Examples:\n  \
vswitchctl vm ssh r1\n  \
vswitchctl vm ssh debian@r1 'ip address | grep inet'"
)]
pub struct VmSshArgs {
    /// Private key to log in with
    #[arg(short, long, value_name = "FILE", value_parser = parse::path())]
    pub identity: Option<PathBuf>,
    /// Pass an option to ssh, such as 'LocalForward=8080 localhost:80'
    #[arg(short, long = "option", value_name = "KEY=VALUE")]
    pub options: Vec<String>,
    /// Allocate a pseudo-TTY for the command
    #[arg(short, long)]
    pub tty: bool,
    /// Seconds to wait for the guest to accept the connection
    #[arg(long, value_name = "SECONDS", default_value_t = vswitch_deploy::vm::TIMEOUT_S)]
    pub timeout: u32,
    /// Name or ID of the virtual machine, or USER@NAME to log in as another user than root
    #[arg(value_name = "CONTAINER")]
    pub destination: String,
    /// Command for the guest's shell [default: an interactive shell]
    #[arg(trailing_var_arg = true, value_name = "COMMAND", value_parser = parse::any_bytes())]
    pub command: Vec<String>,
}

#[derive(Debug, Args)]
#[command(
    after_help = "The virtual machine gets one socket for each network, and is listed as a container. This command does not \
start it; see 'vswitchctl vm options'.\n\n\
Examples:\n  \
vswitchctl vm add --name r1 --network lab -p 127.0.0.1:2222:22\n  \
vswitchctl vm add --name r2 --stream --owner alice"
)]
pub struct VmAddArgs {
    /// Name of the virtual machine, which is also its host name
    #[arg(long)]
    pub name: Name,
    #[command(flatten)]
    pub network: NetworkArgs,
    /// Publish a port of the virtual machine to the host
    #[arg(short, long, value_name = "[[IP:]HOSTPORT:]PORT[/PROTOCOL]")]
    pub publish: Vec<Published>,
    /// Set a label on the virtual machine
    #[arg(short, long = "label", value_name = "KEY=VALUE", value_parser = parse::label)]
    pub labels: Vec<(String, String)>,
    /// Use stream sockets instead of vhost-user. They are slower, but work with every network card model
    #[arg(long)]
    pub stream: bool,
    /// Let the virtual machine create the sockets, and have vswitchd connect to them
    #[arg(long)]
    pub connect: bool,
    /// Name or ID of the user who runs the virtual machine and may use its sockets [default: you]
    #[arg(long, value_name = "USER")]
    pub owner: Option<String>,
}

#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  \
qemu-system-x86_64 r1.qcow2 $(vswitchctl vm options r1 --memory 2g --kvm)\n  \
dpdk-testpmd $(vswitchctl vm options a b --format dpdk) -- -i")]
pub struct VmOptionsArgs {
    /// Program to print the options for
    #[arg(long, value_enum, default_value = "qemu")]
    pub format: VmFormat,
    /// Memory of the guest, for QEMU
    #[arg(short, long, value_name = "SIZE", value_parser = amounts::bytes, default_value = "1g")]
    pub memory: u64,
    /// QEMU's model of the network cards, such as e1000. Other models than the default need stream sockets
    #[arg(long, value_name = "MODEL", default_value = qemu::VIRTIO, value_parser = NonEmptyStringValueParser::new())]
    pub model: String,
    /// Turn off the receive offloads of virtio cards, as XDP programs and BSD firewalls in the guest require
    #[arg(long)]
    pub no_rx_offload: bool,
    /// Let QEMU use KVM
    #[arg(long)]
    pub kvm: bool,
    /// Version of QEMU, such as 9.2 [default: the version of the QEMU in your PATH]
    #[arg(long, value_name = "VERSION", value_parser = qemu_version)]
    pub qemu_version: Option<(u32, u32)>,
    /// Names or IDs of virtual machines. If there are several, one process gets the devices of all
    #[arg(required = true, value_name = "CONTAINER", value_parser = NonEmptyStringValueParser::new())]
    pub vms: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum VmFormat {
    Qemu,
    Dpdk,
    Libvirt,
}

fn qemu_version(text: &str) -> Result<(u32, u32), &'static str> {
    qemu::parse_version(&format!("{text}.0")).ok_or("expected a version, such as 9.2")
}

pub fn disk_size(text: &str) -> Result<u64, &'static str> {
    amounts::bytes(text)
        .ok()
        .filter(|bytes| vswitch_lab::vm::DISK_BYTES.contains(bytes))
        .ok_or("expected a size from 1m to 64t, such as 40g")
}

fn cpus(text: &str) -> Result<u16, &'static str> {
    text.parse().ok().filter(|count| *count > 0).ok_or("expected a whole number of CPUs, such as 2")
}

fn nic(text: &str) -> Result<String, &'static str> {
    vswitch_lab::vm::parse_nic(text).ok_or("expected a device model, such as virtio or e1000")
}
