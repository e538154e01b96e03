//! Sets up two macvlan interfaces in bridge mode on one parent device.

use super::{INTERFACE, Parts, configure, container, host};
use crate::lab::Lab;
use crate::machine;

const MTU: usize = 1500;

pub(super) fn set_up(lab: &Lab) -> anyhow::Result<Parts> {
    let host = host(lab, 0);
    // Use a veth pair as the parent, because not every kernel has dummy interfaces.
    host.ip(&[
        format!("link add lower mtu {MTU} type veth peer name unused mtu {MTU}"),
        String::from("link set dev lower up"),
        String::from("link set dev unused up"),
    ])?;
    for index in 0..2 {
        let netns = container(lab, index).path().display().to_string();
        host.ip(&[format!("link add link lower name {INTERFACE} netns {netns} type macvlan mode bridge")])?;
        configure(lab, index, MTU)?;
    }
    Ok(Parts { version: Some(machine::kernel_release()?), switch: Vec::new(), helpers: Vec::new() })
}
