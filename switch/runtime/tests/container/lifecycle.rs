//! Tests of the container lifecycle, from creation to normal or abnormal exit.

use std::fs;
use std::process::{Command, Stdio};

use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use vswitch_proto::command::{LabSpec, Settings};
use vswitch_runtime::shim::STOP_REQUEST;
use vswitch_runtime::{Found, ShimError, reconnect, running_shims};
use vswitch_sys::netns::start_time;

use crate::lab::{
    Lab, create, eventually, exec, finish, left, members, now_ticks, own_namespaces, pids, prepare, run, sh,
    shim_path, started, until,
};

fn command(words: &[&str]) -> LabSpec {
    LabSpec { command: words.iter().map(|word| (*word).to_owned()).collect(), ..LabSpec::default() }
}

#[tokio::test]
async fn runs_to_its_exit_code_and_is_known_to_have_ended() {
    let (lab, shim) = create(sh("echo out; echo err >&2; exit 3")).await;
    assert_eq!(finish(&shim).await, (3, "out\n".into(), "err\n".into()));
    for _ in 0..2 {
        let exit = shim.wait().await;
        assert_eq!((exit.exit_code, exit.error.as_str()), (3, ""));
    }
    assert!(matches!(reconnect(lab.dir()).await, Found::Exited(exit) if exit.exit_code == 3));
    assert!(matches!(shim.signal(libc::SIGTERM).await, Err(ShimError::NotRunning)));
    until("the shim ends", || lab.shims().is_empty()).await;
    assert!(!lab.dir().join("shim.sock").exists());
    assert_eq!(fs::read_to_string(lab.dir().join("shim.err")).unwrap(), "");
}

#[tokio::test]
async fn a_command_that_cannot_be_run_says_why_in_one_line() {
    for (words, code, line) in [
        (
            &["no-such-program"][..],
            127,
            "no-such-program: no such program in the container; run does not take an image: its first argument is a program \
             on this host or in --rootfs; a container sees only the host's system directories, so add others with -v DIR:DIR:ro or \
             --rootfs /",
        ),
        (&["/etc/hostname"], 126, "/etc/hostname: not executable: permission denied"),
    ] {
        let (_lab, shim) = create(command(words)).await;
        let error = shim.start().await.unwrap_err();
        assert!(matches!(&error, ShimError::NotStarted(exit) if exit.exit_code == code), "{error:?}");
        assert_eq!(error.to_string(), line);
        let exit = shim.wait().await;
        assert_eq!((exit.exit_code, exit.error.as_str()), (code, line));
        let attached = run(command(words)).await;
        assert_eq!(attached, (code, String::new(), format!("vswitch: {line}\n")));
    }
    let spec = LabSpec { workdir: Some("/no/dir".into()), ..sh("true") };
    let (code, _, error) = run(spec).await;
    assert_eq!(code, 126);
    assert!(error.contains("/no/dir") && error.lines().count() == 1, "{error}");
}

#[tokio::test]
async fn the_program_has_a_clean_start() {
    let script =
        "echo pid $$; pwd; umask; echo $GREETING $HOME $HOSTNAME; ls /proc/self/fd | wc -w; env | wc -l";
    let spec = LabSpec { env: vec!["GREETING=hi there".into()], ..sh(script) };
    let (code, out, err) = run(spec).await;
    // The fourth file descriptor belongs to `ls`. dash sets PWD, and the runtime sets PATH, HOSTNAME, HOME and GREETING.
    assert_eq!((out.as_str(), err.as_str()), ("pid 1\n/\n0022\nhi there /root box1\n4\n5\n", ""));
    assert_eq!(code, 0);
    // Run without a shell, because a shell occasionally blocks signals.
    let (code, out, _) = run(command(&["grep", "-E", "^Sig(Blk|Ign)", "/proc/self/status"])).await;
    assert_eq!(out, "SigBlk:\t0000000000000000\nSigIgn:\t0000000000000000\n");
    assert_eq!(code, 0);
}

#[tokio::test]
async fn signals_reach_init() {
    let (_lab, shim) =
        started(sh("trap 'exit 7' USR1; trap 'echo up' EXIT; while :; do sleep 0.02; done")).await;
    // PID 1 ignores the signal until the trap is set, which happens shortly after the start.
    let waiting = tokio::spawn({
        let shim = shim.clone();
        async move { shim.wait().await }
    });
    eventually("the trap is set", async || {
        let _ = shim.signal(libc::SIGUSR1).await;
        waiting.is_finished()
    })
    .await;
    assert_eq!(waiting.await.unwrap().exit_code, 7);

    let (_lab, shim) = started(sh("sleep 1000")).await;
    assert!(matches!(shim.signal(65).await, Err(ShimError::Refused { .. })));
    shim.signal(libc::SIGKILL).await.unwrap();
    assert_eq!(shim.wait().await.exit_code, 137);

    let (_lab, shim) = create(sh("sleep 1000")).await;
    shim.signal(libc::SIGTERM).await.unwrap();
    assert_eq!(shim.wait().await.exit_code, 137);

    // Other signals are delivered once the program runs. With --init, PID 1 forwards them.
    let spec = LabSpec { settings: Settings { init: true, ..Settings::default() }, ..sh("sleep 1000") };
    let (_lab, shim) = create(spec).await;
    shim.signal(libc::SIGUSR1).await.unwrap();
    shim.start().await.unwrap();
    assert_eq!(shim.wait().await.exit_code, 138);
}

#[tokio::test]
async fn outlives_its_creator() {
    let lab = prepare(sh("sleep 0.05; exit 5"));
    // The launcher is killed immediately after it creates the container.
    let status = Command::new("sh")
        .args(["-c", "\"$0\" \"$1\"; kill -9 $$", &shim_path()])
        .arg(lab.dir())
        .stdout(Stdio::piped())
        .spawn()
        .and_then(std::process::Child::wait_with_output)
        .unwrap();
    assert!(!status.status.success() && !status.stdout.is_empty());
    let Found::Running(shim) = reconnect(lab.dir()).await else { panic!("it did not survive") };
    assert!(!shim.started());
    assert!(shim.netns_path().exists());
    shim.start().await.unwrap();
    match reconnect(lab.dir()).await {
        Found::Running(again) => assert!(again.started() && again.init_pid() == shim.init_pid()),
        Found::Exited(exit) => assert_eq!(exit.exit_code, 5),
        found @ (Found::Gone | Found::Unknown(_)) => panic!("{found:?}"),
    }
    assert_eq!(shim.wait().await.exit_code, 5);
}

#[tokio::test]
async fn a_killed_shim_leaves_nothing() {
    // A new mount namespace hides unrelated mounts on this machine, but would still show any mounts that the container leaks.
    unshare(CloneFlags::CLONE_NEWNS).unwrap();
    let none: Option<&str> = None;
    for kind in [MsFlags::MS_PRIVATE, MsFlags::MS_SHARED] {
        mount(none, "/", none, MsFlags::MS_REC | kind, none).unwrap();
    }
    let mounts = || fs::read_to_string("/proc/thread-self/mountinfo").unwrap();
    let before = mounts();
    let spec = LabSpec { tty: true, ..sh("sleep 1000 & setsid sleep 1000 & wait") };
    let (lab, shim) = started(spec).await;
    let namespaces = own_namespaces(shim.init_pid());
    assert_eq!(namespaces.len(), 5);
    until("its three processes run", || members(&namespaces).len() >= 3).await;
    let last = now_ticks();
    kill(Pid::from_raw(lab.shim_pid().unwrap()), Signal::SIGKILL).unwrap();
    let exit = shim.wait().await;
    assert_eq!(exit.exit_code, 137);
    assert!(exit.error.contains("shim process died"), "{}", exit.error);
    until("its processes are gone", || left(&namespaces, last).is_empty()).await;
    until("so are their zombies", || !pids().any(|pid| pid == shim.init_pid())).await;
    assert!(matches!(reconnect(lab.dir()).await, Found::Gone));
    assert_eq!(mounts(), before);
}

#[tokio::test]
async fn an_init_that_lost_its_death_signal_is_ended_all_the_same() {
    // Changing the user ID also clears the parent-death signal (prctl(2)), but no other user may be available here.
    let (lab, shim) = started(command(&["setpriv", "--pdeathsig", "clear", "sleep", "1000"])).await;
    until("it has cleared the signal", || {
        fs::read(format!("/proc/{}/comm", shim.init_pid())).unwrap_or_default() == b"sleep\n"
    })
    .await;
    kill(Pid::from_raw(lab.shim_pid().unwrap()), Signal::SIGKILL).unwrap();
    until("the shim is gone", || lab.shims().is_empty()).await;
    assert_eq!(shim.wait().await.exit_code, 137);
    until("init is gone", || !pids().any(|pid| pid == shim.init_pid())).await;
}

#[tokio::test]
async fn a_terminated_shim_gives_its_container_the_stop_signal_and_time() {
    for (request, stop_signal, trapped) in
        [(Signal::SIGTERM, None, "TERM"), (STOP_REQUEST, Some(libc::SIGUSR1), "USR1")]
    {
        let script = format!("trap 'sleep 0.3; exit 7' {trapped}; : >/tmp/ready; sleep 1000 & wait");
        let settings = Settings { stop_signal, stop_timeout_s: Some(600), ..Settings::default() };
        let (lab, shim) = started(LabSpec { settings, ..sh(&script) }).await;
        let ready = format!("/proc/{}/root/tmp/ready", shim.init_pid());
        until("the handler is installed", || fs::exists(&ready).unwrap()).await;
        kill(Pid::from_raw(lab.shim_pid().unwrap()), request).unwrap();
        assert_eq!(shim.wait().await.exit_code, 7, "{request}");
    }
}

#[tokio::test]
async fn a_terminated_shim_kills_its_container_after_the_stop_timeout() {
    let settings = Settings { stop_timeout_s: Some(1), ..Settings::default() };
    let (lab, shim) = started(LabSpec { settings, ..sh("sleep 1000") }).await;
    kill(Pid::from_raw(lab.shim_pid().unwrap()), Signal::SIGTERM).unwrap();
    let exit = shim.wait().await;
    assert_eq!((exit.exit_code, exit.error.as_str()), (137, ""));
    assert!(matches!(reconnect(lab.dir()).await, Found::Exited(_)));
}

#[tokio::test]
async fn a_launch_that_nobody_waits_for_leaves_nothing() {
    let lab = prepare(sh("sleep 1000"));
    let mut launcher = Command::new(shim_path()).arg(lab.dir()).stdout(Stdio::piped()).spawn().unwrap();
    drop(launcher.stdout.take());
    launcher.wait().unwrap();
    until("the shim gives up", || lab.shims().is_empty()).await;
    assert!(!lab.dir().join("shim.sock").exists());
    assert!(matches!(reconnect(lab.dir()).await, Found::Gone));
}

#[tokio::test]
async fn a_launch_that_fails_says_why_and_leaves_nothing() {
    let lab = prepare(LabSpec { rootfs: Some("/etc/hosts".into()), ..sh("true") });
    let error = lab.create().await.unwrap_err();
    assert_eq!(
        error.to_string(),
        "the root directory /etc/hosts is not a directory: specify the path of an unpacked file system"
    );
    until("the shim ends", || lab.shims().is_empty()).await;
    assert!(!lab.dir().join("shim.sock").exists());

    fs::write(lab.dir().join("config.json"), "{}").unwrap();
    assert!(lab.create().await.unwrap_err().to_string().starts_with("cannot read config.json: "));
    fs::remove_dir_all(lab.dir()).unwrap();
    assert!(
        lab.create().await.unwrap_err().to_string().starts_with("cannot enter the container's directory: ")
    );
}

#[tokio::test]
async fn no_zombie_stays() {
    let (lab, shim) = started(sh("sleep 1000")).await;
    for _ in 0..5 {
        assert_eq!(exec(&shim, &["true"]).await.0, 0);
    }
    let shim_pid = lab.shim_pid().unwrap();
    let children = fs::read_to_string(format!("/proc/{shim_pid}/task/{shim_pid}/children")).unwrap();
    assert_eq!(children.trim(), shim.init_pid().to_string());
}

/// Rewrites the `shim.json` of `lab` to refer to the process `bystander`, which simulates PID reuse after a reboot.
fn reuse_pids(lab: &Lab, bystander: i32, boot_id: serde_json::Value) {
    let path = lab.dir().join("shim.json");
    let mut status: serde_json::Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
    let ticks = start_time(bystander as u32).unwrap();
    for process in ["shim", "init"] {
        status[format!("{process}_pid")] = bystander.into();
        status[format!("{process}_start_ticks")] = ticks.into();
    }
    status["boot_id"] = boot_id;
    fs::write(path, status.to_string()).unwrap();
}

#[tokio::test]
async fn a_process_with_the_pids_of_a_container_after_a_reboot_is_left_alone() {
    let (lab, shim) = started(sh("sleep 1000")).await;
    kill(Pid::from_raw(lab.shim_pid().unwrap()), Signal::SIGKILL).unwrap();
    assert_eq!(shim.wait().await.exit_code, 137);
    let mut bystander = Command::new("sleep").arg("1000").spawn().unwrap();
    reuse_pids(&lab, bystander.id() as i32, 7.into());
    assert!(matches!(reconnect(lab.dir()).await, Found::Gone));
    assert_eq!(running_shims(lab.dir().parent().unwrap()).next(), None);
    assert!(bystander.try_wait().unwrap().is_none(), "it was ended");
    bystander.kill().unwrap();
    bystander.wait().unwrap();
}

#[tokio::test]
async fn a_shim_without_a_boot_id_is_left_alone_until_it_is_killed() {
    let (lab, shim) = started(sh("sleep 1000")).await;
    let path = lab.dir().join("shim.json");
    let mut status: serde_json::Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
    assert!(status.as_object_mut().unwrap().remove("boot_id").is_some());
    fs::write(&path, status.to_string()).unwrap();

    let pid = lab.shim_pid().unwrap();
    let found = reconnect(lab.dir()).await;
    assert!(
        matches!(&found, Found::Unknown(reason) if reason.contains(&format!("'kill {pid}'"))),
        "{found:?}"
    );
    assert_eq!(exec(&shim, &["true"]).await.0, 0);

    kill(Pid::from_raw(pid), Signal::SIGKILL).unwrap();
    shim.wait().await;
    assert!(matches!(reconnect(lab.dir()).await, Found::Gone));
}
