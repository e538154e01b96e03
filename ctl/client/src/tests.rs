//! Tests against a misbehaving in-process server.

use std::io::ErrorKind;
use std::time::Duration;

use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode, header};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use vswitch_proto::api::stream::Frame;
use vswitch_proto::api::{Created, Event, Network};

use super::*;

struct Fixture {
    client: Client,
    listener: UnixListener,
    _directory: tempfile::TempDir,
}

fn fixture() -> Fixture {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("d.sock");
    let listener = UnixListener::bind(&path).unwrap();
    Fixture { client: Client::new(path), listener, _directory: directory }
}

async fn read_head(stream: &mut UnixStream) -> String {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(stream.read_u8().await.unwrap());
    }
    String::from_utf8(head).unwrap()
}

fn key_of(head: &str) -> String {
    let line = head.lines().find(|l| l.to_ascii_lowercase().starts_with("idempotency-key:"));
    line.expect("a key").split_once(": ").unwrap().1.into()
}

fn answer(status: &str, body: &str) -> String {
    format!("HTTP/1.1 {status}\r\ncontent-length: {}\r\n\r\n{body}", body.len())
}

/// Accepts one connection per entry of `answers` and replies with that entry. Returns the headers of the requests.
async fn serve(listener: UnixListener, answers: Vec<String>) -> Vec<String> {
    let mut heads = Vec::new();
    for answer in answers {
        let (mut stream, _) = listener.accept().await.unwrap();
        heads.push(read_head(&mut stream).await);
        stream.write_all(answer.as_bytes()).await.unwrap();
    }
    heads
}

#[tokio::test]
async fn a_broken_connection_is_tried_again_with_the_same_key() {
    let half = "HTTP/1.1 200 OK\r\ncontent-length: 100\r\n\r\n{\"id\"".to_string();
    for first in [String::new(), half] {
        let f = fixture();
        let server = tokio::spawn(serve(f.listener, vec![first, answer("201 Created", r#"{"id":"abc"}"#)]));
        let created: Created = f.client.fetch(Call::post(&["networks"])).await.unwrap();
        assert_eq!(created.id, "abc");
        let heads = server.await.unwrap();
        assert_eq!(key_of(&heads[0]), key_of(&heads[1]));
        assert!(heads[0].starts_with("POST /v1/networks HTTP/1.1\r\n"));
    }
    let f = fixture();
    let server = tokio::spawn(serve(f.listener, vec![String::new(), String::new()]));
    let error = f.client.perform(Call::post(&["networks"])).await.unwrap_err();
    assert!(matches!(error, Error::Closed) && error.is_unreachable(), "{error:?}");
    assert_eq!(server.await.unwrap().len(), 2);
}

#[tokio::test]
async fn refusals_differ_from_responses_of_other_servers() {
    for (reply, is_refusal, words) in [
        (
            answer("404 Not Found", r#"{"kind":"not_found","message":"no network 'x'; see network ls"}"#),
            true,
            "no network 'x'; see network ls",
        ),
        (answer("409 Conflict", r#"{"kind":"conflict","message":"in use"}"#), true, "in use"),
        (answer("404 Not Found", "<html>"), false, "HTTP status 404"),
        (answer("200 OK", "<html>"), false, "does not match the API"),
        (answer("200 OK", ""), false, "does not match the API"),
        ("SSH-2.0-OpenSSH_9.6\r\n\r\n".into(), false, "not HTTP"),
    ] {
        let f = fixture();
        let server = tokio::spawn(serve(f.listener, vec![reply]));
        let error = f.client.fetch::<Network>(Call::get(&["networks", "x"])).await.unwrap_err();
        assert!(matches!(error, Error::Refused(_)) == is_refusal, "{error:?}");
        assert!(matches!(error, Error::Foreign(_)) != is_refusal, "{error:?}");
        assert_eq!(error.is_not_found(), words.starts_with("no network"));
        assert!(error.to_string().contains(words), "{error}");
        server.await.unwrap();
    }
}

#[tokio::test]
async fn an_unreachable_daemon_is_reported_with_the_cause() {
    let f = fixture();
    let version = || Call::get(&["version"]);
    drop(f.listener);
    let refused = f.client.perform(version()).await.unwrap_err();
    std::fs::remove_file(f.client.socket()).unwrap();
    let absent = f.client.perform(version()).await.unwrap_err();
    for (error, kind) in [(refused, ErrorKind::ConnectionRefused), (absent, ErrorKind::NotFound)] {
        assert!(matches!(&error, Error::Connect(cause) if cause.kind() == kind), "{error:?}");
        assert!(error.is_unreachable());
    }
}

#[tokio::test]
async fn a_missing_response_is_a_timeout() {
    let f = fixture();
    let limit = Duration::from_millis(1);
    let error = f.client.perform(Call::get(&["version"]).timeout(Some(limit))).await.unwrap_err();
    assert!(matches!(error, Error::Timeout(after) if after == limit), "{error:?}");
}

#[tokio::test]
async fn an_attached_stream_carries_frames_both_ways() {
    let f = fixture();
    let server = tokio::spawn(async move {
        let (stream, _) = f.listener.accept().await.unwrap();
        let service = service_fn(|request: Request<Incoming>| async move {
            assert_eq!(request.uri(), "/v1/containers/c/attach?foreground=true");
            assert_eq!(request.headers()[header::UPGRADE], "vswitch-stream");
            tokio::spawn(async move {
                let mut io = TokioIo::new(hyper::upgrade::on(request).await.unwrap());
                let mut bytes = [0; 9];
                io.read_exact(&mut bytes).await.unwrap();
                assert_eq!(bytes, *b"\0\0\0\0\x04ping");
                // The second frame is incomplete.
                io.write_all(b"\x02\0\0\0\x04pong\x02\0").await.unwrap();
                io.shutdown().await.unwrap();
            });
            let response = Response::builder()
                .status(StatusCode::SWITCHING_PROTOCOLS)
                .header(header::CONNECTION, "Upgrade")
                .header(header::UPGRADE, "vswitch-stream");
            response.body(Full::<Bytes>::default())
        });
        let connection = hyper::server::conn::http1::Builder::new()
            .serve_connection(TokioIo::new(stream), service)
            .with_upgrades();
        connection.await.unwrap();
    });
    let Stream { mut reader, mut writer } = f.client.attach("c", true).await.unwrap();
    writer.send(&[Frame::Stdin(b"ping".to_vec())]).await.unwrap();
    assert_eq!(reader.next().await.unwrap(), Some(Frame::Stdout(b"pong".to_vec())));
    assert_eq!(reader.next().await.unwrap(), None);
    server.await.unwrap();
}

#[tokio::test]
async fn a_refused_upgrade_is_an_error() {
    for (reply, words) in [
        (
            answer("409 Conflict", r#"{"kind":"conflict","message":"container c does not run"}"#),
            "does not run",
        ),
        (answer("200 OK", "{}"), "without the upgrade"),
    ] {
        let f = fixture();
        let server = tokio::spawn(serve(f.listener, vec![reply]));
        let error = f.client.attach("c", false).await.unwrap_err();
        assert!(error.to_string().contains(words), "{error}");
        server.await.unwrap();
    }
}

#[tokio::test]
async fn logs_end_or_break() {
    let frame = "\x02\0\0\0\x03abc";
    let whole = answer("200 OK", frame);
    let broken = format!("HTTP/1.1 200 OK\r\ncontent-length: 100\r\n\r\n{frame}");
    for (reply, is_whole) in [(whole, true), (broken, false)] {
        let f = fixture();
        let server = tokio::spawn(serve(f.listener, vec![reply]));
        let mut logs = f.client.logs(Call::get(&["containers", "c", "logs"])).await.unwrap();
        assert_eq!(logs.next().await.unwrap(), Some(Frame::Stdout(b"abc".to_vec())));
        match logs.next().await {
            Ok(None) if is_whole => {}
            Err(Error::Closed) if !is_whole => {}
            other => panic!("{other:?}"),
        }
        server.await.unwrap();
    }
}

#[tokio::test]
async fn events_resume_after_the_last_one() {
    let f = fixture();
    let event = |seq: u64| {
        let event = Event {
            seq,
            at_ms: 0,
            kind: "network".into(),
            action: "create".into(),
            id: "a".into(),
            name: "b".into(),
            attributes: Default::default(),
        };
        let data = serde_json::to_string(&event).unwrap();
        format!("HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\n\r\nid: {seq}\ndata: {data}\n\n")
    };
    let server = tokio::spawn(serve(f.listener, vec![event(7), event(8)]));
    let mut events = Events::between(f.client, None, None).await.unwrap();
    assert_eq!(events.next().await.unwrap().map(|event| event.seq), Some(7));
    assert_eq!(events.next().await.unwrap(), None);
    events.resume().await.unwrap();
    assert_eq!(events.next().await.unwrap().map(|event| event.seq), Some(8));
    let heads = server.await.unwrap();
    assert!(!heads[0].contains("last-event-id") && heads[1].contains("last-event-id: 7"), "{heads:?}");
}

#[test]
fn a_blocking_client_needs_no_runtime() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("d.sock");
    let server = std::os::unix::net::UnixListener::bind(&path).unwrap();
    let thread = std::thread::spawn(move || {
        use std::io::{Read, Write};
        let (mut stream, _) = server.accept().unwrap();
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            let mut byte = [0];
            stream.read_exact(&mut byte).unwrap();
            head.extend(byte);
        }
        stream.write_all(answer("200 OK", r#"{"id":"abc"}"#).as_bytes()).unwrap();
    });
    let client = blocking::Client::new(&path).unwrap();
    let created: Created = client.fetch(Call::get(&["networks", "x"])).unwrap();
    assert_eq!(created.id, "abc");
    thread.join().unwrap();
}
