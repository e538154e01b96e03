//! Blocks of a pcapng capture file (draft-ietf-opsawg-pcapng), which Wireshark and tcpdump can read. All numbers are
//! little-endian, and timestamps are in nanoseconds.

use alloc::vec::Vec;

/// Block type of an Enhanced Packet Block, which contains one frame.
pub const FRAME_BLOCK: u32 = 6;

const SECTION_BLOCK: u32 = 0x0a0d_0d0a;
const INTERFACE_BLOCK: u32 = 1;
const STATISTICS_BLOCK: u32 = 5;
const BYTE_ORDER: u32 = 0x1a2b_3c4d;
/// LINKTYPE_ETHERNET.
const ETHERNET: u16 = 1;

const OPTION_END: u16 = 0;
const OPTION_COMMENT: u16 = 1;
const INTERFACE_NAME: u16 = 2;
const INTERFACE_RESOLUTION: u16 = 9;
const FRAME_FLAGS: u16 = 2;
const STATISTICS_DROPPED: u16 = 5;
/// Timestamp resolution as a negative power of ten: 10^-9 s.
const NANOSECONDS: u8 = 9;

/// Direction of a frame, from the interface's point of view.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Direction {
    Inbound = 1,
    Outbound = 2,
}

/// A captured frame.
#[derive(Debug, Clone, Copy)]
pub struct Captured<'a> {
    /// Index of the frame's interface, in the order of the interface description blocks.
    pub interface: u32,
    /// Nanoseconds since the Unix epoch.
    pub at_ns: u64,
    /// Captured bytes of the frame, which may be truncated.
    pub bytes: &'a [u8],
    /// Original length of the frame in bytes.
    pub frame_bytes: u32,
    pub direction: Option<Direction>,
    pub comment: &'a str,
}

/// Appends the section header block that starts a file.
pub fn section(out: &mut Vec<u8>) {
    block(out, SECTION_BLOCK, |body| {
        body.extend(BYTE_ORDER.to_le_bytes());
        // Version 1.0.
        body.extend([1, 0, 0, 0]);
        // The length of the section is not known.
        body.extend(u64::MAX.to_le_bytes());
    });
}

/// Appends an interface description block. Interfaces are numbered in the order of these blocks.
pub fn interface(out: &mut Vec<u8>, name: &str, frame_bytes_max: u32) {
    block(out, INTERFACE_BLOCK, |body| {
        body.extend(ETHERNET.to_le_bytes());
        body.extend([0, 0]);
        body.extend(frame_bytes_max.to_le_bytes());
        option(body, INTERFACE_NAME, name.as_bytes());
        option(body, INTERFACE_RESOLUTION, &[NANOSECONDS]);
        option(body, OPTION_END, &[]);
    });
}

/// Appends a frame.
pub fn frame(out: &mut Vec<u8>, captured: &Captured<'_>) {
    block(out, FRAME_BLOCK, |body| {
        body.extend(captured.interface.to_le_bytes());
        time(body, captured.at_ns);
        body.extend((captured.bytes.len() as u32).to_le_bytes());
        body.extend(captured.frame_bytes.to_le_bytes());
        padded(body, captured.bytes);
        if let Some(direction) = captured.direction {
            option(body, FRAME_FLAGS, &(direction as u32).to_le_bytes());
        }
        if !captured.comment.is_empty() {
            option(body, OPTION_COMMENT, captured.comment.as_bytes());
        }
        option(body, OPTION_END, &[]);
    });
}

/// Appends a statistics block with the number of frames that the capture missed on an interface.
pub fn statistics(out: &mut Vec<u8>, interface: u32, at_ns: u64, lost_frames: u64) {
    block(out, STATISTICS_BLOCK, |body| {
        body.extend(interface.to_le_bytes());
        time(body, at_ns);
        option(body, STATISTICS_DROPPED, &lost_frames.to_le_bytes());
        option(body, OPTION_END, &[]);
    });
}

/// Returns the length and type of the block at the start of `rest`, or `None` if the block header is incomplete or invalid.
pub fn next_block(rest: &[u8]) -> Option<(usize, u32)> {
    let word = |at: usize| Some(u32::from_le_bytes(*rest.get(at..)?.first_chunk()?));
    let kind = word(0)?;
    let length = word(4)? as usize;
    (length >= 12).then_some((length, kind))
}

/// Returns the interface index and the number of frames missed so far from a statistics block, or `None` for any other block.
pub fn lost_frames(block: &[u8]) -> Option<(u32, u64)> {
    /// Offset of the interface index in a statistics block.
    const INTERFACE_AT: usize = 8;
    /// Offset of the first option in a statistics block.
    const OPTION_AT: usize = INTERFACE_AT + 12;
    let dropped = [STATISTICS_DROPPED.to_le_bytes(), 8u16.to_le_bytes()].concat();
    let (_, value) =
        block.get(OPTION_AT..)?.split_at_checked(dropped.len()).filter(|(begin, _)| *begin == dropped)?;
    let (_, kind) = next_block(block)?;
    let interface = u32::from_le_bytes(*block.get(INTERFACE_AT..)?.first_chunk()?);
    (kind == STATISTICS_BLOCK).then_some((interface, u64::from_le_bytes(*value.first_chunk()?)))
}

fn block(out: &mut Vec<u8>, kind: u32, write: impl FnOnce(&mut Vec<u8>)) {
    let begin = out.len();
    out.extend(kind.to_le_bytes());
    out.extend([0; 4]);
    write(out);
    let length = ((out.len() - begin + 4) as u32).to_le_bytes();
    out.extend(length);
    out[begin + 4..begin + 8].copy_from_slice(&length);
}

/// Appends a timestamp, upper 32 bits first.
fn time(body: &mut Vec<u8>, at_ns: u64) {
    body.extend(((at_ns >> 32) as u32).to_le_bytes());
    body.extend((at_ns as u32).to_le_bytes());
}

fn option(body: &mut Vec<u8>, code: u16, value: &[u8]) {
    let value = &value[..value.len().min(u16::MAX.into())];
    body.extend(code.to_le_bytes());
    body.extend((value.len() as u16).to_le_bytes());
    padded(body, value);
}

/// Appends `bytes`, padded with zeros to a multiple of four bytes.
fn padded(body: &mut Vec<u8>, bytes: &[u8]) {
    body.extend(bytes);
    body.extend(core::iter::repeat_n(0, bytes.len().wrapping_neg() % 4));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocks_are_those_of_the_format() {
        let mut file = Vec::new();
        section(&mut file);
        assert_eq!(file.len(), 28);
        assert_eq!(file[..16], [0x0a, 0x0d, 0x0d, 0x0a, 28, 0, 0, 0, 0x4d, 0x3c, 0x2b, 0x1a, 1, 0, 0, 0]);
        let mut block = Vec::new();
        interface(&mut block, "eth0", 96);
        assert_eq!(
            block,
            [
                1, 0, 0, 0, 40, 0, 0, 0, 1, 0, 0, 0, 96, 0, 0, 0, 2, 0, 4, 0, b'e', b't', b'h', b'0', 9, 0,
                1, 0, 9, 0, 0, 0, 0, 0, 0, 0, 40, 0, 0, 0
            ]
        );
        let mut block = Vec::new();
        let captured = Captured {
            interface: 1,
            at_ns: (7 << 32) + 9,
            bytes: &[1, 2, 3, 4, 5],
            frame_bytes: 60,
            direction: Some(Direction::Outbound),
            comment: "",
        };
        frame(&mut block, &captured);
        assert_eq!(
            block,
            [
                6, 0, 0, 0, 52, 0, 0, 0, 1, 0, 0, 0, 7, 0, 0, 0, 9, 0, 0, 0, 5, 0, 0, 0, 60, 0, 0, 0, 1, 2,
                3, 4, 5, 0, 0, 0, 2, 0, 4, 0, 2, 0, 0, 0, 0, 0, 0, 0, 52, 0, 0, 0
            ]
        );
        assert_eq!(next_block(&block), Some((52, FRAME_BLOCK)));
        assert_eq!(next_block(&block[..7]), None);
        assert_eq!(next_block(&[0; 8]), None);
    }

    #[test]
    fn losses_are_read_from_their_block_only() {
        let mut block = Vec::new();
        statistics(&mut block, 3, 1, 1 << 40);
        assert_eq!(lost_frames(&block), Some((3, 1 << 40)));
        (0..32).for_each(|length| assert_eq!(lost_frames(&block[..length]), None));
        block[0] = FRAME_BLOCK as u8;
        assert_eq!(lost_frames(&block), None);
    }
}
