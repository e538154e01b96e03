//! A continuous ping that measures the losses caused by an event.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddrV4, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::Context;
use nix::sys::socket::{AddressFamily, SockFlag, SockProtocol, SockType, socket};
use vswitch_proto::wire::checksum::Sum;

use crate::Lab;
use crate::netns::{PATIENT_NEIGHBOR_S, inside, set_neighbor_patience};
use crate::packet::set_receive_buffer;
use crate::wait::eventually;

const INTERVAL: Duration = Duration::from_millis(10);

/// Size of the receive buffer, which holds several minutes of replies. The buffer of ping(8) holds only a tenth of a second, so a
/// busy machine would lose replies that the switch did deliver.
const RECEIVE_BUFFER_BYTES: usize = 32 << 20;

/// Interval at which the receiver checks whether it should stop.
const LOOK: Duration = Duration::from_millis(100);

const ECHO_REQUEST: u8 = 8;
const ECHO_REPLY: u8 = 0;
const HEADER_BYTES: usize = 8;

/// ICMP identifier of the echo requests that this module sends (RFC 792, page 14).
const IDENTIFIER: u16 = 0x7673;

/// Pings from a container, one every 10 ms.
pub struct Pinging {
    is_over: Arc<AtomicBool>,
    /// Sequence numbers of the pings that got a reply.
    answered: Arc<Mutex<BTreeSet<u32>>>,
    threads: Vec<JoinHandle<()>>,
}

impl Pinging {
    /// Starts the ping and waits for the first reply.
    pub fn start(lab: &Lab, container: &str, address: &str) -> Pinging {
        let address: Ipv4Addr = address.parse().expect("an IPv4 address");
        let netns = lab.netns(container);
        set_neighbor_patience(&netns, PATIENT_NEIGHBOR_S);
        let socket = inside(&netns, || open(address)).expect("a raw socket can be opened");
        let sender = socket.try_clone().expect("a descriptor can be duplicated");
        let (is_over, answered) = (Arc::<AtomicBool>::default(), Arc::<Mutex<BTreeSet<u32>>>::default());
        let (until, also_until, into) = (is_over.clone(), is_over.clone(), answered.clone());
        let threads = vec![
            thread::spawn(move || {
                for number in (0..).take_while(|_| !until.load(Ordering::Relaxed)) {
                    // A ping that cannot be sent counts as lost.
                    let _ = sender.send(&request(number));
                    thread::sleep(INTERVAL);
                }
            }),
            thread::spawn(move || {
                let mut packet = [0; 256];
                while !also_until.load(Ordering::Relaxed) {
                    let received = socket.recv(&mut packet).unwrap_or(0);
                    if let Some(number) = answered_number(&packet[..received]) {
                        into.lock().expect("no holder panics").insert(number);
                    }
                }
            }),
        ];
        let pinging = Pinging { is_over, answered, threads };
        pinging.wait_for_more(1);
        pinging
    }

    /// Waits for `answers` more replies.
    pub fn wait_for_more(&self, answers: usize) {
        let before = self.count();
        eventually("the ping continues", || {
            let more = self.count() - before;
            (more >= answers).then_some(()).with_context(|| format!("{more} more answers"))
        });
    }

    /// Stops the ping and returns the number of replies that are missing between the first and the last one received. Later
    /// replies may still be in flight.
    pub fn losses(self) -> usize {
        let answered = self.answered.lock().expect("no holder panics");
        let (first, last) = (answered.first(), answered.last());
        let (first, last) = first.zip(last).expect("the first answer was waited for");
        (last - first) as usize + 1 - answered.len()
    }

    fn count(&self) -> usize {
        self.answered.lock().expect("no holder panics").len()
    }
}

impl Drop for Pinging {
    fn drop(&mut self) {
        self.is_over.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}

fn open(to: Ipv4Addr) -> anyhow::Result<UdpSocket> {
    let socket = socket(AddressFamily::Inet, SockType::Raw, SockFlag::SOCK_CLOEXEC, SockProtocol::Icmp)?;
    set_receive_buffer(&socket, RECEIVE_BUFFER_BYTES)?;
    // A raw socket uses the same system calls as a UDP socket.
    let socket = UdpSocket::from(socket);
    socket.connect(SocketAddrV4::new(to, 0))?;
    socket.set_read_timeout(Some(LOOK))?;
    Ok(socket)
}

/// Builds an echo request with `number` as its payload, because the sequence number in the header has only 16 bits.
fn request(number: u32) -> Vec<u8> {
    let mut packet = vec![ECHO_REQUEST, 0, 0, 0];
    packet.extend(IDENTIFIER.to_be_bytes());
    packet.extend((number as u16).to_be_bytes());
    packet.extend(number.to_be_bytes());
    let sum = Sum::default().bytes(&packet).checksum();
    packet[2..4].copy_from_slice(&sum.to_be_bytes());
    packet
}

/// Returns the request number from an IPv4 packet that holds an echo reply.
fn answered_number(packet: &[u8]) -> Option<u32> {
    let header_bytes = usize::from(packet.first()? & 0x0f) * 4;
    let (icmp, payload) = packet.get(header_bytes..)?.split_at_checked(HEADER_BYTES)?;
    let is_ours = icmp[0] == ECHO_REPLY && icmp[4..6] == IDENTIFIER.to_be_bytes();
    is_ours.then_some(u32::from_be_bytes(payload.get(..4)?.try_into().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn answers_have_numbers() {
        let mut icmp = request(70_000);
        assert!(Sum::default().bytes(&icmp).is_intact());
        let packet = |icmp: &[u8]| [&[0x45][..], &[0; 19], icmp].concat();
        assert_eq!(answered_number(&packet(&icmp)), None);
        icmp[0] = ECHO_REPLY;
        assert_eq!(answered_number(&packet(&icmp)), Some(70_000));
        assert_eq!(answered_number(&packet(&icmp[..9])), None);
        assert_eq!(answered_number(&[]), None);
    }
}
