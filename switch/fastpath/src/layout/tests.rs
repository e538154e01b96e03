//! Compares the Rust definitions with those in the compiled C, and both with the layout that earlier versions use.

use std::collections::BTreeMap;
use std::mem::offset_of;

use vswitch_datapath::frame::packet::HOPS;
use vswitch_datapath::frame::{probe, tunneled};
use zerocopy::IntoBytes;

use super::*;
use crate::first_packets::{Hold, RELEASED_TTL, UNTAGGED_SYN};
use crate::in_kernel::mutation::{Check, TESTING};
use crate::lan::LanMode;
use crate::maps::{HOST_MAPS, LAN_MAPS, NAT_MAPS, PORT_MAPS, TUNNEL_MAPS};
use crate::{FAR_END, LOOPBACK, NAT_LINK, ONLY_ANSWERS, program};

/// Returns the size of a C struct and the offset of each field, or the size of a C enum and the value of each constant. The
/// fields of anonymous members are included. The format is described in the kernel's Documentation/bpf/btf.rst.
fn c_type(name: &str) -> (usize, BTreeMap<String, usize>) {
    const STRUCT: usize = 4;
    const ENUM: usize = 6;
    let btf = TESTING.types();
    let word = |at: usize| u32::read_from_prefix(&btf[at..]).unwrap().0 as usize;
    let strings = word(4) + word(16);
    let text = |at: usize| {
        std::ffi::CStr::from_bytes_until_nul(&btf[strings + word(at)..]).unwrap().to_str().unwrap()
    };
    let (kind, members) = (|at| word(at + 4) >> 24 & 0x1f, |at| word(at + 4) & 0xffff);
    // The position of each type, by its ID, which starts at 1.
    let (mut types, mut at) = (vec![0], word(4) + word(8));
    while at < strings {
        types.push(at);
        at += 12
            + match kind(at) {
                1 | 14 => 4,
                3 => 12,
                STRUCT | 5 | 15 => 12 * members(at),
                ENUM | 13 => 8 * members(at),
                _ => 0,
            };
    }
    let found =
        *types[1..].iter().find(|at| matches!(kind(**at), STRUCT | ENUM) && text(**at) == name).expect(name);
    let (mut fields, mut open) = (BTreeMap::new(), vec![(found, 0)]);
    while let Some((at, base)) = open.pop() {
        let is_enum = kind(at) == ENUM;
        for member in (at + 12..).step_by(if is_enum { 8 } else { 12 }).take(members(at)) {
            let value = if is_enum { word(member + 4) } else { base + word(member + 8) / 8 };
            match text(member) {
                "" => open.push((types[word(member + 4)], value)),
                field => drop(fields.insert(field.to_owned(), value)),
            }
        }
    }
    (word(found + 8), fields)
}

/// Asserts that a Rust struct and a C struct both have the given size, and that both have the given fields at the given offsets.
macro_rules! assert_layout {
    ($rust:ty, $c:literal, $size:expr, $($field:ident $offset:expr),+) => {
        let (size, fields) = c_type($c);
        assert_eq!([size_of::<$rust>(), size], [$size; 2], $c);
        $(assert_eq!([offset_of!($rust, $field), fields[stringify!($field)]], [$offset; 2], "{}.{}", $c, stringify!($field));)+
    };
}

/// If this test fails, a new daemon would misread the maps of the previous one. See the documentation of the parent module.
#[test]
fn each_map_has_the_layout_that_its_name_stands_for() {
    const HASH: u32 = 1;
    const ARRAY: u32 = 2;
    const PER_CPU_ARRAY: u32 = 6;
    let found = PORT_MAPS.iter().chain(&NAT_MAPS).chain(&LAN_MAPS).chain(&TUNNEL_MAPS).chain(&HOST_MAPS).map(
        |(declared, name)| {
            let shape = program::object().unwrap().shape(declared).unwrap();
            (*name, [shape.kind, shape.flags, shape.key_bytes, shape.value_bytes, shape.entries])
        },
    );
    let expected = [
        ("vswitch_links", [HASH, 0, 4, 4, 8192]),
        ("vswitch_macs", [HASH, 0, 12, 4, 4096]),
        ("vswitch_ports", [ARRAY, 0, 4, 60, 4096]),
        ("vswitch_counts", [PER_CPU_ARRAY, 0, 4, 32, 4097]),
        ("vswitch_far", [HASH, 0, 12, 64, 16_384]),
        ("vswitch_answers", [HASH, 0, 40, 4, 16_384]),
        ("vswitch_taken", [ARRAY, 0, 4, 4, 1]),
        ("vswitch_flows", [HASH, 1, 40, 4, 65_536]),
        ("vswitch_nat", [ARRAY, 1024, 4, 176, 32_768]),
        ("vswitch_lan", [HASH, 1, 12, 4, 16_384]),
        ("vswitch_source", [ARRAY, 0, 4, 16, 1]),
        ("vswitch_host", [ARRAY, 0, 4, 8192, 1]),
    ];
    assert_eq!(found.collect::<Vec<_>>(), expected);
    assert_layout!(PortValue, "port", 60, slot 0, lan 2, port 4, host_end 8, tap 12, network 16, mtu 20, mac 24,
        host_guard 30, ipv4 32, vni 36, ipv6 40, wire 56);
    assert_layout!(EndpointKey, "endpoint_key", 12, vni 0, id 4, is_wire 10);
    assert_layout!(Counts, "counts", 32, sent_frames 0, sent_bytes 8, received_frames 16, received_bytes 24);
    assert_layout!(TunnelKey, "tunnel_key", 28, vni 0, vtep 4, tos 20, ttl 21, label 24);
    assert_layout!(RemoteValue, "remote_endpoint", 64, tunnel 0, is_ipv6 28, ipv4 32, flags 36, ipv6 40, device 56);
    assert_layout!(FlowKey, "flow_key", 40, scope 0, source_port 4, destination_port 6, source 8, destination 24);
    assert_layout!(NatValue, "nat_entry", 176, outbound 0, inbound 40, container_mac 80, gateway_mac 86, ethertype 92,
        host_end 96, uplink 100, mtu 104, flags 108, sent 112, received 144);
    assert_layout!(DirectionValue, "direction", 32, packets 0, bytes 8, acknowledged 16, ended 20, reset_at 24, finished_at 28);
    assert_layout!(UdpDirection, "direction", 32, packets 0, bytes 8, keepalive_at 16, expires_at 24);
    assert_eq!(endpoint_key(7, MacAddr([1, 2, 3, 4, 5, 6])).as_bytes(), [7, 0, 0, 0, 1, 2, 3, 4, 5, 6, 0, 0]);
    assert_eq!(wire_key(7, PortId(9)).as_bytes(), [7u32, 9, 1 << 16].as_bytes());
}

#[test]
fn c_and_rust_agree_on_the_data_outside_the_maps() {
    assert_layout!(Settings, "settings", 4160, local_vtep 0, is_ipv6 16, vxlan_device 20, nat_link 24, hold 28,
        omitted_check 32, tap_count 36, taps 40, lan 4136);
    assert_layout!(LanSettings, "lan_settings", 24, vni 0, mode 4, pair 8, parent 12, parent_mac 16, vlan 22);
    assert_layout!(WireEndValue, "wire_end", 24, socket 0, index 8, mtu 12, mac 16);
    assert_layout!(ProbeRoute, "probe_route", 32, flow_hash 0, tunnel 4);
    assert_layout!(RecordHeader, "record_header", 16, socket 0, length 8, interface 12);
    let (size, prefix) = c_type("tunnel_prefix");
    assert_eq!(
        [size, prefix["ethertype"], prefix["origin"]],
        [tunneled::PREFIX_BYTES, tunneled::ETHERTYPE_AT, tunneled::ORIGIN_AT]
    );
}

#[test]
fn c_and_rust_agree_on_the_constants() {
    let shared = [
        ("PORTS_MAX", PORTS_MAX),
        ("REMOTE_ENDPOINTS_MAX", REMOTE_ENDPOINTS_MAX),
        ("REPLIES_MAX", REPLIES_MAX),
        ("TRANSLATIONS_MAX", TRANSLATIONS_MAX),
        ("TUNNEL_TAPS_MAX", TUNNEL_TAPS_MAX as u32),
        ("LAN_MEMBERS_MAX", LAN_MEMBERS_MAX),
        ("LAN_MEMBER", LAN_MEMBER.into()),
        ("LAN_PORT", LAN_PORT.into()),
        ("LAN_KEY", LAN_KEY.into()),
        ("TUNNEL_SLOT", TUNNEL_SLOT),
        ("RELAY_FLAG", RELAY_FLAG),
        ("LOOPBACK", LOOPBACK),
        ("NAT_LINK", NAT_LINK),
        ("FAR_END", FAR_END.0),
        ("ONLY_ANSWERS", ONLY_ANSWERS.into()),
        ("INBOUND_SCOPE", inbound_scope(0)),
        ("UDP_SCOPE", UDP_SCOPE),
        ("NOT_OFFLOADED", NOT_OFFLOADED),
        ("SEEN", SEEN),
        ("DEFAULT_TTL", HOPS.into()),
        ("TUNNELED_ETHERTYPE", tunneled::ETHERTYPE.into()),
        ("PROBE_ROUTE_AT", probe::WAY_AT as u32),
        ("UNTAGGED_SYN", UNTAGGED_SYN),
        ("RELEASED_TTL", RELEASED_TTL.into()),
    ];
    assert_eq!(c_type("shared_constant").1, shared.map(|(name, value)| (name.into(), value as usize)).into());

    let holds =
        ["HOLD_TAGGED", "HOLD_ALL", "HOLD_LOCAL", "HOLD_LOCAL_AND_TAGGED"].map(|name| c_type("hold").1[name]);
    assert_eq!(holds, [0, Hold::All as usize, Hold::Local as usize, Hold::LocalAndTagged as usize]);

    let modes = ["LAN_REGISTERED", "LAN_LEARNING", "LAN_WIRE"].map(|name| c_type("lan_mode").1[name]);
    assert_eq!(modes, [LanMode::Registered, LanMode::Learning, LanMode::Wire].map(|mode| mode as usize));

    let in_c = c_type("check").1.into_iter().map(|(name, value)| (name.replace('_', ""), value));
    let in_rust = Check::ALL.iter().map(|check| (format!("CHECK{check:?}").to_uppercase(), *check as usize));
    assert_eq!(BTreeMap::from_iter(in_c), BTreeMap::from_iter(in_rust));
}

#[test]
fn counts_of_all_processors_are_summed() {
    let bytes: Vec<u8> = (1..=8u64).flat_map(u64::to_ne_bytes).collect();
    let sum = Counts { sent_frames: 6, sent_bytes: 8, received_frames: 10, received_bytes: 12 };
    assert_eq!(Counts::sum(&bytes), sum);
}
