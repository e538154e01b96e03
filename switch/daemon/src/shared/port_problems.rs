//! Tracks ports whose interface was deleted or moved by another program.

use std::collections::BTreeMap;
use std::sync::Mutex;

pub use vswitch_proto::api::InterfaceProblem as Problem;
use vswitch_proto::id::PortId;

use super::{Daemon, feed, now_ms};
use vswitch_state::Container;
use vswitch_sys::lock;

#[derive(Debug, Default)]
pub struct PortProblems(Mutex<BTreeMap<PortId, Problem>>);

/// Returns the problem of a container whose interface no longer exists.
pub fn deleted(container: &Container) -> Problem {
    if container.owner().is_some() { Problem::Lost } else { Problem::Deleted }
}

impl PortProblems {
    pub fn text(&self, port: PortId) -> Option<&'static str> {
        lock(&self.0).get(&port).map(|problem| problem.text())
    }

    pub fn all(&self) -> Vec<(PortId, Problem)> {
        lock(&self.0).iter().map(|(port, problem)| (*port, *problem)).collect()
    }

    pub fn is_moved(&self, port: PortId) -> bool {
        lock(&self.0).get(&port) == Some(&Problem::Moved)
    }

    /// Records a port's problem. Returns `false` if the same problem was already recorded.
    fn set(&self, port: PortId, problem: Problem) -> bool {
        lock(&self.0).insert(port, problem) != Some(problem)
    }

    pub fn clear(&self, port: PortId) -> Option<Problem> {
        lock(&self.0).remove(&port)
    }
}

/// Records the result of checking a port. Any change is logged, and a new problem also emits an event.
pub fn report(daemon: &Daemon, container: &Container, interface: &str, port: PortId, found: Option<Problem>) {
    let name = container.name.as_str();
    let Some(problem) = found else {
        if daemon.switch_ports.problems.clear(port).is_some() {
            tracing::info!(container = name, interface, "the interface has been restored");
        }
        return;
    };

    if !daemon.switch_ports.problems.set(port, problem) {
        return;
    }

    let text = problem.text();
    tracing::warn!(container = name, interface, "{text}");
    let event = feed::NewEvent {
        kind: "container",
        action: "trouble",
        id: container.id.to_string(),
        name: name.to_owned(),
        attributes: [("error".to_owned(), format!("{interface}: {text}"))].into(),
    };
    daemon.feed.publish(now_ms(), vec![event]);
}
