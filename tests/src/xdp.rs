//! An XDP program for container interfaces. Loading it requires root on the real machine.

use std::os::fd::{AsFd, AsRawFd};
use std::path::Path;

use nix::sys::socket::{AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, recv, send, socket};
use vswitch_sys::bpf::{Instruction, Program, ProgramKind};
use vswitch_sys::netlink::encode;

use crate::netns::inside;
use crate::packet::ETHERTYPE;

/// Value that the program writes to the first byte of the source MAC address of every frame. No generated MAC address starts
/// with it, because those have the locally administered bit (0x02) set.
pub const STAMP: u8 = 0xec;

/// Where the program runs (`XDP_FLAGS_*`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    Generic = 2,
    Native = 4,
}

/// The program's verdict on frames of the type [`ETHERTYPE`] (`enum xdp_action`). It passes all others.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    Drop = 1,
    Pass = 2,
    /// Sends the frame back.
    Transmit = 3,
}

/// Whether the program has seen a frame.
pub fn is_stamped(frame: &[u8]) -> bool {
    frame[6] == STAMP
}

/// Attaches the program to an interface.
///
/// # Errors
/// If the kernel rejects the program.
pub fn attach(netns: &Path, interface: &str, mode: Mode, action: Action) -> nix::Result<()> {
    let instruction = |code, registers, offset, immediate| Instruction { code, registers, offset, immediate };
    let code = [
        // r0 = XDP_PASS; r2 = data; r3 = data_end; if r2 + 14 > r3: exit
        instruction(0xb7, 0x00, 0, Action::Pass as i32),
        instruction(0x61, 0x12, 0, 0),
        instruction(0x61, 0x13, 4, 0),
        instruction(0xbf, 0x24, 0, 0),
        instruction(0x07, 0x04, 0, 14),
        instruction(0x2d, 0x34, 4, 0),
        // r2[6] = STAMP; if the EtherType is ETHERTYPE: r0 = action; exit
        instruction(0x72, 0x02, 6, STAMP.into()),
        instruction(0x69, 0x24, 12, 0),
        instruction(0x55, 0x04, 1, ETHERTYPE.to_be().into()),
        instruction(0xb7, 0x00, 0, action as i32),
        instruction(0x95, 0x00, 0, 0),
    ];
    let program = Program::load(ProgramKind::Xdp, "stamp", c"Dual MIT/GPL", &code);
    let program = program.unwrap_or_else(|error| panic!("{error}"));
    set(netns, interface, mode, program.as_fd().as_raw_fd())
}

/// Detaches the program from an interface.
pub fn detach(netns: &Path, interface: &str, mode: Mode) {
    set(netns, interface, mode, -1).expect("an XDP program can be detached");
}

/// Sends RTM_SETLINK with IFLA_XDP, which holds IFLA_XDP_FD and IFLA_XDP_FLAGS.
fn set(netns: &Path, interface: &str, mode: Mode, program: i32) -> nix::Result<()> {
    let xdp = [encode(1, &program.to_ne_bytes()), encode(3, &(mode as u32).to_ne_bytes())].concat();
    let name = encode(libc::IFLA_IFNAME, format!("{interface}\0").as_bytes());
    let attributes = [name, encode(libc::IFLA_XDP | libc::NLA_F_NESTED as u16, &xdp)].concat();
    let length = (32 + attributes.len() as u32).to_ne_bytes();
    let flags = ((libc::NLM_F_REQUEST | libc::NLM_F_ACK) as u16).to_ne_bytes();
    let request = [&length[..], &libc::RTM_SETLINK.to_ne_bytes(), &flags, &[0; 24], &attributes].concat();
    let open =
        || socket(AddressFamily::Netlink, SockType::Raw, SockFlag::SOCK_CLOEXEC, SockProtocol::NetlinkRoute);
    let socket = inside(netns, open)?;
    send(socket.as_raw_fd(), &request, MsgFlags::empty())?;
    let mut reply = [0; 20];
    recv(socket.as_raw_fd(), &mut reply, MsgFlags::empty())?;
    match i32::from_ne_bytes([reply[16], reply[17], reply[18], reply[19]]) {
        0 => Ok(()),
        code => Err(nix::Error::from_raw(-code)),
    }
}
