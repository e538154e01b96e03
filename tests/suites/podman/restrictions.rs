//! Checks that a Podman network never allows more than its user has asked for.

use vswitch_tests::ctl::{assert_says, remedy};
use vswitch_tests::podman::Podman;
use vswitch_tests::process::Output;
use vswitch_tests::wait::wait_until;

fn words(command: &str) -> Vec<&str> {
    command.split_whitespace().collect()
}

fn compose(podman: &Podman, verb: &str) -> Output {
    let command = "env DOCKER_HOST=unix:///run/podman.sock docker-compose -f /tmp/compose.yaml -p app";
    podman.run(&[&words(command)[..], &[verb]].concat())
}

#[test]
fn the_readmes_compose_file_is_refused_until_its_network_exists() {
    let Some(podman) = Podman::with_netavark() else { return };
    let readme = include_str!("../../../README.md");
    let file = readme.split_once("```yaml\n").and_then(|(_, rest)| rest.split_once("```")).unwrap().0;
    std::fs::write(podman.path("/tmp/compose.yaml"), file).unwrap();
    podman.sh("tar -C /tmp/image -cf /tmp/image.tar .");
    podman.does(&["import", "--change=CMD sh", "/tmp/image.tar", "docker.io/library/nginx:latest"]);
    podman.sh("CONTAINERS_CONF=/tmp/containers.conf podman --root=/tmp/podman --runroot=/run/podman --storage-driver=vfs \
               system service --time=0 unix:///run/podman.sock >/dev/null 2>&1 &");
    wait_until("Podman listens", || compose(&podman, "ps"), |output| output.code == 0);

    let refused = compose(&podman, "create");
    assert_ne!(refused.code, 0, "{refused:?}");
    assert_says(&refused.stderr, &["driver_opts", "name: in the file must equal its vswitch.network"]);
    assert_ne!(podman.ctl(&["network", "inspect", "blue"]).code, 0);

    // The file cannot repeat a permission, so it need not.
    let command = words(remedy(&refused.stderr));
    podman.ok(&[&command[1..], &["-o", "vswitch.egress.loopback=on"]].concat());
    for verb in ["create", "down", "create"] {
        compose(&podman, verb).succeeded(verb);
    }
    let network = podman.inspect_network("blue");
    assert_eq!((network.driver.as_str(), network.ipam.config[0].subnet.as_str()), ("overlay", "10.5.0.0/24"));
    let run = || podman.run_container(&["--rm", "--network=blue"], "ip link show eth0");
    assert_says(&run().stdout, &["mtu 1418"]);

    // A container does not bring the network back without its options.
    podman.ok_again(&["network", "rm", "blue"]);
    assert_says(&run().stderr, &["vswitchctl network create blue"]);

    // Podman's own command, which podman-compose uses, loses no options.
    podman.does(&words("network create -d vswitch --label=com.docker.compose.network=default local"));
}

#[test]
fn an_existing_network_is_refused_if_it_allows_more_than_the_request() {
    let Some(podman) = Podman::with_netavark() else { return };
    let create = |flags: &str| podman.podman(&words(&format!("network create -d vswitch {flags}")));
    for (name, first, second, missing) in [
        ("loopback", "-o vswitch.egress.loopback=on", "", "-o vswitch.egress.loopback=on"),
        ("spoofing", "-o vswitch.port-security=off", "", "-o vswitch.port-security=off"),
        ("shared", "-o vswitch.network=shared", "", "-o vswitch.network=shared"),
        ("local", "", "-o vswitch.network=local", "-o vswitch.driver=bridge"),
    ] {
        create(&format!("{first} {name}")).succeeded(name);
        podman.does(&["network", "rm", name]);

        let refused = create(&format!("{second} {name}"));
        assert_ne!(refused.code, 0, "{refused:?}");
        assert_says(&refused.stderr, &[&format!("add {missing} ")]);
        create(&format!("{second} {missing} {name}")).succeeded(name);
    }
}

#[test]
fn a_default_route_of_a_network_replaces_that_of_vswitch() {
    let Some(podman) = Podman::with_netavark() else { return };
    let subnets = "--subnet=10.5.0.0/24 --subnet=fd05::/64";
    podman.does(&words(&format!("network create -d vswitch {subnets} --route=::/0,fd05::7 blue")));
    let routes =
        podman.run_container(&["--rm", "--network=blue"], "ip route; ip -6 route").succeeded("ip route");
    assert_says(&routes, &["default via 10.5.0.1 ", "default via fd05::7 "]);
    assert!(!routes.contains("via fd05::1 "), "{routes}");
}
