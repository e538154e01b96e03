//! Times the commands that create and remove containers and labs.
//!
//! Each command is checked for its effect, and is followed by a wait for the work that it left to the background.

use std::time::Instant;

use anyhow::ensure;
use vswitch_tests::Host;

use super::Figure;
use super::docker::{self, Docker};
use super::machine::Machine;
use crate::builds::programs::Programs;
use crate::peers::vswitch::NETWORK;

/// Number of containers that are removed with one command.
const CONTAINERS: usize = 10;

/// The nodes of the lab. Each spine has a link to each leaf.
const SPINES: usize = 4;
const LEAVES: usize = 8;

/// The software that runs containers, on a machine of its own.
pub enum Runner {
    BuiltIn(Machine),
    Docker(Docker),
}

impl Runner {
    /// Starts vswitchd for its built-in runner.
    pub fn built_in(programs: &Programs, is_rootless: bool) -> anyhow::Result<Runner> {
        let mut machine = Machine::standalone(Host::new(), programs, is_rootless)?;
        machine.start_daemon(&[])?;
        machine.ctl(&["network", "create", "--subnet=10.99.0.0/16", NETWORK])?;
        Runner::BuiltIn(machine).warmed_up()
    }

    pub fn docker(docker: Docker) -> anyhow::Result<Runner> {
        Runner::Docker(docker).warmed_up()
    }

    /// Runs a first container, which pays for page faults and for what a daemon sets up on demand.
    fn warmed_up(self) -> anyhow::Result<Runner> {
        self.run_true()?;
        Ok(self)
    }

    /// Times `run --rm true`.
    pub fn run_true(&self) -> anyhow::Result<Vec<(Figure, f64)>> {
        let run_ms = time_ms(|| self.run_container(&["--rm"], &["true"]))?;
        self.settle()?;
        Ok(vec![(Figure::RunTrue, run_ms)])
    }

    /// Times the starts of containers, one after another, and their removal with one command.
    pub fn start_and_remove(&self) -> anyhow::Result<Vec<(Figure, f64)>> {
        let names = Vec::from_iter((0..CONTAINERS).map(|number| format!("c{number}")));
        let starts_ms = time_ms(|| {
            for name in &names {
                self.run_container(&["--detach", "--name", name], &["sleep", "3600"])?;
            }
            Ok(())
        })?;
        self.expect_containers(CONTAINERS)?;
        self.settle()?;

        let remove = Vec::from_iter(["rm", "--force"].into_iter().chain(names.iter().map(String::as_str)));
        let remove_ms = time_ms(|| self.client(&remove))?;
        self.expect_containers(0)?;
        self.settle()?;

        Ok(vec![(Figure::Start, starts_ms / CONTAINERS as f64), (Figure::Remove, remove_ms)])
    }

    /// Times `lab up`, the daemon's start under that lab, and `lab down`. Docker has no such figures.
    pub fn lab(&mut self) -> anyhow::Result<Vec<(Figure, f64)>> {
        let Runner::BuiltIn(machine) = self else { return Ok(Vec::new()) };
        machine.write("bench.clab.yml", &topology())?;

        let up_ms = time_ms(|| machine.ctl(&["lab", "up"]))?;
        let ports = count_ports(machine)?;
        ensure!(ports >= 2 * SPINES * LEAVES, "the lab has only {ports} ports");
        machine.settle()?;

        machine.stop_daemon();
        machine.settle()?;
        let start_ms = machine.start_daemon(&[])?;
        let reopened = count_ports(machine)?;
        ensure!(reopened == ports, "the daemon responds with {reopened} of {ports} ports after its start");
        machine.settle()?;

        let down_ms = time_ms(|| machine.ctl(&["lab", "down"]))?;
        self.expect_containers(0)?;
        self.settle()?;

        Ok(vec![(Figure::LabUp, up_ms), (Figure::DaemonStart, start_ms), (Figure::LabDown, down_ms)])
    }

    fn run_container(&self, flags: &[&str], command: &[&str]) -> anyhow::Result<String> {
        let image: &[&str] = match self {
            Runner::BuiltIn(_) => &[],
            Runner::Docker(_) => &["--pull=never", docker::IMAGE],
        };
        self.client(&[&["run", "--net", NETWORK], flags, image, command].concat())
    }

    fn expect_containers(&self, expected: usize) -> anyhow::Result<()> {
        let count = self.client(&["ps", "--all", "--quiet"])?.lines().count();
        ensure!(count == expected, "there are {count} containers instead of {expected}");
        Ok(())
    }

    fn client(&self, args: &[&str]) -> anyhow::Result<String> {
        match self {
            Runner::BuiltIn(machine) => machine.ctl(args),
            Runner::Docker(docker) => docker.run(args),
        }
    }

    fn settle(&self) -> anyhow::Result<()> {
        match self {
            Runner::BuiltIn(machine) => machine.settle(),
            Runner::Docker(docker) => docker.settle(),
        }
    }
}

pub fn time_ms<T>(work: impl FnOnce() -> anyhow::Result<T>) -> anyhow::Result<f64> {
    let start = Instant::now();
    work()?;
    Ok(start.elapsed().as_secs_f64() * 1e3)
}

fn count_ports(machine: &Machine) -> anyhow::Result<usize> {
    Ok(machine.ctl(&["port", "ls", "--quiet"])?.lines().count())
}

/// Returns the lab's topology file.
fn topology() -> String {
    let mut text = String::from("name: bench\ntopology:\n  nodes:\n");
    text.extend((1..=SPINES).map(|spine| format!("    spine{spine}: {{}}\n")));
    text.extend((1..=LEAVES).map(|leaf| format!("    leaf{leaf}: {{}}\n")));

    text += "  links:\n";
    for spine in 1..=SPINES {
        for leaf in 1..=LEAVES {
            text += &format!("    - endpoints: ['spine{spine}:eth{leaf}', 'leaf{leaf}:eth{spine}']\n");
        }
    }
    text
}
