//! Attaches eBPF programs to interfaces as tc classifiers (tc-bpf(8), include/uapi/linux/pkt_cls.h), using rtnetlink(7).
//! All functions act in the calling thread's network namespace.
//!
//! The newer TCX API is not used, because each attachment waits for all CPUs, which takes 10 ms or more.

use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};

use nix::errno::Errno;
use nix::sys::socket::{AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, recv, send, socket};
use vswitch_sys::bpf::Program;
use vswitch_sys::netlink::{attribute, dump, encode};

/// Netlink message types and flags (include/uapi/linux/rtnetlink.h, netlink.h).
const ERROR: u16 = 2;
const NEW_DISCIPLINE: u16 = 36;
const NEW_FILTER: u16 = 44;
const DELETE_DISCIPLINE: u16 = 37;
const GET_DISCIPLINE: u16 = 38;
const DELETE_FILTER: u16 = 45;
const GET_FILTER: u16 = 46;

const REQUEST: u16 = 0x01;
const ACKNOWLEDGE: u16 = 0x04;
const CREATE: u16 = 0x400;

/// TC_H_CLSACT, the parent ID of the `clsact` qdisc.
const CLSACT: u32 = 0xffff_fff1;
/// Parent ID of filters on the ingress hook of `clsact` (TC_H_MIN_INGRESS).
const INGRESS: u32 = 0xffff_fff2;
/// Parent ID of filters on the egress hook of `clsact` (TC_H_MIN_EGRESS).
const EGRESS: u32 = 0xffff_fff3;
const CLSACT_HANDLE: u32 = 0xffff_0000;
/// ETH_P_ALL, for frames of all protocols.
const ALL: u32 = 3u16.to_be() as u32;

/// The tc hook, handle and priority that identify a filter on an interface.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Place {
    /// Distinguishes filters that have the same priority.
    handle: u32,
    priority: u16,
    hook: u32,
}

impl Place {
    /// The handle and priority to use on an interface that has no other filters.
    pub(crate) const ONLY: Place = Place { handle: 1, priority: 1, hook: INGRESS };

    /// Returns a handle and priority that make a filter run after the filters of other software, which can then consume frames
    /// first. The handle distinguishes several daemons on one host.
    pub(crate) const fn behind_others(handle: u32) -> Place {
        Place { handle, priority: 0xff00, hook: INGRESS }
    }

    /// Returns the places of a network's programs on its parent interface, for ingress and for egress. They run just before the
    /// program for kernel NAT.
    pub(crate) fn on_parent(handle: u32) -> [Place; 2] {
        [INGRESS, EGRESS].map(|hook| Place { handle, priority: 0xfe00, hook })
    }

    fn numbers(self) -> [u32; 3] {
        [self.handle, self.hook, (self.priority as u32) << 16 | ALL]
    }
}

/// Types of the netlink attributes of a tc filter (`TCA_*`).
const KIND: u16 = 1;
const OPTIONS: u16 = 2;
const PROGRAM: u16 = 6;
const PROGRAM_NAME: u16 = 7;
const PROGRAM_FLAGS: u16 = 8;
const PROGRAM_ID: u16 = 11;
/// TCA_BPF_FLAG_ACT_DIRECT: the program's return value is the action to apply to the frame.
const DIRECT: u32 = 1;

/// Name that identifies the tc filters of vswitchd.
const NAME: &[u8] = b"vswitch\0";

const HEADER_BYTES: usize = 16;
/// Size of `struct tcmsg`.
const TC_BYTES: usize = 20;

/// Attaches a program to an interface, replacing any program at the same `place`.
pub(crate) fn attach(program: &Program, interface: u32, place: Place) -> io::Result<()> {
    let socket = open()?;
    let discipline =
        message(NEW_DISCIPLINE, interface, [CLSACT_HANDLE, CLSACT, 0], &encode(KIND, b"clsact\0"));
    match request(&socket, &discipline) {
        // A qdisc exists already. It may be the older `ingress` qdisc, which provides the same hook.
        Err(error) if matches!(error.raw_os_error(), Some(EEXIST | EINVAL)) => {}
        done => drop(done?),
    }

    let options = [
        encode(PROGRAM, &program.as_fd().as_raw_fd().to_ne_bytes()),
        encode(PROGRAM_NAME, NAME),
        encode(PROGRAM_FLAGS, &DIRECT.to_ne_bytes()),
    ];
    let attributes = [encode(KIND, b"bpf\0"), encode(OPTIONS, &options.concat())].concat();
    request(&socket, &message(NEW_FILTER, interface, place.numbers(), &attributes)).map(drop)
}

/// Returns the ID of the program that [`attach`] attached to an interface, if there is one.
pub(crate) fn attached(interface: u32, place: Place) -> io::Result<Option<u32>> {
    let question = message(GET_FILTER, interface, place.numbers(), &encode(KIND, b"bpf\0"));
    match request(&open()?, &question) {
        Ok(reply) => {
            let options = reply.get(HEADER_BYTES + TC_BYTES..).and_then(|rest| attribute(rest, OPTIONS));
            let id =
                options.and_then(|options| attribute(options, PROGRAM_ID)).and_then(|id| id.first_chunk());
            Ok(id.map(|id| u32::from_ne_bytes(*id)))
        }
        // Without a qdisc, the hook does not exist.
        Err(error) if matches!(error.raw_os_error(), Some(ENOENT | EINVAL)) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Detaches the program that [`attach`] attached. Also removes the `clsact` qdisc if no other filters remain. Idempotent.
pub(crate) fn detach(interface: u32, place: Place) -> io::Result<()> {
    let removal = message(DELETE_FILTER, interface, place.numbers(), &encode(KIND, b"bpf\0"));
    match request(&open()?, &removal) {
        Err(error) if matches!(error.raw_os_error(), Some(ENOENT | EINVAL | ENODEV)) => return Ok(()),
        done => drop(done?),
    }

    if !filters(interface, INGRESS)?.is_empty() || !filters(interface, EGRESS)?.is_empty() {
        return Ok(());
    }

    let discipline = [CLSACT_HANDLE, CLSACT, 0];
    let removal = message(DELETE_DISCIPLINE, interface, discipline, &encode(KIND, b"clsact\0"));
    match request(&open()?, &removal) {
        // The qdisc is not `clsact`, or no longer exists.
        Err(error) if matches!(error.raw_os_error(), Some(ENOENT | EINVAL | ENODEV)) => Ok(()),
        done => done.map(drop),
    }
}

/// Returns whether an interface has an ingress filter that does not belong to vswitchd. A filter that runs earlier may redirect
/// frames before our program sees them. A filter that runs later would miss the frames that our program redirects.
///
/// # Errors
/// Fails if the netlink request fails.
pub fn has_foreign_filter(interface: u32) -> io::Result<bool> {
    let is_foreign = |filter: &Vec<u8>| {
        let attributes = filter.get(TC_BYTES..).unwrap_or_default();
        // For each priority, the kernel lists one entry without options before the filters. Skip those entries.
        attribute(attributes, OPTIONS).is_some_and(|options| attribute(options, PROGRAM_NAME) != Some(NAME))
    };
    Ok(filters(interface, INGRESS)?.iter().any(is_foreign))
}

/// Returns whether an interface has the older `ingress` qdisc. That qdisc has no egress hook, and the kernel would attach an egress
/// filter to its ingress hook instead.
///
/// # Errors
/// Fails if the netlink request fails.
pub fn has_ingress_qdisc(interface: u32) -> io::Result<bool> {
    let all = dump(&open()?, GET_DISCIPLINE, &message(GET_DISCIPLINE, 0, [0; 3], &[])[HEADER_BYTES..])?;
    let is_it = |qdisc: &Vec<u8>| {
        qdisc.get(4..8) == Some(&interface.to_ne_bytes())
            && qdisc.get(TC_BYTES..).and_then(|attributes| attribute(attributes, KIND)) == Some(b"ingress\0")
    };
    Ok(all.iter().any(is_it))
}

/// Lists the filters at a hook.
fn filters(interface: u32, hook: u32) -> io::Result<Vec<Vec<u8>>> {
    dump(&open()?, GET_FILTER, &message(GET_FILTER, interface, [0, hook, 0], &[])[HEADER_BYTES..])
}

const EEXIST: i32 = Errno::EEXIST as i32;
pub(crate) const ENODEV: i32 = Errno::ENODEV as i32;
const ENOENT: i32 = Errno::ENOENT as i32;
const EINVAL: i32 = Errno::EINVAL as i32;

fn open() -> io::Result<OwnedFd> {
    let protocol = SockProtocol::NetlinkRoute;
    Ok(socket(AddressFamily::Netlink, SockType::Raw, SockFlag::SOCK_CLOEXEC, protocol)?)
}

/// Sends a netlink request and returns the reply, which is an acknowledgment or the requested data.
fn request(socket: &OwnedFd, message: &[u8]) -> io::Result<Vec<u8>> {
    send(socket.as_raw_fd(), message, MsgFlags::empty())?;
    let mut reply = vec![0; 8192];
    let length = recv(socket.as_raw_fd(), &mut reply, MsgFlags::empty())?;
    reply.truncate(length);
    let code =
        reply.get(HEADER_BYTES..).and_then(|code| code.first_chunk()).map(|code| i32::from_ne_bytes(*code));
    match (kind_of(&reply), code) {
        (Some(ERROR), Some(code)) if code != 0 => Err(io::Error::from_raw_os_error(-code)),
        (Some(_), Some(_)) => Ok(reply),
        _ => Err(io::ErrorKind::InvalidData.into()),
    }
}

/// Returns the type of a netlink message.
fn kind_of(message: &[u8]) -> Option<u16> {
    message.get(4..6).and_then(|kind| kind.first_chunk()).map(|kind| u16::from_ne_bytes(*kind))
}

/// Builds a netlink message about a qdisc or filter. `numbers` holds the handle, parent and info fields.
fn message(kind: u16, interface: u32, numbers: [u32; 3], attributes: &[u8]) -> Vec<u8> {
    let flags = match kind {
        GET_FILTER => REQUEST,
        DELETE_FILTER | DELETE_DISCIPLINE => REQUEST | ACKNOWLEDGE,
        _ => REQUEST | ACKNOWLEDGE | CREATE,
    };
    let length = (HEADER_BYTES + TC_BYTES + attributes.len()) as u32;
    let [handle, parent, info] = numbers;
    let mut bytes = length.to_ne_bytes().to_vec();
    bytes.extend([kind, flags].map(u16::to_ne_bytes).concat());
    // Sequence number, sender and address family stay zero.
    bytes.extend([0, 0, 0, interface, handle, parent, info].map(u32::to_ne_bytes).concat());
    [&bytes, attributes].concat()
}
