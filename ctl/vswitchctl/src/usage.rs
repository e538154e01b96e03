//! Prints help and usage errors. Like all other errors, a usage error is a single line.

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Arg, Command, CommandFactory};
use vswitch_proto::spelling::nearest;

use crate::args::Cli;
use crate::failure::{USAGE, complain};
use crate::help::with_groups;

/// Prints help, the version or a usage error, and returns the exit code.
pub fn report(error: &clap::Error) -> u8 {
    match error.kind() {
        ErrorKind::DisplayHelp => {
            // The reader may have closed the pipe.
            let _ = help_of(arguments()).print_help();
            0
        }
        ErrorKind::DisplayVersion => {
            let _ = error.print();
            0
        }
        ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => {
            eprint!("{}", help_of(arguments()).render_help());
            USAGE
        }
        _ => {
            complain(one_line(error, arguments()));
            USAGE
        }
    }
}

/// Returns this process's arguments, converted lossily to UTF-8. That is enough for finding subcommand names.
fn arguments() -> impl Iterator<Item = String> {
    std::env::args_os().skip(1).map(|argument| argument.to_string_lossy().into_owned())
}

/// Returns the command whose help is wanted. It has the plain clap definition, so that boolean flags are not shown with an optional value.
fn help_of(arguments: impl Iterator<Item = String>) -> Command {
    let (_, command) = command_of(arguments.filter(|argument| argument != "help"));
    if command.get_name() == "vswitchctl" { with_groups(command) } else { command }
}

/// Shortens a clap error to its first paragraph, and appends a suggestion and a pointer to `--help`.
fn one_line(error: &clap::Error, arguments: impl Iterator<Item = String>) -> String {
    let rendered = error.render().to_string();
    let first = rendered.split("\n\n").next().unwrap_or_default();
    let first = first.split_whitespace().collect::<Vec<&str>>().join(" ");
    let (typed, command) = command_of(arguments);
    let suggestion = suggestion(error, &command).map(|text| format!("; {text}")).unwrap_or_default();
    format!("{}{suggestion}; see '{typed} --help'", first.strip_prefix("error: ").unwrap_or(&first))
}

/// Finds the subcommand that was typed, ignoring other words. Also returns its full name, such as `vswitchctl network ls`.
fn command_of(arguments: impl Iterator<Item = String>) -> (String, Command) {
    let mut typed = String::from("vswitchctl");
    let mut command = Cli::command();
    command.build();
    for argument in arguments {
        let Some(below) = command.find_subcommand(&argument) else { continue };
        typed = format!("{typed} {}", below.get_name());
        command = below.clone();
    }
    (typed, command)
}

/// Suggests a similar subcommand, flag or value in place of an unknown one.
fn suggestion(error: &clap::Error, command: &Command) -> Option<String> {
    let text = |kind| match error.get(kind) {
        Some(ContextValue::String(text)) => Some(text.as_str()),
        _ => None,
    };

    match error.kind() {
        ErrorKind::InvalidSubcommand => {
            let commands = command.get_subcommands().filter(|command| !command.is_hide_set());
            let names = commands.flat_map(Command::get_name_and_visible_aliases);
            let near = nearest(text(ContextKind::InvalidSubcommand)?, names)?;
            Some(format!("a similar subcommand exists: '{near}'"))
        }
        ErrorKind::UnknownArgument => {
            let typed = text(ContextKind::InvalidArg)?.strip_prefix("--")?;
            let flags = command.get_arguments().filter(|flag| !flag.is_hide_set());
            let names: Vec<&str> = flags.filter_map(Arg::get_long_and_visible_aliases).flatten().collect();
            Some(format!("a similar argument exists: '--{}'", nearest(typed, names)?))
        }
        ErrorKind::InvalidValue => {
            let near = nearest(text(ContextKind::InvalidValue)?, text(ContextKind::SuggestedValue))?;
            Some(format!("a similar value exists: '{near}'"))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args;

    #[test]
    fn usage_errors_are_one_line() {
        for (line, message) in [
            (
                "vswitchctl network create",
                "the following required arguments were not provided: <NAME>; see 'vswitchctl network create --help'",
            ),
            (
                "vswitchctl network ls --format {{.Name",
                "invalid value '{{.Name' for '--format <FORMAT>': template, character 1: '{{' without '}}'; \
                 see 'vswitchctl network ls --help'",
            ),
            (
                "vswitchctl ps --al",
                "unexpected argument '--al' found; a similar argument exists: '--all'; see 'vswitchctl ps --help'",
            ),
            (
                "vswitchctl run --dms 1.1.1.1 sh",
                "unexpected argument '--dms' found; a similar argument exists: '--dns'; see 'vswitchctl run --help'",
            ),
            (
                "vswitchctl run --isolate sh",
                "unexpected argument '--isolate' found; see 'vswitchctl run --help'",
            ),
            (
                "vswitchctl netwrok ls",
                "unrecognized subcommand 'netwrok'; a similar subcommand exists: 'network'; see 'vswitchctl --help'",
            ),
            (
                "vswitchctl container rnu",
                "unrecognized subcommand 'rnu'; a similar subcommand exists: 'run'; see 'vswitchctl container --help'",
            ),
            ("vswitchctl images", "unrecognized subcommand 'images'; see 'vswitchctl --help'"),
            ("vswitchctl push", "unrecognized subcommand 'push'; see 'vswitchctl --help'"),
            (
                "vswitchctl completion bahs",
                "invalid value 'bahs' for '<SHELL>' [possible values: bash, zsh, fish]; \
                 a similar value exists: 'bash'; see 'vswitchctl completion --help'",
            ),
            (
                "vswitchctl run --link a:b sh",
                "--link is not supported: use container names or --network-alias instead; \
                 see 'vswitchctl run --help'",
            ),
            (
                "vswitchctl run --publish x:80 sh",
                "invalid value 'x:80' for '--publish <[[IP:]HOSTPORT:]PORT[/PROTOCOL]>': invalid hostPort: x; \
                 see 'vswitchctl run --help'",
            ),
            (
                "vswitchctl -H tcp://h:1 ps",
                "invalid value 'tcp://h:1' for '--host <[unix://]PATH>': expected unix:///PATH or /PATH; \
                 see 'vswitchctl ps --help'",
            ),
        ] {
            let error = args::parse_from(line.split(' ')).unwrap_err();
            assert_eq!(one_line(&error, line.split(' ').skip(1).map(String::from)), message, "{line}");
        }
    }
}
