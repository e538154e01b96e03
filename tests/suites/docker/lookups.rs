//! With the same flags and root file system, glibc resolves names alike in a Docker container and in one of `vswitchctl run`.

use std::collections::{BTreeMap, BTreeSet};

use vswitch_tests::docker::IMAGE_FILES;
use vswitch_tests::name_server::NameServer;
use vswitch_tests::outside::{own_configuration, set_resolv_conf};

use super::*;

/// Adds glibc's tools and Debian's settings to the busybox files, and imports the result as the image `glibc`.
const IMAGE: &str = r#"
for program in $(command -v getent) $(command -v hostname); do
    cp --remove-destination "$program" /tmp/image/bin
    for library in $(ldd "$program" | grep -o '/[^ ]*'); do cp -L --parents "$library" /tmp/image; done
done
echo multi on >/tmp/image/etc/host.conf
echo hosts: files dns >/tmp/image/etc/nsswitch.conf
tar -C /tmp/image -c . | docker import - glibc
"#;

/// Each container's name, networks and other flags. It gets its addresses in this order. `front` is internal.
const CONTAINERS: [(&str, &[&str], &str); 12] = [
    ("web", &["main"], ""),
    ("site1", &["main"], "--network-alias=site --network-alias=shop.example.test --hostname=twin"),
    ("site2", &["main"], "--network-alias=site --network-alias=shop.example.test --hostname=twin"),
    ("site3", &["main"], "--network-alias=site --network-alias=localhost"),
    ("db", &["main", "other"], ""),
    ("rival", &["other"], "--network-alias=web --network-alias=site --network-alias=only"),
    ("inner", &["front"], "--network-alias=web"),
    ("added", &["main"], "--add-host=web:192.0.2.2 --add-host=web:2001:db8::2 --add-host=SITE:192.0.2.3"),
    ("dotted", &["main"], "--hostname=box.example.test"),
    ("domain", &["main"], "--hostname=db --domainname=example.test"),
    ("both", &["main", "other"], "--hostname=pair"),
    ("hidden", &["front", "main"], ""),
];

const NAMES: &str = "web WEB web.main web.other site site.main site.other shop.example.test twin only site1 localhost \
                     db db.other box box.example.test pair intranet missing";

/// Prints one line for each lookup. The addresses are sorted, but a repeated address stays.
const LOOKUPS: &str = r#"
for name in $0 $(hostname); do
    echo "$name: "$(getent ahosts $name | awk '/STREAM/ { print $1 }' | sort)
    echo "$name with gethostbyname2: "$(getent hosts $name | awk '{ print $1 }' | sort)
done | sed "s/^$(hostname)/own/"
echo "hostname -i: "$(hostname -i | tr ' ' '\n' | sort)
for flag in -f -s -d; do echo "hostname $flag: "$(hostname $flag | sed 's/^[0-9a-f]\{12\}$/ID/'); done
"#;

/// Prints the first address of a name, many times.
const FIRST: &str = "for i in $(seq 60); do getent hosts $0 | awk 'NR == 1 { print $1 }'; done";

/// Docker or vswitchctl, with what the two need to run side by side.
struct Runner<'a> {
    command: &'a dyn Fn(&[&str]) -> String,
    /// The arguments of `run` that select the root file system.
    root: &'a [&'a str],
    /// The number that distinguishes the subnets.
    number: u8,
}

impl Runner<'_> {
    fn start_all(&self) {
        let Runner { command, root, number } = self;
        for (index, network) in ["front", "main", "other"].into_iter().enumerate() {
            let ipv4 = format!("--subnet=10.{number}.{index}.0/24");
            let ipv6 = format!("--subnet=fd{number}:1{index}::/64");
            let internal = format!("--internal={}", network == "front");
            command(&["network", "create", "--ipv6", &ipv4, &ipv6, &internal, network]);
        }

        for (name, networks, flags) in CONTAINERS {
            let mut run = vec!["run", "-d", "--stop-timeout=0", "--name", name, "--network", networks[0]];
            run.extend(flags.split_whitespace());
            command(&[&run, *root, &["sleep", "1000"]].concat());
            for network in &networks[1..] {
                command(&["network", "connect", network, name]);
            }
        }
    }

    fn script(&self, container: &str, script: &str, argument: &str) -> String {
        let output = (self.command)(&["exec", container, "sh", "-c", script, argument]);
        let number = self.number;
        output.replace(&format!("10.{number}."), "10.N.").replace(&format!("fd{number}:"), "fdN:")
    }

    fn lookups(&self, container: &str) -> BTreeMap<String, String> {
        let output = self.script(container, LOOKUPS, NAMES);
        let lines = output.lines().filter_map(|line| line.split_once(':'));
        lines.map(|(lookup, found)| (lookup.into(), found.trim().into())).collect()
    }
}

#[test]
fn glibc_resolves_names_as_in_a_docker_container() {
    let docker = Docker::new();
    docker.sh(&[IMAGE_FILES, IMAGE].concat());

    // The host's search domain has some of the containers' names too.
    own_configuration(&docker);
    set_resolv_conf(&docker, "nameserver 127.0.0.53\nsearch corp.test\n");
    let upstream = NameServer::start_within(&docker.path("/proc/1/ns/net"), [127, 0, 0, 53].into());
    for name in ["site.corp.test", "intranet.corp.test"] {
        upstream.add(name, &["192.0.2.9", "2001:db8::9"].map(|address| address.parse().unwrap()));
    }

    let theirs = Runner { command: &|args| docker.does(args), root: &["glibc"], number: 61 };
    let ours = Runner { command: &|args| docker.ok(args), root: &["--rootfs=/tmp/image", "--"], number: 62 };
    theirs.start_all();
    ours.start_all();

    let mut wrong = Vec::new();
    for container in ["web", "site1", "site3", "added", "dotted", "domain", "both", "hidden"] {
        let expected = theirs.lookups(container);
        assert_eq!(expected["intranet"], "192.0.2.9 2001:db8::9", "{expected:?}");

        let found = ours.lookups(container);
        for (lookup, expected) in expected.iter().filter(|(lookup, expected)| found[*lookup] != **expected) {
            wrong.push(format!("in {container}, {lookup}: [{}], in Docker [{expected}]", found[lookup]));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));

    for runner in [&theirs, &ours] {
        for name in ["site", "site.main"] {
            let firsts = runner.script("site1", FIRST, name);
            assert_eq!(firsts.lines().collect::<BTreeSet<_>>().len(), 3, "{name}: {firsts}");
        }
    }
}
