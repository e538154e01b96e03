//! Two interfaces that are connected by a wire or form a veth pair, with helpers for using them.

use std::net::{Ipv4Addr, UdpSocket};
use std::path::PathBuf;
use std::process::Command;

use serde_json::Value;
use vswitch_proto::id::MacAddr;
use vswitch_tests::netns::inside;
use vswitch_tests::packet::{ETHERTYPE, Packet, frame, holds};
use vswitch_tests::wait::{DEADLINE, wait_until};

/// Payload of the marker that is sent after an experiment's frames or datagrams. Once it has arrived, nothing else will.
pub const LAST: &[u8] = b"<the last one>";

/// A MAC address that no interface has.
pub const STRANGER: MacAddr = MacAddr([2, 0, 0, 0, 0, 0x77]);

pub struct End {
    pub netns: PathBuf,
    pub name: String,
    /// The address that [`Pair::add_addresses`] assigns.
    pub address: Ipv4Addr,
}

pub struct Pair {
    pub a: End,
    pub b: End,
}

impl End {
    /// Runs a script in the namespace, with the interface's name in `$IF`. Returns its output, or its error message.
    pub fn try_sh(&self, script: &str) -> Result<String, String> {
        let path = format!("{}:/usr/sbin:/sbin", std::env::var("PATH").unwrap());
        let run =
            || Command::new("sh").args(["-ec", script]).env("IF", &self.name).env("PATH", path).output();
        let output = inside(&self.netns, run).unwrap();
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
        if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
    }

    pub fn sh(&self, script: &str) -> String {
        self.try_sh(script).unwrap_or_else(|error| panic!("{script}: {error}"))
    }

    /// Returns everything that `ip link` shows about the interface.
    pub fn link(&self) -> Value {
        serde_json::from_str::<Value>(&self.sh("ip -json -details -s -s link show dev $IF")).unwrap()[0]
            .take()
    }

    /// Formats the given fields of [`End::link`] as one line.
    pub fn show(&self, fields: &[&str]) -> String {
        let link = self.link();
        let fields: Vec<String> = fields.iter().map(|field| format!("{field} {}", link[field])).collect();
        fields.join(", ").replace('"', "")
    }

    pub fn mac(&self) -> MacAddr {
        self.link()["address"].as_str().unwrap().parse().unwrap()
    }

    /// Waits until both the carrier and the operational state, which lags behind it, match `has_carrier`.
    pub fn wait_for_carrier(&self, has_carrier: bool) {
        let what = format!("the carrier of {} is {has_carrier}", self.name);
        wait_until(
            &what,
            || self.show(&["flags"]),
            |flags| flags.contains("LOWER_UP") == has_carrier && flags.contains("NO-CARRIER") != has_carrier,
        );
    }

    pub fn packet_socket(&self) -> Packet {
        let socket = Packet::open(&self.netns, &self.name);
        socket.keep_tags();
        socket
    }

    pub fn udp_socket(&self, port: u16) -> UdpSocket {
        let socket = inside(&self.netns, || UdpSocket::bind((self.address, port))).unwrap();
        socket.set_read_timeout(Some(DEADLINE)).unwrap();
        socket
    }
}

impl Pair {
    /// Returns the pair of interfaces with this number in the two namespaces.
    pub fn new(namespaces: &[PathBuf; 2], number: usize) -> Pair {
        let [a, b] = [0, 1].map(|side| End {
            netns: namespaces[side].clone(),
            name: format!("link{number}"),
            address: Ipv4Addr::new(10, 9, number as u8, side as u8 + 1),
        });
        Pair { a, b }
    }

    pub fn wait_until_up(&self) {
        self.a.wait_for_carrier(true);
        self.b.wait_for_carrier(true);
    }

    /// Runs a script at both ends.
    pub fn sh(&self, script: &str) {
        self.a.sh(script);
        self.b.sh(script);
    }

    pub fn add_addresses(&self) {
        for end in [&self.a, &self.b] {
            end.sh(&format!("ip address add {}/24 dev $IF", end.address));
        }
    }

    /// Sends frames from `a`, and returns the outcome of each send and the frames that `b` receives.
    pub fn exchange(&self, frames: &[Vec<u8>]) -> (Vec<std::io::Result<()>>, Vec<Vec<u8>>) {
        let (sender, receiver) = (self.a.packet_socket(), self.b.packet_socket());
        let sent = frames.iter().map(|frame| sender.send(frame)).collect();
        sender.send(&frame(MacAddr::BROADCAST, STRANGER, ETHERTYPE + 1, LAST)).unwrap();
        let mut arrived = receiver.drain_until(LAST);
        arrived.retain(|frame| !holds(frame, LAST));
        (sent, arrived)
    }

    /// Sends frames from `a`, and reports for each whether it was refused, was lost, or arrived unchanged.
    pub fn fates(&self, frames: &[Vec<u8>]) -> String {
        let (sent, arrived) = self.exchange(frames);
        let fate = |(frame, sent): (&Vec<u8>, &std::io::Result<()>)| match sent {
            // A veth interface returns ENOBUFS when its peer drops a frame.
            Err(error) if error.raw_os_error() != Some(libc::ENOBUFS) => "refused",
            _ if arrived.contains(frame) => "arrives",
            _ => "lost",
        };
        let fates: Vec<&str> = frames.iter().zip(&sent).map(fate).collect();
        format!("{}; {} in all", fates.join(" "), arrived.len())
    }

    /// Waits until a frame with a payload of this size passes from `a` to `b`.
    pub fn wait_until_carries(&self, bytes: usize) {
        let large = [frame(self.b.mac(), self.a.mac(), ETHERTYPE, &vec![7; bytes])];
        wait_until("a large frame arrives", || self.fates(&large), |fates| fates.starts_with("arrives"));
    }

    /// Sends a datagram to each of these ports of `b`, and returns the ports at which one arrives.
    pub fn open_ports(&self, ports: &[u16]) -> Vec<u16> {
        let sender = self.a.udp_socket(0);
        let receivers: Vec<UdpSocket> = ports.iter().map(|port| self.b.udp_socket(*port)).collect();
        // The first datagram waits for ARP.
        self.pass_datagram(&sender);
        for port in ports {
            // A filter at the sender may report the drop.
            let _ = sender.send_to(b"probe", (self.b.address, *port));
        }
        self.pass_datagram(&sender);
        let has_datagram = |socket: &&UdpSocket| {
            socket.set_nonblocking(true).unwrap();
            socket.recv(&mut [0; 8]).is_ok()
        };
        receivers.iter().filter(has_datagram).map(|socket| socket.local_addr().unwrap().port()).collect()
    }

    /// Sends a datagram from a socket of `a`, and waits until `b` has it.
    pub fn pass_datagram(&self, sender: &UdpSocket) {
        let receiver = self.b.udp_socket(0);
        sender.send_to(LAST, receiver.local_addr().unwrap()).unwrap();
        receiver.recv(&mut [0; 64]).unwrap();
    }
}
