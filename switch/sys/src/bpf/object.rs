//! Loads programs from an eBPF object file. The crate `aya-obj` parses the file and relocates the instructions.
//!
//! The caller supplies the maps, so a program can use maps that an earlier process created.

use std::collections::{HashMap, HashSet};
use std::io;
use std::os::fd::{AsFd, AsRawFd};

use aya_obj::ProgramSection;
use aya_obj::generated::{BPF_F_RDONLY_PROG, bpf_cmd};

use super::{Instruction, LoadError, Map, MapShape, Program, ProgramKind, bpf, no_attributes, number};

/// Name of the section with the object's constants, which is loaded as a map.
const CONSTANTS: &str = ".rodata";

/// A parsed eBPF object file. All function calls in its programs must be inlined.
#[derive(Debug)]
pub struct Object(aya_obj::Object);

impl Object {
    /// Parses an ELF file that clang has compiled for this machine's byte order.
    pub fn parse(file: &[u8]) -> io::Result<Object> {
        aya_obj::Object::parse(file).map(Object).map_err(io::Error::other)
    }

    /// Returns the type and dimensions of a map that the object declares.
    pub fn shape(&self, name: &str) -> io::Result<MapShape> {
        let map = self.0.maps.get(name).ok_or_else(|| io::Error::other(format!("no map named {name}")))?;
        Ok(MapShape {
            kind: map.map_type(),
            flags: map.map_flags(),
            key_bytes: map.key_size(),
            value_bytes: map.value_size(),
            entries: map.max_entries(),
        })
    }

    /// Returns the object's type information in the BPF Type Format (BTF).
    #[cfg(feature = "testing")]
    pub fn types(&self) -> Vec<u8> {
        self.0.btf.as_ref().map(aya_obj::btf::Btf::to_bytes).unwrap_or_default()
    }

    /// Loads the program `function` into the kernel, where it is listed as `name`. `maps` must include the maps that the program
    /// uses, by their names in the object. `constants` replaces the contents of the object's `.rodata` section.
    pub fn load(
        &self,
        function: &str,
        name: &'static str,
        maps: &[(&str, &Map)],
        constants: &[u8],
    ) -> Result<Program, LoadError> {
        let failed = |source| LoadError { name, source, reason: format!("while preparing {function}") };
        let program = self.0.programs.get(function).ok_or_else(|| failed(io::ErrorKind::NotFound.into()))?;
        let constants = self.freeze(constants).map_err(failed)?;
        let maps: HashMap<_, _> = maps.iter().copied().chain([(CONSTANTS, &constants)]).collect();
        let descriptor = |name: &str| maps.get(name).map_or(-1, |map| map.as_fd().as_raw_fd());

        let mut object = self.0.clone();
        object.functions.retain(|key, _| *key == program.function_key());
        let declared = self.0.maps.iter().map(|(name, map)| (name.as_str(), descriptor(name), map));
        object.relocate_maps(declared, &HashSet::new()).map_err(|error| failed(io::Error::other(error)))?;
        let code = object.functions.values().flat_map(|function| &function.instructions).map(|of| {
            let registers = of.dst_reg() | of.src_reg() << 4;
            Instruction { code: of.code, registers, offset: of.off, immediate: of.imm }
        });
        let kind = match program.section {
            ProgramSection::SocketFilter => ProgramKind::SocketFilter,
            ProgramSection::Xdp { .. } => ProgramKind::Xdp,
            _ => ProgramKind::Classifier,
        };
        Program::load(kind, name, &program.license, &code.collect::<Vec<_>>())
    }

    /// Creates a frozen, read-only map. The verifier treats its values as constants and removes the resulting dead code.
    fn freeze(&self, constants: &[u8]) -> io::Result<Map> {
        let map =
            Map::create(CONSTANTS, MapShape { flags: BPF_F_RDONLY_PROG, ..self.shape(CONSTANTS)? }, None)?;
        map.update(&[0; 4], constants)?;
        let mut attributes = no_attributes();
        attributes.__bindgen_anon_2.map_fd = number(&map);
        // SAFETY: the command takes no pointers.
        unsafe { bpf(bpf_cmd::BPF_MAP_FREEZE, &mut attributes) }.map(|_| map)
    }
}
