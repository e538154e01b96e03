//! Networks whose driver is a third-party Docker plugin. One test driver is implemented here, with veth pairs on a Linux bridge.
//! The other is a second `vswitchd`.

use std::collections::BTreeSet;
use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::{Context, ensure};
use serde_json::{Value, json};
use vswitch_tests::ctl::assert_says;
use vswitch_tests::lab::DATA_DIR;
use vswitch_tests::process::Process;
use vswitch_tests::wait::{eventually, wait_until};
use vswitch_tests::{Host, Lab};

const SOCKET: &str = "/run/docker/plugins/kernel.sock";

/// How the driver responds to requests for an interface.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Mood {
    Works,
    /// The driver works, but writes its keys in lowercase and sends null for what it lacks, which Docker accepts.
    Lowercase,
    /// The driver never responds.
    Hangs,
    /// The driver lends the existing interface `lent0` instead of creating one.
    Lends,
    /// The driver names an interface that does not exist.
    Lies,
    Refuses,
}

/// A driver whose networks are Linux bridges.
struct Kernel<'a> {
    host: &'a Host,
    mood: Mutex<Mood>,
    is_stopping: AtomicBool,
    calls: Mutex<Vec<String>>,
    /// Addresses that the driver has assigned.
    assigned: Mutex<BTreeSet<String>>,
}

impl Kernel<'_> {
    fn answer(&self, call: &str, request: &Value) -> Value {
        let short = |key: &str| request[key].as_str().unwrap_or_default()[..10].to_owned();
        match call {
            "Plugin.Activate" => json!({ "Implements": ["NetworkDriver", "IpamDriver"] }),
            "IpamDriver.GetDefaultAddressSpaces" => json!({ "LocalDefaultAddressSpace": "here" }),
            "IpamDriver.RequestPool" => {
                assert_eq!(
                    (&request["AddressSpace"], &request["Options"]["rack"]),
                    (&json!("here"), &json!("7"))
                );
                let data = match request["Pool"].as_str() {
                    Some("10.7.0.0/24") => json!({ "com.docker.network.gateway": "10.7.0.254/24" }),
                    _ => json!({}),
                };
                json!({ "PoolID": "pool", "Pool": "10.7.0.0/24", "Data": data })
            }
            "IpamDriver.GetCapabilities" => json!({ "RequiresMACAddress": true }),
            "IpamDriver.RequestAddress"
                if request["Options"]["RequestAddressType"].is_null()
                    && request["Options"]["com.docker.network.endpoint.macaddress"].is_null() =>
            {
                json!({ "Error": "an interface has a MAC address" })
            }
            "IpamDriver.RequestAddress" => {
                assert_eq!(request["PoolID"], "pool");
                let mut assigned = self.assigned.lock().unwrap();
                let wanted = request["Address"].as_str().filter(|text| !text.is_empty()).map(String::from);
                let free = || (1..).map(|n| format!("10.7.0.{}", n * 10)).find(|ip| !assigned.contains(ip));
                let address = wanted.or_else(free).unwrap();
                assigned.insert(address.clone());
                json!({ "Address": format!("{address}/24") })
            }
            "IpamDriver.ReleaseAddress" => {
                assert!(self.assigned.lock().unwrap().remove(request["Address"].as_str().unwrap()));
                json!({})
            }
            "NetworkDriver.CreateNetwork" => {
                let aux = request["IPv4Data"][0]["AuxAddresses"].as_object().unwrap();
                assert!(aux.values().all(|ip| ip.as_str().unwrap().ends_with("/24")), "{aux:?}");
                let (bridge, gateway) =
                    (short("NetworkID"), request["IPv4Data"][0]["Gateway"].as_str().unwrap());
                let script = format!(
                    "ip link add br{bridge} type bridge forward_delay 0 &&
                     ip addr add {gateway} dev br{bridge} && ip link set br{bridge} up"
                );
                match self.host.run(&["sh", "-c", &script]).code {
                    0 => json!({}),
                    _ => json!({ "Err": "the network exists" }),
                }
            }
            "NetworkDriver.DeleteNetwork" => {
                self.host.sh(&format!("ip link del br{}", short("NetworkID")));
                json!({})
            }
            "NetworkDriver.Join" => {
                let (bridge, endpoint) = (short("NetworkID"), short("EndpointID"));
                self.host.sh(&format!(
                    "ip link add v{endpoint} type veth peer name p{endpoint}
                     ip link set p{endpoint} master br{bridge} up"
                ));
                json!({
                    "InterfaceName": { "SrcName": format!("v{endpoint}"), "DstPrefix": "eth" },
                    "Gateway": "10.5.0.1",
                    "StaticRoutes": [{ "Destination": "192.0.2.0/24", "RouteType": 0, "NextHop": "10.5.0.1" }],
                })
            }
            _ => json!({}),
        }
    }

    fn serve(&self, stream: UnixStream) -> anyhow::Result<()> {
        let mut reader = BufReader::new(&stream);
        let mut line = String::new();
        reader.read_line(&mut line)?;
        let call = line.split(' ').nth(1).context("no path")?.trim_start_matches('/').to_owned();
        let mut length = 0;
        while line != "\r\n" {
            line.clear();
            reader.read_line(&mut line)?;
            if let Some(value) = line.to_lowercase().strip_prefix("content-length:") {
                length = value.trim().parse()?;
            }
        }
        let mut body = vec![0; length];
        reader.read_exact(&mut body)?;
        self.calls.lock().unwrap().push(call.clone());
        let is_interface = ["NetworkDriver.CreateEndpoint", "NetworkDriver.Join"].contains(&call.as_str());
        let mood = *self.mood.lock().unwrap();
        let mut answer = match mood {
            Mood::Hangs if is_interface => {
                // Block until the client gives up.
                let _ = reader.read(&mut [0]);
                return Ok(());
            }
            Mood::Refuses if is_interface => json!({ "Err": "it does not want to" }),
            Mood::Lends if call == "NetworkDriver.Join" => {
                json!({ "InterfaceName": { "SrcName": "lent0" } })
            }
            Mood::Lies if call == "NetworkDriver.Join" => {
                json!({ "InterfaceName": { "SrcName": "nowhere0" } })
            }
            _ => self.answer(&call, &serde_json::from_slice(&body)?),
        };
        let answer = match mood {
            Mood::Lowercase => {
                answer["GatewayIPv6"] = Value::Null;
                answer
                    .to_string()
                    .to_lowercase()
                    .replace("networkdriver", "NetworkDriver")
                    .replace("ipamdriver", "IpamDriver")
            }
            _ => answer.to_string(),
        };
        write!(
            &stream,
            "HTTP/1.1 200 OK\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{answer}",
            answer.len()
        )?;
        Ok(())
    }
}

/// Runs `test` while a driver named `kernel` is serving.
fn with_driver(host: &Host, test: impl FnOnce(&Kernel<'_>)) {
    let socket = host.path(SOCKET);
    fs::create_dir_all(socket.parent().unwrap()).unwrap();
    let _ = fs::remove_file(&socket);
    let listener = UnixListener::bind(&socket).unwrap();
    listener.set_nonblocking(true).unwrap();
    let (mood, calls) = (Mutex::new(Mood::Works), Mutex::default());
    let driver =
        Kernel { host, mood, is_stopping: AtomicBool::new(false), calls, assigned: Mutex::default() };
    thread::scope(|scope| {
        let driver = &driver;
        scope.spawn(move || {
            while !driver.is_stopping.load(Ordering::Relaxed) {
                match listener.accept() {
                    Ok((stream, _)) => drop(scope.spawn(move || {
                        stream.set_nonblocking(false).unwrap();
                        // Ignore errors, because some tests make the client give up.
                        let _ = driver.serve(stream);
                    })),
                    Err(_) => thread::sleep(Duration::from_millis(5)),
                }
            }
        });
        let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| test(driver)));
        driver.is_stopping.store(true, Ordering::Relaxed);
        if let Err(panic) = outcome {
            std::panic::resume_unwind(panic);
        }
    });
}

#[test]
fn containers_get_name_servers_that_they_can_reach() {
    let lab = Lab::new();
    vswitch_tests::outside::own_configuration(&lab);
    lab.sh("mkdir -p /run/systemd/resolve");
    with_driver(&lab, |_| {
        let created = lab.ctl(&[
            "network",
            "create",
            "-d",
            "kernel",
            "--subnet=10.5.0.0/24",
            "-o",
            "vswitch.egress=off",
            "ext",
        ]);
        assert!(
            created.code == 0 && created.stderr.contains("does not apply the option vswitch.egress"),
            "{created:?}"
        );
        let servers = |flag: &str, own: &str, upstream: &str| {
            let lines = |servers: &str| {
                servers.split_whitespace().map(|ip| format!("nameserver {ip}\n")).collect::<String>()
            };
            fs::write(lab.path("/etc/resolv.conf"), lines(own)).unwrap();
            fs::write(lab.path("/run/systemd/resolve/resolv.conf"), lines(upstream)).unwrap();
            let file = lab.ok(&["run", "--rm", flag, "--", "cat", "/etc/resolv.conf"]);
            file.lines().filter_map(|line| line.strip_prefix("nameserver ")).collect::<Vec<_>>().join(" ")
        };
        assert_eq!(servers("--net=ext", "127.0.0.53", "192.0.2.1 fe80::1%lo"), "192.0.2.1");
        assert_eq!(servers("--net=ext", "::1 192.0.2.2", "192.0.2.1"), "192.0.2.2");
        assert_eq!(servers("--net=ext", "127.0.0.1", ""), "");
        assert_eq!(servers("--net=host", "127.0.0.53", "192.0.2.1"), "127.0.0.53");
        let published = lab.ctl(&["run", "--rm", "--net=ext", "-p", "8080:80", "--", "true"]);
        assert!(published.stderr.contains("network ext has no vswitch gateway"), "{published:?}");
        lab.run_idle("moved", &[]);
        lab.ok(&["network", "connect", "ext", "moved"]);
        lab.ok(&["network", "disconnect", "bridge", "moved"]);
        let file = || lab.exec_ok("moved", &["cat", "/etc/resolv.conf"]);
        wait_until("it asks the host's server", file, |file| file.contains("nameserver 192.0.2.1\n"));
    });
}

#[test]
fn containers_have_interfaces_of_a_driver_that_is_not_ours() {
    let lab = Lab::new();
    with_driver(&lab, |driver| {
        let addresses = ["--subnet=10.5.0.0/24", "--aux-address=router=10.5.0.9"];
        lab.ok(
            &[&["network", "create", "-d", "kernel"], &addresses[..], &["-o", "colour=red", "ext"]].concat()
        );
        assert_eq!(lab.inspect_network("ext").driver, "kernel");
        lab.run_idle("a", &["--net=ext"]);
        lab.run_idle("b", &["--net=ext"]);
        assert_eq!(lab.address("a", "ext"), "10.5.0.2");
        for target in ["b", "10.5.0.1"] {
            lab.assert_reaches("a", target);
        }
        let routes = lab.exec_ok("a", &["ip", "route"]);
        assert!(
            routes.contains("default via 10.5.0.1") && routes.contains("192.0.2.0/24 via 10.5.0.1"),
            "{routes}"
        );
        // Connect a container from a vswitch network to the driver's network too, and disconnect it again.
        lab.ok(&["network", "create", "own"]);
        lab.run_idle("c", &["--net=own"]);
        // An interface of another program has the same name, and is left alone.
        lab.exec_ok("c", &["ip", "tuntap", "add", "eth1", "mode", "tap"]);
        assert_says(&lab.fails(&["network", "connect", "ext", "c"], 1), &["eth1"]);
        lab.exec_ok("c", &["ip", "link", "del", "eth1"]);
        lab.ok(&["network", "connect", "ext", "c"]);
        lab.assert_reaches("c", "a");
        lab.ok(&["network", "disconnect", "ext", "c"]);
        assert!(!lab.exec_ok("c", &["ip", "-o", "link"]).contains("eth1"));
        assert_says(&lab.fails(&["network", "rm", "ext"], 4), &["network ext is in use by a, b:"]);
        lab.ok(&["rm", "-f", "a", "b", "c"]);
        // The gateway has interfaces of its own.
        let links = || lab.sh("ip -o link | sed '/: vswitch0[@:]/d; /: vsw-host@/d'");
        wait_until("the driver's interfaces are gone", links, |links| {
            !links.contains("veth") && !links.contains(": v")
        });
        lab.ok(&["network", "rm", "ext"]);
        assert!(!lab.sh("ip -o link").contains(": br"));
        let calls = driver.calls.lock().unwrap();
        let count = |call: &str| calls.iter().filter(|made| made.ends_with(call)).count();
        assert!(count(".Join") == 4 && count(".Leave") >= 4 && count(".DeleteEndpoint") >= 4, "{calls:?}");
    });
}

#[test]
fn addresses_are_assigned_by_another_driver() {
    let lab = Lab::new();
    with_driver(&lab, |driver| {
        let assigned = || driver.assigned.lock().unwrap().iter().cloned().collect::<Vec<_>>().join(" ");
        lab.ok(&["network", "create", "--ipam-driver=kernel", "--ipam-opt=rack=7", "net"]);
        assert_eq!(assigned(), "10.7.0.10", "the gateway");
        assert_eq!(lab.inspect_network("net").ipam.config[0].gateway, "10.7.0.10");
        lab.run_idle("a", &["--net=net"]);
        lab.run_idle("b", &["--net=net", "--ip=10.7.0.99"]);
        assert_eq!(
            (lab.address("a", "net"), lab.address("b", "net")),
            ("10.7.0.20".into(), "10.7.0.99".into())
        );
        lab.assert_reaches("a", "b");
        // The address is released both when a container is rejected and when it is disconnected.
        lab.fails(&["run", "-d", "--name=a", "--net=net", "sleep", "1"], 4);
        lab.ok(&["network", "disconnect", "net", "b"]);
        wait_until("only one container has an address", assigned, |now| *now == "10.7.0.10 10.7.0.20");
        lab.ok(&["restart", "-t", "0", "a"]);
        assert_eq!(lab.address("a", "net"), "10.7.0.20");
        lab.ok(&["rm", "-f", "a", "b"]);
        lab.ok(&["network", "rm", "net"]);
        assert!(driver.calls.lock().unwrap().last().unwrap().ends_with("ReleasePool"));
        // An explicit gateway takes precedence over the gateway that the driver reports.
        let create =
            ["network", "create", "--ipam-driver=kernel", "--ipam-opt=rack=7", "--subnet=10.7.0.0/24"];
        for (options, gateway) in [(&[][..], "10.7.0.254"), (&["--gateway=10.7.0.1"], "10.7.0.1")] {
            lab.ok(&[&create, options, &["net"]].concat());
            assert_eq!(lab.inspect_network("net").ipam.config[0].gateway, gateway);
            lab.ok(&["network", "rm", "net"]);
        }
        assert_eq!(assigned(), "");
    });
}

#[test]
fn responses_of_a_driver_may_have_any_letter_case() {
    let lab = Lab::new();
    with_driver(&lab, |driver| {
        *driver.mood.lock().unwrap() = Mood::Lowercase;
        lab.ok(&["network", "create", "-d", "kernel", "--subnet=10.5.0.0/24", "ext"]);
        lab.ok(&["network", "create", "--internal", "--ipam-driver=kernel", "--ipam-opt=rack=7", "net"]);
        lab.run_idle("a", &["--net=ext", "--net=net"]);
        assert_eq!(lab.address("a", "net"), "10.7.0.20");
        let routes = lab.exec_ok("a", &["ip", "route"]);
        assert!(
            routes.contains("default via 10.5.0.1") && routes.contains("192.0.2.0/24 via 10.5.0.1"),
            "{routes}"
        );
    });
}

#[test]
fn containers_and_their_interfaces_outlive_the_daemon() {
    let mut lab = Lab::new();
    let socket = "--docker-plugin=/run/docker/plugins/other.sock";
    // Another vswitchd, as the driver `other`.
    let other =
        Process::spawn(&lab, &["vswitchd", "--data-dir=/tmp/other", "--socket=/tmp/other.sock", socket]);
    other.wait_for("ready");
    lab.ok(&["network", "create", "-d", "other", "--subnet=10.5.0.0/24", "ext"]);
    lab.run_idle("a", &["--net=ext"]);
    lab.run_idle("b", &["--net=ext"]);
    lab.assert_reaches("a", "b");
    let ports = lab.ok(&["-H", "unix:///tmp/other.sock", "port", "ls", "--format={{.ipv4}}"]);
    assert_eq!(ports, "10.5.0.2\n10.5.0.3\n", "the other one forwards their frames");
    lab.kill9();
    lab.start();
    lab.assert_reaches("a", "b");
    // The driver is notified of a container that exited while the daemon was down.
    let process = lab.inspect("b").state.pid;
    lab.kill9();
    lab.sh(&format!("kill -9 {process}"));
    lab.start();
    let ports = || lab.ok(&["-H", "unix:///tmp/other.sock", "port", "ls", "--format={{.ipv4}}"]);
    wait_until("the other one has one interface", ports, |ports| *ports == "10.5.0.2\n");
    lab.ok(&["rm", "-f", "a", "b"]);
    lab.ok(&["network", "rm", "ext"]);
    assert_eq!(lab.ok(&["-H", "unix:///tmp/other.sock", "port", "ls", "--format={{.ipv4}}"]), "");
}

#[test]
fn a_driver_that_fails_costs_its_own_network_only() {
    let lab = Lab::new();
    let unknown = lab.fails(&["network", "create", "-d", "kernel", "ext"], 2);
    assert_says(&unknown, &["there is no driver \"kernel\"", "bridge, overlay or macvlan"]);
    with_driver(&lab, |driver| {
        lab.ok(&["network", "create", "-d", "kernel", "--subnet=10.5.0.0/24", "ext"]);
        let run = ["run", "-d", "--name=a", "--net=ext", "sleep", "1"];
        for (mood, reason) in
            [(Mood::Refuses, "it does not want to"), (Mood::Lies, "its interface nowhere0 does not exist")]
        {
            *driver.mood.lock().unwrap() = mood;
            assert_says(&lab.fails(&run, 1), &[reason]);
            assert_eq!(lab.ok(&["ps", "-aq"]), "");
        }
        *driver.mood.lock().unwrap() = Mood::Hangs;
        thread::scope(|scope| {
            let host: &Host = &lab;
            let hanging = scope.spawn(move || host.fails(&run, 1));
            eventually("the driver is asked", || {
                let calls = driver.calls.lock().unwrap();
                ensure!(calls.last().is_some_and(|call| call.ends_with("CreateEndpoint")), "{calls:?}");
                Ok(())
            });
            // Other containers do not wait for the hanging driver.
            host.run_idle("other", &[]);
            assert!(!hanging.is_finished(), "the driver still hangs");
            assert!(hanging.join().unwrap().contains("did not answer"), "the driver is named");
        });
        *driver.mood.lock().unwrap() = Mood::Works;
        lab.run_idle("a", &["--net=ext"]);
        lab.ok(&["rm", "-f", "a"]);
    });
    // The driver has exited, so the error names its socket.
    assert_says(
        &lab.fails(&["run", "-d", "--net=ext", "sleep", "1"], 1),
        &["/run/docker/plugins/kernel.sock"],
    );
    assert!(lab.fails(&["network", "rm", "ext"], 1).contains("use -f"));
    lab.ok(&["network", "rm", "-f", "ext"]);
}

#[test]
fn an_interface_that_a_driver_lends_goes_back_when_its_container_ends() {
    let host = Host::new();
    let start = || {
        let daemon = Process::spawn(&host, &["vswitchd", "--data-dir", DATA_DIR]);
        daemon.wait_for("ready");
        daemon
    };
    host.sh("ip link add lent0 address 02:00:00:00:00:77 type veth peer name far0");
    let is_back = || {
        let link = || host.run(&["ip", "-o", "link", "show", "lent0"]);
        wait_until("the interface is back", link, |link| link.stdout.contains("02:00:00:00:00:77"));
    };
    with_driver(&host, |driver| {
        let mut daemon = start();
        host.ok(&["network", "create", "-d", "kernel", "--subnet=10.5.0.0/24", "ext"]);
        *driver.mood.lock().unwrap() = Mood::Lends;
        host.run_idle("a", &["--net=ext"]);
        assert!(host.exec_ok("a", &["ip", "addr"]).contains("10.5.0.2/24"));
        assert_ne!(host.run(&["ip", "link", "show", "lent0"]).code, 0, "it is in the container");
        host.ok(&["kill", "a"]);
        is_back();
        // Another container can borrow the interface. This one exits while the daemon is down.
        host.run_idle("b", &["--net=ext"]);
        let process = host.inspect("b").state.pid;
        daemon.signal("KILL");
        daemon.wait();
        host.sh(&format!("kill -9 {process}"));
        let daemon = start();
        is_back();
        // A container that keeps running keeps the interface.
        host.ok(&["start", "a"]);
        drop(daemon);
        let _daemon = start();
        assert!(host.exec_ok("a", &["ip", "addr"]).contains("10.5.0."));
        host.ok(&["network", "disconnect", "ext", "a"]);
        is_back();
        assert_eq!(host.sh("ls -A /run/*.lent"), "", "nothing is left of what was lent");
    });
}
