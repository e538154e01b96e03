//! Preparation and `execve` of the program for a container or an exec.

use std::collections::HashMap;
use std::ffi::CString;

use nix::sys::stat::{Mode, umask};
use nix::unistd::chdir;
use vswitch_proto::api::{Exec, Exit};
use vswitch_proto::command::LabSpec;
use vswitch_proto::text::to_bytes;

use super::privileges::Privileges;
use super::reaper::Reaper;
use super::root::Root;
use crate::protocol::{NOT_EXECUTABLE, NOT_FOUND};
use vswitch_sys::{limits, process};

const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Hint that is shown when a new container's command does not exist, because the user may have passed an image name.
const NO_IMAGE: &str =
    "run does not take an image: its first argument is a program on this host or in --rootfs";

/// Hint that is shown when a path does not exist in a container with the default root file system.
const NO_HOST_FILES: &str =
    "a container sees only the host's system directories, so add others with -v DIR:DIR:ro or --rootfs /";

/// Environment variables in insertion order, without duplicate names.
#[derive(Debug, Default, PartialEq, Eq)]
struct Environment {
    variables: Vec<(String, String)>,
    places: HashMap<String, usize>,
}

impl Environment {
    fn get(&self, name: &str) -> Option<&str> {
        self.places.get(name).map(|place| self.variables[*place].1.as_str())
    }

    fn set(&mut self, name: &str, value: &str) {
        match self.places.get(name) {
            Some(place) => value.clone_into(&mut self.variables[*place].1),
            None => {
                self.places.insert(name.into(), self.variables.len());
                self.variables.push((name.into(), value.into()));
            }
        }
    }
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Program {
    arguments: Vec<String>,
    environment: Environment,
    workdir: String,
    pub(super) tty: bool,
    privileges: Privileges,
    /// Whether HOME was set explicitly. Otherwise it is set to the account's home directory.
    has_home: bool,
    /// The process that runs as PID 1, with the program as its child.
    reaper: Option<Reaper>,
    /// Hint to show if the program does not exist.
    remedy: &'static str,
    root: Root,
}

impl Program {
    /// Returns the container's main program, which defaults to `sh`. Call this in the shim.
    pub(crate) fn of_container(spec: &LabSpec, hostname: &str) -> Program {
        let words: Vec<String> = spec.words().cloned().collect();
        let arguments = if words.is_empty() { vec!["sh".into()] } else { words };
        let mut program = Program {
            arguments,
            environment: Environment::default(),
            workdir: spec.workdir.clone().unwrap_or_else(|| "/".into()),
            tty: spec.tty,
            privileges: Privileges::of(&spec.settings),
            has_home: false,
            reaper: spec.settings.init.then(Reaper::new),
            remedy: NO_IMAGE,
            root: Root::of(spec),
        };

        program.environment.set("PATH", PATH);
        program.environment.set("HOSTNAME", hostname);
        program.environment.set("HOME", "/root");
        if spec.tty {
            program.environment.set("TERM", "xterm");
        }

        program.set_all(&spec.env);
        program
    }

    /// Returns the program for an exec. Its environment and working directory default to the container's.
    pub(crate) fn of_exec(exec: &Exec, spec: &LabSpec, hostname: &str) -> Program {
        let mut program = Program::of_container(spec, hostname);
        program.arguments.clone_from(&exec.command);

        if exec.tty && program.environment.get("TERM").is_none() {
            program.environment.set("TERM", "xterm");
        }
        program.set_all(&exec.env);

        if let Some(workdir) = &exec.workdir {
            program.workdir.clone_from(workdir);
        }
        if let Some(user) = &exec.user {
            program.privileges.user = Some(user.into());
        }

        program.tty = exec.tty;
        program.reaper = None;
        program.remedy = "check the container's PATH";
        program
    }

    fn set_all(&mut self, pairs: &[String]) {
        for (name, value) in pairs.iter().filter_map(|pair| pair.split_once('=')) {
            self.has_home |= name == "HOME";
            self.environment.set(name, value);
        }
    }

    /// Applies the program's user and privileges, then executes the program. Returns only on error.
    pub(super) fn run(mut self, has_user_namespace: bool) -> Exit {
        // Restore `RLIMIT_NOFILE` before the requested ulimits are applied. A failure is harmless, because programs also work
        // with the shim's limit.
        let _ = limits::restore_descriptors();

        match self.privileges.assume(has_user_namespace) {
            Ok(account) if self.privileges.user.is_some() && !self.has_home => {
                self.environment.set("HOME", &account.home);
            }
            Ok(_) => {}
            Err(error) => return failed(NOT_EXECUTABLE, &error),
        }

        if let Some(reaper) = &self.reaper
            && let Err(error) = reaper.fork_program(self.tty)
        {
            return failed(
                NOT_EXECUTABLE,
                &format!("cannot fork the command from the init process: {error}"),
            );
        }

        self.execute()
    }

    fn execute(&self) -> Exit {
        let Some(name) = self.arguments.first() else {
            return failed(NOT_FOUND, "no command given: specify a program to run");
        };

        let environment = self.environment.variables.iter().map(|(name, value)| format!("{name}={value}"));
        let (Some(arguments), Some(environment)) =
            (c_strings(self.arguments.iter().cloned()), c_strings(environment))
        else {
            return failed(NOT_EXECUTABLE, "the command or its environment contains a NUL byte");
        };

        if let Err(error) = chdir(to_bytes(&self.workdir).as_slice()) {
            let line = format!("cannot enter the working directory {}: {error}", self.workdir);
            let line = if error == nix::Error::ENOENT { self.with_files_hint(line) } else { line };
            return failed(NOT_EXECUTABLE, &line);
        }
        umask(Mode::from_bits_truncate(0o022));
        process::reset_signals();

        let path = to_bytes(self.environment.get("PATH").unwrap_or(PATH));
        match process::exec(&to_bytes(name), &arguments, &environment, &path) {
            nix::Error::ENOENT | nix::Error::ENOTDIR => {
                let line = format!("{name}: no such program in the container; {}", self.remedy);
                failed(NOT_FOUND, &self.with_files_hint(line))
            }
            nix::Error::EACCES => {
                failed(NOT_EXECUTABLE, &format!("{name}: not executable: permission denied"))
            }
            nix::Error::ENOEXEC => failed(
                NOT_EXECUTABLE,
                &format!("{name}: not executable: neither a binary nor a script that starts with #!"),
            ),
            error => failed(NOT_EXECUTABLE, &format!("{name}: not executable: {error}")),
        }
    }

    /// Extends the message about a missing path, which may exist on the host.
    fn with_files_hint(&self, line: String) -> String {
        if self.root == Root::System { format!("{line}; {NO_HOST_FILES}") } else { line }
    }
}

fn failed(exit_code: i32, error: &str) -> Exit {
    Exit { exit_code, error: error.into() }
}

fn c_strings(texts: impl Iterator<Item = String>) -> Option<Vec<CString>> {
    texts.map(|text| CString::new(to_bytes(&text)).ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn given_variables_replace_the_default_ones_and_exec_adds_to_them() {
        let spec =
            LabSpec { env: vec!["PATH=/bin".into(), "A=b=c".into(), "odd".into()], ..LabSpec::default() };
        let program = Program::of_container(&spec, "box");
        assert_eq!(program.arguments, ["sh"]);
        let names: Vec<&str> = program.environment.variables.iter().map(|(name, _)| name.as_str()).collect();
        assert_eq!(names, ["PATH", "HOSTNAME", "HOME", "A"]);
        assert_eq!(
            (program.environment.get("PATH"), program.environment.get("A")),
            (Some("/bin"), Some("b=c"))
        );

        let exec = Exec { command: vec!["ls".into()], env: vec!["A=".into()], tty: true, ..Exec::default() };
        let program = Program::of_exec(&exec, &spec, "box");
        assert_eq!(program.arguments, ["ls"]);
        assert_eq!(
            (["A", "TERM", "HOSTNAME"].map(|name| program.environment.get(name))),
            [Some(""), Some("xterm"), Some("box")]
        );
        assert!(program.tty);
    }
}
