//! Watches the host's routes and firewall. Offloaded flows bypass the host's network stack, so changes must be applied to them
//! explicitly.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use tokio_stream::StreamExt;
use vswitch_fastpath::nat::Nat;
use vswitch_netlink::{self as netlink, NetlinkError, RuleChanges};

use crate::fabric::Fabric;
use crate::shared::Daemon;

/// Polling interval for the settings that have no change notifications: iptables-legacy, IPsec policies and tc filters.
const POLL: Duration = Duration::from_millis(500);

/// Minimum interval between checks of all open connections, which limits the load on hosts whose routes change constantly.
const CHECK_PAUSE: Duration = Duration::from_millis(200);

struct Watcher {
    daemon: Arc<Daemon>,
    nat: Nat,
    is_firewall_changed: AtomicBool,
    needs_inspection: Notify,
    needs_check: Notify,
}

/// Applies changes in the host's routes and firewall to new and open flows, for as long as the daemon runs.
pub async fn follow(daemon: Arc<Daemon>, nat: Nat) {
    let watcher = Watcher {
        daemon,
        nat,
        // The firewall may have changed before the subscription started.
        is_firewall_changed: AtomicBool::new(true),
        needs_inspection: Notify::new(),
        needs_check: Notify::new(),
    };

    let routes = async {
        if let Err(error) = watcher.watch_routes().await {
            tracing::warn!(
                "cannot watch the host's routes, so route changes reach open connections with a delay: {error}"
            );
        }
    };

    let firewall = async {
        if let Err(error) = watcher.watch_firewall().await {
            tracing::debug!("cannot watch the host's firewall, so it is polled: {error}");
            loop {
                sleep(POLL).await;
                watcher.is_firewall_changed.store(true, Ordering::Relaxed);
            }
        }
    };

    tokio::join!(biased; routes, firewall, watcher.inspect_host(), watcher.check_flows());
}

impl Watcher {
    async fn watch_routes(&self) -> Result<(), NetlinkError> {
        let nat = self.nat.clone();
        let mut changes = netlink::path_changes(move |interface| nat.uplinks().contains(&interface))?;
        while changes.next().await.is_some() {
            self.nat.end_datagrams();
            self.needs_inspection.notify_one();
        }
        Ok(())
    }

    async fn watch_firewall(&self) -> io::Result<()> {
        let changes = RuleChanges::open()?;
        loop {
            changes.next().await?;
            self.nat.end_datagrams();
            self.is_firewall_changed.store(true, Ordering::Relaxed);
            self.needs_inspection.notify_one();
        }
    }

    /// Keeps the kernel NAT's [policy](Nat::policy) in sync with the host's configuration.
    async fn inspect_host(&self) {
        let mut checked_epoch = None;
        loop {
            let began = Instant::now();
            let is_firewall_changed = self.is_firewall_changed.swap(false, Ordering::Relaxed);
            let inspect = move |fabric: &Fabric| fabric.inspect_host(is_firewall_changed);
            self.daemon.blocking(move |daemon| daemon.fabrics.ebpf.iter().for_each(inspect)).await;
            let epoch = Some(self.nat.epoch());
            if std::mem::replace(&mut checked_epoch, epoch) != epoch && self.nat.is_open() {
                self.needs_check.notify_one();
            }
            sleep(began.elapsed().min(POLL)).await;
            let _ = timeout(POLL, self.needs_inspection.notified()).await;
        }
    }

    async fn check_flows(&self) {
        loop {
            self.needs_check.notified().await;
            if let Err(error) = self.daemon.blocking(|daemon| daemon.dataplane.check_flows()).await {
                tracing::warn!(%error, "cannot check the open connections after a route or firewall change");
            }
            sleep(CHECK_PAUSE).await;
        }
    }
}
