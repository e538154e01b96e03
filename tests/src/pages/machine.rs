//! Machines on which the commands of a page are run.
//!
//! vswitch is installed on them as by `make install`, and each machine has its own writable files. `vswitchd` is started
//! automatically unless the page starts it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::ops::Deref;
use std::panic::resume_unwind;
use std::process::{Child, ChildStdin, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};

use super::printed::Values;
use super::{EXPOSURE_WARNING, Step, Typed};
use crate::ctl::NO_QUORUM;
use crate::docker::{Docker, IMAGE_FILES, is_late};
use crate::internet::{Conditions, InternetLink};
use crate::lan::{Lan, ROUTER};
use crate::nat::Router;
use crate::rootless::{User, remove_subordinate_ids};
use crate::wait::{DEADLINE, eventually};
use crate::{Cluster, Host, Lab};

/// The backup script. It is compiled in, because a virtual machine that runs the tests does not have the repository.
const BACKUP_SCRIPT: &str = include_str!("../../../packaging/vswitch-backup");

const INSTALL_BACKUP: &str = "cat >/usr/local/bin/vswitch-backup; chmod 755 /usr/local/bin/vswitch-backup";

/// Script that installs the programs of this build where `packaging/install` puts them, and adds the host names.
const INSTALL: &str = r#"
mkdir -p /run/typed /opt/cni/bin /usr/local/libexec/netavark
ln -sf /mnt/vswitchd /mnt/vswitchctl /usr/local/bin
ln -sf /mnt/vswitch-cni /opt/cni/bin/vswitch-cni
ln -sf /mnt/vswitch-cni /opt/cni/bin/vswitch
ln -sf /mnt/vswitch-netavark /usr/local/libexec/netavark/vswitch
cat >/usr/local/bin/systemctl
chmod 0755 /usr/local/bin/systemctl
chmod 1777 /run/typed
for host in 1 2 3 4 5; do echo "10.8.0.$host host$host"; done >>/etc/hosts
"#;

/// Stand-in for `systemctl` that runs `vswitchd` as its unit does, because the machines have no systemd.
const SYSTEMCTL: &str = r#"#!/bin/sh
set -eu
log=/run/vswitchd.log
verb=$1
# The daemon opens the plugin's socket itself.
[ "$2" != vswitchd-docker.socket ] || shift
[ "$2" = vswitchd ] || { echo "systemctl: these machines only have the unit vswitchd" >&2; exit 5; }
running() { [ -e /run/vswitchd.pid ] && kill -0 "$(cat /run/vswitchd.pid)" 2>/dev/null; }
if [ "$verb" != start ] && running; then
    kill "$(cat /run/vswitchd.pid)"
    while running; do sleep 0.01; done
fi
[ "$verb" != stop ] || exit 0
set --
[ ! -S /run/docker.sock ] || set -- --docker-plugin
variables=$(grep -v '^#' /etc/default/vswitchd 2>/dev/null) || true
: >$log
setsid env $variables vswitchd "$@" </dev/null >>$log 2>&1 &
echo $! >/run/vswitchd.pid
until grep -q ready $log; do running || { cat $log >&2; exit 1; }; sleep 0.01; done
"#;

/// Script that configures Podman to work without systemd. It prefers crun, the only runtime that works without cgroups, because
/// cgroups outlive a machine if its containers are not removed.
const PODMAN: &str = r#"
if command -v crun >/dev/null; then
    mount -t cgroup2 none /sys/fs/cgroup
    runtime=crun cgroups=disabled
else
    runtime=runc cgroups=enabled
fi
mkdir -p /etc/containers/containers.conf.d
cat >/etc/containers/containers.conf.d/tests.conf <<END
[engine]
runtime = "$runtime"
cgroup_manager = "cgroupfs"
events_logger = "none"
[containers]
cgroups = "$cgroups"
log_driver = "k8s-file"
END
cat >/etc/containers/storage.conf <<END
[storage]
driver = "vfs"
runroot = "/run/podman"
graphroot = "/tmp/podman"
END
"#;

const PODMAN_IMAGE: &str = r#"
tar -C /tmp/image -c . | podman import --change 'CMD ["sh"]' - busybox:latest
rm -rf /tmp/image
"#;

/// Script that imports an image with Debian's nginx and curl. Its start page takes many full-size packets.
pub const NGINX_IMAGE: &str = r#"
programs="/usr/sbin/nginx /usr/bin/curl"
libraries=$(ldd $programs | grep -o '/[^ ]*\.so[^ ]*' | sort -u)
mkdir -p /tmp/site/var/www/html
seq 50000 >/tmp/site/var/www/html/index.html
tar -ch $programs $libraries /etc/nginx /etc/passwd /etc/group /var/lib/nginx /var/log/nginx -C /tmp/site var --no-recursion /run |
    docker import --change 'CMD ["nginx", "-g", "daemon off;"]' - nginx:latest
"#;

/// Script that gives a router the MTU of PPPoE. Like real routers, it lowers the segment size of TCP connections to match.
const PPPOE: &str = "
ip link set u0 mtu 1492
nft insert rule ip home through tcp flags syn tcp option maxseg size set 1452
";

/// Script that makes a router forward every port of its public address to the machine behind it.
const ONE_TO_ONE_NAT: &str = "
nft flush chain ip home through
nft 'add chain ip home in { type nat hook prerouting priority -100; iifname u0 dnat to 192.168.2.10; }'
";

/// Words at the start of a command that mark it as read-only. Such commands are retried until their output matches the page,
/// because a human reader types slowly enough for servers to start and changes to propagate.
const LOOKING: [&str; 25] = [
    "curl", "ping", "cat", "exec", "--rm", "ps", "ls", "list", "inspect", "logs", "port", "show", "status",
    "health", "members", "hash", "info", "stats", "top", "version", "flow", "trace", "drops", "verify",
    "doctor",
];

/// The kind of user who follows a page, and the container engine on that user's machines.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reader {
    Root,
    /// An unprivileged user.
    User,
    /// An unprivileged user without subordinate IDs, who pastes the page into a shell. Nothing is waited for or retried.
    PastingUser,
    /// Root with the current Docker.
    Docker,
    /// Like `Docker`, on machines whose interface `eth0` is on a LAN with a DHCP server.
    DockerOnLan,
    /// Root with this distribution's Podman.
    Podman,
    /// Root with the Podman of Debian 13.
    NewerPodman,
}

enum Place {
    Plain(Host),
    Docker(Box<Docker>),
}

impl Deref for Place {
    type Target = Host;

    fn deref(&self) -> &Host {
        match self {
            Place::Plain(host) => host,
            Place::Docker(docker) => docker,
        }
    }
}

/// A shell that keeps its directory and variables from one command to the next.
struct Shell {
    child: Child,
    input: Option<ChildStdin>,
    codes: Receiver<i32>,
}

impl Shell {
    /// Starts a shell, through the wrapper command `prefix` if it is not empty.
    fn new(host: &Host, prefix: &[String]) -> Shell {
        let words = [prefix, &["bash".to_owned()]].concat();
        let mut command = host.command(&words[0]);
        command.args(&words[1..]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = host.spawn(&mut command).expect("there is a shell");
        let (input, output) = (child.stdin.take(), child.stdout.take().expect("stdout was piped"));
        let (sender, codes) = channel();
        thread::spawn(move || {
            let lines = BufReader::new(output).lines().map_while(Result::ok);
            lines.filter_map(|line| line.parse().ok()).take_while(|code| sender.send(*code).is_ok()).last()
        });
        Shell { child, input, codes }
    }

    /// Runs a command whose output goes to a file. Returns its exit code, or `None` if it hangs.
    fn run(&mut self, command: &str, output: &str) -> Option<i32> {
        let quoted = command.replace('\'', r"'\''");
        let line = format!("eval '{quoted}' </dev/null >{output} 2>&1; echo $?\n");
        let input = self.input.as_mut().expect("it is open until the end");
        input.write_all(line.as_bytes()).expect("the shell reads commands");
        self.codes.recv_timeout(DEADLINE).ok()
    }
}

impl Drop for Shell {
    fn drop(&mut self) {
        drop(self.input.take());
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

struct PageMachine {
    shell: Shell,
    place: Place,
    /// Whether `vswitchd` has been started, either by the page or automatically.
    has_daemon: bool,
    /// Path of the daemon's log.
    log: String,
    commands: usize,
    /// Whether the reader waits for daemons to start and repeats commands, as a person who types them does.
    is_patient: bool,
    _line: Option<(Router, InternetLink)>,
}

/// Connects the machines `home` and `server` to the bridge, as they would be connected to the internet. The home has a PPPoE line,
/// and the server is behind one-to-one NAT.
fn connect_to_internet(wire: &Cluster, name: &str, host: &Host) -> Option<(Router, InternetLink)> {
    let (index, subnet, conditions) = match name {
        "home" => (50, 1, Conditions { mtu: 1492, ..Conditions::new(20.0, 60) }),
        "server" => (0, 2, Conditions::new(100.0, 20)),
        _ => return None,
    };
    let router = Router::new(wire, index, subnet, "");
    router.connect(host, 10);
    router.host.sh(if name == "home" { PPPOE } else { ONE_TO_ONE_NAT });
    Some((router, wire.add_internet_link(index, conditions)))
}

impl PageMachine {
    fn new(wire: &Cluster, name: &str, reader: Reader) -> PageMachine {
        let reader = if ["client", "server"].contains(&name) { Reader::Root } else { reader };
        let host = match reader {
            Reader::NewerPodman => Host::with_newer_podman().expect("the caller has looked for it"),
            Reader::Docker | Reader::DockerOnLan => Host::with_newer_docker(),
            _ => Host::with_own_files(),
        };
        let number = name.strip_prefix("host").and_then(|number| number.parse().ok());
        let line = connect_to_internet(wire, name, &host);
        if line.is_none() {
            wire.connect(number.unwrap_or(100) - 1, &host);
        }
        if reader == Reader::DockerOnLan {
            host.sh(&format!(
                "ip link set u0 down; ip link set u0 name eth0 up; ip route add default via {ROUTER}"
            ));
        }
        if !name.is_empty() {
            host.sh(&format!("hostname {name}"));
        }
        let installed = host.run_with_input(&["sh", "-ec", INSTALL], SYSTEMCTL.as_bytes());
        assert_eq!(installed.code, 0, "{installed:?}");
        let installed = host.run_with_input(&["sh", "-ec", INSTALL_BACKUP], BACKUP_SCRIPT.as_bytes());
        assert_eq!(installed.code, 0, "{installed:?}");
        let mut prefix = vec!["env".to_owned(), "HOME=/root".to_owned()];
        let place = match reader {
            Reader::Docker | Reader::DockerOnLan => {
                Place::Docker(Box::new(Docker::beside(Lab::without_daemon(host, &[]))))
            }
            _ => Place::Plain(host),
        };
        if matches!(reader, Reader::Podman | Reader::NewerPodman) {
            place.sh(&[PODMAN, IMAGE_FILES, PODMAN_IMAGE].concat());
        }
        if reader == Reader::Docker && !name.is_empty() {
            place.sh(NGINX_IMAGE);
        }
        if reader == Reader::PastingUser {
            remove_subordinate_ids(&place);
        }
        if matches!(reader, Reader::User | Reader::PastingUser) {
            prefix = User::new(&place).prefix().into();
        }
        let mut shell = Shell::new(&place, &prefix);
        shell.run("cd", "/dev/null");
        PageMachine {
            shell,
            place,
            has_daemon: false,
            log: "/run/vswitchd.log".into(),
            commands: 0,
            is_patient: reader != Reader::PastingUser,
            _line: line,
        }
    }

    /// Starts `vswitchd` before the first command that needs it, unless the page does.
    fn prepare(&mut self, command: &str) {
        let has = |word: &str| command.split([' ', '\n', '/']).any(|other| other == word);
        let needs = ["vswitchctl", "docker", "podman", "curl", "vswitch"].into_iter().any(has);
        if !self.has_daemon && !has("vswitchd") && needs {
            self.place.sh("systemctl start vswitchd");
        }
        self.has_daemon |= has("vswitchd") || needs;
    }

    /// Runs a command, and returns its output and exit code.
    fn run(&mut self, command: &str) -> (String, Option<i32>) {
        self.commands += 1;
        let path = format!("/run/typed/{}", self.commands);
        let code = self.shell.run(command, &path);
        let file = self.place.path(&path);
        let output = || String::from_utf8_lossy(&fs::read(&file).unwrap_or_default()).into_owned();
        let is_daemon = self.is_patient && command.trim_end().ends_with('&') && command.contains("vswitchd");
        if is_daemon
            && eventually("the daemon is ready or has ended", || {
                let runs = self.shell.run("kill -0 $!", "/dev/null") == Some(0);
                ensure!(!runs || output().contains("ready"), "{command}: {}", output());
                Ok(runs)
            })
        {
            self.log = path;
            return (String::new(), code);
        }
        (output(), if is_daemon { Some(1) } else { code })
    }

    fn write(&self, path: &str, content: &str) -> anyhow::Result<()> {
        let path = path.replace('~', "/root");
        let path = if path.starts_with('/') { path } else { format!("/root/{path}") };
        let file = self.place.path(&path);
        fs::create_dir_all(file.parent().context("it is in no directory")?)?;
        Ok(fs::write(file, content)?)
    }
}

/// The machines of a page, joined by a bridge. The machine `server` has the first address as its public one. It has no
/// container engine, and neither has `client`.
pub struct Machines {
    all: BTreeMap<String, PageMachine>,
    values: Values,
    /// Whether a step has failed. Later steps are then likely to fail too, so they are not retried.
    has_failed: bool,
    _lan: Lan,
}

impl Machines {
    /// Starts the machines that these steps need.
    pub fn new<'a>(steps: impl IntoIterator<Item = &'a Step>, reader: Reader) -> Machines {
        let lan = if reader == Reader::DockerOnLan { Lan::new() } else { Lan::without_router() };
        let names = steps.into_iter().filter_map(|step| match step {
            Step::Type(typed) => Some(typed.host.as_str()),
            Step::Write { .. } => None,
        });
        let names: BTreeSet<&str> = names.collect();
        let all = thread::scope(|scope| {
            let wire = &lan.cluster;
            let start = |name: &'a str| (name, scope.spawn(move || PageMachine::new(wire, name, reader)));
            let starting: Vec<_> = names.into_iter().map(start).collect();
            let started = starting.into_iter().map(|(name, machine)| {
                (name.to_owned(), machine.join().unwrap_or_else(|panic| resume_unwind(panic)))
            });
            started.collect()
        });
        Machines { all, values: Values::default(), has_failed: false, _lan: lan }
    }

    /// Performs one step of the page.
    ///
    /// # Errors
    /// If the result differs from the page. The error describes the expected and the actual result.
    pub fn follow(&mut self, step: &Step) -> Result<(), String> {
        let done = match step {
            Step::Type(typed) => self.types(typed),
            Step::Write { line, path, content } => {
                let written = self.all.values().try_for_each(|machine| machine.write(path, content));
                written.map_err(|error| format!("line {line}: {path} cannot be written: {error:#}"))
            }
        };
        self.has_failed |= done.is_err();
        done
    }

    fn types(&mut self, typed: &Typed) -> Result<(), String> {
        let machine = self.all.get_mut(&typed.host).expect("each host has a machine");
        let command = self.values.fill(&typed.command);
        machine.prepare(&command);
        let shown = typed.prints.as_deref().map(str::trim_end);
        let is_looking = command.split_whitespace().take(5).any(|word| LOOKING.contains(&word));
        let start = Instant::now();
        loop {
            let (output, code) = machine.run(&command);
            let is_so = match shown {
                None => code == Some(0),
                // A command may fail if the page shows its error message.
                Some(page) => {
                    (code == Some(0) || !["", "..."].contains(&page.trim()))
                        && self.values.learn(page, &output)
                }
            };
            if is_so && !output.contains(EXPOSURE_WARNING) {
                return Ok(());
            }
            // On a busy machine, cluster nodes can stall for longer than a command waits for them.
            let is_late = code == Some(NO_QUORUM) || is_late(&output);
            let is_retried = machine.is_patient && (is_looking || is_late);
            if !is_retried || self.has_failed || code.is_none() || start.elapsed() > DEADLINE {
                return Err(complaint(typed, &command, &output, code));
            }
            thread::sleep(Duration::from_millis(50));
        }
    }

    /// Logs of the daemons.
    pub fn logs(&self) -> String {
        let logs = self.all.iter().map(|(name, machine)| {
            let log = fs::read_to_string(machine.place.path(&machine.log)).unwrap_or_default();
            format!("--- log of vswitchd {name}\n{log}")
        });
        logs.collect()
    }
}

fn complaint(typed: &Typed, command: &str, output: &str, code: Option<i32>) -> String {
    let code = code.map_or_else(|| "it does not end".into(), |code| format!("exit code {code}"));
    let says = typed.prints.as_deref().unwrap_or("(it succeeds)\n");
    format!(
        "line {}: {}$ {command}\n--- the page says:\n{says}--- it prints ({code}):\n{output}",
        typed.line, typed.host
    )
}
