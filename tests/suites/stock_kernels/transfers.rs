//! Full-size TCP over links that behave like network cards. The guest has one CPU and its own clock, so nothing is reordered or late,
//! and every retransmission means a lost packet.

use std::fs;
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::path::Path;

use vswitch_tests::cluster::{self, address};
use vswitch_tests::lan::netns;
use vswitch_tests::netns::inside;
use vswitch_tests::wait::{DEADLINE, eventually};
use vswitch_tests::{Cluster, pattern, rootless};

use crate::forged_payloads::{Peer, assert_payloads_stay_in_their_network};
use crate::vms::batches::received_by_device;

const BYTES: usize = 2_000_000;

/// Index of the host whose daemon is rootless, and that of a machine without a daemon.
const ROOTLESS: usize = 2;
const OUTSIDER: usize = 3;

const PORT: u16 = 8080;

/// Returns the number of TCP segments that a network namespace has retransmitted.
fn retransmissions(netns: &Path) -> u64 {
    let table = inside(netns, || fs::read_to_string("/proc/thread-self/net/snmp")).unwrap();
    let mut rows = table.lines().filter(|row| row.starts_with("Tcp:")).map(str::split_whitespace);
    let mut columns = rows.next().unwrap().zip(rows.next().unwrap());
    columns.find(|(name, _)| *name == "RetransSegs").unwrap().1.parse().unwrap()
}

/// Sends data from a client to a server and back, and returns the number of retransmissions.
fn transfer(client: &Path, server: &Path, address: IpAddr) -> u64 {
    for end in [client, server] {
        inside(end, || {
            // A small window fits every queue on the path, and tail loss probes would resend segments that are not lost.
            fs::write("/proc/sys/net/ipv4/tcp_rmem", "4096 98304 98304").unwrap();
            fs::write("/proc/sys/net/ipv4/tcp_early_retrans", "0").unwrap();
        });
    }
    let listener = inside(server, || TcpListener::bind(("0.0.0.0", PORT))).unwrap();
    let mut resent = 0;
    for is_upload in [true, false] {
        let target = SocketAddr::new(address, PORT);
        let near = eventually("the client connects", || Ok(inside(client, || TcpStream::connect(target))?));
        let far = listener.accept().unwrap().0;
        let (netns, sender, receiver) = if is_upload { (client, near, far) } else { (server, far, near) };
        receiver.set_read_timeout(Some(DEADLINE)).unwrap();
        let before = retransmissions(netns);
        pattern::transfer(sender, receiver, BYTES);
        resent += retransmissions(netns) - before;
    }
    resent
}

pub fn are_lossless() {
    let mut cluster = Cluster::without_daemons();
    for index in 0..=ROOTLESS {
        let host = cluster.plug(index);
        cluster.imitate_network_card(index, &host);
        if index == ROOTLESS {
            rootless::run_daemons_as_user(&host);
        }
        cluster.labs.push(cluster::daemon(host, index, &[]));
    }
    let outsider = cluster.plug(OUTSIDER);
    cluster.imitate_network_card(OUTSIDER, &outsider);
    cluster.join_all();
    let labs = &cluster.labs;

    let mut is_lossless = true;
    let mut check = |what: String, client: &Path, server: &Path, address: IpAddr| {
        let before: Vec<_> = labs.iter().map(|lab| lab.stats().drops).collect();
        let resent = transfer(client, server, address);
        let mut drops = Vec::new();
        for (lab, before) in labs.iter().zip(before) {
            let added =
                lab.stats().drops.into_iter().map(|(reason, count)| (count - before[&reason], reason));
            drops.extend(added.filter(|(count, _)| *count > 0));
        }
        println!("{what}: {resent} segments resent, drops: {drops:?}");
        is_lossless &= resent == 0 && drops.is_empty();
    };
    for (network, option) in [("vxlan", "encrypted=false"), ("encrypted", "encrypted=true")] {
        labs[0].ok(&["network", "create", "-d", "overlay", "-o", option, network]);
        for (kind, add) in Peer::KINDS {
            let peers = [0, 1, ROOTLESS].map(|n| add(&labs[n], &format!("{network}-{kind}{n}"), network));
            cluster.wait_until_equal();
            for n in [1, ROOTLESS] {
                let what = format!("{network} between {kind}s on host0 and host{n}");
                check(what, &peers[0].netns, &peers[n].netns, peers[n].ip.into());
            }
        }
    }
    for n in [0, ROOTLESS] {
        labs[n].run_idle("web", &["-p", &format!("{PORT}:{PORT}")]);
        let (web, outside) = (labs[n].netns("web"), netns(&outsider));
        check(format!("outbound from host{n}"), &web, &outside, address(OUTSIDER).into());
        check(format!("published port of host{n}"), &outside, &web, address(n).into());
    }
    assert!(received_by_device(&labs[0]) > 0, "this kernel accepts the fast path");
    assert_payloads_stay_in_their_network(&cluster);
    assert!(is_lossless, "packets were lost; see above");
}
