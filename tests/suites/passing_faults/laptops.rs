//! A laptop that moves between the servers' network, which is its office, and a home behind a router.

use std::net::UdpSocket;
use std::time::Instant;

use vswitch_tests::cluster::address;
use vswitch_tests::ctl::assert_says;
use vswitch_tests::nat::Router;
use vswitch_tests::wait::wait_until;

use super::site::Network::{Plain, Secret};
use super::site::Site;
use crate::home_routers::wait_for_traffic;

/// The server that exchanges traffic with the laptop.
const SERVER: usize = 0;

struct Commute {
    site: Site,
    router: Router,
    laptop: usize,
    /// A socket in the encrypted network on the server, and one on the laptop.
    sockets: [UdpSocket; 2],
}

impl Commute {
    /// Takes a site whose last node is the laptop.
    fn new(site: Site, router: Router) -> Commute {
        let laptop = site.cluster.labs.len() - 1;
        (0..laptop).for_each(|server| site.add_uplink(server));

        let sockets = [SERVER, laptop].map(|host| site.run_replica(host, Secret));
        wait_for_traffic(&sockets, "the start");
        Commute { site, router, laptop, sockets }
    }

    fn go_to_office(&self) {
        let laptop = self.site.lab(self.laptop);
        laptop.sh("ip link delete u0");
        self.site.cluster.connect(self.laptop, laptop);

        wait_for_traffic(&self.sockets, "the move to the office");
        self.site.wait_for_address(self.laptop, &format!("{}:7946", address(self.laptop)), &[]);
        self.site.cluster.wait_until_settled();
    }

    fn go_home(&self) {
        self.router.connect(self.site.lab(self.laptop), 10);
        wait_for_traffic(&self.sockets, "the move to the home");
    }

    fn wait_until_behind_nat(&self) {
        let begun = Instant::now();
        self.site.wait_for_address(self.laptop, "behind NAT", &[]);
        println!("the laptop was behind NAT after another {:.1?}", begun.elapsed());

        wait_for_traffic(&self.sockets, "the change to a node behind NAT");
        self.site.cluster.wait_until_settled();
    }

    /// The container leaves an idle address and eight spare ones.
    fn go_home_after_using_the_unencrypted_network(&self) {
        let laptop = self.site.lab(self.laptop);
        laptop.run_idle("visitor", &["--net=plain"]);
        laptop.wait_for_spares(2);
        laptop.ok(&["rm", "-f", "visitor"]);

        self.go_home();
        self.wait_until_behind_nat();
        assert_says(&laptop.fails(&["run", "-d", "--net=plain", "sleep", "1"], 4), &["behind NAT"]);
    }

    fn shut_down_and_start_at_home(&mut self) {
        let laptop = &mut self.site.cluster.labs[self.laptop];
        assert_eq!(laptop.term(), 0);
        self.router.connect(laptop, 10);
        laptop.start();

        wait_for_traffic(&self.sockets, "the start at home");
        self.wait_until_behind_nat();
    }

    /// The laptop stays an ordinary node meanwhile, so its traffic cannot have waited for a change of that.
    fn go_home_with_a_container_in_the_unencrypted_network(&self) {
        let laptop = self.site.lab(self.laptop);
        self.site.run_replica(self.laptop, Plain);
        self.go_home();

        let obstacle = format!("container plain{} uses the unencrypted network plain", self.laptop);
        let doctor = || laptop.ctl(&["doctor"]).stdout;
        let shown =
            wait_until(&obstacle, doctor, |shown| shown.contains(&obstacle) && shown.contains("has moved"));
        assert!(!["--vtep", "--listen"].iter().any(|flag| shown.contains(flag)), "{shown}");
        println!("{shown}");
        self.site.transfer(SERVER, self.laptop, Secret);
        assert_ne!(self.site.shown_address(SERVER, self.laptop), "behind NAT");

        // Without a leader, the container's lease stays in the cluster's state.
        laptop.ok(&["stop", "-t0", &format!("plain{}", self.laptop)]);
        self.wait_until_behind_nat();
        wait_until("the obstacle is gone", doctor, |shown| !shown.contains(&obstacle));
    }
}

fn joined_at_home() -> Commute {
    let mut site = Site::new(0);
    let router = Router::new(&site.cluster, 10, 1, "random");
    site.join(router.add_host(10));
    Commute::new(site, router)
}

fn joined_in_the_office(voters: usize) -> Commute {
    let mut site = Site::with_voters(voters);
    site.join(site.cluster.plug(voters));
    let router = Router::new(&site.cluster, 10, 1, "random");
    Commute::new(site, router)
}

#[test]
fn a_laptop_that_joined_at_home_returns_from_the_office() {
    let mut commute = joined_at_home();
    commute.go_to_office();
    commute.shut_down_and_start_at_home();

    commute.go_to_office();
    commute.go_home_after_using_the_unencrypted_network();
}

#[test]
fn a_laptop_that_joined_in_the_office_works_at_home() {
    let commute = joined_in_the_office(1);
    commute.go_home_after_using_the_unencrypted_network();

    commute.go_to_office();
    commute.go_home_with_a_container_in_the_unencrypted_network();
}

#[test]
fn a_laptop_starts_at_home_under_another_leader() {
    let mut commute = joined_in_the_office(3);
    let cluster = &commute.site.cluster;
    let former = cluster.leader(SERVER);
    cluster.set_cable(former, false);
    wait_until("another voter leads", || cluster.leader((former + 1) % 3), |leader| *leader != former);
    cluster.set_cable(former, true);
    cluster.wait_until_settled();

    commute.shut_down_and_start_at_home();
    commute.go_to_office();
}
