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

/// Appends the section of a command and those of its subcommands. `seen` maps each section's contents to its command, so that
/// `container run` refers to `run` instead of repeating it.
fn write(command: &Command, name: &str, page: &mut String, seen: &mut Vec<(String, String)>) {
    let depth = name.split(' ').count();
    let about = command.get_long_about().or(command.get_about()).map(ToString::to_string).unwrap_or_default();
    *page += &format!(
        "{} {name}\n\n{}",
        "#".repeat(depth),
        paragraphs(&format!("{}.", about.trim_end_matches('.')))
    );
    let is_shown = |argument: &&Arg| {
        !argument.is_hide_set() && (depth == 1 || !(argument.is_global_set() || argument.get_id() == "help"))
    };
    let arguments: Vec<_> = command.get_arguments().filter(is_shown).map(argument).collect();
    let is_listed = |command: &&Command| !command.is_hide_set() && command.get_name() != "help";
    let subcommands: Vec<&Command> = command.get_subcommands().filter(is_listed).collect();
    let contents = format!("{about}{arguments:?}");
    if let Some((_, first)) = seen.iter().find(|(other, _)| *other == contents) {
        *page += &format!("This is the same command as [{first}](#{}).\n\n", first.replace(' ', "-"));
        return;
    }
    seen.push((contents, name.into()));
    let usage = command.clone().render_usage().to_string();
    *page += &format!("```text\n{usage}\n```\n\n");
    let aliases: Vec<String> = command.get_visible_aliases().map(|alias| format!("`{alias}`")).collect();
    if !aliases.is_empty() {
        *page += &format!("Aliases: {}.\n\n", aliases.join(", "));
    }
    if !arguments.is_empty() {
        *page += &(table(["Argument", "Description"], arguments) + "\n");
    }
    if !subcommands.is_empty() {
        let row = |command: &&Command| {
            let link = format!("[{0}](#{1}-{0})", command.get_name(), name.replace(' ', "-"));
            [link, text(&command.get_about().map(ToString::to_string).unwrap_or_default())]
        };
        *page += &(table(["Command", "Description"], subcommands.iter().map(row)) + "\n");
    }
    if let Some(help) = command.get_after_long_help().or(command.get_after_help()) {
        *page += &paragraphs(&help.to_string());
    }
    // `container` comes last, so that its subcommands refer to their short forms, such as `run`.
    let (groups, plain): (Vec<_>, Vec<_>) =
        subcommands.into_iter().partition(|command| command.get_name() == "container");
    for subcommand in plain.into_iter().chain(groups) {
        write(subcommand, &format!("{name} {}", subcommand.get_name()), page, seen);
    }
}

#[test]
fn the_page_matches_the_help() {
    let mut command = vswitch_ctl::Cli::command();
    command.build();
    let mut page = String::from("<!-- Generated from the help texts by `make reference`. -->\n\n");
    write(&command, "vswitchctl", &mut page, &mut Vec::new());
    check_file("vswitchctl.md", &format!("{}\n", page.trim_end()));
}
