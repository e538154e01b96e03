//! Generates the reference of `vswitchctl` from the definition of its command line.

use clap::builder::PossibleValue;
use clap::{Arg, Command, CommandFactory};

use super::{check_file, table, text};

fn argument(argument: &Arg) -> [String; 2] {
    let flags = argument.get_short().map(|short| format!("-{short}")).into_iter();
    let flags: Vec<String> = flags.chain(argument.get_long().map(|long| format!("--{long}"))).collect();
    let values =
        argument.get_value_names().filter(|_| argument.get_action().takes_values()).unwrap_or_default();
    let name = format!("{} {}", flags.join(", "), values.join(" "));
    let help = argument.get_long_help().or(argument.get_help()).map(ToString::to_string).unwrap_or_default();
    let mut help = help.split_whitespace().collect::<Vec<_>>().join(" ");
    if argument.get_action().takes_values() {
        let choices = argument.get_possible_values();
        let choices: Vec<&str> =
            choices.iter().filter(|value| !value.is_hide_set()).map(PossibleValue::get_name).collect();
        if !choices.is_empty() && !argument.is_hide_possible_values_set() {
            help += &format!(" [possible values: {}]", choices.join(", "));
        }
        if let ([default], false) = (argument.get_default_values(), argument.is_hide_default_value_set()) {
            help += &format!(" [default: {}]", default.display());
        }
    }
    if let Some(variable) = argument.get_env() {
        help += &format!(" [environment: {}]", variable.display());
    }
    [format!("`{}`", name.trim()), text(&help)]
}

/// Converts help text to Markdown. Paragraphs with indented lines keep their layout.
fn paragraphs(help: &str) -> String {
    let help = help.replace("Example: ", "Example:\n  ");
    let paragraph = |paragraph: &str| match paragraph.split_once("\n  ") {
        Some((lead, rest)) => format!("{}\n\n```text\n{}\n```\n\n", text(lead), rest.replace("\n  ", "\n")),
        None => format!("{}\n\n", text(paragraph)),
    };
    help.trim().split("\n\n").map(paragraph).collect()
}

/// Commands that only vswitchctl itself runs.
const INTERNAL: [&str; 2] = ["vswitchctl lab part", "vswitchctl lab watch"];

/// Number of flags that a command must share with `run` for its section to refer to `run` instead of repeating them.
const SHARED_FLAGS_MIN: usize = 5;

/// Descriptions of positional arguments that say no more than the usage line and the page's introduction.
const OBVIOUS: [&str; 4] = [
    "Name or ID of the container",
    "Names or IDs of containers",
    "Name or ID of the network",
    "Names or IDs of networks",
];

fn about(command: &Command) -> String {
    command.get_long_about().or(command.get_about()).map(ToString::to_string).unwrap_or_default()
}

/// Returns the rows of a command's table of arguments. Global flags are listed only for the top-level command.
fn arguments(command: &Command, is_top: bool) -> Vec<[String; 2]> {
    let is_shown = |argument: &&Arg| {
        !argument.is_hide_set() && (is_top || !(argument.is_global_set() || argument.get_id() == "help"))
    };
    command.get_arguments().filter(is_shown).map(argument).collect()
}

/// Returns the top-level command of which a subcommand is another spelling, such as `run` for `container run`.
fn short_form<'a>(top: &'a Command, command: &Command) -> Option<&'a Command> {
    top.get_subcommands().find(|other| {
        !other.is_hide_set()
            && about(other) == about(command)
            && arguments(other, false) == arguments(command, false)
    })
}

/// Appends a command's table of arguments. Flags that it shares with `run` are only named.
fn write_arguments(top: &Command, command: &Command, name: &str, page: &mut String) {
    let mut rows = arguments(command, name == top.get_name());
    rows.retain(|[flags, help]| flags.starts_with("`-") || !OBVIOUS.contains(&help.as_str()));
    let of_run = arguments(top.find_subcommand("run").expect("vswitchctl has `run`"), false);
    let is_shared = |row: &[String; 2]| row[0].starts_with("`-") && of_run.contains(row);
    let long_flag = |row: &[String; 2]| {
        let flag = row[0].split(['`', ' ']).find(|word| word.starts_with("--"));
        format!("`{}`", flag.expect("each flag has a long form"))
    };
    let shared: Vec<String> = rows.iter().filter(|row| is_shared(row)).map(long_flag).collect();
    let refers_to_run = name != "vswitchctl run" && shared.len() >= SHARED_FLAGS_MIN;
    if refers_to_run {
        rows.retain(|row| !is_shared(row));
    }
    if !rows.is_empty() {
        *page += &(table(["Argument", "Description"], rows) + "\n");
    }
    if refers_to_run {
        *page += &format!("It also takes these flags of [run](#vswitchctl-run): {}.\n\n", shared.join(", "));
    }
}

/// Appends the section of a command and those of its subcommands.
fn write(top: &Command, command: &Command, name: &str, page: &mut String) {
    let depth = name.split(' ').count();
    let about = paragraphs(&format!("{}.", about(command).trim_end_matches('.')));
    *page += &format!("{} {name}\n\n{about}", "#".repeat(depth));
    if depth == 1 || !command.is_subcommand_required_set() {
        *page += &format!("```text\n{}\n```\n\n", command.clone().render_usage());
    }
    let aliases: Vec<String> = command.get_visible_aliases().map(|alias| format!("`{alias}`")).collect();
    if !aliases.is_empty() {
        *page += &format!("Aliases: {}.\n\n", aliases.join(", "));
    }
    write_arguments(top, command, name, page);

    let full_name = |subcommand: &Command| format!("{name} {}", subcommand.get_name());
    let is_listed = |command: &&Command| {
        !command.is_hide_set() && command.get_name() != "help" && !INTERNAL.contains(&&*full_name(command))
    };
    let subcommands: Vec<&Command> = command.get_subcommands().filter(is_listed).collect();
    let elsewhere = |subcommand: &Command| short_form(top, subcommand).filter(|_| depth > 1);
    let link = |subcommand: &Command| {
        let section = elsewhere(subcommand)
            .map_or_else(|| full_name(subcommand), |short| format!("vswitchctl {}", short.get_name()));
        format!("[{}](#{})", subcommand.get_name(), section.replace(' ', "-"))
    };
    if depth == 1 {
        let row = |command: &&Command| {
            [link(command), text(&command.get_about().map(ToString::to_string).unwrap_or_default())]
        };
        *page += &(table(["Command", "Description"], subcommands.iter().map(row)) + "\n");
    } else if !subcommands.is_empty() {
        let links: Vec<String> = subcommands.iter().map(|command| link(command)).collect();
        *page += &format!("Commands: {}.\n\n", links.join(", "));
    }
    if let Some(help) = command.get_after_long_help().or(command.get_after_help()) {
        *page += &paragraphs(&help.to_string());
    }
    for subcommand in subcommands.into_iter().filter(|command| elsewhere(command).is_none()) {
        write(top, subcommand, &full_name(subcommand), page);
    }
}

#[test]
fn the_page_matches_the_help() {
    let mut command = vswitch_ctl::Cli::command();
    command.build();
    let mut page = String::from("<!-- Generated from the help texts by `make reference`. -->\n\n");
    write(&command, &command, "vswitchctl", &mut page);
    check_file("vswitchctl.md", &format!("{}\n", page.trim_end()));
}
