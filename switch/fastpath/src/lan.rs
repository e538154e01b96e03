//! Joins a network's LAN port to a parent interface of the host. `bpf/lan.h` has the programs.
//!
//! The functions that attach and detach programs act in the calling thread's network namespace, which must be the host's.

use std::collections::HashSet;
use std::io;

use vswitch_proto::id::{MacAddr, Vni};
use vswitch_sys::bpf::Program;

use crate::FastPath;
use crate::filter::{self, Place};
use crate::layout::{LAN_MEMBERS_MAX, LanSettings, Settings, endpoint_key};

/// Which frames of the parent interface the switch receives.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LanMode {
    /// Multicast frames, and unicast frames for the network's endpoints.
    Registered,
    /// All frames that are not addressed to the host.
    Learning,
    /// All frames. The host neither sends nor receives on the interface.
    Wire,
}

/// The interface through which a LAN port reaches the LAN.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ParentLink {
    pub index: u32,
    pub mac: MacAddr,
    /// The VLAN ID that the programs add and remove, if any.
    pub vlan: Option<u16>,
}

/// Describes how one network is connected to a LAN.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LanLink {
    pub vni: Vni,
    pub mode: LanMode,
    /// Index of the host's end of the LAN port's veth pair.
    pub pair: u32,
    /// The parent interface. While there is none, frames for the LAN are dropped.
    pub parent: Option<ParentLink>,
    /// The tc handle of the programs on the parent, which distinguishes them from those of other networks.
    pub handle: u32,
}

/// The programs of one [`LanLink`], each with the interface and the hook that it belongs on.
#[derive(Debug)]
pub struct LanPrograms(Vec<(Program, u32, Place)>);

impl LanPrograms {
    /// Attaches the programs that are missing, replacing earlier versions. Idempotent.
    pub fn attach(&self) -> io::Result<()> {
        self.0.iter().try_for_each(|(program, interface, place)| {
            match filter::attached(*interface, *place)? {
                Some(id) if program.id()? == id => Ok(()),
                _ => filter::attach(program, *interface, *place),
            }
        })
    }
}

/// Detaches the programs with this [handle](LanLink::handle) from a parent interface. Idempotent.
pub fn leave_parent(interface: u32, handle: u32) -> io::Result<()> {
    Place::on_parent(handle).into_iter().try_for_each(|place| filter::detach(interface, place))
}

impl FastPath {
    /// Loads the programs that connect a network to a LAN.
    pub fn load_lan(&self, link: &LanLink) -> io::Result<LanPrograms> {
        let lan = LanSettings {
            vni: link.vni.get(),
            mode: link.mode as u32,
            pair: link.pair,
            parent: link.parent.map_or(0, |parent| parent.index),
            parent_mac: link.parent.map_or(MacAddr::ZERO, |parent| parent.mac).0,
            vlan: link.parent.and_then(|parent| parent.vlan).unwrap_or(0),
        };

        let [ingress, egress] = Place::on_parent(link.handle);
        let wanted = [
            Some(("to_parent", "vswitch_to_lan", link.pair, Place::ONLY)),
            link.parent.map(|parent| ("from_parent", "vswitch_lan", parent.index, ingress)),
            link.parent
                .filter(|_| lan.vlan == 0)
                .map(|parent| ("from_host", "vswitch_host", parent.index, egress)),
        ];

        let load = |(function, name, interface, place)| {
            let program = self.maps.load(function, name, &Settings { lan, ..Settings::default() });
            Ok((program.map_err(io::Error::other)?, interface, place))
        };
        wanted.into_iter().flatten().map(load).collect::<io::Result<_>>().map(LanPrograms)
    }

    /// Sets the endpoints whose frames the switch takes from LANs. Idempotent.
    pub fn set_lan_members(&mut self, members: impl Iterator<Item = (Vni, MacAddr)>) -> io::Result<()> {
        let wanted: HashSet<_> = members.map(|(vni, mac)| endpoint_key(vni.get(), mac)).collect();
        for key in &self.lan_members - &wanted {
            self.maps.remove_lan_member(&key)?;
            self.lan_members.remove(&key);
        }

        for key in &wanted - &self.lan_members {
            if self.lan_members.len() >= LAN_MEMBERS_MAX as usize {
                let message =
                    format!("networks with a parent interface can have at most {LAN_MEMBERS_MAX} containers");
                return Err(io::Error::other(message));
            }
            self.maps.add_lan_member(&key)?;
            self.lan_members.insert(key);
        }

        Ok(())
    }
}
