//! Programs in the kernel that classify frames, and their maps (bpf(2), include/uapi/linux/bpf.h).
//!
//! Instructions name a map by its position in a list ([`load_map`]); [`Program::load`] puts the descriptors in.
#![expect(
    unsafe_code,
    reason = "bpf(2) takes a union of structures with pointers, and no crate has it without a loader"
)]

use std::ffi::CStr;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd};

mod mapping;
mod record_queue;
#[cfg(feature = "testing")]
mod run;

use mapping::Mapping;
pub use record_queue::RecordQueue;
#[cfg(feature = "testing")]
pub use run::{TestInput, TestOutput};

/// Numbers of the commands (`enum bpf_cmd`).
mod command {
    pub(super) const MAP_CREATE: i64 = 0;
    pub(super) const MAP_LOOKUP_ELEM: i64 = 1;
    pub(super) const MAP_UPDATE_ELEM: i64 = 2;
    pub(super) const MAP_DELETE_ELEM: i64 = 3;
    pub(super) const MAP_GET_NEXT_KEY: i64 = 4;
    pub(super) const PROG_LOAD: i64 = 5;
    #[cfg(feature = "testing")]
    pub(super) const PROG_TEST_RUN: i64 = 10;
    pub(super) const PROG_GET_FD_BY_ID: i64 = 13;
    pub(super) const MAP_GET_FD_BY_ID: i64 = 14;
    pub(super) const OBJ_GET_INFO_BY_FD: i64 = 15;
}

/// Place of a program in the kernel (`enum bpf_prog_type`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u32)]
pub enum ProgramKind {
    /// Decides which packets a socket receives.
    SocketFilter = 1,
    /// Classifies the frames of an interface.
    Classifier = 3,
    /// Sees the frames that an interface receives before the network stack does.
    Xdp = 6,
}

/// BPF_PSEUDO_MAP_FD, the source register of an instruction that loads a map.
const MAP_DESCRIPTOR: u8 = 1;
/// BPF_LD | BPF_DW | BPF_IMM, which loads 64 bits from two instructions.
const LOAD_64: u8 = 0x18;

const NAME_BYTES: usize = 16;
const LOG_BYTES: usize = 1 << 18;
/// Largest number of a program's maps that are looked at.
const LISTED_MAX: usize = 64;

/// One instruction (`struct bpf_insn`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[repr(C)]
pub struct Instruction {
    pub code: u8,
    /// Destination register in the low four bits, source register in the high ones.
    pub registers: u8,
    pub offset: i16,
    pub immediate: i32,
}

/// The two instructions that load the map at this position of the list that [`Program::load`] gets.
pub const fn load_map(register: u8, position: i32) -> [Instruction; 2] {
    let registers = register | MAP_DESCRIPTOR << 4;
    [
        Instruction { code: LOAD_64, registers, offset: 0, immediate: position },
        Instruction { code: 0, registers: 0, offset: 0, immediate: 0 },
    ]
}

/// Position of a map's flags in the number of its kind.
const FLAGS_AT: u32 = 16;
/// Marks a kind of map whose entries get memory when they are added (BPF_F_NO_PREALLOC).
const SPARSE: u32 = 1 << FLAGS_AT;
/// Marks a kind of map whose memory a process can share (BPF_F_MMAPABLE).
const SHARED: u32 = 1 << (FLAGS_AT + 10);

/// The kind of a map (`enum bpf_map_type`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u32)]
pub enum MapKind {
    Hash = 1,
    /// A hash table that takes memory for the present entries only.
    SparseHash = 1 | SPARSE,
    Array = 2,
    /// An array whose values this process reads and writes without a system call. They have a length of whole words.
    SharedArray = 2 | SHARED,
    /// Programs for tail calls; a value is a program's descriptor. The kernel empties it when its last descriptor is closed.
    ProgramArray = 3,
    PerCpuArray = 6,
    ArrayOfMaps = 12,
    /// Records for a reader, see [`RecordQueue`]. `entries` is its length in bytes.
    Ring = 27,
}

impl MapKind {
    /// The kernel's number of the type, and flags.
    fn numbers(self) -> (u32, u32) {
        let number = self as u32;
        (number & ((1 << FLAGS_AT) - 1), number >> FLAGS_AT)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MapShape {
    pub kind: MapKind,
    pub key_bytes: u32,
    pub value_bytes: u32,
    pub entries: u32,
}

/// A map. It exists as long as a descriptor, or a program that uses it.
#[derive(Debug)]
pub struct Map {
    fd: OwnedFd,
    shape: MapShape,
    /// Length of the values as the kernel reads and writes them: those of all processors.
    transfer_bytes: usize,
    /// The values of a [`MapKind::SharedArray`]. `None` if it was made without the flag.
    memory: Option<Mapping>,
}

/// A loaded program. It exists as long as a descriptor, or an interface that it is attached to.
#[derive(Debug)]
pub struct Program {
    fd: OwnedFd,
}

#[derive(Debug, thiserror::Error)]
#[error("the kernel refuses the program {name}: {source} ({reason})")]
pub struct LoadError {
    pub name: &'static str,
    pub source: io::Error,
    pub reason: String,
}

/// Calls bpf(2).
///
/// # Safety
/// `attributes` must be the structure that the command reads, and its pointers valid for what the command reads and writes.
unsafe fn bpf<A>(command: i64, attributes: &mut A) -> io::Result<i32> {
    // SAFETY: the kernel reads and writes at most the given size of the structure; the rest is the caller's duty.
    let result = unsafe { libc::syscall(libc::SYS_bpf, command, &raw mut *attributes, size_of::<A>()) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result as i32) }
}

/// Executes a command that opens a descriptor.
///
/// # Safety
/// As for [`bpf`]; the command must return a new descriptor.
unsafe fn bpf_open<A>(command: i64, attributes: &mut A) -> io::Result<OwnedFd> {
    // SAFETY: the kernel just opened this descriptor for the caller, and nothing else owns it.
    unsafe { bpf(command, attributes).map(|fd| OwnedFd::from_raw_fd(fd)) }
}

fn number(fd: impl AsFd) -> u32 {
    fd.as_fd().as_raw_fd() as u32
}

fn name_bytes(name: &str) -> [u8; NAME_BYTES] {
    let mut bytes = [0; NAME_BYTES];
    let length = name.len().min(NAME_BYTES - 1);
    bytes[..length].copy_from_slice(&name.as_bytes()[..length]);
    bytes
}

#[derive(Default)]
#[repr(C)]
struct CreateMap {
    kind: u32,
    key_bytes: u32,
    value_bytes: u32,
    entries: u32,
    flags: u32,
    inner: u32,
    numa_node: u32,
    name: [u8; NAME_BYTES],
}

#[derive(Default)]
#[repr(C)]
struct Element {
    map: u32,
    padding: u32,
    key: u64,
    value: u64,
    flags: u64,
}

impl Program {
    /// Opens another descriptor of it.
    pub fn try_clone(&self) -> io::Result<Program> {
        Ok(Program { fd: self.fd.try_clone()? })
    }
}

impl Map {
    /// Creates a map; `inner` is an example of the maps that an [`MapKind::ArrayOfMaps`] holds.
    pub fn create(name: &str, shape: MapShape, inner: Option<&Map>) -> io::Result<Map> {
        let (kind, flags) = shape.kind.numbers();
        let mut attributes = CreateMap {
            kind,
            flags,
            key_bytes: shape.key_bytes,
            value_bytes: shape.value_bytes,
            entries: shape.entries,
            inner: inner.map_or(0, number),
            name: name_bytes(name),
            ..CreateMap::default()
        };
        // SAFETY: `CreateMap` is what the command reads, it has no pointers, and the result is a new descriptor.
        let fd = unsafe { bpf_open(command::MAP_CREATE, &mut attributes) }?;
        Map::with_shape(fd, shape)
    }

    /// Opens a map by its id.
    ///
    /// # Errors
    /// `NotFound` if there is none; `InvalidData` if it has another name or shape.
    pub fn open(id: u32, name: &str, shape: MapShape) -> io::Result<Map> {
        let fd = open_id(command::MAP_GET_FD_BY_ID, id)?;
        let mut info = MapInfo::default();
        read_info(fd.as_fd(), &mut info)?;
        let found = (info.kind, info.key_bytes, info.value_bytes, info.entries);
        let wanted = (shape.kind.numbers().0, shape.key_bytes, shape.value_bytes, shape.entries);
        if found != wanted || info.name != name_bytes(name) {
            return Err(io::ErrorKind::InvalidData.into());
        }
        Map::with_shape(fd, shape)
    }

    fn with_shape(fd: OwnedFd, shape: MapShape) -> io::Result<Map> {
        let value_bytes = shape.value_bytes as usize;
        let transfer_bytes = match shape.kind {
            MapKind::PerCpuArray => value_bytes.next_multiple_of(8) * possible_cpus()?,
            _ => value_bytes,
        };
        let memory = (shape.kind == MapKind::SharedArray).then(|| {
            let access = libc::PROT_READ | libc::PROT_WRITE;
            Mapping::new(&fd, 0, value_bytes * shape.entries as usize, access).ok()
        });
        Ok(Map { fd, shape, transfer_bytes, memory: memory.flatten() })
    }

    /// Reads a value; `None` if there is none. Values of several processors follow each other, each at a multiple of 8.
    pub fn look_up(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        let mut value = vec![0; self.transfer_bytes];
        match self.read(key, &mut value) {
            Ok(()) => Ok(Some(value)),
            Err(error) if error.raw_os_error() == Some(libc::ENOENT) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Reads a value, as [`Map::look_up`] does, into a place of its length.
    ///
    /// # Errors
    /// ENOENT if there is none.
    pub fn read(&self, key: &[u8], value: &mut [u8]) -> io::Result<()> {
        if value.len() != self.transfer_bytes {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        if self.shared(key).and_then(|(memory, offset)| memory.read(offset, value)).is_some() {
            return Ok(());
        }
        let mut attributes = self.element(key, value.as_mut_ptr() as u64)?;
        // SAFETY: `Element` is what the command reads; the key has the map's length, and the value the length that the kernel
        // writes for this kind of map; both outlive the call.
        unsafe { bpf(command::MAP_LOOKUP_ELEM, &mut attributes) }.map(drop)
    }

    /// Adds or replaces a value; for a map with a value per processor `value` has all of them, as [`Map::look_up`].
    ///
    /// # Errors
    /// E2BIG if the map is full.
    pub fn update(&self, key: &[u8], value: &[u8]) -> io::Result<()> {
        self.write(key, value, 0)
    }

    /// Replaces a part of a value that consists of whole words. In a shared array, programs may change the other words meanwhile. In other
    /// maps, the whole value is replaced.
    ///
    /// # Errors
    /// Those of [`Map::update`].
    pub fn update_part(&self, key: &[u8], value: &[u8], part: std::ops::Range<usize>) -> io::Result<()> {
        let shared = self.shared(key).filter(|_| value.len() == self.transfer_bytes);
        let written = shared.and_then(|(memory, start)| memory.write(start + part.start, value.get(part)?));
        written.map_or_else(|| self.update(key, value), Ok)
    }

    /// Adds a value, as [`Map::update`] does.
    ///
    /// # Errors
    /// EEXIST if there is one.
    pub fn insert(&self, key: &[u8], value: &[u8]) -> io::Result<()> {
        /// BPF_NOEXIST.
        const ONLY_NEW: u64 = 1;
        self.write(key, value, ONLY_NEW)
    }

    fn write(&self, key: &[u8], value: &[u8], flags: u64) -> io::Result<()> {
        if value.len() != self.transfer_bytes || self.shape.kind == MapKind::ArrayOfMaps {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        if self.shared(key).and_then(|(memory, offset)| memory.write(offset, value)).is_some() {
            return Ok(());
        }
        let mut attributes = Element { flags, ..self.element(key, value.as_ptr() as u64)? };
        // SAFETY: as in `read`; the kernel reads the value.
        unsafe { bpf(command::MAP_UPDATE_ELEM, &mut attributes) }.map(drop)
    }

    /// Puts a map into an [`MapKind::ArrayOfMaps`], and waits until no program uses what was there before: the kernel ends this
    /// call after an RCU grace period, so programs that started before it have ended.
    pub fn hold(&self, key: &[u8], inner: &Map) -> io::Result<()> {
        if self.shape.kind != MapKind::ArrayOfMaps {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        let inner = number(inner);
        let mut attributes = self.element(key, &raw const inner as u64)?;
        // SAFETY: as in `read`; the value is the number of a descriptor.
        unsafe { bpf(command::MAP_UPDATE_ELEM, &mut attributes) }.map(drop)
    }

    pub fn delete(&self, key: &[u8]) -> io::Result<bool> {
        let mut attributes = self.element(key, 0)?;
        // SAFETY: as in `read`; the command reads the key only.
        match unsafe { bpf(command::MAP_DELETE_ELEM, &mut attributes) } {
            Ok(_) => Ok(true),
            Err(error) if error.raw_os_error() == Some(libc::ENOENT) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Lists the keys of a map that nothing else changes meanwhile.
    pub fn keys(&self) -> io::Result<Vec<Vec<u8>>> {
        let mut keys: Vec<Vec<u8>> = Vec::new();
        while keys.len() < self.shape.entries as usize {
            let mut next = vec![0; self.shape.key_bytes as usize];
            let last = keys.last().map_or(0, |key| key.as_ptr() as u64);
            let mut attributes = Element {
                map: number(self),
                key: last,
                value: next.as_mut_ptr() as u64,
                ..Element::default()
            };
            // SAFETY: `Element` is what the command reads; both keys have the map's length and outlive the call, and the first
            // one may be missing.
            match unsafe { bpf(command::MAP_GET_NEXT_KEY, &mut attributes) } {
                Ok(_) => keys.push(next),
                Err(error) if error.raw_os_error() == Some(libc::ENOENT) => break,
                Err(error) => return Err(error),
            }
        }
        Ok(keys)
    }

    /// The memory of a [`MapKind::SharedArray`], and the position of a value there.
    fn shared(&self, key: &[u8]) -> Option<(&Mapping, usize)> {
        let memory = self.memory.as_ref()?;
        let index = u32::from_ne_bytes(key.try_into().ok()?) as usize;
        Some((memory, index * self.transfer_bytes))
    }

    /// Attributes of a command about one value; checks the key's length.
    fn element(&self, key: &[u8], value: u64) -> io::Result<Element> {
        if key.len() != self.shape.key_bytes as usize {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        Ok(Element { map: number(self), key: key.as_ptr() as u64, value, ..Element::default() })
    }
}

impl AsFd for Map {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}

/// Number of processors that the kernel has values for, present or not.
fn possible_cpus() -> io::Result<usize> {
    let text = std::fs::read_to_string("/sys/devices/system/cpu/possible")?;
    let last = text.trim().rsplit([',', '-']).next().and_then(|last| last.parse::<usize>().ok());
    last.map(|last| last + 1).ok_or_else(|| io::ErrorKind::InvalidData.into())
}

#[derive(Default)]
#[repr(C)]
struct LoadProgram {
    kind: u32,
    instruction_count: u32,
    instructions: u64,
    license: u64,
    log_level: u32,
    log_bytes: u32,
    log: u64,
    kernel_version: u32,
    flags: u32,
    name: [u8; NAME_BYTES],
}

impl Program {
    /// Loads a classifier. `license` is one that the kernel knows (include/linux/license.h).
    pub fn load(
        name: &'static str,
        license: &CStr,
        instructions: &[Instruction],
        maps: &[&Map],
    ) -> Result<Program, LoadError> {
        Program::load_as(ProgramKind::Classifier, name, license, instructions, maps)
    }

    /// Loads a program of any kind, as [`Program::load`] does.
    pub fn load_as(
        kind: ProgramKind,
        name: &'static str,
        license: &CStr,
        instructions: &[Instruction],
        maps: &[&Map],
    ) -> Result<Program, LoadError> {
        let mut instructions = instructions.to_vec();
        for instruction in &mut instructions {
            if instruction.code == LOAD_64 && instruction.registers >> 4 == MAP_DESCRIPTOR {
                let map = usize::try_from(instruction.immediate).ok().and_then(|position| maps.get(position));
                instruction.immediate = map.map_or(-1, |map| map.as_fd().as_raw_fd());
            }
        }
        let load = |log: &mut [u8]| {
            let mut attributes = LoadProgram {
                kind: kind as u32,
                instruction_count: instructions.len() as u32,
                instructions: instructions.as_ptr() as u64,
                license: license.as_ptr() as u64,
                log_level: u32::from(!log.is_empty()),
                log_bytes: log.len() as u32,
                log: if log.is_empty() { 0 } else { log.as_mut_ptr() as u64 },
                name: name_bytes(name),
                ..LoadProgram::default()
            };
            // SAFETY: `LoadProgram` is what the command reads. Instructions, license and log outlive the call, and their
            // lengths are given or, for the license, marked by a zero. The result is a new descriptor.
            unsafe { bpf_open(command::PROG_LOAD, &mut attributes) }
        };
        // The verifier's log costs time, so it is asked for only to explain an error.
        load(&mut []).map(|fd| Program { fd }).map_err(|source| {
            let mut log = vec![0; LOG_BYTES];
            let _ = load(&mut log);
            LoadError { name, source, reason: reason(&log) }
        })
    }

    pub fn open(id: u32) -> io::Result<Program> {
        open_id(command::PROG_GET_FD_BY_ID, id).map(|fd| Program { fd })
    }

    /// The kernel's number of the program.
    pub fn id(&self) -> io::Result<u32> {
        let mut info = ProgramInfo::default();
        read_info(self.fd.as_fd(), &mut info)?;
        Ok(info.id)
    }

    pub fn maps(&self) -> io::Result<Vec<u32>> {
        let mut maps = vec![0u32; LISTED_MAX];
        let mut info = ProgramInfo {
            map_count: maps.len() as u32,
            maps: maps.as_mut_ptr() as u64,
            ..Default::default()
        };
        read_info(self.fd.as_fd(), &mut info)?;
        maps.truncate(info.map_count as usize);
        Ok(maps)
    }
}

impl AsFd for Program {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}

#[derive(Default)]
#[repr(C)]
struct MapInfo {
    kind: u32,
    id: u32,
    key_bytes: u32,
    value_bytes: u32,
    entries: u32,
    flags: u32,
    name: [u8; NAME_BYTES],
}

#[derive(Default)]
#[repr(C)]
struct ProgramInfo {
    kind: u32,
    id: u32,
    tag: [u8; 8],
    compiled_bytes: u32,
    translated_bytes: u32,
    compiled: u64,
    translated: u64,
    loaded_at: u64,
    created_by: u32,
    map_count: u32,
    maps: u64,
}

#[derive(Default)]
#[repr(C)]
struct ById {
    id: u32,
    next_id: u32,
    flags: u32,
}

fn open_id(command: i64, id: u32) -> io::Result<OwnedFd> {
    let mut attributes = ById { id, ..ById::default() };
    // SAFETY: `ById` is what these commands read, it has no pointers, and the result is a new descriptor.
    unsafe { bpf_open(command, &mut attributes) }
}

/// Marks the structures that the kernel fills for a descriptor.
trait Info {}
impl Info for MapInfo {}
impl Info for ProgramInfo {}

fn read_info<I: Info>(fd: BorrowedFd<'_>, info: &mut I) -> io::Result<()> {
    #[repr(C)]
    struct GetInfo {
        fd: u32,
        length: u32,
        info: u64,
    }
    let mut attributes =
        GetInfo { fd: number(fd), length: size_of::<I>() as u32, info: &raw mut *info as u64 };
    // SAFETY: `GetInfo` is what the command reads. The kernel writes at most `length` bytes of integers, which is the size of the
    // structure, and the ids of maps to where `ProgramInfo::info` says.
    unsafe { bpf(command::OBJ_GET_INFO_BY_FD, &mut attributes) }.map(drop)
}

/// The reason in the verifier's log: its last line but for statistics.
fn reason(log: &[u8]) -> String {
    let text = CStr::from_bytes_until_nul(log).unwrap_or_default().to_string_lossy();
    let is_reason = |line: &&str| !line.starts_with("processed ") && !line.starts_with("verification time");
    text.lines().rfind(is_reason).unwrap_or("no explanation").into()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Needs root on the machine.
    #[test]
    fn in_kernel_an_array_is_taken_over_whether_its_memory_is_shared_or_not() {
        let shape = |kind| MapShape { kind, key_bytes: 4, value_bytes: 16, entries: 3 };
        let (last, beyond) = (2u32.to_ne_bytes(), 3u32.to_ne_bytes());
        for kind in [MapKind::SharedArray, MapKind::Array] {
            let made = Map::create("taken", shape(kind), None).unwrap();
            let mut info = MapInfo::default();
            read_info(made.as_fd(), &mut info).unwrap();
            let taken = Map::open(info.id, "taken", shape(MapKind::SharedArray)).unwrap();
            assert_eq!(taken.memory.is_some(), kind == MapKind::SharedArray);
            // It always asks the kernel.
            let asking = Map::open(info.id, "taken", shape(MapKind::Array)).unwrap();
            for (writer, reader, value) in [(&taken, &asking, [1u8; 16]), (&asking, &taken, [2; 16])] {
                writer.update(&last, &value).unwrap();
                assert_eq!(reader.look_up(&last).unwrap(), Some(value.to_vec()));
            }
            assert_eq!(taken.look_up(&beyond).unwrap(), None);
            assert_eq!(taken.update(&beyond, &[0; 16]).unwrap_err().raw_os_error(), Some(libc::E2BIG));
        }
    }
}
