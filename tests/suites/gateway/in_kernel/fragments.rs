//! TCP segments that the eBPF programs pass to the host's stack, such as fragmented segments.

use vswitch_tests::outside::SERVER;
use vswitch_tests::wait::wait_until;

use super::{exchange_some, flows, pair, site};
use crate::gateway::site::{Site, exchange};

/// Makes the router fragment the packets that the external host sends.
pub fn cut_packets(site: &Site) {
    site.outside.distant().sh("echo 1 > /proc/sys/net/ipv4/ip_no_pmtu_disc");
    site.outside.set_path_mtu(1300);
}

/// Returns the number of packets that the machine has reassembled from fragments.
pub fn reassembled(site: &Site) -> u64 {
    let text = site.lab.sh("nstat -az IpReasmOKs | tail -1");
    let count = text.split_whitespace().nth(1).and_then(|count| count.parse().ok());
    count.unwrap_or_else(|| panic!("{text}"))
}

#[test]
fn a_stream_in_fragments_arrives() {
    let site = site();
    cut_packets(&site);
    let (path, inner, outer) = pair(&site, SERVER[0]);
    assert_eq!(path, "kernel");
    exchange(&inner, &outer, 4 << 20);
    assert!(reassembled(&site) > 1000, "{} packets in fragments", reassembled(&site));
    // The FIN may have arrived in fragments too.
    drop((inner, outer));
    wait_until("the flow is gone", || flows(&site), Vec::is_empty);
}

/// Routers only fragment IPv4. A tc filter that passes whole packets to the host's stack has the same effect for both IP
/// versions.
#[test]
fn segments_that_others_keep_for_the_host_arrive() {
    for server in SERVER {
        // Use a new host each time. A daemon that has seen the filter proxies new connections until its next check.
        let site = site();
        // Disable checksum offload, because there is no real NIC to complete the checksums.
        site.outside.distant().sh("ethtool -K w0 tx off >/dev/null");
        let (path, inner, outer) = pair(&site, server);
        assert_eq!(path, "kernel");
        site.lab.sh("tc filter add dev w0 ingress prio 1 bpf da bytecode '1,6 0 0 0'");
        exchange_some(&inner, &outer);
        site.lab.sh("tc filter del dev w0 ingress prio 1");
        exchange_some(&inner, &outer);
    }
}
