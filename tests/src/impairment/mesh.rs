//! Containers in one network, each with a different delay to every other.

use std::net::UdpSocket;
use std::thread;
use std::time::{Duration, Instant};

use vswitch_proto::command::{Impairment, ImpairmentRule};

use crate::Lab;
use crate::endpoint::Endpoint;

/// The containers `m0`, `m1` and so on, in the network `mesh`.
pub struct Mesh {
    sockets: Vec<UdpSocket>,
    least_delay: Duration,
}

impl Mesh {
    /// # Panics
    /// If a container or a rule cannot be created.
    pub fn new(lab: &Lab, count: usize, least_delay: Duration) -> Mesh {
        lab.ok(&["network", "create", "mesh"]);
        let names: Vec<String> = (0..count).map(|number| format!("m{number}")).collect();
        let sockets = names.iter().map(|name| Endpoint::run(lab, name, "mesh").udp(false)).collect();
        let mesh = Mesh { sockets, least_delay };

        // By default, all namespaces of a machine together can have only 1,024 dynamic neighbor entries.
        let mut neighbors = String::new();
        for (name, socket) in names.iter().zip(&mesh.sockets) {
            let address = socket.local_addr().expect("the socket is bound").ip();
            neighbors += &format!("neigh replace {address} lladdr {} dev eth0\n", lab.mac(name, "mesh"));
        }

        for (from, name) in names.iter().enumerate() {
            lab.exec_ok(name, &["sh", "-c", r#"echo "$0" | ip -batch -"#, &neighbors]);

            let mut rules = Vec::new();
            for to in (0..count).filter(|to| *to != from) {
                let impairment =
                    Impairment { delay_us: mesh.delay(from, to).as_micros() as u64, ..Impairment::default() };
                rules.push(ImpairmentRule::new(vec![names[to].parse().expect("it is a name")], impairment));
            }
            let path = format!("/v1/containers/{name}/interfaces/eth0/impairment-rules");
            assert_eq!(
                lab.http("POST", &path, &serde_json::to_string(&rules).expect("rules are plain data")).status,
                204
            );
        }
        mesh
    }

    fn delay(&self, from: usize, to: usize) -> Duration {
        self.least_delay + Duration::from_micros((2_000 * to + 40 * from) as u64)
    }

    /// Sends a datagram from each container to every other, with a gap after each. Returns how late each one arrived.
    ///
    /// # Panics
    /// If a datagram is lost or arrives early.
    pub fn exchange(&self, gap: Duration) -> Vec<Duration> {
        let start = Instant::now();
        let receive = |socket: &UdpSocket| {
            let mut due_ns = [0; 8];
            socket.recv(&mut due_ns).expect("no datagram is lost");
            start
                .elapsed()
                .checked_sub(Duration::from_nanos(u64::from_ne_bytes(due_ns)))
                .expect("no datagram is early")
        };
        let receive_all =
            &|socket| (1..self.sockets.len()).map(|_| receive(socket)).collect::<Vec<Duration>>();

        thread::scope(|scope| {
            let receivers: Vec<_> =
                self.sockets.iter().map(|socket| scope.spawn(move || receive_all(socket))).collect();
            for (from, sender) in self.sockets.iter().enumerate() {
                for (to, receiver) in self.sockets.iter().enumerate().filter(|(to, _)| *to != from) {
                    let due_ns = (start.elapsed() + self.delay(from, to)).as_nanos() as u64;
                    sender
                        .send_to(&due_ns.to_ne_bytes(), receiver.local_addr().expect("the socket is bound"))
                        .expect("the datagram is sent");
                    thread::sleep(gap);
                }
            }
            receivers
                .into_iter()
                .flat_map(|receiver| receiver.join().expect("all datagrams arrive on time"))
                .collect()
        })
    }
}
