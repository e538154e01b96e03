//! The programs at both ends of all flows of a site. One thread drives their nonblocking sockets.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread;
use std::time::Duration;

use vswitch_tests::outside::SERVER;

use super::datagrams::Exchange;
use super::scenario::{Flow, Kind, Place, Scenario};
use super::site::Site;
use super::streams::Stream;

/// Pause between two rounds in which each program sends and receives.
const ROUND: Duration = Duration::from_millis(25);

/// The result for the program at one end of a flow, from the worst to the best.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Outcome {
    /// The stream ended cleanly, but too early.
    Truncated,
    /// A datagram from a published port arrived from another port.
    WrongPort,
    /// The program has neither its data nor an error.
    Waiting,
    /// The connection closed normally, but the last data that the program sent has not arrived.
    Undelivered,
    Error,
    /// A new connection worked, but not at the first attempt.
    Retried,
    Complete,
    /// The program has exited with its container.
    Exited,
}

pub struct Traffic(Arc<Mutex<Vec<(Flow, Program)>>>);

enum Program {
    Stream(Stream),
    Exchange(Exchange),
}

/// Returns the address to which the sockets at a place are bound.
pub fn local_address(place: Place, is_ipv6: bool) -> IpAddr {
    match place {
        Place::Outside => SERVER[usize::from(is_ipv6)],
        _ if is_ipv6 => Ipv6Addr::UNSPECIFIED.into(),
        _ => Ipv4Addr::UNSPECIFIED.into(),
    }
}

impl Traffic {
    /// Opens the scenario's flows.
    pub fn open(site: &Site<'_>) -> Traffic {
        let programs = site.scenario.flows.iter().map(|flow| (*flow, Program::open(site, flow)));
        let traffic = Traffic(Arc::new(Mutex::new(programs.collect())));

        let shared = Arc::downgrade(&traffic.0);
        thread::spawn(move || {
            while let Some(programs) = shared.upgrade() {
                for (_, program) in programs.lock().unwrap().iter_mut() {
                    match program {
                        Program::Stream(stream) => stream.advance(),
                        Program::Exchange(exchange) => exchange.advance(),
                    }
                }
                drop(programs);
                thread::sleep(ROUND);
            }
        });
        traffic
    }

    fn programs(&self) -> MutexGuard<'_, Vec<(Flow, Program)>> {
        self.0.lock().unwrap()
    }

    /// Returns the flows that are not yet in the state in which the events are to find them.
    pub fn unprepared(&self) -> Vec<String> {
        let mut flows = Vec::new();
        for (flow, program) in self.programs().iter() {
            let is_prepared = match program {
                Program::Stream(stream) => stream.is_prepared(),
                Program::Exchange(exchange) => exchange.is_answered(),
            };
            if !is_prepared {
                flows.push(format!("{flow}: {:?}", program.outcomes()));
            }
        }
        flows
    }

    /// Closes all sockets in a container.
    pub fn close_sockets(&self, scenario: &Scenario, container: usize) {
        for (flow, program) in self.programs().iter_mut() {
            let end = scenario.places(flow).iter().position(|place| *place == Place::Container(container));
            match (program, end) {
                (Program::Stream(stream), Some(end)) => stream.close(end),
                (Program::Exchange(exchange), Some(end)) => exchange.close(end),
                (_, None) => {}
            }
        }
    }

    /// Lets the old flows continue after the events, and opens a new flow for each.
    pub fn proceed(&self, site: &Site<'_>) {
        let mut programs = self.programs();
        for flow in site.scenario.flows.iter().filter(|flow| site.can_carry(flow)).map(Flow::successor) {
            programs.push((flow, Program::open(site, &flow)));
        }

        for (flow, program) in programs.iter_mut() {
            match program {
                Program::Stream(stream) => stream.proceed(),
                Program::Exchange(exchange) => exchange.proceed(site, flow),
            }
        }
    }

    /// Opens each connection again that has failed, among either the new flows or the old ones.
    pub fn retry(&self, site: &Site<'_>, are_new: bool) {
        for (flow, program) in self.programs().iter_mut().filter(|(flow, _)| flow.is_new == are_new) {
            if let Program::Stream(stream) = program {
                stream.retry_if_failed(site, flow);
            }
        }
    }

    pub fn outcomes(&self) -> Vec<(Flow, [Outcome; 2])> {
        self.programs().iter().map(|(flow, program)| (*flow, program.outcomes())).collect()
    }
}

impl Program {
    fn open(site: &Site<'_>, flow: &Flow) -> Program {
        match flow.kind {
            Kind::Tcp(state) => Program::Stream(Stream::open(site, flow, state)),
            Kind::Udp { .. } | Kind::Dns { .. } => Program::Exchange(Exchange::open(site, flow)),
        }
    }

    fn outcomes(&self) -> [Outcome; 2] {
        match self {
            Program::Stream(stream) => stream.outcomes(),
            Program::Exchange(exchange) => [exchange.outcome(); 2],
        }
    }
}
