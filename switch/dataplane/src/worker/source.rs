//! The inputs of a worker, as the I/O engines see them.

use vswitch_proto::id::PortId;
use vswitch_proto::wire::encapsulation::Encapsulation;

/// An input that an I/O engine waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Source {
    /// A port's descriptor that returns one frame per read. The engine reads the frames.
    Port(PortId),
    /// A descriptor that only signals readiness. The engine calls `Pipeline::serve` in each round until the input is drained.
    Polled(Polled),
}

/// An input that does its own reading. The engines treat all of them alike, so a new kind needs only a key here and a case in
/// `Pipeline::serve`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Polled {
    /// The receiving socket with this index, in the underlay of this encapsulation.
    Receiver(Encapsulation, usize),
    /// The NAT gateway's sockets and timers.
    Gateway,
    /// The device of a virtual machine's port, or the AF_XDP sockets of a port.
    Vm(PortId),
}

/// The key of port 0. Ports with devices have numbers below 2^31, so their keys do not overflow.
const FIRST_VM_KEY: u32 = 1 << 30;

impl Polled {
    /// Returns the number that identifies this input in an engine's events. It is never `u32::MAX`.
    pub(super) fn key(self) -> u32 {
        match self {
            Polled::Gateway => 0,
            Polled::Vm(port) => FIRST_VM_KEY + port.0,
            Polled::Receiver(encapsulation, index) => {
                (1 + index * Encapsulation::ALL.len() + encapsulation as usize) as u32
            }
        }
    }

    pub(super) fn from_key(key: u32) -> Polled {
        if let Some(port) = key.checked_sub(FIRST_VM_KEY) {
            return Polled::Vm(PortId(port));
        }
        let Some(number) = (key as usize).checked_sub(1) else { return Polled::Gateway };

        let kinds = Encapsulation::ALL.len();
        Polled::Receiver(Encapsulation::ALL[number % kinds], number / kinds)
    }
}
