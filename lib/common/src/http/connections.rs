//! The connections of an admin port. Their number and duration are limited, so that they cannot use
//! up the file descriptors of the process.

use std::{
    collections::VecDeque,
    io,
    pin::Pin,
    sync::{Arc, Weak},
    task::{Context, Poll},
    time::Duration,
};

use hyper::rt::{Read, ReadBufCursor, Write};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::{TcpListener, TcpStream},
};

use crate::{env::Env, shutdown::Shutdown};

/// The most connections. A further one closes the oldest, so that health checks and people can
/// always connect.
const MAX: usize = 64;
/// The pause after a failed accept.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// Accepts connections.
pub(super) struct Connections {
    pub(super) env: Env,
    pub(super) listener: TcpListener,
    /// The time limit for sending a request, and for accepting the next part of an answer.
    pub(super) idle_limit: Duration,
    /// Open connections, the oldest one first. Triggering the shutdown of a connection closes it.
    pub(super) open: VecDeque<Weak<Shutdown>>,
}

impl Connections {
    pub(super) async fn accept(&mut self) -> Connection {
        loop {
            match self.listener.accept().await {
                Ok((stream, _address)) => return self.admit(stream),
                Err(error) => {
                    tracing::debug!(%error, "cannot accept a connection to the admin port");
                    self.end_oldest();
                    self.env.sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }

    fn admit(&mut self, stream: TcpStream) -> Connection {
        self.open.retain(|end| end.strong_count() > 0);
        if self.open.len() >= MAX {
            self.end_oldest();
        }
        let end = Arc::new(Shutdown::new());
        self.open.push_back(Arc::downgrade(&end));
        let mut connection = Connection {
            env: self.env.clone(),
            idle_limit: self.idle_limit,
            stream,
            end,
            limit_reached: Box::pin(std::future::pending()),
        };
        connection.restart_limit();
        connection
    }

    fn end_oldest(&mut self) {
        if let Some(end) = self.open.pop_front().and_then(|end| end.upgrade()) {
            end.trigger();
        }
    }
}

/// One connection. Reads and writes fail when its time limit is reached, or when it is closed in
/// favour of a new connection.
pub(super) struct Connection {
    env: Env,
    idle_limit: Duration,
    stream: TcpStream,
    end: Arc<Shutdown>,
    limit_reached: Pin<Box<dyn Future<Output = ()> + Send>>,
}

impl Connection {
    /// Restarts the time limit.
    fn restart_limit(&mut self) {
        let (env, idle_limit, mut end) = (self.env.clone(), self.idle_limit, self.end.signal());
        self.limit_reached = Box::pin(async move {
            tokio::select! {
                () = env.sleep(idle_limit) => {}
                () = end.wait() => {}
            }
        });
    }

    /// The result of polling the stream, or an error if the stream is not ready and the time limit
    /// was reached.
    fn within<T>(
        &mut self,
        context: &mut Context<'_>,
        polled: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if polled.is_pending() && self.limit_reached.as_mut().poll(context).is_ready() {
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        polled
    }
}

impl Read for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        mut buf: ReadBufCursor<'_>,
    ) -> Poll<io::Result<()>> {
        // Requests are short, so copying them costs nothing.
        let mut bytes = [0; 1024];
        let length = bytes.len().min(buf.remaining());
        let mut read = ReadBuf::new(&mut bytes[..length]);
        // Reading does not restart the time limit, so a request that is sent byte by byte is
        // limited as well.
        let polled = Pin::new(&mut self.stream).poll_read(context, &mut read);
        let polled = polled.map_ok(|()| buf.put_slice(read.filled()));
        self.within(context, polled)
    }
}

impl Write for Connection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.stream).poll_write(context, bytes);
        if polled.is_ready() {
            self.restart_limit();
        }
        self.within(context, polled)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
