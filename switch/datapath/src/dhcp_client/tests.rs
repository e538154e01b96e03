use etherparse::PacketBuilder;

use super::*;
use crate::frame::Frame;
use crate::frame::dhcp::*;

const MAC: MacAddr = MacAddr([2, 0, 0, 0, 0, 1]);
const SERVER_MAC: [u8; 6] = [2, 0, 0, 0, 0, 254];
/// The subnet mask, the server ID and a lease time of 80 seconds.
const SETTINGS: [u8; 18] = [1, 4, 255, 255, 255, 0, 54, 4, 10, 0, 0, 254, 51, 4, 0, 0, 0, 80];
const MESSAGE_AT: usize = 42;

fn ip(last: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 0, 0, last)
}

fn parse(transaction: u32, address: Ipv4Addr, file: &[u8], options: &[u8]) -> Option<Received> {
    let mut message =
        [&BOOT_REPLY[..], &[0], &transaction.to_be_bytes(), &[0; 8], &address.octets()].concat();
    message.extend([&[0; 8][..], &MAC.0, &[0; 74], file].concat());
    message.resize(HEADER_BYTES - 4, 0);
    message.extend([&MAGIC_COOKIE, options, &[END]].concat());
    let builder = PacketBuilder::ethernet2(SERVER_MAC, MAC.0).ipv4(ip(254).octets(), [255; 4], 64);
    let mut frame = Vec::new();
    builder.udp(SERVER_PORT, CLIENT_PORT).write(&mut frame, &message).unwrap();
    Received::parse(&Frame::complete(&frame).unwrap())
}

fn describe(frame: &[u8]) -> String {
    if probed_guest(frame) == Some(MAC) {
        return format!("ask {}", frame[41]);
    }
    if frame[12..14] == [8, 6] {
        return format!("{} {}", if frame[28] == 0 { "probe" } else { "announce" }, frame[41]);
    }
    let (header, options) = frame[MESSAGE_AT..].split_at(HEADER_BYTES);
    let kinds = ["", "discover", "", "request", "decline", "", "", "release"];
    let mut words = vec![kinds[usize::from(find(options, MESSAGE_TYPE).unwrap()[0])].to_owned()];
    words.extend(find(options, REQUESTED_ADDRESS).map(|address| address[3].to_string()));
    words.extend((header[15] != 0).then(|| format!("from {}", header[15])));
    words.extend(find(options, SERVER_ID).map(|_| "server".into()));
    words.extend(frame.starts_with(&SERVER_MAC).then(|| "unicast".into()));
    words.join(" ")
}

struct Exchange {
    client: Client,
    now: Instant,
}

impl Exchange {
    #[expect(clippy::disallowed_methods, reason = "tests need an origin of time")]
    fn new(previous: Option<u8>, in_use: Option<u8>) -> Exchange {
        let now = Instant::now();
        let mut client = Client::new(MAC, previous.map(ip), 0, now);
        client.set_interface(Interface { address: in_use.map(ip), ..Interface::default() }, now);
        Exchange { client, now }
    }

    /// Lets this many seconds pass, and describes the frames that the client sends.
    fn wait(&mut self, seconds: f64) -> String {
        let end = self.now + Duration::from_secs_f64(seconds);
        let mut frames = self.client.poll(self.now);
        while self.client.deadline() <= end {
            frames.extend(self.client.poll(self.client.deadline()));
        }
        self.now = end;
        frames.iter().map(|frame| describe(frame)).collect::<Vec<_>>().join(", ")
    }

    fn reply(&mut self, kind: u8, address: u8) -> String {
        let options = [&[MESSAGE_TYPE, 1, kind], &SETTINGS[..]].concat();
        self.client.receive(&parse(self.client.transaction, ip(address), &[], &options).unwrap(), self.now);
        self.wait(0.0)
    }

    fn leased(&self) -> Option<u8> {
        self.client.lease().map(|lease| lease.address.octets()[3])
    }

    /// Returns a client that has just had the address 7 confirmed.
    fn bound() -> Exchange {
        let mut exchange = Exchange::new(Some(7), Some(7));
        assert_eq!(exchange.wait(0.0), "request 7");
        assert_eq!(exchange.reply(ACK, 7), "announce 7");
        exchange
    }

    /// Returns such a client for a virtual machine, at the time of its first renewal.
    fn of_guest() -> Exchange {
        let mut exchange = Exchange::bound();
        exchange.client.interface.guest_prober = Some(MacAddr([0x7a; 6]));
        assert_eq!(exchange.wait(40.0), "ask 7");
        exchange
    }

    fn claim(&mut self, address: u8, owner: MacAddr) -> String {
        self.client.receive(&Received::Claim { address: ip(address), owner }, self.now);
        self.wait(0.0)
    }
}

#[test]
fn a_lease_is_renewed_as_usual_while_the_guest_uses_it() {
    let mut exchange = Exchange::of_guest();
    assert_eq!(exchange.leased(), Some(7));
    assert_eq!(exchange.claim(7, MAC), "request from 7 unicast");
}

#[test]
fn another_offer_is_accepted_if_the_guest_uses_it() {
    let mut exchange = Exchange::of_guest();
    assert_eq!(exchange.wait(3.0), "ask 7, ask 7, request 7");
    assert_eq!(exchange.reply(NAK, 0), "discover 7");
    assert_eq!(exchange.reply(OFFER, 9), "ask 9");
    assert_eq!(exchange.claim(9, MAC), "request 9 server");

    assert_eq!(exchange.reply(ACK, 9), "probe 9");
    assert_eq!(exchange.claim(9, MAC), "", "the guest's own claim is no conflict");
    exchange.wait(1.0);
    assert_eq!(exchange.leased(), Some(9));
}

#[test]
fn another_offer_is_turned_down_unless_the_guest_claims_it() {
    let mut exchange = Exchange::of_guest();
    exchange.claim(7, MAC);
    assert_eq!(exchange.reply(NAK, 0), "discover 7");
    assert_eq!(exchange.reply(OFFER, 9), "ask 9");
    assert_eq!(exchange.claim(9, MacAddr(SERVER_MAC)), "");
    assert_eq!(exchange.claim(8, MAC), "");
    assert_eq!(exchange.wait(3.0), "ask 9, ask 9, request 7 server");

    // The guest may only have been slow, so the next exchange asks it again.
    assert_eq!(exchange.reply(ACK, 7), "announce 7");
    assert_eq!(exchange.wait(43.0), "ask 7, ask 7, ask 7, request 7");
    assert_eq!(exchange.reply(NAK, 0), "discover 7");
    assert_eq!(exchange.reply(OFFER, 9), "ask 9");
}

#[test]
fn a_new_address_is_probed_and_declined_if_it_is_in_use() {
    let mut exchange = Exchange::new(None, None);
    assert_eq!(exchange.wait(3.0), "discover, discover");
    assert_eq!(exchange.reply(OFFER, 7), "request 7 server");
    assert_eq!(exchange.reply(ACK, 7), "probe 7");
    exchange.client.receive(&Received::Claim { address: ip(7), owner: MacAddr(SERVER_MAC) }, exchange.now);
    assert_eq!(exchange.wait(0.0), "decline 7 server, discover");
    exchange.reply(OFFER, 8);
    exchange.reply(ACK, 8);
    assert_eq!(exchange.leased(), None);
    assert_eq!((exchange.wait(1.0).as_str(), exchange.leased()), ("probe 8, probe 8", Some(8)));
    assert_eq!(describe(&exchange.client.release().unwrap()), "release from 8 server unicast");
}

#[test]
fn a_lease_is_renewed_then_rebound_then_requested_again() {
    let mut exchange = Exchange::bound();
    assert_eq!(exchange.wait(39.0), "");
    assert_eq!(exchange.wait(1.0), "request from 7 unicast");
    assert_eq!(exchange.reply(ACK, 7), "");
    assert_eq!(exchange.wait(39.0), "");
    assert!(exchange.wait(30.0).split(", ").all(|sent| sent == "request from 7 unicast"));
    assert!(exchange.client.is_server_silent(exchange.now));
    assert_eq!(exchange.wait(10.0), "request from 7");
    assert_eq!((exchange.wait(2.5).as_str(), exchange.leased()), ("request 7, discover 7", None));
}

#[test]
fn a_stopped_container_extends_its_lease_without_using_the_address() {
    let mut exchange = Exchange::bound();
    exchange.client.set_interface(Interface::default(), exchange.now);
    assert_eq!(exchange.wait(40.0), "request 7");
}

#[test]
fn the_address_in_use_is_requested_once_instead_of_another_offer() {
    let mut exchange = Exchange::bound();
    exchange.wait(40.0);
    assert_eq!(exchange.reply(NAK, 0), "discover 7");
    assert_eq!(exchange.reply(OFFER, 9), "request 7 server");
    assert_eq!(exchange.reply(NAK, 0), "discover 7");
    assert_eq!(exchange.reply(OFFER, 9), "request 9 server");
}

#[test]
fn a_server_that_always_refuses_is_asked_less_and_less_often() {
    let mut exchange = Exchange::new(None, None);
    let mut rounds = 0;
    for _ in 0..1000 {
        if exchange.wait(0.1) == "discover" {
            exchange.reply(OFFER, 7);
            let options = [MESSAGE_TYPE, 1, NAK];
            exchange
                .client
                .receive(&parse(exchange.client.transaction, ip(0), &[], &options).unwrap(), exchange.now);
            rounds += 1;
        }
    }
    assert!((5..15).contains(&rounds), "{rounds} rounds in 100 s");
}

#[test]
fn a_server_of_another_subnet_neither_grants_nor_refuses() {
    let mut exchange = Exchange::bound();
    exchange.client.interface.subnet = "10.0.0.0/24".parse().ok();
    exchange.wait(75.0);
    let other = Ipv4Addr::new(10, 9, 0, 1);
    let mut refuse = |source: Ipv4Addr| {
        let reply = Reply::Nak { server: Some(other), source: source.into() };
        let transaction = exchange.client.transaction;
        exchange.client.receive(&Received::Reply { client: MAC, transaction, reply }, exchange.now);
        exchange.wait(0.0)
    };
    assert_eq!(refuse(other), "");
    assert_eq!(refuse(ip(1)), "discover 7", "through the subnet's relay agent");
    exchange.client.interface.subnet = "10.0.0.0/25".parse().ok();
    assert_eq!(exchange.reply(OFFER, 200), "");
    assert_eq!(exchange.reply(OFFER, 7), "request 7 server");
}

#[test]
fn replies_to_other_requests_are_ignored() {
    let mut exchange = Exchange::new(None, None);
    exchange.wait(0.0);
    let offer = [&[MESSAGE_TYPE, 1, OFFER], &SETTINGS[..]].concat();
    exchange.client.receive(&parse(1, ip(7), &[], &offer).unwrap(), exchange.now);
    assert_eq!(exchange.reply(ACK, 7) + &exchange.reply(NAK, 0), "");
    assert!(exchange.client.is_unanswered());
}

#[test]
fn options_may_be_split_and_unusable_values_are_dropped() {
    let offer = |address, file: &[u8], options: &[u8]| match parse(
        0,
        address,
        file,
        &[&[MESSAGE_TYPE, 1, OFFER], &SETTINGS[..], options].concat(),
    )? {
        Received::Reply { reply: Reply::Offer(lease), .. } => Some(lease),
        other => panic!("{other:?}"),
    };
    let split = offer(
        ip(7),
        &[DNS_SERVER, 2, 0, 53, INTERFACE_MTU, 2, 5, 120],
        &[OVERLOAD, 1, 1, DNS_SERVER, 2, 10, 0],
    );
    assert_eq!(split.map(|lease| (lease.dns_servers, lease.mtu)), Some((vec![ip(53)], Some(1400))));
    let odd = [
        ROUTER,
        4,
        10,
        0,
        1,
        1,
        DNS_SERVER,
        4,
        127,
        0,
        0,
        1,
        INTERFACE_MTU,
        2,
        2,
        64,
        RENEWAL_TIME,
        4,
        0,
        0,
        0,
        0,
    ];
    let lease = offer(ip(7), &[], &odd).unwrap();
    assert_eq!(
        (lease.router, lease.dns_servers, lease.mtu, lease.renew_after.as_secs()),
        (None, vec![], None, 40)
    );
    for address in [ip(0), ip(255), Ipv4Addr::UNSPECIFIED, Ipv4Addr::LOCALHOST, Ipv4Addr::new(224, 0, 0, 1)] {
        assert_eq!(offer(address, &[], &[]), None, "{address}");
    }
}

#[test]
fn malformed_routes_and_domains_are_dropped() {
    let offer = |code: u8, value: &[u8]| {
        let (first, second) = value.split_at(2);
        let options = [
            &[MESSAGE_TYPE, 1, OFFER, ROUTER, 4, 10, 0, 0, 1][..],
            &SETTINGS,
            &[code, 2],
            first,
            &[code, second.len() as u8],
            second,
        ];
        let received = parse(0, ip(7), &[], &options.concat()).unwrap();
        Exchange::new(None, None).client.offer_in(&received).unwrap().clone()
    };
    for (value, expected) in [
        (&[9, 10, 255, 10, 0, 0, 2, 8, 11, 127, 0, 0, 1][..], "[(10.128.0.0/9, 10.0.0.2)]"),
        (&[8, 11, 10, 0, 0], "[(0.0.0.0/0, 10.0.0.1)]"),
        (&[33, 1, 2, 3, 4, 5, 10, 0, 0, 2], "[(0.0.0.0/0, 10.0.0.1)]"),
    ] {
        assert_eq!(format!("{:?}", offer(CLASSLESS_ROUTES, value).routes()), expected);
    }
    for (code, value, expected) in [
        (DOMAIN_NAME, &b"a.test. b\0"[..], "a.test,b"),
        (DOMAIN_NAME, b"a\nnameserver\t10.0.0.9 #b c;d \xff ..", ""),
        (DOMAIN_SEARCH, b"\x01a\x04test\0\x03b\nc\0\x03d e\0\0\x01f\xc0\x02", "a.test,f.test"),
        (DOMAIN_SEARCH, b"\x01a\0\x01b\xc0\x03", "a"),
        (DOMAIN_SEARCH, b"\x01a\0\x09b", "a"),
    ] {
        assert_eq!(offer(code, value).domains.join(","), expected);
    }
}
