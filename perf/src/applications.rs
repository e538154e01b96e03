//! Measures redis and nginx in a container, with clients on the same host, behind a published port and on another host.

use clap::ValueEnum;

use crate::labs::{self, Daemon, Options, Plan};
use crate::measure::loaded::Load;
use crate::peers::PeerKind;

#[derive(Debug, Clone, clap::Args)]
pub struct Applications {
    /// Groups to measure [default: all]
    #[arg(long, value_delimiter = ',')]
    groups: Vec<Group>,
    #[command(flatten)]
    options: Options,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Group {
    /// A client in another container, compared with a Linux bridge
    OneHost,
    /// An external client of a published port, compared with nftables NAT and pasta
    Published,
    /// A client in a container on another host, compared with Linux VXLAN on the host and inside pasta
    TwoHosts,
}

const LOADS: &[Load] = &[Load::Redis1, Load::Redis50, Load::Nginx, Load::NginxClose];

const ONE_HOST: Plan = Plan {
    name: "applications-one-host",
    title: "One host",
    baselines: &[(PeerKind::Bridge, "Linux bridge")],
    daemons: &[(PeerKind::VswitchVeth, Daemon::Root), (PeerKind::VswitchRootless, Daemon::Rootless)],
    loads: LOADS,
};

const PUBLISHED: Plan = Plan {
    name: "applications-published",
    title: "Published port",
    baselines: &[(PeerKind::KernelNat, "nftables NAT"), (PeerKind::PastaLarge, "pasta")],
    daemons: &[
        (PeerKind::VswitchGatewayKernel, Daemon::Root),
        (PeerKind::VswitchGatewayRootless, Daemon::Rootless),
    ],
    loads: LOADS,
};

const TWO_HOSTS: Plan = Plan {
    name: "applications-two-hosts",
    title: "Two hosts",
    baselines: &[(PeerKind::KernelVxlan, "Linux VXLAN"), (PeerKind::PastaVxlan, "VXLAN in pasta")],
    daemons: &[
        (PeerKind::VswitchVxlanVeth, Daemon::Root),
        (PeerKind::VswitchVxlanRootless, Daemon::Rootless),
    ],
    loads: LOADS,
};

/// Measures the groups and prints their tables as Markdown. Returns whether every measurement succeeded.
pub fn run(args: &Applications) -> anyhow::Result<bool> {
    let plans = [(Group::OneHost, ONE_HOST), (Group::Published, PUBLISHED), (Group::TwoHosts, TWO_HOSTS)];
    labs::run_plans(&plans, &args.groups, &args.options)
}
