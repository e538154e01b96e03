//! Sets up a host whose interface `eth0` leads to a second machine, which stands for a LAN. The first station is a container on the
//! host, or the host itself.

use std::path::Path;

use super::vswitch::{Daemon, version};
use super::{INTERFACE, Parts, PeerKind, Setting, VETH, configure, container, host};
use crate::lab::Lab;
use crate::machine;

const MTU: usize = 1500;

pub(super) fn set_up(kind: PeerKind, lab: &mut Lab, dir: &Path, setting: &Setting) -> anyhow::Result<Parts> {
    let host = host(lab, 0).clone();
    let [own, other] = [0, 1].map(|index| container(lab, index).path().display().to_string());
    host.ip(&[
        format!("link add {INTERFACE} up type veth peer name {INTERFACE} netns {other}"),
        format!("address add 10.99.0.3/24 dev {INTERFACE}"),
    ])?;
    configure(lab, 1, MTU)?;

    let mut parts =
        Parts { version: Some(machine::kernel_release()?), switch: Vec::new(), helpers: Vec::new() };
    if kind == PeerKind::MacvlanLan {
        host.ip(&[format!(
            "link add link {INTERFACE} name {INTERFACE} netns {own} type macvlan mode bridge"
        )])?;
        configure(lab, 0, MTU)?;
    } else if kind.is_ours() {
        let parent = format!("parent={INTERFACE}");
        let fast_path =
            if kind == PeerKind::VswitchLanSlow { "vswitch.fastpath=off" } else { "vswitch.fastpath=on" };
        let options = ["-d", "macvlan", "--ip-range", "10.99.0.128/25", "-o", &parent, "-o", fast_path];
        let daemon = Daemon::with_network(&host, dir, setting, &VETH, &options)?;
        daemon.control().connect(lab, 0, "a", setting, &[])?;
        (parts.version, parts.switch) = (version(&host, setting)?, vec![daemon.process]);
    }

    if matches!(kind, PeerKind::VswitchLanHost | PeerKind::LanHost) {
        lab.namespaces[0] = host;
    }

    Ok(parts)
}
