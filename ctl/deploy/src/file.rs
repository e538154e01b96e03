//! Finds and reads the topology file.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{ErrorKind, Read};
use std::path::{Path, PathBuf};

use vswitch_cli::failure::{FAILED, Failure, NOT_FOUND, warn};
use vswitch_lab::limits::{FILE_BYTES_MAX, SETTINGS_BYTES_MAX};
use vswitch_lab::node::Bind;
use vswitch_lab::template::{self, Variables, is_template};
use vswitch_lab::{Environment, Kind, Lab, Node, Problem, env_file, labels, read};
use vswitch_proto::id::Name;
use vswitch_proto::spelling::nearest;
use vswitch_proto::text::decode;

use crate::artifacts::is_generated;

/// File name suffixes of topology files.
const ENDINGS: [&str; 2] = [".clab.yml", ".clab.yaml"];

pub struct LabFile {
    /// Absolute path of the topology file.
    path: PathBuf,
    /// Files with the variables of a template. If there are none, they are looked for beside the topology file.
    vars: Vec<PathBuf>,
    /// A name for the lab that takes the place of the one in the file.
    name: Option<Name>,
}

impl LabFile {
    /// Finds the topology file. If the path is a directory, or is not given, that directory must contain exactly one topology
    /// file.
    pub fn find(given: Option<&PathBuf>, vars: &[PathBuf]) -> Result<LabFile, Failure> {
        let given = given.map_or(Path::new("."), PathBuf::as_path);
        let path = if given.is_dir() { only_one_in(given)? } else { given.into() };
        let path = std::path::absolute(&path).map_err(|error| unreadable(&path, &error))?;
        // A lab is identified by the path of its file, so resolve symbolic links in the directory part.
        let directory = path.parent().and_then(|directory| directory.canonicalize().ok());
        let known = directory.zip(path.file_name()).map(|(directory, name)| directory.join(name));
        let path = known.unwrap_or(path);
        path.metadata().map_err(|error| unreadable(&path, &error))?;
        Ok(LabFile { path, vars: vars.into(), name: None })
    }

    #[must_use]
    pub fn with_name(self, name: Option<Name>) -> LabFile {
        LabFile { name, ..self }
    }

    /// Reads the lab, and returns it with warnings about ignored settings. `here` is this host's name in the cluster.
    pub fn read(&self, here: &str) -> Result<(Lab, Vec<Problem>), Failure> {
        let text = read_text(&self.path)?;

        let variable = |name: &str| std::env::var(name).ok();
        let directory = self.directory();
        let home = std::env::var("HOME").unwrap_or_default();
        let environment = Environment {
            variable: &variable,
            directory: &directory,
            home: &home,
            host: here,
            name: self.name.as_ref(),
        };

        let lab = if is_template(&text) {
            template::read(&text, &self.variables()?, &environment)
        } else {
            read(&text, &environment)
        };
        lab.map_err(|problem| invalid(&self.path, problem))
    }

    /// Reads the variables of a template. For `NAME.EXTENSION`, they default to all YAML and JSON files named `NAME_vars.*`.
    fn variables(&self) -> Result<Variables, Failure> {
        let mut paths = self.vars.clone();
        if paths.is_empty() {
            let prefix = format!("{}_vars.", self.path.file_stem().unwrap_or_default().to_string_lossy());
            let entries = fs::read_dir(self.directory()).into_iter().flatten().flatten();
            let named = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with(&prefix));
            paths.extend(named.map(|entry| entry.path()));
            paths.retain(|path| {
                path.extension().is_some_and(|end| end == "yml" || end == "yaml" || end == "json")
            });
            paths.sort();
        }

        let mut variables = Variables::default();
        for path in paths {
            variables.add(&read_text(&path)?).map_err(|problem| invalid(&path, problem))?;
        }
        Ok(variables)
    }

    /// Prints the warnings about this file. A misspelled key is an error instead, and with `strict`, so is any warning.
    pub fn report(&self, warnings: &[Problem], strict: bool) -> Result<(), Failure> {
        if let Some(first) = warnings.iter().find(|warning| warning.is_misspelling) {
            return Err(Failure::usage(format_args!("{}: {first}; correct or remove it", self.shown())));
        }
        if let Some(first) = warnings.first().filter(|_| strict) {
            return Err(Failure::usage(format_args!("{}: {first}", self.shown())));
        }
        warnings.iter().for_each(|warning| warn(format_args!("{}: {warning}", self.shown())));
        Ok(())
    }

    /// Reads the lab, prints its warnings and checks the paths that its local nodes need.
    pub fn check(&self, strict: bool) -> Result<Lab, Failure> {
        let (mut lab, warnings) = self.read("")?;
        self.report(&warnings, strict)?;
        lab.netem_pitfalls().iter().for_each(|pitfall| warn(format_args!("{}: {pitfall}", self.shown())));
        read_env_files(&mut lab)
            .and_then(|()| read_startup_configs(&mut lab))
            .and_then(|()| crate::ImpairmentFiles::of_lab(&mut lab, &self.directory()).map(drop))
            .and_then(|()| check(&lab.part(None), |_| false))
            .map_err(|failure| crate::about(&self.shown(), &failure))?;
        Ok(lab)
    }

    pub fn directory(&self) -> String {
        self.path.parent().unwrap_or(Path::new("/")).display().to_string()
    }

    pub fn shown(&self) -> String {
        self.path.display().to_string()
    }
}

pub fn read_text(path: &Path) -> Result<String, Failure> {
    let mut bytes = Vec::new();
    let read = File::open(path).and_then(|file| file.take(FILE_BYTES_MAX as u64 + 1).read_to_end(&mut bytes));
    read.map_err(|error| unreadable(path, &error))?;
    if bytes.len() > FILE_BYTES_MAX {
        return Err(invalid(path, format_args!("the file has more than {FILE_BYTES_MAX} bytes")));
    }
    decode(&bytes).map_err(|error| invalid(path, error))
}

fn invalid(path: &Path, problem: impl std::fmt::Display) -> Failure {
    Failure::usage(format_args!("{}: {problem}", path.display()))
}

fn unreadable(path: &Path, error: &std::io::Error) -> Failure {
    let code = if error.kind() == ErrorKind::NotFound { NOT_FOUND } else { FAILED };
    Failure::new(code, format_args!("{}: {error}", path.display()))
}

fn only_one_in(directory: &Path) -> Result<PathBuf, Failure> {
    let failed = |error| unreadable(directory, &error);
    let mut found = Vec::new();
    for entry in fs::read_dir(directory).map_err(failed)? {
        let name = entry.map_err(failed)?.file_name();
        if ENDINGS.iter().any(|ending| name.to_string_lossy().ends_with(ending)) {
            found.push(name);
        }
    }
    found.sort();

    match &found[..] {
        [name] => Ok(directory.join(name)),
        [] => {
            let message =
                format!("there is no *.clab.yml in {}; specify the topology file", directory.display());
            Err(Failure::new(NOT_FOUND, message))
        }
        several => {
            let names: Vec<_> = several.iter().map(|name| name.to_string_lossy()).collect();
            Err(Failure::usage(format_args!(
                "there are several topology files; specify one of: {}",
                names.join(", ")
            )))
        }
    }
}

/// Reads the variables in the nodes' `env-files`. A later file overrides an earlier one.
pub fn read_env_files(lab: &mut Lab) -> Result<(), Failure> {
    let mut bytes = 0;
    let mut reported = BTreeSet::new();
    for Node { name, extras, .. } in lab.nodes.values_mut() {
        for path in &extras.env_paths {
            check_path(name, path)?;
            let text = read_text(path.as_ref())?;
            let file = env_file::parse(&text).map_err(|problem| invalid(path.as_ref(), problem))?;
            if reported.insert(path.clone()) {
                file.warnings.iter().for_each(|warning| warn(format_args!("{path}: {warning}")));
            }

            bytes += text.len().max(file.value_bytes);
            if bytes > SETTINGS_BYTES_MAX {
                return Err(Failure::usage(format_args!(
                    "the env-files of all nodes have more than {SETTINGS_BYTES_MAX} bytes"
                )));
            }

            extras.env_files.extend(file.variables);
        }
    }
    Ok(())
}

/// Reads the files that the virtual machines name in `startup-config`.
pub fn read_startup_configs(lab: &mut Lab) -> Result<(), Failure> {
    let mut bytes = 0;
    for Node { name, extras, .. } in lab.nodes.values_mut() {
        let Some(vm) = &mut extras.vm else { continue };
        let Some((_, Some(path))) = &vm.startup_config else { continue };
        check_path(name, path)?;
        bytes += vm.user_data.insert(crate::vm::read_user_data(path.as_ref())?).len();
        if bytes > SETTINGS_BYTES_MAX {
            return Err(Failure::usage(format_args!(
                "the startup-config files of all nodes have more than {SETTINGS_BYTES_MAX} bytes"
            )));
        }
    }
    Ok(())
}

/// Checks that all host paths that the nodes refer to exist, and that their variables can be passed. This runs before anything is changed.
pub fn check(lab: &Lab, has_disk: impl Fn(&str) -> bool) -> Result<(), Failure> {
    for node in lab.nodes.values() {
        crate::engine_env::check(node)?;

        // Warn, because containerlab would connect the nodes to the host's existing bridge.
        let is_bridge = node.kind == Kind::Bridge || node.labels.contains_key(labels::BRIDGE);
        if is_bridge && Path::new("/sys/class/net").join(&node.name).join("bridge").exists() {
            warn(format_args!(
                "the lab creates its own bridge {}; it is not connected to the host's bridge of the same name",
                node.name
            ));
        }

        let binds = node
            .binds
            .iter()
            .filter(|bind| !is_generated(lab, node, &bind.source))
            .map(|bind| lab.source(&bind.source));
        let disk = node.extras.vm.as_ref().filter(|_| !has_disk(&node.name)).map(|vm| vm.disk.clone());
        binds.chain(node.rootfs.clone()).chain(disk).try_for_each(|path| check_path(&node.name, &path))?;
        if node.kind.is_own() && node.image.is_none() && (node.rootfs.is_none() || node.has_host_root()) {
            node.binds.iter().try_for_each(|bind| check_mount_point(lab, node, bind))?;
        }
    }
    Ok(())
}

/// Checks that a node that sees the host's files has the mount point of a bind mount, or that vswitchd can create it.
fn check_mount_point(lab: &Lab, node: &Node, bind: &Bind) -> Result<(), Failure> {
    let target = Path::new(&bind.target);
    let is_outer = |outer: &&Bind| target != Path::new(&outer.target) && target.starts_with(&outer.target);
    let outer = node.binds.iter().filter(is_outer).max_by_key(|outer| outer.target.len());
    let path = outer.map_or_else(
        || target.into(),
        |outer| {
            Path::new(&lab.source(&outer.source)).join(target.strip_prefix(&outer.target).unwrap_or(target))
        },
    );

    let existing = path.ancestors().find_map(|path| path.canonicalize().ok()).unwrap_or_default();
    let is_below = |top: &&str| target.starts_with(top) || existing.starts_with(top);
    let is_in = |directories: &[&str]| outer.is_none() && directories.iter().any(is_below);
    let is_missing = path.try_exists().is_ok_and(|exists| !exists);
    let is_file = Path::new(&lab.source(&bind.source)).metadata().is_ok_and(|source| !source.is_dir());

    let reason = if is_in(&["/tmp", "/run", "/dev"]) {
        // The node has its own, writable version of these directories.
        return Ok(());
    } else if !(existing.is_dir() || is_file && path.exists()) {
        format!("{} is not a directory", existing.display())
    } else if is_file && path.is_dir() {
        format!("{} is a directory", existing.display())
    } else if is_missing && is_in(&["/proc", "/sys"]) {
        "nothing can be created in /proc or /sys".into()
    } else if is_missing && outer.is_some_and(|outer| outer.options.split(',').any(|option| option == "ro")) {
        format!("{} does not exist, and is in a read-only bind mount", path.display())
    } else {
        return Ok(());
    };

    Err(Failure::usage(format_args!(
        "node {} cannot mount {} at {}: {reason}; choose another path in the node",
        node.name, bind.source, bind.target
    )))
}

/// Checks that a path that a node refers to exists.
pub fn check_path(node: &str, path: &str) -> Result<(), Failure> {
    if Path::new(path).exists() {
        return Ok(());
    }
    let parent = Path::new(path).parent().and_then(|parent| fs::read_dir(parent).ok());
    let names: Vec<String> = parent
        .into_iter()
        .flatten()
        .filter_map(|entry| Some(entry.ok()?.file_name().to_string_lossy().into_owned()))
        .collect();
    let name = path.rsplit('/').next().unwrap_or_default();
    let near = nearest(name, names.iter().map(String::as_str));
    let near = near.map(|near| format!(" (did you mean {near}?)")).unwrap_or_default();
    Err(Failure::usage(format_args!("node {node} needs {path}, which does not exist{near}")))
}
