//! The man pages of vswitchctl, generated from its help texts.

use std::path::Path;
use std::{fs, io};

use clap::{Command, CommandFactory};
use clap_mangen::Man;
use clap_mangen::roff::{Roff, bold, italic, roman};

use crate::args::{Cli, MANUAL};
use crate::failure::{FAILED, Failure};

/// The section FILES of the main page.
const FILES: [(&str, &str); 2] = [
    ("$XDG_RUNTIME_DIR/vswitch/vswitchd.sock", "API socket of your rootless daemon, which is tried first"),
    ("/run/vswitch/vswitchd.sock", "API socket of the system daemon"),
];

/// Writes `vswitchctl.1`, and a page for each subcommand, such as `vswitchctl-network-ls.1`.
pub fn man(directory: &Path) -> Result<u8, Failure> {
    let mut command = Cli::command().disable_help_subcommand(true);
    command.build();

    write_pages(&command, None, directory).map_err(|e| {
        Failure::new(FAILED, format_args!("cannot write man pages to {}: {e}", directory.display()))
    })?;
    Ok(0)
}

/// Writes the pages of a command and of its subcommands. `parent` is the name of the page above it.
fn write_pages(command: &Command, parent: Option<&str>, directory: &Path) -> io::Result<()> {
    let name = command.get_display_name().unwrap_or(command.get_name());
    fs::write(directory.join(format!("{name}.1")), page(command, parent)?)?;

    for subcommand in command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set()) {
        write_pages(subcommand, Some(name), directory)?;
    }
    Ok(())
}

fn page(command: &Command, parent: Option<&str>) -> io::Result<Vec<u8>> {
    let about = command.get_long_about().or(command.get_about());
    let mut description = about.map(ToString::to_string).unwrap_or_default();
    let footer = command.get_after_long_help().or(command.get_after_help());
    let footer = footer.map(ToString::to_string).unwrap_or_default();

    // clap_mangen would put the whole footer of the help into a section EXTRA.
    let mut examples = Vec::new();
    for paragraph in footer.split("\n\n") {
        if let Some(lines) = paragraph.strip_prefix("Examples:\n").or(paragraph.strip_prefix("Example: ")) {
            examples.extend(lines.lines().map(str::trim_start));
        } else if !paragraph.is_empty() && paragraph != MANUAL {
            description += "\n\n";
            description += paragraph;
        }
    }

    let without_footer = command.clone().long_about(description).after_help(None).after_long_help(None);
    let mut page = Vec::new();
    Man::new(without_footer).render(&mut page)?;
    last_sections(&examples, parent).to_writer(&mut page)?;
    Ok(page)
}

fn last_sections(examples: &[&str], parent: Option<&str>) -> Roff {
    let mut roff = Roff::new();
    if parent.is_none() {
        roff.control("SH", ["FILES"]);
        for (path, meaning) in FILES {
            roff.control("TP", []).text([italic(path)]).text([roman(meaning)]);
        }
    }

    if !examples.is_empty() {
        roff.control("SH", ["EXAMPLES"]).control("nf", []);
        for example in examples {
            roff.text([roman(*example)]);
        }
        roff.control("fi", []);
    }

    roff.control("SH", ["SEE ALSO"]);
    match parent {
        Some(parent) => roff.text([bold(parent), roman("(1)")]),
        None => roff.text([bold("vswitchd"), roman("(8), "), bold("vswitch-backup"), roman("(8)")]),
    };
    roff.control("PP", []).text([roman(MANUAL)]);
    roff
}
