//! Arguments of the commands for virtual machines.
#![allow(rustdoc::broken_intra_doc_links, reason = "brackets in help texts are not links")]

use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand, ValueEnum};
use vswitch_proto::id::Name;
use vswitch_proto::qemu;

use super::{NetworkArgs, Published, amounts, parse};

#[derive(Debug, Subcommand)]
pub enum VmCommand {
    /// Create the sockets that connect a virtual machine or DPDK application to networks
    Add(VmAddArgs),
    /// Print the options that connect QEMU, DPDK or libvirt to the sockets of a virtual machine
    Options(VmOptionsArgs),
}

#[derive(Debug, Args)]
#[command(
    after_help = "The virtual machine gets one socket for each network, and is listed as a container. This command does not \
start it; see 'vswitchctl vm options'.\n\n\
Examples:\n  \
vswitchctl vm add --name r1 --network lab -p 2222:22\n  \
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
