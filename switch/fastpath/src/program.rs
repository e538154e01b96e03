//! Loads the eBPF programs. Their C source is in the crate's `bpf` directory, beginning with `fastpath.c`.

use std::io;
use std::sync::LazyLock;

use vswitch_sys::bpf::{LoadError, Map, Object, Program};
use zerocopy::IntoBytes;

use crate::layout::Settings;

/// Returns the compiled programs.
pub(crate) fn object() -> io::Result<&'static Object> {
    static OBJECT: LazyLock<io::Result<Object>> =
        LazyLock::new(|| Object::parse(include_bytes!("../bpf/fastpath.o")));
    if cfg!(target_endian = "big") {
        return Err(io::Error::other("the eBPF programs are compiled only for little-endian machines"));
    }
    OBJECT.as_ref().map_err(io::Error::other)
}

/// Loads the program that the C function `function` defines. Tools such as `tc` and `bpftool` list it as `name`.
pub(crate) fn load(
    function: &str,
    name: &'static str,
    maps: &[(&str, &Map)],
    settings: &Settings,
) -> Result<Program, LoadError> {
    let object = object().map_err(|source| LoadError {
        name,
        source,
        reason: format!("while preparing {function}"),
    })?;
    object.load(function, name, maps, settings.as_bytes())
}
