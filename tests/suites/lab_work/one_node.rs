//! Commands that name one node cost the same in any lab, because they do not ask vswitchd about the other nodes.

use std::io::{Read, Write};
use std::net::Shutdown;
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread;

use vswitch_tests::Lab;

use super::{FILE, WIRE, write};

const SOCKET: &str = "/tmp/relay.sock";

/// Copies a stream in a new thread, and sends its bytes to `seen` first.
fn copy(from: &UnixStream, to: &UnixStream, seen: Sender<Vec<u8>>) {
    let mut from = from.try_clone().unwrap();
    let mut to = to.try_clone().unwrap();
    thread::spawn(move || {
        let mut buffer = vec![0; 1 << 16];
        while let Ok(length @ 1..) = from.read(&mut buffer) {
            if seen.send(buffer[..length].to_vec()).is_err() || to.write_all(&buffer[..length]).is_err() {
                break;
            }
        }
        let _ = to.shutdown(Shutdown::Write);
    });
}

/// Relays the clients of [`SOCKET`] to the daemon, and returns what both sides send.
fn relay(lab: &Lab) -> Receiver<Vec<u8>> {
    let listener = UnixListener::bind(lab.path(SOCKET)).unwrap();
    let socket = lab.socket();
    let (sender, receiver) = mpsc::channel();
    thread::spawn(move || {
        for client in listener.incoming().map_while(Result::ok) {
            let daemon = UnixStream::connect(&socket).unwrap();
            copy(&client, &daemon, sender.clone());
            copy(&daemon, &client, sender.clone());
        }
    });
    receiver
}

#[test]
fn a_command_for_one_node_fetches_no_other() {
    let lab = Lab::new();
    write(&lab, "a: {}, b: {}", WIRE);
    lab.ok(&["lab", "up", FILE]);
    let other = lab.ok(&["inspect", "--format={{.Id}}", "b"]);
    let seen = relay(&lab);

    let traffic_of = |command: &str| {
        let output = lab.ok(&format!("-H {SOCKET} {command}").split(' ').collect::<Vec<_>>());
        (output, String::from_utf8_lossy(&seen.try_iter().collect::<Vec<_>>().concat()).into_owned())
    };
    assert!(traffic_of("lab inspect --name=x").1.contains(other.trim()));

    for command in ["lab exec --name=x", &format!("lab exec -t {FILE}"), "lab run --name=x"] {
        let (output, traffic) = traffic_of(&format!("{command} a ls /sys/class/net"));
        assert_eq!(output, "eth0\neth1\nlo\n", "{command}");
        assert!(!traffic.contains(other.trim()) && !traffic.contains("/v1/info"), "{command}: {traffic}");
    }
}
