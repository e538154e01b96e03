//! Name resolution through two C libraries: glibc, which most hosts use, and musl, which many containers use.

use std::collections::BTreeMap;

use vswitch_needs::Need;

use crate::process::Output;
use crate::{Host, Lab};

/// C source of a program that resolves the names given as arguments.
const SOURCE: &str = include_str!("resolve.c");

/// Directory that contains the compiled programs, both on the machine and in its containers.
const PROGRAMS: &str = "/tmp/c-libraries";

/// A C library.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CLibrary {
    Glibc,
    Musl,
}

/// Lookup result for each name: the addresses in the order returned, `none` or `failure`.
pub type Resolved = BTreeMap<String, String>;

impl CLibrary {
    fn program(self) -> String {
        format!("{PROGRAMS}/{self:?}")
    }

    /// Resolves names on the machine itself, outside any container.
    pub fn on_host(self, host: &Host, names: &[&str]) -> Resolved {
        read(&host.run(&[&[&*self.program()], names].concat()))
    }

    /// Resolves names in a container that was started with [`VOLUME`].
    pub fn in_container(self, lab: &Lab, container: &str, names: &[&str]) -> Resolved {
        read(&lab.exec(container, &[&[&*self.program()], names].concat()))
    }
}

/// Flag for `run` that mounts the compiled programs into a container.
pub const VOLUME: &str = "--volume=/tmp/c-libraries:/tmp/c-libraries:ro";

/// Compiles the programs on a machine.
pub fn install(host: &Host) {
    Need::Installed("musl-gcc").require();
    host.sh(&format!("mkdir -p {PROGRAMS}"));
    // Containers use the host's glibc, so only the musl program is linked statically.
    for (library, compiler) in [(CLibrary::Glibc, &["cc"][..]), (CLibrary::Musl, &["musl-gcc", "-static"])] {
        let program = library.program();
        let command = [compiler, &["-x", "c", "-o", &program, "-"]].concat();
        let compiled = host.run_with_input(&command, SOURCE.as_bytes());
        assert_eq!(compiled.code, 0, "`packaging/setup test` installs {}: {compiled:?}", compiler[0]);
    }
}

fn read(output: &Output) -> Resolved {
    assert_eq!(output.code, 0, "{output:?}");
    let lines = output.stdout.lines().map(|line| line.split_once(' ').unwrap_or((line, "")));
    lines.map(|(name, found)| (name.into(), found.into())).collect()
}
