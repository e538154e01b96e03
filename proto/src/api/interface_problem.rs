//! Problems of an interface that another program has deleted or moved.

use super::Port;

/// A problem of a port's interface. The API carries it as text, which clients of other versions parse, so the texts must not change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InterfaceProblem {
    /// The interface was deleted inside its container and will be recreated.
    Deleted,
    /// The interface disappeared from an external runtime's container, and will be recreated if the container still exists.
    Lost,
    /// The interface was moved out of its container's network namespace.
    Moved,
}

impl InterfaceProblem {
    pub fn text(self) -> &'static str {
        match self {
            InterfaceProblem::Deleted => {
                "the interface was deleted inside the container and will be recreated"
            }
            InterfaceProblem::Lost => {
                "the interface disappeared from the container and will be recreated if the container is still running"
            }
            InterfaceProblem::Moved => "the interface was moved to another network namespace",
        }
    }

    pub fn will_be_recreated(self) -> bool {
        matches!(self, InterfaceProblem::Deleted | InterfaceProblem::Lost)
    }
}

impl Port {
    /// Parses [`Port::problem`]. Returns `None` if there is no problem, or one of another kind.
    pub fn interface_problem(&self) -> Option<InterfaceProblem> {
        let text = self.problem.as_deref()?;
        let all = [InterfaceProblem::Deleted, InterfaceProblem::Lost, InterfaceProblem::Moved];
        all.into_iter().find(|problem| problem.text() == text)
    }
}
