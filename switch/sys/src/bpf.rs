//! eBPF programs and maps (bpf(2), include/uapi/linux/bpf.h).
#![expect(unsafe_code, reason = "bpf(2) takes a union of structures with pointers")]

use std::ffi::{CStr, c_char};
use std::io;
use std::mem::offset_of;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd};

use aya_obj::generated::bpf_cmd::{self, *};
use aya_obj::generated::bpf_map_type::{BPF_MAP_TYPE_ARRAY_OF_MAPS, BPF_MAP_TYPE_PERCPU_ARRAY};
use aya_obj::generated::{BPF_F_MMAPABLE, BPF_NOEXIST, bpf_attr, bpf_map_info, bpf_prog_info};

mod mapping;
mod object;
mod record_queue;
#[cfg(feature = "testing")]
mod run;

use mapping::Mapping;
pub use object::Object;
pub use record_queue::RecordQueue;
#[cfg(feature = "testing")]
pub use run::{TestInput, TestOutput};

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

/// Length of the part of `bpf_attr` that this module uses. The kernel requires all bytes that it does not know to be zero, which
/// Rust does not guarantee for the padding at the end of a structure.
const ATTRIBUTE_BYTES: usize = 72;
/// `BPF_XDP` in `enum bpf_attach_type`.
const AT_XDP: u32 = 37;
/// `XDP_FLAGS_DRV_MODE`, with which the kernel does not fall back to generic XDP.
const IN_DRIVER: u32 = 1 << 2;
const NAME_BYTES: usize = 16;
const LOG_BYTES: usize = 1 << 22;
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

/// Type and dimensions of an eBPF map.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MapShape {
    /// A value of `enum bpf_map_type`.
    pub kind: u32,
    /// `BPF_F_*` flags. This process accesses an array with BPF_F_MMAPABLE without system calls, if its value size is a multiple
    /// of 8 bytes.
    pub flags: u32,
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
    /// Memory mapping of an array, or `None` if the map was created without BPF_F_MMAPABLE.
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

fn no_attributes() -> bpf_attr {
    // SAFETY: the union consists of integers.
    unsafe { std::mem::zeroed() }
}

/// Calls bpf(2).
///
/// # Safety
/// The pointers in `attributes` must be valid for all reads and writes that the command performs.
unsafe fn bpf(command: bpf_cmd, attributes: &mut bpf_attr) -> io::Result<i32> {
    // SAFETY: the kernel accesses at most the given size of the union. The caller guarantees the rest.
    let result =
        unsafe { libc::syscall(libc::SYS_bpf, command as u32, &raw mut *attributes, ATTRIBUTE_BYTES) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result as i32) }
}

/// Calls bpf(2) with a command that returns a new file descriptor.
///
/// # Safety
/// The requirements of [`bpf`] apply, and the command must return a new file descriptor.
unsafe fn bpf_open(command: bpf_cmd, attributes: &mut bpf_attr) -> io::Result<OwnedFd> {
    // SAFETY: the kernel just opened this descriptor for the caller, and nothing else owns it.
    unsafe { bpf(command, attributes).map(|fd| OwnedFd::from_raw_fd(fd)) }
}

fn number(fd: impl AsFd) -> u32 {
    fd.as_fd().as_raw_fd() as u32
}

fn name_bytes(name: &str) -> [c_char; NAME_BYTES] {
    let mut bytes = [0; NAME_BYTES];
    bytes.iter_mut().zip(name.bytes().take(NAME_BYTES - 1)).for_each(|(to, byte)| *to = byte as c_char);
    bytes
}

/// Converts the error ENOENT to `false`.
fn is_found<T>(result: io::Result<T>) -> io::Result<bool> {
    match result {
        Err(error) if error.raw_os_error() == Some(libc::ENOENT) => Ok(false),
        result => result.map(|_| true),
    }
}

impl Map {
    /// Creates a map. For an array of maps, `inner` is the template for its inner maps.
    pub fn create(name: &str, shape: MapShape, inner: Option<&Map>) -> io::Result<Map> {
        let mut attributes = no_attributes();
        attributes.__bindgen_anon_1.map_type = shape.kind;
        attributes.__bindgen_anon_1.map_flags = shape.flags;
        attributes.__bindgen_anon_1.key_size = shape.key_bytes;
        attributes.__bindgen_anon_1.value_size = shape.value_bytes;
        attributes.__bindgen_anon_1.max_entries = shape.entries;
        attributes.__bindgen_anon_1.inner_map_fd = inner.map_or(0, number);
        attributes.__bindgen_anon_1.map_name = name_bytes(name);
        // SAFETY: the command takes no pointers, and returns a new descriptor.
        let fd = unsafe { bpf_open(BPF_MAP_CREATE, &mut attributes) }?;
        Map::with_shape(fd, shape)
    }

    /// Opens an existing map by its ID.
    ///
    /// # Errors
    /// Returns `NotFound` if the map does not exist, and `InvalidData` if it has a different name, type or size.
    pub fn open(id: u32, name: &str, shape: MapShape) -> io::Result<Map> {
        let fd = open_id(BPF_MAP_GET_FD_BY_ID, id)?;
        let info = map_info(&fd)?;
        let found = (info.type_, info.key_size, info.value_size, info.max_entries, info.name);
        if found != (shape.kind, shape.key_bytes, shape.value_bytes, shape.entries, name_bytes(name)) {
            return Err(io::ErrorKind::InvalidData.into());
        }
        Map::with_shape(fd, shape)
    }

    fn with_shape(fd: OwnedFd, shape: MapShape) -> io::Result<Map> {
        let value_bytes = shape.value_bytes as usize;
        let is_per_cpu = shape.kind == BPF_MAP_TYPE_PERCPU_ARRAY as u32;
        let transfer_bytes =
            if is_per_cpu { value_bytes.next_multiple_of(8) * possible_cpus()? } else { value_bytes };
        let memory = (shape.flags & BPF_F_MMAPABLE != 0).then(|| {
            let access = libc::PROT_READ | libc::PROT_WRITE;
            Mapping::new(&fd, 0, value_bytes * shape.entries as usize, access).ok()
        });
        Ok(Map { fd, shape, transfer_bytes, memory: memory.flatten() })
    }

    /// Looks up a value, and returns `None` if the key does not exist. For a per-CPU map, the result contains the values of all
    /// CPUs, each padded to a multiple of 8 bytes.
    pub fn look_up(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        let mut value = vec![0; self.transfer_bytes];
        Ok(is_found(self.read(key, &mut value))?.then_some(value))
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
        // SAFETY: the value has the size that the kernel writes for this map.
        unsafe { self.access(BPF_MAP_LOOKUP_ELEM, Some(key), value.as_mut_ptr() as u64, 0) }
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
        self.write(key, value, BPF_NOEXIST)
    }

    fn write(&self, key: &[u8], value: &[u8], flags: u32) -> io::Result<()> {
        if value.len() != self.transfer_bytes {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        if self.shared(key).and_then(|(memory, offset)| memory.write(offset, value)).is_some() {
            return Ok(());
        }
        // SAFETY: the value has the size that the kernel reads for this map.
        unsafe { self.access(BPF_MAP_UPDATE_ELEM, Some(key), value.as_ptr() as u64, flags) }
    }

    /// Stores `inner` in an array of maps, and waits until no program uses the previous inner map. The kernel returns from this
    /// call only after an RCU grace period, so all program runs that started earlier have finished.
    pub fn hold(&self, key: &[u8], inner: &Map) -> io::Result<()> {
        if self.shape.kind != BPF_MAP_TYPE_ARRAY_OF_MAPS as u32 {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        self.update(key, &number(inner).to_ne_bytes())
    }

    /// Removes a key, and returns whether it existed.
    pub fn delete(&self, key: &[u8]) -> io::Result<bool> {
        // SAFETY: the command takes no value.
        is_found(unsafe { self.access(BPF_MAP_DELETE_ELEM, Some(key), 0, 0) })
    }

    /// Lists the keys of the map. The map must not be modified concurrently.
    pub fn keys(&self) -> io::Result<Vec<Vec<u8>>> {
        let mut keys: Vec<Vec<u8>> = Vec::new();
        while keys.len() < self.shape.entries as usize {
            let mut next = vec![0; self.shape.key_bytes as usize];
            let last = keys.last().map(Vec::as_slice);
            // SAFETY: the command writes a key, and `next` has the map's key size.
            if !is_found(unsafe { self.access(BPF_MAP_GET_NEXT_KEY, last, next.as_mut_ptr() as u64, 0) })? {
                break;
            }
            keys.push(next);
        }
        Ok(keys)
    }

    /// Returns the memory mapping of an array and the offset of the value for `key`.
    fn shared(&self, key: &[u8]) -> Option<(&Mapping, usize)> {
        let memory = self.memory.as_ref()?;
        let index = u32::from_ne_bytes(key.try_into().ok()?) as usize;
        Some((memory, index * self.transfer_bytes))
    }

    /// Runs a command on a single element.
    ///
    /// # Safety
    /// The address `value` must be valid for the reads or writes that the command performs.
    unsafe fn access(&self, command: bpf_cmd, key: Option<&[u8]>, value: u64, flags: u32) -> io::Result<()> {
        if key.is_some_and(|key| key.len() != self.shape.key_bytes as usize) {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        let mut attributes = no_attributes();
        attributes.__bindgen_anon_2.map_fd = number(self);
        attributes.__bindgen_anon_2.key = key.map_or(0, |key| key.as_ptr() as u64);
        attributes.__bindgen_anon_2.__bindgen_anon_1.value = value;
        attributes.__bindgen_anon_2.flags = flags.into();
        // SAFETY: the key is null or has the map's key size. The caller guarantees the rest.
        unsafe { bpf(command, &mut attributes) }.map(drop)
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

impl Program {
    /// Loads a program that uses no maps, or whose instructions already contain their file descriptors. `license` must be a
    /// license string that the kernel recognizes (include/linux/license.h).
    pub fn load(
        kind: ProgramKind,
        name: &'static str,
        license: &CStr,
        instructions: &[Instruction],
    ) -> Result<Program, LoadError> {
        let load = |log: &mut [u8]| {
            let mut attributes = no_attributes();
            attributes.__bindgen_anon_3.prog_type = kind as u32;
            attributes.__bindgen_anon_3.prog_name = name_bytes(name);
            attributes.__bindgen_anon_3.insn_cnt = instructions.len() as u32;
            attributes.__bindgen_anon_3.insns = instructions.as_ptr() as u64;
            attributes.__bindgen_anon_3.license = license.as_ptr() as u64;
            if !log.is_empty() {
                attributes.__bindgen_anon_3.log_level = 1;
                attributes.__bindgen_anon_3.log_size = log.len() as u32;
                attributes.__bindgen_anon_3.log_buf = log.as_mut_ptr() as u64;
            }

            // SAFETY: the command returns a new descriptor. The instructions, license and log outlive the call. The license is
            // NUL-terminated, and the other two lengths are passed explicitly.
            unsafe { bpf_open(BPF_PROG_LOAD, &mut attributes) }
        };

        // The verifier log slows down loading, so request it only to explain a failure.
        load(&mut []).map(|fd| Program { fd }).map_err(|source| {
            let mut log = vec![0; LOG_BYTES];
            let _ = load(&mut log);
            LoadError { name, source, reason: reason(&log) }
        })
    }

    pub fn open(id: u32) -> io::Result<Program> {
        open_id(BPF_PROG_GET_FD_BY_ID, id).map(|fd| Program { fd })
    }

    /// Attaches an [XDP](ProgramKind::Xdp) program to the driver of an interface, until the result is closed.
    pub fn attach_xdp(&self, interface: u32) -> io::Result<OwnedFd> {
        let mut attributes = no_attributes();
        attributes.link_create.__bindgen_anon_1.prog_fd = number(self);
        attributes.link_create.__bindgen_anon_2.target_fd = interface;
        attributes.link_create.attach_type = AT_XDP;
        attributes.link_create.flags = IN_DRIVER;
        // SAFETY: the command takes no pointers, and returns a new descriptor.
        unsafe { bpf_open(bpf_cmd::BPF_LINK_CREATE, &mut attributes) }
    }

    /// Duplicates the program's file descriptor.
    pub fn try_clone(&self) -> io::Result<Program> {
        Ok(Program { fd: self.fd.try_clone()? })
    }

    /// Returns the program ID that the kernel assigned.
    pub fn id(&self) -> io::Result<u32> {
        Ok(self.info(&mut [])?.id)
    }

    /// Returns the IDs of the maps that the program uses.
    pub fn maps(&self) -> io::Result<Vec<u32>> {
        let mut maps = vec![0; LISTED_MAX];
        let count = self.info(&mut maps)?.nr_map_ids;
        maps.truncate(count as usize);
        Ok(maps)
    }

    fn info(&self, maps: &mut [u32]) -> io::Result<bpf_prog_info> {
        // SAFETY: the structure consists of integers. Its only pointer is to `maps`, whose length it also holds.
        unsafe {
            let nr_map_ids = maps.len() as u32;
            let map_ids = maps.as_mut_ptr() as u64;
            let info = bpf_prog_info { nr_map_ids, map_ids, ..std::mem::zeroed() };
            read_info(self, info, offset_of!(bpf_prog_info, name))
        }
    }
}

impl AsFd for Program {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}

fn open_id(command: bpf_cmd, id: u32) -> io::Result<OwnedFd> {
    let mut attributes = no_attributes();
    attributes.__bindgen_anon_6.__bindgen_anon_1.start_id = id;
    // SAFETY: the commands that open an object by its ID take no pointers, and return a new descriptor.
    unsafe { bpf_open(command, &mut attributes) }
}

fn map_info(map: impl AsFd) -> io::Result<bpf_map_info> {
    // SAFETY: the structure consists of integers, and has no pointers.
    unsafe { read_info(map, std::mem::zeroed(), offset_of!(bpf_map_info, ifindex)) }
}

/// Lets the kernel fill in the first `bytes` bytes of the description of a map or program. The rest is left out for the same
/// reason as in [`ATTRIBUTE_BYTES`].
///
/// # Safety
/// `info` must be the structure for this kind of object, and its pointers must be valid for the lengths that it holds.
unsafe fn read_info<I>(fd: impl AsFd, mut info: I, bytes: usize) -> io::Result<I> {
    let mut attributes = no_attributes();
    attributes.info.bpf_fd = number(fd);
    attributes.info.info_len = bytes.min(size_of::<I>()) as u32;
    attributes.info.info = &raw mut info as u64;
    // SAFETY: the kernel writes at most `info_len` bytes. The caller guarantees the rest.
    unsafe { bpf(BPF_OBJ_GET_INFO_BY_FD, &mut attributes) }.map(|_| info)
}

/// Extracts the error from a verifier log. The error is the last line that is not a statistic.
fn reason(log: &[u8]) -> String {
    let text = CStr::from_bytes_until_nul(log).unwrap_or_default().to_string_lossy();
    let is_reason = |line: &&str| !line.starts_with("processed ") && !line.starts_with("verification time");
    text.lines().rfind(is_reason).unwrap_or("no explanation").into()
}

#[cfg(test)]
mod tests {
    vswitch_needs::needs!(FullRun, Root);

    use super::*;

    /// This test needs root privileges on the host.
    #[test]
    fn in_kernel_an_array_is_taken_over_whether_its_memory_is_shared_or_not() {
        let kind = aya_obj::generated::bpf_map_type::BPF_MAP_TYPE_ARRAY as u32;
        let shape = |flags| MapShape { kind, flags, key_bytes: 4, value_bytes: 16, entries: 3 };
        let (last, beyond) = (2u32.to_ne_bytes(), 3u32.to_ne_bytes());
        for flags in [BPF_F_MMAPABLE, 0] {
            let made = Map::create("taken", shape(flags), None).unwrap();
            let id = map_info(&made).unwrap().id;
            let taken = Map::open(id, "taken", shape(BPF_F_MMAPABLE)).unwrap();
            assert_eq!(taken.memory.is_some(), flags == BPF_F_MMAPABLE);
            // This handle is not memory-mapped, so it always uses system calls.
            let asking = Map::open(id, "taken", shape(0)).unwrap();
            for (writer, reader, value) in [(&taken, &asking, [1u8; 16]), (&asking, &taken, [2; 16])] {
                writer.update(&last, &value).unwrap();
                assert_eq!(reader.look_up(&last).unwrap(), Some(value.to_vec()));
            }
            assert_eq!(taken.look_up(&beyond).unwrap(), None);
            assert_eq!(taken.update(&beyond, &[0; 16]).unwrap_err().raw_os_error(), Some(libc::E2BIG));
        }
    }
}
