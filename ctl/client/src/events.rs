//! `GET /v1/events`: server-sent events (HTML standard, section 9.2.6), resumed with `Last-Event-ID` after a broken
//! connection.

use std::collections::VecDeque;
use std::time::Duration;

use http_body_util::BodyExt;
use hyper::body::Incoming;
use vswitch_proto::api::Event;

use crate::call::Call;
use crate::client::Client;
use crate::decode::decode;
use crate::error::Error;

/// Maximum size of an event, in bytes.
const EVENT_BYTES_MAX: usize = 1 << 20;
const RECONNECT_PAUSE: Duration = Duration::from_millis(500);
/// Maximum number of reconnection attempts. Together, the attempts take one minute.
const RECONNECTS_MAX: u32 = 120;

/// A live stream of the daemon's events.
#[derive(Debug)]
pub struct Events {
    client: Client,
    body: Incoming,
    decoder: Decoder,
    received: VecDeque<String>,
    /// Sequence number of the last event that was returned.
    last: Option<u64>,
    /// The original request, which is repeated when reconnecting.
    call: Call,
}

impl Events {
    /// Subscribes to events until `until_ms`. If `since_ms` is given, the stream starts with the stored events since that time.
    /// Both times are in milliseconds since the Unix epoch.
    ///
    /// # Errors
    /// As [`Client::fetch`].
    pub async fn between(
        client: Client,
        since_ms: Option<u64>,
        until_ms: Option<u64>,
    ) -> Result<Events, Error> {
        let times = [("since_ms", since_ms), ("until_ms", until_ms)];
        let given = times.into_iter().filter_map(|(key, time_ms)| Some((key, time_ms?)));
        let call =
            given.fold(Call::get(&["events"]), |call, (key, time_ms)| call.query(key, &time_ms.to_string()));
        let body = client.body(call.clone()).await?;
        let (decoder, received) = Default::default();
        Ok(Events { client, body, decoder, received, last: None, call })
    }

    /// Waits for the next event. Returns `None` when the connection has closed; see [`Events::resume`].
    ///
    /// # Errors
    /// When the stream does not match vswitchd's API.
    pub async fn next(&mut self) -> Result<Option<Event>, Error> {
        loop {
            if let Some(data) = self.received.pop_front() {
                let event: Event = decode(data.as_bytes())?;
                self.last = Some(event.seq);
                return Ok(Some(event));
            }
            let Some(Ok(frame)) = self.body.frame().await else { return Ok(None) };
            let Ok(bytes) = frame.into_data() else { continue };
            self.received.extend(self.decoder.push(&bytes)?);
        }
    }

    /// Reconnects after the connection has closed. The daemon replays the missed events that it still has.
    ///
    /// # Errors
    /// When the daemon is unreachable for one minute, or rejects the request.
    pub async fn resume(&mut self) -> Result<(), Error> {
        (self.decoder, self.received) = Default::default();
        let mut attempt = 0;
        self.body = loop {
            tokio::time::sleep(RECONNECT_PAUSE).await;
            attempt += 1;
            let mut call = self.call.clone();
            call.last_event_id = self.last;
            match self.client.body(call).await {
                Err(error) if error.is_unreachable() && attempt < RECONNECTS_MAX => {}
                result => break result?,
            }
        };
        Ok(())
    }
}

/// Extracts the `data` fields from a stream of server-sent events. Comments and other fields are skipped. The sequence number for
/// `Last-Event-ID` is also contained in the data.
#[derive(Debug, Default)]
struct Decoder {
    line: Vec<u8>,
    data: Option<String>,
}

impl Decoder {
    fn push(&mut self, bytes: &[u8]) -> Result<Vec<String>, Error> {
        let too_long = || Error::Foreign("an event of more than 1 MiB".into());

        let mut events = Vec::new();
        for &byte in bytes {
            if byte != b'\n' {
                self.line.push(byte);
                if self.line.len() > EVENT_BYTES_MAX {
                    return Err(too_long());
                }
                continue;
            }

            let line = std::mem::take(&mut self.line);
            let line = String::from_utf8_lossy(line.strip_suffix(b"\r").unwrap_or(&line));
            if line.is_empty() {
                events.extend(self.data.take());
            } else if let Some(text) = line.strip_prefix("data:") {
                let text = text.strip_prefix(' ').unwrap_or(text);
                let data = self.data.get_or_insert_default();
                if data.len() + text.len() > EVENT_BYTES_MAX {
                    return Err(too_long());
                }

                let newline = if data.is_empty() { "" } else { "\n" };
                data.push_str(newline);
                data.push_str(text);
            }
        }

        Ok(events)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_are_found_however_they_are_cut() {
        let stream = ": keep-alive\n\nid: 1\nevent: x\ndata: {\"a\":1}\n\ndata:one\r\ndata: two\r\n\r\ndata: unfinished\n";
        for step in [1, 2, 7, stream.len()] {
            let mut decoder = Decoder::default();
            let mut seen = Vec::new();
            for chunk in stream.as_bytes().chunks(step) {
                seen.extend(decoder.push(chunk).unwrap());
            }
            assert_eq!(seen, ["{\"a\":1}", "one\ntwo"]);
        }
    }

    #[test]
    fn endless_events_are_refused() {
        assert!(Decoder::default().push(&vec![b'x'; EVENT_BYTES_MAX + 1]).is_err());
        let mut decoder = Decoder::default();
        let line = [b"data:".to_vec(), vec![b'x'; EVENT_BYTES_MAX / 2], b"\n".to_vec()].concat();
        assert!(decoder.push(&line).is_ok() && decoder.push(&line).is_ok());
        assert!(decoder.push(&line).is_err());
    }
}
