//! Hands the VXLAN port of the hosts with a fast path to their workers, and back to the kernel. A host keeps its receiver after the
//! member that chose it has left, so the script's first container in an unencrypted overlay network causes a handover.

use vswitch_proto::api::Info;
use vswitch_tests::Lab;
use vswitch_tests::wait::wait_until;

use super::hosts::HOSTS;
use super::world::World;

const NAME: &str = "receiver";

pub fn hand_to_workers(world: &World) {
    join_briefly(world, "workers", |lab| lab.ok_again(&["vm", "add", "--name", NAME, "--net", NAME]));
}

pub fn hand_to_kernel(world: &World) {
    join_briefly(world, "kernel", |lab| lab.run_idle(NAME, &["--net", NAME]));
}

fn join_briefly(world: &World, receiver: &str, join: impl Fn(&Lab) -> String) {
    world.lab(0).ok_again(&["network", "create", "-d", "overlay", "-o", "encrypted=false", NAME]);
    world.lan.cluster.wait_until_equal();

    for host in HOSTS.into_iter().filter(|host| world.model.hosts.variants[*host].has_veth) {
        join(world.lab(host));
        let found = || world.get::<Info>(host, "info").unwrap().data_plane.tunnels;
        wait_until(&format!("host{host} receives VXLAN in the {receiver}"), found, |found| found == receiver);
        world.lab(host).ok_again(&["rm", "-f", NAME]);
    }

    world.lab(0).ok_again(&["network", "rm", NAME]);
}
