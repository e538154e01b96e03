//! Netlink requests (netlink(7)), and the encoding and decoding of netlink attributes.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::OwnedFd;

use rustix::io::Errno;
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, recv, send, socket_with};

/// Size of `struct nlmsghdr`.
const HEADER_BYTES: usize = 16;
const ERROR: u16 = 2;
pub const REQUEST: u16 = 1;

/// Position of `nlmsg_seq` in `struct nlmsghdr`.
const SEQUENCE: std::ops::Range<usize> = 8..12;

/// Number of requests in one system call. The errors of all of them must fit in the socket's receive buffer.
const BATCH_MAX: usize = 64;

/// Opens an rtnetlink socket in the calling thread's network namespace.
pub fn route_socket() -> io::Result<OwnedFd> {
    Ok(socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::CLOEXEC, None)?)
}

/// Builds a request with this type and these flags. Its sequence number is zero.
pub fn message([kind, flags]: [u16; 2], request: &[u8]) -> Vec<u8> {
    let length = (HEADER_BYTES + request.len()) as u32;
    let mut message = length.to_ne_bytes().to_vec();
    message.extend([kind, flags].map(u16::to_ne_bytes).concat());
    message.extend([0; 8]);
    message.extend(request);
    message
}

/// Sends a dump request, and returns each response message without its netlink header.
///
/// # Errors
/// Returns the error that the kernel reports.
pub fn dump(socket: &OwnedFd, kind: u16, request: &[u8]) -> io::Result<Vec<Vec<u8>>> {
    const DONE: u16 = 3;
    const DUMP: u16 = 0x300;

    send(socket, &message([kind, REQUEST | DUMP], request), SendFlags::empty())?;

    let mut messages = Vec::new();
    // The kernel sends at most 32 KiB at a time.
    let mut buffer = vec![0; 1 << 16];
    loop {
        let (length, _) = rustix::io::retry_on_intr(|| recv(socket, &mut buffer[..], RecvFlags::empty()))?;
        let mut rest = &buffer[..length];
        while let Some(&[a, b, c, d, e, f]) = rest.first_chunk() {
            let length = u32::from_ne_bytes([a, b, c, d]) as usize;
            let body = rest.get(HEADER_BYTES..length).ok_or(io::ErrorKind::InvalidData)?;
            if matches!(u16::from_ne_bytes([e, f]), ERROR | DONE) {
                let code = body.first_chunk().map_or(0, |code| i32::from_ne_bytes(*code));
                return if code < 0 { Err(io::Error::from_raw_os_error(-code)) } else { Ok(messages) };
            }

            messages.push(body.to_vec());
            rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
        }
    }
}

/// Sends a request and returns the response without its netlink header. `kind` holds the message type and flags.
///
/// # Errors
/// Returns the error that the kernel reports.
pub fn ask(socket: &OwnedFd, kind: [u16; 2], question: &[u8]) -> io::Result<Vec<u8>> {
    send(socket, &message(kind, question), SendFlags::empty())?;
    let mut answer = vec![0; 4096];
    let (length, _) = recv(socket, &mut answer[..], RecvFlags::DONTWAIT)?;
    payload(&answer[..length]).map(<[u8]>::to_vec)
}

/// Sends [messages](message) that ask for no response, many at a time. Returns the errors by the position of their request.
pub fn send_all(socket: &OwnedFd, mut requests: Vec<Vec<u8>>) -> io::Result<BTreeMap<usize, io::Error>> {
    for (position, request) in requests.iter_mut().enumerate() {
        request[SEQUENCE].copy_from_slice(&(position as u32).to_ne_bytes());
    }

    let mut errors = BTreeMap::new();
    let mut answer = [0; 64];
    for batch in requests.chunks(BATCH_MAX) {
        // The kernel has handled all requests by the time that this call returns.
        send(socket, &batch.concat(), SendFlags::empty())?;
        loop {
            let length = match recv(socket, &mut answer[..], RecvFlags::DONTWAIT) {
                Err(Errno::AGAIN) => break,
                received => received?.0,
            };
            if let Err(error) = payload(&answer[..length]) {
                let sequence = answer[SEQUENCE].try_into().expect("the field has four bytes");
                errors.insert(u32::from_ne_bytes(sequence) as usize, error);
            }
        }
    }
    Ok(errors)
}

/// Returns a response without its netlink header, or the error that it reports.
pub(crate) fn payload(answer: &[u8]) -> io::Result<&[u8]> {
    let rest = answer.get(HEADER_BYTES..).unwrap_or_default();
    if answer.get(4..6) != Some(&ERROR.to_ne_bytes()) {
        return Ok(rest);
    }
    // An error code of 0 is an acknowledgment.
    let code = rest.first_chunk().map_or(0, |code| i32::from_ne_bytes(*code));
    if code == 0 { Ok(&[]) } else { Err(io::Error::from_raw_os_error(-code)) }
}

/// Encodes a netlink attribute, including its trailing padding.
pub fn encode(kind: u16, value: &[u8]) -> Vec<u8> {
    let mut bytes = [value.len() as u16 + 4, kind].map(u16::to_ne_bytes).concat();
    bytes.extend(value);
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes
}

/// Iterates over netlink attributes, yielding the type and value of each.
pub fn attributes(mut bytes: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    std::iter::from_fn(move || {
        let &[a, b, c, d] = bytes.first_chunk()?;
        let length = usize::from(u16::from_ne_bytes([a, b]));
        let value = bytes.get(4..length)?;
        bytes = bytes.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some((u16::from_ne_bytes([c, d]) & 0x3fff, value))
    })
}

/// Returns the value of the first attribute of the given type.
pub fn attribute(bytes: &[u8], kind: u16) -> Option<&[u8]> {
    attributes(bytes).find(|(found, _)| *found == kind).map(|(_, value)| value)
}
