//! The state machine for one upstream DNS lookup. It decides when to query each server and which response to use.
//!
//! The result matches what the host's own resolver would return. That resolver queries its servers in order (resolv.conf(5)), so
//! a later server's response is used only if all earlier servers have failed or timed out. For example, the first server may be a
//! corporate server that knows names for which a public server returns NXDOMAIN.
//!
//! Unlike the host's resolver, a lookup queries the next server early and holds its response until it is needed. The timeouts of
//! several dead servers therefore overlap instead of adding up. A server that was [`Silent`] in an earlier lookup gets a shorter
//! timeout. To notice when such a server recovers, a lookup keeps listening for a while after it has replied to its clients.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use super::question::is_failure;

/// How long a lookup waits for one DNS server before it also queries the next server.
const HEAD_START: Duration = Duration::from_millis(300);
/// Interval at which a query to a server is retransmitted, in case a packet was lost.
const ROUND: Duration = Duration::from_millis(1500);
/// Time after which the client receives a failure. Resolvers in containers give up or retry after five seconds.
const TIME_MAX: Duration = Duration::from_millis(4500);
/// Maximum number of servers to query per lookup (`MAXNS` in resolv.conf(5)).
pub const SERVERS_MAX: usize = 3;
/// Default timeout per server, used unless the host's resolv.conf(5) sets another.
const HOST_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout for a server that recently failed to respond.
const SILENT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long an unresponsive server keeps the shorter timeout.
const SILENCE: Duration = Duration::from_secs(30);

/// The upstream DNS servers for external names, and the settings for querying them.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Servers {
    /// The servers' addresses, in the order in which they are queried.
    pub addresses: Vec<SocketAddr>,
    /// How long to wait for each server's response.
    pub timeout: Duration,
    /// Whether each lookup starts with a randomly chosen server (`options rotate`).
    pub rotates: bool,
    /// A counter that changes whenever the servers' answers may have changed, which invalidates cached responses.
    pub epoch: u64,
}

impl Default for Servers {
    fn default() -> Servers {
        Servers { addresses: Vec::new(), timeout: HOST_TIMEOUT, rotates: false, epoch: 0 }
    }
}

impl From<Vec<SocketAddr>> for Servers {
    fn from(addresses: Vec<SocketAddr>) -> Servers {
        Servers { addresses, ..Servers::default() }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LookupAction {
    Ask(SocketAddr),
    Wait(Instant),
    Take(SocketAddr, Vec<u8>),
    GiveUp,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Lookup {
    servers: Vec<AskedServer>,
    epoch: u64,
    began: Instant,
    /// The DNS server that is being queried again over TCP, if any. No other server is queried in the meantime.
    transfer: Option<SocketAddr>,
    is_repeated: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct AskedServer {
    address: SocketAddr,
    /// How long to wait for this server before using a later server's response.
    timeout: Duration,
    was_silent: bool,
    /// Time of the last query to this server, relative to the start of the lookup.
    asked_at: Option<Duration>,
    state: State,
}

impl AskedServer {
    fn new(address: SocketAddr, servers: &Servers, silent: &Silent, now: Instant) -> AskedServer {
        let was_silent = silent.has(address, servers.epoch, now);
        let timeout = if was_silent { SILENT_TIMEOUT } else { TIME_MAX };
        let timeout = timeout.min(servers.timeout);
        AskedServer { address, timeout, was_silent, asked_at: None, state: State::Open }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum State {
    /// The server may still respond.
    Open,
    Answered(Vec<u8>),
    /// The server returned a failure, or its host reported an error.
    Failed,
    /// This host cannot send to the server, so the server is treated as if it were not in the list.
    Unreachable,
}

impl Lookup {
    /// Starts a lookup with the given servers. `draw` is a random number that selects the first server if they rotate.
    pub fn new(servers: &Servers, silent: &Silent, draw: usize, now: Instant) -> Lookup {
        let addresses = servers.addresses.iter().take(SERVERS_MAX);
        let mut asked: Vec<AskedServer> =
            addresses.map(|address| AskedServer::new(*address, servers, silent, now)).collect();
        if servers.rotates
            && let Some(first) = draw.checked_rem(asked.len())
        {
            asked.rotate_left(first);
        }

        Lookup { servers: asked, epoch: servers.epoch, began: now, transfer: None, is_repeated: false }
    }

    /// Returns the next action. Call this repeatedly for as long as it returns [`LookupAction::Ask`].
    pub fn next(&mut self, now: Instant) -> LookupAction {
        let age = now.saturating_duration_since(self.began);
        if let Some(server) = self.transfer {
            if age < TIME_MAX {
                return LookupAction::Wait(self.began + TIME_MAX);
            }
            self.fail(server, now);
            return self.next(now);
        }

        if let Some((server, response)) = self.response(now) {
            return LookupAction::Take(server, response.to_vec());
        }
        if age >= TIME_MAX || !self.is_open() {
            return LookupAction::GiveUp;
        }

        let mut until = TIME_MAX;
        let mut head_start = Duration::ZERO;
        for server in &mut self.servers {
            match server.state {
                State::Open => {}
                // Later servers do not matter, because this response takes precedence.
                State::Answered(_) => break,
                State::Failed | State::Unreachable => continue,
            }

            let due = server.asked_at.map_or(head_start, |asked_at| asked_at + ROUND);
            if due <= age {
                server.asked_at = Some(age);
                return LookupAction::Ask(server.address);
            }

            let times = [due, server.timeout].into_iter().filter(|time| *time > age);
            until = times.fold(until, Duration::min);
            if !server.was_silent {
                head_start += HEAD_START;
            }
        }

        LookupAction::Wait(self.began + until)
    }

    /// Returns the response of the first server that has answered, provided that all earlier servers have failed or timed out.
    pub fn response(&self, now: Instant) -> Option<(SocketAddr, &[u8])> {
        let age = now.saturating_duration_since(self.began);
        for server in &self.servers {
            match &server.state {
                State::Open if server.timeout > age => return None,
                State::Answered(response) => return Some((server.address, response)),
                State::Open | State::Failed | State::Unreachable => {}
            }
        }
        None
    }

    fn is_open(&self) -> bool {
        self.servers.iter().any(|server| server.state == State::Open)
    }

    pub fn answer(&mut self, server: SocketAddr, response: Vec<u8>, now: Instant) {
        if is_failure(&response) {
            return self.fail(server, now);
        }
        self.transfer.take_if(|asked| *asked == server);
        self.set(server, State::Answered(response));
    }

    pub fn fail(&mut self, server: SocketAddr, now: Instant) {
        self.set(server, State::Failed);
        if self.transfer.take_if(|asked| *asked == server).is_some() {
            self.begin(now);
        }
    }

    /// Marks a server as unreachable, because a query could not be sent to it.
    pub fn skip(&mut self, server: SocketAddr) {
        self.set(server, State::Unreachable);
    }

    fn set(&mut self, server: SocketAddr, state: State) {
        let open =
            self.servers.iter_mut().find(|asked| asked.address == server && asked.state == State::Open);
        if let Some(asked) = open {
            asked.state = state;
        }
    }

    fn begin(&mut self, now: Instant) {
        self.began = now;
        self.servers.iter_mut().for_each(|server| server.asked_at = None);
    }

    /// Records that the query is being repeated over TCP to the DNS server `server`, and restarts the lookup's timeout.
    pub fn transfer(&mut self, server: SocketAddr, now: Instant) {
        self.transfer = Some(server);
        self.began = now;

        let asked = self.servers.iter_mut().filter(|asked| asked.address == server);
        asked.for_each(|asked| asked.state = State::Open);
    }

    /// Restarts a DNS lookup after its failure was reported to the querying containers. They will retry, and a slow upstream
    /// server may have responded by then. Returns false if no server can still respond or the lookup was already restarted.
    pub fn repeat(&mut self, now: Instant) -> bool {
        let may_repeat = !self.is_repeated && self.is_open();
        if may_repeat {
            self.is_repeated = true;
            self.begin(now);
        }
        may_repeat
    }

    pub fn has_asked(&self, server: SocketAddr) -> bool {
        self.servers.iter().any(|asked| asked.address == server && asked.asked_at.is_some())
    }

    /// Returns whether `server` is the first reachable server in the list. Only that server's responses may be cached, because
    /// later servers are merely fallbacks.
    pub fn is_first(&self, server: SocketAddr) -> bool {
        let first = self.servers.iter().find(|asked| asked.state != State::Unreachable);
        first.is_some_and(|first| first.address == server)
    }

    /// Returns the time until which to wait for late responses from DNS servers that have a higher priority than the server
    /// `answered`. Returns `None` if no such response is pending or that time has passed.
    pub fn listens_until(&self, answered: SocketAddr, now: Instant) -> Option<Instant> {
        let mut earlier = self.servers.iter().take_while(|asked| asked.address != answered);
        let until = self.began + TIME_MAX;
        let is_pending = earlier.any(|asked| asked.state == State::Open);
        if is_pending && until > now { Some(until) } else { None }
    }
}

/// The DNS servers that recently failed to respond. They get a shorter timeout for a while, so that a dead server delays only one
/// lookup by the full timeout.
#[derive(Debug, Default)]
pub struct Silent {
    until: HashMap<SocketAddr, Instant>,
    epoch: u64,
}

impl Silent {
    fn has(&self, server: SocketAddr, epoch: u64, now: Instant) -> bool {
        self.epoch == epoch && self.until.get(&server).is_some_and(|until| *until > now)
    }

    /// Records which servers responded in a lookup and which timed out.
    pub fn note(&mut self, lookup: &Lookup, now: Instant) {
        if self.epoch != lookup.epoch {
            self.epoch = lookup.epoch;
            self.until = HashMap::new();
        }
        self.until.retain(|_, until| *until > now);

        let age = now.saturating_duration_since(lookup.began);
        for server in &lookup.servers {
            let timeout = if server.was_silent { TIME_MAX } else { server.timeout };
            match server.state {
                State::Answered(_) | State::Failed => _ = self.until.remove(&server.address),
                State::Open if age >= timeout => _ = self.until.insert(server.address, now + SILENCE),
                State::Open | State::Unreachable => {}
            }
        }
    }
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "some instant to begin with")]
mod tests {
    use super::*;

    const DENIAL: u8 = 3;
    const REFUSAL: u8 = 5;

    fn server(n: u8) -> SocketAddr {
        ([192, 0, 2, n], 53).into()
    }

    fn servers(count: u8) -> Servers {
        (1..=count).map(server).collect::<Vec<_>>().into()
    }

    fn lookup(count: u8, now: Instant) -> Lookup {
        Lookup::new(&servers(count), &Silent::default(), 0, now)
    }

    /// Builds a response with the given code, using the server's number as its ID.
    fn response(n: u8, code: u8) -> Vec<u8> {
        vec![0, n, 0x81, 0x80 | code, 0, 1, 0, 1, 0, 0, 0, 0]
    }

    fn ms(count: u64) -> Duration {
        Duration::from_millis(count)
    }

    /// Returns the times, in milliseconds, at which each server is queried and at which the lookup gives up.
    fn course(lookup: &mut Lookup, began: Instant) -> Vec<(u128, Option<SocketAddr>)> {
        let mut now = began;
        let mut course = Vec::new();
        loop {
            match lookup.next(now) {
                LookupAction::Ask(server) => course.push(((now - began).as_millis(), Some(server))),
                LookupAction::Wait(until) => {
                    assert!(until > now);
                    now = until;
                }
                LookupAction::GiveUp => {
                    course.push(((now - began).as_millis(), None));
                    return course;
                }
                step @ LookupAction::Take(..) => panic!("{step:?}"),
            }
        }
    }

    /// A simulated server's delay in milliseconds and its response code, or `None` if it does not respond.
    type Answer = Option<(u64, u8)>;

    /// Returns the time in milliseconds at which the client gets a response, and the server that provided it.
    fn outcome(
        servers: &Servers,
        silent: &mut Silent,
        answers: &[Answer],
        began: Instant,
    ) -> Option<(u64, u8)> {
        let mut lookup = Lookup::new(servers, silent, 0, began);
        let mut due: Vec<(Instant, u8, u8)> = Vec::new();
        let mut now = began;
        loop {
            let until = match lookup.next(now) {
                LookupAction::Ask(server) => {
                    let n = (1..=9).find(|n| self::server(*n) == server).unwrap();
                    if let Some((delay, code)) = answers[usize::from(n) - 1] {
                        due.push((now + ms(delay), n, code));
                    }
                    continue;
                }
                LookupAction::Wait(until) => until,
                LookupAction::Take(_, response) => {
                    silent.note(&lookup, now);
                    return Some(((now - began).as_millis() as u64, response[1]));
                }
                LookupAction::GiveUp => {
                    silent.note(&lookup, now);
                    return None;
                }
            };
            due.sort();
            match due.first().copied().filter(|(at, ..)| *at < until) {
                Some((at, n, code)) => {
                    due.remove(0);
                    now = at;
                    lookup.answer(server(n), response(n, code), now);
                }
                None => now = until,
            }
        }
    }

    #[test]
    fn silent_servers_are_asked_in_rounds() {
        let began = Instant::now();
        let a = server(1);
        let b = server(2);
        let one = course(&mut lookup(1, began), began);
        assert_eq!(one, [(0, Some(a)), (1500, Some(a)), (3000, Some(a)), (4500, None)]);
        let two = course(&mut lookup(2, began), began);
        let expected = [(0, a), (300, b), (1500, a), (1800, b), (3000, a), (3300, b)];
        assert_eq!(two[..6], expected.map(|(at, server)| (at, Some(server))));
        assert_eq!(two[6..], [(4500, None)]);
        let many = course(&mut lookup(9, began), began);
        assert_eq!(many[2..4], [(600, Some(server(3))), (1500, Some(a))], "three servers at most");
        assert_eq!(course(&mut lookup(0, began), began), [(0, None)]);
    }

    #[test]
    fn the_response_is_that_of_the_first_server_that_answers_in_time() {
        const OK: u8 = 0;
        let answer = |delay, code| Some((delay, code));
        for (answers, expected) in [
            // A later server's response arrives first, but is ignored, whether it is NXDOMAIN or an address.
            (&[answer(400, OK), answer(10, DENIAL)][..], Some((400, 1))),
            (&[answer(4000, DENIAL), answer(10, OK)], Some((4000, 1))),
            (&[answer(10, DENIAL), answer(10, OK)], Some((10, 1))),
            // After a failure, the next server is queried immediately and gets its full timeout.
            (&[answer(10, REFUSAL), answer(4000, OK)], Some((4010, 2))),
            (&[answer(500, REFUSAL), answer(10, OK)], Some((500, 2))),
            (&[None, answer(10, DENIAL)], Some((4500, 2))),
            (&[None, answer(10, REFUSAL), answer(10, OK)], Some((4500, 3))),
            (&[answer(10, REFUSAL), answer(900, OK), answer(10, DENIAL)], Some((910, 2))),
            (&[answer(10, REFUSAL), answer(10, REFUSAL)], None),
            (&[None, answer(10, REFUSAL)], None),
        ] {
            let servers = servers(answers.len() as u8);
            let found = outcome(&servers, &mut Silent::default(), answers, Instant::now());
            assert_eq!(found, expected, "{answers:?}");
        }
    }

    #[test]
    fn each_server_has_the_time_that_the_host_gives_it() {
        let impatient = Servers { timeout: ms(1000), ..servers(2) };
        let told = |delay| {
            outcome(&impatient, &mut Silent::default(), &[Some((delay, 0)), Some((10, 0))], Instant::now())
        };
        assert_eq!((told(900), told(1100)), (Some((900, 1)), Some((1000, 2))));
        let mut silent = Silent::default();
        outcome(&impatient, &mut silent, &[None, Some((10, 0))], Instant::now());
        assert!(silent.has(server(1), 0, Instant::now()), "a client that asks again over TCP waits less");
        // If no other server has responded by the timeout, a late response from the first server is still used.
        let alone = outcome(&impatient, &mut Silent::default(), &[Some((2000, 0)), None], Instant::now());
        assert_eq!(alone, Some((2000, 1)));
    }

    #[test]
    fn lookups_may_begin_with_any_server() {
        let rotating = Servers { rotates: true, ..servers(3) };
        let now = Instant::now();
        for draw in 0..6 {
            let mut lookup = Lookup::new(&rotating, &Silent::default(), draw, now);
            assert_eq!(lookup.next(now), LookupAction::Ask(server(draw as u8 % 3 + 1)));
        }
    }

    #[test]
    fn a_dead_server_has_less_time_until_it_answers_or_the_way_to_it_changes() {
        let mut silent = Silent::default();
        let mut now = Instant::now();
        let dead = [None, Some((10, DENIAL))];
        let awake = [Some((400, 0)), Some((10, DENIAL))];
        let two = servers(2);
        assert_eq!(outcome(&two, &mut silent, &dead, now), Some((4500, 2)));
        now += ms(4500);
        assert_eq!(outcome(&two, &mut silent, &dead, now), Some((1000, 2)));
        let other = Servers { epoch: 1, ..two.clone() };
        assert_eq!(
            outcome(&other, &mut Silent { until: silent.until.clone(), epoch: 0 }, &dead, now),
            Some((4500, 2))
        );
        assert_eq!(
            outcome(&two, &mut silent, &awake, now),
            Some((400, 1)),
            "it counts as soon as it is there"
        );
        assert_eq!(outcome(&two, &mut silent, &[Some((2000, 0)), Some((10, DENIAL))], now), Some((2000, 1)));
        assert_eq!(outcome(&two, &mut silent, &dead, now), Some((4500, 2)));
        assert_eq!(
            outcome(&two, &mut silent, &dead, now + SILENCE + TIME_MAX),
            Some((4500, 2)),
            "for a while"
        );
    }

    #[test]
    fn a_lookup_listens_for_earlier_servers_after_its_end() {
        let began = Instant::now();
        let mut silent = Silent::default();
        let mut lookup = lookup(2, began);
        assert_eq!(lookup.next(began), LookupAction::Ask(server(1)));
        assert_eq!(lookup.next(began + HEAD_START), LookupAction::Ask(server(2)));
        (lookup.servers[0].timeout, lookup.servers[0].was_silent) = (SILENT_TIMEOUT, true);
        lookup.answer(server(2), response(2, 0), began + HEAD_START);
        let told = began + SILENT_TIMEOUT;
        assert_eq!(lookup.next(told), LookupAction::Take(server(2), response(2, 0)));
        assert!(!lookup.is_first(server(2)) && lookup.is_first(server(1)));
        assert_eq!(lookup.listens_until(server(2), told), Some(began + TIME_MAX));
        assert_eq!(lookup.listens_until(server(2), began + TIME_MAX), None);
        silent.note(&lookup, told);
        assert!(!silent.has(server(1), 0, told), "its time is not over");
        silent.note(&lookup, began + TIME_MAX);
        assert!(silent.has(server(1), 0, began + TIME_MAX));
        lookup.answer(server(1), response(1, 0), told);
        assert_eq!(lookup.listens_until(server(2), told), None);
        assert_eq!(lookup.response(told), Some((server(1), &response(1, 0)[..])));
        silent.note(&lookup, told);
        assert!(!silent.has(server(1), 0, told));
    }

    #[test]
    fn unreachable_server_is_skipped() {
        let now = Instant::now();
        let mut lookup = lookup(2, now);
        assert_eq!(lookup.next(now), LookupAction::Ask(server(1)));
        assert!(lookup.has_asked(server(1)) && !lookup.has_asked(server(2)));
        lookup.skip(server(1));
        assert_eq!(lookup.next(now), LookupAction::Ask(server(2)));
        assert!(lookup.is_first(server(2)));
        lookup.fail(server(2), now);
        lookup.fail(server(2), now);
        assert_eq!(lookup.next(now), LookupAction::GiveUp);
        assert!(!lookup.repeat(now), "there is no server to wait for");
    }

    #[test]
    fn clients_may_repeat_their_query_once() {
        let began = Instant::now();
        let mut lookup = lookup(1, began);
        course(&mut lookup, began);
        let again = began + TIME_MAX;
        assert!(lookup.repeat(again));
        assert_eq!(lookup.next(again), LookupAction::Ask(server(1)));
        lookup.answer(server(1), response(1, 0), again + ms(1000));
        assert_eq!(lookup.next(again + ms(1000)), LookupAction::Take(server(1), response(1, 0)));
        assert!(!lookup.repeat(again));
    }

    #[test]
    fn failed_tcp_transfer_moves_on_to_the_next_server() {
        let began = Instant::now();
        let mut lookup = lookup(2, began);
        lookup.next(began);
        lookup.answer(server(1), response(1, 0), began);
        let later = began + ROUND;
        lookup.transfer(server(1), later);
        assert_eq!(lookup.next(later), LookupAction::Wait(later + TIME_MAX));
        let mut other = lookup.clone();
        other.answer(server(1), response(9, 0), later);
        assert_eq!(other.next(later), LookupAction::Take(server(1), response(9, 0)));
        for failed in [later + ms(10), later + TIME_MAX] {
            let mut lookup = lookup.clone();
            if failed < later + TIME_MAX {
                lookup.fail(server(1), failed);
            }
            assert_eq!(lookup.next(failed), LookupAction::Ask(server(2)));
            assert_eq!(lookup.next(failed), LookupAction::Wait(failed + ROUND));
        }
    }
}
