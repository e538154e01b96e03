//! Checks that the examples in `--help` are valid, and that no example there or in the manual exposes the host's files.

vswitch_needs::needs!(Root);

use std::collections::BTreeSet;

use clap::{Command, CommandFactory};
use vswitch_tests::ctl::{assert_says, only_line};
use vswitch_tests::docker::IMAGE_FILES;
use vswitch_tests::lan::Lan;
use vswitch_tests::pages::EXPOSURE_WARNING;
use vswitch_tests::wait::wait_until;
use vswitch_tests::{Host, Lab};

use super::{READ_ARGUMENTS, paths, read};

/// Parts of the examples whose containers accept no connections. An example that ends with `sh` accepts none either.
const CLIENTS: [&str; 4] = ["-- sleep ", " ping -c ", "| busybox nc host.", "-- /data/job.sh"];

/// Files that every user of the host can read. Whichever of their directories is served, one of them appears as `/marker`.
const MARKERS: [&str; 4] = ["/marker", "/etc/marker", "/tmp/marker", "/srv/marker"];

/// Returns the calls of vswitchctl in the examples of a command and its subcommands, without the surrounding shell syntax.
fn help_examples(command: &Command) -> BTreeSet<String> {
    let mut calls: BTreeSet<String> = command.get_subcommands().flat_map(help_examples).collect();
    let texts = [command.get_long_about(), command.get_after_help(), command.get_after_long_help()];
    for text in texts.into_iter().flatten().map(ToString::to_string) {
        let examples = text.lines().filter(|line| line.starts_with("  ") || line.starts_with("Example"));
        calls.extend(examples.filter_map(call_in));
    }
    calls
}

fn call_in(line: &str) -> Option<String> {
    let call = &line[line.find("vswitchctl ")?..];
    let mut is_quoted = false;
    let end = call.find(|character| {
        is_quoted ^= character == '\'';
        !is_quoted && "|&>)".contains(character)
    });
    Some(call[..end.unwrap_or(call.len())].trim_end().into())
}

/// Returns the examples in the help and the manual that create a container, unless they are known to start no server.
fn server_examples() -> BTreeSet<String> {
    let mut examples = help_examples(&vswitch_ctl::Cli::command());
    for path in paths() {
        examples.extend(read(&path).commands().map(|typed| typed.command.trim_end().to_owned()));
    }

    examples.retain(|example| {
        example.starts_with("vswitchctl run ") || example.starts_with("vswitchctl create ")
    });
    examples.retain(|example| {
        !example.ends_with(" sh") && !CLIENTS.iter().any(|client| example.contains(client))
    });
    examples
}

#[test]
fn help_examples_have_valid_arguments() {
    let examples = help_examples(&vswitch_ctl::Cli::command());
    assert!(examples.len() > 70, "{examples:?}");

    let host = Host::with_own_files();
    host.sh("cd /tmp; echo 1 >lte.down; truncate -s 8M debian.qcow2; echo '#cloud-config' >web.yaml");
    let lines: String = examples.iter().map(|example| format!("{example}\n")).collect();
    let output = host.run_with_input(&["bash", "-c", READ_ARGUMENTS], lines.as_bytes());
    assert_eq!(output.succeeded("the examples"), "");
}

/// Runs an example that creates a web server, and returns whether a client can fetch a marker from it.
fn serves_marker(lab: &Lab, example: &str) -> bool {
    let created = lab.run(&["sh", "-c", &format!("/mnt/{example}")]);
    assert!(!created.stderr.contains(EXPOSURE_WARNING), "{example}: {created:?}");
    let id = created.succeeded(example);
    lab.ok(&["start", id.trim()]);

    let network = format!("--net=/proc/{}/ns/net", lab.inspect(id.trim()).state.pid);
    let is_served = MARKERS.iter().any(|marker| {
        let fetch = || lab.run(&["nsenter", &network, "curl", "-s", &format!("http://127.0.0.1{marker}")]);
        wait_until(example, fetch, |fetched| fetched.code == 0).stdout.contains("secret")
    });

    lab.ok(&["rm", "-f", id.trim()]);
    is_served
}

#[test]
fn no_example_serves_the_hosts_files() {
    let lab = Lab::with(Host::with_own_files(), &[]);
    lab.sh(&format!("{IMAGE_FILES} mkdir -p /srv; mv /tmp/image /srv/alpine"));
    lab.sh(&format!("umask 022; echo secret | tee {}", MARKERS.join(" ")));
    for network in ["app", "lab", "lan", "--subnet=10.1.0.0/24 web", "-d overlay blue"] {
        lab.sh(&format!("/mnt/vswitchctl network create {network}"));
    }

    for harmful in ["httpd -f", "httpd -f -h /etc"] {
        assert!(serves_marker(&lab, &format!("vswitchctl run -d busybox {harmful}")), "{harmful}");
    }

    let examples = server_examples();
    assert!(examples.len() > 5, "{examples:?}");
    for example in examples {
        assert!(
            example.contains(" -h /tmp"),
            "use `httpd -h /tmp`, or add a program that is no server to CLIENTS: {example}"
        );
        assert!(!serves_marker(&lab, &example), "{example}");
    }
}

#[test]
fn a_reachable_root_container_on_the_hosts_files_gets_a_warning() {
    let mut lan = Lan::new();
    lan.add_host(&[]);
    let lab = lan.host(0);
    lab.sh(IMAGE_FILES);
    lab.ok(&["network", "create", "-d", "macvlan", "-o", "parent=u0", "lan"]);
    lab.ok(&["network", "create", "other"]);

    for (command, is_exposed) in [
        ("run -d --rootfs=/ --name=public -p 8080:80 sleep 1000", true),
        ("run --rm --rootfs=/ --net=container:public true", true),
        ("network connect other public", false),
        ("run --rm --rootfs=/ -p 81/udp --user=0:7 true", true),
        ("create --rootfs=/ -P --expose=80 --user=root true", true),
        ("run --rm --rootfs=/ --net=lan true", true),
        ("run --rm --rootfs=/ --net=lan --user=nobody true", false),
        ("run --rm -p 80 --rootfs=/tmp/image true", false),
        ("run --rm -p 80 true", false),
        ("run --rm --net=lan true", false),
        ("run -d --rootfs=/ --name=private -p 127.0.0.1::80 -p [::1]::80 sleep 1000", false),
        ("port add private 8081:80", true),
        ("port rm private 8081", false),
        ("network connect lan private", true),
    ] {
        let output = lab.ctl(&command.split(' ').collect::<Vec<_>>());
        assert_eq!(output.code, 0, "{command}: {output:?}");
        if is_exposed {
            assert_says(only_line(&output.stderr).expect(command), &[EXPOSURE_WARNING, "--user", "--rootfs"]);
        } else {
            assert_eq!(output.stderr, "", "{command}");
        }
    }
}
