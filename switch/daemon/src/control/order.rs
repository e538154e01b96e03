//! Serializes changes. Changes to the same container or network, or with the same request ID, run one at a time in arrival order.
//! Unrelated changes run concurrently.
#![forbid(unsafe_code)]

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use tokio::sync::OwnedMutexGuard;
use vswitch_proto::id::{ContainerId, NetworkId, RequestId};
use vswitch_sys::lock;

/// The object that a change locks, so that changes to the same object run one at a time. To prevent deadlocks, a change that
/// needs several locks takes them in the order of these variants.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Subject {
    Request(RequestId),
    /// Serializes attempts to start a container, including address leasing.
    Start(ContainerId),
    /// Serializes the choice of subnets for this node's networks.
    Subnets,
    Network(NetworkId),
    Container(ContainerId),
}

type Queues = Mutex<HashMap<Subject, Arc<tokio::sync::Mutex<()>>>>;

#[derive(Debug, Default)]
pub struct Order {
    queues: Arc<Queues>,
    /// Reference count that tracks the number of queued changes.
    waiting: Arc<()>,
}

/// Lock guard for a `Subject`. Dropping it lets the next change with that subject start.
#[derive(Debug)]
pub struct Ordered {
    subject: Subject,
    queues: Arc<Queues>,
    guard: Option<OwnedMutexGuard<()>>,
}

impl Order {
    /// Counts a change as queued until the returned value is dropped.
    pub fn wait(&self) -> Arc<()> {
        Arc::clone(&self.waiting)
    }

    pub fn waiting(&self) -> usize {
        Arc::strong_count(&self.waiting) - 1
    }

    /// Waits until all earlier changes with this subject have finished.
    pub async fn turn(&self, subject: Subject) -> Ordered {
        let queue = {
            let mut queues = lock(&self.queues);
            Arc::clone(queues.entry(subject).or_default())
        };
        // Create the guard before waiting, so that a canceled wait also removes the queue.
        let mut turn = Ordered { subject, queues: Arc::clone(&self.queues), guard: None };
        turn.guard = Some(queue.lock_owned().await);
        turn
    }
}

impl Drop for Ordered {
    fn drop(&mut self) {
        self.guard = None;
        let mut queues = lock(&self.queues);
        // If the map holds the only reference to the lock, no other change holds the lock or waits for it.
        if queues.get(&self.subject).is_some_and(|queue| Arc::strong_count(queue) == 1) {
            queues.remove(&self.subject);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::task::Poll;

    use super::*;

    async fn is_granted(turn: &mut (impl Future<Output = Ordered> + Unpin)) -> Option<Ordered> {
        match std::future::poll_fn(|context| Poll::Ready(std::pin::Pin::new(&mut *turn).poll(context))).await
        {
            Poll::Ready(turn) => Some(turn),
            Poll::Pending => None,
        }
    }

    #[tokio::test]
    async fn turns_of_one_subject_are_in_order_and_those_of_others_pass() {
        let order = Order::default();
        let [one, other] = [1, 2].map(|id| Subject::Container(ContainerId([id; 32])));
        let first = order.turn(one).await;
        let mut second = Box::pin(order.turn(one));
        let mut third = Box::pin(order.turn(one));
        assert!(is_granted(&mut second).await.is_none() && is_granted(&mut third).await.is_none());
        drop(order.turn(other).await);
        drop(first);
        assert!(is_granted(&mut third).await.is_none(), "the second comes first");
        let second = is_granted(&mut second).await.expect("it is its turn");
        drop(second);
        drop(is_granted(&mut third).await.expect("it is its turn"));
        drop(third);
        assert!(order.queues.lock().unwrap().is_empty());
    }

    #[tokio::test]
    async fn a_wait_that_is_given_up_leaves_nothing() {
        let order = Order::default();
        let subject = Subject::Request(RequestId([1; 16]));
        let first = order.turn(subject).await;
        let mut second = Box::pin(order.turn(subject));
        assert!(is_granted(&mut second).await.is_none());
        drop(first);
        drop(second);
        assert!(order.queues.lock().unwrap().is_empty());
    }
}
