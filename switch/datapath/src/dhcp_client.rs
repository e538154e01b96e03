//! A DHCP client (RFC 2131 section 4.4) that acts on behalf of a container's interface.
//!
//! The caller passes received frames to [`Client::receive`], and sends the frames that [`Client::poll`] returns. It calls `poll`
//! after each change and at [`Client::deadline`].
//!
//! # Differences from the RFC
//! The client cannot take an address away from a running container, and a user waits while a container starts. Therefore:
//!
//! - It asks for the previous address even after a DHCPNAK, and after the lease has expired.
//! - If a server offers another address than the one in use, the client first requests the one in use. A server that has lost its
//!   leases pings an address before offering it, and takes the container's own reply for a conflict.
//! - A server answers a renewal at the leased address, which needs a container that answers ARP requests. Without one, the client
//!   extends its lease from the INIT-REBOOT state.
//! - A network cannot change its subnet, so the client ignores the servers of other subnets.
//! - Retransmissions and ARP probes are faster.
//!
//! # Virtual machines
//! A guest runs its own DHCP client, usually with the same client ID, so either client can move the lease. This client must not move it
//! back to an address that the guest has left. It therefore sends ARP probes to the guest:
//!
//! - Before a renewal, which some servers grant even if the lease has moved. If the guest does not answer at the leased address, the
//!   client extends its lease from the INIT-REBOOT state, in which a server refuses an outdated address.
//! - Before it turns down an offer. If the guest answers at the offered address, the client requests that address.

use std::net::{IpAddr, Ipv4Addr};
use std::time::{Duration, Instant};

use ipnet::IpNet;
use vswitch_proto::id::MacAddr;

use crate::frame::dhcp::{DECLINE, DISCOVER, RELEASE, REQUEST};
use packets::Request;
pub use packets::{Lease, Received, Reply, probe, probed_guest};

mod packets;
#[cfg(test)]
mod tests;

/// Number of ARP probes for an address.
pub const PROBES: u32 = 3;
/// Time to wait for the reply to one probe. RFC 5227 waits for seconds, which would delay the start of every container.
pub const PROBE_TIMEOUT: Duration = Duration::from_millis(100);
/// Time to wait for a guest's reply to one probe. A busy guest is slow, and no user waits for the result.
const GUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// Time to wait for a server to confirm an address. A server that does not know the client stays silent.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);
/// Number of times that an offered address is requested.
const REQUESTS: u32 = 4;
/// Time without a reply after which the server counts as silent.
const SILENCE: Duration = Duration::from_secs(10);

/// The interface on whose behalf a client acts. The caller keeps it up to date.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Interface {
    pub host_name: String,
    /// The subnet in which the interface needs an address, or `None` if any will do.
    pub subnet: Option<IpNet>,
    /// The address of the interface, if it is up.
    pub address: Option<Ipv4Addr>,
    /// Whether the client would miss unicast replies.
    pub needs_broadcast: bool,
    /// The source address of the probes for the guest, if the interface belongs to a virtual machine.
    pub guest_prober: Option<MacAddr>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum State {
    /// INIT-REBOOT: asks any server to confirm an address.
    Rebooting(Ipv4Addr),
    Selecting,
    /// Checks whether a guest has moved to the offered address.
    CheckingOffer(Lease),
    Requesting {
        server: Ipv4Addr,
        address: Ipv4Addr,
    },
    /// Checks that no other machine has the granted address.
    Probing(Lease),
    Bound(Lease),
    /// Checks whether a guest still uses the leased address.
    CheckingLease(Lease),
    /// RENEWING until T2, and then REBINDING.
    Renewing(Lease),
}

#[derive(Debug)]
pub struct Client {
    mac: MacAddr,
    interface: Interface,
    state: State,
    /// The address that the client last had.
    previous: Option<Ipv4Addr>,
    transaction: u32,
    /// Start of the current exchange.
    began: Instant,
    leased_at: Instant,
    deadline: Instant,
    /// Number of messages sent in the current state.
    sent: u32,
    /// Number of exchanges that have failed since the last lease.
    failures: u32,
    /// Whether the address in use was requested although the server had offered another one.
    has_insisted: bool,
    /// Time of the first message that no server has answered.
    unanswered_since: Option<Instant>,
    outbox: Vec<Vec<u8>>,
}

/// Returns the pause after the `count`th attempt: 2, 4, 8 and then 16 seconds.
fn backoff(count: u32) -> Duration {
    Duration::from_secs(1 << count.clamp(1, 4))
}

impl Client {
    /// Creates a client that asks for the address `previous`, or for any address. `seed` must be random.
    pub fn new(mac: MacAddr, previous: Option<Ipv4Addr>, seed: u32, now: Instant) -> Client {
        Client {
            mac,
            interface: Interface::default(),
            state: previous.map_or(State::Selecting, State::Rebooting),
            previous,
            transaction: seed,
            began: now,
            leased_at: now,
            deadline: now,
            sent: 0,
            failures: 0,
            has_insisted: false,
            unanswered_since: None,
            outbox: Vec::new(),
        }
    }

    pub fn mac(&self) -> MacAddr {
        self.mac
    }

    /// Returns the lease, unless the client is asking for a new one or for a confirmation.
    pub fn lease(&self) -> Option<&Lease> {
        match &self.state {
            State::Bound(lease) | State::CheckingLease(lease) | State::Renewing(lease) => Some(lease),
            _ => None,
        }
    }

    /// Returns the address that the client has or last had.
    pub fn address(&self) -> Option<Ipv4Addr> {
        self.previous
    }

    /// Returns the granted address that the client is checking for conflicts.
    pub fn probed_address(&self) -> Option<Ipv4Addr> {
        if let State::Probing(lease) = &self.state { Some(lease.address) } else { None }
    }

    /// Returns whether the client is waiting to learn that the machine `owner` has `address`.
    pub fn awaits_claim(&self, address: Ipv4Addr, owner: MacAddr) -> bool {
        match &self.state {
            State::Probing(lease) => lease.address == address && owner != self.mac,
            State::CheckingOffer(lease) | State::CheckingLease(lease) => {
                lease.address == address && owner == self.mac
            }
            _ => false,
        }
    }

    /// Returns whether the client needs to receive frames.
    pub fn is_listening(&self) -> bool {
        !matches!(self.state, State::Bound(_))
    }

    /// Returns whether no server has responded to the current exchange, nor refused an earlier one.
    pub fn is_unanswered(&self) -> bool {
        matches!(self.state, State::Rebooting(_) | State::Selecting) && self.failures == 0
    }

    pub fn is_server_silent(&self, now: Instant) -> bool {
        self.unanswered_since.is_some_and(|since| now >= since + SILENCE)
    }

    pub fn deadline(&self) -> Instant {
        self.deadline
    }

    /// Updates the description of the interface. The server learns of a new host name as soon as there is a lease.
    pub fn set_interface(&mut self, interface: Interface, now: Instant) {
        let is_renamed = interface.host_name != self.interface.host_name;
        self.interface = interface;
        match &self.state {
            State::Bound(lease) if is_renamed => self.renew(lease.clone(), now),
            State::Requesting { .. } | State::Rebooting(_) | State::Probing(_) if is_renamed => {
                self.confirm(now);
            }
            _ => {}
        }
    }

    /// Starts a new exchange at once, because the interface may now be on another LAN (RFC 2131 section 3.7).
    pub fn confirm(&mut self, now: Instant) {
        self.begin(self.wanted().map_or(State::Selecting, State::Rebooting), now);
    }

    /// Declines the address that is being probed, because another machine has it.
    pub fn decline(&mut self, now: Instant) {
        let State::Probing(Lease { address, server, .. }) = self.state else { return };
        let requested = Some(address);
        let server = Some(server);
        let decline =
            Request { kind: DECLINE, transaction: self.transaction, requested, server, ..Request::default() };
        self.outbox.push(decline.frame(self.mac));
        self.previous.take_if(|previous| *previous == address);
        self.fail(now);
    }

    /// Returns the frame that gives the lease back, if there is a lease.
    pub fn release(self) -> Option<Vec<u8>> {
        let lease = self.lease()?;
        let current = Some(lease.address);
        let server = Some(lease.server);
        let unicast = Some(lease);
        let transaction = self.transaction.wrapping_add(1);
        Some(
            Request { kind: RELEASE, transaction, current, server, unicast, ..Request::default() }
                .frame(self.mac),
        )
    }

    /// Returns the offer in a frame, if it is meant for this client.
    pub fn offer_in<'a>(&self, received: &'a Received) -> Option<&'a Lease> {
        if let Reply::Offer(offer) = self.reply_in(received)? { Some(offer) } else { None }
    }

    fn reply_in<'a>(&self, received: &'a Received) -> Option<&'a Reply> {
        let Received::Reply { client, transaction, reply } = received else { return None };
        (*client == self.mac && *transaction == self.transaction).then_some(reply)
    }

    /// Returns whether a reply comes from a server of another subnet.
    pub fn is_foreign(&self, reply: &Reply) -> bool {
        let is_outside = |ip: IpAddr| self.interface.subnet.is_some_and(|subnet| !subnet.contains(&ip));
        let asked = match self.state {
            State::Requesting { server, .. } | State::Renewing(Lease { server, .. }) => Some(server),
            _ => None,
        };
        match reply {
            Reply::Offer(lease) | Reply::Ack(lease) => is_outside(lease.address.into()),
            Reply::Nak { server, source } => {
                is_outside(*source)
                    && server.is_none_or(|server| Some(server) != asked && is_outside(server.into()))
            }
        }
    }

    pub fn receive(&mut self, received: &Received, now: Instant) {
        if let Received::Claim { address, owner } = *received
            && self.awaits_claim(address, owner)
        {
            match self.state.clone() {
                State::CheckingOffer(Lease { server, .. }) => {
                    self.enter(State::Requesting { server, address }, now);
                }
                State::CheckingLease(lease) => self.begin(State::Renewing(lease), now),
                _ => self.decline(now),
            }
        }

        let Some(reply) = self.reply_in(received).filter(|reply| !self.is_foreign(reply)) else { return };
        self.unanswered_since = None;

        match (&self.state, reply) {
            (State::Selecting, Reply::Offer(offer)) => {
                if self.interface.guest_prober.is_some() && self.preferred_to(offer).is_some() {
                    self.enter(State::CheckingOffer(offer.clone()), now);
                } else {
                    self.answer_offer(offer, now);
                }
            }
            (State::Requesting { server, .. }, Reply::Ack(lease)) if *server == lease.server => {
                self.accept(lease, now);
            }
            (State::Requesting { server, .. }, Reply::Nak { server: from, .. })
                if from.is_none_or(|from| from == *server) =>
            {
                self.fail(now);
            }
            (State::Rebooting(address), Reply::Ack(lease)) if *address == lease.address => {
                self.accept(lease, now);
            }
            // A busy server may confirm the address after the client has begun to look for offers.
            (State::Selecting, Reply::Ack(lease)) if self.wanted() == Some(lease.address) => {
                self.accept(lease, now);
            }
            (State::Renewing(old), Reply::Ack(lease)) if old.address == lease.address => {
                self.bind(lease.clone(), now);
            }
            (State::Rebooting(_) | State::Renewing(_), Reply::Nak { .. }) => self.fail(now),
            _ => {}
        }
    }

    /// Handles the timers, and returns the Ethernet frames to send. They are for the LAN, unless they have a [`probed_guest`].
    pub fn poll(&mut self, now: Instant) -> Vec<Vec<u8>> {
        while self.deadline <= now {
            self.time_out(now);
        }
        std::mem::take(&mut self.outbox)
    }

    fn time_out(&mut self, now: Instant) {
        let request = Request { kind: REQUEST, ..Request::default() };
        let pause = backoff(self.sent + 1) + self.jitter();

        match self.state.clone() {
            State::Rebooting(address) if self.sent == 0 => {
                self.send(Request { requested: Some(address), ..request }, CONFIRM_TIMEOUT, now);
            }
            State::Rebooting(_) => self.enter(State::Selecting, now),
            State::Selecting => {
                self.send(Request { kind: DISCOVER, requested: self.wanted(), ..request }, pause, now);
            }
            State::Requesting { server, address } if self.sent < REQUESTS => {
                self.send(Request { requested: Some(address), server: Some(server), ..request }, pause, now);
            }
            State::Requesting { .. } => self.fail(now),
            State::Probing(lease) if self.sent < PROBES => {
                self.outbox.push(probe(self.mac, lease.address));
                (self.sent, self.deadline) = (self.sent + 1, now + PROBE_TIMEOUT);
            }
            State::Probing(lease) => self.bind(lease, now),
            State::CheckingOffer(lease) | State::CheckingLease(lease) if self.sent < PROBES => {
                self.probe_guest(lease.address, now);
            }
            State::CheckingOffer(offer) => self.answer_offer(&offer, now),
            State::CheckingLease(lease) => self.begin(State::Rebooting(lease.address), now),
            State::Bound(lease) => self.renew(lease, now),
            State::Renewing(lease) => {
                let rebind_at = self.leased_at + lease.rebind_after;
                let expiry = self.leased_at + lease.expires_after;
                if now >= expiry
                    || self.interface.address != Some(lease.address)
                    || self.interface.needs_broadcast
                {
                    return self.begin(State::Rebooting(lease.address), now);
                }

                let unicast = (now < rebind_at).then_some(&lease);
                let pause = pause.min(if now < rebind_at { rebind_at } else { expiry } - now);
                self.send(Request { current: Some(lease.address), unicast, ..request }, pause, now);
            }
        }
    }

    /// Returns the address in use, if the client should request it instead of the offered one.
    fn preferred_to(&self, offer: &Lease) -> Option<Ipv4Addr> {
        let used = self.interface.address?;
        let is_on_lan = offer.subnet.is_none_or(|subnet| subnet.contains(&used));
        (used != offer.address && is_on_lan && !self.has_insisted).then_some(used)
    }

    fn answer_offer(&mut self, offer: &Lease, now: Instant) {
        let preferred = self.preferred_to(offer);
        self.has_insisted |= preferred.is_some();

        let address = preferred.unwrap_or(offer.address);
        self.enter(State::Requesting { server: offer.server, address }, now);
    }

    fn renew(&mut self, lease: Lease, now: Instant) {
        if self.interface.guest_prober.is_some() && self.interface.address == Some(lease.address) {
            self.enter(State::CheckingLease(lease), now);
        } else {
            self.begin(State::Renewing(lease), now);
        }
    }

    fn probe_guest(&mut self, address: Ipv4Addr, now: Instant) {
        if let Some(prober) = self.interface.guest_prober {
            self.outbox.push(packets::guest_probe(prober, self.mac, address));
        }
        self.sent += 1;
        self.deadline = now + GUEST_TIMEOUT;
    }

    fn wanted(&self) -> Option<Ipv4Addr> {
        self.interface.address.or(self.previous)
    }

    /// Returns up to half a second, so that clients that started together do not retransmit together.
    fn jitter(&self) -> Duration {
        Duration::from_millis((self.transaction.rotate_left(self.sent) % 512).into())
    }

    fn send(&mut self, request: Request<'_>, pause: Duration, now: Instant) {
        let Interface { host_name, needs_broadcast, .. } = &self.interface;
        let transaction = self.transaction;
        let elapsed = now.saturating_duration_since(self.began);
        let request =
            Request { transaction, elapsed, host_name, needs_broadcast: *needs_broadcast, ..request };
        self.outbox.push(request.frame(self.mac));
        self.unanswered_since.get_or_insert(now);
        (self.sent, self.deadline) = (self.sent + 1, now + pause);
    }

    fn enter(&mut self, state: State, at: Instant) {
        (self.state, self.sent, self.deadline) = (state, 0, at);
    }

    /// Enters a state with a new transaction ID.
    fn begin(&mut self, state: State, at: Instant) {
        self.transaction = self.transaction.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        self.began = at;
        self.enter(state, at);
    }

    /// Starts over after a refusal or a conflict. Repeated failures are retried more and more slowly.
    fn fail(&mut self, now: Instant) {
        self.failures = self.failures.saturating_add(1);
        let pause = if self.failures <= 2 { Duration::ZERO } else { backoff(self.failures - 2) };
        self.begin(State::Selecting, now + pause);
    }

    fn accept(&mut self, lease: &Lease, now: Instant) {
        if self.interface.address == Some(lease.address) {
            // The LAN may be new, or may have missed the announcement that was sent when the container started.
            self.outbox.push(packets::arp_request(self.mac, lease.address, lease.address));
            self.bind(lease.clone(), now);
        } else {
            self.enter(State::Probing(lease.clone()), now);
        }
    }

    fn bind(&mut self, lease: Lease, now: Instant) {
        self.has_insisted &= self.interface.address != Some(lease.address);
        (self.previous, self.leased_at, self.failures) = (Some(lease.address), now, 0);
        let renew_at = now + lease.renew_after;
        self.enter(State::Bound(lease), renew_at);
    }
}
