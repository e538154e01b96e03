//! The control plane's side of encryption: a state machine that keeps associations with all peers that need them.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use ring::rand::SecureRandom;
use vswitch_proto::id::NodeId;
use vswitch_proto::key_exchange::KeyOffer;
use vswitch_proto::wire::encrypted::KeyIndex;

use super::activity::Pace;
use super::association::{Exchange, ExchangeError, Limits, Local, Role};
use super::peer::{HANDOVER_TIME, PathStatus, Peer, PeerStatus};
use super::reach::Ways;
use super::relay::{RELAYS_MAX, Relay, RelayTable, UNDESIGNATED_RELAYS_MAX};
use super::table::{KeyTable, Sender, Target};

/// Timeout for an [`Action::Call`]. If the result is still missing a second later, the keyring gives the call up by itself.
pub const CALL_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of unanswered calls.
pub(super) const CALLS_MAX: usize = 16;
/// Interval between a node's [first calls](Keyring::pace_first_calls), so that their TLS handshakes do not delay Raft.
const FIRST_CALL_INTERVAL: Duration = Duration::from_millis(50);
/// Time for which a node waits for the first call of a peer with a higher ID.
const FIRST_CALL_WAIT: Duration = Duration::from_secs(3);
/// Interval between the requests to a relay that was lost less than [`RECENT_LOSS`] ago. Other nodes may reach this one only through it.
const LOST_RELAY_INTERVAL: Duration = Duration::from_secs(5);
const RECENT_LOSS: Duration = Duration::from_secs(600);
/// Maximum time between polls. It bounds the delay in noticing byte counts and timeouts.
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(1);

/// Another node of the cluster. Any member may exchange keys with this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Member {
    pub node: NodeId,
    /// The node's tunnel endpoint in the forwarding tables.
    pub vtep: IpAddr,
    /// Whether this node may exchange encrypted frames with the member, and so calls it and keeps checking the path to it.
    pub is_wanted: bool,
    pub is_behind_nat: bool,
}

/// A task for the owner of a [`Keyring`]. Actions must be executed in order.
#[derive(Debug)]
pub enum Action {
    /// Replace the workers' table.
    Publish(KeyTable),
    /// Send this UDP payload. Use the same socket each time, so that the packets stay in order. Errors can be ignored.
    Send { to: Target, packet: Vec<u8> },
    /// Send the request to the node, which passes it to [`Keyring::answer`]. Pass the result to [`Keyring::finish_call`].
    Call { node: NodeId, request: KeyOffer },
}

/// The associations of this node with all its peers.
///
/// Call [`Keyring::poll`] after every other method that takes `&mut self`, and again at [`Keyring::next_poll`].
pub struct Keyring {
    random: Box<dyn SecureRandom + Send>,
    limits: Limits,
    local: Option<Local>,
    peers: BTreeMap<NodeId, Peer>,
    /// Whether the last published table is out of date.
    has_changed: bool,
    /// See [`Keyring::set_relays`].
    designated: Vec<NodeId>,
    /// The relays that this node can use.
    relays: Vec<Relay>,
    /// Time until which this node forwards for others, which is extended while it is not behind NAT.
    relays_until: Option<Instant>,
    /// See [`Keyring::pace_first_calls`].
    paces_first_calls: bool,
}

impl Keyring {
    /// Creates a keyring without peers. `random` is normally [`SystemRandom`](super::SystemRandom).
    pub fn new(random: impl SecureRandom + Send + 'static, limits: Limits) -> Keyring {
        Keyring {
            random: Box::new(random),
            limits,
            local: None,
            peers: BTreeMap::new(),
            has_changed: false,
            designated: Vec::new(),
            relays: Vec::new(),
            relays_until: None,
            paces_first_calls: false,
        }
    }

    /// Sets the description of this node, which is `None` outside a cluster, and the list of the other nodes. The associations with
    /// nodes that are not listed end. All associations end if this node's identity or address changes.
    pub fn configure(
        &mut self,
        now: Instant,
        local: Option<Local>,
        members: impl IntoIterator<Item = Member>,
    ) {
        let before = std::mem::replace(&mut self.local, local);
        let mut old = std::mem::take(&mut self.peers);
        self.has_changed |= before != local;
        let Some(local) = local else { return };
        let Local { underlay_mtu, is_behind_nat, .. } = local;
        if before.is_none_or(|before| Local { underlay_mtu, is_behind_nat, ..before } != local) {
            old.values_mut().for_each(|peer| peer.reset(now, underlay_mtu));
        }

        for Member { node, vtep, is_wanted, is_behind_nat } in
            members.into_iter().filter(|member| member.node != local.node)
        {
            self.has_changed |= !old.contains_key(&node);
            let mut peer = old.remove(&node).unwrap_or_else(|| Peer::new(now, vtep, local.underlay_mtu));
            if before.is_none_or(|before| before.underlay_mtu != underlay_mtu) {
                peer.path.set_interface_mtu(now, local.underlay_mtu);
            }
            self.has_changed |= (peer.vtep, peer.is_behind_nat) != (vtep, is_behind_nat);
            (peer.vtep, peer.is_wanted, peer.is_behind_nat) = (vtep, is_wanted, is_behind_nat);
            self.peers.insert(node, peer);
        }
        self.has_changed |= !old.is_empty();

        if before.is_none() && std::mem::take(&mut self.paces_first_calls) {
            self.schedule_first_calls(now, local.node);
        }
    }

    /// Announces that encryption will start on all nodes at once, because the cluster has no encrypted network yet. One end of each
    /// pair then calls first, and the calls are spread over time. Otherwise, a new keyring calls all peers at once, as a restart requires.
    pub fn pace_first_calls(&mut self) {
        self.paces_first_calls = true;
    }

    /// Lets each node call the lower IDs in descending order, so that it also answers only one call at a time.
    fn schedule_first_calls(&mut self, now: Instant, own: NodeId) {
        for (turn, (_, peer)) in (0..).zip(self.peers.range_mut(..own).rev()) {
            peer.first_call_at = now + turn * FIRST_CALL_INTERVAL;
        }
        for (turn, (_, peer)) in (0..).zip(self.peers.range_mut(own..)) {
            peer.first_call_at = now + turn * FIRST_CALL_INTERVAL + FIRST_CALL_WAIT;
        }
    }

    /// Sets the longest interval between the echo requests to a peer. With `None`, the interval depends only on the traffic. Returns
    /// whether the setting has changed.
    pub fn watch(&mut self, node: NodeId, interval: Option<Duration>) -> bool {
        let Some(peer) = self.peers.get_mut(&node) else { return false };
        std::mem::replace(&mut peer.watch_interval, interval) != interval
    }

    /// Probes the paths to a peer at once, and ends the delay after failed calls.
    pub fn retry(&mut self, now: Instant, node: NodeId) {
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.reach.check(now);
            peer.allow_call(now);
        }
    }

    /// Returns the status of the path to a peer as of the last poll.
    pub fn path(&self, now: Instant, node: NodeId) -> PathStatus {
        self.peers.get(&node).map_or(PathStatus::Unknown, |peer| peer.path_status(now))
    }

    /// Returns the time of a peer's latest echo reply.
    pub fn answered_at(&self, node: NodeId) -> Option<Instant> {
        self.peers.get(&node)?.reach.answered_at
    }

    /// Sets the address that replaces the one in the key offers of `node`, which may not know its public address. If packets must
    /// go elsewhere than before, the associations with the node end, and it is called again.
    pub fn redirect(&mut self, now: Instant, node: NodeId, address: Option<SocketAddr>) {
        let Some(peer) = self.peers.get_mut(&node) else { return };
        let before = std::mem::replace(&mut peer.redirect, address);
        let is_adopted = address.is_none() && before.is_some_and(|before| before.ip() == peer.vtep);
        if before != address && !is_adopted {
            peer.clear(now);
            self.has_changed = true;
        }
    }

    /// Ends all associations and abandons all calls, for example because a former certificate authority is dropped. The wanted
    /// peers are called again.
    pub fn drop_all(&mut self, now: Instant) {
        self.peers.values_mut().for_each(|peer| peer.clear(now));
        self.has_changed = true;
    }

    /// Answers a call from `node`, whose identity the transport must have verified. Poll before sending the answer, so that the
    /// workers have the keys when the caller's first packet arrives.
    pub fn answer(
        &mut self,
        now: Instant,
        node: NodeId,
        request: &KeyOffer,
    ) -> Result<KeyOffer, ExchangeError> {
        let local = self.local.ok_or(ExchangeError::UnknownNode)?;
        let exchange = self.begin(&local, Role::Responder)?;
        let answer = exchange.offer;
        let peer = self.peers.get_mut(&node).ok_or(ExchangeError::UnknownNode)?;
        peer.install(now, exchange.complete(now, &local, &self.limits, node, request)?);
        self.has_changed = true;
        Ok(answer)
    }

    /// Takes the result of an [`Action::Call`]: the answer, or a description of the failure. The result is ignored if the call
    /// was given up or has already finished.
    pub fn finish_call(
        &mut self,
        now: Instant,
        node: NodeId,
        request: &KeyOffer,
        result: Result<KeyOffer, String>,
    ) {
        let (Some(local), Some(peer)) = (&self.local, self.peers.get_mut(&node)) else { return };
        let Some((exchange, _)) = peer.call.take_if(|(exchange, _)| exchange.offer == *request) else {
            return;
        };
        let complete = |answer| {
            exchange.complete(now, local, &self.limits, node, &answer).map_err(|error| error.to_string())
        };
        match result.and_then(complete) {
            Ok(association) => {
                peer.install(now, association);
                self.has_changed = true;
            }
            Err(reason) => peer.fail_call(now, reason),
        }
    }

    /// Starts a check of the path to each selected peer. The results appear in [`Keyring::status`].
    pub fn check_paths(&mut self, now: Instant, is_selected: impl Fn(NodeId) -> bool) {
        self.peers
            .iter_mut()
            .filter(|(node, _)| is_selected(**node))
            .for_each(|(_, peer)| peer.check_path(now));
    }

    /// Runs the timers and returns the actions that are due.
    #[must_use]
    pub fn poll(&mut self, now: Instant) -> Vec<Action> {
        let mut actions = Vec::new();
        let Some(local) = self.local else {
            return std::mem::take(&mut self.has_changed)
                .then(|| Action::Publish(self.table()))
                .into_iter()
                .collect();
        };

        self.poll_peers(now, &local, |to, packet| actions.push(Action::Send { to, packet }));
        if std::mem::take(&mut self.has_changed) {
            // The table comes first, so that the workers can decrypt the replies to the packets.
            actions.insert(0, Action::Publish(self.table()));
        }

        let mut due: Vec<NodeId> =
            self.calls_due().filter(|(_, due)| now >= *due).map(|(node, _)| node).collect();
        // Unreachable nodes must not keep the others waiting.
        due.sort_by_key(|node| (self.peers[node].failed_calls, !self.peers[node].is_needed()));
        due.truncate(self.free_calls());

        for node in due {
            let exchange = self.begin(&local, Role::Caller);
            let peer = self.peers.get_mut(&node).expect("only peers are called");
            match exchange {
                Ok(exchange) => {
                    actions.push(Action::Call { node, request: exchange.offer });
                    peer.call = Some((exchange, now + CALL_TIMEOUT + POLL_INTERVAL_MAX));
                }
                Err(error) => peer.fail_call(now, error.to_string()),
            }
        }
        actions
    }

    /// Returns the time of the next poll, which is at most one second after `now`.
    pub fn next_poll(&self, now: Instant) -> Instant {
        let can_call = self.free_calls() > 0;
        let calls = self.calls_due().filter(|_| can_call).map(|(_, due)| due);
        let echoes = self.peers.values().filter_map(|peer| peer.echo_due(now));
        calls.chain(echoes).fold(now + POLL_INTERVAL_MAX, Instant::min)
    }

    /// Returns the status of each wanted peer as of the last poll, ordered by node ID.
    pub fn status(&self, now: Instant) -> Vec<PeerStatus> {
        let wanted = self.peers.iter().filter(|(_, peer)| peer.is_wanted);
        wanted.map(|(node, peer)| peer.status(now, *node)).collect()
    }

    /// Returns whether this node was exchanging frames with a peer as of the last poll.
    pub fn has_traffic(&self, node: NodeId) -> bool {
        self.peers.get(&node).is_some_and(Peer::has_traffic)
    }

    fn poll_peers(&mut self, now: Instant, local: &Local, mut send: impl FnMut(Target, Vec<u8>)) {
        let is_behind_nat = local.is_behind_nat;
        if !is_behind_nat {
            self.relays_until = Some(now + HANDOVER_TIME);
        }
        self.has_changed |= self.relays_until.take_if(|until| now >= *until).is_some();

        self.choose_relays(now, is_behind_nat);
        let designated = &self.designated;
        let uses_spares = self.relays.iter().any(|relay| !is_relay(designated, &relay.node, false));

        // The fault may be on the way to the relays. For example, they must learn a new address before they forward anything.
        let mut others =
            self.peers.iter().filter(|(node, peer)| !is_relay(designated, node, peer.is_behind_nat));
        let needs_relays = is_behind_nat && others.any(|(_, peer)| peer.is_stalled());
        let silent = self.peers.values().filter(|peer| peer.reach.silent_since.is_some());
        let relay_interval = silent.filter_map(|peer| peer.watch_interval).min();

        for (node, peer) in &mut self.peers {
            let is_designated = is_relay(designated, node, peer.is_behind_nat);
            let is_peer_relay = is_designated || self.relays.iter().any(|relay| relay.node == *node);
            let is_sparse = (is_behind_nat || peer.is_behind_nat)
                && !is_designated
                && !is_relay(designated, &local.node, is_behind_nat);
            let pace_min = if is_peer_relay && needs_relays {
                Pace::Unanswered
            } else if is_sparse && !uses_spares && peer.may_rest(now) {
                // The peer need not keep a path to a spare relay open.
                Pace::Dormant
            } else {
                Pace::Idle
            };

            let mut interval_max = peer.watch_interval.unwrap_or(Duration::MAX);
            if is_designated && let Some(silent_since) = peer.reach.silent_since {
                interval_max = interval_max.min(relay_interval.unwrap_or(Duration::MAX));
                if now < silent_since + RECENT_LOSS {
                    interval_max = interval_max.min(LOST_RELAY_INTERVAL);
                }
            }
            peer.reach.interval_max = interval_max;

            let ways = Ways {
                peer: *node,
                is_peer_behind_nat: peer.is_behind_nat,
                is_behind_nat,
                is_sparse,
                is_peer_relay,
                relays: &self.relays,
            };
            self.has_changed |= peer.poll(now, ways, pace_min, &mut send);
        }
    }

    /// Chooses the designated relays that answer directly. If none does, other nodes that are not behind NAT serve as *spare relays*.
    fn choose_relays(&mut self, now: Instant, is_behind_nat: bool) {
        let ordinary = self.peers.iter().filter(|(_, peer)| !peer.is_behind_nat);
        let answering = ordinary.filter_map(|(node, peer)| peer.as_relay(*node));

        let mut relays: Vec<Relay> = answering
            .clone()
            .filter(|relay| self.designated.contains(&relay.node))
            .take(RELAYS_MAX)
            .collect();
        if relays.is_empty() {
            relays.extend(answering.take(UNDESIGNATED_RELAYS_MAX));
        }

        if relays.iter().any(|relay| !self.relays.contains(relay)) {
            // Calls across NAT may need a relay too.
            let failed = self
                .peers
                .values_mut()
                .filter(|peer| (is_behind_nat || peer.is_behind_nat) && peer.failed_calls > 0);
            failed.for_each(|peer| peer.allow_call(now));
        }
        self.relays = relays;
    }

    fn calls_due(&self) -> impl Iterator<Item = (NodeId, Instant)> {
        self.peers.iter().filter_map(|(&node, peer)| {
            Some((node, peer.call_due(&self.limits, self.local.as_ref()?, node)?))
        })
    }

    fn free_calls(&self) -> usize {
        CALLS_MAX - self.peers.values().filter(|peer| peer.call.is_some()).count()
    }

    /// Begins a key exchange with a new private key and an unused key index.
    fn begin(&self, local: &Local, role: Role) -> Result<Exchange, ExchangeError> {
        let mut bytes = [0; 4];
        self.random.fill(&mut bytes).map_err(|_| ExchangeError::NoRandomness)?;
        let mut index = KeyIndex(u32::from_be_bytes(bytes));
        while self.peers.values().any(|peer| peer.uses(index)) {
            index.0 = index.0.wrapping_add(1);
        }
        Exchange::begin(local, role, index, &*self.random)
    }

    /// Sets the nodes that relay between any two members.
    pub fn set_relays(&mut self, nodes: Vec<NodeId>) {
        self.designated = nodes;
    }

    fn table(&self) -> KeyTable {
        let mut table = KeyTable::new(self.local.map(|local| local.node));
        let is_behind_nat = self.local.is_some_and(|local| local.is_behind_nat);

        for (&node, peer) in &self.peers {
            let sender = Sender { node, vtep: peer.vtep, crosses_nat: is_behind_nat || peer.is_behind_nat };
            let target = peer.reach.target().filter(|target| target.crosses_nat || sender.crosses_nat);
            let associations = peer.associations().cloned().collect();
            table.insert(
                sender,
                associations,
                peer.path.reduced_mtu(),
                target,
                Arc::clone(&peer.activity.sent),
            );
        }

        if self.relays_until.is_some() {
            table.relayed = self.relay_table();
        }
        table
    }

    /// Returns the members between which this node forwards. Any of them may choose this node as a spare relay.
    fn relay_table(&self) -> RelayTable {
        let direct = self.peers.iter().filter_map(|(node, peer)| {
            Some((*node, peer, peer.reach.target().filter(|target| target.relayed_to.is_none())?))
        });

        // Relayed packets have no hop limit, so they would loop if a member could offer the address of a relay as its own.
        let at_own_vtep = direct.clone().filter(|(_, peer, target)| target.address.ip() == peer.vtep);
        let mut owners: BTreeMap<_, _> =
            at_own_vtep.map(|(node, _, target)| (target.address, node)).collect();
        owners.extend(self.local.map(|local| (local.address, local.node)));

        let mut table = RelayTable::default();
        for (node, peer, target) in direct {
            if owners.get(&target.address).is_some_and(|owner| *owner != node) {
                continue;
            }

            table.insert(node, target);
            if let Some(source) = peer.source.filter(|_| !peer.is_behind_nat) {
                table.add_source(node, source);
            }
        }
        table
    }

    #[cfg(test)]
    pub(super) fn associations(&self, node: NodeId) -> usize {
        self.peers.get(&node).map_or(0, |peer| peer.associations().count())
    }
}

fn is_relay(designated: &[NodeId], node: &NodeId, is_behind_nat: bool) -> bool {
    !is_behind_nat && designated.contains(node)
}

impl fmt::Debug for Keyring {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Keyring")
            .field("local", &self.local)
            .field("peers", &self.peers)
            .finish_non_exhaustive()
    }
}
