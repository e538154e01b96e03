//! The addresses under which a Docker container sees its clients, with Docker's bridge as the control.

use vswitch_tests::docker::Docker;
use vswitch_tests::outside::SERVER;
use vswitch_tests::{Lab, Outside};

use crate::gateway::client_addresses::{DUMMY, MailServer, TWO_PORTS};

#[test]
fn external_clients_never_appear_inside_the_subnet() {
    let outside = Outside::new();
    let docker = Docker::beside(Lab::with(outside.machine(), &["--docker-plugin"]));

    // The oldest engine runs without firewall rules, so its bridges publish no ports.
    let drivers: &[&str] = if docker.version() >= 26 { &["bridge", "vswitch"] } else { &["vswitch"] };
    for &driver in drivers {
        docker.does(&["network", "create", "-d", driver, &format!("of-{driver}")]);
        docker.starts("mail", &[&[format!("--net=of-{driver}").as_str()], &TWO_PORTS[..]].concat());
        let server = MailServer::open(&docker.netns_of("mail"), &outside);

        server.assert_sees_at_two_ports(0, &SERVER[0].to_string());
        // Docker's own proxy shows IPv6 clients as the gateway.
        if driver == "vswitch" {
            server.assert_sees_at_two_ports(1, DUMMY[0]);
        }

        drop(server);
        docker.removes_containers();
    }
}
