//! Address pools, which the engine releases before it removes their network.

use super::*;

fn create(docker: &Docker, options: &[&str]) -> vswitch_tests::process::Output {
    let fixed = ["network", "create", "-d", "vswitch", "--ipam-driver=vswitch"];
    docker.docker(&[&fixed, options, &["n"]].concat())
}

pub fn a_subnet_is_free_as_soon_as_its_network_is_gone(docker: &Docker) {
    for subnet in ["10.99.0.0/16", "10.99.0.0/24", "10.99.0.0/16"] {
        let created = create(docker, &["--subnet", subnet]);
        assert_eq!(created.code, 0, "{subnet}: {created:?}");
        docker.starts("c1", &["--net=n"]);
        docker.assert_pings("c1", "10.99.0.1");
        docker.does(&["rm", "-f", "c1"]);
        docker.does(&["network", "rm", "n"]);
    }
    // Create more networks, with and without IPv6, than there are subnets to allocate automatically.
    for round in 0..30 {
        let has_ipv6 = round % 3 == 0;
        let subnets = if has_ipv6 { json!([{"Subnet": "fd99::/64"}]) } else { json!([]) };
        let ipam = json!({"Driver": "vswitch", "Config": subnets});
        let network = json!({"Name": "n", "Driver": "vswitch", "EnableIPv6": has_ipv6, "IPAM": ipam});
        let created = docker.request("POST", "/networks/create", &network.to_string());
        assert!(created.as_ref().is_ok_and(|answer| answer.status == 201), "round {round}: {created:?}");
        let removed = docker.request("DELETE", "/networks/n", "");
        assert!(removed.as_ref().is_ok_and(|answer| answer.status == 204), "round {round}: {removed:?}");
    }
    // A container of the lab runner is disconnected when the network is removed.
    assert_eq!(create(docker, &["--subnet=10.99.0.0/16"]).code, 0);
    docker.ok_again(&["network", "inspect", "n"]);
    docker.run_idle("guest", &["--net=n"]);
    docker.does(&["network", "rm", "n"]);
    assert_eq!(create(docker, &["--subnet=10.99.0.0/24"]).code, 0);
    docker.does(&["network", "rm", "n"]);
    docker.ok(&["rm", "-f", "guest"]);
    docker.wait_until_nothing_is_left();
}

/// vswitchd starts first, and then Docker and vswitch take turns, so that each chooses subnets both before and after the other.
#[test]
fn docker_and_vswitch_choose_different_subnets() {
    let docker =
        Docker::beside(vswitch_tests::Lab::with_own_pools(vswitch_tests::Host::new(), &["--docker-plugin"]));
    let format = "--format={{range .IPAM.Config}}{{.Subnet}}{{end}}";
    let mut subnets = vec![
        docker.ok(&["network", "inspect", format, "bridge"]),
        docker.does(&["network", "inspect", format, "bridge"]),
    ];
    for (index, flags) in
        [&[][..], &["-d", "vswitch", "--ipam-driver=vswitch"], &["-d", "vswitch"]].iter().enumerate()
    {
        let [ours, theirs] = ["ours", "theirs"].map(|side| format!("{side}{index}"));
        docker.ok(&["network", "create", &ours]);
        docker.does(&[&["network", "create"], *flags, &[&theirs]].concat());
        subnets.push(docker.ok(&["network", "inspect", format, &ours]));
        subnets.push(docker.does(&["network", "inspect", format, &theirs]));
    }
    let different: std::collections::BTreeSet<&str> = subnets.iter().map(|subnet| subnet.trim()).collect();
    assert!(different.len() == 8 && different.iter().all(|subnet| subnet.ends_with("/16")), "{subnets:?}");
}

fn command(flags: &str) -> Vec<&str> {
    "network create -d vswitch --ipam-driver=vswitch".split(' ').chain(flags.split(' ')).collect()
}

#[test]
fn a_shared_network_needs_no_ipam_option() {
    let (mut hosts, _cluster) = hosts::engines(&[], 2);
    let [one, two] = &mut hosts[..] else { panic!("there are two") };
    assert_says(
        &one.refuses(&command("-o encrypted n")),
        &["add --ipam-driver vswitch -o vswitch.network=NAME"],
    );
    assert_says(
        &one.refuses(&command("-o vswitch.network=blue -o colour=red --subnet=10.5.0.0/16 n")),
        &["colour"],
    );
    assert_ne!(one.ctl(&["network", "inspect", "blue"]).code, 0);
    one.does(&command(
        "-o vswitch.network=blue --subnet=10.5.0.0/24 --gateway=10.5.0.254 --ip-range=10.5.0.128/28 \
         --aux-address=a=10.5.0.129 --ipv6 --subnet=fd05::/64 first",
    ));
    for (flags, advice) in [
        ("-o vswitch.network=blue n", "use --subnet 10.5.0.0/24"),
        ("-o vswitch.network=blue --subnet=10.6.0.0/24 n", "`vswitchctl network rm blue`"),
        ("-o vswitch.network=blue --subnet=10.5.0.0/24 --gateway=10.5.0.1 n", "use --gateway 10.5.0.254"),
        (
            "-o vswitch.network=blue --subnet=10.5.0.0/24 --ip-range=10.5.0.0/28 n",
            "use --ip-range 10.5.0.128/28",
        ),
        (
            "-o vswitch.network=blue --subnet=10.5.0.0/24 --aux-address=b=10.5.0.7 n",
            "auxiliary address 10.5.0.7",
        ),
        ("-o vswitch.network=blue --subnet=10.5.0.0/24 n", "add --ipv6 --subnet fd05::/64"),
        ("-o vswitch.network=red --subnet=10.5.0.0/24 n", "overlaps"),
    ] {
        assert_says(&two.refuses(&command(flags)), &[advice]);
    }
    // Two Compose projects on one host may use the network, but a local network cannot have its subnet.
    two.does(&command("-o vswitch.network=blue --subnet=10.5.0.0/24 --ipv6 --subnet=fd05::/64 second"));
    two.does(&command("-o vswitch.network=blue --subnet=10.5.0.0/24 --ipv6 --subnet=fd05::/64 third"));
    assert_says(&two.refuses(&command("--subnet=10.5.0.0/24 n")), &["add -o vswitch.network=blue"]);
    assert_says(
        &two.refuses(&["network", "create", "-d", "vswitch", "--subnet=10.5.0.0/24", "n"]),
        &["another --subnet"],
    );
    two.does(&["network", "rm", "second"]);
    // A power cut interrupts a start after Docker has requested the container's fixed address.
    let options = json!({"com.docker.network.endpoint.macaddress": "02:00:00:00:00:77"});
    let request = json!({"PoolID": "local/10.5.0.0/24", "Address": "10.5.0.77", "Options": options});
    assert_eq!(two.call("/IpamDriver.RequestAddress", &request.to_string())["Address"], "10.5.0.77/24");
    two.kill9();
    two.start();
    two.starts("fixed", &["--net=third", "--ip=10.5.0.77"]);
    one.starts("c1", &["--net=first"]);
    two.starts("c2", &["--net=third"]);
    assert_says(
        &[one.members("first"), two.members("third")].concat().join(" "),
        &["c1 10.5.0.128/24", "c2 10.5.0.130/24"],
    );
    two.wait_for_ping("c2", "10.5.0.128");
    two.assert_pings("c2", &one.says("{{.NetworkSettings.Networks.first.GlobalIPv6Address}}", "c1"));
    an_address_moves_and_the_subnet_changes(one, two);
}

fn an_address_moves_and_the_subnet_changes(one: &Docker, two: &Docker) {
    two.removes_all("third");
    one.starts_when_free("moved", &["--net=first", "--ip=10.5.0.130"]);
    one.removes_all("first");
    one.ok_again(&["network", "rm", "blue"]);
    one.does(&command("-o vswitch.network=blue --subnet=10.5.0.0/16 n"));
    two.does(&command("-o vswitch.network=blue --subnet=10.5.0.0/16 --internal n"));
    let published = ["run", "--net=name=n,driver-opt=vswitch.publish=8080:80", "busybox", "true"];
    assert_says(&two.refuses(&published), &["not internal"]);
}
