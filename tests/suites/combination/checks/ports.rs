//! Checks that published ports answer on the right hosts, and are closed everywhere else.

use std::io;
use std::net::SocketAddr;

use anyhow::ensure;
use vswitch_tests::lan::netns;
use vswitch_tests::wait::eventually;

use crate::combination::hosts::{HOSTS, lan_address};
use crate::combination::model::{Port, Reach};
use crate::combination::probes::{echo_tcp, echo_udp};
use crate::combination::world::World;

/// Size of the UDP packets, which fits the MTU of every network.
const PACKET_BYTES: u32 = 1280;

pub fn answer(world: &World) {
    for port in &world.model.used_ports {
        for host in HOSTS {
            match world.model.answer(*port, host) {
                (Reach::Always, Some(id)) => {
                    for is_ipv6 in [false, true] {
                        let address = SocketAddr::new(lan_address(host, is_ipv6), port.number);
                        let what =
                            format!("{port:?} of {} answers at {address}", world.model.containers[&id].name);
                        assert_eq!(eventually(&what, || call(world, *port, address)), id, "{what}");
                    }
                }
                (Reach::Never, _) => {
                    let address = SocketAddr::new(lan_address(host, false), port.number);
                    eventually(&format!("{port:?} is closed on host{host}"), || {
                        is_closed(world, *port, address)
                    });
                }
                _ => {}
            }
        }
    }
}

fn call(world: &World, port: Port, address: SocketAddr) -> anyhow::Result<usize> {
    let client = netns(&world.outsider);
    if port.is_udp {
        echo_udp(&client, address, "inbound", PACKET_BYTES)
    } else {
        echo_tcp(&client, address, "inbound")
    }
}

fn is_closed(world: &World, port: Port, address: SocketAddr) -> anyhow::Result<()> {
    let result = call(world, port, address);
    let error = result.as_ref().err().and_then(|error| error.downcast_ref::<io::Error>());
    ensure!(error.is_some_and(|error| error.kind() == io::ErrorKind::ConnectionRefused), "{result:?}");
    Ok(())
}
