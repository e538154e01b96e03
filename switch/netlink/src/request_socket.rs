//! A socket for rtnetlink requests that works without tokio's I/O driver, which would use four more file descriptors.
//!
//! The kernel queues its reply before `send` returns, and queues each further part of a dump before `recv` returns. There is
//! therefore never anything to wait for. This does not hold for notifications, which need an ordinary asynchronous socket.

use std::io;
use std::task::{Context, Poll};

use rtnetlink::sys::{AsyncSocket, Socket, SocketAddr};

pub struct RequestSocket(Socket);

fn pending_if_empty<T>(received: io::Result<T>) -> Poll<io::Result<T>> {
    match received {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Poll::Pending,
        received => Poll::Ready(received),
    }
}

impl AsyncSocket for RequestSocket {
    fn from_socket(socket: Socket) -> io::Result<RequestSocket> {
        socket.set_nonblocking(true)?;
        Ok(RequestSocket(socket))
    }

    fn socket_ref(&self) -> &Socket {
        &self.0
    }

    fn poll_send(&self, context: &mut Context<'_>, request: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_send_to(context, request, &SocketAddr::new(0, 0))
    }

    fn poll_send_to(
        &self,
        context: &mut Context<'_>,
        request: &[u8],
        to: &SocketAddr,
    ) -> Poll<io::Result<usize>> {
        // The task that sends also receives, and must run again to read the reply.
        context.waker().wake_by_ref();
        Poll::Ready(self.0.send_to(request, to, 0))
    }

    fn poll_recv(&self, context: &mut Context<'_>, buffer: &mut [u8]) -> Poll<io::Result<usize>> {
        self.poll_recv_from(context, buffer).map_ok(|(length, _)| length)
    }

    fn poll_recv_from(
        &self,
        _: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<(usize, SocketAddr)>> {
        pending_if_empty(self.0.recv_from(buffer, 0))
    }

    fn poll_recv_from_full(&self, _: &mut Context<'_>) -> Poll<io::Result<(Vec<u8>, SocketAddr)>> {
        pending_if_empty(self.0.recv_from_full())
    }
}
