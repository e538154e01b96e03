//! Reports the results of commands that create an object or operate on several objects.

use vswitch_proto::api::Created;

use crate::client::{Call, Client};
use crate::failure::{Failure, UNREACHABLE, complain, print, warn};

/// Collects the results of a command that operates on several objects. It prints each error and keeps the first nonzero exit
/// code.
#[derive(Debug, Default)]
pub struct Outcomes {
    code: u8,
}

impl Outcomes {
    /// Records the result for one object.
    ///
    /// # Errors
    /// When the command should stop, because the output is closed or the daemon is unreachable.
    pub fn note(&mut self, result: Result<(), Failure>) -> Result<(), Failure> {
        match result {
            Ok(()) => Ok(()),
            Err(failure) if matches!(failure.code(), 0 | UNREACHABLE) => Err(failure),
            Err(failure) => {
                complain(&failure);
                if self.code == 0 {
                    self.code = failure.code();
                }
                Ok(())
            }
        }
    }

    /// Like [`Outcomes::note`], but prints the object's name if the operation succeeded.
    pub fn report(&mut self, name: &str, result: Result<(), Failure>) -> Result<(), Failure> {
        match result {
            Ok(()) => print(format!("{name}\n")),
            failed => self.note(failed),
        }
    }

    pub fn code(&self) -> u8 {
        self.code
    }
}

/// Sends a request for each name, and prints the names for which it succeeded.
pub async fn each(client: &Client, names: Vec<String>, call: impl Fn(&str) -> Call) -> Result<u8, Failure> {
    for_each(names, async |name| client.perform_warned(call(name)).await).await
}

/// Runs an operation for each name, and prints the names for which it succeeded.
pub async fn for_each(
    names: Vec<String>,
    operation: impl AsyncFn(&str) -> Result<(), Failure>,
) -> Result<u8, Failure> {
    let mut outcomes = Outcomes::default();
    for name in names {
        outcomes.report(&name, operation(&name).await)?;
    }
    Ok(outcomes.code())
}

/// Prints the ID of a new object to standard output, and warnings to standard error.
pub fn print_created(created: &Created) -> Result<u8, Failure> {
    created.warnings.iter().for_each(warn);
    print(format!("{}\n", created.id))?;
    Ok(0)
}
