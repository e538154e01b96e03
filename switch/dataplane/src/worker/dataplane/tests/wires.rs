//! Tests that a wire keeps all frames in order, although the worker queues some writes and performs others at once.

use vswitch_datapath::link::{Emulation, LinkSettings};
use vswitch_proto::command::Impairment;

use super::*;

with_each_engine!(
    frames_with_and_without_offloads_stay_in_order,
    frames_stay_in_order_while_the_sender_is_impaired_and_healed,
    frames_stay_in_order_while_the_receiver_is_impaired_and_healed,
);

const SENDER: PortId = PortId(1);
const RECEIVER: PortId = PortId(2);

/// Number of datagrams under way. They fit into a socket's receive buffer.
const WINDOW: u32 = 100;

/// A lab's link, whose ends get complete checksums. With two workers, each owns one end.
struct Wire {
    rig: Rig,
    hosts: [NetNs; 2],
    /// Its datagrams reach the worker with a partial checksum.
    offloading_sender: UdpSocket,
    receiver: UdpSocket,
}

impl Wire {
    fn new(engine: EngineKind, workers: usize) -> Wire {
        let rig = Rig::new(engine, workers);
        let mut tables = tables(&[1, 2]);
        for network in tables.networks.values_mut() {
            Arc::make_mut(network).kind = NetworkKind::Wire;
        }
        rig.dataplane.publish(tables);

        let hosts = [SENDER, RECEIVER].map(|port| {
            let host = rig.host(port.0, TapConfig::default());
            let tap = rig.dataplane.detach(port).unwrap().unwrap();
            let config = PortConfig { complete_checksums: true, ..PortConfig::default() };
            rig.dataplane.attach_with(port, tap, config).unwrap();
            host
        });

        let offloading_sender = hosts[0].run(|| UdpSocket::bind((ip(1), 0)).unwrap()).unwrap();
        let receiver = hosts[1].run(|| UdpSocket::bind((ip(2), 0)).unwrap()).unwrap();
        receiver.set_read_timeout(Some(DEADLINE)).unwrap();
        offloading_sender.connect(receiver.local_addr().unwrap()).unwrap();

        // Resolve the neighbor first. Otherwise the kernel may interleave the packets that wait for it with new ones.
        offloading_sender.send(&[0]).unwrap();
        assert_eq!(receiver.recv(&mut [0; 4]).unwrap(), 1);
        Wire { rig, hosts, offloading_sender, receiver }
    }

    /// Sends numbered datagrams while `goes_on` returns true, and checks their order. Every fifth datagram has a partial checksum.
    fn check_order(&self, mut goes_on: impl FnMut(u32) -> bool) {
        let open =
            || socket(AddressFamily::Inet, SockType::Raw, SockFlag::empty(), SockProtocol::Udp).unwrap();
        let plain_sender = self.hosts[0].run(open).unwrap();
        let address = SockaddrIn::from(std::net::SocketAddrV4::new(ip(2), 0));
        let port = self.receiver.local_addr().unwrap().port().to_be_bytes();

        let mut first = 0;
        while goes_on(first) {
            for number in first..first + WINDOW {
                if number % 5 == 4 {
                    self.offloading_sender.send(&number.to_be_bytes()).unwrap();
                } else {
                    let header = [0, 9, port[0], port[1], 0, 12, 0, 0];
                    let datagram = [&header[..], &number.to_be_bytes()].concat();
                    sendto(plain_sender.as_raw_fd(), &datagram, &address, MsgFlags::empty()).unwrap();
                }
            }

            for number in first..first + WINDOW {
                let mut bytes = [0; 4];
                self.receiver.recv(&mut bytes).unwrap();
                assert_eq!(u32::from_be_bytes(bytes), number);
            }
            first += WINDOW;
        }
    }

    /// Checks the order while another thread keeps setting and removing these impairments.
    fn check_order_while_toggling(&self, port: PortId, impairments: &PortImpairments) {
        let dataplane = &self.rig.dataplane;
        thread::scope(|scope| {
            let toggling = scope.spawn(|| {
                for _ in 0..500 {
                    dataplane.set_link(port, &LinkSettings::default(), impairments.clone()).unwrap();
                    thread::sleep(Duration::from_micros(200));
                    dataplane.set_link(port, &LinkSettings::default(), PortImpairments::default()).unwrap();
                    thread::sleep(Duration::from_micros(200));
                }
            });
            self.check_order(|_| !toggling.is_finished());
        });

        let link = Arc::clone(dataplane.output.lock().unwrap().get(port).unwrap());
        eventually("the port is still impaired", || !link.is_impaired());
    }
}

fn short_delay() -> Emulation {
    Emulation::constant(Impairment { delay_us: 1, ..Impairment::default() }, Instant::now())
}

fn frames_with_and_without_offloads_stay_in_order(engine: EngineKind) {
    let wire = Wire::new(engine, 1);
    wire.check_order(|sent| sent < 20_000);
}

fn frames_stay_in_order_while_the_sender_is_impaired_and_healed(engine: EngineKind) {
    let impairments = PortImpairments { outbound: Some(short_delay()), ..PortImpairments::default() };
    for workers in [1, 2] {
        Wire::new(engine, workers).check_order_while_toggling(SENDER, &impairments);
    }
}

fn frames_stay_in_order_while_the_receiver_is_impaired_and_healed(engine: EngineKind) {
    let impairments = PortImpairments { inbound: Some(short_delay()), ..PortImpairments::default() };
    for workers in [1, 2] {
        Wire::new(engine, workers).check_order_while_toggling(RECEIVER, &impairments);
    }
}
