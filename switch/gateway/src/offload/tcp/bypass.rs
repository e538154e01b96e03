//! Decides whether the packets of a kernel NAT connection may currently bypass the host's network stack.
//!
//! While offloading is suspended, a connection keeps its addresses. The worker sends the container's packets through a raw
//! socket, and receives the remote peer's packets through the reservation socket ([`super::slow_path`]). Every packet then goes
//! through the host's firewall and routing, so the connection stalls, resumes or is reset just like a connection of the host
//! itself.
//!
//! A connection is offloaded only while both of these conditions hold:
//!
//! 1. The host and the connection's route are plain ([`KernelNat::obstacle`]).
//! 2. The firewall accepts the connection's packets. Either the ruleset cannot drop established connections at all, or it has
//!    accepted one packet in each direction since it last changed. The handshake provides these packets for a new connection, and
//!    a keepalive probe provides them for an idle connection.

use std::io::ErrorKind;
use std::time::{Duration, Instant};

use vswitch_datapath::frame::headers::PROTOCOL_TCP;
use vswitch_fastpath::nat::Connection;
use vswitch_fastpath::nat::policy::Assessment;
use vswitch_proto::api::SocketReason;

use super::State;
use crate::lost_addresses::ADDRESS_AWAITED_FOR;
use crate::offload::KernelNat;
use crate::offload::tcp::OffloadedConnection;
use crate::{After, Context, Io};

/// Minimum interval between updates of a conntrack entry. Most connections close before the first update.
const TRACK_EVERY: Duration = Duration::from_secs(1);

/// Timeout of the conntrack entry.
const TRACKED_FOR: Duration = Duration::from_secs(120);

/// Number of keepalive probes sent on a connection after a firewall change or a restart.
const PROBES: u8 = 3;
/// Interval between keepalive probes. Linux answers at most two probes per second.
const PROBE_PAUSE: Duration = Duration::from_millis(600);

#[derive(Debug, Clone, Copy)]
pub(crate) enum Direction {
    Outbound,
    Inbound,
}

/// The state of a connection's conntrack entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Entry {
    /// The worker has not updated the entry. Conntrack has seen only the packets that went through the host's network stack.
    Untouched,
    /// A previous daemon process maintained the entry, which may have expired since.
    Inherited,
    UpdatedAt(Instant),
    /// The entry was deleted, or the firewall started tracking after the connection opened. The firewall treats the next packet
    /// as a new connection.
    Missing,
    /// The host's NAT has assigned the connection's addresses to another connection.
    Taken,
}

#[derive(Debug)]
pub(crate) struct Bypass {
    /// Whether the connection is currently marked as offloaded in the kernel.
    is_offloaded: bool,
    /// Why the host's configuration or the connection's route prevents offloading.
    obstacle: Option<SocketReason>,
    /// The version number (*generation*) of the host's firewall rules against which the connection was last checked.
    firewall_generation: Option<u64>,
    /// For each [`Direction`], whether the firewall has yet to accept a packet.
    is_unverified: [bool; 2],
    /// The version (*generation*) of the firewall rules that an inbound packet must have passed to show that the firewall accepts
    /// the connection. Packets count only once the worker has emptied its packet queue under that version, because queued packets
    /// may have passed older rules.
    counts_from_generation: u64,
    /// Whether the peer has been silent since a restart during which the connection was not offloaded. The host resets a peer that
    /// sends at such a time, and a container that only waits for data learns of that only through a probe.
    may_be_lost: bool,
    probes_left: u8,
    probed_at: Option<Instant>,
    entry: Entry,
    address_missing_since: Option<Instant>,
}

impl Bypass {
    /// Returns the initial state for a connection that was inherited from a previous daemon process and has not been checked yet.
    pub fn inherited(is_offloaded: bool) -> Bypass {
        Bypass {
            is_offloaded,
            obstacle: None,
            firewall_generation: None,
            is_unverified: [!is_offloaded; 2],
            counts_from_generation: 0,
            may_be_lost: !is_offloaded,
            probes_left: 0,
            probed_at: None,
            // If the connection was not offloaded, its entry may have been deleted to ban the peer, and must not be recreated.
            entry: if is_offloaded { Entry::Inherited } else { Entry::Untouched },
            address_missing_since: None,
        }
    }

    /// Returns why the connection is not offloaded, or `None` if it is.
    pub fn reason(&self) -> Option<SocketReason> {
        self.obstacle.or(self.is_unverified.contains(&true).then_some(SocketReason::Blocked))
    }

    /// Whether the worker is waiting for an ACK from the container, which it will send to the remote peer as a keepalive probe.
    /// The worker cannot build the probe itself, because only the container knows the flow label and timestamps that the peer
    /// expects.
    pub fn is_probing(&self) -> bool {
        self.probed_at.is_some() && self.is_unverified.contains(&true)
    }

    /// Returns the time of the next probe, if there will be one.
    pub fn next_probe_at(&self) -> Option<Instant> {
        self.probed_at.filter(|_| self.probes_left > 0 && self.is_probing()).map(|at| at + PROBE_PAUSE)
    }

    fn verify_again(&mut self, generation: u64, probes: u8) {
        (self.is_unverified, self.counts_from_generation) = ([true; 2], generation);
        (self.probes_left, self.probed_at) = (probes, None);
    }
}

impl OffloadedConnection {
    /// Initializes the offload state for a handshake. Call this before the SYN is forwarded.
    pub fn begin_handshake(&mut self, kernel: &mut KernelNat) {
        let remote = self.translation.connection().remote;
        let policy = kernel.policy();
        let assessment = policy.for_tcp(remote);
        self.bypass = Bypass {
            obstacle: assessment.obstacle.as_ref().map(|obstacle| obstacle.reason),
            firewall_generation: Some(policy.firewall_generation),
            is_unverified: [assessment.may_drop; 2],
            may_be_lost: false,
            entry: Entry::Untouched,
            ..Bypass::inherited(self.bypass.is_offloaded)
        };
        self.apply_bypass();
    }

    /// Checks the connection against the host's current routes and firewall. The connection is closed only if neither the eBPF
    /// programs nor the worker can forward its packets.
    pub fn check_host(&mut self, io: &mut Io, kernel: &mut KernelNat, cx: &Context<'_>) -> After {
        let Connection { remote, uplink, .. } = *self.translation.connection();
        let last_obstacle = self.bypass.obstacle;
        if self.follow_route(kernel, cx) == After::End {
            return After::End;
        }

        let policy = kernel.policy();
        let generation = policy.firewall_generation;
        let may_drop = policy.for_tcp(remote).may_drop;
        // The last obstacle, such as a missing route, may have stopped the earlier probes.
        let needs_new_probes = self.bypass.may_be_lost && self.bypass.obstacle != last_obstacle;
        // A new interface also counts as a change, because firewall rules can match on the interface.
        let is_changed = self.bypass.firewall_generation.replace(generation) != Some(generation)
            || self.translation.connection().uplink != uplink
            || needs_new_probes;

        let is_due = match self.bypass.entry {
            Entry::UpdatedAt(at) => cx.now >= at + TRACK_EVERY,
            _ => cx.now >= self.opened_at + TRACK_EVERY,
        };
        if is_changed || is_due || self.bypass.obstacle.is_some() {
            self.update_entry(kernel, cx.now);
        }

        match self.bypass.entry {
            Entry::Taken => return After::End,
            Entry::Missing if is_changed => self.verify_as_new(generation),
            _ if is_changed && (may_drop || self.bypass.may_be_lost) => {
                self.bypass.verify_again(generation, PROBES);
            }
            _ if is_changed => self.bypass.is_unverified = [false; 2],
            _ => {}
        }

        self.apply_bypass();
        self.probe(io, cx);
        After::Keep
    }

    /// Looks up the connection's route, and records whether the eBPF programs can use it.
    fn follow_route(&mut self, kernel: &mut KernelNat, cx: &Context<'_>) -> After {
        let Connection { host, remote, uplink, mtu, .. } = *self.translation.connection();
        if !cx.tables.outside.is_host(host.ip()) {
            self.bypass.obstacle = Some(SocketReason::Route);
            let since = *self.bypass.address_missing_since.get_or_insert(cx.now);
            let is_replaced = cx.now >= since + ADDRESS_AWAITED_FOR && kernel.reaches(remote, cx.now);
            return if is_replaced { After::End } else { After::Keep };
        }
        self.bypass.address_missing_since = None;

        let route = kernel.find_route(PROTOCOL_TCP, [host, remote], cx.now);
        self.bypass.obstacle = match route.map(|route| (route, kernel.obstacle(PROTOCOL_TCP, remote, route)))
        {
            // The kernel ignores the ports of a raw socket's packets when it applies routing rules and IPsec policies.
            Err(SocketReason::PortRule) | Ok((_, Some(SocketReason::Ipsec))) => return After::End,
            Err(SocketReason::NotReady) => self.bypass.obstacle,
            Err(reason) => Some(reason),
            // After a daemon restart, the previous eBPF program keeps working until it is replaced.
            Ok((route, Some(SocketReason::NotReady))) if route.uplink == uplink => self.bypass.obstacle,
            Ok((_, obstacle)) => obstacle,
        };

        if let Ok(route) = route {
            if self.bypass.obstacle.is_some() {
                self.apply_bypass();
            }
            // A cached route must not raise the MTU before the MSS has been clamped to it.
            let mtu = if self.is_opening { route.mtu.min(mtu) } else { route.mtu };
            // After an error, the next check tries again.
            let _ = self.translation.set_route(route.uplink, mtu);
        }

        After::Keep
    }

    /// Updates the conntrack entry before a packet goes through the host's network stack. Conntrack has missed the offloaded
    /// packets and might otherwise reject this one.
    pub fn require_entry(&mut self, kernel: &mut KernelNat, now: Instant) {
        if matches!(self.bypass.entry, Entry::Untouched | Entry::Inherited) {
            self.update_entry(kernel, now);
        }
    }

    /// Updates the connection's conntrack entry to the established state. Conntrack does not see offloaded packets, so it cannot
    /// keep the entry up to date itself.
    fn update_entry(&mut self, kernel: &mut KernelNat, now: Instant) {
        let connection = *self.translation.connection();
        let Connection { host, remote, .. } = connection;
        let policy = kernel.policy();
        let Assessment { is_stateful, has_nat, has_legacy_table, .. } = *policy.for_tcp(remote);
        let generation = policy.firewall_generation;

        // A retransmitted SYN must not count as established.
        if self.translation.sent().is_ok_and(|[_, remote]| remote.packets == 0) {
            return;
        }

        let tracking = if is_stateful { Some(&mut kernel.tracking) } else { kernel.tracking(now) };
        let Some(tracking) = tracking else { return };
        // With a stateful firewall, creating a conntrack entry would bypass the rules for new connections, so only an inherited
        // entry is recreated. Otherwise, an entry is needed only if the host has NAT rules. A legacy table may be stateful too.
        let may_create =
            if is_stateful { self.bypass.entry == Entry::Inherited } else { has_nat && !has_legacy_table };
        let updated = tracking.establish(client_and_server(&connection), TRACKED_FOR, may_create);

        self.bypass.entry = match updated.map_err(|error| error.kind()) {
            Ok(()) => Entry::UpdatedAt(now),
            Err(ErrorKind::AlreadyExists) => Entry::Taken,
            Err(ErrorKind::NotFound) if tracking.is_translated(PROTOCOL_TCP, [host, remote]) => Entry::Taken,
            Err(ErrorKind::NotFound) if !is_stateful => Entry::Untouched,
            Err(ErrorKind::NotFound) => {
                if self.bypass.entry != Entry::Missing {
                    self.verify_as_new(generation);
                }
                Entry::Missing
            }
            Err(_) => self.bypass.entry,
        };
    }

    /// Requires the connection to pass the firewall again as a new connection, because its conntrack entry is missing. Inbound
    /// connections get no keepalive probe, because the firewall would treat the probe as an outbound connection to the client.
    fn verify_as_new(&mut self, generation: u64) {
        let probes = if self.is_published() { 0 } else { PROBES };
        self.bypass.verify_again(generation, probes);
    }

    /// Deletes the conntrack entry of a closed connection. Otherwise the next connection with the same addresses would count as
    /// established. Returns true if an entry was deleted and the firewall is stateful.
    pub fn delete_entry(&mut self, kernel: &mut KernelNat) -> bool {
        if !matches!(self.bypass.entry, Entry::UpdatedAt(_)) {
            return false;
        }
        self.bypass.entry = Entry::Untouched;
        let connection = self.translation.connection();
        // After an error, the entry expires by itself.
        let is_deleted = kernel.tracking.delete(client_and_server(connection)).is_ok();
        is_deleted && kernel.policy().for_tcp(connection.remote).is_stateful
    }

    /// Prompts the container for an ACK if a keepalive probe is due. See [`Bypass::is_probing`].
    fn probe(&mut self, io: &mut Io, cx: &Context<'_>) {
        // A probe would recreate the conntrack entry of a banned client, and the worker cannot read the rules of iptables-legacy.
        let may_lift_ban = self.is_published() && !matches!(self.bypass.entry, Entry::UpdatedAt(_));
        let bypass = &mut self.bypass;
        let may_probe_despite_obstacle =
            bypass.may_be_lost && !may_lift_ban && bypass.address_missing_since.is_none();

        let is_due = bypass.probed_at.is_none_or(|at| cx.now >= at + PROBE_PAUSE);
        if is_due
            && bypass.probes_left > 0
            && (may_probe_despite_obstacle || bypass.reason() == Some(SocketReason::Blocked))
            && State::of(&self.sent) != State::Connecting
        {
            (bypass.probes_left, bypass.probed_at) = (bypass.probes_left - 1, Some(cx.now));
            self.send_keepalive(&self.sent, io, cx);
        }
    }

    /// Records that the host's firewall accepted one of the connection's packets, other than the initial SYN. Offloads the
    /// connection if nothing else prevents that.
    pub fn record_passed(&mut self, direction: Direction, kernel: &mut KernelNat, now: Instant) {
        let is_inbound = matches!(direction, Direction::Inbound);
        self.bypass.may_be_lost &= !is_inbound;

        let may_be_outdated = is_inbound && kernel.drained_generation < self.bypass.counts_from_generation;
        if may_be_outdated || !std::mem::take(&mut self.bypass.is_unverified[direction as usize]) {
            return;
        }
        if self.bypass.reason().is_none() && !matches!(self.bypass.entry, Entry::UpdatedAt(_)) {
            self.update_entry(kernel, now);
        }
        self.apply_bypass();
    }

    fn apply_bypass(&mut self) {
        let is_offloaded = self.bypass.reason().is_none();
        if is_offloaded != self.bypass.is_offloaded && self.translation.set_offloaded(is_offloaded).is_ok() {
            self.bypass.is_offloaded = is_offloaded;
        }
    }
}

/// Returns the external addresses of a connection: first the client's, then the server's.
fn client_and_server(connection: &Connection) -> [std::net::SocketAddr; 2] {
    let Connection { host, remote, is_published, .. } = *connection;
    if is_published { [remote, host] } else { [host, remote] }
}
