//! Sets up Nebula on two hosts that know each other's address, so no lighthouse is needed. The traffic runs between the hosts
//! themselves, as Nebula is normally used.

use std::fs;
use std::path::Path;

use serde_json::json;

use super::wire::{self, Wire};
use super::{INTERFACE, Parts, Station, TIMEOUT, address, host, ip, need_program, use_hosts_as_containers};
use crate::lab::Lab;
use crate::lab::process::{self, Process, SHORT};

const PORT: u16 = 4242;

pub(super) fn set_up(lab: &mut Lab, dir: &Path, wire: Wire) -> anyhow::Result<Parts> {
    let program = need_program("nebula", "nebula")?;
    let cert_program = need_program("nebula-cert", "nebula")?;
    wire::lay(lab, wire)?;
    use_hosts_as_containers(lab);

    let nebula_cert = |args: &[&str]| {
        let mut command = host(lab, 0).command(&cert_program);
        command.current_dir(dir).args(args);
        process::run(command, SHORT)
    };
    nebula_cert(&["ca", "-name", "bench"])?;

    let mut switch = Vec::new();
    for index in 0..2 {
        let name = format!("host{index}");
        nebula_cert(&["sign", "-name", &name, "-ip", &address(index)])?;
        let file = format!("{name}.yml");
        fs::write(dir.join(&file), configuration(index, &name).to_string())?;

        let mut command = host(lab, index).command(&program);
        command.current_dir(dir).args(["-config", &file]);
        let mut process = Process::start("nebula", command, dir)?;
        process::wait_until("the interface of nebula", TIMEOUT, || {
            process.check_running()?;
            Ok(Station::of(host(lab, index)).ok())
        })?;
        switch.push(process);
    }

    let version = host(lab, 0).version(&program)?.map(|line| line.replace("Version:", "Nebula"));
    Ok(Parts { version, switch, helpers: Vec::new() })
}

/// Returns a host's configuration. The MTU and the queues are larger than Nebula's defaults, which limit its throughput.
fn configuration(index: usize, name: &str) -> serde_json::Value {
    let everything = json!([{"port": "any", "proto": "any", "host": "any"}]);
    json!({
        "pki": {"ca": "ca.crt", "cert": format!("{name}.crt"), "key": format!("{name}.key")},
        "static_host_map": {ip(1 - index): [format!("{}:{PORT}", wire::address(1 - index))]},
        "listen": {"host": wire::address(index), "port": PORT, "read_buffer": 8 << 20, "write_buffer": 8 << 20},
        "tun": {"dev": INTERFACE, "mtu": 1440, "tx_queue": 5000},
        "cipher": "aes",
        "firewall": {"outbound": everything, "inbound": everything},
    })
}
