//! Runs `client-attack`, a client that loads the API, and reads its counters.

use anyhow::{Context, ensure};

use crate::Lab;
use crate::process::Process;
use crate::wait::eventually;

/// Kinds of `client-attack`: listing containers, event streams that are never read, container output that is
/// never read, and starting and removing containers.
pub const KINDS: [&str; 4] = ["calls", "streams", "logs", "starts"];

/// Number of threads that an attacking client uses.
pub const ATTACK: usize = 16;

/// Number of threads that a well-behaved client uses. It sends one request at a time and reads the response.
pub const ONE: usize = 1;

/// A running client. Dropping it stops it.
pub struct ClientAttack(Process);

/// Number of requests so far, by result.
#[derive(Debug, Clone, Copy, Default)]
pub struct Counts {
    pub answered: u64,
    pub refused: u64,
    /// Requests without a response: the connection was closed.
    pub failed: u64,
}

impl ClientAttack {
    /// Starts the client on the machine of `lab`, in its own session. `container` names the container whose logs it follows.
    pub fn start(lab: &Lab, kind: &str, container: &str, threads: usize) -> ClientAttack {
        let threads = threads.to_string();
        let args = ["client-attack", kind, crate::lab::SOCKET, container, &threads];
        let attack = ClientAttack(Process::spawn(lab, &args));
        eventually(&format!("the client gets a response ({kind})"), || {
            ensure!(attack.counts()?.answered > 0, "{:?}", attack.counts());
            Ok(())
        });
        attack
    }

    pub fn counts(&self) -> anyhow::Result<Counts> {
        let output = self.0.output();
        let line = output.lines().last().context("it has printed nothing yet")?;
        let numbers: Vec<u64> = line.split([' ', ',']).filter_map(|word| word.parse().ok()).collect();
        let [answered, refused, failed] = numbers[..] else { anyhow::bail!("not its counts: {line}") };
        Ok(Counts { answered, refused, failed })
    }
}
