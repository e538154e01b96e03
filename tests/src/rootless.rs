//! Unprivileged users who run rootless daemons on a test machine.

use std::path::PathBuf;

use anyhow::ensure;
use tempfile::TempDir;
use vswitch_needs::Need;

use crate::process::{Output, Process};
use crate::wait::{eventually, wait_until};
use crate::{Host, binary};

/// Environment variable that, if not empty, runs the daemon of every [`crate::Lab`] as an unprivileged user.
const MODE: &str = "VSWITCH_TEST_ROOTLESS";

/// UIDs of the two users.
const FIRST: u32 = 1717;
const SECOND: u32 = 1718;

/// Script that adds two users with subordinate IDs, makes the TUN device accessible to all users, and allows ping sockets for all
/// groups. These are the usual defaults of distributions. They affect only the test machine.
const MAKE_USERS: &str = r#"
[ ! -e /run/own ] || exit 0
mkdir -p /run/own
mount -t tmpfs none /run/own
mknod /run/own/tun c 10 200
chmod 0666 /run/own/tun
mount --bind /run/own/tun /dev/net/tun
echo 0 2147483647 >/proc/sys/net/ipv4/ping_group_range
# A copy as a whole: single files that are mounted in /etc would keep containers from covering it.
mkdir /run/own/etc
cp -a /etc/. /run/own/etc
mount --bind /run/own/etc /etc
for user in 1717:lab:own 1718:guest:other; do
    id=${user%%:*} name=${user#*:} home=/tmp/${user##*:}
    name=${name%:*}
    echo "$name:x:$id:$id::$home:/bin/sh" >>/etc/passwd
    echo "$name:$(((id - 1703) * 65536)):65536" | tee -a /etc/subuid >>/etc/subgid
    mkdir -p "/run/user/$id" "$home"
    chown "$id:$id" "/run/user/$id" "$home"
    chmod 0700 "/run/user/$id"
done
chmod 0755 /run
"#;

/// Script that replaces `vswitchd` and `vswitchctl` with wrappers that run them as the user.
const RUN_AS_USER: &str = r#"
mkdir /run/own/build /run/vswitch
mount --bind /mnt /run/own/build
chown 1717:1717 /run/vswitch
for program in vswitchd vswitchctl; do
    printf '#!/bin/sh\nexec %s VSWITCH_SOCKET=/run/vswitch/vswitchd.sock /run/own/build/%s "$@"\n' "$*" $program \
        >/run/own/$program
    chmod 0755 /run/own/$program
    mount --bind /run/own/$program /mnt/$program
done
"#;

/// Command that tries to read and to change the network namespace at the other end of a container's veth interfaces.
pub const PROBE_FABRIC: &[&str] = &["python3", "-c", include_str!("foreign_namespaces.py")];

/// Output of [`PROBE_FABRIC`] if the kernel refuses both attempts.
pub const REFUSED: &str = "read: EACCES, change: EPERM\n";

/// Checks that a container has a veth interface, and that it has no power over the namespaces at the other ends.
pub fn assert_fabric_is_refused(host: &Host, container: &str) {
    let output = host.exec_ok(container, PROBE_FABRIC);
    assert_eq!(output, REFUSED.repeat(output.lines().count().max(1)), "{container}");
}

/// Whether this test run uses rootless daemons.
pub fn is_mode() -> bool {
    std::env::var_os(MODE).is_some_and(|value| !value.is_empty())
}

/// Sets up the machine to run all daemons as an unprivileged user, if this test run is rootless.
pub(crate) fn apply_mode(host: &Host) {
    if is_mode() {
        run_daemons_as_user(host);
    }
}

/// Sets up the machine to run all daemons as an unprivileged user.
pub fn run_daemons_as_user(host: &Host) {
    let user = User::new(host);
    let script = ["sh", "-ec", RUN_AS_USER, "sh"].into_iter().chain(user.prefix.iter().map(String::as_str));
    let output = host.run(&script.collect::<Vec<_>>());
    assert_eq!(output.code, 0, "{output:?}");
}

/// Creates the users of a machine, without subordinate IDs.
pub fn remove_subordinate_ids(host: &Host) {
    User::new(host);
    host.sh(": >/etc/subuid; : >/etc/subgid");
}

/// A user of a machine.
pub struct User<'a> {
    host: &'a Host,
    /// Command prefix that runs a command as this user.
    prefix: Vec<String>,
    /// Directory of the programs of this build.
    programs: PathBuf,
    home: PathBuf,
    /// Temporary home directory, which is removed when the test ends.
    _temporary: Option<TempDir>,
}

impl<'a> User<'a> {
    /// Creates the users on a machine and returns the first one.
    pub fn new(host: &'a Host) -> User<'a> {
        User::with_id(host, FIRST, "/tmp/own")
    }

    /// The second user of a machine.
    pub fn second(host: &'a Host) -> User<'a> {
        User::with_id(host, SECOND, "/tmp/other")
    }

    fn with_id(host: &'a Host, id: u32, home: &str) -> User<'a> {
        Need::Root.require();
        host.sh(MAKE_USERS);
        let mut prefix: Vec<String> =
            ["setpriv", "--clear-groups", "--inh-caps=-all"].map(String::from).into();
        prefix.extend([format!("--reuid={id}"), format!("--regid={id}"), "env".into()]);
        prefix.extend([format!("XDG_RUNTIME_DIR=/run/user/{id}"), format!("HOME={home}"), "USER=lab".into()]);
        User { host, prefix, programs: "/mnt".into(), home: home.into(), _temporary: None }
    }

    /// Returns the user who runs the tests, on the real machine.
    ///
    /// # Panics
    /// If that user is root.
    pub fn of_tests(host: &'a Host) -> User<'a> {
        assert!(
            !nix::unistd::geteuid().is_root(),
            "an ordinary user runs this test, outside of packaging/lab"
        );
        let home = tempfile::tempdir().expect("there is a directory for temporary files");
        let programs = binary("vswitchd").parent().expect("a file has a directory").to_owned();
        User { host, prefix: Vec::new(), programs, home: home.path().into(), _temporary: Some(home) }
    }

    /// Returns the command prefix that runs a command as this user.
    pub fn prefix(&self) -> &[String] {
        &self.prefix
    }

    /// Path in the user's home directory.
    pub fn home(&self, name: &str) -> String {
        self.home.join(name).display().to_string()
    }

    fn command<'b>(&'b self, args: &[&'b str]) -> Vec<&'b str> {
        self.prefix.iter().map(String::as_str).chain(args.iter().copied()).collect()
    }

    fn program(&self, name: &str) -> String {
        self.programs.join(name).display().to_string()
    }

    /// Runs a command.
    pub fn run(&self, args: &[&str]) -> Output {
        self.host.run(&self.command(args))
    }

    /// Runs a command, which must succeed, and returns its output.
    pub fn does(&self, args: &[&str]) -> String {
        self.run(args).succeeded(args)
    }

    /// Runs `vswitchctl`.
    pub fn ctl(&self, args: &[&str]) -> Output {
        self.run(&[&[self.program("vswitchctl").as_str()], args].concat())
    }

    /// Runs `vswitchctl`, which must succeed.
    pub fn ok(&self, args: &[&str]) -> String {
        self.ctl(args).succeeded(args)
    }

    /// Runs `vswitchctl` against the daemon at `socket`, and retries until it succeeds, for example while a cluster settles.
    pub fn ok_at(&self, socket: &str, args: &[&str]) -> String {
        let look = || self.ctl(&[&["-H", &format!("unix://{socket}")], args].concat());
        wait_until(&format!("{socket}: {args:?}"), look, |output| output.code == 0).stdout
    }

    /// Waits until the kernel forwards the frames of exactly `count` ports.
    pub fn waits_for_fast_ports(&self, count: usize) {
        let paths = || self.ok(&["port", "ls", "--format={{.path}}"]);
        wait_until("the ports use the fast path", paths, |paths| paths.matches("fast").count() == count);
    }

    /// Starts a command in the background.
    pub fn spawns(&self, args: &[&str]) -> Process {
        Process::spawn(self.host, &self.command(args))
    }

    /// Starts a daemon and waits until it responds. `socket` is the socket given in `args`, or empty for the default.
    pub fn starts_daemon(&self, socket: &str, args: &[&str]) -> Process {
        let daemon = self.spawns(&[&[self.program("vswitchd").as_str()], args].concat());
        self.waits_for_daemon(socket, &daemon);
        daemon
    }

    /// Waits until a daemon responds.
    pub fn waits_for_daemon(&self, socket: &str, daemon: &Process) {
        let host = if socket.is_empty() { String::new() } else { format!("unix://{socket}") };
        eventually("the user's daemon answers", || {
            let info = self.ctl(&["-H", &host, "info"]);
            ensure!(info.code == 0, "{info:?}: {}", daemon.output());
            Ok(())
        });
    }

    /// Starts a daemon that listens for cluster connections on 127.0.0.`number`, and returns it with its socket.
    pub fn starts_node(&self, number: usize) -> (Process, String) {
        let socket = self.home(&format!("{number}.sock"));
        let arguments = [
            format!("--data-dir={}", self.home(&number.to_string())),
            format!("--socket={socket}"),
            format!("--node-name=host{number}"),
            format!("--listen=127.0.0.{number}:7946"),
        ];
        (self.starts_daemon(&socket, &arguments.each_ref().map(String::as_str)), socket)
    }

    /// Starts a cluster of `count` daemons, numbered from 1, and returns them with their sockets.
    pub fn starts_cluster(&self, count: usize) -> (Vec<Process>, Vec<String>) {
        let (daemons, sockets): (Vec<Process>, Vec<String>) =
            (1..=count).map(|number| self.starts_node(number)).unzip();
        self.ok_at(&sockets[0], &["cluster", "init"]);
        let token = self.ok_at(&sockets[0], &["cluster", "token", "show", "-q"]);
        for socket in &sockets[1..] {
            self.ok_at(socket, &["cluster", "join", "--token", token.trim(), "127.0.0.1:7946"]);
        }
        (daemons, sockets)
    }
}
