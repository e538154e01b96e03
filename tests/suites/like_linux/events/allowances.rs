//! The cases in which a flow may fare worse than on Linux. Each function belongs to a row in [`differences`](crate::like_linux::differences).

use super::scenario::{
    CLIENT, ContainerChange, Event, Flow, HostChange, Kind, Place, Route, SERVER, Scenario, Signal, State,
    Step,
};
use super::traffic::Outcome;
use crate::like_linux::site::Mode;

/// A flow in a scenario.
pub struct Case<'a> {
    pub scenario: &'a Scenario,
    pub flow: Flow,
    /// Whether the flow was an offloaded TCP connection before the events.
    pub is_offloaded: bool,
}

fn lower(required: &mut [Outcome; 2], end: usize, outcome: Outcome) {
    required[end] = required[end].min(outcome);
}

fn lower_both(required: &mut [Outcome; 2], outcome: Outcome) {
    *required = required.map(|required| required.min(outcome));
}

fn is_restart(event: Event, node: usize) -> bool {
    event == Event::Daemon(node, Signal::Term) || event == Event::Daemon(node, Signal::Kill)
}

impl Case<'_> {
    /// Returns the state of a TCP connection that was open during the events.
    fn state(&self) -> Option<State> {
        match self.flow.kind {
            Kind::Tcp(state) if !self.flow.is_new => Some(state),
            _ => None,
        }
    }

    /// Whether an end of a TCP connection has nothing to send until its peer has sent something.
    fn only_listens(&self, end: usize) -> bool {
        (end == self.flow.sender) == (self.state() == Some(State::Unread))
    }

    fn has_restarted(&self, node: usize) -> bool {
        self.scenario.events().any(|event| is_restart(event, node))
    }

    /// Whether an event of the second kind begins after an event of the first kind has begun.
    fn has_sequence(&self, is_first: impl Fn(Event) -> bool, is_second: impl Fn(Event) -> bool) -> bool {
        self.scenario.events().skip_while(|event| !is_first(*event)).skip(1).any(is_second)
    }

    /// Returns the events that begin, and those that end, while an event lasts.
    fn during(&self, outer: Event) -> (Vec<Event>, Vec<Event>) {
        let mut begun = Vec::new();
        let mut ended = Vec::new();
        let mut is_ongoing = false;
        for &step in &self.scenario.steps {
            match step {
                Step::Begin(event) if event == outer => is_ongoing = true,
                Step::End(event) if event == outer => is_ongoing = false,
                Step::Begin(event) if is_ongoing => begun.push(event),
                Step::End(event) if is_ongoing => ended.push(event),
                _ => {}
            }
        }
        (begun, ended)
    }

    /// Returns the ends of a flow through the gateway: first the container, then its peer.
    fn container_and_peer(&self) -> (usize, usize) {
        if matches!(self.flow.route, Route::Outbound | Route::ToHost) {
            (CLIENT, SERVER)
        } else {
            (SERVER, CLIENT)
        }
    }

    fn has_host_change(&self, node: usize, change: HostChange) -> bool {
        self.scenario.events().any(|event| event == Event::Host(node, change))
    }

    /// Whether a host loses the address that the flow uses, for long enough to end a connection.
    fn loses_address(&self, node: usize) -> bool {
        let renumbering =
            if self.flow.is_ipv6 { HostChange::NewIpv6Prefix } else { HostChange::NewIpv4Address };
        // A link that is down has no IPv6 addresses. The gateway waits for them only while the host has no other uplink.
        let (begun, _) = self.during(Event::Host(node, HostChange::UplinkDown));
        let has_moved = self.flow.is_ipv6 && begun.contains(&Event::Host(node, HostChange::AdditionalUplink));
        has_moved
            || self.has_host_change(node, renumbering)
            || self.has_host_change(node, HostChange::ReplacedUplink)
    }

    /// Allows the container's peer to miss the reset of a lost connection, unless it draws another.
    fn miss_reset(&self, required: &mut [Outcome; 2]) {
        let (_, peer) = self.container_and_peer();
        if self.only_listens(peer) || self.scenario.has_firewall {
            lower(required, peer, Outcome::Waiting);
        }
    }

    /// Returns the node whose restart ended this connection, because its daemon was forwarding the connection at that time.
    fn lost_proxy(&self) -> Option<usize> {
        let node = self.scenario.gateway_of(&self.flow).filter(|_| self.state().is_some())?;
        let is_lost = if self.is_offloaded {
            // After a change to the host, an offloaded connection passes through the daemon until it has been checked.
            let is_host_change = |event| matches!(event, Event::Host(changed, _) if changed == node);
            self.has_sequence(is_host_change, |event| is_restart(event, node))
        } else {
            self.has_restarted(node)
        };
        is_lost.then_some(node)
    }
}

/// Allows for the races that Linux has too. It could otherwise set the standard by luck.
pub fn races_at_exit(case: &Case<'_>, required: &mut [Outcome; 2]) {
    // A program that exits sends a FIN or a reset, depending on whether it has just read all data.
    if matches!(case.state(), Some(State::Busy | State::Trickling)) && required.contains(&Outcome::Exited) {
        lower_both(required, Outcome::Error);
    }
}

pub fn proxied_connections_end(case: &Case<'_>, required: &mut [Outcome; 2]) {
    let Some(node) = case.lost_proxy() else { return };
    lower_both(required, Outcome::Error);

    // The host sends its reset only once. Without its uplink, it can still reach its own IPv4 address.
    let (begun, _) = case.during(Event::Host(node, HostChange::UplinkDown));
    let is_local = matches!(case.flow.route, Route::ToHost | Route::FromHost) && !case.flow.is_ipv6;
    if !is_local && begun.iter().any(|event| is_restart(*event, node)) {
        case.miss_reset(required);
    }
}

pub fn relayed_connections_end(case: &Case<'_>, required: &mut [Outcome; 2]) {
    if case.flow.route != Route::Relayed || case.state().is_none() {
        return;
    }

    // The client's next segment restores the path. The container sends first if it exits, or if it has unread data.
    let is_exit = |event| matches!(event, Event::Container(container, _) if container == case.flow.container);
    let is_restored = case.flow.sender == CLIENT
        && !matches!(case.state(), Some(State::Blocked | State::Unread))
        && !case.scenario.events().any(is_exit);
    if !is_restored && case.has_restarted(case.scenario.node_of(case.flow.container)) {
        lower_both(required, Outcome::Error);
    }
    if case.lost_proxy().is_some() && case.only_listens(SERVER) {
        lower(required, SERVER, Outcome::Waiting);
    }
}

pub fn udp_clients_send_again(case: &Case<'_>, required: &mut [Outcome; 2]) {
    let flow = &case.flow;
    let Some(node) = case.scenario.gateway_of(flow) else { return };
    if !matches!(flow.kind, Kind::Udp { .. }) || flow.is_new || flow.sender == CLIENT {
        return;
    }

    let has_crashed = case.scenario.events().any(|event| event == Event::Daemon(node, Signal::Kill));
    let is_forgotten = match flow.route {
        Route::Relayed => has_crashed || case.has_restarted(1 - node),
        // The datagrams then leave from the address of the new default route.
        Route::Published => has_crashed && case.has_host_change(node, HostChange::AdditionalUplink),
        // Only datagrams to known clients may avoid the host's firewall. Others leave from the address of the host link.
        Route::FromHost => has_crashed && case.scenario.mode != Mode::Rootless,
        _ => !flow.has_published_port() && case.has_restarted(node),
    };
    if is_forgotten {
        lower_both(required, Outcome::Waiting);
    }
}

pub fn cluster_ports_open_later(case: &Case<'_>, required: &mut [Outcome; 2]) {
    let is_started =
        |event| matches!(event, Event::Container(container, _) if container == case.flow.container);
    if case.flow.route == Route::Relayed && case.flow.is_new && case.scenario.events().any(is_started) {
        lower_both(required, Outcome::Retried);
    }
}

pub fn connections_need_their_address(case: &Case<'_>, required: &mut [Outcome; 2]) {
    let Some(node) = case.scenario.gateway_of(&case.flow) else { return };
    let Some(state) = case.state().filter(|_| case.loses_address(node)) else { return };
    let (container, peer) = case.container_and_peer();
    lower(required, container, Outcome::Error);
    lower(required, peer, Outcome::Waiting);

    // The gateway keeps a connection that the container does not use, because the address may return.
    if case.flow.route == Route::ToHost && case.only_listens(container) {
        lower(required, container, Outcome::Waiting);
    }

    // After the peer's FIN, the proxy closes the connection as soon as it has the container's data and FIN.
    let closes_last = state == if case.flow.sender == container { State::HalfClosed } else { State::Unread };
    if closes_last && !case.is_offloaded {
        lower(required, container, Outcome::Undelivered);
    }
}

pub fn udp_to_the_host_follows_the_route(case: &Case<'_>, required: &mut [Outcome; 2]) {
    use HostChange::{AdditionalUplink, UplinkDown};

    let flow = &case.flow;
    if flow.route != Route::ToHost
        || !matches!(flow.kind, Kind::Udp { .. })
        || flow.is_new
        || flow.sender == CLIENT
    {
        return;
    }

    let node = case.scenario.node_of(flow.container);
    let has_other_route =
        [AdditionalUplink, UplinkDown].iter().any(|change| case.has_host_change(node, *change));
    if has_other_route || case.loses_address(node) {
        lower_both(required, Outcome::Waiting);
    }
}

pub fn last_segments_need_the_daemon(case: &Case<'_>, required: &mut [Outcome; 2]) {
    let scenario = case.scenario;
    let is_slow = scenario.nodes() == 2 || !scenario.has_fast_path();
    if case.flow.route != Route::Neighbor || case.state().is_none() || !is_slow {
        return;
    }

    for (end, place) in scenario.places(&case.flow).into_iter().enumerate() {
        let is_outage = |event| matches!(event, Event::Daemon(..));
        let is_exit =
            |event| matches!(event, Event::Container(container, _) if place == Place::Container(container));
        if !case.has_sequence(is_outage, is_exit) {
            continue;
        }

        // The survivor gets a reset when it next sends, if a container has the address again.
        let survivor = 1 - end;
        let is_for_good =
            |event| is_exit(event) && matches!(event, Event::Container(_, ContainerChange::StopForGood));
        let is_unanswered = case.only_listens(survivor) || scenario.events().any(is_for_good);
        lower(required, survivor, if is_unanswered { Outcome::Waiting } else { Outcome::Error });
    }
}

pub fn abandoned_flows_count_briefly(case: &Case<'_>, required: &mut [Outcome; 2]) {
    if case.flow.is_new && case.scenario.abandoning == Some(case.flow.container) {
        lower_both(required, Outcome::Retried);
    }
}
