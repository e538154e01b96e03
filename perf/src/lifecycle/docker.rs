//! A Docker Engine on its own machine, with a network of its bridge driver or of vswitch's plugin.
//!
//! Unlike the engines of the tests, it keeps Docker's default storage driver and runtime settings.

use vswitch_tests::Host;
use vswitch_tests::control_group::ControlGroup;
use vswitch_tests::docker::IMAGE_FILES;

use super::machine::Machine;
use super::settle::settle;
use crate::builds::programs::Programs;
use crate::lab::process::{self, Process, SHORT};
use crate::peers::vswitch::NETWORK;

pub const IMAGE: &str = "busybox";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Driver {
    Bridge,
    Vswitch,
}

pub struct Docker {
    // The fields are dropped in this order.
    engine: Process,
    machine: Machine,
    _group: ControlGroup,
}

impl Docker {
    /// Starts the engine, imports [`IMAGE`] and creates [`NETWORK`].
    pub fn start(driver: Driver, programs: &Programs) -> anyhow::Result<Docker> {
        let group = ControlGroup::new();
        let mut machine = Machine::standalone(Host::with_newer_docker(), programs, false)?;
        if driver == Driver::Vswitch {
            machine.start_daemon(&["--docker-plugin"])?;
        }

        let parent = format!("--cgroup-parent=/{}", group.name);
        let engine = machine.spawn(&["dockerd", "--data-root=/tmp/docker", &parent])?;
        let mut docker = Docker { engine, machine, _group: group };
        process::wait_until("dockerd to respond", SHORT, || {
            docker.engine.check_running()?;
            Ok(docker.run(&["ps"]).ok())
        })?;

        let import = format!("{IMAGE_FILES}\ntar -C /tmp/image -c . | docker import - {IMAGE}");
        docker.machine.run(&["sh", "-ec", &import])?;
        let driver = if driver == Driver::Vswitch { "--driver=vswitch" } else { "--driver=bridge" };
        docker.run(&["network", "create", driver, "--subnet=10.99.0.0/16", NETWORK])?;
        Ok(docker)
    }

    /// Runs Docker's client, and returns its output.
    pub fn run(&self, args: &[&str]) -> anyhow::Result<String> {
        self.machine.run(&[&["docker"], args].concat())
    }

    /// Returns the engine's version and storage driver.
    pub fn version(&self) -> anyhow::Result<String> {
        let text = self.run(&["info", "--format=Docker Engine {{.ServerVersion}} with {{.Driver}}"])?;
        Ok(text.trim().to_owned())
    }

    /// Waits until the engine and the plugin have finished their work in the background.
    pub fn settle(&self) -> anyhow::Result<()> {
        settle(&Vec::from_iter(self.machine.daemon_pid().into_iter().chain([self.engine.pid()])))
    }
}

impl Drop for Docker {
    fn drop(&mut self) {
        // The engine would wait for its containers to stop.
        self.machine.host.cut_power();
    }
}
