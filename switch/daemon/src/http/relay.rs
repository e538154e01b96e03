//! Relays bytes between an `attach` or `exec` client and the container's shim.
//!
//! Each direction has one buffer of [`BUFFER_BYTES`], and reads only when that buffer is empty. A client that does not read
//! therefore blocks the shim, and with it the process. The directions are independent, so the process's final output arrives even
//! if the client's last input cannot be delivered. (`tokio::io::copy_bidirectional` would stop both directions at the first
//! error.)
//!
//! A client that half-closes its connection sends no more input but still receives output. If the client closes the connection
//! completely, the shim hangs up on an exec process.

use std::io;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;

use hyper::body::Bytes;
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, copy_bidirectional};
use tokio::net::unix::{ReadHalf, WriteHalf};
use tokio::net::{TcpStream, UnixStream};
use tokio::time::timeout;

use vswitch_runtime::Shim;

const BUFFER_BYTES: usize = 64 << 10;
/// Interval for polling whether the client has disconnected, used while the relay is not reading from the client.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of reads that discard pending client input before the connection is closed. The kernel resets a connection that
/// is closed with unread input.
const LAST_READS_MAX: usize = 64;

/// Relays until the shim has closed its connection and all output is delivered, or until the client disconnects. `exec`
/// identifies the client's exec process, if there is one.
pub async fn relay(upgraded: Upgraded, mut shim_stream: UnixStream, exec: Option<(Arc<Shim>, u64)>) {
    let Ok(parts) = upgraded.downcast::<TokioIo<UnixStream>>() else {
        tracing::error!("cannot relay an upgraded HTTP connection: it is not a Unix socket connection");
        return;
    };
    let client = parts.io.into_inner();
    if pass(client, parts.read_buf, &mut shim_stream).await == End::ClientGone
        && let Some((shim, number)) = exec
        && let Err(error) = shim.hang_up(number).await
    {
        // Most likely the container has exited.
        tracing::debug!(%error, "cannot send a hangup to an exec process after its client disconnected");
    }
}

/// Relays bytes between a client and a TCP connection. Each direction closes independently, and both stop when the client
/// disconnects.
pub async fn pass_connection(upgraded: Upgraded, mut connection: TcpStream) {
    let Ok(parts) = upgraded.downcast::<TokioIo<UnixStream>>() else {
        tracing::error!("cannot relay an upgraded HTTP connection: it is not a Unix socket connection");
        return;
    };

    let mut client = parts.io.into_inner();
    let probe = Probe(client.as_fd().try_clone_to_owned());
    let passed = async {
        connection.write_all(&parts.read_buf).await?;
        copy_bidirectional(&mut client, &mut connection).await
    };

    // An error means that one side has closed, which the other side will notice.
    tokio::select! {
        _ = passed => {}
        () = probe.gone() => {}
    }
}

#[derive(Debug, PartialEq, Eq)]
enum End {
    ShimClosed,
    ClientGone,
}

async fn pass(client: impl AsyncRead + AsyncWrite + AsFd, first: Bytes, shim: &mut UnixStream) -> End {
    let probe = Probe(client.as_fd().try_clone_to_owned());
    let (mut from_client, mut to_client) = tokio::io::split(client);
    let (mut from_shim, mut to_shim) = shim.split();

    let end = tokio::select! {
        end = output(&mut from_shim, &mut to_client) => end,
        () = input(&mut from_client, first, &mut to_shim, &probe) => End::ClientGone,
    };

    if end == End::ShimClosed {
        // This fails only if the client has already disconnected.
        let _ = to_client.shutdown().await;
        let mut rest = vec![0; BUFFER_BYTES];
        for _ in 0..LAST_READS_MAX {
            let read = timeout(Duration::ZERO, from_client.read(&mut rest)).await;
            if !matches!(read, Ok(Ok(1..))) {
                break;
            }
        }
    }

    end
}

async fn output(shim: &mut ReadHalf<'_>, client: &mut (impl AsyncWrite + Unpin)) -> End {
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        match shim.read(&mut buffer).await {
            // If the shim closes its socket with unread input, the read fails with a reset. All of the shim's output has arrived
            // by then.
            Ok(0) | Err(_) => return End::ShimClosed,
            Ok(length) => {
                if client.write_all(&buffer[..length]).await.is_err() {
                    return End::ClientGone;
                }
            }
        }
    }
}

/// Relays the client's input to the shim, and returns when the client disconnects.
async fn input(client: &mut (impl AsyncRead + Unpin), first: Bytes, shim: &mut WriteHalf<'_>, probe: &Probe) {
    let mut buffer = vec![0; BUFFER_BYTES];
    let mut takes_more = forward(shim, &first, probe).await;

    loop {
        match client.read(&mut buffer).await {
            Err(_) => return,
            Ok(0) if probe.is_gone() => return,
            Ok(0) => break,
            Ok(length) if takes_more => takes_more = forward(shim, &buffer[..length], probe).await,
            // The shim has closed. Keep reading to detect when the client disconnects.
            Ok(_) => {}
        }
        if probe.is_gone() && !takes_more {
            return;
        }
    }

    // An error means that the shim has closed its socket. The output relay detects that too.
    let _ = shim.shutdown().await;
    probe.gone().await;
}

/// Writes input to the shim. Returns `false` if the shim accepts no more input, or if the client disconnected while the write was
/// blocked.
async fn forward(shim: &mut WriteHalf<'_>, bytes: &[u8], probe: &Probe) -> bool {
    tokio::select! {
        // Try the write first, so that input sent before a disconnect is delivered if the shim accepts it immediately.
        biased;
        written = shim.write_all(bytes) => written.is_ok(),
        () = probe.gone() => false,
    }
}

/// A duplicate of the client's socket, used to poll whether the connection is closed.
struct Probe(io::Result<std::os::fd::OwnedFd>);

impl Probe {
    fn is_gone(&self) -> bool {
        // Without a duplicate descriptor, a disconnect looks like a half-close, so assume that the client is still connected.
        let Ok(fd) = &self.0 else { return false };
        let mut polled = [PollFd::new(fd.as_fd(), PollFlags::empty())];
        let flags = poll(&mut polled, PollTimeout::ZERO).ok().and_then(|_| polled[0].revents());
        flags.is_some_and(|flags| flags.intersects(PollFlags::POLLHUP | PollFlags::POLLERR))
    }

    async fn gone(&self) {
        while !self.is_gone() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn read_all(stream: &mut UnixStream) -> Vec<u8> {
        let mut all = Vec::new();
        // A reset after all the data also counts as the end of the stream.
        let _ = stream.read_to_end(&mut all).await;
        all
    }

    #[tokio::test]
    async fn the_last_output_arrives_although_the_last_input_does_not() {
        for _ in 0..200 {
            let (mut client, ours) = UnixStream::pair().unwrap();
            let (mut shim_ours, mut shim) = UnixStream::pair().unwrap();
            let relay = tokio::spawn(async move { pass(ours, Bytes::new(), &mut shim_ours).await });
            shim.write_all(&[7; 1000]).await.unwrap();
            drop(shim);
            let _ = client.write_all(b"typed too late").await;
            assert_eq!(read_all(&mut client).await.len(), 1000);
            assert_eq!(relay.await.unwrap(), End::ShimClosed);
        }
    }

    #[tokio::test]
    async fn the_end_of_input_is_not_the_end_of_the_client() {
        let (mut client, ours) = UnixStream::pair().unwrap();
        let (mut shim_ours, mut shim) = UnixStream::pair().unwrap();
        let relay = tokio::spawn(async move { pass(ours, Bytes::from_static(b"a"), &mut shim_ours).await });
        client.write_all(b"ll").await.unwrap();
        client.shutdown().await.unwrap();
        assert_eq!(read_all(&mut shim).await, b"all");
        shim.write_all(b"answer").await.unwrap();
        drop(shim);
        assert_eq!(read_all(&mut client).await, b"answer");
        assert_eq!(relay.await.unwrap(), End::ShimClosed);
    }

    #[tokio::test]
    async fn last_words_of_a_client_arrive() {
        for _ in 0..100 {
            let (mut client, ours) = UnixStream::pair().unwrap();
            let (mut shim_ours, mut shim) = UnixStream::pair().unwrap();
            client.write_all(b"last words").await.unwrap();
            drop(client);
            assert_eq!(pass(ours, Bytes::new(), &mut shim_ours).await, End::ClientGone);
            drop(shim_ours);
            assert_eq!(read_all(&mut shim).await, b"last words");
        }
    }

    #[tokio::test]
    async fn a_client_that_is_gone_is_noticed_while_its_input_waits() {
        let (mut client, ours) = UnixStream::pair().unwrap();
        let (mut shim_ours, shim) = UnixStream::pair().unwrap();
        let relay = tokio::spawn(async move { pass(ours, Bytes::new(), &mut shim_ours).await });
        // The other end does not read, so this write stalls once every buffer is full.
        let full = tokio::time::timeout(Duration::from_millis(200), client.write_all(&[0; 4 << 20])).await;
        assert!(full.is_err());
        drop(client);
        assert_eq!(relay.await.unwrap(), End::ClientGone);
        drop(shim);
    }
}
