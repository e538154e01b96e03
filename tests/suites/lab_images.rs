//! Labs whose nodes have images give right results and keep apart, with Docker and with Podman.

use std::fs;

use vswitch_tests::Lab;
use vswitch_tests::ctl::assert_says;
use vswitch_tests::docker::{Docker, IMAGE_FILES};
use vswitch_tests::podman::Podman;
use vswitch_tests::process::{Output, Process};
use vswitch_tests::wait::wait_until;

const FILE: &str = "/tmp/x.clab.yml";
const TWIN: &str = "/tmp/twin.clab.yml";

/// The settings of every node. Even root may lack some capabilities where the tests run.
const DEFAULTS: &str = "{image: 'app:1', image-pull-policy: Never, privileged: false, cmd: sleep 9999}";

/// Script that installs a wrapper for the program `$engine`. It records the command lines, which every user could read.
const WRAP_ENGINE: &str = r#"
mkdir /tmp/wrapper
cat >/tmp/wrapper/$engine <<END
#!/bin/sh
echo "\$@" >>/tmp/command-lines
exec $(command -v $engine) $flags "\$@"
END
chmod +x /tmp/wrapper/$engine
"#;

struct Bench<'a> {
    lab: &'a Lab,
    engine: &'a str,
}

impl Bench<'_> {
    fn run(&self, command: &[&str]) -> Output {
        let runtime = format!("CLAB_RUNTIME={}", self.engine);
        let environment = [
            "env",
            "PATH=/tmp/wrapper:/mnt:/usr/sbin:/usr/bin:/sbin:/bin",
            "CONTAINERS_CONF=/tmp/containers.conf",
            "PODMAN_IGNORE_CGROUPSV1_WARNING=1",
            &runtime,
        ];
        self.lab.run(&[&environment[..], command].concat())
    }

    fn engine(&self, args: &[&str]) -> String {
        self.run(&[&[self.engine], args].concat()).succeeded(args).trim_end().into()
    }

    /// Runs `vswitchctl`, and checks its exit code and its messages.
    #[track_caller]
    fn ctl(&self, args: &[&str], code: i32, parts: &[&str]) -> Output {
        let output = self.run(&[&["vswitchctl"], args].concat());
        assert_eq!(output.code, code, "{args:?}: {output:?}");
        assert_says(&output.stderr, parts);
        output
    }

    #[track_caller]
    fn assert_unchanged_by(&self, args: &[&str]) {
        assert_eq!(self.ctl(args, 0, &[]).stderr, "");
    }

    fn write(&self, file: &str, header: &str, nodes: &str) {
        let text = format!("{header}\ntopology: {{defaults: {DEFAULTS}, nodes: {{{nodes}}}}}\n");
        fs::write(self.lab.path(file), text).unwrap();
    }

    /// Builds the image `app:1`, whose file `/version` has this text.
    fn build(&self, version: &str) {
        self.lab.sh(&format!("echo {version} >/tmp/image/version; tar -C /tmp/image -cf /tmp/app.tar ."));
        self.engine(&["import", "/tmp/app.tar", "app:1"]);
    }

    fn id(&self, container: &str) -> String {
        self.engine(&["inspect", "--format={{.Id}}", container])
    }

    fn network_of(&self, container: &str) -> String {
        self.engine(&[
            "inspect",
            "--format={{range $name, $_ := .NetworkSettings.Networks}}{{$name}}{{end}}",
            container,
        ])
    }

    fn assert_nothing_is_left(&self) {
        assert_eq!(self.engine(&["ps", "-aq"]), "");
        assert!(!self.engine(&["network", "ls"]).contains("clab"));
    }
}

fn a_rebuilt_image_recreates_its_nodes(bench: &Bench<'_>) {
    let up = ["lab", "up", FILE];
    bench.write(FILE, "name: x", "a: {network-mode: none}");
    bench.ctl(&up, 0, &[]);
    bench.build("two");

    // The watcher still restores a node that has the old image.
    bench.engine(&["restart", "-t0", "clab-x-a"]);
    let state = || bench.ctl(&["lab", "inspect", "--format={{.state}}", FILE], 0, &[]).stdout;
    wait_until("the node is restored", state, |state| state == "running\n");

    bench.ctl(&up, 0, &["recreating node a: the image app:1 changed"]);
    assert_eq!(bench.engine(&["exec", "clab-x-a", "cat", "/version"]), "two");
    bench.assert_unchanged_by(&up);

    bench.engine(&["tag", "app:1", "app:kept"]);
    bench.engine(&["rmi", "app:1"]);
    bench.assert_unchanged_by(&up);
    bench.engine(&["tag", "app:kept", "app:1"]);
    bench.ctl(&["lab", "down", FILE], 0, &[]);
}

fn a_new_image_never_deletes_a_volume(bench: &Bench<'_>) {
    let up = ["lab", "up", FILE];
    let build = |version: &str| {
        bench.build(version);
        bench.engine(&["import", "--change=VOLUME /data", "/tmp/app.tar", "db:1"]);
    };
    build("old");
    bench.write(FILE, "name: x", "db: {image: 'db:1', network-mode: none}");
    bench.ctl(&up, 0, &[]);
    bench.engine(&["exec", "clab-x-db", "sh", "-c", "echo rows >/data/table"]);

    build("new");
    bench.ctl(&up, 4, &["the image db:1 changed", "its volume at /data", "remove the container clab-x-db"]);
    assert_eq!(bench.engine(&["exec", "clab-x-db", "cat", "/version", "/data/table"]), "old\nrows");

    bench.ctl(&["lab", "up", "--reconfigure", FILE], 0, &[]);
    assert_eq!(bench.engine(&["exec", "clab-x-db", "cat", "/version"]), "new");
    bench.ctl(&["lab", "down", FILE], 0, &[]);
}

fn failed_jobs_and_commands_are_errors(bench: &Bench<'_>) {
    let (up, strict) = (["lab", "up", FILE], ["lab", "up", "--strict", FILE]);
    bench.write(FILE, "name: x", "a: {network-mode: none, exec: ['false']}");
    bench.ctl(&up, 0, &["warning: node a: false"]);
    bench.ctl(&["lab", "down", FILE], 0, &[]);

    // vswitchd does not know a node in the host's network.
    bench.write(FILE, "name: x", "a: {network-mode: host, exec: ['false']}");
    bench.ctl(&strict, 1, &["node a is not configured"]);
    bench.ctl(&strict, 1, &["recreating node a", "node a is not configured"]);

    let waiting = "{network-mode: none, stages: {create: {wait-for: [{node: job, stage: exit}]}}}";
    bench.write(FILE, "name: x", &format!("job: {{network-mode: none, cmd: sh -c 'exit 3'}}, b: {waiting}"));
    bench.ctl(&up, 1, &["node job has exited with code 3"]);
    bench.ctl(&up, 1, &["recreating node job", "node job has exited with code 3"]);
    bench.ctl(&["lab", "down", FILE], 0, &[]);
}

fn values_with_several_lines_stay_off_the_command_line(bench: &Bench<'_>) {
    bench.write(FILE, "name: x", "a: {network-mode: none, env-files: [vars.env], env: {OWN: own}}");
    for name in ["PATH", "LD_PRELOAD", "DOCKER_HOST", "CONTAINERS_CONF"] {
        fs::write(bench.lab.path("/tmp/vars.env"), format!("{name}='a\nb'\n")).unwrap();
        for command in ["check", "up"] {
            bench.ctl(
                &["lab", command, FILE],
                2,
                &[&format!("{name} in env-files cannot have several lines")],
            );
        }
    }

    fs::write(bench.lab.path("/tmp/vars.env"), "KEY='top\nsecret'\nOWN='a\nsecret'\nDOCKER_HOST=secret\n")
        .unwrap();
    bench.ctl(&["lab", "up", FILE], 0, &[]);
    let values = bench.engine(&["exec", "clab-x-a", "sh", "-c", "echo \"$KEY\" $OWN $DOCKER_HOST"]);
    assert_eq!(values, "top\nsecret own secret");

    let seen = bench.lab.sh("cat /tmp/command-lines");
    assert!(seen.contains("--env=KEY ") && !seen.contains("secret"), "{seen}");
    bench.ctl(&["lab", "down", FILE], 0, &[]);
}

/// The nodes lack `NET_ADMIN`, so they could not configure themselves.
fn addresses_routes_and_names_come_from_the_file(bench: &Bench<'_>) {
    let up = |keys: &str| {
        let nodes = "{a: {}, r: {network-mode: none}, b: {}}";
        let links =
            format!("[{{endpoints: ['a:eth1', 'r:eth1']}}, {{endpoints: ['r:eth2', 'b:eth1'], {keys}}}]");
        let text = format!(
            "name: x\nroutes: auto\ntopology: {{defaults: {DEFAULTS}, nodes: {nodes}, links: {links}}}"
        );
        fs::write(
            bench.lab.path(FILE),
            text.replace("privileged: false", "privileged: false, cap-add: [NET_RAW]"),
        )
        .unwrap();
        bench.assert_unchanged_by(&["lab", "up", FILE]);
    };
    let ping = || bench.run(&[bench.engine, "exec", "clab-x-a", "ping", "-c", "1", "-W", "5", "b"]).stdout;

    up("");
    assert_says(&ping(), &["from 198.19.2.2:", "ttl=63"]);
    up("ipv4: [10.0.0.1/24, 10.0.0.2/24]");
    assert_says(&ping(), &["from 10.0.0.2:", "ttl=63"]);
    assert_says(
        &bench.ctl(&["lab", "run", "-t", FILE, "a", "getent", "hosts", "b"], 0, &[]).stdout,
        &["10.0.0.2"],
    );

    bench.engine(&["restart", "-t0", "clab-x-r"]);
    wait_until("the restored router forwards", ping, |output| output.contains("from 10.0.0.2:"));
    bench.ctl(&["lab", "down", FILE], 0, &[]);
}

/// The flag that selects the daemon of [`start_daemon`].
const OTHER: &str = "--host=unix:///tmp/other.sock";

/// Starts a second daemon with an empty store.
fn start_daemon(bench: &Bench<'_>) -> Process {
    bench.lab.sh("rm -rf /tmp/other");
    let daemon =
        Process::spawn(bench.lab, &["vswitchd", "--data-dir=/tmp/other", "--socket=/tmp/other.sock"]);
    wait_until("the daemon answers", || bench.lab.ctl(&[OTHER, "info"]), |info| info.code == 0);
    daemon
}

fn kill(mut daemon: Process) {
    daemon.signal("KILL");
    daemon.wait();
}

fn a_daemon_spares_the_nodes_of_another(bench: &Bench<'_>) {
    bench.write(FILE, "name: x", "a: {network-mode: none}");
    let daemon = start_daemon(bench);
    bench.ctl(&[OTHER, "lab", "up", FILE], 0, &[]);
    let id = bench.id("clab-x-a");

    bench.ctl(&["lab", "up", FILE], 4, &["/tmp/other.sock", "--name"]);
    bench.ctl(&["lab", "up", "--reconfigure", FILE], 4, &["--name"]);
    bench.ctl(&["lab", "down", "--name=x"], 3, &["there is no lab x"]);
    bench.ctl(&["lab", "down", "--cleanup", FILE], 0, &["keeping the directory clab-x"]);
    assert!(bench.lab.path("/tmp/clab-x/topology-data.json").exists());

    // A daemon that has lost its store gets its nodes back.
    kill(daemon);
    let daemon = start_daemon(bench);
    bench.ctl(&[OTHER, "lab", "up", FILE], 0, &[]);
    assert_eq!(bench.id("clab-x-a"), id);

    // The lab of a daemon that is gone can be taken over, and is then spared in turn.
    kill(daemon);
    bench.ctl(&["lab", "up", FILE], 0, &["recreating node a"]);
    let daemon = start_daemon(bench);
    bench.ctl(&[OTHER, "lab", "up", FILE], 4, &["--name"]);
    kill(daemon);
    bench.ctl(&["lab", "down", FILE], 0, &[]);
}

fn labs_with_the_same_names_get_their_own_networks(bench: &Bench<'_>) {
    bench.write(FILE, "name: x", "db: {}");
    // After these two, Docker's next automatic subnet would contain that of the shared network.
    for network in ["first", "second"] {
        bench.engine(&["network", "create", network]);
    }
    bench.ctl(&["lab", "up", "--name=ci", FILE], 0, &[]);
    bench.ctl(&["lab", "up", "--name=x", FILE], 0, &[]);

    bench.write(TWIN, "name: twin", "db: {mgmt-ipv4: 172.20.20.99}");
    bench.ctl(&["lab", "up", TWIN], 4, &["lab x also has the name db"]);
    bench.write(TWIN, "name: twin", "db: {}");
    bench.ctl(&["lab", "up", TWIN], 0, &[]);

    for (name, network) in [("ci", "clab-ci"), ("x", "clab"), ("twin", "clab-twin")] {
        assert_eq!(bench.network_of(&format!("clab-{name}-db")), network);
    }

    // A running lab keeps its network, although the reason for it is gone.
    bench.ctl(&["lab", "down", FILE], 0, &[]);
    bench.assert_unchanged_by(&["lab", "up", TWIN]);
    let id = bench.id("clab-twin-db");
    bench.write(TWIN, "name: twin", "db: {}, web: {mgmt-ipv4: 172.20.20.99}");
    bench.ctl(&["lab", "up", TWIN], 4, &["node web has a fixed management address", "mgmt: {network: clab}"]);
    assert_eq!(bench.id("clab-twin-db"), id);
    bench.write(TWIN, "name: twin", "db: {}");
    for name in ["--name=ci", "--name=twin"] {
        bench.ctl(&["lab", "down", name], 0, &[]);
    }

    // The other lab starts after this one has chosen its network.
    let stages = format!("{{create: {{exec: [{{command: vswitchctl lab up {TWIN}, target: host}}]}}}}");
    bench.write(FILE, "name: x", &format!("db: {{stages: {stages}}}"));
    bench.ctl(&["lab", "up", FILE], 1, &["lab twin also has the name db", "ipv4-subnet: auto"]);
    assert_eq!(bench.network_of("clab-x-db"), "clab");
    for file in [FILE, TWIN] {
        bench.ctl(&["lab", "down", file], 0, &[]);
    }
}

/// `flags` are the engine's global flags.
fn check(lab: &Lab, engine: &str, flags: &str) {
    lab.sh(&format!("engine={engine} flags='{flags}'{WRAP_ENGINE}"));
    let bench = Bench { lab, engine };
    bench.build("one");

    a_rebuilt_image_recreates_its_nodes(&bench);
    a_new_image_never_deletes_a_volume(&bench);
    failed_jobs_and_commands_are_errors(&bench);
    values_with_several_lines_stay_off_the_command_line(&bench);
    addresses_routes_and_names_come_from_the_file(&bench);
    a_daemon_spares_the_nodes_of_another(&bench);
    labs_with_the_same_names_get_their_own_networks(&bench);
    bench.assert_nothing_is_left();
}

#[test]
fn with_docker() {
    let docker = Docker::new();
    docker.sh(IMAGE_FILES);
    check(&docker, "docker", "");
}

#[test]
fn with_podman() {
    let Some(podman) = Podman::with_netavark() else { return };
    check(&podman, "podman", "--root=/tmp/podman --runroot=/run/podman --storage-driver=vfs");
}
