//! Streams the body of a request. A small body is also kept, so that it can be sent again.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};

use axum::body::{Body, Bytes, HttpBody};
use hyper::body::{Frame, Incoming, SizeHint};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::limits::{PASSED_BODY_FREE, PASSED_BODY_KEPT_MAX};

/// A body that can be sent several times, one after the other.
pub(super) struct Kept {
    state: Arc<Mutex<State>>,
    size: SizeHint,
}

struct State {
    source: Body,
    /// Bytes that were read from `source` in advance, and are not sent yet.
    ahead: Vec<u8>,
    /// A copy of the received bytes, because a slice would keep the whole read buffer in memory. Empty if the body is too large.
    kept: Vec<u8>,
    /// Permit for the memory of `ahead`, and later of `kept`.
    room: Option<OwnedSemaphorePermit>,
    rooms: Arc<Semaphore>,
    /// Whether all received bytes are kept.
    is_whole: bool,
    /// The client has disconnected before the end of the body.
    is_broken: bool,
    /// Number of the current upload. Earlier ones get no more bytes.
    turn: u32,
    /// Wakes the current upload while it waits for the client.
    waker: Option<Waker>,
}

/// Body of an answer. When it is dropped, an unfinished upload of the request fails, which closes its connection.
pub(super) struct Answer {
    body: Incoming,
    request: Kept,
}

/// One transmission of the body.
pub(super) struct Upload {
    state: Arc<Mutex<State>>,
    size: SizeHint,
    turn: u32,
    /// Number of bytes that this transmission has sent.
    sent: usize,
}

impl Kept {
    /// `rooms`: permits for the memory of all bodies together. Unit: KiB.
    pub(super) fn new(source: Body, rooms: &Arc<Semaphore>) -> Self {
        let size = source.size_hint();
        let rooms = Arc::clone(rooms);
        let state = State {
            source,
            ahead: Vec::new(),
            kept: Vec::new(),
            room: None,
            rooms,
            is_whole: true,
            is_broken: false,
            turn: 0,
            waker: None,
        };
        Self { state: Arc::new(Mutex::new(state)), size }
    }

    /// Reads the body before it is sent. Returns false if it is broken, larger than `bytes_max`, or if there is no memory for it.
    ///
    /// # Cancel safety
    /// Safe: the bytes that were read are sent first.
    pub(super) async fn read_ahead(&self, bytes_max: usize) -> bool {
        poll_fn(|cx| {
            let mut state = self.state.lock();
            while !state.is_broken {
                let bytes = state.ahead.len();
                if bytes > bytes_max || bytes > PASSED_BODY_FREE && !state.reserve(bytes) {
                    break;
                }
                match ready!(Pin::new(&mut state.source).poll_frame(cx)) {
                    Some(Ok(frame)) => state.ahead.extend_from_slice(frame.data_ref().map_or(&[], |part| part)),
                    Some(Err(_)) => state.is_broken = true,
                    None => return Poll::Ready(true),
                }
            }
            Poll::Ready(false)
        })
        .await
    }

    /// Lets the upload continue only as long as the answer is being sent.
    pub(super) fn end_with(self, body: Incoming) -> Answer {
        Answer { body, request: self }
    }

    /// Starts to send the body from its beginning.
    pub(super) fn send(&self) -> Upload {
        let mut state = self.state.lock();
        state.turn += 1;
        Upload { state: Arc::clone(&self.state), size: self.size, turn: state.turn, sent: 0 }
    }

    /// Whether the body can be sent from its beginning.
    pub(super) fn is_whole(&self) -> bool {
        let state = self.state.lock();
        state.is_whole && !state.is_broken
    }

    /// Whether the client has disconnected before the end of the body.
    pub(super) fn is_broken(&self) -> bool {
        self.state.lock().is_broken
    }
}

impl State {
    /// Extends the permit to this many bytes. False: there is no memory for them.
    fn reserve(&mut self, bytes: usize) -> bool {
        let has = self.room.as_ref().map_or(0, OwnedSemaphorePermit::num_permits);
        let lacks = u32::try_from(bytes.div_ceil(1024).saturating_sub(has)).unwrap_or(u32::MAX);
        let Ok(more) = Arc::clone(&self.rooms).try_acquire_many_owned(lacks) else { return false };
        match &mut self.room {
            Some(room) => room.merge(more),
            None => self.room = Some(more),
        }
        true
    }

    fn keep(&mut self, part: &[u8]) {
        let bytes = self.kept.len() + part.len();
        if self.is_whole && bytes <= PASSED_BODY_KEPT_MAX && self.reserve(bytes) {
            return self.kept.extend_from_slice(part);
        }
        self.is_whole = false;
        self.kept = Vec::new();
        self.room = None;
    }
}

impl HttpBody for Upload {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let this = &mut *self;
        let mut state = this.state.lock();
        if state.turn != this.turn || state.is_broken {
            return Poll::Ready(Some(Err(axum::Error::new("the upload was cancelled"))));
        }
        if let Some(part) = state.kept.get(this.sent..).filter(|part| !part.is_empty()) {
            this.sent += part.len();
            return Poll::Ready(Some(Ok(Frame::data(Bytes::copy_from_slice(part)))));
        }
        let frame = if state.ahead.is_empty() {
            state.waker = Some(cx.waker().clone());
            ready!(Pin::new(&mut state.source).poll_frame(cx))
        } else {
            Some(Ok(Frame::data(std::mem::take(&mut state.ahead).into())))
        };
        match &frame {
            Some(Ok(frame)) => {
                if let Some(part) = frame.data_ref() {
                    state.keep(part);
                    this.sent += part.len();
                }
            }
            Some(Err(_)) => state.is_broken = true,
            None => {}
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        let state = self.state.lock();
        state.turn == self.turn
            && self.sent >= state.kept.len()
            && state.ahead.is_empty()
            && !state.is_broken
            && state.source.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        if self.sent == 0 { self.size } else { SizeHint::default() }
    }
}

impl HttpBody for Answer {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        Pin::new(&mut self.body).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for Answer {
    fn drop(&mut self) {
        let mut state = self.request.state.lock();
        state.turn += 1;
        state.waker.take().into_iter().for_each(Waker::wake);
    }
}

#[cfg(test)]
mod tests {
    use axum::body::to_bytes;
    use futures_util::stream;

    use super::*;

    fn in_parts(parts: usize, bytes: usize) -> Body {
        let part = move |number: usize| Ok::<_, std::io::Error>(Bytes::from(vec![u8::try_from(number % 251).unwrap(); bytes]));
        Body::from_stream(stream::iter((0..parts).map(part)))
    }

    #[tokio::test]
    async fn a_small_body_is_sent_as_often_as_it_is_needed_also_from_its_middle() {
        let rooms = Arc::new(Semaphore::new(8));
        let kept = Kept::new(in_parts(5, 1000), &rooms);
        let mut first = kept.send();
        std::future::poll_fn(|cx| Pin::new(&mut first).poll_frame(cx)).await.unwrap().unwrap();
        let all = to_bytes(in_parts(5, 1000), 1 << 20).await.unwrap();
        for _ in 0..2 {
            assert!(kept.is_whole());
            assert_eq!(to_bytes(Body::new(kept.send()), 1 << 20).await.unwrap(), all);
        }
        assert!(std::future::poll_fn(|cx| Pin::new(&mut first).poll_frame(cx)).await.unwrap().is_err(), "its time is over");
        assert_eq!(rooms.available_permits(), 3);
        drop((kept, first));
        assert_eq!(rooms.available_permits(), 8);
    }

    #[tokio::test]
    async fn a_large_body_passes_and_is_not_kept() {
        for (rooms, parts) in [(1 << 20, PASSED_BODY_KEPT_MAX / 1000 + 1), (4, 5)] {
            let rooms = Arc::new(Semaphore::new(rooms));
            let kept = Kept::new(in_parts(parts, 1000), &rooms);
            let before = rooms.available_permits();
            assert_eq!(to_bytes(Body::new(kept.send()), 1 << 30).await.unwrap().len(), parts * 1000);
            assert!(!kept.is_whole() && !kept.is_broken());
            assert_eq!(rooms.available_permits(), before);
        }
    }
}
