//! Handler for `/v1/events`, which streams every change as a server-sent event.

use std::convert::Infallible;
use std::time::Duration;

use axum::extract::State;
use axum::http::{HeaderMap, Uri};
use axum::response::sse::{Event, KeepAlive, Sse};
use serde::Deserialize;
use tokio_stream::Stream;
use tokio_stream::StreamExt;

use super::failure::{Failure, invalid, query};
use crate::control::Control;
use crate::shared::now_ms;

#[derive(Deserialize)]
struct Times {
    since_ms: Option<u64>,
    until_ms: Option<u64>,
}

pub async fn events(
    State(control): State<Control>,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Sse<impl Stream<Item = Result<Event, Infallible>>>, Failure> {
    let after = match headers.get("last-event-id") {
        None => None,
        Some(value) => {
            let seq = value.to_str().ok().and_then(|text| text.parse::<u64>().ok());
            Some(seq.ok_or_else(|| invalid("Last-Event-ID is not the id of an event"))?)
        }
    };
    let Times { since_ms, until_ms } = query(&uri)?;

    let feed = &control.daemon.feed;
    let events = match since_ms.filter(|_| after.is_none()) {
        Some(since_ms) => feed.since(since_ms),
        None => feed.subscribe(after),
    };
    let events = match until_ms {
        Some(until_ms) => events.until(until_ms, now_ms()),
        None => events,
    };

    let events = events.map(|event| {
        let data = serde_json::to_string(&event).expect("an event has only string keys");
        Ok(Event::default().id(event.seq.to_string()).event(&event.kind).data(data))
    });
    Ok(Sse::new(events).keep_alive(KeepAlive::new().interval(Duration::from_secs(15))))
}
