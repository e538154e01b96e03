//! The observations of the programs at both ends during one step.

use std::fmt::{self, Debug};
use std::io::{self, ErrorKind};

use super::scenario::Flow;

#[derive(Debug, Default)]
pub struct Record {
    /// Exit codes, socket errors and other results, in the order in which they occurred.
    pub outcomes: Vec<String>,
    pub arrivals: Vec<Arrival>,
    pub failed_reassemblies: u64,
    pub out_of_order_segments: u64,
    pub has_timed_out: bool,
}

/// A received datagram, or all data of a burst in a TCP stream.
#[derive(Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Arrival {
    pub burst: usize,
    pub payload: Payload,
    pub header: Header,
}

#[derive(Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Payload(pub Vec<u8>);

/// The fields of a datagram's IP header that its receiver can ask for.
#[derive(Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Header {
    pub traffic_class: Option<u8>,
    pub hop_limit: Option<i32>,
    pub options: Vec<u8>,
}

impl Record {
    /// Records the result of an operation.
    pub fn note<T: Debug>(&mut self, what: &str, result: io::Result<T>) {
        let result = result.map_err(|error| (error.kind(), error.raw_os_error()));
        self.has_timed_out |= matches!(result, Err((ErrorKind::WouldBlock | ErrorKind::TimedOut, _)));
        self.outcomes.push(format!("{what}: {result:?}"));
    }

    /// Returns the positions in their bursts of the messages that arrived next, from the first arrival that differs from `other`'s.
    /// This shows which side has left the order of sending.
    pub fn order_from_difference(&self, other: &Record, flow: &Flow) -> Vec<Option<usize>> {
        let equal = self.arrivals.iter().zip(&other.arrivals).take_while(|(own, other)| own == other).count();

        let mut positions = Vec::new();
        for arrival in self.arrivals.iter().skip(equal).take(16) {
            let messages = flow.bursts.get(arrival.burst).map_or(&[][..], |burst| &burst.messages);
            positions.push(messages.iter().position(|message| message.payload == arrival.payload.0));
        }
        positions
    }

    /// Describes the first way in which the record from vswitch differs from this record from Linux.
    pub fn first_difference(&self, vswitch: &Record) -> Option<String> {
        difference("failed reassemblies", self.failed_reassemblies, vswitch.failed_reassemblies)
            .or_else(|| list_difference("outcome", &self.outcomes, &vswitch.outcomes))
            .or_else(|| list_difference("arrival", &self.arrivals, &vswitch.arrivals))
            .or_else(|| {
                difference("out-of-order segments", self.out_of_order_segments, vswitch.out_of_order_segments)
            })
    }
}

fn difference<T: Debug + PartialEq>(what: &str, linux: T, vswitch: T) -> Option<String> {
    (linux != vswitch).then(|| format!("{what}\n  Linux:   {linux:?}\n  vswitch: {vswitch:?}"))
}

fn list_difference<T: Debug + PartialEq>(what: &str, linux: &[T], vswitch: &[T]) -> Option<String> {
    let at = (0..linux.len().max(vswitch.len())).find(|&at| linux.get(at) != vswitch.get(at))?;
    difference(&format!("{what} {at}"), linux.get(at), vswitch.get(at))
}

impl Debug for Payload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes starting with {:02x?}", self.0.len(), &self.0[..self.0.len().min(8)])
    }
}
