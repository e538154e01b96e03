//! A simulated container with its own TCP stack (smoltcp), on a link that drops, duplicates and delays packets.

use std::collections::VecDeque;
use std::net::IpAddr;

use smoltcp::iface::{Config, Interface, SocketHandle, SocketSet};
use smoltcp::phy::{Device, DeviceCapabilities, Medium};
use smoltcp::socket::tcp;
use smoltcp::time::{Duration, Instant};
use smoltcp::wire::{EthernetAddress, HardwareAddress, IpCidr};

use super::{
    CONTAINER_MAC, CONTAINER_PORT, Dice, Faults, GATEWAYS, MTU, Plan, container_ip, pattern, remote,
};

/// The frames in flight in one direction, each with its arrival time.
#[derive(Default)]
pub struct Wire(Vec<(i64, Vec<u8>)>);

impl Wire {
    pub fn put(&mut self, frame: Vec<u8>, faults: &Faults, dice: &mut Dice, now: Instant) {
        if dice.hits(faults.lost) {
            return;
        }
        let now = now.total_millis();
        let delay = if dice.hits(faults.delayed) { i64::from(dice.below(20)) } else { 0 };
        if dice.hits(faults.doubled) {
            self.0.push((now + i64::from(dice.below(20)), frame.clone()));
        }
        self.0.push((now + delay, frame));
    }

    /// Takes the first frame that has arrived.
    pub fn take(&mut self, now: Instant) -> Option<Vec<u8>> {
        let at = self.0.iter().position(|(at, _)| *at <= now.total_millis())?;
        Some(self.0.remove(at).1)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

#[derive(Default)]
pub struct Link {
    pub sent: VecDeque<Vec<u8>>,
    pub received: VecDeque<Vec<u8>>,
}

pub struct RxToken(Vec<u8>);
pub struct TxToken<'a>(&'a mut VecDeque<Vec<u8>>);

impl smoltcp::phy::RxToken for RxToken {
    fn consume<R, F: FnOnce(&[u8]) -> R>(self, f: F) -> R {
        f(&self.0)
    }
}

impl smoltcp::phy::TxToken for TxToken<'_> {
    fn consume<R, F: FnOnce(&mut [u8]) -> R>(self, length: usize, f: F) -> R {
        let mut frame = vec![0; length];
        let result = f(&mut frame);
        self.0.push_back(frame);
        result
    }
}

impl Device for Link {
    type RxToken<'a> = RxToken;
    type TxToken<'a> = TxToken<'a>;

    fn receive(&mut self, _: Instant) -> Option<(RxToken, TxToken<'_>)> {
        Some((RxToken(self.received.pop_front()?), TxToken(&mut self.sent)))
    }

    fn transmit(&mut self, _: Instant) -> Option<TxToken<'_>> {
        Some(TxToken(&mut self.sent))
    }

    fn capabilities(&self) -> DeviceCapabilities {
        let mut capabilities = DeviceCapabilities::default();
        capabilities.medium = Medium::Ethernet;
        capabilities.max_transmission_unit = MTU as usize + 14;
        capabilities
    }
}

pub struct Container {
    pub link: Link,
    interface: Interface,
    sockets: SocketSet<'static>,
    handle: SocketHandle,
    /// Number of bytes sent on the current connection.
    pub sent_bytes: usize,
    pub received_bytes: usize,
    has_closed: bool,
}

impl Container {
    pub fn new(plan: &Plan) -> Container {
        let mut link = Link::default();
        let mut config = Config::new(HardwareAddress::Ethernet(EthernetAddress(CONTAINER_MAC.0)));
        config.random_seed = plan.seed;
        let mut interface = Interface::new(config, &mut link, Instant::ZERO);
        let ip = container_ip(plan.is_ipv6);
        let prefix = if ip.is_ipv4() { 16 } else { 64 };
        interface.update_ip_addrs(|addresses| addresses.push(IpCidr::new(ip.into(), prefix)).unwrap());
        let routes = interface.routes_mut();
        match GATEWAYS {
            (v4, _) if !plan.is_ipv6 => _ = routes.add_default_ipv4_route(v4).unwrap(),
            (_, v6) => _ = routes.add_default_ipv6_route(v6).unwrap(),
        }
        let buffer = |bytes| tcp::SocketBuffer::new(vec![0; bytes]);
        let mut socket = tcp::Socket::new(buffer(plan.receive_buffer), buffer(plan.send_buffer));
        socket.set_nagle_enabled(false);
        socket.set_keep_alive(plan.probes.then(|| Duration::from_secs(1)));
        let mut sockets = SocketSet::new(vec![]);
        let handle = sockets.add(socket);
        Container { link, interface, sockets, handle, sent_bytes: 0, received_bytes: 0, has_closed: false }
    }

    pub fn connect(&mut self, to: IpAddr) {
        let remote = (smoltcp::wire::IpAddress::from(to), remote(to.is_ipv6()).port());
        let socket = self.sockets.get_mut::<tcp::Socket<'_>>(self.handle);
        socket.connect(self.interface.context(), remote, CONTAINER_PORT).unwrap();
        (self.sent_bytes, self.received_bytes, self.has_closed) = (0, 0, false);
    }

    pub fn listen(&mut self) {
        self.socket().listen(CONTAINER_PORT).unwrap();
        (self.sent_bytes, self.received_bytes, self.has_closed) = (0, 0, false);
    }

    pub fn socket(&mut self) -> &mut tcp::Socket<'static> {
        self.sockets.get_mut(self.handle)
    }

    pub fn state(&mut self) -> tcp::State {
        self.socket().state()
    }

    /// Time of the stack's next timer.
    pub fn poll_at(&mut self, now: Instant) -> Option<Instant> {
        self.interface.poll_at(now, &self.sockets)
    }

    /// Sends and receives data according to the plan. `reads` selects whether the application reads in this step.
    pub fn poll(&mut self, plan: &Plan, reads: bool, now: Instant) {
        self.interface.poll(now, &mut self.link, &mut self.sockets);
        let socket = self.sockets.get_mut::<tcp::Socket<'_>>(self.handle);
        while socket.can_send() && self.sent_bytes < plan.up_bytes {
            let end = plan.up_bytes.min(self.sent_bytes + 1000);
            let data: Vec<u8> = (self.sent_bytes..end).map(|at| pattern(plan.seed, at)).collect();
            self.sent_bytes += socket.send_slice(&data).unwrap();
        }
        let received = &mut self.received_bytes;
        while reads && socket.can_recv() {
            let check = |data: &mut [u8]| {
                for byte in &*data {
                    assert_eq!(*byte, pattern(!plan.seed, *received), "byte {received} to the container");
                    *received += 1;
                }
                (data.len(), ())
            };
            socket.recv(check).unwrap();
        }
        let has_seen_end = !socket.may_recv() && socket.state() != tcp::State::SynSent;
        let may_close = self.sent_bytes == plan.up_bytes && (!plan.container_waits || has_seen_end);
        if may_close && socket.may_send() && !self.has_closed && plan.closes {
            socket.close();
            self.has_closed = true;
        }
        self.interface.poll(now, &mut self.link, &mut self.sockets);
    }
}
