//! Shares a worker's time fairly among its ports and underlay receivers, based on the cost of their frames.
//!
//! # Theory of operation
//! One frame from a port can cause many writes: a copy to every port in the network, a datagram per segment and tunnel endpoint,
//! or a reply. Scheduling is therefore based on each frame's [`Cost`] rather than on the frame count. The algorithm is deficit
//! round robin (Shreedhar and Varghese, 1996), with one account per port and per underlay receiver. Each round adds a budget of
//! [`QUANTUM`] to an account, and each frame is charged to it. A source with a negative balance is *over budget*, and is not read
//! until its balance has recovered. Its frames wait in the device or socket queue while other sources are served. If no other
//! source has frames, rounds are short and the balance recovers immediately, so the worker never idles.
//!
//! # Limits
//! A source can exceed its budget by at most the cost of one frame. With io_uring, where the kernel reads ahead, it can exceed it
//! by all frames of one round, so the engine limits read-ahead when frames are expensive.

use std::ops::{Add, AddAssign};

/// Cost of reading a frame and deciding where it goes. One unit is roughly the cost of copying one byte.
const FRAME: u64 = 4096;

/// Cost of one write or send.
const OUTPUT: u64 = 4096;

/// Cost of each additional datagram in a send call, and of each received datagram.
const DATAGRAM: u64 = 2048;

/// Cost of one descriptor of a guest's frame, which may cause a page fault.
const DESCRIPTOR: u64 = 1024;

/// Cost of generating a gateway reply.
const ANSWER: u64 = 8192;

/// Budget that each `Account` receives per round. It equals the cost of forwarding 128 frames of 1,500 bytes between two ports.
pub const QUANTUM: u64 = 128 * (FRAME + OUTPUT + 1500);

/// Whether an input of a worker, such as a VXLAN socket or the NAT gateway, has more to process after its turn.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Readiness {
    Ready,
    /// Nothing is left to process for now. New work will trigger a new event.
    Drained,
}

impl Readiness {
    /// Returns [`Readiness::Ready`] if `has_more` is true, and `self` otherwise.
    pub fn or_ready_if(self, has_more: bool) -> Readiness {
        if has_more { Readiness::Ready } else { self }
    }
}

/// The cost of processing a frame.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Cost {
    pub units: u64,
    /// Number of frames and datagrams written as a result of the frame.
    pub outputs: u64,
}

impl Cost {
    /// Cost of reading a frame, without any output.
    pub const READ: Cost = Cost { units: FRAME, outputs: 0 };
    /// Cost of handling a frame addressed to the gateway, whether or not it gets a reply.
    pub const REQUEST: Cost = Cost { units: ANSWER, outputs: 0 };

    /// Returns the cost of writing one frame to a device.
    #[inline]
    pub fn written(bytes: usize) -> Cost {
        Cost { units: OUTPUT + bytes as u64, outputs: 1 }
    }

    /// Returns the cost of reading a frame and holding it for impairment. This equals the cost of forwarding it, so that frames
    /// are not queued faster than they can be released.
    pub fn held(bytes: usize) -> Cost {
        Cost { units: FRAME + OUTPUT + bytes as u64, outputs: 0 }
    }

    /// Returns the cost of sending datagrams to another host in one call.
    pub fn sent(datagrams: usize, bytes: usize) -> Cost {
        let units = OUTPUT + datagrams.saturating_sub(1) as u64 * DATAGRAM + bytes as u64;
        Cost { units, outputs: datagrams as u64 }
    }

    /// Returns the cost of one more datagram in a send call.
    pub fn added(bytes: usize) -> Cost {
        Cost { units: DATAGRAM + bytes as u64, outputs: 1 }
    }

    /// Returns the cost of following descriptors in a guest's memory.
    pub fn descriptors(count: usize) -> Cost {
        Cost { units: count as u64 * DESCRIPTOR, outputs: 0 }
    }

    /// Returns the additional cost of writing a frame to a device as this many segments.
    pub fn segmented(segments: usize) -> Cost {
        Cost { units: segments.saturating_sub(1) as u64 * DATAGRAM, outputs: 0 }
    }

    /// Returns the cost of encrypting or decrypting this many bytes.
    pub fn cipher(bytes: usize) -> Cost {
        Cost { units: bytes as u64, outputs: 0 }
    }

    /// Returns the cost of receiving datagrams from another host in one message.
    pub fn received(datagrams: usize, bytes: usize) -> Cost {
        Cost { units: datagrams as u64 * DATAGRAM + bytes as u64, outputs: 0 }
    }

    /// Returns the cost in excess of the fixed cost of one read and one write.
    #[inline]
    pub fn beyond_plain(self) -> usize {
        self.units.saturating_sub(FRAME + OUTPUT) as usize
    }
}

impl Add for Cost {
    type Output = Cost;

    #[inline]
    fn add(self, other: Cost) -> Cost {
        Cost { units: self.units + other.units, outputs: self.outputs + other.outputs }
    }
}

impl AddAssign for Cost {
    #[inline]
    fn add_assign(&mut self, other: Cost) {
        *self = *self + other;
    }
}

/// The processing budget of one port, VXLAN socket or impairment queue, or of one container's flows in the NAT gateway. The
/// budget for elapsed rounds is added when the account is next used, rather than in every round.
#[derive(Debug, Clone, Copy)]
pub struct Account {
    balance: i64,
    round: u64,
}

impl Account {
    pub fn new(round: u64) -> Account {
        Account { balance: QUANTUM as i64, round }
    }

    /// Charges a cost to the account. Returns true if this charge takes the account over budget.
    #[inline]
    pub fn charge(&mut self, cost: Cost, round: u64) -> bool {
        let was_in_debt = self.is_in_debt(round);
        self.balance -= cost.units as i64;
        self.balance < 0 && !was_in_debt
    }

    #[inline]
    pub fn is_in_debt(&mut self, round: u64) -> bool {
        if self.round != round {
            let missed = round.saturating_sub(self.round).min(i64::MAX as u64 / QUANTUM);
            self.balance = self.balance.saturating_add((missed * QUANTUM) as i64).min(QUANTUM as i64);
            self.round = round;
        }
        self.balance < 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cost(units: u64) -> Cost {
        Cost { units, outputs: 1 }
    }

    #[test]
    fn full_round_of_plain_frames_makes_no_debt() {
        let mut account = Account::new(7);
        for round in 7..20 {
            for _ in 0..128 {
                assert!(!account.charge(Cost::READ + Cost::written(1500), round));
            }
            assert!(!account.is_in_debt(round));
        }
    }

    #[test]
    fn debt_is_paid_off_by_rounds() {
        let mut account = Account::new(0);
        assert!(!account.charge(cost(QUANTUM), 0), "all of it may be used");
        assert!(account.charge(cost(3 * QUANTUM), 0));
        assert!(!account.charge(cost(1), 0), "it is in debt already");
        assert!([1, 2, 3].iter().all(|&round| account.is_in_debt(round)));
        assert!(!account.is_in_debt(4));
        // Unused budget does not accumulate.
        assert!(!account.is_in_debt(1000));
        assert!(account.charge(cost(QUANTUM + 1), 1000));
        assert!(!account.is_in_debt(u64::MAX));
    }

    /// Two busy sources get equal shares of the total cost, regardless of their per-frame cost.
    #[test]
    fn sources_share_by_cost() {
        for expensive in [FRAME + OUTPUT, 10 * QUANTUM / 3, 50 * QUANTUM] {
            let mut sources =
                [(Account::new(0), cost(FRAME + OUTPUT), 0), (Account::new(0), cost(expensive), 0)];
            for round in 1..10_000 {
                for (account, each, spent) in &mut sources {
                    while !account.is_in_debt(round) {
                        account.charge(*each, round);
                        *spent += each.units;
                    }
                }
            }
            let [plain, other] = sources.map(|(_, _, spent)| spent as f64);
            assert!((plain / other - 1.0).abs() < 0.02, "{plain} and {other}");
        }
    }
}
