//! Selects the attributes of an interface that this crate reads.
//!
//! The kernel describes an interface with about forty attributes, some of which contain hundreds of values. Decoding them takes
//! longer than the request itself.

use vswitch_sys::netlink::{attributes, encode};

/// Size of `struct ifinfomsg`, which precedes the attributes.
pub const LINK_HEADER_BYTES: usize = 16;

/// The attributes that this crate reads, each with the name of its `LinkAttribute` variant. All others are discarded.
const READ: [(u16, &str); 12] = [
    (libc::IFLA_ADDRESS, "Address"),
    (libc::IFLA_IFNAME, "IfName"),
    (libc::IFLA_MTU, "Mtu"),
    (libc::IFLA_LINK, "Link"),
    (libc::IFLA_MASTER, "Controller"),
    (libc::IFLA_TXQLEN, "TxQueueLen"),
    (libc::IFLA_LINKINFO, "LinkInfo"),
    (libc::IFLA_IFALIAS, "IfAlias"),
    (libc::IFLA_STATS64, "Stats64"),
    (libc::IFLA_LINK_NETNSID, "LinkNetNsId"),
    (libc::IFLA_GSO_MAX_SIZE, "GsoMaxSize"),
    (libc::IFLA_GRO_MAX_SIZE, "GroMaxSize"),
];

/// Returns the body of a link message without the attributes that this crate does not read.
pub fn without_unread(body: &[u8]) -> Vec<u8> {
    let Some((header, rest)) = body.split_at_checked(LINK_HEADER_BYTES) else { return body.to_vec() };

    let mut kept = header.to_vec();
    for (number, value) in attributes(rest) {
        if READ.iter().any(|(read, _)| *read == number) {
            kept.extend(encode(number, value));
        }
    }
    kept
}

#[cfg(test)]
mod tests {
    use std::fs;

    use netlink_packet_route::link::LinkMessage;
    use rtnetlink::packet_core::Parseable;

    use super::*;

    /// Returns the `LinkAttribute` variants that a source file uses other than to build a request.
    fn variants_read(source: &str) -> Vec<&str> {
        let mut variants = Vec::new();
        for (at, prefix) in source.match_indices("LinkAttribute::") {
            let before = source[..at].trim_end();
            if ["append_attribute(", ".push("].iter().any(|call| before.ends_with(call)) {
                continue;
            }
            variants.extend(source[at + prefix.len()..].split(|c: char| !c.is_alphanumeric()).next());
        }
        variants
    }

    #[test]
    fn the_crate_reads_no_discarded_attribute() {
        let mut read = Vec::new();
        for entry in fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/src")).unwrap() {
            let path = entry.unwrap().path();
            if !path.ends_with("link_attributes.rs") {
                read.extend(variants_read(&fs::read_to_string(path).unwrap()).into_iter().map(String::from));
            }
        }

        read.sort_unstable();
        read.dedup();
        let mut kept = READ.map(|(_, variant)| variant);
        kept.sort_unstable();
        assert_eq!(read, kept, "READ must list exactly the attributes that the crate reads");
    }

    #[test]
    fn each_kept_number_decodes_as_its_variant() {
        for (number, variant) in READ {
            let value = match variant {
                "LinkInfo" => encode(libc::IFLA_INFO_KIND, b"veth\0"),
                "Stats64" => vec![0; 200],
                _ => vec![0; 4],
            };
            let body =
                [vec![0; LINK_HEADER_BYTES], encode(libc::IFLA_GROUP, &[0; 4]), encode(number, &value)];

            let kept = without_unread(&body.concat());
            let decoded = LinkMessage::parse(&kept[..]).unwrap();

            let [attribute] = &decoded.attributes[..] else { panic!("{decoded:?}") };
            assert!(format!("{attribute:?}").starts_with(&format!("{variant}(")), "{attribute:?}");
        }
    }
}
