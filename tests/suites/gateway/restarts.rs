//! Tests that both ends of a TCP connection get the whole stream or an error when vswitchd stops or a container exits.

use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, Ipv6Addr, Shutdown, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::path::Path;

use rustix::net::sockopt::set_socket_recv_buffer_size;
use vswitch_sys::{limits, tcp};
use vswitch_tests::netns::inside;
use vswitch_tests::outside::{SERVER, address};
use vswitch_tests::pattern::Pattern;
use vswitch_tests::process::Process;
use vswitch_tests::wait::{eventually, wait_until};
use vswitch_tests::{Lab, Outside, rootless};

use super::site::{GATEWAY, Site, connect, exchange, patient, receive_all};

/// The container's end of a connection, and then the peer's end.
type Pair = (TcpStream, TcpStream);

/// A firewall that accepts only the packets of known connections, and neighbor discovery.
const FIREWALL: &str = "nft 'table inet guard {
    chain input {
        type filter hook input priority 0; policy drop;
        ct state established accept; meta l4proto ipv6-icmp accept;
    }
}'";

/// Length of a stream that fits in the host socket of [`with_small_buffers`], but not in the socket of a slow reader.
const QUEUED_BYTES: usize = 8_000;

/// Length of a stream that fits in the gateway's first window, but not in the host socket of [`with_small_buffers`].
const HELD_BYTES: usize = 60_000;

/// Starts a daemon that proxies all connections, and the container `c`, which publishes its port 80 as 8080.
fn proxying_site(is_rootless: bool) -> Site {
    let outside = Outside::new();
    let host = outside.machine();
    if is_rootless && !rootless::is_mode() {
        rootless::run_daemons_as_user(&host);
    }

    let site = Site::at(outside, Lab::with(host, &["--gateway=sockets"]));
    site.run("c", &["--net=net", "-p", "8080:80"]);
    site
}

fn with_small_buffers(site: Site) -> Site {
    site.lab.sh("echo 4096 16384 16384 >/proc/sys/net/ipv4/tcp_wmem");
    site
}

fn accept(listener: &TcpListener) -> TcpStream {
    patient(listener.accept().unwrap().0)
}

/// Connects from a network namespace to `to`, which leads to the listener.
fn pair_from(netns: &Path, to: impl Into<SocketAddr>, listener: &TcpListener) -> Pair {
    let to = to.into();
    // Published ports are opened in the background after a restart.
    let client = eventually("the server accepts", || Ok(connect(netns, to)?));
    (client, accept(listener))
}

fn outbound(outside: &Outside, netns: &Path, server: IpAddr) -> Pair {
    let listener = outside.listen((server, 0));
    pair_from(netns, listener.local_addr().unwrap(), &listener)
}

fn inbound(outside: &Outside, host: IpAddr, listener: &TcpListener) -> Pair {
    let (client, server) = pair_from(&outside.netns(), (host, 8080), listener);
    (server, client)
}

/// Listens on the external host, with so small a buffer that the data waits at the sender until it is read.
fn slow_listener(site: &Site, server: IpAddr) -> TcpListener {
    let listener = site.outside.listen((server, 0));
    set_socket_recv_buffer_size(&listener, 1024).unwrap();
    listener
}

/// Sends a whole stream to a slow reader, and waits until the gateway has acknowledged its FIN.
fn finished_upload(site: &Site, server: IpAddr, bytes: usize) -> Pair {
    let listener = slow_listener(site, server);
    let (mut inner, outer) = pair_from(&site.lab.netns("c"), listener.local_addr().unwrap(), &listener);
    Pattern(1).send(&mut inner, bytes).unwrap();
    finish(&inner);
    (inner, outer)
}

fn finish(stream: &TcpStream) {
    stream.shutdown(Shutdown::Write).unwrap();
    wait_until("the FIN is acknowledged", || tcp::is_acknowledged(stream).unwrap(), |is| *is);
}

/// Sends a byte in each direction, and waits until neither end has anything to retransmit.
#[track_caller]
fn assert_works((one, other): &Pair) {
    for (mut from, mut to) in [(one, other), (other, one)] {
        from.write_all(b"?").unwrap();
        to.read_exact(&mut [0]).unwrap();
        wait_until("the byte is acknowledged", || tcp::is_acknowledged(from).unwrap(), |is| *is);
    }
}

/// Reads without sending anything, until the connection is reset.
#[track_caller]
fn assert_is_reset(mut stream: &TcpStream) {
    let ended = stream.read_to_end(&mut Vec::new()).map_err(|error| error.kind());
    assert_eq!(ended, Err(ErrorKind::ConnectionReset), "{stream:?}");
}

#[track_caller]
fn assert_both_are_reset((inner, outer): &Pair) {
    assert_is_reset(outer);
    assert_is_reset(inner);
}

fn restart(lab: &mut Lab) {
    lab.kill9();
    lab.start();
}

#[test]
fn a_truncated_download_fails() {
    let mut site = proxying_site(false);
    let listener = site.listen("c", (Ipv6Addr::UNSPECIFIED, 80));
    let url = format!("http://{}:8080/", address(0)[0]);
    let mut curl = Process::spawn(site.outside.distant(), &["curl", "-sfN", &url]);

    // A socket with unread data would be reset in any case.
    let mut server = accept(&listener);
    let mut request = Vec::new();
    while !request.ends_with(b"\r\n\r\n") {
        let mut byte = [0];
        server.read_exact(&mut byte).unwrap();
        request.extend(byte);
    }
    server.write_all(b"HTTP/1.0 200 OK\r\n\r\nthe first part\n").unwrap();
    curl.wait_for("the first part\n");
    wait_until("the part is acknowledged", || tcp::is_acknowledged(&server).unwrap(), |is| *is);

    site.lab.kill9();
    assert_eq!(curl.wait(), 56, "curl must fail to receive");
}

fn finished_streams_arrive_whole(is_rootless: bool) {
    let mut site = with_small_buffers(proxying_site(is_rootless));

    // After a crash, the kernel delivers what the host socket has accepted.
    let queued = SERVER.map(|server| finished_upload(&site, server, QUEUED_BYTES));
    let held = SERVER.map(|server| finished_upload(&site, server, HELD_BYTES));
    let has_fin = || site.lab.sh("ss -Htn state fin-wait-1").lines().count();
    wait_until("only the short streams are in their sockets", has_fin, |count| *count == queued.len());
    restart(&mut site.lab);
    queued.iter().for_each(|(_, outer)| receive_all(outer, 1, QUEUED_BYTES));
    held.iter().for_each(assert_both_are_reset);

    for stops_daemon in [true, false] {
        let finished =
            [QUEUED_BYTES, HELD_BYTES].map(|bytes| (finished_upload(&site, SERVER[0], bytes), bytes));
        let unfinished = site.pair("c", SERVER[1]);
        assert_works(&unfinished);
        if stops_daemon {
            assert_eq!(site.lab.term(), 0);
            site.lab.start();
        } else {
            site.lab.ok(&["rm", "-f", "c"]);
        }

        assert_is_reset(&unfinished.1);
        finished.iter().for_each(|((_, outer), bytes)| receive_all(outer, 1, *bytes));
    }

    let listener = slow_listener(&site, SERVER[0]);
    let port = listener.local_addr().unwrap().port();
    let script = format!(
        "import socket; s = socket.create_connection(('{}', {port})); s.sendall(bytes({HELD_BYTES})); s.close()",
        SERVER[0]
    );
    let run = ["run", "--rm", "--name=short", "--net=net", "--", "python3", "-c", &script];
    let sockets = || site.lab.sh(&format!("ss -Htnp dport {port}"));
    for is_read in [true, false] {
        site.lab.ok(&run);
        site.lab.wait_until_gone("short");
        let mut outer = accept(&listener);
        assert!(sockets().contains("vswitchd"), "the gateway still holds data: {}", sockets());

        if is_read {
            assert_eq!(outer.read_to_end(&mut Vec::new()).unwrap(), HELD_BYTES);
        } else {
            outer.write_all(b"nobody can read this").unwrap();
        }
        wait_until("the socket is closed", sockets, |found| !found.contains("vswitchd"));
        if !is_read {
            assert_is_reset(&outer);
        }
    }
}

#[test]
fn finished_streams_arrive_whole_at_a_slow_reader() {
    finished_streams_arrive_whole(false);
}

#[test]
fn a_stream_arrives_whole_if_its_container_exits_before_the_daemon_has_read_it() {
    let site = proxying_site(false);
    let pairs = SERVER.map(|server| site.pair("c", server));
    pairs.iter().for_each(assert_works);
    let pid = site.lab.inspect("c").state.pid;
    let udp = inside(&site.lab.netns("c"), || UdpSocket::bind("0.0.0.0:0")).unwrap();

    // The worker must read these datagrams first, so the daemon learns of the exit before it sees the streams. The TAP has
    // room for 2,048 frames.
    site.lab.pause();
    for _ in 0..1800 {
        udp.send_to(b"?", (SERVER[0], 9)).unwrap();
    }
    let peers = pairs.map(|(mut inner, outer)| {
        Pattern(1).send(&mut inner, QUEUED_BYTES).unwrap();
        outer
    });
    site.lab.sh(&format!("kill -KILL {pid}"));
    wait_until("the container has exited", || site.lab.path(format!("/proc/{pid}")).exists(), |runs| !runs);

    site.lab.resume();
    peers.iter().for_each(|outer| receive_all(outer, 1, QUEUED_BYTES));
}

fn waiting_programs_get_an_error(is_rootless: bool) {
    let mut site = proxying_site(is_rootless);
    site.run("client", &["--net=net"]);
    let listener = site.listen("c", (Ipv6Addr::UNSPECIFIED, 80));
    let on_host = inside(&site.netns(), || TcpListener::bind((Ipv6Addr::UNSPECIFIED, 7000))).unwrap();
    let (server, client) = (site.lab.netns("c"), site.lab.netns("client"));

    for is_killed in [true, false] {
        let mut lost = Vec::new();
        let mut intact = Vec::new();
        for (index, host) in address(0).into_iter().enumerate() {
            let gateway: IpAddr = GATEWAY[index].parse().unwrap();
            lost.push(outbound(&site.outside, &server, SERVER[index]));
            lost.push(inbound(&site.outside, host, &listener));
            lost.push(pair_from(&server, (gateway, 7000), &on_host));
            // Both ends of a hairpin connection are in containers.
            lost.push(pair_from(&client, (host, 8080), &listener));
            lost.push(pair_from(&server, (host, 8080), &listener));
            intact.push(pair_from(&client, (site.address("c", host), 80), &listener));
            intact.push(pair_from(&server, (site.address("c", host), 80), &listener));
        }
        lost.iter().chain(&intact).for_each(assert_works);

        let awaits_response = site.pair("c", SERVER[0]);
        finish(&awaits_response.0);
        let has_response = site.pair("c", SERVER[1]);
        Pattern(2).send(&mut &has_response.1, QUEUED_BYTES).unwrap();
        finish(&has_response.1);
        let closed_by_peer = || site.lab.exec_ok("c", &["ss", "-Htn", "state", "close-wait"]);
        wait_until("the response has arrived", closed_by_peer, |found| !found.is_empty());
        let resolver = site.connect("c", (GATEWAY[0].parse::<IpAddr>().unwrap(), 53)).unwrap();

        if is_killed {
            site.lab.kill9();
        } else {
            assert_eq!(site.lab.term(), 0);
        }
        site.lab.start();

        lost.iter().for_each(assert_both_are_reset);
        assert_is_reset(&awaits_response.0);
        // The gateway closes an idle DNS connection after ten seconds, which may have passed before the restart.
        let ended = (&resolver).read(&mut [0]).map_err(|error| error.kind());
        assert!(matches!(ended, Ok(0) | Err(ErrorKind::ConnectionReset)), "{ended:?}");
        assert!(has_response.0.take_error().unwrap().is_none());
        receive_all(&has_response.0, 2, QUEUED_BYTES);
        intact.iter().for_each(assert_works);
    }
}

#[test]
fn waiting_programs_get_an_error_after_a_restart() {
    waiting_programs_get_an_error(false);
}

#[test]
fn a_hung_container_delays_no_other() {
    let mut site = proxying_site(false);
    site.run("hung", &["--net=net"]);
    let [healthy, hung] = ["c", "hung"].map(|name| site.pair(name, SERVER[0]));
    let shim = site.lab.sh(&format!("pgrep -f '[v]switch-shim .*{}'", site.lab.inspect("hung").id));

    site.lab.sh(&format!("kill -STOP {shim}"));
    restart(&mut site.lab);
    assert_both_are_reset(&healthy);
    site.lab.sh(&format!("kill -CONT {shim}"));
    assert_both_are_reset(&hung);
}

mod as_root {
    vswitch_needs::needs!(Root);

    use std::time::Duration;

    use vswitch_tests::docker::Docker;
    use vswitch_tests::podman::Podman;

    use super::super::in_kernel::{self, paths};
    use super::super::site::{cluster, wait_for_addresses};
    use super::*;

    #[test]
    fn finished_streams_arrive_whole_without_root() {
        finished_streams_arrive_whole(true);
    }

    #[test]
    fn waiting_programs_get_an_error_without_root() {
        waiting_programs_get_an_error(true);
    }

    /// Opens a connection from a network namespace to its own host, which is always proxied.
    fn to_host(lab: &Lab, netns: &Path, gateway: &str) -> Pair {
        let listener =
            inside(&lab.path("/proc/1/ns/net"), || TcpListener::bind((Ipv6Addr::UNSPECIFIED, 0))).unwrap();
        let to = (gateway.parse::<IpAddr>().unwrap(), listener.local_addr().unwrap().port());
        pair_from(netns, to, &listener)
    }

    #[test]
    fn thousands_are_reset_behind_a_firewall_and_offloaded_connections_continue() {
        limits::raise_descriptors(None);
        let mut site = in_kernel::site();
        site.lab.sh("ip netns add adopted");
        site.lab.ok(&["adopt", "--netns=/run/netns/adopted", "--name=adopted", "--net=net"]);
        let tentative = || site.lab.sh("ip -n adopted -6 address show tentative");
        wait_until("the addresses can be used", tentative, String::is_empty);

        let namespaces = [site.lab.netns("c"), site.lab.path("/run/netns/adopted")];
        let pid = site.lab.inspect("c").state.pid;
        site.lab.sh(&format!("nsenter -n -t {pid} {FIREWALL}"));
        // Older kernels have this limit by default.
        site.lab.sh(&format!(
            "nsenter -n -t {pid} sh -c 'echo 1000 >/proc/sys/net/ipv4/tcp_challenge_ack_limit'"
        ));

        let offloaded = SERVER.map(|server| {
            eventually("the connection is offloaded", || {
                let before = paths(&site).iter().filter(|path| *path == "kernel").count();
                let pair = site.pair("c", server);
                assert_works(&pair);
                anyhow::ensure!(paths(&site).iter().filter(|path| *path == "kernel").count() > before);
                Ok(pair)
            })
        });
        let mut lost: Vec<Pair> = GATEWAY.map(|gateway| to_host(&site.lab, &namespaces[1], gateway)).into();
        lost.extend((0..2500).map(|index| to_host(&site.lab, &namespaces[0], GATEWAY[index % 2])));

        restart(&mut site.lab);
        lost.iter().for_each(assert_both_are_reset);
        offloaded.iter().for_each(|(inner, outer)| exchange(inner, outer, 100_000));
    }

    #[test]
    fn offloaded_connections_survive_a_start_without_a_route() {
        let mut site = in_kernel::site();
        let pairs = SERVER.map(|server| site.pair("c", server));
        pairs.iter().for_each(assert_works);
        wait_until("the connections are offloaded", || paths(&site), |paths| paths == &["kernel"; 2]);

        site.lab.kill9();
        for server in SERVER {
            site.lab.sh(&format!("ip route add unreachable {server}"));
        }
        site.lab.start();
        wait_until("the connections are taken over", || paths(&site), |paths| paths == &["socket"; 2]);

        for server in SERVER {
            site.lab.sh(&format!("ip route del unreachable {server}"));
        }
        pairs.iter().for_each(assert_works);
        wait_until("the connections are offloaded again", || paths(&site), |paths| paths == &["kernel"; 2]);
        pairs.iter().for_each(|(inner, outer)| exchange(inner, outer, 100_000));
    }

    /// Suspends offloading with a routing rule, and kills the daemon. Returns the connections whose peers then sent data, which the
    /// host answered with a reset, and the idle connections.
    fn kill_while_suspended(site: &mut Site) -> [[Pair; 2]; 2] {
        let lost = SERVER.map(|server| site.pair("c", server));
        let idle = SERVER.map(|server| site.pair("c", server));
        lost.iter().chain(&idle).for_each(assert_works);
        wait_until("the connections are offloaded", || paths(site), |paths| paths == &["kernel"; 4]);

        site.lab.sh("for version in -4 -6; do ip $version rule add uidrange 4000-4000 lookup 100; done");
        wait_until("offloading is suspended", || paths(site), |paths| paths == &["socket"; 4]);

        site.lab.kill9();
        for mut outer in lost.iter().map(|(_, outer)| outer) {
            outer.write_all(b"?").unwrap();
            assert_is_reset(outer);
        }

        [lost, idle]
    }

    #[test]
    fn a_waiting_program_gets_an_error_if_offloading_was_suspended() {
        let mut site = in_kernel::site();
        let [lost, idle] = kill_while_suspended(&mut site);
        site.lab.start();

        lost.iter().for_each(|(inner, _)| assert_is_reset(inner));
        idle.iter().for_each(assert_works);
    }

    #[test]
    fn a_waiting_program_gets_an_error_when_its_route_returns() {
        let mut site = in_kernel::site();
        let [lost, idle] = kill_while_suspended(&mut site);
        for server in SERVER {
            site.lab.sh(&format!("ip route add unreachable {server}"));
        }

        // The new daemon uses up its probes meanwhile.
        site.lab.start();
        std::thread::sleep(Duration::from_secs(4));
        for server in SERVER {
            site.lab.sh(&format!("ip route del unreachable {server}"));
        }

        lost.iter().for_each(|(inner, _)| assert_is_reset(inner));
        idle.iter().for_each(assert_works);
    }

    #[test]
    fn a_stopping_daemon_has_no_idle_thread() {
        vswitch_needs::Need::Installed("strace").require();
        let mut site = in_kernel::site();
        let pid = site.lab.daemon_pid();
        let policies = || site.lab.sh(&format!("ps -L -o cls= -p {pid}"));
        wait_until("a thread uses idle time", policies, |found| found.contains("IDL"));

        // The process may be gone before its threads can be listed again.
        let pid = pid.to_string();
        let strace = Process::spawn(&site.lab, &["strace", "-f", "--trace=sched_setscheduler", "-p", &pid]);
        strace.wait_for("attached");
        assert_eq!(site.lab.term(), 0);
        strace.wait_for("SCHED_OTHER");
    }

    #[test]
    fn a_docker_container_keeps_its_connections_through_dockers_bridge() {
        let mut docker = Docker::with_own_mounts(&[]);
        docker.does(&["network", "create", "-d", "vswitch", "--subnet=10.5.0.0/24", "net"]);
        docker.does(&["network", "create", "--subnet=10.6.0.0/24", "other"]);
        docker.starts("web", &["--net=net"]);
        docker.does(&["network", "connect", "other", "web"]);

        let netns = docker.path(format!("/proc/{}/ns/net", docker.pid("web")));
        let [lost, intact] = ["10.5.0.1", "10.6.0.1"].map(|gateway| to_host(&docker, &netns, gateway));
        restart(&mut docker);
        assert_both_are_reset(&lost);
        assert_works(&intact);
    }

    #[test]
    fn a_podman_container_gets_an_error() {
        let Some(mut podman) = Podman::with_netavark() else { return };
        podman.creates_network("net", "10.5.0.0/24");
        podman.serves("c", &["--net=net"]);

        let pid = podman.does(&["inspect", "--format={{.State.Pid}}", "c"]);
        let lost = to_host(&podman, &podman.path(format!("/proc/{pid}/ns/net")), "10.5.0.1");
        restart(&mut podman);
        assert_both_are_reset(&lost);
    }

    /// Restarts the node of a container that has clients through both nodes, and waits for the daemon's prompts to the sockets of
    /// its cluster-wide port if `waits` is set.
    fn relayed_connections_continue(waits: bool) {
        let (outside, mut cluster) = cluster(2);
        cluster.labs[0].run_idle("c", &["--net=net", "-p", "published=8080,target=80,mode=cluster"]);
        wait_for_addresses(&cluster.labs[0], "c");
        let netns = cluster.labs[0].netns("c");
        let listener = inside(&netns, || TcpListener::bind((Ipv6Addr::UNSPECIFIED, 80))).unwrap();

        let relayed = address(1).map(|host| inbound(&outside, host, &listener));
        let half_closed = inbound(&outside, address(1)[0], &listener);
        let (_client, direct) =
            pair_from(&cluster.labs[0].path("/proc/1/ns/net"), (address(0)[0], 8080), &listener);
        let lost = to_host(&cluster.labs[0], &netns, GATEWAY[0]);
        relayed.iter().for_each(assert_works);
        finish(&half_closed.0);

        restart(&mut cluster.labs[0]);
        assert_both_are_reset(&lost);
        if waits {
            assert_is_reset(&direct);
            // The other sockets may be prompted a moment later.
            std::thread::sleep(Duration::from_secs(2));
        }

        // The client sends first, because only its packets restore the return path.
        (&half_closed.1).write_all(b"?").unwrap();
        (&half_closed.0).read_exact(&mut [0]).unwrap();
        relayed.map(|(inner, outer)| (outer, inner)).iter().for_each(assert_works);
    }

    #[test]
    fn idle_relayed_connections_continue() {
        relayed_connections_continue(false);
    }

    #[test]
    #[ignore = "minutes: make soak"]
    fn soak_only_the_direct_clients_of_a_cluster_wide_port_are_reset() {
        relayed_connections_continue(true);
    }
}
