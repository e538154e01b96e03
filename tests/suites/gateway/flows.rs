//! The output of `vswitchctl flow ls`.

use vswitch_tests::outside::{SERVER, address};
use vswitch_tests::rootless;
use vswitch_tests::wait::wait_until;

use super::datagrams::any;
use super::site::{Site, exchange};

/// Lines of `flow ls` about a container, without the header.
fn flows(site: &Site, container: &str) -> Vec<String> {
    let table = site.lab.ok(&["flow", "ls", "--container", container]);
    table.lines().skip(1).map(String::from).collect()
}

#[test]
fn flows_are_listed_while_they_exist() {
    let site = Site::new();
    site.run("other", &["--net=net"]);
    assert_eq!(flows(&site, "c"), [""; 0]);
    for (server, host) in SERVER.into_iter().zip(address(0)) {
        let (inner, outer) = site.pair("c", server);
        let (remote, own) = (outer.local_addr().unwrap(), outer.peer_addr().unwrap());
        assert_eq!(own.ip(), host);
        let listed =
            wait_until("the flow is listed", || flows(&site, "c"), |flows| flows.len() == 1).remove(0);
        let texts =
            ["tcp".to_owned(), inner.local_addr().unwrap().to_string(), remote.to_string(), own.to_string()];
        for text in texts {
            assert!(listed.contains(&text), "{text} is not in {listed}");
        }
        assert!(!rootless::is_mode() || listed.contains("socket (ordinary user)"), "{listed}");
        assert_eq!(flows(&site, "other"), [""; 0]);
        let all = site.lab.ok(&["flow", "ls"]);
        assert!(all.lines().count() == 2 && all.contains(&remote.to_string()), "{all}");
        let api = site.lab.http("GET", "/v1/flows", "");
        assert!(api.status == 200 && api.body.contains(&remote.to_string()), "{api:?}");
        exchange(&inner, &outer, 1 << 20);
        drop((inner, outer));
        wait_until("the flow is gone", || flows(&site, "c"), Vec::is_empty);
    }
    // UDP and ping traffic are listed as flows too.
    let far = site.outside.bind((SERVER[0], 0));
    let near = site.bind("c", any(SERVER[0]));
    near.send_to(b"hello", far.local_addr().unwrap()).unwrap();
    let (_, from) = far.recv_from(&mut [0; 10]).unwrap();
    site.lab.assert_reaches("c", &SERVER[1].to_string());
    let listed = flows(&site, "c").join("\n");
    // The host socket serves all destinations, so it is bound to the wildcard address.
    assert!(listed.contains("udp") && listed.contains(&format!("0.0.0.0:{}", from.port())), "{listed}");
    assert!(listed.contains("icmp") && listed.contains("socket (ping)"), "{listed}");
}
