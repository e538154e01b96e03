//! Commands that run a process or attach to one: run, create, attach, exec.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::File;
use std::io::{ErrorKind, Write};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::PathBuf;
use std::time::Duration;

use vswitch_client::Stream;
use vswitch_proto::api::stream::Frame;
use vswitch_proto::api::{Container, Created, Exec, Exit, Network, RUN_PORTS_MAX, Run, RunNetwork};
use vswitch_proto::text::{from_bytes, to_bytes};

use super::outcome::print_created;
use crate::args::{AttachArgs, ExecArgs, RunArgs, check_port_count};
use crate::client::{Call, Client};
use crate::detach::DetachKeys;
use crate::failure::{CONFLICT, FAILED, Failure, UNREACHABLE, complain, warn};
use crate::key_files;
use crate::output::Shown;
use crate::session::{End, Options, Session, SignalsTo};
use crate::table::short_id;
use crate::terminal;

/// Exit code when the command is not found.
const NO_PROGRAM: u8 = 127;
/// Maximum time to wait for a detached command to start. A hung shim never signals the start.
const DETACH_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum pause between polls while waiting for an exited container to be removed, in milliseconds. The first pauses are shorter,
/// because the removal usually takes only a few milliseconds.
const REMOVAL_PAUSE_MS_MAX: u64 = 20;
/// Maximum number of those polls. They take one minute in total, which is enough even on a busy host.
const REMOVAL_POLLS_MAX: u64 = 3000;

pub async fn run(client: &Client, args: RunArgs) -> Result<u8, Failure> {
    if !args.detach {
        terminal::check_tty(args.interactive, args.tty)?;
    }

    let detach = args.detach;
    let detach_keys = args.detach_keys.clone();
    let sig_proxy = args.sig_proxy;
    let rm = args.rm;

    let cidfile = IdFile::wanted(&args)?;
    let request = Run { start: detach, ..request(client, args).await? };
    let created = make(client, &request).await?;
    if let Some(cidfile) = cidfile {
        cidfile.write(&created.id)?;
    }

    if detach {
        return print_created(&created);
    }

    created.warnings.iter().for_each(warn);
    let id = created.id;
    let (session, stream) = match start_attached(client, &id, detach_keys, sig_proxy, &request).await {
        Ok(started) => started,
        Err(failure) => {
            // Also remove the container if its program was not found, so that its name can be reused. A likely cause is that the
            // user passed an image name as the command.
            if rm || failure.code() == NO_PROGRAM {
                discard(client, &id).await;
            }
            return Err(failure);
        }
    };

    let end = session.run(stream, client).await?;
    let detached = end == End::Detached;
    let code = finish(client, &id, end).await?;
    if rm && !detached {
        await_removal(client, &id).await?;
    }
    Ok(code)
}

/// Sends the request that creates a container. It includes the terminal size if the container has a TTY.
async fn make(client: &Client, request: &Run) -> Result<Created, Failure> {
    let size = terminal::size().filter(|_| request.tty);
    client.fetch(Call::post(&["containers"]).terminal(size).body(request)).await
}

/// Creates a container without starting it.
pub async fn create(client: &Client, args: RunArgs) -> Result<u8, Failure> {
    if args.detach {
        return Err(Failure::usage(
            "create does not accept --detach, because it does not start the container; see 'vswitchctl start'",
        ));
    }
    let cidfile = IdFile::wanted(&args)?;
    let request = Run { start: false, ..request(client, args).await? };
    let created = make(client, &request).await?;
    if let Some(cidfile) = cidfile {
        cidfile.write(&created.id)?;
    }
    print_created(&created)
}

/// Builds the request from the flags and the files that they name.
async fn request(client: &Client, args: RunArgs) -> Result<Run, Failure> {
    let request = unresolved_request(args)?;
    Ok(Run { networks: resolve_default(client, request.networks).await?, ..request })
}

/// Builds the request without contacting the daemon, so the network name `default` is not resolved.
pub fn unresolved_request(args: RunArgs) -> Result<Run, Failure> {
    let settings = args.settings.settings();
    check_port_count(settings.publish.len() + settings.expose.len(), RUN_PORTS_MAX)
        .map_err(Failure::usage)?;

    let shared_with = args.network.shared_with().map_err(Failure::usage)?;
    let networks = if shared_with.is_some() {
        Vec::new()
    } else {
        args.network.attachments().map_err(Failure::usage)?
    };

    let mut labels: BTreeMap<String, String> = BTreeMap::new();
    for path in &args.settings.label_files {
        let lines = key_files::read("label-file", path)?;
        labels.extend(lines.iter().map(|line| {
            let (key, value) = line.split_once('=').unwrap_or((line, ""));
            (key.to_owned(), value.to_owned())
        }));
    }
    labels.extend(args.labels);

    Ok(Run {
        networks,
        network_container: shared_with,
        name: args.name.0,
        command: args.command,
        env: all_environment(&args.settings.env_files, args.env)?,
        hostname: args.hostname.filter(|name| !name.is_empty()),
        tty: args.tty,
        open_stdin: args.interactive,
        auto_remove: args.rm,
        rootfs: args.rootfs.map(absolute).transpose()?,
        workdir: args.workdir.filter(|directory| !directory.is_empty()),
        labels,
        settings,
        sockets: None,
        start: false,
    })
}

/// Resolves the network name `default`, which means `bridge` as in Docker. If a network named `default` exists, that name is
/// ambiguous and is rejected.
pub async fn resolve_default(
    client: &Client,
    mut networks: Vec<RunNetwork>,
) -> Result<Vec<RunNetwork>, Failure> {
    for wanted in networks.iter_mut().filter(|wanted| wanted.network == "default") {
        match client.fetch::<Network>(Call::get(&["networks", "default"])).await {
            Err(failure) if failure.is_not_found() => wanted.network = "bridge".into(),
            Err(failure) => return Err(failure),
            Ok(network) => {
                let id = short_id(&network.id);
                return Err(Failure::usage(format_args!(
                    "--network default is ambiguous: it is an alias for bridge, but a network also has that name; use bridge or \
                     {id}"
                )));
            }
        }
    }
    Ok(networks)
}

/// The `--cidfile` file, which receives the ID of the new container. It is removed on drop if no container was created.
struct IdFile {
    path: PathBuf,
    file: File,
    is_written: bool,
}

impl IdFile {
    /// Creates the file if `--cidfile` was given.
    fn wanted(args: &RunArgs) -> Result<Option<IdFile>, Failure> {
        let path = args.settings.cidfile.clone().filter(|path| !path.as_os_str().is_empty());
        path.map(IdFile::new).transpose()
    }

    fn new(path: PathBuf) -> Result<IdFile, Failure> {
        match File::options().write(true).create_new(true).open(&path) {
            Ok(file) => Ok(IdFile { path, file, is_written: false }),
            Err(error) if error.kind() == ErrorKind::AlreadyExists => Err(Failure::new(
                CONFLICT,
                format_args!(
                    "container ID file found, make sure the other container isn't running or delete {}",
                    path.display()
                ),
            )),
            Err(error) => Err(Failure::usage(format_args!("--cidfile {}: {error}", path.display()))),
        }
    }

    fn write(mut self, id: &str) -> Result<(), Failure> {
        self.is_written = true;
        self.file.write_all(id.as_bytes()).map_err(|error| {
            Failure::new(
                FAILED,
                format_args!("cannot write the container ID {id} to {}: {error}", self.path.display()),
            )
        })
    }
}

impl Drop for IdFile {
    fn drop(&mut self) {
        if !self.is_written {
            // Ignore a failure here: the error to report is the one that prevented the container's creation.
            let _ = std::fs::remove_file(&self.path);
        }
    }
}

/// Attaches to a container, then starts it, so that no output is missed.
async fn start_attached(
    client: &Client,
    id: &str,
    detach_keys: DetachKeys,
    sig_proxy: bool,
    request: &Run,
) -> Result<(Session, Stream), Failure> {
    let options = Options {
        stdin: request.open_stdin,
        tty: request.tty,
        detach_keys,
        signals_to: if sig_proxy { SignalsTo::Container(id.into()) } else { SignalsTo::ThisProcess },
        redraw: false,
    };
    let stream = client.attach(id, true).await?;
    let session = Session::new(options)?;
    client.perform(Call::post(&["containers", id, "start"])).await?;
    Ok((session, stream))
}

/// Removes a container that failed to start. The caller reports the start error.
async fn discard(client: &Client, id: &str) {
    match client.perform(Call::delete(&["containers", id]).query("force", "true")).await {
        Err(failure) if !failure.is_not_found() => complain(failure),
        _ => {}
    }
}

/// Returns the container's exit code, or 0 if the user detached. If the connection was lost, it fetches the exit code from the
/// daemon and returns at least 1, because some output may be missing.
async fn finish(client: &Client, id: &str, end: End) -> Result<u8, Failure> {
    match end {
        End::Exit(code) => Ok(exit_code(code)),
        End::Detached => Ok(detached()),
        End::Closed => {
            let call = Call::post(&["containers", id, "wait"]).timeout(None);
            let exit: Exit = client.fetch(call).await?;
            complain("the daemon closed the connection before all output was received; see vswitchctl logs");
            Ok(exit_code(exit.exit_code).max(FAILED))
        }
    }
}

fn detached() -> u8 {
    complain("read escape sequence");
    0
}

/// Truncates an exit code to its lowest 8 bits, which is all that a parent process sees.
fn exit_code(code: i32) -> u8 {
    (code & 0xff) as u8
}

async fn await_removal(client: &Client, id: &str) -> Result<(), Failure> {
    for poll in 0..REMOVAL_POLLS_MAX {
        let pause = Duration::from_millis((1 + poll / 2).min(REMOVAL_PAUSE_MS_MAX));
        match client.fetch::<Container>(Call::get(&["containers", id])).await {
            Ok(_) => tokio::time::sleep(pause).await,
            Err(failure) if failure.is_not_found() => return Ok(()),
            Err(failure) => return Err(failure),
        }
    }
    Err(Failure::new(
        FAILED,
        format_args!("container {id} has stopped but was not removed; try vswitchctl rm -f"),
    ))
}

pub async fn attach(client: &Client, args: AttachArgs) -> Result<u8, Failure> {
    let container: Container = client.fetch(Call::get(&["containers", &args.container])).await?;
    if !container.state.running {
        return Err(Failure::new(
            CONFLICT,
            format_args!("cannot attach to {}, which is not running; start it first", args.container),
        ));
    }

    let options = Options {
        stdin: container.config.open_stdin && !args.no_stdin,
        tty: container.config.tty,
        detach_keys: args.detach_keys,
        signals_to: if args.sig_proxy {
            SignalsTo::Container(container.id.clone())
        } else {
            SignalsTo::ThisProcess
        },
        redraw: true,
    };
    terminal::check_tty(options.stdin, options.tty)?;

    // The daemon waits for a slow client if it is interactive, and disconnects it otherwise.
    let is_interactive = options.stdin && options.tty;
    let stream = client.attach(&container.id, is_interactive).await?;
    let end = Session::new(options)?.run(stream, client).await?;
    finish(client, &container.id, end).await
}

pub async fn exec(client: &Client, args: ExecArgs) -> Result<u8, Failure> {
    let stdin = args.interactive && !args.detach;
    terminal::check_tty(stdin, args.tty)?;

    let engine_flags = engine_flags(&args);
    let request = Exec {
        command: args.command,
        env: all_environment(&args.env_files, args.env)?,
        tty: args.tty,
        stdin,
        workdir: args.workdir.filter(|directory| !directory.is_empty()),
        user: args.user.filter(|user| !user.is_empty()),
    };

    let size = terminal::size().filter(|_| request.tty);
    let (stream, number) = match client.exec(&args.container, &request, size).await {
        Err(failure) if failure.code() != UNREACHABLE => {
            let advice =
                vswitch_deploy::engine_exec_advice(client, &args.container, &engine_flags, &request.command);
            return Err(advice.await.unwrap_or(failure));
        }
        started => started?,
    };
    if args.detach {
        return leave_running(stream).await;
    }

    let options = Options {
        stdin,
        tty: args.tty,
        detach_keys: args.detach_keys,
        signals_to: match number {
            Some(number) => SignalsTo::Exec { container: args.container, number },
            None => SignalsTo::ThisProcess,
        },
        redraw: false,
    };

    match Session::new(options)?.run(stream, client).await? {
        End::Closed => Err(Failure::new(
            FAILED,
            "the daemon closed the connection before the command ended; see its log",
        )),
        End::Exit(code) => Ok(exit_code(code)),
        End::Detached => Ok(detached()),
    }
}

/// Returns the flags of `exec` for Docker or Podman.
fn engine_flags(args: &ExecArgs) -> Vec<String> {
    let switches = [("-d", args.detach), ("-i", args.interactive), ("-t", args.tty)];
    let mut flags =
        Vec::from_iter(switches.into_iter().filter(|(_, is_set)| *is_set).map(|(flag, _)| flag.to_owned()));

    flags.extend(args.user.iter().flat_map(|user| ["-u".into(), user.clone()]));
    flags.extend(args.workdir.iter().flat_map(|directory| ["-w".into(), directory.clone()]));
    flags.extend(args.env.iter().flat_map(|variable| ["-e".into(), variable.clone()]));
    flags.extend(args.env_files.iter().flat_map(|file| ["--env-file".into(), file.display().to_string()]));
    flags
}

/// Detaches from a command in a container and leaves it running. Waits until the container's shim closes the connection, which
/// indicates that the command has started.
///
/// # Errors
/// When the command cannot be started.
async fn leave_running(mut stream: Stream) -> Result<u8, Failure> {
    // Sending fails if the command has already exited. The frames read below report that case.
    let _ = stream.writer.send(&[Frame::Detach]).await;

    let outcome = async {
        let mut last_error = Vec::new();
        while let Ok(Some(frame)) = stream.reader.next().await {
            match Shown::of(frame)? {
                Shown::Out(_) => {}
                Shown::Err(data) => last_error = data,
                Shown::Exit(code) => {
                    // As in Docker, only a failure to start is reported, not the exit code of a program that ran.
                    if let (126 | 127, Some(reason)) = (code, last_error.strip_prefix(b"vswitch: ")) {
                        return Err(Failure::new(exit_code(code), String::from_utf8_lossy(reason)));
                    }
                }
            }
        }
        Ok(0)
    };

    tokio::time::timeout(DETACH_TIMEOUT, outcome).await.unwrap_or(Ok(0))
}

/// Returns the environment variables from `--env-file`, followed by those from `--env`, which take precedence.
fn all_environment(files: &[PathBuf], given: Vec<String>) -> Result<Vec<String>, Failure> {
    let mut entries = Vec::new();
    for path in files {
        entries.extend(key_files::read("env-file", path)?);
    }
    entries.extend(given);
    Ok(environment(entries))
}

/// Fills in each bare `KEY` from this process's environment. A variable that is not set there is omitted.
fn environment(entries: Vec<String>) -> Vec<String> {
    let resolve = |entry: String| {
        if entry.contains('=') {
            return Some(entry);
        }
        let value = std::env::var_os(OsString::from_vec(to_bytes(&entry)))?;
        Some(format!("{entry}={}", from_bytes(value.as_bytes())))
    };
    entries.into_iter().filter_map(resolve).collect()
}

/// Makes a path absolute, because the daemon has a different working directory.
fn absolute(path: PathBuf) -> Result<String, Failure> {
    let absolute = std::path::absolute(&path).map_err(|e| Failure::usage(format_args!("--rootfs: {e}")))?;
    Ok(from_bytes(absolute.as_os_str().as_bytes()))
}
