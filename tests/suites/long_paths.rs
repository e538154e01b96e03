//! TCP through a cluster-wide port, whose container is behind a slow and lossy internet link.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Instant;

use vswitch_tests::home::Internet;
use vswitch_tests::internet::Conditions;
use vswitch_tests::lan::netns;
use vswitch_tests::netns::inside;
use vswitch_tests::pattern::{Pattern, transfer};
use vswitch_tests::wait::{DEADLINE, wait_until};
use vswitch_tests::{Host, Lab};

const UPSTREAM: usize = 0;
const DOWNSTREAM: usize = 1;

fn publish(conditions: Conditions, missing: &str) -> (Internet, TcpListener) {
    let (mut internet, server, home) = Internet::new(Conditions { loss: 0.0, ..conditions });
    let listener = internet.publish(server, home, missing);
    let (client, container) = internet.connect(&listener);
    transfer(client, container, 100_000);
    internet.link.set(conditions, conditions);
    (internet, listener)
}

#[test]
fn only_lost_data_crosses_the_link_again() {
    const BYTES: usize = 3 << 20;
    let (internet, listener) =
        publish(Conditions { loss: 0.005, mtu: 1492, ..Conditions::new(12.0, 30) }, "");
    for direction in [DOWNSTREAM, UPSTREAM] {
        let (client, container) = internet.connect(&listener);
        let before = internet.link.counters()[direction];
        match direction {
            DOWNSTREAM => transfer(client, container, BYTES),
            _ => transfer(container, client, BYTES),
        }
        let after = internet.link.counters()[direction];
        assert!(after.lost > before.lost, "{after:?}");
        // The headers add a tenth.
        assert!(after.bytes - before.bytes < BYTES as u64 * 5 / 4, "from {before:?} to {after:?}");
    }
}

/// The link and its queue hold 600 KB, which is far more than the client's socket on the server.
#[test]
fn an_upload_fills_a_long_link_through_a_server_without_a_peek_offset() {
    let (internet, listener) = publish(Conditions::new(8.0, 300), "peek_offset");
    let (mut client, mut container) = internet.connect(&listener);
    let (start, overflowed) = (Instant::now(), || internet.link.counters()[DOWNSTREAM].overflowed);
    rustix::net::sockopt::set_socket_send_buffer_size(&client, 128 << 10).unwrap();
    thread::scope(|scope| {
        let receiving = scope.spawn(move || Pattern(1).receive_to_end(&mut container).unwrap());
        let sent = Pattern(1).send_while(&mut client, || overflowed() == 0 && start.elapsed() < DEADLINE);
        drop(client);
        assert_eq!(sent.unwrap(), receiving.join().unwrap());
    });
    assert!(overflowed() > 0);
}

#[test]
fn a_download_continues_or_is_reset_after_a_restart_at_home() {
    let (mut internet, listener) = publish(Conditions::new(4.0, 40), "");
    let (mut client, mut container) = internet.connect(&listener);
    let (mut idle_client, mut idle_container) = internet.connect(&listener);
    let is_restarted = AtomicBool::new(false);
    thread::scope(|scope| {
        rustix::net::sockopt::set_socket_send_buffer_size(&container, 128 << 10).unwrap();
        let is_running = || !is_restarted.load(Ordering::Relaxed);
        scope.spawn(move || Pattern(1).send_while(&mut container, is_running));
        Pattern(1).receive(&mut client, 1 << 16).unwrap();
        let home = &mut internet.cluster.labs[1];
        assert_eq!(home.term(), 0);
        home.start();
        is_restarted.store(true, Ordering::Relaxed);
        let end = io::copy(&mut client, &mut io::sink()).map_err(|error| error.kind());
        assert!(matches!(end, Ok(_) | Err(ErrorKind::ConnectionReset)), "{end:?}");
    });
    // An idle connection survives.
    idle_client.write_all(b"?").unwrap();
    idle_container.read_exact(&mut [0]).unwrap();
    transfer(idle_container, idle_client, 100_000);
}

/// Each container may have 32 MiB in the gateway's memory, however many clients do not read.
#[test]
fn slow_clients_use_a_limited_amount_of_memory() {
    let (internet, listener) = publish(Conditions::new(400.0, 10), "");
    let server = &internet.cluster.labs[0];
    let resident_mib = || {
        let status = server.sh(&format!("grep RssAnon /proc/{}/status", server.daemon_pid()));
        status.split_whitespace().nth(1).unwrap().parse::<u64>().unwrap() >> 10
    };
    // Small socket buffers leave the data to the gateway.
    server.sh("echo 4096 16384 65536 >/proc/sys/net/ipv4/tcp_wmem");
    let before = resident_mib();
    let ends: Vec<(TcpStream, TcpStream)> = (0..200).map(|_| internet.connect(&listener)).collect();
    let streams = || ends.iter().flat_map(|(client, container)| [client, container]);
    streams().for_each(|stream| stream.set_nonblocking(true).unwrap());
    let block = vec![0; 1 << 20];
    let mut idle_rounds = 0;
    let write_more = || {
        let written: usize = streams().map(|mut stream| stream.write(&block).unwrap_or(0)).sum();
        idle_rounds = if written == 0 { idle_rounds + 1 } else { 0 };
        let grown = resident_mib().saturating_sub(before);
        assert!(grown < 80, "the daemon grew by {grown} MiB");
        idle_rounds
    };
    wait_until("all buffers are full", write_more, |rounds| *rounds >= 10);
}

#[test]
fn an_open_connection_adapts_to_a_delay_that_exceeds_its_timeout() {
    let lab = Lab::with(Host::new(), &["--ports=tap"]);
    lab.run_idle("c", &["-p", "127.0.0.1:8080:80"]);
    let listener = inside(&lab.netns("c"), || TcpListener::bind("0.0.0.0:80")).unwrap();
    let mut client = inside(&netns(&lab), || TcpStream::connect("127.0.0.1:8080")).unwrap();
    let mut container = listener.accept().unwrap().0;
    client.write_all(b"?").unwrap();
    container.read_exact(&mut [0]).unwrap();
    lab.ok(&["impair", "set", "c:eth0", "--delay=300ms"]);
    let before = lab.port("c").counters.tx_bytes;
    transfer(client, container, 300_000);
    // A sender that never measures the new round trip keeps timing out, and sends all data at least twice.
    let sent = lab.port("c").counters.tx_bytes - before;
    assert!(sent < 450_000, "{sent} bytes");
}
