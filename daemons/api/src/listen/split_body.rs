//! Gives the body of a response to hyper in small chunks. For a connection with TLS, hyper copies each chunk. If a
//! large response were one chunk, it would be copied whole, and the memory budget of
//! [`wk_business::infra::memory_budget`] would not count the copy.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use axum::body::{Body, Bytes, HttpBody};
use hyper::body::{Frame, SizeHint};

/// hyper asks for more chunks while it has buffered less than 400 KiB. Unit: bytes.
const CHUNK_BYTES_MAX: usize = 64 << 10;

/// A body in chunks of at most [`CHUNK_BYTES_MAX`].
struct SplitBody {
    body: Body,
    /// Rest of the frame that is being given out.
    remaining: Bytes,
}

/// Splits a body into chunks. They share its memory.
pub(super) fn wrap(body: Body) -> Body {
    Body::new(SplitBody { body, remaining: Bytes::new() })
}

impl HttpBody for SplitBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let this = &mut *self;
        if this.remaining.is_empty() {
            match ready!(Pin::new(&mut this.body).poll_frame(cx)) {
                Some(Ok(frame)) if frame.is_data() => this.remaining = frame.into_data().unwrap_or_default(),
                other => return Poll::Ready(other),
            }
        }
        let len = this.remaining.len().min(CHUNK_BYTES_MAX);
        Poll::Ready(Some(Ok(Frame::data(this.remaining.split_to(len)))))
    }

    fn is_end_stream(&self) -> bool {
        self.remaining.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        if self.remaining.is_empty() { self.body.size_hint() } else { SizeHint::default() }
    }
}
