//! A Compose service on two hosts, while it is updated and when a host fails.

use std::fs;
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use vswitch_tests::Cluster;
use vswitch_tests::cluster::address;
use vswitch_tests::http;
use vswitch_tests::lan::netns;
use vswitch_tests::netns::inside;
use vswitch_tests::wait::DEADLINE;

use super::cluster_ports::{serve, wait_for_servers};
use super::hosts::{CREATE, engines};
use super::*;

/// A web server that refuses clients for a second when it starts and when it stops. busybox's httpd would drop the connections in
/// its backlog, so it stops only while the client does not hold the lock.
const SERVER: &str = r#"
trap 'until mkdir /site/lock; do sleep 0.01; done; kill $server; wait $server; rmdir /site/lock; sleep 1; exit' TERM
sleep 1
httpd -f -h /etc &
server=$!
wait
"#;

/// Runs Compose for a service whose server responds with `version`.
fn compose(docker: &Docker, version: &str, arguments: &str) {
    let file = format!(
        "{{services: {{web: {{image: busybox, hostname: {version}, command: sh /site/server, volumes: ['/tmp/site:/site'], \
         networks: {{blue: {{driver_opts: {{vswitch.publish: '8080:80'}}}}}}}}}}, networks: {{blue: {{external: true}}}}}}"
    );
    fs::write(docker.path("/tmp/site/compose.yaml"), file).unwrap();
    docker.does(&format!("compose -f /tmp/site/compose.yaml {arguments}").split(' ').collect::<Vec<_>>());
}

fn fetch(netns: &Path, server: SocketAddr, timeout: Duration) -> io::Result<()> {
    let mut stream = inside(netns, || TcpStream::connect_timeout(&server, timeout))?;
    stream.set_read_timeout(Some(timeout))?;
    stream.write_all(b"GET /hostname HTTP/1.0\r\n\r\n")?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    if response.contains("200 OK") { Ok(()) } else { Err(io::Error::other(response)) }
}

/// A container's resolver that caches the addresses of `web` for as long as it may.
struct Resolver {
    netns: PathBuf,
    cached: Vec<Ipv4Addr>,
    expires_at: Instant,
}

impl Resolver {
    fn resolve(&mut self) -> &[Ipv4Addr] {
        const QUERY: &[u8] = b"\0\x01\x01\0\0\x01\0\0\0\0\0\0\x03web\0\0\x01\0\x01";
        if Instant::now() >= self.expires_at {
            let socket = inside(&self.netns, || UdpSocket::bind("127.0.0.1:0")).unwrap();
            socket.set_read_timeout(Some(DEADLINE)).unwrap();
            socket.send_to(QUERY, "127.0.0.11:53").unwrap();
            let mut response = [0; 512];
            let length = socket.recv(&mut response).unwrap();
            // Each record has a compressed name, and ends with its TTL, its length and an address.
            let records: Vec<&[u8]> = response[QUERY.len()..length].chunks(16).collect();
            self.cached = records.iter().map(|r| Ipv4Addr::new(r[12], r[13], r[14], r[15])).collect();
            let ttl = u32::from_be_bytes(records[0][6..10].try_into().unwrap());
            assert!(records.len() == 1 || ttl <= 2, "a failed replica would be cached for {ttl} s");
            self.expires_at = Instant::now() + Duration::from_secs(ttl.into());
        }
        &self.cached
    }
}

/// Makes a request every 100 ms until the sender of `stop` is dropped, and returns the time and the result of each.
fn repeat(
    stop: &Receiver<()>,
    mut request: impl FnMut(usize) -> io::Result<()>,
) -> Vec<(Instant, io::Result<()>)> {
    let is_running =
        |_: &usize| stop.recv_timeout(Duration::from_millis(100)) == Err(RecvTimeoutError::Timeout);
    (0..).take_while(is_running).map(|number| (Instant::now(), request(number))).collect()
}

/// Runs `work` while two clients make requests. None of those through the port may fail. Prints how those by name have fared.
fn with_clients(
    through_port: impl FnMut(usize) -> io::Result<()> + Send,
    by_name: impl FnMut(usize) -> io::Result<()> + Send,
    work: impl FnOnce(),
) {
    let begun = Instant::now();
    let [through_port, by_name] = thread::scope(|scope| {
        let [(first, stop_first), (second, stop_second)] = [mpsc::channel(), mpsc::channel()];
        let clients = [
            scope.spawn(move || repeat(&stop_first, through_port)),
            scope.spawn(move || repeat(&stop_second, by_name)),
        ];
        work();
        drop((first, second));
        clients.map(|client| client.join().unwrap())
    });
    let failures = |requests: &[(Instant, io::Result<()>)]| -> Vec<(Duration, String)> {
        requests
            .iter()
            .filter_map(|(at, result)| Some((*at - begun, result.as_ref().err()?.to_string())))
            .collect()
    };
    let failed = failures(&by_name);
    println!(
        "by name, {} of {} requests failed, the last at {:?}",
        failed.len(),
        by_name.len(),
        failed.last()
    );
    println!("{} requests went through the port", through_port.len());
    assert!(!through_port.is_empty());
    assert_eq!(failures(&through_port), []);
}

#[test]
fn a_service_outlives_an_update_and_the_loss_of_a_host() {
    let (mut hosts, cluster) = engines(&[], 2);
    cluster.fabric().sh("ip address add 10.8.0.254/24 dev bridge0");
    let [one, two] = &mut hosts[..] else { panic!("there are two") };
    for docker in [&*one, &*two] {
        docker.does(&CREATE);
        docker.sh("mkdir /tmp/site");
        fs::write(docker.path("/tmp/site/server"), SERVER).unwrap();
    }
    // A one-off container does not keep the port from its service.
    compose(one, "job", "run -d --name=job web sleep 100000");
    wait_until("the job is known", || one.ok(&["ps"]), |listed| listed.contains("job"));
    compose(one, "old1", "up -d");
    compose(two, "old2", "up -d");
    wait_for_servers(&cluster, 8080, &["old1", "old2"]);

    let (outside, client) = (netns(cluster.fabric()), one.path(format!("/proc/{}/ns/net", one.pid("job"))));
    let mut resolver = Resolver { netns: client.clone(), cached: Vec::new(), expires_at: Instant::now() };
    let locks = [&*one, &*two].map(|docker| docker.path("/tmp/site/lock"));
    let through_either_port = |number: usize| {
        locks.iter().for_each(|lock| eventually("the lock is free", || Ok(fs::create_dir(lock)?)));
        let result = fetch(&outside, (address(number % 2), 8080).into(), DEADLINE);
        locks.iter().for_each(|lock| fs::remove_dir(lock).unwrap());
        result
    };
    let by_name = |number: usize| {
        let servers = resolver.resolve();
        fetch(&client, (servers[number % servers.len()], 80).into(), Duration::from_secs(1))
    };
    with_clients(through_either_port, by_name, || {
        compose(one, "new1", "up -d");
        wait_for_servers(&cluster, 8080, &["new1", "old2"]);
        compose(two, "new2", "up -d");
        wait_for_servers(&cluster, 8080, &["new1", "new2"]);
    });

    wait_until("the name has both replicas", || resolver.resolve().len(), |count| *count == 2);
    let lost: Ipv4Addr =
        two.says("{{.NetworkSettings.Networks.blue.IPAddress}}", "site-web-1").parse().unwrap();
    // Without the cable, the host cannot close its connections.
    cluster.set_cable(1, false);
    two.cut_power();
    let (has_recovered, mut served) = (AtomicBool::new(false), 0);
    let by_name = |number: usize| {
        let servers = resolver.resolve();
        assert!(served == 0 || !servers.contains(&lost), "the lost replica is back in DNS");
        let server = servers[number % servers.len()];
        if server == lost {
            return fetch(&client, (server, 80).into(), Duration::from_millis(10));
        }
        fetch(&client, (server, 80).into(), DEADLINE).unwrap();
        served += usize::from(!servers.contains(&lost));
        has_recovered.store(served >= 20, Ordering::Relaxed);
        Ok(())
    };
    with_clients(
        |_| fetch(&outside, (address(0), 8080).into(), DEADLINE),
        by_name,
        || {
            wait_until(
                "the name leads only to the other replica",
                || has_recovered.load(Ordering::Relaxed),
                |is| *is,
            );
        },
    );
}

#[test]
fn a_shared_port_avoids_a_replica_whose_health_check_does_not_pass() {
    let (hosts, cluster) = engines(&[], 2);
    cluster.fabric().sh("ip address add 10.8.0.254/24 dev bridge0");
    let [one, two] = &hosts[..] else { panic!("there are two") };
    let start = |docker: &Docker, name: &str| {
        let options = format!(
            "run -d --name={name} --hostname={name} --network=name=blue,alias=web,driver-opt=vswitch.publish=8080:80 \
             --health-interval=1s --health-retries=1 --health-start-period=1h"
        );
        let mut command: Vec<&str> = options.split(' ').collect();
        command.extend(["--health-cmd=test -e /ready", "busybox", "httpd", "-f", "-h", "/etc"]);
        docker.does(&command);
    };
    one.does(&CREATE);
    two.does(&CREATE);

    // Without a healthy replica, those that are starting get the clients.
    start(one, "first");
    start(two, "second");
    wait_for_servers(&cluster, 8080, &["first", "second"]);

    one.does(&["exec", "first", "touch", "/ready"]);
    expect_only(&cluster, "first");
    let netns = one.path(format!("/proc/{}/ns/net", one.pid("first")));
    let mut resolver = Resolver { netns, cached: Vec::new(), expires_at: Instant::now() };
    wait_until("the name ignores the health status", || resolver.resolve().len(), |count| *count == 2);
    let warning = "the shared ports of container second, because its health check is not passing";
    wait_until(warning, || one.ctl(&["cluster", "health"]).stdout, |shown| shown.contains(warning));

    // The replica recovers during a passing fault.
    cluster.set_cable(1, false);
    wait_until("the name avoids the lost host", || resolver.resolve().len(), |count| *count == 1);
    two.does(&["exec", "second", "touch", "/ready"]);
    cluster.set_cable(1, true);
    wait_for_servers(&cluster, 8080, &["first", "second"]);
    one.does(&["exec", "first", "rm", "/ready"]);
    expect_only(&cluster, "second");
}

/// Waits until one replica answers all clients of both nodes. Eight clients can all go to one replica by chance.
fn expect_only(cluster: &Cluster, name: &str) {
    let curl = ["curl", "-s", "--fail-early", "-m", "2", "http://10.8.0.[1-2]:8080/hostname?[1-20]"];
    wait_until(
        &format!("only {name} gets clients"),
        || cluster.fabric().run(&curl).stdout,
        |answers| answers.lines().filter(|line| *line == name).count() == 40,
    );
}

/// Unpauses the container `first` through this Docker socket when a test fails. With cgroup v1, a frozen process cannot be killed, so
/// its machine would never shut down.
struct UnpauseOnFailure(PathBuf);

impl Drop for UnpauseOnFailure {
    fn drop(&mut self) {
        if thread::panicking() {
            // The container may not be paused.
            let _ = http::Request::new("POST", "/containers/first/unpause").send(&self.0);
        }
    }
}

#[test]
fn a_shared_port_avoids_a_paused_replica() {
    let (mut hosts, cluster) = engines(&[], 2);
    cluster.fabric().sh("ip address add 10.8.0.254/24 dev bridge0");
    let [one, two] = &mut hosts[..] else { panic!("there are two") };
    for (docker, name) in [(&*one, "first"), (&*two, "second")] {
        docker.does(&CREATE);
        serve(docker, name, &["--network=name=blue,alias=web,driver-opt=vswitch.publish=8080:80"]);
    }
    wait_for_servers(&cluster, 8080, &["first", "second"]);

    let _unpause = UnpauseOnFailure(one.path("/run/docker.sock"));
    one.does(&["pause", "first"]);
    expect_only(&cluster, "second");
    let warning = "the shared ports of container first, because it is paused";
    wait_until(warning, || two.ctl(&["cluster", "health"]).stdout, |shown| shown.contains(warning));

    // Docker sends no event about a container that was paused before the daemon started.
    one.kill9();
    one.start();
    expect_only(&cluster, "second");
    one.does(&["unpause", "first"]);
    wait_for_servers(&cluster, 8080, &["first", "second"]);
}
