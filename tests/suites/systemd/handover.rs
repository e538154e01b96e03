//! Published ports and TAPs that pass from one daemon to the next through systemd's descriptor store.
//!
//! The system's daemon and a user's daemon go through the same cases at the same time, on one machine.

use std::io::{self, ErrorKind, IoSliceMut, Read, Write};
use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use nix::sys::socket::{ControlMessageOwned, MsgFlags, recvmsg, setsockopt, sockopt};
use vswitch_tests::name_server::NameServer;
use vswitch_tests::netns::inside;
use vswitch_tests::process::Process;
use vswitch_tests::systemd::{ADDRESS, PACKAGE, ROUTER, Systemd, as_user};
use vswitch_tests::wait::{DEADLINE, eventually, wait_until};

const SERVER: &str = "busybox httpd -f -p 80 -h /etc";

/// The end of a TAP descriptor's path. The path lacks `/dev` once the mount namespace of the daemon that opened it is gone.
const TAP_PATH: &str = "/net/tun";

/// Pause between two clients that connect during the restarts.
const CLIENT_PAUSE: Duration = Duration::from_millis(20);

/// The containers that exist in all cases, each with the offset of its published port.
const CONTAINERS: [(&str, u16); 2] = [("web", 1), ("tap", 0)];

/// The flags with which the container `tap` is created. Its TAP has two queues under these flags, and one without them.
const TAP_FLAGS: &str = "--workers=2 --ports=tap";

/// A vswitchd service, with a directory of files that control its next start.
struct Service<'a> {
    machine: &'a Systemd,
    is_rootless: bool,
    directory: &'static str,
    first_port: u16,
}

impl Service<'_> {
    /// Runs a script as the service's user, in its directory. `systemctl` addresses the service's manager.
    fn sh(&self, script: &str) -> String {
        self.machine.sh(&self.wrap(script))
    }

    fn wait_for(&self, script: &str) -> String {
        self.machine.wait_for(&self.wrap(script))
    }

    fn wrap(&self, script: &str) -> String {
        let script = format!("cd {}; {script}", self.directory);
        if self.is_rootless { as_user(&script.replace("systemctl ", "systemctl --user ")) } else { script }
    }

    /// Makes the start wait while the file `hold` exists, and take its program and flags from the service's directory. The file `skip`
    /// makes systemd skip the start.
    fn install_controls(&self) {
        let directory = self.directory;
        let controls = format!(
            "[Unit]
             ConditionPathExists=!{directory}/skip
             [Service]
             EnvironmentFile={directory}/flags
             ExecStartPre=/bin/sh -c 'while [ -e {directory}/hold ]; do sleep 0.05; done'
             ExecStart=
             ExecStart={directory}/vswitchd $FLAGS
            "
        );
        self.machine.write(&format!("{directory}/controls.conf"), &controls);
        self.sh(
            "ln -s /usr/bin/vswitchd .; systemctl edit --stdin --drop-in controls vswitchd <controls.conf",
        );
    }

    fn set_flags(&self, flags: &str) {
        self.sh(&format!("echo 'FLAGS={flags}' >flags"));
    }

    /// Restarts the service, and calls `work` while no daemon runs. Does not wait for the next daemon.
    fn in_gap<T>(&self, work: impl FnOnce() -> T) -> T {
        self.sh("touch hold; systemctl restart --no-block vswitchd");
        self.wait_for("systemctl show -p SubState vswitchd | grep start-pre");
        let result = work();
        self.sh("rm hold");
        result
    }

    fn wait_until_ready(&self) {
        self.wait_for("systemctl is-active vswitchd");
    }

    fn run_server(&self, name: &str, offset: u16) {
        let port = self.first_port + offset;
        self.sh(&format!("vswitchctl run -d --name {name} -p {port}:80 -p {port}:7/udp -- {SERVER}"));
        self.wait_until_served(offset);
    }

    fn pid(&self, container: &str) -> String {
        self.sh(&format!("vswitchctl inspect --format '{{{{.State.Pid}}}}' {container}")).trim().to_owned()
    }

    fn netns(&self, pid: &str) -> PathBuf {
        self.machine.path(&format!("/proc/{pid}/ns/net"))
    }

    fn address(&self, offset: u16) -> SocketAddr {
        SocketAddr::new(ADDRESS.parse().unwrap(), self.first_port + offset)
    }

    /// Sends a request from the machine itself.
    fn request(&self, offset: u16) -> io::Result<TcpStream> {
        request(&self.netns("1"), self.address(offset))
    }

    /// Sends a request from another host.
    fn request_from_router(&self, offset: u16) -> io::Result<TcpStream> {
        request(&self.machine.router().path("/proc/1/ns/net"), self.address(offset))
    }

    fn wait_until_served(&self, offset: u16) {
        eventually("the port is served", || Ok(read_response(self.request(offset)?)?));
    }

    fn wait_until_closed(&self, offset: u16) {
        let port = self.first_port + offset;
        wait_until("the port is closed", || self.sh(&format!("ss -Hltun sport = {port}")), String::is_empty);
        assert_eq!(self.request(offset).unwrap_err().kind(), ErrorKind::ConnectionRefused);
    }

    fn count_tap_descriptors(&self) -> usize {
        let pid = self.sh("systemctl show --value -p MainPID vswitchd");
        self.machine.sh(&format!("ls -l /proc/{}/fd || true", pid.trim())).matches(TAP_PATH).count()
    }
}

fn request(netns: &Path, server: SocketAddr) -> io::Result<TcpStream> {
    let mut stream = inside(netns, || TcpStream::connect_timeout(&server, DEADLINE))?;
    stream.set_read_timeout(Some(DEADLINE))?;
    stream.write_all(b"GET /passwd HTTP/1.0\r\n\r\n")?;
    Ok(stream)
}

fn read_response(mut stream: TcpStream) -> io::Result<()> {
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    if response.contains("root:") { Ok(()) } else { Err(ErrorKind::UnexpectedEof.into()) }
}

fn udp_socket(netns: &Path, port: u16) -> UdpSocket {
    let socket = inside(netns, || UdpSocket::bind(("0.0.0.0", port))).unwrap();
    socket.set_read_timeout(Some(DEADLINE)).unwrap();
    socket
}

/// Sends one DNS query for an IPv4 address, and never repeats it.
fn send_query(netns: &Path, server: &str, name: &str) -> UdpSocket {
    let mut query = vec![0, 1, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in name.split('.') {
        query.push(u8::try_from(label.len()).unwrap());
        query.extend(label.bytes());
    }
    query.extend([0, 0, 1, 0, 1]);

    let socket = udp_socket(netns, 0);
    socket.send_to(&query, (server, 53)).unwrap();
    socket
}

fn assert_answered(query: &UdpSocket) {
    let mut response = [0; 512];
    query.recv(&mut response).expect("the query is answered");
    assert_eq!((response[3] & 0xf, response[7]), (0, 1), "the response code and the number of answers");
}

fn receive_ttl(socket: &UdpSocket) -> i32 {
    let mut space = nix::cmsg_space!(i32);
    let mut buffer = [0; 16];
    let mut buffers = [IoSliceMut::new(&mut buffer)];
    let received =
        recvmsg::<()>(socket.as_raw_fd(), &mut buffers, Some(&mut space), MsgFlags::empty()).unwrap();
    match received.cmsgs().unwrap().next() {
        Some(ControlMessageOwned::Ipv4Ttl(ttl)) => ttl,
        other => panic!("no TTL: {other:?}"),
    }
}

/// Creates the [`CONTAINERS`].
fn set_up(service: &Service<'_>) {
    service.install_controls();
    for (flags, (name, offset)) in ["--workers=2", TAP_FLAGS].into_iter().zip(CONTAINERS) {
        service.set_flags(flags);
        service.sh("systemctl restart vswitchd");
        service.run_server(name, offset);
    }
}

/// Runs a script that restarts the daemon `restarts` times, while a client on the machine and one on the router keep connecting.
fn no_client_is_refused(service: &Service<'_>, script: &str, restarts: usize) {
    thread::scope(|scope| {
        let restarting = scope.spawn(|| service.sh(script));
        let mut failures = Vec::new();
        let mut served = 0;
        while !restarting.is_finished() {
            for request in [Service::request, Service::request_from_router] {
                match request(service, 1).and_then(read_response) {
                    Ok(()) => served += 1,
                    Err(error) => failures.push(error.kind()),
                }
            }
            thread::sleep(CLIENT_PAUSE);
        }

        // A restart still ends the connection that the old daemon is proxying at that moment.
        let is_cut = |kind: &ErrorKind| {
            matches!(kind, ErrorKind::ConnectionReset | ErrorKind::BrokenPipe | ErrorKind::UnexpectedEof)
        };
        assert!(failures.iter().all(is_cut) && failures.len() <= restarts, "{failures:?}");
        assert!(served >= restarts, "only {served} clients were served");
    });
}

/// Sends requests, datagrams and DNS queries while no daemon runs. The next daemon gets `flags`.
fn traffic_waits_for_the_next_daemon(service: &Service<'_>, flags: &str) {
    let resolver = service.sh("vswitchctl exec web awk '/^nameserver/ { print $2 }' /etc/resolv.conf");
    let namespaces = CONTAINERS.map(|(name, _)| service.netns(&service.pid(name)));
    let servers = namespaces.each_ref().map(|netns| udp_socket(netns, 7));
    for netns in &namespaces {
        // This also resolves the gateway's MAC address. A container gives up on ARP after three seconds.
        assert_answered(&send_query(netns, resolver.trim(), "web"));
    }
    let client = udp_socket(&service.netns("1"), 0);

    let mut requests = Vec::new();
    let mut queries = Vec::new();
    service.set_flags(flags);
    service.in_gap(|| {
        for ((name, offset), netns) in CONTAINERS.into_iter().zip(&namespaces) {
            requests.push(service.request(offset).unwrap());
            requests.push(service.request_from_router(offset).unwrap());
            client.send_to(b"gap", service.address(offset)).unwrap();
            queries.extend([name, "example.test"].map(|name| send_query(netns, resolver.trim(), name)));
        }
    });

    for request in requests {
        read_response(request).unwrap();
    }
    queries.iter().for_each(assert_answered);
    for server in servers {
        let (_, sender) = server.recv_from(&mut [0; 16]).unwrap();
        server.send_to(b"reply", sender).unwrap();
        assert_eq!(client.recv(&mut [0; 16]).unwrap(), b"reply".len());
    }
    service.wait_until_ready();
}

fn a_udp_socket_forgets_its_ttl(service: &Service<'_>) {
    let server = udp_socket(&service.netns(&service.pid("web")), 7);
    let client = udp_socket(&service.netns("1"), 0);
    setsockopt(&client, sockopt::Ipv4RecvTtl, &true).unwrap();
    let exchange = |ttl| {
        client.send_to(b"request", service.address(1)).unwrap();
        let (_, sender) = server.recv_from(&mut [0; 16]).unwrap();
        server.set_ttl(ttl).unwrap();
        server.send_to(b"reply", sender).unwrap();
        receive_ttl(&client)
    };

    assert_eq!(exchange(5), 4);
    service.sh("systemctl restart vswitchd");
    assert_eq!(exchange(64), 64);
}

fn the_number_of_queues_changes(service: &Service<'_>) {
    let before = service.count_tap_descriptors();
    let restart_with = |flags| {
        service.set_flags(flags);
        read_response(service.in_gap(|| service.request(0).unwrap())).unwrap();
        service.wait_until_ready();
    };

    restart_with("--workers=1 --ports=tap");
    wait_until("the TAP has fewer queues", || service.count_tap_descriptors(), |count| *count < before);
    restart_with(TAP_FLAGS);
    wait_until("the TAP has all its queues", || service.count_tap_descriptors(), |count| *count == before);
}

fn containers_and_taps_change_in_the_gap(service: &Service<'_>) {
    let before = service.count_tap_descriptors();
    let names = ["exited", "deleted", "renamed", "moved"];
    for (name, offset) in names.into_iter().zip(2..) {
        service.run_server(name, offset);
    }
    let [exited, deleted, renamed, moved] = names.map(|name| service.pid(name));

    let (lost, waiting) = service.in_gap(|| {
        service.machine.sh(&format!(
            "kill -9 {exited}; while [ -e /proc/{exited} ]; do sleep 0.05; done
             nsenter -n -t {deleted} ip link del eth0
             nsenter -n -t {renamed} ip link set eth0 name other
             nsenter -n -t {moved} ip link set eth0 name stray netns {renamed}"
        ));
        (service.request(2).unwrap(), [3, 4, 5].map(|offset| service.request(offset).unwrap()))
    });
    assert_eq!(read_response(lost).unwrap_err().kind(), ErrorKind::ConnectionReset);
    service.wait_until_closed(2);
    for request in waiting {
        read_response(request).unwrap();
    }

    service.wait_until_ready();
    service.sh(&format!("vswitchctl rm -f {}", names.join(" ")));
    wait_until("the unclaimed TAPs are closed", || service.count_tap_descriptors(), |count| *count == before);
}

/// The daemon cannot attach a container's interface while another interface has its name.
fn a_client_waits_for_its_interface(service: &Service<'_>) {
    let ip = format!("nsenter -n -t {} ip", service.pid("tap"));
    let waiting = service.in_gap(|| {
        service.machine.sh(&format!("{ip} link del eth0; {ip} link add eth0 type veth peer name other"));
        service.request(0).unwrap()
    });
    service.wait_until_ready();
    service.machine.sh(&format!("{ip} link del eth0"));
    read_response(waiting).unwrap();
}

fn only_900_descriptors_are_passed(service: &Service<'_>) {
    service.sh("vswitchctl run -d --name many -p 127.0.0.1:20000-20999:20000-20999 -- sleep 100000");
    let count = || service.sh("ss -Hltn 'sport >= 20000 and sport <= 20999'").lines().count();
    let (passed, waiting) = service.in_gap(|| (count(), service.request(1).unwrap()));
    // The description comes first. Each of the other containers has a TCP and a UDP port, for IPv4 and perhaps for IPv6.
    assert!([899 - 4 * CONTAINERS.len(), 899 - 2 * CONTAINERS.len()].contains(&passed), "{passed}");
    read_response(waiting).unwrap();

    service.wait_until_ready();
    wait_until("all ports are open", count, |count| *count == 1000);
    service.sh("vswitchctl rm -f many");
}

/// Makes the next start fail with `damage`, and then runs `repair`.
fn a_failed_start_closes_the_ports(service: &Service<'_>, damage: &str, repair: &str) {
    let waiting = service.in_gap(|| {
        service.sh(damage);
        service.request(1).unwrap()
    });
    assert_eq!(read_response(waiting).unwrap_err().kind(), ErrorKind::ConnectionReset, "{damage}");
    service.wait_until_closed(1);
    service.wait_for("systemctl show -p SubState vswitchd | grep auto-restart");

    service.sh(&format!("{repair}; systemctl restart vswitchd"));
    service.wait_until_served(1);
}

fn stops_and_failures_close_the_ports(service: &Service<'_>) {
    service.sh("systemctl stop vswitchd");
    service.wait_until_closed(1);
    service.sh("systemctl start vswitchd");
    service.wait_until_served(1);

    service.sh("touch hold; systemctl kill --kill-whom main --signal KILL vswitchd");
    service.wait_until_closed(1);
    service.sh("rm hold");
    service.wait_until_ready();
    service.wait_until_served(1);

    a_failed_start_closes_the_ports(service, "mv vswitchd away", "mv away vswitchd");

    // With this mistake, systemd cannot run any command of the unit.
    service.sh("mv flags away; ! systemctl restart vswitchd");
    service.wait_until_closed(1);
    service.sh("mv away flags; systemctl restart vswitchd");
    service.wait_until_served(1);

    // A daemon that can be executed closes the ports without the unit's help.
    service.sh("printf '[Service]\\nExecStopPost=\\n' | systemctl edit --stdin --drop-in alone vswitchd");
    let data = if service.is_rootless { "~/.local/share/vswitch" } else { "/var/lib/vswitch" };
    let journal = format!("{data}/state.journal");
    for (damage, repair) in [
        ("echo FLAGS=--no-such-flag >flags", ": >flags"),
        ("echo 'mut = 1400' >bad.toml; echo FLAGS=--config=$PWD/bad.toml >flags", ": >flags"),
        (
            &format!("mv {journal} {journal}.good; mkdir {journal}"),
            &format!("rmdir {journal}; mv {journal}.good {journal}"),
        ),
    ] {
        a_failed_start_closes_the_ports(service, damage, repair);
    }
}

/// Runs the manual's remedy for a restart whose start systemd has skipped.
fn cleaning_closes_the_ports_after_a_skipped_start(service: &Service<'_>) {
    let remedy = "systemctl clean --what=fdstore vswitchd";
    assert!(include_str!("../../../docs/vswitchd.md").contains(remedy));

    service.sh("touch skip; systemctl restart vswitchd; systemctl stop vswitchd");
    let waiting = service.request(1).expect("systemd still has the ports");
    service.sh(remedy);
    assert_eq!(read_response(waiting).unwrap_err().kind(), ErrorKind::ConnectionReset);
    service.wait_until_closed(1);

    service.sh("rm skip; systemctl start vswitchd");
    service.wait_until_served(1);
}

/// Checks that no other process has a published socket or a TAP, even if it was started after the daemon received them.
fn only_the_daemon_has_the_descriptors(service: &Service<'_>) {
    service.sh("systemctl restart vswitchd; vswitchctl run -d --name late -- sleep 100000");
    let sockets = service.machine.sh(&format!("ss -Hltunp sport = {}", service.first_port));
    let users: Vec<&str> = sockets.split("(\"").skip(1).collect();
    assert!(!users.is_empty() && users.iter().all(|user| user.starts_with("vswitchd\"")), "{sockets}");

    let init = service.pid("late");
    let shim = service.sh(&format!("ps -o ppid= -p {init}"));
    let open = service.machine.wait_for(&format!("ls -l /proc/{init}/fd /proc/{}/fd", shim.trim()));
    assert!(!open.contains(TAP_PATH) && !open.contains("vswitch-handover"), "{open}");
    service.sh("vswitchctl rm -f late");
}

fn ports_of_docker_stay_open(service: &Service<'_>) {
    service.machine.import_image();
    let port = service.first_port + 10;
    service.sh(&format!(
        "docker network create -d vswitch blue
         docker run -d --name docker --net blue -p {port}:80 -v /etc/passwd:/etc/passwd:ro busybox {}",
        SERVER.trim_start_matches("busybox ")
    ));
    service.wait_until_served(10);

    read_response(service.in_gap(|| service.request_from_router(10).unwrap())).unwrap();
    service.wait_until_ready();
    service.sh("docker rm -f docker");
    service.wait_until_closed(10);
}

/// One port leads to a container on the router. Another has two replicas on the machine, one of which exits in the gap.
fn cluster_wide_ports_stay_open(service: &Service<'_>) {
    let router = service.machine.router();
    let daemon = Process::spawn(router, &["vswitchd", "--data-dir=/tmp/vswitch", "--node-name=router"]);
    daemon.wait_for("ready");
    service.sh(&format!(
        "vswitchctl cluster init --advertise-addr {ADDRESS}; vswitchctl network create -d overlay -o encrypted=false red"
    ));
    let token = service.sh("vswitchctl cluster token show -q");
    router.ok(&["cluster", "join", "--advertise-addr", ROUTER, "--token", token.trim(), ADDRESS]);

    let run = |name: &str, offset: u16| {
        let port = service.first_port + offset;
        let publish = format!("-p published={port},target=80,mode=cluster");
        format!("run -d --name {name} --net red --network-alias port{port} {publish} -- {SERVER}")
    };
    router.ok_again(&run("far", 11).split(' ').collect::<Vec<_>>());
    service.sh(&format!("vswitchctl {}; vswitchctl {}", run("stays", 12), run("exits", 12)));
    service.wait_until_served(11);
    service.wait_until_served(12);

    let exits = service.pid("exits");
    let waiting = service.in_gap(|| {
        service.sh(&format!("kill -9 {exits}; while [ -e /proc/{exits} ]; do sleep 0.05; done"));
        // The kernel spreads the clients over the sockets of both replicas.
        [11].into_iter().chain([12; 8]).map(|offset| service.request(offset).unwrap()).collect::<Vec<_>>()
    });
    for request in waiting {
        read_response(request).unwrap();
    }
    service.wait_until_ready();
}

fn follow(service: &Service<'_>) {
    service.set_flags("--workers=2");
    no_client_is_refused(service, "for _ in $(seq 20); do systemctl restart vswitchd; done", 20);
    traffic_waits_for_the_next_daemon(service, "--workers=2");

    service.set_flags(TAP_FLAGS);
    service.sh("systemctl restart vswitchd");
    traffic_waits_for_the_next_daemon(service, &format!("{TAP_FLAGS} --engine=epoll"));
    traffic_waits_for_the_next_daemon(service, TAP_FLAGS);
    a_udp_socket_forgets_its_ttl(service);
    the_number_of_queues_changes(service);
    containers_and_taps_change_in_the_gap(service);
    a_client_waits_for_its_interface(service);
    only_the_daemon_has_the_descriptors(service);
    cleaning_closes_the_ports_after_a_skipped_start(service);
    stops_and_failures_close_the_ports(service);
}

#[test]
fn ports_and_taps_stay_open_only_during_a_restart() {
    let machine = &Systemd::boot_new();
    let name_server =
        NameServer::start_within(&machine.router().path("/proc/1/ns/net"), ROUTER.parse().unwrap());
    name_server.add("example.test", &[ROUTER.parse().unwrap()]);
    machine.install_package();
    machine.start_daemon_of_user();
    machine.sh("mkdir /srv/system");
    let system = Service { machine, is_rootless: false, directory: "/srv/system", first_port: 8000 };
    let user = Service { machine, is_rootless: true, directory: "/srv/rootless", first_port: 9000 };

    set_up(&system);
    no_client_is_refused(&system, &format!("dpkg --install {PACKAGE}"), 1);
    thread::scope(|scope| {
        scope.spawn(|| {
            set_up(&user);
            follow(&user);
            only_900_descriptors_are_passed(&user);
        });
        follow(&system);
        ports_of_docker_stay_open(&system);
        cluster_wide_ports_stay_open(&system);
    });
}
