//! Entry point of `vswitchd`: parses the arguments into a [`Config`] and calls [`serve::run`].

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;

use clap::CommandFactory;
use nix::sys::signal::{SigSet, Signal};
use nix::unistd::{dup2_stdin, dup2_stdout, setsid};
use vswitch_consensus::service::Tokens;
use vswitch_proto::stored::Levels;
use vswitch_runtime::{PRIVATE_DAEMON, ShimExecutable};

use crate::config::{self, Arguments, Config, RecoverArguments};
use crate::docker;
use crate::{apparmor, cluster, handover, private, rootless, serve};

/// Environment variable that makes a debug build act as the next version, for upgrade tests.
#[cfg(debug_assertions)]
const REHEARSAL: &str = "VSWITCH_PRETEND_NEXT_VERSION";

/// Runs `vswitchd` with the arguments of this process. `commit` is the git commit that it was built from.
pub fn main(commit: &'static str) -> ExitCode {
    #[cfg(debug_assertions)]
    if std::env::var_os(REHEARSAL).is_some() {
        vswitch_proto::stored::pretend();
    }
    let mut words = std::env::args_os().skip(1);
    match words.next().as_deref().and_then(|word| word.to_str()) {
        Some("man") => print_manual(),
        Some("default-config") => print_default_file(),
        Some("recover") => recover(words, commit),
        Some(rootless::MAP_IDS) => map_ids(words),
        Some(PRIVATE_DAEMON) => {
            private::run(commit).map_or_else(|error| fail(&format!("{error:#}")), |()| ExitCode::SUCCESS)
        }
        _ => run(commit),
    }
}

/// Returns the text that `--version` prints after the name of the program.
fn version(commit: &str) -> &'static str {
    format!("{} (commit {commit}, protocol {})", env!("CARGO_PKG_VERSION"), Levels::own()).leak()
}

fn run(commit: &'static str) -> ExitCode {
    // This comes first, because ports that stayed in systemd's store after a failed start would accept clients and never answer.
    let received = handover::receive();

    // A log that reaches RLIMIT_FSIZE must not kill the daemon. Blocking a valid signal cannot fail.
    let _ = SigSet::from(Signal::SIGXFSZ).thread_block();

    let arguments = match config::parse::<Arguments>(std::env::args_os(), version(commit)) {
        Ok(arguments) => arguments,
        Err(error) if error.use_stderr() => {
            handover::close_unclaimed();
            let code = usage(&error.to_string());
            docker::refuse_waiting_calls(&first_paragraph(&error.to_string()));
            return code;
        }
        Err(help) => help.exit(),
    };

    let is_detached = arguments.detach;
    if is_detached {
        match detach() {
            Ok(None) => {}
            Ok(Some(code)) => return code,
            Err(error) => return fail(&format!("cannot run in the background: {error}")),
        }
    }

    let shim = ShimExecutable::locate();
    let served = load(arguments).and_then(|config| {
        shim?.select();
        serve::start_log(&config);
        if let Err(error) = received {
            tracing::warn!("not using the descriptors of the previous vswitchd: {error:#}");
        }
        serve::run(Config { commit, is_detached, ..config })
    });
    handover::close_unclaimed();

    let Err(error) = served else { return ExitCode::SUCCESS };
    let reason = format!("{error:#}");
    let code = fail(&reason);
    docker::refuse_waiting_calls(&reason);
    code
}

/// Forks the daemon into its own session, and returns `None` there. The parent gets its exit code once the daemon is ready or has
/// failed. The daemon reports its own errors.
fn detach() -> io::Result<Option<ExitCode>> {
    let (reader, writer) = io::pipe()?;
    if vswitch_sys::process::fork()?.is_none() {
        setsid()?;
        dup2_stdin(File::open("/dev/null")?)?;
        dup2_stdout(writer)?;
        return Ok(None);
    }
    drop(writer);
    handover::close_unclaimed();
    let Some(pid) = BufReader::new(reader).lines().next() else { return Ok(Some(ExitCode::FAILURE)) };
    // Standard output may already be closed.
    let _ = writeln!(io::stdout(), "{}", pid?);
    Ok(Some(ExitCode::SUCCESS))
}

/// Writes the user and group ID maps for the user namespace of another vswitchd process. That process reads this one's error
/// output and reports it.
fn map_ids(mut words: impl Iterator<Item = OsString>) -> ExitCode {
    let process = words.next().and_then(|word| word.into_string().ok()).unwrap_or_default();
    match rootless::map_ids(&process) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            complain(format_args!("{error:#}"));
            ExitCode::FAILURE
        }
    }
}

/// Runs `vswitchd recover`. `vswitchctl cluster recover` executes this command.
fn recover(words: impl Iterator<Item = OsString>, commit: &str) -> ExitCode {
    let arguments = match config::parse::<RecoverArguments>(
        std::iter::once("recover".into()).chain(words),
        version(commit),
    ) {
        Ok(arguments) => arguments,
        Err(error) if error.use_stderr() => return usage(&error.to_string()),
        Err(help) => help.exit(),
    };
    if !arguments.force_new_cluster {
        return usage(
            "recovery removes the other nodes from the cluster and discards any state that only they hold: confirm with \
             --force-new-cluster",
        );
    }

    if !arguments.lost && !arguments.keep_tokens {
        return usage(
            "the other nodes could join again with their tokens: add --lost if one of them may be lost or stolen, which replaces \
             the CA and both join tokens, or else --keep-tokens",
        );
    }

    let config = match load(arguments.daemon) {
        Ok(config) => config,
        Err(error) => return fail(&format!("{error:#}")),
    };

    if let Some(socket) = arguments.client_socket
        && resolve_links(&socket) != resolve_links(&config.socket)
    {
        complain(format_args!(
            "vswitchd: -H or VSWITCH_HOST names {}, but the configured daemon uses {}; specify the daemon to recover with --data-dir \
             or --config",
            socket.display(),
            config.socket.display()
        ));
        return ExitCode::from(2);
    }

    let tokens = if arguments.lost { Tokens::Replace } else { Tokens::Keep };
    match cluster::recover_cluster(&config, tokens) {
        Ok(said) => {
            // Standard output may already be closed.
            let _ = writeln!(std::io::stdout(), "{said}");
            ExitCode::SUCCESS
        }
        Err(error) => fail(&format!("{error:#}")),
    }
}

/// Resolves the symbolic links in the part of a path that exists. The socket of a stopped daemon does not exist.
fn resolve_links(path: &Path) -> PathBuf {
    for ancestor in path.ancestors() {
        if let (Ok(resolved), Ok(rest)) = (ancestor.canonicalize(), path.strip_prefix(ancestor)) {
            return resolved.join(rest);
        }
    }
    path.into()
}

fn load(arguments: Arguments) -> anyhow::Result<Config> {
    let host_name = nix::unistd::gethostname().map(|name| name.to_string_lossy().into_owned());
    let processors = std::thread::available_parallelism().map_or(1, usize::from);
    let rootless = arguments.rootless;
    let user_paths = rootless.user_paths();
    let arguments = if user_paths.is_none() { arguments.or_file_of_system() } else { arguments };
    let host_name = host_name.unwrap_or_else(|_| "localhost".into());
    let config = Config::load(arguments, user_paths.as_ref(), &host_name, processors);
    let config = config?;
    // Namespaces must be entered before any thread is started.
    let docker_of_user = rootless.enter(&config.data_dir)?.map(Arc::new);
    apparmor::leave_profile();
    Ok(Config { docker_of_user, ..config })
}

fn print_manual() -> ExitCode {
    match write_man_page(&mut io::stdout()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => fail(&format!("cannot print the manual page: {error}")),
    }
}

fn write_man_page(output: &mut impl Write) -> io::Result<()> {
    // clap_mangen would put the footer of the help into a section EXTRA.
    let command = Arguments::command().after_help(None);
    let about = command.get_long_about().map(ToString::to_string).unwrap_or_default();
    let command = command.long_about(format!("{about}\n\n{}", config::NOTES));
    clap_mangen::Man::new(command).section("8").render(output)?;

    writeln!(output, "{}{}", include_str!("vswitchd.8.in"), config::MANUAL)
}

fn print_default_file() -> ExitCode {
    match std::io::stdout().write_all(config::default_file().as_bytes()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => fail(&format!("cannot print the configuration file: {error}")),
    }
}

/// Returns the first paragraph of clap's message as one line.
fn first_paragraph(error: &str) -> String {
    let paragraph = error.trim_start_matches("error: ").split("\n\n").next().unwrap_or_default();
    paragraph.split_whitespace().collect::<Vec<_>>().join(" ")
}

fn usage(error: &str) -> ExitCode {
    complain(format_args!("vswitchd: {}; see vswitchd --help", first_paragraph(error)));
    ExitCode::from(2)
}

fn fail(message: &str) -> ExitCode {
    complain(format_args!("vswitchd: {message}"));
    ExitCode::FAILURE
}

/// Prints a line to standard error, which may be closed.
fn complain(line: std::fmt::Arguments<'_>) {
    let _ = writeln!(std::io::stderr(), "{line}");
}
