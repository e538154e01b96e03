//! The DHCP client of LAN networks, against a server that sends arbitrary replies.

use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use etherparse::PacketBuilder;
use vswitch_datapath::dhcp_client::{Client, Interface, Received};
use vswitch_datapath::frame::Frame;
use vswitch_proto::id::MacAddr;

const MAC: MacAddr = MacAddr([2, 0, 0, 0, 0, 1]);

/// Runs a client through a sequence of replies. Each consists of a pause in seconds, a length, the assigned address and the options.
/// The rest of each reply is valid, so that it reaches the state machine. Checks that the client accepts only usable leases, and that
/// it sends few frames.
pub fn dhcp(mut data: &[u8]) {
    let _ = Frame::complete(data).map(|frame| Received::parse(&frame));
    let mut now = Instant::now();
    let previous = (data.len() % 2 == 1).then_some(Ipv4Addr::new(10, 0, 0, 7));
    let mut client = Client::new(MAC, previous, 1, now);
    client.set_interface(Interface { address: previous, ..Interface::default() }, now);
    let mut transaction = [0; 4];
    while let &[pause, length, ref rest @ ..] = data {
        let Some((address, options)) = rest.get(..length.into()).and_then(<[u8]>::split_first_chunk::<4>)
        else {
            return;
        };
        data = &rest[length.into()..];
        let end = now + Duration::from_secs(pause.into());
        let mut sent = client.poll(now);
        while client.deadline() <= end {
            sent.extend(client.poll(client.deadline()));
        }
        now = end;
        assert!(sent.len() <= 8 + usize::from(pause), "{} frames in {pause} s", sent.len());
        if let Some(request) = sent.iter().rfind(|frame| frame[12..14] == [8, 0]) {
            transaction.copy_from_slice(&request[46..50]);
        }
        // The options also fill the fields that option 52 can select.
        let mut message =
            [&[2, 1, 6, 0], &transaction[..], &[0; 8], address, &[0; 8], &MAC.0, &[0; 10]].concat();
        message.extend(options.iter().chain([&0]).cycle().take(192).chain(&[99, 130, 83, 99]).chain(options));
        let mut frame = Vec::new();
        let builder = PacketBuilder::ethernet2([2; 6], MAC.0).ipv4([10, 0, 0, 254], [255; 4], 64).udp(67, 68);
        builder.write(&mut frame, &message).expect("it is short");
        let received = Received::parse(&Frame::complete(&frame).expect("it is a frame"));
        received.inspect(|received| client.receive(received, now));
        if let Some(lease) = client.lease() {
            let mut addresses = lease.dns_servers.iter().chain(&lease.router).chain([&lease.address]);
            assert!(
                addresses.all(|ip| !ip.is_unspecified() && !ip.is_loopback() && ip.octets()[0] < 224),
                "{lease:?}"
            );
            assert!(lease.domains.concat().chars().all(|c| c.is_ascii_graphic()), "{lease:?}");
            let times = [Duration::from_secs(2), lease.renew_after, lease.rebind_after, lease.expires_after];
            assert!(times.is_sorted(), "{lease:?}");
        }
    }
}
