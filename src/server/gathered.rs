//! A socket that is written to once the other tasks of its thread have had their turn.
//!
//! Knows that a write costs more than all else that is done for a piece of an answer, and that it pushes the proxy's code out of
//! the processor's caches. So pieces that come together are one write, and the writes of all connections follow one another. Must not
//! know what is written. The invariant it keeps: a write waits for no bytes that have not come (docs/decisions/0045).

use std::cell::RefCell;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use hyper::rt::{Read, ReadBufCursor, Write};
use tokio::runtime::{Handle, RuntimeFlavor};

use super::turns::{give_way, poll_given_way};

/// So many bytes are written at once: one more write hardly adds to what they cost.
const ENOUGH: usize = 16 << 10;

thread_local! {
    /// Where small pieces are joined: the kernel takes longer for a list of them than a copy does.
    static JOINED: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

/// See the [file's docs](self).
pub(super) struct Gathered<I> {
    io: I,
    /// Not in a runtime of several threads, where a task that gives way wakes another thread.
    gathers: bool,
    /// How many bytes were to be written when the task last gave way.
    waiting: usize,
}

impl<I> Gathered<I> {
    pub(super) fn new(io: I) -> Self {
        Self { io, gathers: Handle::current().runtime_flavor() == RuntimeFlavor::CurrentThread, waiting: 0 }
    }

    /// Resolves when so many bytes are to be written: once a turn of the others has brought no more.
    fn poll_due(&mut self, cx: &mut Context<'_>, bytes: usize) -> Poll<()> {
        if !self.gathers || bytes >= ENOUGH {
            return Poll::Ready(());
        }
        if bytes > self.waiting {
            self.waiting = bytes;
            give_way();
        }
        poll_given_way(cx)
    }
}

impl<I: Read + Unpin> Read for Gathered<I> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: ReadBufCursor<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_read(cx, buf)
    }
}

impl<I: Write + Unpin> Write for Gathered<I> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        ready!(self.poll_due(cx, bytes.len()));
        Pin::new(&mut self.io).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        pieces: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let bytes = pieces.iter().map(|piece| piece.len()).sum();
        ready!(self.poll_due(cx, bytes));
        if bytes >= ENOUGH {
            return Pin::new(&mut self.io).poll_write_vectored(cx, pieces);
        }
        JOINED.with_borrow_mut(|joined| {
            joined.clear();
            pieces.iter().for_each(|piece| joined.extend_from_slice(piece));
            Pin::new(&mut self.io).poll_write(cx, joined)
        })
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.waiting = 0;
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use axum::body::{Body, Bytes};
    use hyper::service::service_fn;
    use hyper_util::rt::TokioIo;
    use tokio::io::{AsyncReadExt, AsyncWrite, AsyncWriteExt};
    use tokio::sync::mpsc;
    use tokio_stream::wrappers::ReceiverStream;

    use super::super::turns::Turns;
    use super::*;

    /// Runs a future as a connection's task does.
    async fn in_turns<F: Future>(future: F) -> F::Output {
        let (mut future, mut turns) = (std::pin::pin!(future), Turns::default());
        std::future::poll_fn(|cx| turns.poll(future.as_mut(), cx)).await
    }

    /// A socket that passes each write on as one text.
    struct Writes(mpsc::UnboundedSender<String>);

    impl AsyncWrite for Writes {
        fn poll_write(self: Pin<&mut Self>, _: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
            self.0.send(String::from_utf8_lossy(bytes).into()).unwrap();
            Poll::Ready(Ok(bytes.len()))
        }

        fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }

        fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }
    }

    type Pieces = mpsc::Sender<Result<Bytes, Infallible>>;

    /// Answers one request with the pieces that are sent, and returns the writes.
    fn answering() -> (Pieces, mpsc::UnboundedReceiver<String>) {
        // As hyper's client: the next piece comes when the one before was taken.
        let (pieces, taken) = mpsc::channel(1);
        let (writes, written) = mpsc::unbounded_channel();
        let body = std::cell::Cell::new(Body::from_stream(ReceiverStream::new(taken)));
        let service = service_fn(move |_| std::future::ready(Ok::<_, Infallible>(hyper::Response::new(body.take()))));
        tokio::spawn(async {
            let (silent, _open) = tokio::io::duplex(1);
            let asked = b"GET / HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n".chain(silent);
            let io = Gathered::new(TokioIo::new(tokio::io::join(asked, Writes(writes))));
            in_turns(hyper::server::conn::http1::Builder::new().serve_connection(io, service)).await
        });
        (pieces, written)
    }

    fn send(pieces: Pieces, count: usize, piece: String) {
        tokio::spawn(async move {
            for _ in 0..count {
                pieces.send(Ok(piece.clone().into())).await.unwrap();
            }
        });
    }

    #[tokio::test]
    async fn ten_events_that_come_together_are_one_write_with_the_head_and_the_end() {
        let (pieces, mut written) = answering();
        send(pieces, 10, "event".into());
        let write = written.recv().await.unwrap();
        assert!(write.starts_with("HTTP/1.1 200") && write.ends_with("0\r\n\r\n"), "{write}");
        assert_eq!((write.matches("event").count(), written.recv().await), (10, None));
    }

    #[tokio::test]
    async fn a_piece_does_not_wait_for_the_next() {
        let (pieces, mut written) = answering();
        assert!(written.recv().await.unwrap().starts_with("HTTP/1.1 200"));
        for piece in ["a", "b"] {
            pieces.send(Ok(piece.into())).await.unwrap();
            assert_eq!(written.recv().await.unwrap(), format!("1\r\n{piece}\r\n"));
        }
    }

    #[tokio::test]
    async fn a_long_answer_is_written_whenever_enough_has_gathered() {
        let (pieces, mut written) = answering();
        send(pieces, 100, "#".repeat(2_000));
        let mut bytes = 0;
        while let Some(write) = written.recv().await {
            assert!(write.len() < ENOUGH + 2_100, "{}", write.len());
            bytes += write.matches('#').count();
        }
        assert_eq!(bytes, 200_000);
    }

    #[tokio::test]
    async fn the_writes_of_several_connections_follow_all_their_other_work() {
        let (steps, mut taken) = mpsc::unbounded_channel();
        for steps in [steps.clone(), steps] {
            tokio::spawn(async move {
                steps.send("work".to_owned()).unwrap();
                in_turns(TokioIo::new(Gathered::new(TokioIo::new(Writes(steps)))).write_all(b"write")).await
            });
        }
        for step in ["work", "work", "write", "write"] {
            assert_eq!(taken.recv().await.unwrap(), step);
        }
    }
}
