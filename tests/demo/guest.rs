//! A guest on a stream socket, which uses the same framing as QEMU: `demo-guest SOCKET MAC`.
//!
//! It sends an Ethernet frame for each input line `DESTINATION TEXT`, and prints the text of each frame that it receives.

use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::{env, thread};

/// EtherType that IEEE 802 reserves for local experiments.
const ETHERTYPE: [u8; 2] = [0x88, 0xb5];

fn parse_mac(text: &str) -> io::Result<Vec<u8>> {
    text.split(':').map(|byte| u8::from_str_radix(byte, 16).map_err(io::Error::other)).collect()
}

fn print_frames(mut socket: UnixStream) -> io::Result<()> {
    loop {
        let mut length = [0; 4];
        socket.read_exact(&mut length)?;
        let mut frame = vec![0; u32::from_be_bytes(length) as usize];
        socket.read_exact(&mut frame)?;
        if let Some(text) = frame.get(12..).and_then(|rest| rest.strip_prefix(&ETHERTYPE)) {
            println!("{}", String::from_utf8_lossy(text).trim_end_matches('\0'));
        }
    }
}

fn main() -> io::Result<()> {
    let [_, path, mac] = &env::args().collect::<Vec<_>>()[..] else {
        return Err(io::Error::other("usage: demo-guest SOCKET MAC"));
    };
    let (mut socket, source) = (UnixStream::connect(path)?, parse_mac(mac)?);
    let receiver = socket.try_clone()?;
    thread::spawn(|| print_frames(receiver));
    for line in io::stdin().lines() {
        let line = line?;
        let (destination, text) = line.split_once(' ').unwrap_or((&line, ""));
        let frame = [&parse_mac(destination)?[..], &source, &ETHERTYPE, text.as_bytes()].concat();
        socket.write_all(&[&(frame.len() as u32).to_be_bytes()[..], &frame].concat())?;
    }
    Ok(())
}
