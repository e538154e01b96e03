//! Tests the documentation. Runs the commands on each page and compares their output with the output that the page shows.

use std::collections::HashMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;

use regex_lite::Regex;
use vswitch_tests::Host;
use vswitch_tests::pages::machine::{Machines, Reader};
use vswitch_tests::pages::{Page, Step, root};
use vswitch_tests::podman::Podman;
use vswitch_tests::ssh;

mod examples;

/// Prefixes of commands that the test machines cannot run, each with the reason or with the test that covers the command.
const ELSEWHERE: [(&str, &str); 7] = [
    ("vswitchctl vm run ", "it needs a cloud image; `make test-cloud` runs it"),
    ("vswitchctl vm ssh ", "it needs a cloud image; `make test-cloud` runs it"),
    ("qemu-system-x86_64 ", "it needs a disk image; the suite `vms` boots guests with the same options"),
    ("dpdk-testpmd ", "the benchmark runs it"),
    ("make ", "CI runs `make lint` and `make test`; `packaging/install` changes the machine that it runs on"),
    ("apt install ", "the suite `systemd` runs it"),
    (PERF, "it measures for minutes; `arguments_in_sentences_are_understood` reads its arguments"),
];

/// The optional programs that pages run.
const PROGRAMS: [(&str, &str); 6] = [
    ("docs/bufferbloat.md", "/usr/bin/gnuplot"),
    ("docs/bufferbloat.md", "/usr/bin/iperf3"),
    ("docs/experiment.md", "/usr/lib/frr/ospfd"),
    ("docs/labs-on-hosts.md", ssh::SERVER),
    ("docs/partitions.md", "/usr/bin/etcd"),
    ("docs/partitions.md", "/usr/bin/etcdctl"),
];

/// Pages that the README links, but that its reader cannot follow on the same two hosts, each with what it needs.
const ON_OTHER_MACHINES: [(&str, &str); 6] = [
    ("docs/cluster.md", "three hosts that are in no cluster"),
    ("docs/home.md", "a machine behind NAT"),
    ("docs/lan.md", "a LAN with a DHCP server"),
    ("docs/migrate.md", "a third machine as the client"),
    ("docs/podman.md", "Podman"),
    ("docs/rootless.md", "a daemon of its own"),
];

/// Path of the benchmark program, as written in the pages.
const PERF: &str = "target/release/vswitch-perf ";

/// Defines one test per page, so that the pages are tested in parallel, and `FOLLOWED`, the list of tested pages.
macro_rules! pages {
    ($($test:ident: $path:literal, $reader:ident;)*) => {
        const FOLLOWED: &[&str] = &[$($path),*];

        /// Tests that modify system files. Each runs on its own test machines.
        mod as_root {
            vswitch_needs::needs!(Root);

            use super::{Reader, follow};

            $(#[test]
            fn $test() {
                follow($path, Reader::$reader);
            })*

            #[test]
            fn readme_and_its_links_with_docker() {
                super::follow_readme_and_its_links();
            }

            #[test]
            fn arguments_in_sentences_are_understood() {
                super::read_arguments();
            }
        }
    };
}

pages! {
    readme: "README.md", Root;
    readme_without_root: "README.md", PastingUser;
    quick_start: "docs/quick-start.md", Root;
    api: "docs/api.md", Root;
    backup: "docs/backup.md", Root;
    bufferbloat: "docs/bufferbloat.md", PastingUser;
    partitions: "docs/partitions.md", PastingUser;
    experiment: "docs/experiment.md", PastingUser;
    host: "docs/host.md", Root;
    impair: "docs/impair.md", Root;
    impair_run: "docs/impair-run.md", PastingUser;
    lan_with_docker: "docs/lan.md", DockerOnLan;
    outbound: "docs/outbound.md", Root;
    vms: "docs/vms.md", Root;
    qemu: "docs/qemu.md", Root;
    wires: "docs/wires.md", Root;
    troubleshooting: "docs/troubleshooting.md", Root;
    metrics: "docs/metrics.md", Root;
    vswitchd: "docs/vswitchd.md", Root;
    cluster: "docs/cluster.md", Root;
    encryption: "docs/encryption.md", Root;
    home_with_docker: "docs/home.md", Docker;
    cni_with_podman: "docs/cni.md", Podman;
    containers: "docs/containers.md", Root;
    fast_path: "docs/fast-path.md", Root;
    gateway: "docs/gateway.md", Root;
    labs: "docs/labs.md", Root;
    labs_without_root: "docs/labs.md", PastingUser;
    labs_on_hosts: "docs/labs-on-hosts.md", Root;
    containerlab: "docs/containerlab.md", Root;
    testing: "docs/testing.md", Root;
    security: "docs/security.md", Root;
    ports: "docs/ports.md", Root;
    rootless: "docs/rootless.md", User;
    docker_with_docker: "docs/docker.md", Docker;
    migrate_with_docker: "docs/migrate.md", Docker;
    podman_with_podman: "docs/podman.md", NewerPodman;
}

/// Returns the paths of all pages, relative to the repository root.
fn paths() -> Vec<String> {
    let mut paths = vec!["README.md".to_owned()];
    for directory in ["docs", "docs/adr"] {
        let names = fs::read_dir(root().join(directory)).unwrap().map(|entry| entry.unwrap().file_name());
        let names = names.map(|name| name.into_string().unwrap()).filter(|name| name.ends_with(".md"));
        paths.extend(names.map(|name| format!("{directory}/{name}")));
    }
    paths.sort();
    paths
}

fn read(path: &str) -> Page {
    Page::read(&fs::read_to_string(root().join(path)).unwrap_or_else(|error| panic!("{path}: {error}")))
}

/// If a page needs a cluster but does not show how to create one, adds those commands before the first command on `host1`. All
/// hosts up to the page's highest number become members.
fn add_cluster(page: &mut Page) {
    let last = page
        .commands()
        .filter_map(|typed| typed.host.strip_prefix("host")?.parse::<u8>().ok())
        .max()
        .unwrap_or(0);
    if last < 2 || page.commands().any(|typed| typed.command.contains("cluster init")) {
        return;
    }
    let join = "vswitchctl cluster join --token vswitch-1-voter-0b3c... 10.8.0.1:7946";
    let mut session = format!(
        "    host1$ vswitchctl cluster init --advertise-addr 10.8.0.1\n    ...\n        {join}\n    ...\n"
    );
    session.extend((2..=last).map(|host| format!("    host{host}$ {join}\n    ...\n")));
    let first = page
        .steps
        .iter()
        .position(|step| matches!(step, Step::Type(typed) if typed.host == "host1"))
        .unwrap();
    page.steps.splice(first..first, Page::read(&session).steps);
}

/// If a page runs `ssh host2`, first starts an SSH server on `host2` and gives `host1` a key for it.
fn add_ssh_server(page: &mut Page) {
    if !page.commands().any(|typed| typed.command.starts_with("ssh host2 ")) {
        return;
    }

    let directory = tempfile::tempdir().unwrap();
    let key = directory.path().join("key");
    let generated =
        Command::new("ssh-keygen").args(["-q", "-t", "ed25519", "-N", "", "-f"]).arg(&key).status();
    assert!(generated.unwrap().success());

    let write =
        |path: &str, content: &str| Step::Write { line: 0, path: path.into(), content: content.into() };
    let client = "IdentityFile /tmp/key\nIdentitiesOnly yes\nUserKnownHostsFile /tmp/known\n\
        StrictHostKeyChecking accept-new\nBatchMode yes\n";
    let files = [
        write("/tmp/key", &fs::read_to_string(&key).unwrap()),
        write("/tmp/key.pub", &fs::read_to_string(key.with_extension("pub")).unwrap()),
        write("/tmp/make-server", ssh::MAKE_SERVER),
        write("/etc/ssh/ssh_config", client),
    ];
    let commands = [
        &format!("host2$ cp -a {} /tmp/openssh", ssh::SERVER),
        "host2$ sh -e /tmp/make-server \"$(cat /tmp/key.pub)\" 10.8.0.2",
        "host2$ /usr/sbin/sshd -f /tmp/sshd_config",
        "host1$ chmod 0600 /tmp/key",
    ];
    let session = Page::read(&format!("```console\n{}\n```\n", commands.join("\n")));
    page.steps.splice(..0, files.into_iter().chain(session.steps));
}

/// Begins the page with the command that its text gives to readers who may not use the system's daemon.
fn add_own_daemon(page: &mut Page) {
    let command = page.code.iter().find(|code| code.text.starts_with("vswitchd ")).unwrap();
    let session = Page::read(&format!("    $ {}\n", command.text));
    page.steps.splice(..0, session.steps);
}

/// Runs the steps of a page from top to bottom, and checks their output.
pub fn follow(path: &str, reader: Reader) {
    if reader == Reader::NewerPodman && Host::with_newer_podman().is_none()
        || reader == Reader::Podman && !Podman::check_cni()
        || PROGRAMS
            .iter()
            .any(|(page, program)| *page == path && !vswitch_needs::Need::Installed(program).check())
    {
        return;
    }
    let mut page = read(path);
    add_cluster(&mut page);
    add_ssh_server(&mut page);
    if path == "docs/labs.md" && reader == Reader::PastingUser {
        add_own_daemon(&mut page);
    }
    if path == "docs/vswitchd.md" {
        // The package starts the daemon before the reader writes its configuration.
        page.steps.splice(..0, Page::read("    $ systemctl start vswitchd\n").steps);
    }

    page.steps.retain(|step| is_followed(path, step, reader));
    follow_in_turn(&[(path.into(), page)], reader);
}

/// Returns whether this reader performs a step on the test machines.
fn is_followed(path: &str, step: &Step, reader: Reader) -> bool {
    let Step::Type(typed) = step else { return true };

    // The README has two readers: an unprivileged user for the prompt `user$`, and root for all others.
    if path == "README.md" && (typed.host == "user") != (reader == Reader::PastingUser) {
        return false;
    }

    !ELSEWHERE.iter().any(|(command, _)| typed.command.starts_with(command))
}

/// Runs the steps of several pages on the same machines, and stops after the first page that fails.
fn follow_in_turn(pages: &[(String, Page)], reader: Reader) {
    let mut machines = Machines::new(pages.iter().flat_map(|(_, page)| &page.steps), reader);
    for (path, page) in pages {
        let wrong: Vec<String> = page.steps.iter().filter_map(|step| machines.follow(step).err()).collect();
        assert!(wrong.is_empty(), "{path}:\n{}\n{}", wrong.join("\n"), machines.logs());
    }
}

/// Follows the README and then the pages that it links, in that order and with the same daemons, so that no page may leave
/// anything behind that breaks a later one.
fn follow_readme_and_its_links() {
    let mut paths = vec!["README.md".to_owned()];
    for link in read("README.md").links {
        let path = link.text.split('#').next().unwrap().to_owned();
        let is_elsewhere = ON_OTHER_MACHINES.iter().any(|(page, _)| *page == path);
        if FOLLOWED.contains(&path.as_str()) && !is_elsewhere && !paths.contains(&path) {
            paths.push(path);
        }
    }
    assert!(paths.iter().any(|path| path == "docs/quick-start.md"), "{paths:?}");

    let mut pages = Vec::new();
    for path in paths {
        let mut page = read(&path);
        page.steps.retain(|step| is_followed(&path, step, Reader::Docker));
        if path != "README.md" {
            page.steps.retain(|step| !forms_cluster(step));
        }
        page.steps.iter_mut().for_each(move_to_host1);
        pages.push((path, page));
    }
    follow_in_turn(&pages, Reader::Docker);
}

fn forms_cluster(step: &Step) -> bool {
    let Step::Type(typed) = step else { return false };
    typed.command.contains("cluster init") || typed.command.contains("cluster join")
}

/// Moves a command for a single host to `host1`. Its output may then have other addresses, because earlier pages have used some.
fn move_to_host1(step: &mut Step) {
    static ADDRESS: LazyLock<Regex> = LazyLock::new(|| Regex::new(r"\b10(\.\d+){3}|02:42:\S+").unwrap());

    if let Step::Type(typed) = step
        && typed.host.is_empty()
    {
        typed.host = "host1".into();
        typed.prints = typed.prints.as_ref().map(|prints| ADDRESS.replace_all(prints, "...").into_owned());
    }
}

/// The README does not run its Compose file, so that file must be the one that docs/docker.md runs.
#[test]
fn the_readmes_compose_file_is_tested() {
    let readme = include_str!("../../README.md");
    let file = readme.split_once("```yaml\n").and_then(|(_, rest)| rest.split_once("```")).unwrap().0;
    let is_it = |step: &Step| matches!(step, Step::Write { content, .. } if content == file);
    assert!(read("docs/docker.md").steps.iter().any(is_it), "{file}");
}

#[test]
fn every_command_is_run() {
    let mut wrong = Vec::new();
    for path in paths() {
        let page = read(&path);
        wrong.extend(page.mistakes.iter().map(|piece| format!("{path}:{}: {}", piece.line, piece.text)));
        if page.commands().next().is_some() && !FOLLOWED.contains(&path.as_str()) {
            wrong.push(format!("{path} has commands that no test runs: add it to `pages!`"));
        }
    }
    assert!(wrong.is_empty(), "\n{}\n", wrong.join("\n"));
}

#[test]
fn links_lead_somewhere() {
    let (mut wrong, mut anchors) = (Vec::new(), HashMap::new());
    for path in paths() {
        let directory = Path::new(&path).parent().expect("a file has a directory");
        for link in read(&path).links.iter().filter(|link| !link.text.contains("://")) {
            let (file, anchor) = link.text.split_once('#').unwrap_or((&link.text, ""));
            let file = if file.is_empty() { PathBuf::from(&path) } else { directory.join(file) };
            let mut has_anchor = || {
                let of_file = anchors.entry(file.clone());
                let of_file = of_file.or_insert_with(|| read(file.to_str().expect("it was text")).anchors);
                of_file.iter().any(|other| other == anchor)
            };
            if !root().join(&file).exists() || !(anchor.is_empty() || has_anchor()) {
                wrong.push(format!("{path}:{}: {}", link.line, link.text));
            }
        }
    }
    assert!(wrong.is_empty(), "links that lead nowhere:\n{}\n", wrong.join("\n"));
}

/// The book and the packages contain only `docs`, and the book contains only the pages that its table of contents lists.
#[test]
fn the_manual_is_complete_and_self_contained() {
    let listed: Vec<String> =
        read("docs/SUMMARY.md").links.iter().map(|link| format!("docs/{}", link.text)).collect();
    for path in paths().iter().filter(|path| path.starts_with("docs/") && *path != "docs/SUMMARY.md") {
        assert!(listed.contains(path), "docs/SUMMARY.md does not list {path}");
        let outside = "../".repeat(path.matches('/').count());
        for link in read(path).links {
            assert!(
                !link.text.starts_with(&outside),
                "{path}:{}: {} is not in the manual",
                link.line,
                link.text
            );
        }
    }
}

/// Uppercase placeholders in inline commands, each with the example value that replaces it.
const PLACEHOLDERS: [(&str, &str); 4] =
    [("COMMAND", "ps"), ("ADDRESS", "10.8.0.1"), ("FILE", "/tmp/file"), ("NAME", "name")];

/// Fragments of the errors about missing arguments. These errors are ignored, because prose often names a command without its
/// arguments.
const LEFT_OUT: [&str; 2] = ["not provided", "none was supplied"];

/// Script that runs each command on its standard input and prints any usage error (exit code 2). Valid commands have no effect:
/// `vswitchctl` finds no daemon and exits with a different code, and the other programs are given `--help`.
const READ_ARGUMENTS: &str = r#"
cd /tmp
export PATH=/mnt:$PATH VSWITCH_HOST=unix:///tmp/nobody VSWITCH_SOCKET=/tmp/nobody VSWITCH_DATA_DIR=/tmp/nothing
while IFS= read -r command; do
    message=$(eval "timeout 10 $command" 2>&1 </dev/null) || [ $? != 2 ] || printf '%s: %s\n' "$command" "$message"
done
"#;

/// Checks that the vswitch programs accept the arguments of inline commands, and of commands that are too slow to run.
fn read_arguments() {
    let mut commands = String::new();
    for path in paths() {
        let page = read(&path);
        let inline = page.code.iter().map(|piece| (piece.line, piece.text.as_str()));
        let slow = page.commands().filter(|typed| typed.command.starts_with(PERF));
        let slow = slow.map(|typed| (typed.line, typed.command.trim_start_matches("target/release/")));
        for (line, command) in inline.chain(slow).filter(|(_, command)| is_ours(command)) {
            let command = command.split(" #").next().unwrap_or_default().trim_end_matches([' ', '&']);
            let command =
                PLACEHOLDERS.iter().fold(command.to_owned(), |text, (word, value)| text.replace(word, value));
            let help = if command.starts_with("vswitchctl ") { "" } else { " --help" };
            commands.push_str(&format!("{command}{help} # {path}:{line}\n"));
        }
    }
    let output = Host::with_own_files().run_with_input(&["bash", "-c", READ_ARGUMENTS], commands.as_bytes());
    let is_left_out = |line: &&str| LEFT_OUT.iter().any(|complaint| line.contains(complaint));
    let wrong: Vec<&str> = output.stdout.lines().filter(|line| !is_left_out(line)).collect();
    assert!(output.code == 0 && wrong.is_empty(), "\n{}\n{}", wrong.join("\n"), output.stderr);
}

/// Returns whether an inline code span is a vswitch command with arguments.
fn is_ours(code: &str) -> bool {
    let Some((program, _)) = code.split_once(' ') else { return false };
    program == "vswitchd" || program == "vswitchctl" || program.starts_with("vswitch-")
}
