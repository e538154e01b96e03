//! Checks that Debian's Docker, ufw and firewalld, each in its default configuration, still allow kernel offload (a "plain"
//! host).

use std::path::Path;

use anyhow::ensure;
use vswitch_tests::host::DEBIAN13_FIREWALLS;
use vswitch_tests::outside::SERVER;
use vswitch_tests::process::Process;
use vswitch_tests::wait::{eventually, wait_until};
use vswitch_tests::{Host, Lab, Outside};

use super::super::{exchange_some, wait_until_ready};
use super::New::{Hangs, Works};
use super::Open::{Flows, OnlySends};
use super::{Case, Comparison, Pair, gateway_info};
use crate::gateway::site::Site;

fn comparison() -> Option<Comparison> {
    if !vswitch_needs::Need::Installed(DEBIAN13_FIREWALLS).check() {
        return None;
    }
    let (outside, host) = (Outside::new(), Host::with_root(Path::new(DEBIAN13_FIREWALLS)));
    outside.plug(&host, 0);
    let site = Site::at(outside, Lab::with(host, &["--gateway=auto"]));
    site.run("c", &["--net=net"]);
    wait_until_ready(&site);
    let netns = site.outside.netns();
    Some(Comparison::with(site, netns, &SERVER))
}

/// Asserts that these connections and new ones are offloaded, and survive the daemon.
fn assert_plain(mut comparison: Comparison, earlier: Vec<Pair>) {
    let mut pairs = comparison.offloaded_pairs();
    pairs.extend(earlier);
    pairs.iter().for_each(|pair| exchange_some(&pair.near, &pair.far));
    assert_eq!(gateway_info(&comparison.site), "kernel: the host's firewall and routes allow offloading");
    std::thread::sleep(super::SILENCE);
    wait_until("all are offloaded", || comparison.reasons(&pairs), |all| *all == [""; 8]);
    comparison.site.lab.kill9();
    pairs.into_iter().for_each(Pair::finish);
}

#[test]
fn docker_leaves_the_host_plain() {
    let Some(comparison) = comparison() else { return };
    let (earlier, lab) = (comparison.offloaded_pairs(), &comparison.site.lab);
    let mut engine = Process::spawn(lab, &["dockerd", "--data-root=/tmp/docker", "--storage-driver=vfs"]);
    engine.wait_for("API listen on");
    // Docker's firewall rules remain after it exits.
    let rules = lab.sh("iptables-save");
    assert!(rules.contains("MASQUERADE"), "{rules}");
    engine.signal("TERM");
    engine.wait();
    assert!(lab.sh("iptables-save").contains("MASQUERADE"));
    assert_plain(comparison, earlier);
}

#[test]
fn ufw_leaves_the_host_plain() {
    let Some(comparison) = comparison() else { return };
    let earlier = comparison.offloaded_pairs();
    comparison.site.lab.sh("ufw allow 8080:8081/tcp; ufw limit ssh; ufw --force enable");
    comparison.run(&[Case {
        change: "ufw delete allow 8080:8081/tcp",
        undo: "ufw allow 8080:8081/tcp",
        open: Flows,
        outbound: Works,
        inbound: Hangs,
        reasons: &[""],
    }]);
    assert_plain(comparison, earlier);
}

#[test]
fn firewalld_leaves_the_host_plain() {
    let Some(comparison) = comparison() else { return };
    let (earlier, lab) = (comparison.offloaded_pairs(), &comparison.site.lab);
    lab.sh("mkdir /run/dbus; dbus-daemon --system --fork >/dev/null 2>&1; firewalld --nopid >/dev/null 2>&1");
    eventually("firewalld runs", || {
        let opened = lab.run(&["firewall-cmd", "--add-port=8080-8081/tcp"]);
        ensure!(opened.code == 0, "{opened:?}");
        Ok(())
    });
    comparison.run(&[Case {
        change: "nft 'table inet ban { chain c { type filter hook input priority -1; meta l4proto tcp drop; }; }'",
        undo: "nft delete table inet ban",
        open: OnlySends,
        outbound: Hangs,
        inbound: Hangs,
        reasons: &["blocked by the firewall"],
    }]);
    assert_plain(comparison, earlier);
}
