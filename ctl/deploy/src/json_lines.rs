//! Reads and writes messages as lines of JSON.

use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt};

/// Maximum size of a request or response, in bytes. Even the largest lab needs only a fraction of this.
const MESSAGE_BYTES_MAX: usize = 64 << 20;

/// Reads one line of JSON, skipping empty keepalive lines. Returns `None` at the end of the input.
pub async fn receive<T: for<'a> Deserialize<'a>>(
    from: &mut (impl AsyncBufRead + Unpin),
) -> Result<Option<T>, String> {
    let mut line = Vec::new();
    loop {
        let read = (&mut *from).take(MESSAGE_BYTES_MAX as u64).read_until(b'\n', &mut line).await;
        read.map_err(|error| error.to_string())?;
        match &line[..] {
            [] => return Ok(None),
            b"\n" => line.clear(),
            _ => break,
        }
    }
    let shown = || String::from_utf8_lossy(&line[..line.len().min(80)]).trim().to_owned();
    serde_json::from_slice(&line).map(Some).map_err(|_| shown())
}

/// Serializes a message as one line of JSON.
pub fn line(message: &impl Serialize) -> Vec<u8> {
    let mut line = serde_json::to_vec(message).expect("it is plain data");
    line.push(b'\n');
    line
}
