//! Typed access to the eBPF maps.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::os::fd::{AsFd, AsRawFd};

use vswitch_datapath::forward::tables::Port;
use vswitch_proto::id::{MacAddr, PortId, Vni};
use vswitch_sys::bpf::{Map, MapKind, MapShape, Program};

use crate::layout::{Counts, EndpointKey, MAPS, MAPS_COUNT, NAT_VALUE_BYTES, NatValue, PortValue, TcpEnds};
use crate::{AttachedPort, PortEntry, PortInterfaces, layout};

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
    flags: Map,
    direct: Map,
    /// A map of maps that no program uses. Updating it blocks until all running programs have finished (an RCU grace period).
    grace: Map,
}

/// Records which groups of maps were reused from the previous daemon.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TakenOver {
    pub(crate) ports: bool,
    pub(crate) connections: bool,
}

const GRACE: MapShape = MapShape { kind: MapKind::ArrayOfMaps, key_bytes: 4, value_bytes: 4, entries: 1 };

/// Opens the named maps among `ids`, the maps left by the previous daemon. Returns `None` if any map is missing or has a
/// different layout.
fn open<const N: usize>(ids: &[u32], maps: [(&str, MapShape); N]) -> io::Result<Option<[Map; N]>> {
    let mut opened = Vec::new();
    for (name, shape) in maps {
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

fn create<const N: usize>(maps: [(&str, MapShape); N]) -> io::Result<[Map; N]> {
    let made: io::Result<Vec<Map>> =
        maps.into_iter().map(|(name, shape)| Map::create(name, shape, None)).collect();
    made?.try_into().map_err(|_| io::ErrorKind::InvalidData.into())
}

impl Maps {
    /// Reuses the maps left by the previous daemon, given their IDs. The NAT maps form one group, and all other maps form a
    /// second group. If any map of a group is missing or has a different layout, the whole group is recreated.
    pub(crate) fn take_over(ids: &[u32]) -> io::Result<(Maps, TakenOver)> {
        let [links, macs, ports, counts, remote, replies, diverted, flows, nat] = MAPS;
        let of_ports = [links, macs, ports, counts, remote, replies, diverted];
        let of_connections = [flows, nat];
        let (left_of_ports, left_of_connections) = (open(ids, of_ports)?, open(ids, of_connections)?);
        let taken_over =
            TakenOver { ports: left_of_ports.is_some(), connections: left_of_connections.is_some() };
        let [links, macs, ports, counts, remote, replies, diverted] =
            left_of_ports.map_or_else(|| create(of_ports), Ok)?;
        let [flows, nat] = left_of_connections.map_or_else(|| create(of_connections), Ok)?;
        let grace = Map::create("vswitch_grace", GRACE, Some(&links))?;
        let [flags, direct] = create([("vswitch_flags", layout::FLAGS), ("vswitch_direct", layout::DIRECT)])?;
        let maps =
            Maps { links, macs, ports, counts, remote, replies, diverted, flows, nat, flags, direct, grace };
        Ok((maps, taken_over))
    }

    /// Returns the maps in the order of [`MAPS`], followed by the two maps that are not reused after a restart.
    pub(crate) fn shared(&self) -> [&Map; MAPS_COUNT + 2] {
        let Maps {
            links,
            macs,
            ports,
            counts,
            remote,
            replies,
            diverted,
            flows,
            nat,
            flags,
            direct,
            grace: _,
        } = self;
        [links, macs, ports, counts, remote, replies, diverted, flows, nat, flags, direct]
    }

    /// Sets or clears a flag that controls how frames are delivered to containers. `index` is a port's index in the port array,
    /// or [`layout::RELAY_FLAG`].
    pub(crate) fn set_flag(&self, index: u32, is_set: bool) -> io::Result<()> {
        self.flags.update(&index.to_ne_bytes(), &u32::from(is_set).to_ne_bytes())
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
        self.ports.update(&port.slot.to_ne_bytes(), &port.to_bytes())
    }

    /// Returns the port slot of each local endpoint, by endpoint key.
    pub(crate) fn read_endpoints(&self) -> io::Result<HashMap<EndpointKey, u32>> {
        let mut found = HashMap::new();
        for key in self.macs.keys()? {
            let slot = self.macs.look_up(&key)?.and_then(|slot| slot.first_chunk().copied());
            found.extend(EndpointKey::try_from(key).ok().zip(slot.map(u32::from_ne_bytes)));
        }
        Ok(found)
    }

    pub(crate) fn add_endpoint(&self, key: &EndpointKey, slot: u32) -> io::Result<()> {
        self.macs.update(key, &slot.to_ne_bytes())
    }

    pub(crate) fn remove_endpoint(&self, key: &EndpointKey) -> io::Result<()> {
        self.macs.delete(key).map(drop)
    }

    pub(crate) fn add_remote(&self, key: &EndpointKey, value: &[u8]) -> io::Result<()> {
        self.remote.update(key, value)
    }

    pub(crate) fn remove_remote(&self, key: &EndpointKey) -> io::Result<()> {
        self.remote.delete(key).map(drop)
    }

    pub(crate) fn divert_replies(&self, of: TcpEnds) -> io::Result<()> {
        self.replies.update(&of.to_bytes(), &[0; 4])
    }

    pub(crate) fn restore_replies(&self, of: TcpEnds) -> io::Result<()> {
        self.replies.delete(&of.to_bytes()).map(drop)
    }

    pub(crate) fn forget_replies(&self) -> io::Result<()> {
        self.replies.keys()?.iter().try_for_each(|key| self.replies.delete(key).map(drop))
    }

    /// Returns the flow keys of all NAT connections, each with its slot.
    pub(crate) fn read_flows(&self) -> io::Result<Vec<(Vec<u8>, u32)>> {
        let mut found = Vec::new();
        for key in self.flows.keys()? {
            let slot =
                self.flows.look_up(&key)?.and_then(|slot| Some(u32::from_ne_bytes(*slot.first_chunk()?)));
            found.extend(slot.map(|slot| (key, slot)));
        }
        Ok(found)
    }

    /// Maps a flow key to the slot of a NAT connection.
    ///
    /// # Errors
    /// Fails with `EEXIST` if the key belongs to another connection.
    pub(crate) fn add_flow(&self, ends: TcpEnds, slot: u32) -> io::Result<()> {
        self.flows.insert(&ends.to_bytes(), &slot.to_ne_bytes())
    }

    pub(crate) fn remove_flow(&self, ends: &[u8]) -> io::Result<()> {
        self.flows.delete(ends).map(drop)
    }

    pub(crate) fn write_nat(&self, slot: u32, value: NatValue) -> io::Result<()> {
        self.nat.update(&slot.to_ne_bytes(), &value.to_bytes())
    }

    /// Writes only the byte range `part` of a NAT entry, which preserves the programs' concurrent updates to the other fields.
    pub(crate) fn write_nat_part(
        &self,
        slot: u32,
        value: NatValue,
        part: std::ops::Range<usize>,
    ) -> io::Result<()> {
        self.nat.update_part(&slot.to_ne_bytes(), &value.to_bytes(), part)
    }

    pub(crate) fn read_nat(&self, slot: u32) -> io::Result<NatValue> {
        let mut bytes = [0u8; NAT_VALUE_BYTES as usize];
        self.nat.read(&slot.to_ne_bytes(), &mut bytes)?;
        NatValue::from_bytes(&bytes).ok_or_else(|| io::ErrorKind::InvalidData.into())
    }

    /// Writes the number of connections whose replies are diverted to workers. While it is 0, the eBPF programs do not look for
    /// such replies.
    pub(crate) fn set_diverted(&self, connections: u32) -> io::Result<()> {
        self.diverted.update(&[0; 4], &connections.to_ne_bytes())
    }

    /// Reads the map of endpoints on other hosts, which may have been filled by the previous daemon.
    pub(crate) fn read_remote(&self) -> io::Result<HashMap<EndpointKey, Vec<u8>>> {
        let mut found = HashMap::new();
        for key in self.remote.keys()? {
            let value = self.remote.look_up(&key)?;
            found.extend(EndpointKey::try_from(key).ok().zip(value));
        }
        Ok(found)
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
            let value = self.ports.look_up(&slot)?.and_then(|bytes| PortValue::from_bytes(&bytes));
            let Some(value) = value else { continue };
            let entry = Vni::new(value.vni).map(|vni| {
                let ipv4 = value.ipv4();
                let ipv6 = value.ipv6();
                PortEntry {
                    port: Port { vni, mac: MacAddr(value.mac), mtu: value.mtu, ipv4, ipv6 },
                    is_slow: value.network == 0,
                    host_guard: value.host_guard,
                    other_end: value.wire.checked_sub(1).map(PortId),
                }
            });
            let interfaces = PortInterfaces { host_end: value.host_end, tap: value.tap };
            ports.insert(PortId(value.port), AttachedPort { slot: value.slot, interfaces, entry });
        }
        Ok(ports)
    }
}
