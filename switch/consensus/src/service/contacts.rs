//! The ways to other nodes that only this node knows, which it stores in the file `contacts`.
//!
//! *Seeds* are the names and addresses with which this node joined, and those in `--cluster-store`. They are resolved again whenever
//! a node does not answer. *Alternate addresses* are those at which nodes answered instead of the addresses that they advertise.
//! Both are only hints: a peer still has to authenticate with its certificate.
#![forbid(unsafe_code)]

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use vswitch_proto::address::HostPort;
use vswitch_proto::api::ClusterJoin;
use vswitch_proto::id::{ClusterId, NodeId};

use super::ClusterHandle;
use super::member::Member;
use crate::side_file::{Codec, Retry, SideFile, list};
use crate::transport::Transport;
use crate::transport::wire::{Joined, Request, Response};

pub(super) const CONTACTS: SideFile<(ClusterId, Contacts)> =
    SideFile { entry: list::CONTACTS, codec: Codec::POSTCARD };
/// Maximum number of seeds, and of the addresses that they resolve to.
const SEEDS_MAX: usize = 16;
/// Minimum time between two lookups of the seeds.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(10);
/// Timeout for a DNS lookup. It allows for a first name server that does not respond.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(12);
const CALL_TIMEOUT: Duration = Duration::from_secs(4);

#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Contacts {
    seeds: Vec<HostPort>,
    pub(super) alternates: BTreeMap<NodeId, SocketAddr>,
}

impl Contacts {
    /// Returns the contacts of a node that the leader has admitted at `address`.
    pub(super) fn after_join(request: &ClusterJoin, joined: &Joined, address: SocketAddr) -> Contacts {
        let is_unlisted = |address: &SocketAddr| joined.nodes.iter().all(|(_, listed)| listed != address);
        let mut seeds = request.names.clone();
        if seeds.is_empty() {
            seeds.extend(request.addresses.iter().copied().filter(is_unlisted).map(HostPort::from));
        }
        seeds.truncate(SEEDS_MAX);

        let mut alternates = BTreeMap::new();
        if let Some(&(leader, listed)) = joined.nodes.first()
            && listed != address
        {
            alternates.insert(leader, address);
        }
        Contacts { seeds, alternates }
    }
}

impl ClusterHandle {
    /// Returns the nodes that this node reaches at other addresses than they advertise, with those addresses. A change is reported
    /// by [`ClusterHandle::watch`].
    pub fn alternate_addresses(&self) -> BTreeMap<NodeId, SocketAddr> {
        let transport = self.member().ok().and_then(|member| member.transport());
        transport.map(|transport| transport.book().alternates().clone()).unwrap_or_default()
    }
}

/// Keeps the contacts up to date. Runs until this node's cluster member stops.
pub(super) async fn run(
    member: Arc<Member>,
    transport: Arc<Transport<Member>>,
    mut contacts: Contacts,
    revision: watch::Sender<u64>,
) {
    let seeds = [&member.config.hints[..], &contacts.seeds].concat();

    let store = async {
        let mut retry = Retry::default();
        loop {
            tokio::select! {
                () = transport.alternates_changed.notified() => {}
                () = retry.due() => {}
            }
            let alternates = transport.book().alternates().clone();
            if alternates == contacts.alternates && !retry.is_due() {
                continue;
            }

            for (node, address) in
                alternates.iter().filter(|(node, at)| contacts.alternates.get(node) != Some(at))
            {
                tracing::info!("found node {} at {address}", node.0);
            }
            if alternates != contacts.alternates {
                contacts.alternates = alternates;
                revision.send_modify(|revision| *revision += 1);
            }

            let saved = CONTACTS.save(&member.config.dir, &(member.identity().cluster, contacts.clone()));
            retry.note("the addresses of other nodes", saved);
        }
    };

    let search = async {
        loop {
            let found = resolve(&seeds).await;
            transport.book().set_seeds(found);
            sleep(LOOKUP_INTERVAL).await;
            transport.dial_failed.notified().await;

            // Behind NAT, a node needs every relay, and the leader may know an alternate address.
            if member.config.mobility().is_behind_nat
                && let Some(Response::NodeAddresses(known)) =
                    member.ask_leader(Request::NodeAddresses, CALL_TIMEOUT).await
            {
                transport.book().report(known);
            }
        }
    };

    tokio::join!(store, search);
}

async fn resolve(seeds: &[HostPort]) -> Vec<SocketAddr> {
    let mut found = Vec::new();
    for seed in seeds {
        match timeout(LOOKUP_TIMEOUT, tokio::net::lookup_host((seed.host.as_str(), seed.port))).await {
            Ok(Ok(addresses)) => found.extend(addresses),
            _ => tracing::debug!("cannot find the address of {seed}"),
        }
    }
    found.truncate(SEEDS_MAX);
    found
}
