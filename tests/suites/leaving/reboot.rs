//! The attached host of a node that reboots while it cannot use its cluster.

use vswitch_tests::boot::Machine;

use super::*;

with_each_interface! {
    the_host_sends_nothing_unencrypted,
}

/// An address that the network routes through one of its containers.
const ROUTED: &str = "10.6.0.1";

/// A cluster like that of [`two_nodes`], whose learner can reboot. Its host is in `blue` and in the single-host network `local`.
struct Site {
    machine: Machine,
    cluster: Cluster,
}

impl Site {
    fn new(ports: &str) -> Site {
        let machine = Machine::new(1, &["--listen=10.8.0.2:7946", "--node-name=host1", "--ports", ports]);
        let mut site = Site { machine, cluster: Cluster::unjoined(1) };
        site.plug();

        let lab = site.machine.lab();
        lab.start();
        found(&site.cluster.labs[0], lab, &["--opt=vswitch.route=10.6.0.0/24=10.5.0.9"]);
        lab.ok(&["network", "create", "--subnet=10.7.0.0/24", "local"]);
        for network in ["blue", "local"] {
            lab.ok_again(&["network", "connect", network, "host"]);
        }
        site
    }

    fn plug(&mut self) {
        self.cluster.connect(1, self.machine.lab());
        add_default_routes(self.machine.lab());
    }

    /// Reboots the learner, without starting its daemon.
    fn reboot(&mut self) {
        self.cluster.fabric().sh("ip link delete port1");
        self.machine.reboot();
        self.plug();
    }

    fn wait_for_interfaces(&mut self, after: &str) {
        let lab = self.machine.lab();
        for (ip, interface) in [("10.5.0.200", "vsw-blue"), (ROUTED, "vsw-blue"), ("10.7.0.9", "vsw-local")] {
            println!("checking {ip} after {after}");
            wait_for_route(lab, ip, interface);
        }
    }

    /// Reboots the learner and checks its host's traffic. `repair` then gets the voter and the learner.
    fn check_reboot(&mut self, after: &str, repair: impl FnOnce(&Lab, &Lab)) {
        self.reboot();
        self.machine.lab().start();
        self.wait_for_interfaces(after);

        let voter = &self.cluster.labs[0];
        let lab = self.machine.lab();
        let uplink = uplink(&self.cluster);
        let sender = Sender::new("the host", netns(lab), true);
        sender.assert_has_a_way_out(&uplink);

        let traffic = Traffic::new(voter, vec![sender]);
        traffic.during(&uplink, || {
            traffic.assert_secret(after);
            repair(voter, lab);
            traffic.assert_delivered(after);
        });
        wait_until("nothing has drifted", || lab.ctl(&["verify"]), |output| output.code == 0);
    }
}

fn wait_for_route(lab: &Lab, ip: &str, interface: &str) {
    let route = || lab.sh(&format!("ip route get {ip}"));
    wait_until(&format!("{ip} is routed through {interface}"), route, |route| route.contains(interface));
}

fn the_host_sends_nothing_unencrypted(ports: &str) {
    let mut site = Site::new(ports);
    let rejoin = |voter: &Lab, lab: &Lab| {
        lab.ok(&["cluster", "leave", "--force"]);
        join(voter, lab);
    };

    site.cluster.labs[0].sh(
        "nft 'table ip cut { chain out { type filter hook output priority 0; ip daddr 10.8.0.2 drop; }; }'",
    );
    site.check_reboot("a reboot without a quorum", |voter, _| drop(voter.sh("nft delete table ip cut")));

    remove(&site.cluster.labs[0], site.machine.lab());
    site.check_reboot("a reboot of a removed node", rejoin);

    site.machine.lab().ok(&["cluster", "leave", "--force"]);
    site.check_reboot("a reboot after leaving", join);

    damage(site.machine.lab());
    site.check_reboot("a reboot with damaged files", |voter, lab| {
        voter.ok_again(&["node", "rm", "--force", "--keep-tokens", "host1"]);
        join(voter, lab);
    });
}

#[test]
fn an_interface_waits_while_the_host_has_its_own_route_to_the_subnet() {
    let mut site = Site::new("tap");

    // An older version did not write the file.
    let lab = site.machine.lab();
    lab.kill9();
    lab.sh(&format!("rm {DATA_DIR}/overlay-subnets.json"));
    lab.start();
    lab.ok(&["cluster", "leave", "--force"]);

    site.reboot();
    let lab = site.machine.lab();
    lab.sh("ip route add 10.5.0.0/16 dev u0; ip route add 10.7.0.0/16 dev u0");
    lab.start();
    lab.wait_for_log(" overlaps with 10.7.0.0/24: remove that route");
    assert!(!lab.sh("ip -o link").contains("vsw-local"));

    // The encrypted subnet stays blocked, unless the host's LAN has the same one.
    wait_for_route(lab, "10.5.0.200", "vsw-blue");
    lab.sh("ip address add 10.5.0.77/24 dev u0 metric 600");
    wait_for_route(lab, "10.5.0.200", "u0");

    lab.sh("ip address del 10.5.0.77/24 dev u0; ip route del 10.5.0.0/16; ip route del 10.7.0.0/16");
    site.wait_for_interfaces("the routes are deleted");
}

#[test]
fn a_member_blocks_an_encrypted_subnet_while_its_interface_waits() {
    let mut site = Site::new("veth");
    site.reboot();
    let lab = site.machine.lab();
    lab.sh("ip route add 10.5.0.0/16 dev u0");
    lab.start();
    lab.wait_for_log(&format!(" overlaps with {SUBNET}: remove that route"));
    wait_for_route(lab, "10.5.0.200", "vsw-blue");

    let uplink = uplink(&site.cluster);
    let traffic = Traffic::new(&site.cluster.labs[0], vec![Sender::new("the host", netns(lab), true)]);
    traffic.during(&uplink, || {
        traffic.assert_secret("a reboot with a wider route");
        lab.sh("ip route del 10.5.0.0/16");
        traffic.assert_delivered("the route is deleted");
    });
    assert!(!lab.sh(&format!("ip route show {SUBNET}")).contains("metric"));
}

#[test]
fn an_unencrypted_network_has_no_interface_after_leaving_and_a_reboot() {
    let mut site = Site::new("tap");
    site.cluster.labs[0].ok(&["network", "create", "-d", "overlay", "--subnet=10.9.0.0/24", "plain"]);
    site.machine.lab().ok_again(&["network", "connect", "plain", "host"]);
    site.machine.lab().ok(&["cluster", "leave", "--force"]);

    site.reboot();
    site.machine.lab().start();
    site.wait_for_interfaces("a reboot");
    wait_for_route(site.machine.lab(), "10.9.0.200", "u0");
}
