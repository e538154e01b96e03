//! eBPF programs and maps (bpf(2), include/uapi/linux/bpf.h).
//!
//! Instructions refer to a map by its index in a list ([`load_map`]). [`Program::load`] replaces each index with the map's file
//! descriptor.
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

/// Command numbers of bpf(2) (`enum bpf_cmd`).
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

/// Type of an eBPF program, which determines where it can be attached (`enum bpf_prog_type`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u32)]
pub enum ProgramKind {
    /// Socket filter, which decides which packets a socket receives.
    SocketFilter = 1,
    /// Traffic control (tc) classifier, which processes the frames of an interface.
    Classifier = 3,
    /// XDP program, which processes received frames before the network stack does.
    Xdp = 6,
}

/// BPF_PSEUDO_MAP_FD: the source register value that marks an instruction as loading a map.
const MAP_DESCRIPTOR: u8 = 1;
/// BPF_LD | BPF_DW | BPF_IMM: the opcode that loads a 64-bit immediate and occupies two instructions.
const LOAD_64: u8 = 0x18;

const NAME_BYTES: usize = 16;
const LOG_BYTES: usize = 1 << 18;
/// Maximum number of map IDs to retrieve when querying which maps a program uses.
const LISTED_MAX: usize = 64;

/// An eBPF instruction (`struct bpf_insn`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[repr(C)]
pub struct Instruction {
    pub code: u8,
    /// Destination register in the low four bits, and source register in the high four bits.
    pub registers: u8,
    pub offset: i16,
    pub immediate: i32,
}

/// Returns the two instructions that load a map into `register`. `position` is the map's index in the list that is passed to
/// [`Program::load`].
pub const fn load_map(register: u8, position: i32) -> [Instruction; 2] {
    let registers = register | MAP_DESCRIPTOR << 4;
    [
        Instruction { code: LOAD_64, registers, offset: 0, immediate: position },
        Instruction { code: 0, registers: 0, offset: 0, immediate: 0 },
    ]
}

/// Bit offset of the map flags within a `MapKind` value.
const FLAGS_AT: u32 = 16;
/// Flag for a map that allocates memory for entries on demand (BPF_F_NO_PREALLOC).
const SPARSE: u32 = 1 << FLAGS_AT;
/// Flag for a map that can be memory-mapped (BPF_F_MMAPABLE).
const SHARED: u32 = 1 << (FLAGS_AT + 10);

/// Type of an eBPF map (`enum bpf_map_type`), combined with its flags.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u32)]
pub enum MapKind {
    Hash = 1,
    /// Hash table that allocates memory only for existing entries.
    SparseHash = 1 | SPARSE,
    Array = 2,
    /// Memory-mapped array, which this process reads and writes without system calls. The value size must be a multiple of 8
    /// bytes.
    SharedArray = 2 | SHARED,
    /// Array of programs for tail calls. Each value is a program's file descriptor. The kernel clears the array when its last
    /// file descriptor is closed.
    ProgramArray = 3,
    PerCpuArray = 6,
    ArrayOfMaps = 12,
    /// Ring buffer for sending records to userspace; see [`RecordQueue`]. `entries` is its size in bytes.
    Ring = 27,
}

impl MapKind {
    /// Returns the kernel's map type and map flags.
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

/// An eBPF map. The kernel keeps it alive as long as a file descriptor or a program refers to it.
#[derive(Debug)]
pub struct Map {
    fd: OwnedFd,
    shape: MapShape,
    /// Size of a value in lookups and updates. For a per-CPU map, this covers the values of all CPUs.
    transfer_bytes: usize,
    /// Memory mapping of a [`MapKind::SharedArray`], or `None` if the map was created without BPF_F_MMAPABLE.
    memory: Option<Mapping>,
}

/// A loaded eBPF program. The kernel keeps it alive as long as a file descriptor refers to it or it is attached to an interface.
#[derive(Debug)]
pub struct Program {
    fd: OwnedFd,
}

#[derive(Debug, thiserror::Error)]
#[error("the kernel rejected the eBPF program {name}: {source} ({reason})")]
pub struct LoadError {
    pub name: &'static str,
    pub source: io::Error,
    pub reason: String,
}

/// Calls bpf(2).
///
/// # Safety
/// `attributes` must be the structure that `command` expects. Its pointers must be valid for all reads and writes that the
/// command performs.
unsafe fn bpf<A>(command: i64, attributes: &mut A) -> io::Result<i32> {
    // SAFETY: the kernel accesses at most the given size of the structure. The caller guarantees the rest.
    let result = unsafe { libc::syscall(libc::SYS_bpf, command, &raw mut *attributes, size_of::<A>()) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result as i32) }
}

/// Calls bpf(2) with a command that returns a new file descriptor.
///
/// # Safety
/// The requirements of [`bpf`] apply, and the command must return a new file descriptor.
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
    /// Duplicates the program's file descriptor.
    pub fn try_clone(&self) -> io::Result<Program> {
        Ok(Program { fd: self.fd.try_clone()? })
    }
}

impl Map {
    /// Creates a map. For a [`MapKind::ArrayOfMaps`], `inner` is the template for its inner maps.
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
        // SAFETY: the command expects a `CreateMap`, which contains no pointers, and returns a new descriptor.
        let fd = unsafe { bpf_open(command::MAP_CREATE, &mut attributes) }?;
        Map::with_shape(fd, shape)
    }

    /// Opens an existing map by its ID.
    ///
    /// # Errors
    /// Returns `NotFound` if the map does not exist, and `InvalidData` if it has a different name or shape.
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

    /// Looks up a value, and returns `None` if the key does not exist. For a per-CPU map, the result contains the values of all
    /// CPUs, each padded to a multiple of 8 bytes.
    pub fn look_up(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        let mut value = vec![0; self.transfer_bytes];
        match self.read(key, &mut value) {
            Ok(()) => Ok(Some(value)),
            Err(error) if error.raw_os_error() == Some(libc::ENOENT) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Looks up a value like [`Map::look_up`], but writes it to `value`, which must have exactly the right size.
    ///
    /// # Errors
    /// Returns ENOENT if the key does not exist.
    pub fn read(&self, key: &[u8], value: &mut [u8]) -> io::Result<()> {
        if value.len() != self.transfer_bytes {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        if self.shared(key).and_then(|(memory, offset)| memory.read(offset, value)).is_some() {
            return Ok(());
        }
        let mut attributes = self.element(key, value.as_mut_ptr() as u64)?;
        // SAFETY: the command expects an `Element`. The key has the map's key size, and the value has the size that the kernel
        // writes for this map type. Both outlive the call.
        unsafe { bpf(command::MAP_LOOKUP_ELEM, &mut attributes) }.map(drop)
    }

    /// Inserts or replaces a value. For a per-CPU map, `value` contains the values of all CPUs, in the layout of
    /// [`Map::look_up`].
    ///
    /// # Errors
    /// Returns E2BIG if the map is full.
    pub fn update(&self, key: &[u8], value: &[u8]) -> io::Result<()> {
        self.write(key, value, 0)
    }

    /// Writes the byte range `part` of `value` to the entry for `key`. The range must consist of whole 8-byte words. In a
    /// memory-mapped array, the rest of the entry is left untouched, so eBPF programs may modify it concurrently. In other maps,
    /// the entire entry is replaced with `value`.
    ///
    /// # Errors
    /// Returns the same errors as [`Map::update`].
    pub fn update_part(&self, key: &[u8], value: &[u8], part: std::ops::Range<usize>) -> io::Result<()> {
        let shared = self.shared(key).filter(|_| value.len() == self.transfer_bytes);
        let written = shared.and_then(|(memory, start)| memory.write(start + part.start, value.get(part)?));
        written.map_or_else(|| self.update(key, value), Ok)
    }

    /// Inserts a value like [`Map::update`], but only if the key does not exist yet.
    ///
    /// # Errors
    /// Returns EEXIST if the key already exists.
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
        // SAFETY: same as in `read`, except that the kernel only reads the value.
        unsafe { bpf(command::MAP_UPDATE_ELEM, &mut attributes) }.map(drop)
    }

    /// Stores `inner` in a [`MapKind::ArrayOfMaps`], and waits until no program uses the previous inner map. The kernel returns
    /// from this call only after an RCU grace period, so all program runs that started earlier have finished.
    pub fn hold(&self, key: &[u8], inner: &Map) -> io::Result<()> {
        if self.shape.kind != MapKind::ArrayOfMaps {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        let inner = number(inner);
        let mut attributes = self.element(key, &raw const inner as u64)?;
        // SAFETY: same as in `read`. The value is a file descriptor.
        unsafe { bpf(command::MAP_UPDATE_ELEM, &mut attributes) }.map(drop)
    }

    pub fn delete(&self, key: &[u8]) -> io::Result<bool> {
        let mut attributes = self.element(key, 0)?;
        // SAFETY: same as in `read`. The command reads only the key.
        match unsafe { bpf(command::MAP_DELETE_ELEM, &mut attributes) } {
            Ok(_) => Ok(true),
            Err(error) if error.raw_os_error() == Some(libc::ENOENT) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Lists the keys of the map. The map must not be modified concurrently.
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
            // SAFETY: the command expects an `Element`. Both keys have the map's key size and outlive the call. The previous key
            // may be null.
            match unsafe { bpf(command::MAP_GET_NEXT_KEY, &mut attributes) } {
                Ok(_) => keys.push(next),
                Err(error) if error.raw_os_error() == Some(libc::ENOENT) => break,
                Err(error) => return Err(error),
            }
        }
        Ok(keys)
    }

    /// Returns the memory mapping of a [`MapKind::SharedArray`] and the offset of the value for `key`.
    fn shared(&self, key: &[u8]) -> Option<(&Mapping, usize)> {
        let memory = self.memory.as_ref()?;
        let index = u32::from_ne_bytes(key.try_into().ok()?) as usize;
        Some((memory, index * self.transfer_bytes))
    }

    /// Builds the attributes for a command on a single element, and validates the key size.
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

/// Returns the number of possible CPUs, which is the number of values in a per-CPU entry.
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
    /// Loads a tc classifier program. `license` must be a license string that the kernel recognizes (include/linux/license.h).
    pub fn load(
        name: &'static str,
        license: &CStr,
        instructions: &[Instruction],
        maps: &[&Map],
    ) -> Result<Program, LoadError> {
        Program::load_as(ProgramKind::Classifier, name, license, instructions, maps)
    }

    /// Loads a program like [`Program::load`], but with the given program type.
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
            // SAFETY: the command expects a `LoadProgram` and returns a new descriptor. The instructions, license and log outlive
            // the call. The license is NUL-terminated, and the other two lengths are passed explicitly.
            unsafe { bpf_open(command::PROG_LOAD, &mut attributes) }
        };
        // The verifier log slows down loading, so request it only to explain a failure.
        load(&mut []).map(|fd| Program { fd }).map_err(|source| {
            let mut log = vec![0; LOG_BYTES];
            let _ = load(&mut log);
            LoadError { name, source, reason: reason(&log) }
        })
    }

    pub fn open(id: u32) -> io::Result<Program> {
        open_id(command::PROG_GET_FD_BY_ID, id).map(|fd| Program { fd })
    }

    /// Returns the program ID that the kernel assigned.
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
    // SAFETY: these commands expect a `ById`, which contains no pointers, and return a new descriptor.
    unsafe { bpf_open(command, &mut attributes) }
}

/// Marker trait for the structures that BPF_OBJ_GET_INFO_BY_FD fills in.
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
    // SAFETY: the command expects a `GetInfo`. The kernel writes at most `length` bytes, which is the size of the integer-only
    // info structure. It also writes map IDs to the buffer that `ProgramInfo::maps` points to.
    unsafe { bpf(command::OBJ_GET_INFO_BY_FD, &mut attributes) }.map(drop)
}

/// Extracts the error from a verifier log. The error is the last line that is not a statistic.
fn reason(log: &[u8]) -> String {
    let text = CStr::from_bytes_until_nul(log).unwrap_or_default().to_string_lossy();
    let is_reason = |line: &&str| !line.starts_with("processed ") && !line.starts_with("verification time");
    text.lines().rfind(is_reason).unwrap_or("no explanation").into()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// This test needs root privileges on the host.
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
            // This handle is not memory-mapped, so it always uses system calls.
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
