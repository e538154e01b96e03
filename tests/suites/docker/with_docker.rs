use anyhow::ensure;
use serde_json::{Value, json};
use vswitch_tests::ctl::{assert_says, remedy};
use vswitch_tests::docker::Docker;
use vswitch_tests::wait::{eventually, wait_until};

/// Runs one test scenario ("story") on shared machines, which take longer to start than many scenarios take to run. Prints the
/// scenario's name, so that a failure can be traced to it.
fn tell<M>(machines: M, story: impl FnOnce(M)) {
    println!("story: {}", std::any::type_name_of_val(&story));
    story(machines);
}

/// Runs a test scenario on a Docker Engine, and then cleans up so that the next scenario finds the engine empty.
fn tell_engine(docker: &Docker, story: impl FnOnce(&Docker)) {
    tell(docker, story);
    docker.clears();
}

#[path = "bridges.rs"]
mod bridges;
#[path = "client_addresses.rs"]
mod client_addresses;
#[path = "cluster_ports.rs"]
pub mod cluster_ports;
#[path = "command_line.rs"]
mod command_line;
#[path = "external_names.rs"]
mod external_names;
#[path = "faults.rs"]
mod faults;
#[path = "guide.rs"]
mod guide;
#[path = "hosts.rs"]
mod hosts;
#[path = "inputs.rs"]
mod inputs;
#[path = "labs.rs"]
mod labs;
#[path = "like_a_bridge.rs"]
mod like_a_bridge;
#[path = "lookups.rs"]
mod lookups;
#[path = "names.rs"]
mod names;
#[path = "options.rs"]
pub mod options;
#[path = "own_name.rs"]
mod own_name;
#[path = "pools.rs"]
mod pools;
#[path = "ports.rs"]
mod ports;
#[path = "replicas.rs"]
mod replicas;
#[path = "resolver.rs"]
mod resolver;
#[path = "restrictions.rs"]
mod restrictions;
#[path = "run_flags.rs"]
mod run_flags;
#[path = "services.rs"]
mod services;
#[path = "without_ipv6.rs"]
mod without_ipv6;
