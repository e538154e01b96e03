//! The event stream: every change in the order it was applied, retained for a while for clients that reconnect.
//!
//! Events are stored once, in a ring buffer, and a reader is only a position in that buffer. A slow reader therefore uses no
//! extra memory. If a reader falls so far behind that its next event has been evicted, its stream ends with a `drop` event.

use std::collections::{BTreeMap, VecDeque};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Sleep;
use tokio_stream::Stream;
use tokio_stream::wrappers::WatchStream;
use vswitch_proto::api::Event;
use vswitch_proto::command::{Command, DockerChange, OwnedChange};
use vswitch_proto::id::{ContainerId, NetworkId};

use vswitch_state::shared::Node;
use vswitch_state::{Container, Network, Shared, View};
use vswitch_sys::lock;

/// Maximum number of events retained for clients that reconnect or read slowly.
pub const KEPT_MAX: usize = 4096;

/// Maximum total size of a container's label names and values, in bytes. Larger label sets are omitted from the container's
/// events, which keeps the retained events within a few MiB.
const LABELS_BYTES_MAX: usize = 4096;

pub struct Feed {
    ring: Arc<Ring>,
}

struct Ring {
    inner: Mutex<RingBuffer>,
    next: watch::Sender<u64>,
}

struct RingBuffer {
    kept: VecDeque<Arc<Event>>,
    next_seq: u64,
}

/// A client's position in the event stream. If the client is too slow, the stream ends with a `drop` event.
pub struct Reader {
    ring: Arc<Ring>,
    /// An event to deliver before all others.
    first: Option<Event>,
    /// Sequence number of the next event, or `None` once the stream has ended.
    at: Option<u64>,
    changes: WatchStream<u64>,
    end: Option<Deadline>,
}

struct Deadline {
    at_ms: u64,
    is_due: Pin<Box<Sleep>>,
}

#[derive(Debug, PartialEq, Eq)]
pub struct NewEvent {
    pub kind: &'static str,
    pub action: &'static str,
    pub id: String,
    pub name: String,
    pub attributes: BTreeMap<String, String>,
}

impl Feed {
    /// Creates an empty feed. Sequence numbers start from the current time, so that a number from a previous daemon is recognized
    /// as old.
    pub fn new(now_ms: u64) -> Feed {
        let next_seq = now_ms << 10;
        let inner = Mutex::new(RingBuffer { kept: VecDeque::new(), next_seq });
        Feed { ring: Arc::new(Ring { inner, next: watch::Sender::new(next_seq) }) }
    }

    /// Appends events with the timestamp `at_ms`, in milliseconds since the Unix epoch.
    pub fn publish(&self, at_ms: u64, events: Vec<NewEvent>) {
        let mut inner = lock(&self.ring.inner);
        for event in events {
            let NewEvent { kind, action, id, name, attributes } = event;
            let seq = inner.next_seq;
            let event = Event { seq, at_ms, kind: kind.into(), action: action.into(), id, name, attributes };
            inner.next_seq += 1;
            if inner.kept.len() == KEPT_MAX {
                inner.kept.pop_front();
            }
            inner.kept.push_back(Arc::new(event));
        }
        self.ring.next.send_replace(inner.next_seq);
    }

    /// Subscribes to new events, first replaying those that follow the sequence number `after`. If any of them were evicted, the
    /// stream starts with a `resync` event, which tells the client to reload the whole state.
    pub fn subscribe(&self, after: Option<u64>) -> Reader {
        let inner = lock(&self.ring.inner);
        let first_kept = inner.first_kept();
        let next_seq = inner.next_seq;
        let missed = |after: u64| after + 1 < first_kept || after >= next_seq;
        let (first, at) = match after {
            Some(after) if missed(after) => (Some(of_stream("resync", next_seq - 1)), next_seq),
            Some(after) => (None, after + 1),
            None => (None, next_seq),
        };
        self.reader(first, at)
    }

    /// Subscribes to new events, first replaying the retained events since `at_ms`, in milliseconds since the Unix epoch.
    pub fn since(&self, at_ms: u64) -> Reader {
        let inner = lock(&self.ring.inner);
        let older = inner.kept.iter().take_while(|event| event.at_ms < at_ms).count();
        self.reader(None, inner.first_kept() + older as u64)
    }

    fn reader(&self, first: Option<Event>, at: u64) -> Reader {
        let changes = WatchStream::from_changes(self.ring.next.subscribe());
        Reader { ring: Arc::clone(&self.ring), first, at: Some(at), changes, end: None }
    }
}

impl RingBuffer {
    fn first_kept(&self) -> u64 {
        self.next_seq - self.kept.len() as u64
    }
}

impl Reader {
    /// Sets the stream to end at `at_ms`, in milliseconds since the Unix epoch.
    pub fn until(mut self, at_ms: u64, now_ms: u64) -> Reader {
        let left = Duration::from_millis(at_ms.saturating_sub(now_ms));
        self.end = Some(Deadline { at_ms, is_due: Box::pin(tokio::time::sleep(left)) });
        self
    }

    /// Returns the next event, `Some(None)` if none is available yet, or `None` if the stream has ended.
    fn try_next(&mut self) -> Option<Option<Arc<Event>>> {
        if let Some(first) = self.first.take() {
            return Some(Some(Arc::new(first)));
        }
        let at = self.at?;
        let inner = lock(&self.ring.inner);
        let Some(ahead) = at.checked_sub(inner.first_kept()) else {
            self.at = None;
            return Some(Some(Arc::new(of_stream("drop", at - 1))));
        };
        let event = inner.kept.get(ahead as usize).map(Arc::clone);
        self.at = Some(at + u64::from(event.is_some()));
        Some(event)
    }
}

impl Stream for Reader {
    type Item = Arc<Event>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Arc<Event>>> {
        loop {
            match self.try_next() {
                None => return Poll::Ready(None),
                Some(Some(event)) => {
                    let is_wanted = self.end.as_ref().is_none_or(|end| event.at_ms <= end.at_ms);
                    return Poll::Ready(is_wanted.then_some(event));
                }
                Some(None) => {}
            }

            if self.end.as_mut().is_some_and(|end| end.is_due.as_mut().poll(cx).is_ready()) {
                return Poll::Ready(None);
            }

            match Pin::new(&mut self.changes).poll_next(cx) {
                Poll::Ready(Some(_)) => {}
                Poll::Ready(None) => return Poll::Ready(None),
                Poll::Pending => return Poll::Pending,
            }
        }
    }
}

/// Creates a `resync` or `drop` event, which describes the stream itself.
fn of_stream(action: &str, seq: u64) -> Event {
    Event {
        seq,
        at_ms: 0,
        kind: "stream".into(),
        action: action.into(),
        id: String::new(),
        name: String::new(),
        attributes: BTreeMap::new(),
    }
}

pub fn events(command: &Command, old: View<'_>, new: View<'_>) -> Vec<NewEvent> {
    match command {
        Command::CreateNetwork(create) => vec![network(new, &create.id, "create", None)],
        Command::RemoveNetwork { network: id } => vec![network(old, id, "destroy", None)],
        Command::CreateContainer(create) => {
            let mut events = vec![container(new, &create.id, "create", BTreeMap::new())];
            events.extend(links(new, &create.id, "connect"));
            events
        }
        Command::StartContainer { container: id, .. } => {
            let mut events = Vec::new();
            if old.local.endpoints_of(id).next().is_none() {
                events.extend(links(new, id, "connect"));
            }
            events.push(container(new, id, "start", BTreeMap::new()));
            events
        }
        Command::ContainerExited { container: id, exit_code, .. } => {
            let mut events = links(old, id, "disconnect");
            let attributes = BTreeMap::from([("exitCode".to_owned(), exit_code.to_string())]);
            events.push(container(new, id, "die", attributes));
            events
        }
        Command::RemoveContainer { container: id } => {
            let mut events = links(old, id, "disconnect");
            events.push(container(old, id, "destroy", BTreeMap::new()));
            events
        }
        Command::Connect { container, attachment, .. } => {
            vec![network(new, &attachment.network, "connect", Some(container))]
        }
        Command::Disconnect { container, network: id } => {
            vec![network(old, id, "disconnect", Some(container))]
        }
        Command::Owned(change) => owned(change, old, new),
        Command::Docker(change) => docker(change, old, new),
        Command::StopByHand { .. } | Command::Renumber { .. } => Vec::new(),
        Command::RenameContainer { container: id, .. } => {
            let before = old.local.container(id).map(|container| container.name.to_string());
            let attributes = BTreeMap::from([("oldName".to_owned(), before.unwrap_or_default())]);
            vec![container(new, id, "rename", attributes)]
        }
        Command::UpdateContainer { container: id, .. }
        | Command::ChangePorts { container: id, .. }
        | Command::LimitTraffic { container: id, .. }
        | Command::Impair { container: id, .. }
        | Command::ImpairWithRules { container: id, .. }
        | Command::ImpairInbound { container: id, .. }
        | Command::SetLink { container: id, .. } => {
            vec![container(new, id, "update", BTreeMap::new())]
        }
        Command::NoteNetwork { .. } | Command::NoteNamespace { .. } | Command::Publish { .. } => Vec::new(),
    }
}

fn docker(change: &DockerChange, old: View<'_>, new: View<'_>) -> Vec<NewEvent> {
    match change {
        DockerChange::AddNetwork { local: Some(create), .. } => {
            vec![network(new, &create.id, "create", None)]
        }
        DockerChange::RemoveNetwork { network: id } if old.local.belongs_to_docker(id) => {
            vec![network(old, id, "destroy", None)]
        }
        DockerChange::NameNetwork { network: id, .. } => vec![network(new, id, "rename", None)],
        _ => Vec::new(),
    }
}

fn owned(change: &OwnedChange, old: View<'_>, new: View<'_>) -> Vec<NewEvent> {
    match change {
        OwnedChange::Join { endpoint, .. } => links(new, endpoint, "connect"),
        OwnedChange::Leave { endpoint } => links(old, endpoint, "disconnect"),
        OwnedChange::Describe { endpoint, .. } => {
            vec![container(new, endpoint, "rename", BTreeMap::new())]
        }
        OwnedChange::Add(_) | OwnedChange::Remove { .. } | OwnedChange::Publish { .. } => Vec::new(),
    }
}

/// Returns the events for changes to the cluster's networks and nodes. Container events are published only on the container's own
/// node.
pub fn shared_events(old: &Shared, new: &Shared) -> Vec<NewEvent> {
    let network = |network: &Network, action| NewEvent {
        kind: "network",
        action,
        id: network.id.to_string(),
        name: network.name.to_string(),
        attributes: BTreeMap::new(),
    };
    let node = |node: &Node, action| NewEvent {
        kind: "node",
        action,
        id: node.id.0.to_string(),
        name: node.info.name.to_string(),
        attributes: BTreeMap::new(),
    };

    let mut events: Vec<NewEvent> =
        old.networks().filter(|n| new.network(&n.id).is_none()).map(|n| network(n, "destroy")).collect();
    events.extend(new.networks().filter(|n| old.network(&n.id).is_none()).map(|n| network(n, "create")));

    if !new.shares_nodes(old) {
        events.extend(old.nodes().filter(|n| new.node(n.id).is_none()).map(|n| node(n, "remove")));
        events.extend(new.nodes().filter_map(|n| match old.node(n.id) {
            None => Some(node(n, "create")),
            Some(before) if before != n => Some(node(n, "update")),
            Some(_) => None,
        }));
    }
    events
}

fn network(
    view: View<'_>,
    id: &NetworkId,
    action: &'static str,
    container: Option<&ContainerId>,
) -> NewEvent {
    let name = view.network(id).map(|network| network.name.to_string()).unwrap_or_default();
    let mut attributes = BTreeMap::new();
    if let Some(id) = container {
        attributes.insert("container".to_owned(), id.to_string());
        attributes.extend(owner(view, id));
    }
    NewEvent { kind: "network", action, id: id.to_string(), name, attributes }
}

/// Returns the `owner` attribute, which names the program that manages a container.
fn owner(view: View<'_>, id: &ContainerId) -> Option<(String, String)> {
    view.local.container(id).map(|container| ("owner".to_owned(), container.kind.name().to_owned()))
}

fn container(
    view: View<'_>,
    id: &ContainerId,
    action: &'static str,
    facts: BTreeMap<String, String>,
) -> NewEvent {
    let container = view.local.container(id);
    let name = container.map(|container| container.name.to_string()).unwrap_or_default();
    let labels = container.map(Container::labels);
    let bytes =
        |labels: &BTreeMap<String, String>| labels.iter().map(|(k, v)| k.len() + v.len()).sum::<usize>();
    let mut attributes =
        labels.filter(|labels| bytes(labels) <= LABELS_BYTES_MAX).cloned().unwrap_or_default();
    // Built-in attributes override labels with the same name.
    attributes.extend(facts);
    attributes.extend(owner(view, id));
    NewEvent { kind: "container", action, id: id.to_string(), name, attributes }
}

fn links(view: View<'_>, id: &ContainerId, action: &'static str) -> Vec<NewEvent> {
    view.local.endpoints_of(id).map(|endpoint| network(view, &endpoint.network, action, Some(id))).collect()
}

#[cfg(test)]
mod tests {
    use tokio_stream::StreamExt;

    use super::*;

    fn event(id: u32) -> NewEvent {
        NewEvent {
            kind: "network",
            action: "create",
            id: id.to_string(),
            name: String::new(),
            attributes: BTreeMap::new(),
        }
    }

    fn drain(reader: &mut Reader) -> Vec<String> {
        let next = || reader.try_next().flatten();
        std::iter::from_fn(next).map(|e| format!("{}{}", e.action, e.id)).collect()
    }

    #[tokio::test]
    async fn a_reader_that_comes_back_misses_nothing() {
        let feed = Feed::new(1);
        let mut reader = feed.subscribe(None);
        feed.publish(0, vec![event(1), event(2)]);
        let first = reader.next().await.unwrap();
        assert_eq!(first.id, "1");
        drop(reader);
        feed.publish(0, vec![event(3)]);
        assert_eq!(drain(&mut feed.subscribe(Some(first.seq))), ["create2", "create3"]);
        assert_eq!(drain(&mut feed.subscribe(None)), [""; 0]);
    }

    #[tokio::test]
    async fn a_reader_that_waits_is_woken() {
        let feed = Feed::new(1);
        let mut readers = [feed.subscribe(None), feed.subscribe(None)];
        let [one, two] = &mut readers;
        let publish = async {
            tokio::task::yield_now().await;
            feed.publish(0, vec![event(1)]);
        };
        let (first, second, ()) = tokio::join!(one.next(), two.next(), publish);
        assert_eq!((first.unwrap().id.as_str(), second.unwrap().id.as_str()), ("1", "1"));
    }

    #[tokio::test(start_paused = true)]
    async fn past_events_are_chosen_by_their_time() {
        let feed = Feed::new(1);
        for at_ms in [10, 20, 30, 40] {
            feed.publish(at_ms, vec![event(at_ms as u32)]);
        }
        assert_eq!(drain(&mut feed.since(20)), ["create20", "create30", "create40"]);
        assert_eq!(drain(&mut feed.since(41)), [""; 0]);
        let ids = |reader: Reader| reader.map(|event| event.id.clone()).collect::<Vec<String>>();
        assert_eq!(ids(feed.since(0).until(30, 50)).await, ["10", "20", "30"]);
        // The paused clock advances automatically while all tasks are idle.
        let (ids, ()) = tokio::join!(ids(feed.since(40).until(1050, 50)), async {
            tokio::time::sleep(Duration::from_millis(500)).await;
            feed.publish(550, vec![event(550)]);
        });
        assert_eq!(ids, ["40", "550"]);
    }

    #[test]
    fn a_gap_is_told() {
        let feed = Feed::new(1);
        feed.publish(0, (0..KEPT_MAX as u32 + 5).map(event).collect());
        // Sequence numbers from a previous daemon, of an evicted event, and from the future.
        for after in [7, (1 << 10) + 2, 1 << 40] {
            assert_eq!(drain(&mut feed.subscribe(Some(after))), ["resync"], "{after}");
        }
    }

    #[test]
    fn a_slow_reader_is_told_and_cut_off() {
        let feed = Feed::new(1);
        let mut reader = feed.subscribe(None);
        feed.publish(0, (0..KEPT_MAX as u32).map(event).collect());
        assert_eq!(reader.try_next().flatten().unwrap().id, "0", "as long as it is kept");
        feed.publish(0, vec![event(1), event(2)]);
        let last = reader.try_next().flatten().unwrap();
        assert_eq!((last.kind.as_str(), last.action.as_str()), ("stream", "drop"));
        assert_eq!(reader.try_next(), None, "that was the end");
        // When the client reconnects, the first event says that it has missed events.
        assert_eq!(drain(&mut feed.subscribe(Some(last.seq))), ["resync"]);
    }
}
