//! Errors, exit codes and messages of the command line.

use std::fmt::Display;
use std::io::{self, Write};

use vswitch_proto::text::shown;
use vswitch_template::TemplateError;

pub const FAILED: u8 = 1;
pub const USAGE: u8 = 2;
pub const NOT_FOUND: u8 = 3;
pub const CONFLICT: u8 = 4;
pub const NO_QUORUM: u8 = 5;
pub const UNREACHABLE: u8 = 6;

/// Number of characters kept at each end of an overlong message.
const END_CHARS: usize = 1000;

/// The reason why a command ends early.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    /// An error with its exit code.
    #[error("{message}")]
    Error { code: u8, message: String },
    /// The reader of the output has exited, as with `| head`. Not an error: exit code 0, no message.
    #[error("standard output is closed")]
    OutputClosed,
}

impl Failure {
    pub fn new(code: u8, message: impl Display) -> Failure {
        Failure::Error { code, message: message.to_string() }
    }

    pub fn usage(message: impl Display) -> Failure {
        Failure::new(USAGE, message)
    }

    pub fn code(&self) -> u8 {
        match self {
            Failure::Error { code, .. } => *code,
            Failure::OutputClosed => 0,
        }
    }

    pub fn is_not_found(&self) -> bool {
        self.code() == NOT_FOUND
    }
}

impl From<vswitch_proto::api::Error> for Failure {
    fn from(error: vswitch_proto::api::Error) -> Failure {
        Failure::Error { code: error.exit_code.unwrap_or(error.kind.exit_code()), message: error.message }
    }
}

impl From<TemplateError> for Failure {
    fn from(error: TemplateError) -> Failure {
        Failure::usage(format_args!("--format: {error}"))
    }
}

/// Writes to standard output.
///
/// # Errors
/// [`Failure::OutputClosed`] when its reader has exited, another failure when it cannot be written.
pub fn print(data: impl AsRef<[u8]>) -> Result<(), Failure> {
    let mut out = io::stdout().lock();
    out.write_all(data.as_ref()).and_then(|()| out.flush()).map_err(output_failure)
}

/// Converts an error from writing to standard output into a failure.
pub fn output_failure(error: io::Error) -> Failure {
    match error.kind() {
        io::ErrorKind::BrokenPipe => Failure::OutputClosed,
        _ => Failure::new(FAILED, format_args!("cannot write to standard output: {error}")),
    }
}

/// Prints one line to standard error. Control characters are replaced: parts of messages come from the network, and must
/// not control the terminal.
pub fn complain(message: impl Display) {
    // There is no other place to report a closed standard error.
    let _ = writeln!(io::stderr(), "vswitchctl: {}", line(&message.to_string()));
}

fn line(message: &str) -> String {
    let message = readable(shown(message));
    message.trim_end().chars().map(|c| if c.is_control() { ' ' } else { c }).collect()
}

/// Shortens an overlong message, such as one that quotes a huge argument, by omitting its middle.
fn readable(message: String) -> String {
    let count = message.chars().count();
    if count <= 2 * END_CHARS {
        return message;
    }
    let end = |skipped| message.chars().skip(skipped).take(END_CHARS).collect::<String>();
    format!("{} ... {}", end(0), end(count - END_CHARS))
}

/// Prints a warning to standard error.
pub fn warn(message: impl Display) {
    complain(format_args!("warning: {message}"));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_does_not_control_the_terminal() {
        assert_eq!(line("no\u{1b} such\nfile\n"), "no  such file");
    }

    #[test]
    fn a_message_about_a_long_argument_keeps_its_ends() {
        assert_eq!(readable("short".into()), "short");
        let message = readable(format!("invalid value '{}': no name", "é".repeat(100_000)));
        assert_eq!(message.chars().count(), 2 * END_CHARS + 5);
        assert!(message.starts_with("invalid value 'é") && message.ends_with("é': no name"), "{message}");
    }
}
