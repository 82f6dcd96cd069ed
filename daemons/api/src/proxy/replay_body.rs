//! Streams the body of a request. A small body is also buffered, so that it can be sent again.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};

use axum::body::{Body, Bytes, HttpBody};
use hyper::body::{Frame, Incoming, SizeHint};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::limits::{READ_AHEAD_EXEMPT_BYTES, REPLAY_BODY_BYTES_MAX};

/// A body that can be sent several times, one after the other.
pub(super) struct ReplayBody {
    state: Arc<Mutex<State>>,
    size: SizeHint,
}

struct State {
    source: Body,
    /// Bytes that were read from `source` in advance, and are not sent yet.
    prefetched: Vec<u8>,
    /// A copy of the received bytes, because a slice would keep the whole read buffer in memory. Empty if the body is
    /// too large.
    buffer: Vec<u8>,
    /// Permit for the memory of `prefetched`, and later of `buffer`.
    permit: Option<OwnedSemaphorePermit>,
    budget_kib: Arc<Semaphore>,
    /// Whether all received bytes are buffered.
    is_replayable: bool,
    /// The client has disconnected before the end of the body.
    is_aborted: bool,
    /// Number of the current upload. Earlier ones get no more bytes.
    attempt: u32,
    /// Wakes the current upload while it waits for the client.
    waker: Option<Waker>,
}

/// Body of an answer. When it is dropped, an unfinished upload of the request fails, which closes its connection.
pub(super) struct ResponseBody {
    body: Incoming,
    request_body: ReplayBody,
}

/// One transmission of the body.
pub(super) struct Upload {
    state: Arc<Mutex<State>>,
    size: SizeHint,
    attempt: u32,
    /// Number of bytes that this transmission has sent.
    sent_bytes: usize,
}

impl ReplayBody {
    /// `budget_kib`: permits for the memory of all bodies together. Unit: KiB.
    pub(super) fn new(source: Body, budget_kib: &Arc<Semaphore>) -> Self {
        let size = source.size_hint();
        let budget_kib = Arc::clone(budget_kib);
        let state = State {
            source,
            prefetched: Vec::new(),
            buffer: Vec::new(),
            permit: None,
            budget_kib,
            is_replayable: true,
            is_aborted: false,
            attempt: 0,
            waker: None,
        };
        Self { state: Arc::new(Mutex::new(state)), size }
    }

    /// Reads the body before it is sent. Returns false if it is broken, larger than `bytes_max`, or if there is no
    /// memory for it.
    ///
    /// # Cancel safety
    /// Safe: the bytes that were read are sent first.
    pub(super) async fn read_ahead(&self, bytes_max: usize) -> bool {
        poll_fn(|cx| {
            let mut state = self.state.lock();
            while !state.is_aborted {
                let bytes = state.prefetched.len();
                if bytes > bytes_max || bytes > READ_AHEAD_EXEMPT_BYTES && !state.reserve(bytes) {
                    break;
                }
                match ready!(Pin::new(&mut state.source).poll_frame(cx)) {
                    Some(Ok(frame)) => state.prefetched.extend_from_slice(frame.data_ref().map_or(&[], |chunk| chunk)),
                    Some(Err(_)) => state.is_aborted = true,
                    None => return Poll::Ready(true),
                }
            }
            Poll::Ready(false)
        })
        .await
    }

    /// Lets the upload continue only as long as the answer is being sent.
    pub(super) fn bind_to_response(self, body: Incoming) -> ResponseBody {
        ResponseBody { body, request_body: self }
    }

    /// Starts to send the body from its beginning.
    pub(super) fn start_upload(&self) -> Upload {
        let mut state = self.state.lock();
        state.attempt += 1;
        Upload { state: Arc::clone(&self.state), size: self.size, attempt: state.attempt, sent_bytes: 0 }
    }

    /// Whether the body can be sent from its beginning.
    pub(super) fn is_replayable(&self) -> bool {
        let state = self.state.lock();
        state.is_replayable && !state.is_aborted
    }

    /// Applies `predicate` to the bytes that were sent so far. There are none unless the body is replayable.
    pub(super) fn matches(&self, predicate: fn(&[u8]) -> bool) -> bool {
        predicate(&self.state.lock().buffer)
    }

    /// Whether the client has disconnected before the end of the body.
    pub(super) fn is_aborted(&self) -> bool {
        self.state.lock().is_aborted
    }
}

impl State {
    /// Extends the permit to this many bytes. False: there is no memory for them.
    fn reserve(&mut self, bytes: usize) -> bool {
        let reserved_kib = self.permit.as_ref().map_or(0, OwnedSemaphorePermit::num_permits);
        let missing_kib = u32::try_from(bytes.div_ceil(1024).saturating_sub(reserved_kib)).unwrap_or(u32::MAX);
        let Ok(extra) = Arc::clone(&self.budget_kib).try_acquire_many_owned(missing_kib) else { return false };
        match &mut self.permit {
            Some(permit) => permit.merge(extra),
            None => self.permit = Some(extra),
        }
        true
    }

    fn append_to_buffer(&mut self, chunk: &[u8]) {
        let bytes = self.buffer.len() + chunk.len();
        if self.is_replayable && bytes <= REPLAY_BODY_BYTES_MAX && self.reserve(bytes) {
            return self.buffer.extend_from_slice(chunk);
        }
        self.is_replayable = false;
        self.buffer = Vec::new();
        self.permit = None;
    }
}

impl HttpBody for Upload {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let this = &mut *self;
        let mut state = this.state.lock();
        if state.attempt != this.attempt || state.is_aborted {
            return Poll::Ready(Some(Err(axum::Error::new("the upload was cancelled"))));
        }
        if let Some(chunk) = state.buffer.get(this.sent_bytes..).filter(|chunk| !chunk.is_empty()) {
            this.sent_bytes += chunk.len();
            return Poll::Ready(Some(Ok(Frame::data(Bytes::copy_from_slice(chunk)))));
        }
        let frame = if state.prefetched.is_empty() {
            state.waker = Some(cx.waker().clone());
            ready!(Pin::new(&mut state.source).poll_frame(cx))
        } else {
            Some(Ok(Frame::data(std::mem::take(&mut state.prefetched).into())))
        };
        match &frame {
            Some(Ok(frame)) => {
                if let Some(chunk) = frame.data_ref() {
                    state.append_to_buffer(chunk);
                    this.sent_bytes += chunk.len();
                }
            }
            Some(Err(_)) => state.is_aborted = true,
            None => {}
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        let state = self.state.lock();
        state.attempt == self.attempt
            && self.sent_bytes >= state.buffer.len()
            && state.prefetched.is_empty()
            && !state.is_aborted
            && state.source.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        if self.sent_bytes == 0 { self.size } else { SizeHint::default() }
    }
}

impl HttpBody for ResponseBody {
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

impl Drop for ResponseBody {
    fn drop(&mut self) {
        let mut state = self.request_body.state.lock();
        state.attempt += 1;
        state.waker.take().into_iter().for_each(Waker::wake);
    }
}

#[cfg(test)]
mod tests {
    use axum::body::to_bytes;
    use futures_util::stream;

    use super::*;

    fn chunked_body(chunks: usize, bytes: usize) -> Body {
        let chunk =
            move |index: usize| Ok::<_, std::io::Error>(Bytes::from(vec![u8::try_from(index % 251).unwrap(); bytes]));
        Body::from_stream(stream::iter((0..chunks).map(chunk)))
    }

    #[tokio::test]
    async fn small_body_is_replayed_even_after_partial_send() {
        let budget_kib = Arc::new(Semaphore::new(8));
        let body = ReplayBody::new(chunked_body(5, 1000), &budget_kib);
        let mut first = body.start_upload();
        std::future::poll_fn(|cx| Pin::new(&mut first).poll_frame(cx)).await.unwrap().unwrap();
        let expected = to_bytes(chunked_body(5, 1000), 1 << 20).await.unwrap();
        for _ in 0..2 {
            assert!(body.is_replayable());
            assert_eq!(to_bytes(Body::new(body.start_upload()), 1 << 20).await.unwrap(), expected);
        }
        assert!(
            std::future::poll_fn(|cx| Pin::new(&mut first).poll_frame(cx)).await.unwrap().is_err(),
            "the response body has timed out"
        );
        assert_eq!(budget_kib.available_permits(), 3);
        drop((body, first));
        assert_eq!(budget_kib.available_permits(), 8);
    }

    #[tokio::test]
    async fn large_body_streams_without_buffering() {
        for (permits, chunks) in [(1 << 20, REPLAY_BODY_BYTES_MAX / 1000 + 1), (4, 5)] {
            let budget_kib = Arc::new(Semaphore::new(permits));
            let body = ReplayBody::new(chunked_body(chunks, 1000), &budget_kib);
            let before = budget_kib.available_permits();
            assert_eq!(to_bytes(Body::new(body.start_upload()), 1 << 30).await.unwrap().len(), chunks * 1000);
            assert!(!body.is_replayable());
            assert!(!body.is_aborted());
            assert_eq!(budget_kib.available_permits(), before);
        }
    }
}
