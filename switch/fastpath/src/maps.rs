//! Typed access to the eBPF maps.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::os::fd::{AsFd, AsRawFd};

use vswitch_datapath::tables::{self, Port, Role};
use vswitch_proto::id::{MacAddr, PortId, Vni};
use vswitch_sys::bpf::{LoadError, Map, Program};
use zerocopy::{FromBytes, IntoBytes};

use crate::layout::{
    Counts, EndpointKey, FlowKey, LAN_PORT, NatValue, PortValue, RemoteValue, Settings, WireEndValue,
};
use crate::{AttachedPort, PortEntry, PortInterfaces, program};

/// A map's name in `bpf/maps.h`, and its name in the kernel, by which the next daemon recognizes it.
type Names = (&'static str, &'static str);

/// The maps that describe ports and endpoints. They survive a restart.
pub(crate) const PORT_MAPS: [Names; 7] = [
    ("interfaces", "vswitch_links"),
    ("local_endpoints", "vswitch_macs"),
    ("ports", "vswitch_ports"),
    ("counters", "vswitch_counts"),
    ("remote_endpoints", "vswitch_far"),
    ("diverted_flows", "vswitch_answers"),
    ("diverted_count", "vswitch_taken"),
];
/// The maps that describe NAT connections. They survive a restart.
pub(crate) const NAT_MAPS: [Names; 2] = [("nat_flows", "vswitch_flows"), ("nat_entries", "vswitch_nat")];
/// The map of the endpoints in networks with a LAN port. It survives a restart.
pub(crate) const LAN_MAPS: [Names; 1] = [("lan_members", "vswitch_lan")];
/// The map with the source address of VXLAN packets. It survives a restart.
pub(crate) const TUNNEL_MAPS: [Names; 1] = [("source_vtep", "vswitch_source")];
/// The map of the host's port numbers that containers may reach. It survives a restart.
pub(crate) const HOST_MAPS: [Names; 1] = [("open_host_ports", "vswitch_host")];
/// The maps that control delivery to containers. They are recreated on every restart.
const DELIVERY_MAPS: [Names; 4] = [
    ("delivery_flags", "vswitch_flags"),
    ("direct_delivery", "vswitch_direct"),
    ("wire_ends", "vswitch_ends"),
    ("last_queued", "vswitch_queued"),
];

#[derive(Debug)]
pub(crate) struct Maps {
    links: Map,
    macs: Map,
    ports: Map,
    counts: Map,
    remote: Map,
    replies: Map,
    diverted: Map,
    flows: Map,
    nat: Map,
    lan: Map,
    source: Map,
    host: Map,
    flags: Map,
    direct: Map,
    wire_ends: Map,
    last_queued: Map,
    /// A map of maps that no program uses. Updating it blocks until all running programs have finished (an RCU grace period).
    grace: Map,
}

/// Records which groups of maps were reused from the previous daemon.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TakenOver {
    pub(crate) ports: bool,
    pub(crate) connections: bool,
}

/// Opens the named maps among `ids`, the maps left by the previous daemon. Returns `None` if any map is missing or has a
/// different layout.
fn open<const N: usize>(ids: &[u32], maps: [Names; N]) -> io::Result<Option<[Map; N]>> {
    let mut opened = Vec::new();
    for (declared, name) in maps {
        let shape = program::object()?.shape(declared)?;
        for &id in ids {
            match Map::open(id, name, shape) {
                Ok(map) => opened.push(map),
                Err(error) if error.kind() == io::ErrorKind::InvalidData => {}
                Err(error) => return Err(error),
            }
        }
    }
    Ok(opened.try_into().ok())
}

fn create<const N: usize>(maps: [Names; N]) -> io::Result<[Map; N]> {
    let made: io::Result<Vec<Map>> = maps
        .into_iter()
        .map(|(declared, name)| Map::create(name, program::object()?.shape(declared)?, None))
        .collect();
    made?.try_into().map_err(|_| io::ErrorKind::InvalidData.into())
}

/// Reads all entries of a hash map.
fn entries<K: FromBytes, V: FromBytes, C: FromIterator<(K, V)>>(map: &Map) -> io::Result<C> {
    let decode = |key: &[u8], value: &[u8]| K::read_from_bytes(key).ok().zip(V::read_from_bytes(value).ok());
    let read = |key: &Vec<u8>| Ok(map.look_up(key)?.and_then(|value| decode(key, &value)));
    map.keys()?.iter().map(read).filter_map(Result::transpose).collect()
}

impl Maps {
    /// Reuses the maps left by the previous daemon, given their IDs. The maps of ports, of NAT, of LANs, of tunnels and of the host form
    /// one group each. If any map of a group is missing or has a different layout, the whole group is recreated.
    pub(crate) fn take_over(ids: &[u32]) -> io::Result<(Maps, TakenOver)> {
        let left_of_ports = open(ids, PORT_MAPS)?;
        let left_of_connections = open(ids, NAT_MAPS)?;
        let taken_over =
            TakenOver { ports: left_of_ports.is_some(), connections: left_of_connections.is_some() };

        let [links, macs, ports, counts, remote, replies, diverted] =
            left_of_ports.map_or_else(|| create(PORT_MAPS), Ok)?;
        let [flows, nat] = left_of_connections.map_or_else(|| create(NAT_MAPS), Ok)?;
        let [lan] = open(ids, LAN_MAPS)?.map_or_else(|| create(LAN_MAPS), Ok)?;
        let [source] = open(ids, TUNNEL_MAPS)?.map_or_else(|| create(TUNNEL_MAPS), Ok)?;
        let [host] = open(ids, HOST_MAPS)?.map_or_else(|| create(HOST_MAPS), Ok)?;
        let grace = Map::create("vswitch_grace", program::object()?.shape("grace_period")?, Some(&links))?;
        let [flags, direct, wire_ends, last_queued] = create(DELIVERY_MAPS)?;

        let maps = Maps {
            links,
            macs,
            ports,
            counts,
            remote,
            replies,
            diverted,
            flows,
            nat,
            lan,
            source,
            host,
            flags,
            direct,
            wire_ends,
            last_queued,
            grace,
        };
        Ok((maps, taken_over))
    }

    /// Returns the maps that programs use, by their names in `bpf/maps.h`.
    pub(crate) fn by_name(&self) -> Vec<(&'static str, &Map)> {
        let of_ports =
            [&self.links, &self.macs, &self.ports, &self.counts, &self.remote, &self.replies, &self.diverted];
        let maps = of_ports.into_iter().chain([
            &self.flows,
            &self.nat,
            &self.lan,
            &self.source,
            &self.host,
            &self.flags,
            &self.direct,
            &self.wire_ends,
            &self.last_queued,
        ]);
        PORT_MAPS
            .iter()
            .chain(&NAT_MAPS)
            .chain(&LAN_MAPS)
            .chain(&TUNNEL_MAPS)
            .chain(&HOST_MAPS)
            .chain(&DELIVERY_MAPS)
            .map(|(name, _)| *name)
            .zip(maps)
            .collect()
    }

    /// Loads a program that uses these maps. See [`program::load`].
    pub(crate) fn load(
        &self,
        function: &str,
        name: &'static str,
        settings: &Settings,
    ) -> Result<Program, LoadError> {
        program::load(function, name, &self.by_name(), settings)
    }

    /// Sets or clears a flag that controls how frames are delivered to containers. `index` is a port's index in the port array,
    /// or [`RELAY_FLAG`](crate::layout::RELAY_FLAG).
    pub(crate) fn set_flag(&self, index: u32, is_set: bool) -> io::Result<()> {
        self.flags.update(&index.to_ne_bytes(), &u32::from(is_set).to_ne_bytes())
    }

    pub(crate) fn write_wire_end(&self, slot: u32, value: WireEndValue) -> io::Result<()> {
        self.wire_ends.update(slot.as_bytes(), value.as_bytes())
    }

    pub(crate) fn read_wire_end(&self, slot: u32) -> io::Result<WireEndValue> {
        let mut value = WireEndValue::default();
        self.wire_ends.read(slot.as_bytes(), value.as_mut_bytes()).map(|()| value)
    }

    /// Sets or removes the program for direct delivery.
    pub(crate) fn set_direct(&self, program: Option<&Program>) -> io::Result<()> {
        match program {
            Some(program) => self.direct.update(&[0; 4], &program.as_fd().as_raw_fd().to_ne_bytes()),
            None => self.direct.delete(&[0; 4]).map(drop),
        }
    }

    /// Blocks until every program that may have read the old contents of the maps has finished.
    pub(crate) fn wait_for_programs(&self) -> io::Result<()> {
        self.grace.hold(&[0; 4], &self.links)
    }

    pub(crate) fn link(&self, interface: u32, slot: u32) -> io::Result<()> {
        self.links.update(&interface.to_ne_bytes(), &slot.to_ne_bytes())
    }

    pub(crate) fn unlink(&self, interface: u32) -> io::Result<()> {
        self.links.delete(&interface.to_ne_bytes()).map(drop)
    }

    pub(crate) fn write_port(&self, port: PortValue) -> io::Result<()> {
        self.ports.update(&u32::from(port.slot).to_ne_bytes(), port.as_bytes())
    }

    /// Returns the port slot of each local endpoint, by endpoint key.
    pub(crate) fn read_endpoints(&self) -> io::Result<HashMap<EndpointKey, u32>> {
        entries(&self.macs)
    }

    pub(crate) fn add_endpoint(&self, key: &EndpointKey, slot: u32) -> io::Result<()> {
        self.macs.update(key.as_bytes(), &slot.to_ne_bytes())
    }

    pub(crate) fn remove_endpoint(&self, key: &EndpointKey) -> io::Result<()> {
        self.macs.delete(key.as_bytes()).map(drop)
    }

    pub(crate) fn add_remote(&self, key: &EndpointKey, value: &RemoteValue) -> io::Result<()> {
        self.remote.update(key.as_bytes(), value.as_bytes())
    }

    /// Sets the source address of VXLAN packets, which is encoded like [`Settings::local_vtep`].
    pub(crate) fn set_source(&self, vtep: &[u8; 16]) -> io::Result<()> {
        self.source.update(&[0; 4], vtep)
    }

    pub(crate) fn remove_remote(&self, key: &EndpointKey) -> io::Result<()> {
        self.remote.delete(key.as_bytes()).map(drop)
    }

    pub(crate) fn read_open_host_ports(&self) -> io::Result<Vec<u8>> {
        Ok(self.host.look_up(&[0; 4])?.unwrap_or_default())
    }

    pub(crate) fn write_open_host_ports(&self, bitmap: &[u8]) -> io::Result<()> {
        self.host.update(&[0; 4], bitmap)
    }

    pub(crate) fn read_lan_members(&self) -> io::Result<HashSet<EndpointKey>> {
        let members: Vec<(EndpointKey, u32)> = entries(&self.lan)?;
        Ok(members.into_iter().map(|(key, _)| key).collect())
    }

    pub(crate) fn add_lan_member(&self, key: &EndpointKey) -> io::Result<()> {
        self.lan.update(key.as_bytes(), &[0; 4])
    }

    pub(crate) fn remove_lan_member(&self, key: &EndpointKey) -> io::Result<()> {
        self.lan.delete(key.as_bytes()).map(drop)
    }

    pub(crate) fn divert_replies(&self, of: FlowKey) -> io::Result<()> {
        self.replies.update(of.as_bytes(), &[0; 4])
    }

    pub(crate) fn restore_replies(&self, of: FlowKey) -> io::Result<()> {
        self.replies.delete(of.as_bytes()).map(drop)
    }

    pub(crate) fn forget_replies(&self) -> io::Result<()> {
        self.replies.keys()?.iter().try_for_each(|key| self.replies.delete(key).map(drop))
    }

    /// Returns the flow keys of all NAT connections, each with its slot.
    pub(crate) fn read_flows(&self) -> io::Result<Vec<(FlowKey, u32)>> {
        entries(&self.flows)
    }

    /// Maps a flow key to the slot of a NAT connection.
    ///
    /// # Errors
    /// Fails with `EEXIST` if the key belongs to another connection.
    pub(crate) fn add_flow(&self, key: FlowKey, slot: u32) -> io::Result<()> {
        self.flows.insert(key.as_bytes(), &slot.to_ne_bytes())
    }

    pub(crate) fn remove_flow(&self, key: FlowKey) -> io::Result<()> {
        self.flows.delete(key.as_bytes()).map(drop)
    }

    pub(crate) fn write_nat(&self, slot: u32, value: NatValue) -> io::Result<()> {
        self.nat.update(&slot.to_ne_bytes(), value.as_bytes())
    }

    /// Writes only the byte range `part` of a NAT entry, which preserves the programs' concurrent updates to the other fields.
    pub(crate) fn write_nat_part(
        &self,
        slot: u32,
        value: NatValue,
        part: std::ops::Range<usize>,
    ) -> io::Result<()> {
        self.nat.update_part(&slot.to_ne_bytes(), value.as_bytes(), part)
    }

    pub(crate) fn read_nat(&self, slot: u32) -> io::Result<NatValue> {
        let mut value = NatValue::default();
        self.nat.read(slot.as_bytes(), value.as_mut_bytes()).map(|()| value)
    }

    /// Writes the number of connections whose replies are diverted to workers. While it is 0, the eBPF programs do not look for
    /// such replies.
    pub(crate) fn set_diverted(&self, connections: u32) -> io::Result<()> {
        self.diverted.update(&[0; 4], &connections.to_ne_bytes())
    }

    /// Reads the map of endpoints on other hosts, which may have been filled by the previous daemon.
    pub(crate) fn read_remote(&self) -> io::Result<tables::Map<EndpointKey, RemoteValue>> {
        entries(&self.remote)
    }

    pub(crate) fn counts(&self, slot: u32) -> io::Result<Counts> {
        Ok(Counts::sum(&self.counts.look_up(&slot.to_ne_bytes())?.unwrap_or_default()))
    }

    pub(crate) fn clear_counts(&self, slot: u32) -> io::Result<()> {
        let key = slot.to_ne_bytes();
        let zeros = self.counts.look_up(&key)?.unwrap_or_default().iter().map(|_| 0).collect::<Vec<u8>>();
        self.counts.update(&key, &zeros)
    }

    /// Reads the ports from the maps, which may have been filled by the previous daemon.
    pub(crate) fn read_ports(&self) -> io::Result<BTreeMap<PortId, AttachedPort>> {
        let mut ports = BTreeMap::new();
        for key in self.links.keys()? {
            let slot = self.links.look_up(&key)?.unwrap_or_default();
            let value = self.ports.look_up(&slot)?.and_then(|bytes| PortValue::read_from_bytes(&bytes).ok());
            let Some(value) = value else { continue };

            let entry = Vni::new(value.vni).map(|vni| {
                let ipv4 = Some(Ipv4Addr::from(value.ipv4)).filter(|ip| !ip.is_unspecified());
                let ipv6 = Some(Ipv6Addr::from(value.ipv6)).filter(|ip| !ip.is_unspecified());
                let is_host = ![0, crate::ONLY_ANSWERS].contains(&value.host_guard);
                let role = match value.lan {
                    LAN_PORT => Role::Lan,
                    _ if is_host => Role::Host,
                    _ => Role::Endpoint,
                };
                PortEntry {
                    port: Port { role, vni, mac: MacAddr(value.mac), mtu: value.mtu, ipv4, ipv6 },
                    is_slow: value.network == 0,
                    host_guard: value.host_guard,
                    other_end: value.wire.checked_sub(1).map(PortId),
                    has_lan: value.lan != 0,
                }
            });

            let interfaces = PortInterfaces { host_end: value.host_end, tap: value.tap };
            ports.insert(PortId(value.port), AttachedPort { slot: value.slot.into(), interfaces, entry });
        }

        Ok(ports)
    }
}
