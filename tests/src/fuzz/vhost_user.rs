//! Fuzz targets for the two inputs that a vhost-user guest controls: its requests and its rings.

use std::fs::File;
use std::io::IoSlice;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use nix::sys::memfd::{MFdFlags, memfd_create};
use vswitch_datapath::vhost_user::{FROM_GUEST, Session, TO_GUEST};
use vswitch_proto::wire::vhost_user::{Header, REGIONS_MAX, Region, Request};
use vswitch_sys::vhost::{GuestMemory, Layout, SharedRegion, Virtqueue};

/// Applies a sequence of requests to a session. A ring runs only if its size is valid and all its parts start in shared memory.
///
/// # Panics
/// If a property does not hold.
pub fn vhost_user(mut data: &[u8]) {
    let mut session = Session::default();
    let mut regions: Vec<Region> = Vec::new();
    while let Some((header, rest)) = data.split_first_chunk()
        && let Ok(header) = Header::parse(header)
        && let Some((body, rest)) = rest.split_at_checked(header.body_bytes)
    {
        data = rest;
        let Ok(request) = Request::parse(&header, body) else { continue };
        assert!(request.descriptors() <= REGIONS_MAX);
        assert!(session.handle(&request, request.descriptors() + 1).is_err());
        let before = [TO_GUEST, FROM_GUEST].map(|ring| session.layout(ring));
        let Ok(reply) = session.handle(&request, request.descriptors()) else { continue };
        let after = [TO_GUEST, FROM_GUEST].map(|ring| session.layout(ring));
        assert!(Session::affects_rings(&request) || before == after && reply.is_some());
        if let Request::SetMemTable(table) = request {
            regions = table;
        }
        for layout in after.into_iter().flatten().flatten() {
            assert!(layout.size.is_power_of_two());
            for at in [layout.addresses.descriptors, layout.addresses.available, layout.addresses.used] {
                let holds = |region: &Region| {
                    at.checked_sub(region.guest_address).is_some_and(|at| at < region.bytes)
                };
                assert!(regions.iter().any(holds));
            }
        }
    }
}

const SIZE: usize = 8;
const AVAILABLE: usize = 0x80;
const USED: usize = 0xa0;

/// The guest's memory consists of two adjacent regions, which are separated by gaps in the file. Each entry has a region's offset in
/// the file, its guest address and its length.
const REGIONS: [(usize, usize, usize); 2] = [(0x100, 0, 0x400), (0x600, 0x400, 0x200)];
const MEMORY_BYTES: usize = 0x600;
const FILE_BYTES: usize = 0x1000;

/// The byte that fills the file outside the regions.
const GAP: u8 = 0xa5;

/// Uses the input as a guest's memory, and takes frames from a ring in it or puts frames into the ring. The first byte selects
/// the mode. Taken frames match a naive model, and nothing outside the guest's memory is written.
///
/// # Panics
/// If a property does not hold.
pub fn virtqueue(data: &[u8]) {
    let Some((&mode, content)) = data.split_first() else { return };
    let mut content = content.to_vec();
    content.resize(MEMORY_BYTES, 0);
    let file = File::from(memfd_create("fuzz", MFdFlags::MFD_CLOEXEC).expect("a memfd"));
    file.write_all_at(&file_with(&content), 0).expect("a memfd can be written");
    let share = |(file_offset, guest_address, bytes): (usize, usize, usize)| SharedRegion {
        file: file.try_clone().expect("a descriptor").into(),
        file_offset: file_offset as u64,
        guest_address: guest_address as u64,
        bytes: bytes as u64,
    };
    let memory = Arc::new(GuestMemory::map(REGIONS.map(share).into()).expect("the regions are valid"));
    let (available, used) = (AVAILABLE as u64, USED as u64);
    let layout =
        Layout { size: SIZE as u16, descriptors: 0, available, used, has_event_index: mode & 1 != 0 };
    let mut queue = Virtqueue::new(memory, layout).expect("the layout is valid");
    let header_bytes = if mode & 2 == 0 { 12 } else { 10 };
    for _ in 0..SIZE {
        let before = queue.position();
        let Ok(1..) = queue.refresh() else { break };
        if mode & 0x84 == 0x80 {
            take_batch(&mut queue, &file, header_bytes);
        } else if mode & 0x84 == 0x84 {
            put_batch(&mut queue, &file);
        }
        if queue.position() != before {
            queue.publish();
            continue;
        }

        if mode & 4 == 0 {
            let mut expected = chain(&memory_in(&file), before);
            let mut buffer = [0; 200];
            let taken = queue
                .take(header_bytes, &mut buffer, &mut 0)
                .ok()
                .map(|bytes| &buffer[..bytes.expect("a chain")]);
            if let Some(bytes) = &mut expected {
                *bytes = bytes.iter().skip(header_bytes).take(200).copied().collect();
            }
            assert_eq!(taken, expected.as_deref());
        } else {
            let rest = [IoSlice::new(&[]), IoSlice::new(&[2; 150][..usize::from(mode >> 4) * 10])];
            let put = queue.put([0; 12], header_bytes, &[1; 14], &rest, mode & 8 != 0);
            let used = usize::from(queue.position().wrapping_sub(before));
            assert!(used <= SIZE && (used > 0) == (put == Ok(true)));
        }
        queue.publish();
        queue.set_kicks(before.is_multiple_of(2));
    }
    assert!(read_all(&file) == file_with(&memory_in(&file)), "bytes outside the guest's memory were written");
}

/// Takes a batch whose third frame is refused. The frames must match the model, although the guest overwrites its descriptors and its
/// available ring between them.
fn take_batch(queue: &mut Virtqueue, file: &File, skip: usize) {
    let memory = memory_in(file);
    let start = queue.position();

    let mut taken = 0;
    let overwrite =
        |bytes: &[u8]| file.write_all_at(bytes, REGIONS[0].0 as u64).expect("a memfd can be written");
    queue.take_batch(1000, skip, |frame| {
        // A buffer may lie within the ring.
        overwrite(&memory[..USED]);
        let mut buffer = [0; 200];
        let bytes = frame.copy_to(&mut buffer);
        overwrite(&[0xff; USED]);

        let expected = chain(&memory, start.wrapping_add(taken)).expect("the chain is valid");
        assert!(buffer[..bytes].iter().eq(expected.iter().skip(skip).take(200)));

        let is_accepted = taken < 2;
        taken += u16::from(is_accepted);
        is_accepted
    });
    overwrite(&memory[..USED]);

    assert_eq!(queue.position(), start.wrapping_add(taken));

    let head = head(&memory, start);
    let [address, bytes, flags, _] = fields(&memory[16 * (head % SIZE)..]);
    let (_, _, largest) = REGIONS[0];
    let is_single = head < SIZE && flags == 0 && address < largest && address + bytes <= largest;
    assert_eq!(taken > 0, is_single, "a batch takes exactly the frames that have a single buffer");
}

/// Puts a batch of frames. Nothing but their buffers and the used ring may change.
fn put_batch(queue: &mut Virtqueue, file: &File) {
    let mut expected = memory_in(file);
    let original = expected.clone();
    let start = queue.position();
    let frames: [&[u8]; 4] = [&[1; 14], &[2; 33], &[3; 64], &[4; 150]];

    let Ok(count) = queue.put_batch(frames.len(), frames.iter().map(|frame| ([0; 12], *frame))) else {
        return;
    };
    assert_eq!(queue.position(), start.wrapping_add(count as u16));

    let mut entries = Vec::new();
    for (frame, ahead) in frames[..count].iter().zip(0..) {
        let position = start.wrapping_add(ahead);
        let head = head(&original, position);
        let [address, room, flags, _] = fields(&original[16 * head..]);
        let written = [&[0; 10][..], &[1, 0], frame].concat();
        assert!(head < SIZE && flags == 2 && written.len() <= room);

        expected[address..][..written.len()].copy_from_slice(&written);
        entries.push((position, [head as u32, written.len() as u32]));
    }
    for (position, entry) in entries {
        let at = USED + 4 + 8 * (usize::from(position) % SIZE);
        expected[at..][..8].copy_from_slice(entry.map(u32::to_le_bytes).as_flattened());
    }
    assert!(memory_in(file) == expected, "the batch wrote something else");
}

fn file_with(memory: &[u8]) -> Vec<u8> {
    let mut file = vec![GAP; FILE_BYTES];
    for (offset, address, bytes) in REGIONS {
        file[offset..][..bytes].copy_from_slice(&memory[address..][..bytes]);
    }
    file
}

fn read_all(file: &File) -> Vec<u8> {
    let mut bytes = vec![0; FILE_BYTES];
    file.read_exact_at(&mut bytes, 0).expect("a memfd can be read");
    bytes
}

fn memory_in(file: &File) -> Vec<u8> {
    let all = read_all(file);
    REGIONS.map(|(offset, _, bytes)| &all[offset..][..bytes]).concat()
}

fn number(bytes: &[u8]) -> usize {
    bytes.iter().rev().fold(0, |sum, byte| sum << 8 | usize::from(*byte))
}

/// Returns the index of the first descriptor at a position of the available ring.
fn head(memory: &[u8], position: u16) -> usize {
    number(&memory[AVAILABLE + 4 + 2 * (usize::from(position) % SIZE)..][..2])
}

/// Returns the address, length, flags and next index of a descriptor.
fn fields(descriptor: &[u8]) -> [usize; 4] {
    [0..8, 8..12, 12..14, 14..16].map(|field| number(&descriptor[field]))
}

/// Returns the bytes of the chain at a position of the available ring, or `None` if the chain is invalid.
fn chain(memory: &[u8], position: u16) -> Option<Vec<u8>> {
    let mut index = head(memory, position);
    let (mut table, mut is_indirect, mut frame) = (&memory[..16 * SIZE], false, Vec::new());
    for _ in 0..512 {
        let descriptor = table.get(16 * index..16 * (index + 1))?;
        let [address, bytes, flags, next] = fields(descriptor);
        if flags & 4 != 0 {
            // An indirect table ends with its region at the latest.
            let end = REGIONS.iter().map(|(_, start, length)| start + length).find(|end| address < *end);
            table = &memory[address..end.filter(|_| !is_indirect)?.min(address + bytes)];
            (is_indirect, index) = (true, 0);
            continue;
        }
        if flags & 2 != 0 {
            return None;
        }
        if bytes > 0 {
            frame.extend_from_slice(memory.get(address..)?.get(..bytes)?);
        }
        if flags & 1 == 0 {
            return Some(frame);
        }
        index = next;
    }
    None
}
