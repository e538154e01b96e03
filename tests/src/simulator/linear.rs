//! A checker for linearizability: each operation must appear to take effect at one moment between its call
//! and its return, such that the resulting sequence conforms to the specification.
//!
//! It uses Wing and Gong's search (1993) with Lowe's two improvements ("Testing for linearizability", 2017):
//! operations are linearized as late as possible, when one returns, and a set of configurations replaces
//! backtracking, so that no configuration is visited twice.

use std::borrow::Cow;
use std::collections::HashSet;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::rc::Rc;

/// An event of a history. Operations are identified by numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HistoryEvent {
    Call(usize),
    Return(usize),
}

/// A state with its hash. Configurations share the state, because most operations do not change it.
struct HashedState<S> {
    state: Rc<S>,
    hash: u64,
}

impl<S: Hash> HashedState<S> {
    fn new(state: S) -> HashedState<S> {
        let mut hasher = DefaultHasher::new();
        state.hash(&mut hasher);
        HashedState { state: Rc::new(state), hash: hasher.finish() }
    }
}

impl<S> Clone for HashedState<S> {
    fn clone(&self) -> HashedState<S> {
        HashedState { state: Rc::clone(&self.state), hash: self.hash }
    }
}

impl<S: PartialEq> PartialEq for HashedState<S> {
    fn eq(&self, other: &HashedState<S>) -> bool {
        self.hash == other.hash && (Rc::ptr_eq(&self.state, &other.state) || self.state == other.state)
    }
}

impl<S: Eq> Eq for HashedState<S> {}

impl<S> Hash for HashedState<S> {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        hasher.write_u64(self.hash);
    }
}

/// A state with the pending calls, and whether each has taken effect.
#[derive(Clone, PartialEq, Eq, Hash)]
struct Configuration<S> {
    state: HashedState<S>,
    /// Pending operations in call order, each with whether it has taken effect.
    open: Vec<(usize, bool)>,
}

/// Checks that a history is linearizable. `step` applies an operation to a state and returns the new state, borrowed if it is
/// unchanged. It returns `None` if the operation's result is impossible in that state.
///
/// # Errors
/// Returns the index of the first event at which the history violates the specification.
pub fn check<S: Clone + Eq + Hash>(
    initial: S,
    events: &[HistoryEvent],
    step: impl Fn(&S, usize) -> Option<Cow<'_, S>>,
) -> Result<(), usize> {
    let first = Configuration { state: HashedState::new(initial), open: Vec::new() };
    let mut configurations = HashSet::from([first]);
    for (at, event) in events.iter().enumerate() {
        match *event {
            HistoryEvent::Call(op) => {
                let opened = configurations.into_iter().map(|mut configuration| {
                    configuration.open.push((op, false));
                    configuration
                });
                configurations = opened.collect();
            }
            HistoryEvent::Return(op) => {
                configurations = happened(configurations, op, &step);
                if configurations.is_empty() {
                    return Err(at);
                }
            }
        }
    }
    Ok(())
}

/// Returns all configurations reachable from `configurations` in which `op` has taken effect and is no longer pending.
fn happened<S: Clone + Eq + Hash>(
    configurations: HashSet<Configuration<S>>,
    op: usize,
    step: &impl Fn(&S, usize) -> Option<Cow<'_, S>>,
) -> HashSet<Configuration<S>> {
    let mut done = HashSet::new();
    let mut seen = configurations.clone();
    let mut todo: Vec<Configuration<S>> = configurations.into_iter().collect();
    while let Some(mut configuration) = todo.pop() {
        if configuration.open.contains(&(op, true)) {
            configuration.open.retain(|(open, _)| *open != op);
            done.insert(configuration);
            continue;
        }
        for (nth, (open, has_happened)) in configuration.open.iter().enumerate() {
            if *has_happened {
                continue;
            }
            let state = match step(&configuration.state.state, *open) {
                None => continue,
                Some(Cow::Borrowed(_)) => configuration.state.clone(),
                Some(Cow::Owned(changed)) => HashedState::new(changed),
            };
            let mut next = Configuration { state, open: configuration.open.clone() };
            next.open[nth].1 = true;
            if seen.insert(next.clone()) {
                todo.push(next);
            }
        }
    }
    done
}

#[cfg(test)]
mod tests {
    use super::HistoryEvent::{Call, Return};
    use super::*;

    /// Checks the history of a register, in which each operation writes `Ok(value)` or reads `Err(value)`.
    fn register(events: &[HistoryEvent], operations: &[Result<u32, u32>]) -> Result<(), usize> {
        check(0u32, events, |state, op| match operations[op] {
            Ok(written) => Some(Cow::Owned(written)),
            Err(read) => (*state == read).then_some(Cow::Borrowed(state)),
        })
    }

    #[test]
    fn an_old_value_after_a_write_is_a_violation() {
        let events = [Call(0), Return(0), Call(1), Return(1)];
        assert_eq!(register(&events, &[Ok(1), Err(1)]), Ok(()));
        assert_eq!(register(&events, &[Ok(1), Err(0)]), Err(3), "an old value");
    }

    #[test]
    fn concurrent_calls_have_either_order() {
        let events = [Call(0), Call(1), Return(1), Return(0)];
        assert_eq!(register(&events, &[Ok(1), Err(1)]), Ok(()));
        assert_eq!(register(&events, &[Ok(1), Err(0)]), Ok(()));
        assert_eq!(register(&events, &[Ok(1), Err(2)]), Err(2), "a value that was never written");
    }

    #[test]
    fn a_value_that_was_read_stays() {
        // One write stays in progress during two consecutive reads.
        let events = [Call(0), Call(1), Return(1), Call(2), Return(2), Return(0)];
        assert_eq!(register(&events, &[Ok(1), Err(0), Err(1)]), Ok(()));
        assert_eq!(register(&events, &[Ok(1), Err(1), Err(0)]), Err(4));
    }

    #[test]
    fn a_lost_write_is_a_violation() {
        let events = [Call(0), Return(0), Call(1), Return(1), Call(2), Return(2)];
        assert_eq!(register(&events, &[Ok(1), Ok(2), Err(1)]), Err(5));
    }
}
