//! Chooses which of the node's unused addresses a request gets. The rules apply in this order:
//!
//! 1. The request must be valid, and any IPv6 address that it names must belong to this node ([`Choice::new`]).
//! 2. Each [available](Book::available) address becomes a [`Candidate`], with a [rank](Choice::rank) and a
//!    [MAC address](Choice::mac).
//! 3. Candidates that the request may not get are dropped ([`Choice::is_eligible`]).
//! 4. The best rank wins. Within a rank, [`Choice::preference`] decides, and then the order of the available addresses.
//! 5. If step 1 fails or no candidate is left, a request of Docker without a quorum has a [last resort](choose_last_resort).
//!
//! The [parent module](super) defines the terms *lease*, *spare*, *fixed* and *borrow*.

use std::collections::BTreeSet;
use std::net::Ipv6Addr;

use ipnet::IpNet;
use vswitch_proto::command::{Addresses, Reserve};
use vswitch_proto::id::{EndpointId, MacAddr, Name, NetworkId};

use super::book::{Address, Book};
use crate::docker::Preference;
use crate::memory::RetainedAddresses;
use crate::{Network, State, View};

/// The source of a request for addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Requester<'a> {
    /// Docker, which says at most the name of the container that the addresses are for.
    Docker { name: Option<&'a Name> },
    /// Any other runtime. Its request identifies the container.
    KnownContainer,
}

impl<'a> Requester<'a> {
    fn is_docker(self) -> bool {
        matches!(self, Requester::Docker { .. })
    }

    fn docker_name(self) -> Option<&'a Name> {
        match self {
            Requester::Docker { name } => name,
            Requester::KnownContainer => None,
        }
    }
}

/// Whether the cluster can grant a new address if none of the node's own addresses suits a request.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Quorum {
    Present,
    Lost,
}

/// Suitability of an address for a container, best first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    /// A Docker container with the same name had it. The number counts the addresses that the name has had since.
    Named(usize),
    /// The container asks for it, or probably had it before.
    Own,
    /// Another container had it, and does not expect to get it back.
    Idle,
    /// No container has had it.
    Unused,
    /// A stopped container expects to get it back.
    OfAnother,
}

/// An available address, as one request would get it.
struct Candidate<'a> {
    source: Address<'a>,
    /// The addresses that the container would get.
    addresses: Addresses,
    /// Whether the MAC address in `addresses` replaces the one that came with the IP addresses.
    has_new_mac: bool,
    /// Whether a Docker container with the same name had these addresses, with `--ip6` but no `--ip`, in a range that
    /// allows [`random_ipv6`].
    had_fixed_ipv6: bool,
    rank: Rank,
}

/// A request, and the facts that are the same for all its candidates.
struct Choice<'a> {
    book: &'a Book,
    view: View<'a>,
    request: &'a Reserve,
    requester: Requester<'a>,
    quorum: Quorum,
    network: &'a Network,
    /// The addresses that this daemon has seen with the name of the Docker container, with the latest first.
    named: Vec<EndpointId>,
    /// The addresses that the Docker container must leave to containers with other names.
    expected_by_others: BTreeSet<&'a EndpointId>,
    /// Whether nodes keep the addresses of stopped containers in this network, as idle addresses.
    keeps_addresses: bool,
    /// The addresses that stopped containers expect to get back.
    retained: RetainedAddresses,
    /// Whether the requested MAC address is free, although the cluster still records it.
    is_mac_released: bool,
}

/// Chooses the best of the node's unused addresses for a request. The caller must hold it.
///
/// Returns `None` if the request is invalid or no address suits it. With a quorum, the caller then asks the cluster, which grants a
/// new address or gives the reason why it cannot.
pub(super) fn choose(
    book: &mut Book,
    view: View<'_>,
    request: &Reserve,
    requester: Requester<'_>,
    quorum: Quorum,
) -> Option<(EndpointId, Addresses)> {
    // The cluster forgets a name when another container gets its address.
    let available: Vec<_> = book.available(view, &request.attachment).collect();
    book.stops.note_earlier_users(available.iter().filter_map(|own| Some((own.id, own.user?))));

    if let Some(choice) = Choice::new(book, view, request, requester, quorum)
        && let Some((id, addresses)) = choice.best()
    {
        book.note_user(id, request.container_name.clone());
        return Some((id, addresses));
    }

    if requester.is_docker() && quorum == Quorum::Lost {
        return choose_last_resort(book, view, request);
    }
    None
}

impl<'a> Choice<'a> {
    /// Returns `None` if only the cluster can answer the request.
    fn new(
        book: &'a Book,
        view: View<'a>,
        request: &'a Reserve,
        requester: Requester<'a>,
        quorum: Quorum,
    ) -> Option<Choice<'a>> {
        let wanted = &request.attachment;
        let network = view.shared.check_wanted(wanted).ok()?;
        if let Some(ip) = wanted.ipv6
            && view.shared.node_with(&network.id, ip) != Some(view.me)
        {
            return None;
        }

        let mut named = Vec::new();
        let mut expected = BTreeSet::new();
        if let Some(name) = requester.docker_name() {
            named.extend(book.stops.used_by(name));
            if quorum == Quorum::Present && !wanted.names_address() {
                expected = expected_by_others(book, view, network, name);
            }
        }

        Some(Choice {
            book,
            view,
            request,
            requester,
            quorum,
            network,
            named,
            expected_by_others: expected,
            keeps_addresses: view.shared.keeps_addresses(&network.id),
            retained: view.local.retained_in(&network.id),
            is_mac_released: quorum == Quorum::Lost && is_mac_released(view, request),
        })
    }

    fn best(&self) -> Option<(EndpointId, Addresses)> {
        let available = self.book.available(self.view, &self.request.attachment);
        let best = available
            .map(|source| self.candidate(source))
            .filter(|candidate| self.is_eligible(candidate))
            .min_by_key(|candidate| (candidate.rank, self.preference(candidate)))?;
        Some((best.source.id, best.addresses))
    }

    fn candidate(&self, source: Address<'a>) -> Candidate<'a> {
        // A request that names the IPv4 address may pair it with another IPv6 address.
        let mut addresses = self.view.shared.combine(self.view.me, source.addresses, self.request);
        let rank = self.rank(&source, addresses);

        let mac = self.mac(addresses);
        let has_new_mac = mac != addresses.mac;
        addresses.mac = mac;

        // A Docker container that had `--ip6` but no `--ip` gets its IPv4 address back, although the IPv6 address that comes with it is
        // fixed. Docker asks for the two addresses one after the other, so the node does not know yet whether the container still
        // wants that IPv6 address. Without a quorum, a random one takes its place. With a quorum, it stays in the lease, because the
        // node would lose it if the cluster applied a delayed proposal that omits it.
        let mut had_fixed_ipv6 = false;
        if matches!(rank, Rank::Named(_))
            && has_only_fixed_ipv6(self.view.local, &source.network, source.addresses)
            && let Some(random) = random_ipv6(self.network, &self.request.endpoint)
        {
            had_fixed_ipv6 = true;
            if self.quorum == Quorum::Lost {
                addresses.ipv6 = Some(random);
            }
        }

        Candidate { source, addresses, has_new_mac, had_fixed_ipv6, rank }
    }

    fn rank(&self, source: &Address<'a>, addresses: Addresses) -> Rank {
        // Only the address that the request names will be eligible.
        if self.request.attachment.names_address() {
            return Rank::Own;
        }

        let is_retained = addresses.ips().any(|ip| self.retained.has(ip));
        if !is_retained && let Some(age) = self.age_for_name(source) {
            return Rank::Named(age);
        }

        // Docker may send a new name or none, so an address that any Docker container has released may belong to the one that asks.
        if self.requester.is_docker() && self.book.stops.contains(&source.id) {
            return Rank::Own;
        }

        let last_user = self.last_user(source);
        if last_user == Some(&self.request.container_name) {
            return Rank::Own;
        }

        if is_retained {
            return Rank::OfAnother;
        }

        match last_user {
            Some(_) if self.keeps_addresses => Rank::Idle,
            Some(_) => Rank::OfAnother,
            None => Rank::Unused,
        }
    }

    /// Returns how many addresses the Docker container's name has had since this one, or `None` if it never had this one.
    fn age_for_name(&self, source: &Address<'a>) -> Option<usize> {
        let name = self.requester.docker_name()?;
        if let Some(age) = self.named.iter().position(|id| *id == source.id) {
            return Some(age);
        }

        // The cluster's record outlives the daemon.
        if source.user == Some(name) {
            return Some(self.named.len());
        }
        None
    }

    /// Returns the name of the container that had an address last.
    fn last_user(&self, source: &Address<'a>) -> Option<&'a Name> {
        // The cluster does not know who has borrowed the address.
        if let Some(user) = self.book.user(&source.id) {
            return Some(user);
        }

        // The container may have been renamed since the lease was recorded.
        let lease = self.view.shared.lease(&source.id);
        if lease.is_some_and(|lease| lease.container == self.request.container) {
            return Some(&self.request.container_name);
        }

        source.user
    }

    /// Returns the MAC address that the container would get with these IP addresses.
    fn mac(&self, addresses: Addresses) -> MacAddr {
        if let Some(requested) = self.request.attachment.mac {
            return requested;
        }

        // The previous container may have chosen its MAC address, which the next one must not inherit.
        if self.keeps_addresses
            && let Some(ip) = addresses.ipv4
        {
            return MacAddr::from_ipv4(ip);
        }
        addresses.mac
    }

    fn is_eligible(&self, candidate: &Candidate<'_>) -> bool {
        candidate.addresses.satisfies(&self.request.attachment)
            && !self.is_fixed_for_another(candidate)
            && !self.expected_by_others.contains(&candidate.source.id)
            && !self.must_ask_cluster_instead(candidate)
            && self.is_mac_free(candidate)
    }

    /// An address that a user has chosen goes only to a request that chooses it too, because its container will ask for it again.
    fn is_fixed_for_another(&self, candidate: &Candidate<'_>) -> bool {
        if self.request.is_fixed || candidate.had_fixed_ipv6 {
            return false;
        }
        candidate.source.is_fixed
            || candidate.addresses.ips().any(|ip| self.view.local.is_fixed(&self.network.id, ip))
    }

    /// While the cluster can grant a new address, the node saves its `Unused` addresses for an outage, and leaves those `OfAnother` to
    /// their stopped containers. In a network that keeps no addresses, every request then goes to the cluster.
    fn must_ask_cluster_instead(&self, candidate: &Candidate<'_>) -> bool {
        if self.quorum == Quorum::Lost {
            return false;
        }
        !self.keeps_addresses || matches!(candidate.rank, Rank::Unused | Rank::OfAnother)
    }

    /// No two endpoints of a network may have the same MAC address.
    fn is_mac_free(&self, candidate: &Candidate<'_>) -> bool {
        // A lease reserves its MAC address. A spare does so only in a network without idle addresses.
        let is_lease = candidate.source.spare.is_none();
        let reserves_its_mac = is_lease || !self.keeps_addresses;
        if reserves_its_mac && !candidate.has_new_mac {
            return true;
        }

        self.is_mac_released || self.view.shared.check_mac_free(self.network, candidate.addresses.mac).is_ok()
    }

    /// Orders the addresses that a Docker container may have had before, with the most likely first.
    fn preference(&self, candidate: &Candidate<'_>) -> Option<Preference> {
        if !self.requester.is_docker() || matches!(candidate.rank, Rank::Unused | Rank::OfAnother) {
            return None;
        }

        let ip = candidate.addresses.ips().next()?;
        Some(self.book.stops.preference(&candidate.source.id, ip))
    }
}

/// Returns the addresses that a name should leave to other names, provided that the cluster can grant an unused address instead.
fn expected_by_others<'a>(
    book: &'a Book,
    view: View<'_>,
    network: &Network,
    name: &Name,
) -> BTreeSet<&'a EndpointId> {
    if !view.shared.has_unused_address(network) {
        return BTreeSet::new();
    }

    let leases = view.shared.leases_in(&network.id).map(|lease| lease.endpoint);
    let spares = view.shared.spares_in(&network.id).iter().map(|spare| spare.endpoint);
    let in_network: BTreeSet<EndpointId> = leases.chain(spares).collect();
    book.stops.expected_by_others(name, |id| in_network.contains(id))
}

/// Whether the cluster records the requested MAC address for a lease that another Docker container has borrowed since.
fn is_mac_released(view: View<'_>, request: &Reserve) -> bool {
    let Some(mac) = request.attachment.mac else { return false };
    view.shared
        .leases_in(&request.attachment.network)
        .filter(|lease| lease.addresses.mac == mac)
        .filter_map(|lease| view.local.reservation(&lease.endpoint))
        .any(|reservation| reservation.addresses.mac != mac)
}

/// Chooses the IPv4 address of a stopped Docker container that had `--ip6` but no `--ip`. Docker's first request does not say whether
/// it is for that container, so the address comes with a random IPv6 address instead of the fixed one.
fn choose_last_resort(book: &Book, view: View<'_>, request: &Reserve) -> Option<(EndpointId, Addresses)> {
    let wanted = &request.attachment;
    let network = &wanted.network;
    if wanted.names_address() || !view.shared.keeps_addresses(network) {
        return None;
    }

    let mac = wanted.mac?;
    let random = random_ipv6(view.shared.network(network)?, &request.endpoint)?;
    let own =
        book.available(view, wanted).find(|own| has_only_fixed_ipv6(view.local, network, own.addresses))?;
    Some((own.id, Addresses { mac, ipv6: Some(random), ..own.addresses }))
}

/// Whether the last Docker container with these addresses had `--ip6` but no `--ip`.
pub(super) fn has_only_fixed_ipv6(local: &State, network: &NetworkId, addresses: Addresses) -> bool {
    let Addresses { ipv4: Some(ipv4), ipv6: Some(ipv6), .. } = addresses else { return false };
    local.is_fixed(network, ipv6.into()) && !local.is_fixed(network, ipv4.into())
}

/// Derives an address from a random ID, if the range is so large that no other node will choose the same address.
pub(super) fn random_ipv6(network: &Network, id: &EndpointId) -> Option<Ipv6Addr> {
    let IpNet::V6(range) = network.pool(true)?.range() else { return None };
    if range.prefix_len() > 96 {
        return None;
    }

    let random = Ipv6Addr::from(*id.0.first_chunk::<16>()?);
    Some(range.network() | (range.hostmask() & random))
}
