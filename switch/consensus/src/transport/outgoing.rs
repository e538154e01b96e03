//! Outgoing connections to other nodes. A connection is opened when there is something to send, and reopened if it breaks.
#![forbid(unsafe_code)]

use std::collections::HashMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rand::RngExt as _;
use tokio::io::{AsyncRead, AsyncWrite, BufWriter};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep, sleep_until};
use vswitch_proto::id::NodeId;
use vswitch_proto::stored::{Leveled as _, Levels};

use super::backoff::Outage;
use super::dial::{Link, LinkError};
use super::duplicate_check::{OpenConnection, check_answering};
use super::frame::{self, FrameError};
use super::liveness::{Liveness, Pings, QUIET_TIMEOUT, watch_server};
use super::wire::{
    ClientFrame, FRAME_BYTES_MAX, Introduction, Refusal, Request, Response, ServerFrame, decode, encode,
};
use super::{BACKOFF_MAX, BACKOFF_MIN, CallError, Handler, IDLE_TIMEOUT, Transport, locate, nat, relay};
use crate::lock;

/// Smallest change of the estimated round trip that is reported to the handler.
const ROUND_TRIP_STEP_MS: u128 = 50;

pub(super) enum OutgoingItem {
    Message(Vec<u8>),
    Call { request: Request, answer: oneshot::Sender<Result<Response, CallError>> },
}

type PendingCalls = Mutex<HashMap<u64, oneshot::Sender<Result<Response, CallError>>>>;

enum ConnectionEnd {
    Broken(FrameError),
    Malformed,
    Refused(Refusal),
    Idle,
    /// The connection must be reestablished with this node's current credentials, or without its relay.
    Renewed,
    /// The peer was removed from the cluster.
    Forgotten,
}

pub(super) async fn run<S: Handler>(
    transport: Arc<Transport<S>>,
    node: NodeId,
    mut items: mpsc::Receiver<OutgoingItem>,
) {
    let mut backoff = BACKOFF_MIN;
    let liveness = transport.liveness(node);
    let mut outage = Outage::default();
    let mut reason = String::new();

    while let Some(first) = items.recv().await {
        if outage.is_pausing(&liveness) {
            drop_item(&transport, node, first, &reason);
            continue;
        }

        // Subscribe before reading the credentials, so that no change is missed.
        let renewals = transport.renewals.subscribe();
        let link = connect(&transport, node).await;
        liveness.has_failed.store(link.is_err(), Ordering::Relaxed);

        match link {
            Ok(link) => {
                transport.handler.connected(node);
                outage.note_success(&transport);
                std::mem::take(&mut *lock(&liveness.relay.outage));

                let connected = Instant::now();
                let end = serve_connection(&transport, node, link, first, renewals, &mut items).await;
                if matches!(end, ConnectionEnd::Forgotten) {
                    return;
                }

                if connected.elapsed() > BACKOFF_MAX {
                    backoff = BACKOFF_MIN;
                }
                if !matches!(end, ConnectionEnd::Idle | ConnectionEnd::Renewed) {
                    liveness.check();
                    liveness.breaks.send_replace(());
                    note_end(&transport, node, end);
                    pause(&mut backoff).await;
                }
            }
            Err(error) => {
                tracing::debug!(node = node.0, "cannot connect to a node: {error}");
                reason = error.to_string();
                outage.note_failure(&transport, &error, transport.is_behind_nat());

                transport.handler.not_connected(node, &error);
                match error {
                    LinkError::Refused { refusal, .. } => transport.handler.refused(node, refusal),
                    LinkError::Distrusted(_) => transport.handler.refused(node, Refusal::Distrusted),
                    _ => {}
                }

                drop_item(&transport, node, first, &reason);
                while let Ok(item) = items.try_recv() {
                    drop_item(&transport, node, item, &reason);
                }
                transport.handler.unreachable(node);
                pause(&mut backoff).await;
            }
        }
    }
}

fn note_end<S: Handler>(transport: &Transport<S>, node: NodeId, end: ConnectionEnd) {
    match end {
        ConnectionEnd::Refused(refusal) => transport.handler.refused(node, refusal),
        ConnectionEnd::Malformed => {
            transport.counters.malformed.fetch_add(1, Ordering::Relaxed);
            tracing::warn!(
                node = node.0,
                "a node sent a malformed response: run the same version on both nodes"
            );
        }
        ConnectionEnd::Broken(error) => tracing::debug!(node = node.0, "outgoing connection closed: {error}"),
        ConnectionEnd::Idle | ConnectionEnd::Renewed | ConnectionEnd::Forgotten => return,
    }
    transport.handler.unreachable(node);
}

async fn pause(backoff: &mut Duration) {
    let jitter = rand::rng().random_range(0.5..1.0);
    sleep(backoff.mul_f64(jitter)).await;
    *backoff = (*backoff * 2).min(BACKOFF_MAX);
}

fn drop_item<S: Handler>(transport: &Transport<S>, node: NodeId, item: OutgoingItem, reason: &str) {
    match item {
        OutgoingItem::Message(_) => _ = transport.counters.dropped.fetch_add(1, Ordering::Relaxed),
        // The caller may have stopped waiting.
        OutgoingItem::Call { answer, .. } => {
            _ = answer.send(Err(CallError::Unreachable { node, reason: reason.into() }));
        }
    }
}

async fn connect<S: Handler>(transport: &Arc<Transport<S>>, node: NodeId) -> Result<Link, LinkError> {
    if !transport.book().is_behind_nat(node) {
        // If the node has just moved behind a router, the attempts to dial it would take up to ten seconds to fail.
        tokio::select! {
            link = connect_to_ordinary(transport, node) => return take(transport, node, link?),
            () = nat::wait_for_standby(transport, node) => {}
        }
    }

    take(transport, node, nat::connect(transport, node).await?)
}

async fn connect_to_ordinary<S: Handler>(
    transport: &Arc<Transport<S>>,
    node: NodeId,
) -> Result<Link, LinkError> {
    let direct = locate::connect(transport, node, Introduction::Node);
    if transport.is_behind_nat() {
        return relay::unless_direct(transport, node, nat::has_standby(transport, node), direct).await;
    }
    direct.await
}

/// Checks that a newly opened connection reached the real `node`, and not a duplicate or an instance that was restored from a
/// backup.
fn take<S: Handler>(transport: &Arc<Transport<S>>, node: NodeId, link: Link) -> Result<Link, LinkError> {
    match check_answering(transport, node, link.incarnation, link.address) {
        Ok(()) => Ok(link),
        Err(refusal) => {
            transport.handler.refused_duplicate(node, link.address, &refusal);
            Err(LinkError::Duplicate { address: link.address, refusal })
        }
    }
}

async fn serve_connection<S: Handler>(
    transport: &Arc<Transport<S>>,
    node: NodeId,
    link: Link,
    first: OutgoingItem,
    mut renewals: watch::Receiver<()>,
    items: &mut mpsc::Receiver<OutgoingItem>,
) -> ConnectionEnd {
    let Link { stream, levels, incarnation, is_relayed, .. } = link;
    let _open = OpenConnection::new(transport, node, &incarnation);
    let waiting = PendingCalls::default();
    let (reader, writer) = tokio::io::split(stream);
    let encoder = Encoder { node, levels, waiting: &waiting, next_call: 0 };
    let liveness = transport.liveness(node);
    let pings = watch::Sender::new(Pings::new(Instant::now()));
    let measure = |sample| {
        let (before, after) = liveness.measure(sample);
        if before.as_millis() / ROUND_TRIP_STEP_MS != after.as_millis() / ROUND_TRIP_STEP_MS {
            transport.handler.measured(node, after);
        }
    };

    let end = tokio::select! {
        end = read(reader, &waiting, (&liveness, &pings), measure) => end,
        () = watch_server(&liveness, &pings) => ConnectionEnd::Broken(FrameError::Silent),
        // An error means that the transport was dropped, which also stops this task.
        _ = renewals.changed() => ConnectionEnd::Renewed,
        () = relay::wait_until_needless(transport, node, is_relayed) => ConnectionEnd::Renewed,
        end = write(writer, encoder, (&liveness, &pings), first, items) => end,
    };

    let error = || match &end {
        ConnectionEnd::Refused(refusal) => CallError::Unreachable { node, reason: refusal.to_string() },
        _ => CallError::Broken(node),
    };
    for (_, answer) in lock(&waiting).drain() {
        _ = answer.send(Err(error()));
    }
    end
}

async fn read(
    mut reader: impl AsyncRead + Unpin,
    waiting: &PendingCalls,
    (liveness, pings): (&Liveness, &watch::Sender<Pings>),
    measure: impl Fn(Duration),
) -> ConnectionEnd {
    let heard = || pings.send_modify(|pings| pings.heard_at = Instant::now());
    loop {
        let bytes = match frame::read_with_progress(&mut reader, FRAME_BYTES_MAX, QUIET_TIMEOUT, heard).await
        {
            Ok(bytes) => bytes,
            Err(error) => return ConnectionEnd::Broken(error),
        };

        heard();
        liveness.note_heard();

        match decode(&bytes) {
            Some(ServerFrame::Alive) => pings.send_modify(|pings| pings.is_wanted = true),
            Some(ServerFrame::Pong) => pings.send_modify(|pings| {
                pings.note_answer(Instant::now()).into_iter().for_each(&measure);
            }),
            Some(ServerFrame::Answer { id, response }) => {
                if let Some(answer) = lock(waiting).remove(&id) {
                    _ = answer.send(Ok(response));
                }
            }
            Some(ServerFrame::Refused(refusal)) => return ConnectionEnd::Refused(refusal),
            None => return ConnectionEnd::Malformed,
        }
    }
}

async fn write(
    writer: impl AsyncWrite + Unpin,
    mut encoder: Encoder<'_>,
    (liveness, pings): (&Liveness, &watch::Sender<Pings>),
    first: OutgoingItem,
    items: &mut mpsc::Receiver<OutgoingItem>,
) -> ConnectionEnd {
    let mut writer = BufWriter::new(writer);
    let mut checks = liveness.checks.subscribe();
    let mut changes = pings.subscribe();
    let waiting = encoder.waiting;
    let has_calls = || !lock(waiting).is_empty();
    let mut used = Instant::now();
    let mut next = Some(first);

    loop {
        let is_busy = next.is_some() || has_calls();
        let is_due = pings.borrow().next(is_busy) <= Instant::now();
        let written = async {
            if is_due {
                lock(waiting).retain(|_, answer| !answer.is_closed());
                pings.send_modify(|pings| pings.note_sent(Instant::now()));
                frame::write(&mut writer, &encode(&ClientFrame::Alive)).await?;
            } else if next.is_some() {
                pings.send_if_modified(|pings| !std::mem::replace(&mut pings.is_wanted, true));
            }

            // All queued frames are flushed together.
            while let Some(item) = next.take().or_else(|| items.try_recv().ok()) {
                let Some(bytes) = encoder.prepare(item) else { continue };
                frame::write(&mut writer, &bytes).await?;
                used = Instant::now();
            }
            frame::flush(&mut writer).await
        };
        if let Err(error) = written.await {
            return ConnectionEnd::Broken(error);
        }

        let is_busy = has_calls();
        let next_ping = changes.borrow_and_update().next(is_busy);
        tokio::select! {
            item = items.recv() => match item {
                Some(item) => next = Some(item),
                None => return ConnectionEnd::Forgotten,
            },
            () = sleep_until(next_ping) => if used.elapsed() > IDLE_TIMEOUT && !has_calls() {
                return ConnectionEnd::Idle;
            },
            _ = changes.changed() => {}
            _ = checks.changed() => pings.send_modify(|pings| pings.is_wanted = true),
        }
    }
}

struct Encoder<'a> {
    node: NodeId,
    levels: Levels,
    waiting: &'a PendingCalls,
    next_call: u64,
}

impl Encoder<'_> {
    /// Encodes a queued message or request as a frame. If the peer's version is too old to decode the request, reports an error
    /// to the caller and returns `None`.
    fn prepare(&mut self, item: OutgoingItem) -> Option<Vec<u8>> {
        match item {
            OutgoingItem::Message(bytes) => Some(encode(&ClientFrame::Group(bytes))),
            OutgoingItem::Call { request, answer } if !self.levels.include(request.level()) => {
                // The caller may have stopped waiting.
                _ = answer.send(Err(CallError::Older(self.node)));
                None
            }
            OutgoingItem::Call { request, answer } => {
                let id = self.next_call;
                self.next_call += 1;
                lock(self.waiting).insert(id, answer);
                Some(encode(&ClientFrame::Call { id, request }))
            }
        }
    }
}
