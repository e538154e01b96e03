//! Runs commands on the other machines of a cluster, through real ssh or a script that stands in for it.

use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::Command;

use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use vswitch_needs::Need;

use crate::cluster::{address, daemon};
use crate::lab::DATA_DIR;
use crate::process::{Output, Process};
use crate::wait::wait_until;
use crate::{Cluster, Host};

/// Path of the script on the first machine.
const SCRIPT: &str = "/tmp/ssh";

/// Namespaces of a machine, each with its nsenter(1) name and its kernel name. The pid namespace is left out, because a process
/// cannot enter a sibling pid namespace.
const NAMESPACES: [(&str, &str); 4] = [("mount", "mnt"), ("net", "net"), ("uts", "uts"), ("ipc", "ipc")];

/// First part of the script, which parses the arguments that `vswitchctl lab` passes to ssh. As with ssh, a shell with a minimal
/// environment runs the command on the other machine.
const BEFORE: &str = "#!/bin/sh
while [ \"$1\" != -- ]; do shift; done
host=${2#root@}; shift 2
case $host in
";
const AFTER: &str = "*) echo \"ssh: connect to host $host port 22: No route to host\" >&2; exit 255 ;;
esac
exec nsenter $namespaces -- env -i HOME=/root PATH=/mnt:/usr/sbin:/usr/bin:/sbin:/bin sh -c \"$*\"
";

/// Lets the first machine of a cluster run commands on the others, whose names are `host1`, `host2` and so on.
pub struct Ssh<'a> {
    first: &'a Host,
    /// Open namespace files, which the script refers to by file descriptor number.
    _namespaces: Vec<File>,
    _watchers: Watchers,
}

/// The directories of the labs on the other machines. Dropping this value ends the watchers of those labs, which are outside the
/// pid namespaces of the machines and would outlive them.
struct Watchers(Vec<PathBuf>);

impl Drop for Watchers {
    fn drop(&mut self) {
        for lab in self.0.iter().flat_map(fs::read_dir).flatten().flatten() {
            let _ = fs::remove_file(lab.path().join("watcher"));
        }
    }
}

impl<'a> Ssh<'a> {
    pub fn new(cluster: &'a Cluster) -> Ssh<'a> {
        let hosts: Vec<&Host> = cluster.labs.iter().map(|lab| &**lab).collect();
        Ssh::between(&hosts)
    }

    /// Sets up the script for the given machines, which must be in cluster order.
    pub fn between(hosts: &[&'a Host]) -> Ssh<'a> {
        let mut script = BEFORE.to_owned();
        let mut namespaces = Vec::new();
        for (index, host) in hosts.iter().enumerate().skip(1) {
            script += &format!("host{index}) namespaces='");
            for (flag, name) in NAMESPACES {
                let file = File::open(format!("/proc/{}/ns/{name}", host.pid())).expect("the machine runs");
                fcntl(&file, FcntlArg::F_SETFD(FdFlag::empty())).expect("it is open");
                script += &format!(" --{flag}=/proc/self/fd/{}", file.as_raw_fd());
                namespaces.push(file);
            }
            script += "' ;;\n";
        }
        let path = hosts[0].path(SCRIPT);
        fs::write(&path, script + AFTER).expect("the machine has a /tmp");
        fs::set_permissions(&path, PermissionsExt::from_mode(0o755)).expect("it is there");
        let labs = hosts[1..].iter().map(|host| host.path(format!("{DATA_DIR}-labs"))).collect();
        Ssh { first: hosts[0], _namespaces: namespaces, _watchers: Watchers(labs) }
    }

    /// Command prefix that runs `vswitchctl` on the first machine with the stand-in for ssh.
    pub const PREFIX: [&'static str; 3] = ["env", "VSWITCH_SSH=/tmp/ssh", "/mnt/vswitchctl"];

    /// Runs `vswitchctl` on the first machine.
    pub fn ctl(&self, args: &[&str]) -> Output {
        self.first.run(&[&Self::PREFIX[..], args].concat())
    }

    /// Runs `vswitchctl` on the first machine, which must succeed.
    pub fn ok(&self, args: &[&str]) -> String {
        self.ctl(args).succeeded(args)
    }
}

/// Directory with the unpacked files of Debian's ssh server, which is not installed on the real machine.
pub const SERVER: &str = "/var/cache/vswitch/openssh";

/// Script that sets up the ssh server on its machine. Its arguments are a key and an address.
pub const MAKE_SERVER: &str = "
cp /tmp/openssh/usr/sbin/sshd /usr/sbin
cp -r /tmp/openssh/usr/lib/openssh /usr/lib
find /tmp/openssh -name 'lib*.so.*' -exec cp -a {} /usr/lib ';'
ldconfig
grep -q ^sshd: /etc/passwd || echo sshd:x:990:65534::/run/sshd:/usr/sbin/nologin >>/etc/passwd
sed -i 's/^root:[^:]*/root:*/' /etc/shadow
mkdir -p /run/sshd
ssh-keygen -q -t ed25519 -N '' -f /tmp/host-key
echo \"$1\" >/tmp/authorized
printf '%s\\n' \"ListenAddress $2\" 'HostKey /tmp/host-key' 'AuthorizedKeysFile /tmp/authorized' 'StrictModes no' \\
    'PidFile none' 'UsePAM no' 'SetEnv PATH=/mnt:/usr/sbin:/usr/bin:/sbin:/bin' >/tmp/sshd_config
";

/// Script that sets up the first machine as an ssh client, with its own configuration file and with the server's host key.
const MAKE_CLIENT: &str = "
echo \"$1 $2\" >/tmp/known
printf '%s\\n' 'IdentityFile /tmp/key' 'IdentitiesOnly yes' 'UserKnownHostsFile /tmp/known' 'StrictHostKeyChecking yes' \\
    'BatchMode yes' 'User root' >/tmp/ssh_config
";

/// Two cluster machines. The second runs a real ssh server on its cluster address.
pub struct RealSsh {
    _server: Process,
    pub cluster: Cluster,
}

impl RealSsh {
    /// Environment setting with the ssh command that reaches the second machine.
    pub const COMMAND: &'static str = "VSWITCH_SSH=ssh -F /tmp/ssh_config";

    /// Starts the machines. If `packaging/setup` could not download the ssh server, counts the test as skipped and returns `None`.
    pub fn new() -> Option<RealSsh> {
        if !Need::Installed(SERVER).check() {
            return None;
        }
        let mut cluster = Cluster::with(1, &[]);
        let host = Host::with_own_files();
        cluster.connect(1, &host);
        let first = &cluster.labs[0];
        first.sh("ssh-keygen -q -t ed25519 -N '' -f /tmp/key");
        let does = |host: &Host, script: &str, words: &[&str]| {
            let output = host.run(&[&["sh", "-ec", script, "sh"], words].concat());
            assert_eq!(output.code, 0, "{output:?}");
        };
        let copied = Command::new("cp").args(["-a", SERVER]).arg(host.path("/tmp/openssh")).status();
        assert!(copied.is_ok_and(|status| status.success()), "{SERVER} cannot be copied");
        let ip = address(1).to_string();
        does(&host, MAKE_SERVER, &[first.sh("cat /tmp/key.pub").trim(), &ip]);
        does(first, MAKE_CLIENT, &[&ip, host.sh("cat /tmp/host-key.pub").trim()]);
        let server = Process::spawn(&host, &["/usr/sbin/sshd", "-D", "-e", "-f", "/tmp/sshd_config"]);
        server.wait_for("Server listening");
        cluster.labs.push(daemon(host, 1, &[]));
        cluster.join_all();
        let look =
            || cluster.labs[0].run(&["ssh", "-F", "/tmp/ssh_config", &ip, "vswitchctl info -f {{.Name}}"]);
        wait_until("ssh works", look, |said| said.stdout == "host1\n");
        Some(RealSsh { _server: server, cluster })
    }
}
