//! Test fixture that runs a container in a temporary directory, and removes it when the guard is dropped.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use vswitch_proto::api::stream::{Decoder, Frame};
use vswitch_proto::command::LabSpec;
use vswitch_proto::id::ContainerId;
use vswitch_runtime::{Launch, LaunchError, Shim, ShimExecutable, create_with, files};
use vswitch_sys::netns::start_time;
use vswitch_sys::process::clock_ticks_per_s;

pub(crate) const HOSTS: &str = "127.0.0.1\tlocalhost\n";
/// Timeout for every wait, so that a failing test terminates.
const TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) struct Lab {
    pub(crate) launch: Launch,
    /// Temporary directory. It is declared after `launch` so that it is dropped last.
    pub(crate) temp: tempfile::TempDir,
}

/// Returns the path of this build's shim, which is above the test executable. How far above depends on Cargo's version.
pub(crate) fn shim_path() -> String {
    let test = std::env::current_exe().unwrap();
    let path = test.ancestors().map(|directory| directory.join("vswitch-shim")).find(|path| path.is_file());
    path.expect("vswitch-shim is missing: run `cargo build --workspace --bins` first").display().to_string()
}

pub(crate) fn executable() -> ShimExecutable {
    ShimExecutable::open(Path::new(&shim_path())).unwrap()
}

/// Writes a container's files without creating the container.
pub(crate) fn prepare(spec: LabSpec) -> Lab {
    assert!(nix::unistd::geteuid().is_root(), "needs root: run `make test` as root");
    let temp = tempfile::Builder::new().prefix("vswitch-container-").tempdir_in("/var/tmp").unwrap();
    // Make the path longer than a Unix socket address allows.
    let data = temp.path().join("a-directory-with-quite-a-long-name-for-the-socket-in-it");
    let id = ContainerId([0x5a; 32]);
    let dir = data.join("containers").join(id.to_string());
    let launch = Launch {
        id,
        files: dir.clone(),
        dir,
        spec,
        hostname: "box1".into(),
        host_network: false,
        hidden: vec![data],
        network_of: None,
        cgroup: None,
    };
    let lab = Lab { launch, temp };
    lab.prepare_files();
    lab
}

pub(crate) async fn create(spec: LabSpec) -> (Lab, Shim) {
    let lab = prepare(spec);
    let shim = lab.create().await.unwrap();
    (lab, shim)
}

pub(crate) async fn started(spec: LabSpec) -> (Lab, Shim) {
    let (lab, shim) = create(spec).await;
    shim.start().await.unwrap();
    (lab, shim)
}

pub(crate) fn sh(script: &str) -> LabSpec {
    LabSpec { command: vec!["sh".into(), "-c".into(), script.into()], ..LabSpec::default() }
}

impl Lab {
    pub(crate) fn dir(&self) -> &Path {
        &self.launch.dir
    }

    pub(crate) fn prepare_files(&self) {
        files::prepare(&self.launch, HOSTS, "# none\n").unwrap();
    }

    pub(crate) async fn create(&self) -> Result<Shim, LaunchError> {
        create_with(&executable(), &self.launch).await
    }

    pub(crate) fn shim_pid(&self) -> Option<i32> {
        let json = fs::read(self.dir().join("shim.json")).ok()?;
        let status: serde_json::Value = serde_json::from_slice(&json).ok()?;
        status["shim_pid"].as_i64()?.try_into().ok()
    }

    /// Returns the PIDs of the shims whose command line contains this container's directory.
    pub(crate) fn shims(&self) -> Vec<i32> {
        let dir = self.dir().to_str().unwrap();
        let mine = |pid: &i32| {
            let arguments = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            arguments.split(|byte| *byte == 0).any(|argument| argument == dir.as_bytes())
        };
        pids().filter(mine).collect()
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        // The container dies with its shim.
        for pid in self.shims() {
            let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
        }
    }
}

pub(crate) fn pids() -> impl Iterator<Item = i32> {
    fs::read_dir("/proc").unwrap().filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok())
}

/// Returns the namespaces of a process that differ from this process's namespaces.
pub(crate) fn own_namespaces(pid: i32) -> BTreeSet<PathBuf> {
    let of = |pid: &str| -> BTreeSet<PathBuf> {
        let names = ["net", "mnt", "uts", "ipc", "pid"];
        names.iter().filter_map(|name| fs::read_link(format!("/proc/{pid}/ns/{name}")).ok()).collect()
    };
    &of(&pid.to_string()) - &of("self")
}

/// Returns the processes in any of these namespaces, skipping processes that exit during the scan.
pub(crate) fn members(namespaces: &BTreeSet<PathBuf>) -> Vec<i32> {
    pids().filter(|pid| !own_namespaces(*pid).is_disjoint(namespaces)).collect()
}

/// Returns the [members](members) that started before the given [time](now_ticks). Later processes are excluded, because a new
/// container may reuse the namespace inode numbers of an exited container.
pub(crate) fn left(namespaces: &BTreeSet<PathBuf>, before: u64) -> Vec<i32> {
    let is_old = |pid: &i32| start_time(*pid as u32).is_ok_and(|start| start <= before);
    members(namespaces).into_iter().filter(is_old).collect()
}

/// Returns the current time in clock ticks since boot, which is the unit of process start times.
pub(crate) fn now_ticks() -> u64 {
    let uptime = fs::read_to_string("/proc/uptime").unwrap();
    let uptime_s: f64 = uptime.split(' ').next().unwrap().parse().unwrap();
    (uptime_s * clock_ticks_per_s() as f64).round() as u64
}

pub(crate) async fn until(what: &str, mut holds: impl FnMut() -> bool) {
    eventually(what, async || holds()).await;
}

pub(crate) async fn eventually(what: &str, mut holds: impl AsyncFnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !holds().await {
        assert!(Instant::now() < deadline, "never: {what}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Client end of an attach or exec stream.
pub(crate) struct Terminal {
    stream: UnixStream,
    decoder: Decoder,
    pub(crate) stdout: Vec<u8>,
    pub(crate) stderr: Vec<u8>,
}

impl Terminal {
    pub(crate) fn new(stream: UnixStream) -> Terminal {
        Terminal { stream, decoder: Decoder::default(), stdout: Vec::new(), stderr: Vec::new() }
    }

    /// Sends a frame while continuing to read, because a client that does not read is disconnected.
    pub(crate) async fn send(&mut self, frame: Frame) {
        let bytes = frame.to_bytes();
        let (mut incoming, mut outgoing) = self.stream.split();
        let mut sending = std::pin::pin!(outgoing.write_all(&bytes));
        let mut buffer = vec![0; 64 << 10];
        loop {
            tokio::select! {
                biased;
                Ok(length @ 1..) = incoming.read(&mut buffer) => self.decoder.push(&buffer[..length]),
                sent = &mut sending => return sent.unwrap(),
            }
        }
    }

    pub(crate) async fn type_in(&mut self, text: &str) {
        self.send(Frame::Stdin(text.into())).await;
    }

    /// Returns the next frame, or `None` at the end of the stream.
    async fn next(&mut self) -> Option<Frame> {
        loop {
            if let Some(frame) = self.decoder.next_frame().unwrap() {
                return Some(frame);
            }
            let mut buffer = vec![0; 64 << 10];
            let read = tokio::time::timeout(TIMEOUT, self.stream.read(&mut buffer));
            match read.await.expect("a frame or the end").unwrap() {
                0 => return None,
                length => self.decoder.push(&buffer[..length]),
            }
        }
    }

    /// Reads output until the stream ends. Returns the last frame.
    pub(crate) async fn end(&mut self) -> Frame {
        let mut last = None;
        while let Some(frame) = self.next().await {
            match frame {
                Frame::Stdout(data) => self.stdout.extend(data),
                Frame::Stderr(data) => self.stderr.extend(data),
                other => {
                    assert_eq!(last, None, "{other:?} after the last frame");
                    last = Some(other);
                }
            }
        }
        last.expect("a last frame")
    }

    /// Reads output until standard output contains `text`.
    pub(crate) async fn expect(&mut self, text: &str) {
        while !String::from_utf8_lossy(&self.stdout).contains(text) {
            match self.next().await {
                Some(Frame::Stdout(data)) => self.stdout.extend(data),
                Some(Frame::Stderr(data)) => self.stderr.extend(data),
                other => panic!("{other:?} instead of {text:?}; so far {:?}", self.out()),
            }
        }
    }

    /// Reads output until another client that is not reading must have been disconnected. Until then, that client's full queue
    /// blocks any output beyond the size of the buffers.
    pub(crate) async fn outlast_a_lazy_client(&mut self) {
        while self.stdout.len() < 2_000_000 {
            match self.next().await {
                Some(Frame::Stdout(data)) => self.stdout.extend(data),
                other => panic!("{other:?} instead of output"),
            }
        }
    }

    pub(crate) fn out(&self) -> String {
        String::from_utf8_lossy(&self.stdout).into_owned()
    }

    pub(crate) fn err(&self) -> String {
        String::from_utf8_lossy(&self.stderr).into_owned()
    }
}

/// Runs a created container until it exits. Returns the exit code, standard output and standard error.
pub(crate) async fn finish(shim: &Shim) -> (i32, String, String) {
    // Attach in the foreground, because a background client is disconnected if a busy machine delays its reads.
    let mut terminal = Terminal::new(shim.attach(true).await.unwrap());
    // A start error is also reported in the stream.
    let _ = shim.start().await;
    match terminal.end().await {
        Frame::Exit(code) => (code, terminal.out(), terminal.err()),
        other => panic!("{other:?}"),
    }
}

pub(crate) async fn run(spec: LabSpec) -> (i32, String, String) {
    let (_lab, shim) = create(spec).await;
    finish(&shim).await
}

pub(crate) async fn exec(shim: &Shim, command: &[&str]) -> (i32, String, String) {
    let command = command.iter().map(|word| (*word).to_owned()).collect();
    let exec = vswitch_runtime::Exec { command, ..Default::default() };
    let mut terminal = Terminal::new(shim.exec(&exec, None).await.unwrap().0);
    match terminal.end().await {
        Frame::Exit(code) => (code, terminal.out(), terminal.err()),
        other => panic!("{other:?}"),
    }
}

/// Creates a root file system that contains only busybox.
pub(crate) fn busybox_root(at: &Path) -> PathBuf {
    let root = at.join("root");
    fs::create_dir_all(root.join("bin")).unwrap();
    let busybox = root.join("bin/busybox");
    fs::copy("/bin/busybox", &busybox).expect("busybox is installed");
    // Copy the shared libraries of busybox, unless it is statically linked.
    let output = Command::new("ldd").arg(&busybox).output().expect("ldd comes with the C library");
    let output = String::from_utf8(output.stdout).unwrap();
    for library in output.split_whitespace().filter(|word| word.starts_with('/')) {
        let copy = root.join(library.trim_start_matches('/'));
        fs::create_dir_all(copy.parent().unwrap()).unwrap();
        fs::copy(library, copy).unwrap();
    }
    let status = Command::new(&busybox).args(["--install", "-s"]).arg(root.join("bin")).status().unwrap();
    assert!(status.success());
    for link in fs::read_dir(root.join("bin")).unwrap() {
        let link = link.unwrap().path();
        if link.is_symlink() {
            fs::remove_file(&link).unwrap();
            std::os::unix::fs::symlink("/bin/busybox", &link).unwrap();
        }
    }
    root
}
