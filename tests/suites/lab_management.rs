//! With `mgmt: {driver: vswitch}`, nodes with images behave like the others, in Docker and in rootless Podman.

use std::fs;

use vswitch_tests::Host;
use vswitch_tests::ctl::{assert_says, remedy};
use vswitch_tests::docker::Docker;
use vswitch_tests::lab::DATA_DIR;
use vswitch_tests::pages::{Page, Step};
use vswitch_tests::podman::{self, Podman};
use vswitch_tests::process::Output;
use vswitch_tests::rootless::User;
use vswitch_tests::wait::wait_until;

const DIRECTORY: &str = "/tmp/demo";
const DRIVER: &str = "mgmt: {driver: vswitch}";

/// The settings of a node with an image. Even root may lack some capabilities where the tests run.
const IMAGE: &str = "image: 'busybox:latest', image-pull-policy: Never, privileged: false, \
                     cap-add: [NET_ADMIN, NET_RAW], cmd: sleep 9999";

/// A shell in [`DIRECTORY`], with one container engine.
struct Shell<'a> {
    host: &'a Host,
    /// The words before each command, which select the user.
    prefix: &'a [String],
    engine: &'a str,
}

impl Shell<'_> {
    fn run(&self, script: &str) -> Output {
        let script = format!(
            "export PATH=/mnt:$PATH CLAB_RUNTIME={0} engine={0} CONTAINERS_CONF=/tmp/containers.conf STORAGE_DRIVER=vfs \
             PODMAN_IGNORE_CGROUPSV1_WARNING=1; mkdir -p {DIRECTORY}; cd {DIRECTORY}; {script}",
            self.engine
        );
        let mut words = Vec::from_iter(self.prefix.iter().map(String::as_str));
        words.extend(["sh", "-ec", &script]);
        self.host.run(&words)
    }

    /// Runs a script that must succeed without a message, and returns its output.
    #[track_caller]
    fn quietly(&self, script: &str) -> String {
        let output = self.run(script);
        assert_eq!((output.code, output.stderr.as_str()), (0, ""), "{script}: {output:?}");
        output.stdout
    }

    /// Runs a script that must fail with one line, and returns that line.
    #[track_caller]
    fn refused(&self, script: &str, code: i32, parts: &[&str]) -> String {
        let output = self.run(script);
        assert_eq!((output.code, output.stderr.lines().count()), (code, 1), "{script}: {output:?}");
        assert_says(&output.stderr, parts);
        output.stderr
    }

    /// Runs `lab up`, and returns its messages.
    #[track_caller]
    fn up(&self) -> String {
        let output = self.run("vswitchctl lab up");
        assert_eq!(output.code, 0, "{output:?}");
        output.stderr
    }

    /// Writes the topology file. `IMAGE` in `topology` stands for [`IMAGE`].
    fn write(&self, header: &str, topology: &str) {
        let text = format!("name: demo\n{header}\ntopology: {{{}}}\n", topology.replace("IMAGE", IMAGE));
        fs::write(self.host.path(format!("{DIRECTORY}/demo.clab.yml")), text).unwrap();
    }

    fn reaches(&self, from: &str, to: &str) -> bool {
        self.run(&format!("vswitchctl lab exec {from} busybox ping -c 1 -W 1 {to}")).code == 0
    }

    #[track_caller]
    fn assert_reaches(&self, from: &str, to: &str) {
        self.quietly(&format!("vswitchctl lab exec {from} busybox ping -c 1 -W 60 {to}"));
    }

    fn containers(&self) -> String {
        self.quietly("$engine ps -aq; vswitchctl ps -aq")
    }

    fn networks(&self) -> String {
        self.quietly(
            "$engine network ls --format '{{.Name}}' | sort; vswitchctl network ls --format '{{.Name}}'",
        )
    }

    fn rules(&self) -> String {
        // On a busy machine, this warns about late frames.
        self.run("vswitchctl impair ls --format '{{.container}}:{{.interface}} {{.to}}'").succeeded("ls")
    }
}

/// Returns the README's commands for its lab, from `lab up` to just before `lab down`.
fn commands_of_readme() -> Vec<String> {
    let mut commands = Vec::new();
    for step in Page::read(include_str!("../../README.md")).steps {
        if let Step::Type(typed) = step
            && typed.host == "user"
            && typed.command.starts_with("vswitchctl ")
            && !typed.command.contains("lab down")
        {
            commands.push(typed.command);
        }
    }
    commands
}

fn the_readmes_lab_gives_the_same_results(shell: &Shell<'_>) {
    shell.write(DRIVER, "nodes: {a: {IMAGE}, b: {IMAGE}, c: {IMAGE}}");
    let outputs = Vec::from_iter(commands_of_readme().iter().map(|command| shell.quietly(command)));
    let [_, _, _, delayed, cut, healed] = &outputs[..] else { panic!("{outputs:?}") };

    let shortest_ms: f64 = delayed.split(['=', '/']).nth(3).unwrap().trim().parse().unwrap();
    assert!(shortest_ms >= 50.0, "{delayed}");
    assert_says(cut, &["3 packets transmitted, 0 packets received"]);
    assert_eq!(healed, "clab-demo-a\nclab-demo-c\n");
    shell.assert_reaches("a", "c");
    assert_eq!(shell.rules(), "clab-demo-a:eth0 [clab-demo-b]\n");

    let listed = shell.quietly("vswitchctl ps -a --format '{{.Names}} {{.Networks}}' | sort");
    assert_eq!(listed, "clab-demo-a clab-demo\nclab-demo-b clab-demo\nclab-demo-c clab-demo\n");

    let before = shell.containers();
    assert_eq!((shell.up(), shell.containers()), (String::new(), before));
}

fn capture_and_trace_see_the_management_interface(shell: &Shell<'_>) {
    for interface in ["a", "a:eth0"] {
        let script = format!(
            "rm -f out; vswitchctl capture {interface} -w out 2>/dev/null & capture=$!
             until [ -s out ]; do kill -0 $capture; sleep 0.1; done
             vswitchctl lab exec a ping -c 1 -W 60 -p 5a c >/dev/null
             for attempt in $(seq 600); do grep -qa ZZZZZZZZ out && break; sleep 0.1; done
             kill $capture; grep -qa ZZZZZZZZ out"
        );
        shell.quietly(&script);
    }

    assert_says(&shell.quietly("vswitchctl trace a c"), &["through eth0", "eth0 of clab-demo-c"]);
    shell.quietly("vswitchctl impair set a --to c --both-ways --loss 100%");
    let traced = shell.run("vswitchctl trace a c");
    assert_says(&traced.stdout, &["loss 100%"]);
}

fn commands_for_processes_name_the_engines_command(shell: &Shell<'_>) {
    for (ours, theirs) in [
        ("logs b", "logs clab-demo-b"),
        ("kill -s CONT b", "kill -s 18 clab-demo-b"),
        ("kill b", "kill clab-demo-b"),
        ("restart b", "restart clab-demo-b"),
    ] {
        let refusal = shell.refused(&format!("vswitchctl {ours}"), 2, &[]);
        assert_eq!(remedy(&refusal), format!("{} {theirs}", shell.engine));
    }

    let refusal = shell.run("vswitchctl exec -w /bin b sh -c 'echo $PWD $(hostname)'").stderr;
    assert_eq!(shell.quietly(remedy(&refusal)), "/bin b\n");
}

const MIXED: &str = "nodes: {
    a: {IMAGE, env: {EDITED: x}, exec: [ip address add 192.0.2.1/24 dev eth1]},
    b: {IMAGE},
    c: {IMAGE, env: {EDITED: x}, exec: [ip address add 192.0.2.3/24 dev eth1]},
    d: {}
  }, links: [{endpoints: ['a:eth1', 'c:eth1'], ipv4: [192.0.2.1/24, 192.0.2.3/24]}]";

fn a_partition_outlasts_its_containers(shell: &Shell<'_>) {
    let rules = shell.rules();
    shell.write(DRIVER, "nodes: {a: {IMAGE, env: {NEW: x}}, b: {IMAGE}, c: {IMAGE, env: {NEW: x}}}");
    assert_says(&shell.up(), &["recreating node a", "recreating node c"]);
    assert_eq!(shell.rules(), rules);
    assert!(!shell.reaches("a", "c"));

    shell.run("$engine restart -t 0 clab-demo-a").succeeded("restart");
    shell.up();
    wait_until("the rules are back", || shell.rules(), |now| *now == rules);
    assert!(!shell.reaches("a", "c"));

    shell.run("$engine kill clab-demo-a; $engine wait clab-demo-a").succeeded("kill");
    assert_says(&shell.up(), &["recreating node a"]);
    assert_eq!(shell.rules(), rules);

    // One partition covers the management network and a link.
    shell.quietly("vswitchctl impair rm a --to c --both-ways");
    shell.write(DRIVER, MIXED);
    shell.up();
    shell.assert_reaches("a", "192.0.2.3");
    shell.quietly("vswitchctl impair set a --to c --loss 100%");

    // It also covers a route to the link's address through the management network.
    let neighbor = "$(vswitchctl lab inspect --format '{{.node}} {{.ipv4_address}}' | sed -n 's/^d //p')";
    shell.quietly(&format!("vswitchctl lab exec a ip route add 192.0.2.3/32 via {neighbor}"));
    assert_says(&shell.run("vswitchctl trace a 192.0.2.3").stdout, &["through eth0", "impair_loss"]);
    shell.quietly("vswitchctl lab exec a ip route del 192.0.2.3/32");
}

fn the_mixed_lab_works(shell: &Shell<'_>) {
    let before = shell.containers();
    assert_eq!((shell.up(), shell.containers()), (String::new(), before));

    for (from, to) in [("a", "d"), ("d", "a"), ("d", "b"), ("b", "c")] {
        wait_until(&format!("{from} reaches {to}"), || shell.reaches(from, to), |reaches| *reaches);
    }
    shell.quietly("vswitchctl lab exec d busybox nslookup -type=a b.");
    assert!(!shell.reaches("a", "c") && !shell.reaches("a", "192.0.2.3"));
    assert_eq!(shell.quietly("vswitchctl ps -aq").lines().count(), 4);
}

fn the_network_follows_the_file(shell: &Shell<'_>) {
    // A node without an image keeps the network when all others are replaced.
    shell.write(DRIVER, "nodes: {d: {}, e: {IMAGE}}");
    assert!(!shell.up().contains("node d"));
    shell.assert_reaches("d", "e");

    let network = "network: clab-demo, ipv4-subnet: auto";
    shell.write(&format!("mgmt: {{{network}}}"), "nodes: {d: {IMAGE}, e: {IMAGE}}");
    if shell.engine == "docker" {
        shell.up();
        for command in ["impair set d --to e --loss 100%", "trace d e", "capture d -w out"] {
            let refusal = shell.run(&format!("vswitchctl {command}"));
            assert!(refusal.code != 0 && !refusal.stderr.contains("start "), "{refusal:?}");
            assert_says(&refusal.stderr, &[DRIVER]);
        }
    }

    // Docker cannot join the network that a lab without images has.
    shell.write(&format!("mgmt: {{{network}, driver: vswitch}}"), "nodes: {d: {}}");
    shell.up();
    shell.quietly("vswitchctl lab down");
    shell.write(DRIVER, "nodes: {d: {}}");
    shell.up();
    shell.write(DRIVER, "nodes: {d: {}, e: {IMAGE}}");
    shell.up();
    shell.assert_reaches("e", "d");
}

fn the_network_has_the_files_settings(shell: &Shell<'_>) {
    shell.write("mgmt: {driver: vswitch, mtu: 1400}", "nodes: {e: {IMAGE, mgmt-ipv4: 172.20.20.7}}");
    shell.up();
    assert_says(
        &shell.quietly("vswitchctl lab exec e ip address show eth0"),
        &["mtu 1400", "172.20.20.7/24"],
    );
}

/// `hide_plugin` is a script that runs `lab up` without the plugin.
fn refusals_change_nothing(shell: &Shell<'_>, hide_plugin: &str, plugin_remedy: &str) {
    shell.quietly("$engine network create other");
    let before = (shell.containers(), shell.networks());

    shell.write("mgmt: {driver: vswitch, network: other}", "nodes: {d: {}, e: {IMAGE}}");
    shell.refused("vswitchctl lab up", 4, &["network other has the driver bridge"]);
    shell.write("mgmt: {driver: vswitch, network: new}", "nodes: {d: {}, e: {IMAGE}}");
    shell.refused(hide_plugin, 1, &[plugin_remedy]);
    assert_eq!((shell.containers(), shell.networks()), before);
    shell.quietly("$engine network rm other");
}

fn a_network_of_the_user_stays(shell: &Shell<'_>) {
    shell.quietly("$engine network create -d vswitch --subnet 10.77.0.0/24 own");
    shell.write("mgmt: {driver: vswitch, network: own}", "nodes: {d: {mgmt-ipv4: 10.77.0.9}, e: {IMAGE}}");
    shell.up();
    shell.assert_reaches("e", "10.77.0.9");
    shell.quietly("vswitchctl lab down");
    assert_eq!(shell.containers(), "");
}

fn check_before_restart(shell: &Shell<'_>) -> String {
    let networks = shell.networks();
    the_readmes_lab_gives_the_same_results(shell);
    capture_and_trace_see_the_management_interface(shell);
    commands_for_processes_name_the_engines_command(shell);
    a_partition_outlasts_its_containers(shell);
    the_mixed_lab_works(shell);
    networks
}

/// `networks` are those from before the lab.
fn check_after_restart(shell: &Shell<'_>, networks: &str, hide_plugin: &str, plugin_remedy: &str) {
    the_mixed_lab_works(shell);
    the_network_follows_the_file(shell);
    the_network_has_the_files_settings(shell);
    refusals_change_nothing(shell, hide_plugin, plugin_remedy);
    a_network_of_the_user_stays(shell);

    let left = shell.networks();
    assert_eq!((left.replace("own\n", "").as_str(), left.matches("own\n").count()), (networks, 2));
    assert_eq!(shell.rules(), "");
}

#[test]
fn with_docker() {
    let mut docker = Docker::new();
    let networks = check_before_restart(&Shell { host: &docker, prefix: &[], engine: "docker" });

    docker.kill9();
    docker.start();
    let shell = Shell { host: &docker, prefix: &[], engine: "docker" };
    let other_daemon = "other=$(vswitchd --detach --data-dir /tmp/other --socket /tmp/other.sock 2>/dev/null)
                        trap 'kill $other' EXIT
                        vswitchctl -H unix:///tmp/other.sock lab up";
    check_after_restart(&shell, &networks, other_daemon, "--docker-plugin");

    shell.refused(
        "DOCKER_HOST=unix:///tmp/missing.sock vswitchctl lab up",
        1,
        &["--runtime podman", "missing.sock"],
    );

    // A daemon that has lost its store no longer knows Docker's network.
    shell.write(DRIVER, "nodes: {a: {IMAGE}, b: {IMAGE}}");
    shell.up();
    docker.kill9();
    docker.sh(&format!("rm -r {DATA_DIR}"));
    docker.start();

    let shell = Shell { host: &docker, prefix: &[], engine: "docker" };
    assert_says(&shell.up(), &["recreating node a"]);
    shell.assert_reaches("a", "b");
    shell.quietly("vswitchctl lab down");
}

#[test]
fn with_podman_without_root() {
    let Some(host) = Host::with_newer_podman() else { return };
    Podman::prepares(&host, true);
    let user = User::new(&host);
    host.sh(podman::ROOTLESS);

    let shell = Shell { host: &host, prefix: user.prefix(), engine: "podman" };
    shell
        .run("tar -C /tmp/image -cf image.tar .; podman import image.tar busybox:latest")
        .succeeded("import");
    let start = "podman unshare vswitchd --detach >pid 2>>log";
    shell.quietly(start);
    let networks = check_before_restart(&shell);

    shell.quietly("kill -9 $(cat pid); flock ~/.local/share/vswitch/lock true");
    shell.quietly(start);
    let hide_plugin =
        "grep -v plugin_dirs $CONTAINERS_CONF >plain.conf; CONTAINERS_CONF=$PWD/plain.conf vswitchctl lab up";
    check_after_restart(&shell, &networks, hide_plugin, "netavark_plugin_dirs");
}
