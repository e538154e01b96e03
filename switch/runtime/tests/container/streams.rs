//! Tests of the attach, exec and log streams.

use std::os::unix::net::UnixStream as StdUnixStream;
use std::time::Duration;

use tokio::sync::mpsc::Receiver;
use vswitch_proto::api::stream::Frame;
use vswitch_proto::command::LabSpec;
use vswitch_runtime::{Exec, LogOptions, ShimError, logs};

use crate::lab::{Terminal, create, eventually, exec, finish, sh, started};

fn exec_of(script: &str) -> Exec {
    Exec { command: vec!["sh".into(), "-c".into(), script.into()], ..Exec::default() }
}

async fn text(frames: &mut Receiver<Frame>) -> String {
    let mut all = String::new();
    while let Some(frame) = frames.recv().await {
        match frame {
            Frame::Stdout(data) | Frame::Stderr(data) => all.push_str(&String::from_utf8(data).unwrap()),
            other => panic!("{other:?}"),
        }
    }
    all
}

#[tokio::test]
async fn standard_input_ends_when_its_only_client_says_so() {
    let spec = LabSpec { open_stdin: true, command: vec!["cat".into()], ..LabSpec::default() };
    let (_lab, shim) = create(spec.clone()).await;
    let mut terminal = Terminal::new(shim.attach(true).await.unwrap());
    shim.start().await.unwrap();
    let line = "x".repeat(1000) + "\n";
    for _ in 0..1000 {
        terminal.type_in(&line).await;
    }
    terminal.send(Frame::StdinClosed).await;
    assert_eq!(terminal.end().await, Frame::Exit(0));
    assert_eq!(terminal.out(), line.repeat(1000));

    let (_lab, shim) = started(spec).await;
    let mut one = Terminal::new(shim.attach(false).await.unwrap());
    let mut other = Terminal::new(shim.attach(false).await.unwrap());
    one.send(Frame::StdinClosed).await;
    one.type_in("still open\n").await;
    other.expect("still open\n").await;
    drop(one);
    // The shim takes a moment to notice the closed connection.
    eventually("the remaining one can end the input", async || {
        other.send(Frame::StdinClosed).await;
        tokio::time::timeout(Duration::from_millis(50), shim.wait()).await.is_ok()
    })
    .await;
    assert_eq!(other.end().await, Frame::Exit(0));
}

#[tokio::test]
async fn without_open_stdin_there_is_none() {
    let (_lab, shim) = create(sh("cat; echo done")).await;
    assert_eq!(finish(&shim).await, (0, "done\n".into(), String::new()));
}

#[tokio::test]
async fn a_late_client_sees_what_is_printed_from_then_on() {
    let spec = LabSpec { open_stdin: true, ..sh("echo first; read x; echo second $x") };
    let (_lab, shim) = create(spec).await;
    let mut early = Terminal::new(shim.attach(false).await.unwrap());
    shim.start().await.unwrap();
    early.expect("first\n").await;
    let mut late = Terminal::new(shim.attach(false).await.unwrap());
    early.type_in("a\n").await;
    assert_eq!((early.end().await, late.end().await), (Frame::Exit(0), Frame::Exit(0)));
    assert_eq!((early.out().as_str(), late.out().as_str()), ("first\nsecond a\n", "second a\n"));
}

#[tokio::test]
async fn a_client_that_does_not_read_stops_nobody() {
    const BYTES: usize = 20_000_000;
    // There is only one foreground client at a time. A second one is treated as a background client.
    for foreground in [false, true] {
        let (_lab, shim) = create(sh(&format!("yes {} | head -c {BYTES}", "x".repeat(99)))).await;
        let mut eager = Terminal::new(shim.attach(true).await.unwrap());
        let mut lazy = Terminal::new(shim.attach(foreground).await.unwrap());
        shim.start().await.unwrap();
        eager.outlast_a_lazy_client().await;
        let (exit, error) = tokio::join!(eager.end(), lazy.end());
        assert_eq!((exit, eager.stdout.len()), (Frame::Exit(0), BYTES));
        assert!(matches!(error, Frame::Error(line) if line.starts_with(b"this client did not read")));
        assert!(lazy.stdout.len() < BYTES / 2 && !lazy.stdout.is_empty());
    }
}

#[tokio::test]
async fn exec_before_the_start_is_refused() {
    let (_lab, shim) = create(sh("true")).await;
    let error = shim.exec(&exec_of("true"), None).await.unwrap_err();
    assert!(matches!(&error, ShimError::Refused { line } if line.contains("not been started")), "{error:?}");
}

#[tokio::test]
async fn a_follower_of_a_busy_log_misses_nothing() {
    let (lab, shim) = create(sh("seq 1 30000")).await;
    let mut following = logs(lab.dir(), LogOptions { follow: true, ..LogOptions::default() });
    shim.start().await.unwrap();
    let want: String = (1..=30000).map(|n| format!("{n}\n")).collect();
    assert!(text(&mut following).await == want);
}

#[tokio::test]
async fn nonsense_on_the_socket_harms_nobody() {
    let (lab, shim) = started(sh("sleep 1000")).await;
    let directory = std::fs::File::open(lab.dir()).unwrap();
    let path = format!("/proc/self/fd/{}/shim.sock", std::os::fd::AsRawFd::as_raw_fd(&directory));
    let request = |json: &str| Frame::Request(json.into()).to_bytes();
    for nonsense in [
        vec![0xff; 100],
        vec![7, 0xff, 0xff, 0xff, 0xff],
        request("{"),
        request("{\"signal\":-1}"),
        request("\"exec\""),
        Frame::Stdin(b"x".to_vec()).to_bytes(),
        [request("\"attach\""), request("\"attach\"")].concat(),
    ] {
        let mut stream = StdUnixStream::connect(&path).unwrap();
        std::io::Write::write_all(&mut stream, &nonsense).unwrap();
        let mut answer = Vec::new();
        std::io::Read::read_to_end(&mut stream, &mut answer).unwrap();
        assert!(matches!(answer.first(), Some(6 | 8)), "{nonsense:?}: {answer:?}");
    }
    // Open one connection with a partial request and one with no request.
    let mut half = StdUnixStream::connect(&path).unwrap();
    std::io::Write::write_all(&mut half, &request("\"status\"")[..7]).unwrap();
    drop(half);
    let _silent = StdUnixStream::connect(&path).unwrap();
    assert_eq!(exec(&shim, &["echo", "well"]).await.1, "well\n");
}
