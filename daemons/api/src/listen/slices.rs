//! Gives the body of an answer to hyper in small parts. For a connection with TLS, hyper copies each part. If a large answer were one part, it would
//! be copied whole, and the memory budget of [`wk_business::room`] would not count the copy.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use axum::body::{Body, Bytes, HttpBody};
use hyper::body::{Frame, SizeHint};

/// Maximum size of a part. hyper asks for more parts while it has buffered less than 400 KiB. Unit: bytes.
const PART_BYTES_MAX: usize = 64 << 10;

/// A body in parts of at most [`PART_BYTES_MAX`].
struct Slices {
    body: Body,
    /// Rest of the part that is being given out.
    part: Bytes,
}

/// Cuts the parts of a body. They share its memory.
pub(super) fn cut(body: Body) -> Body {
    Body::new(Slices { body, part: Bytes::new() })
}

impl HttpBody for Slices {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let this = &mut *self;
        if this.part.is_empty() {
            match ready!(Pin::new(&mut this.body).poll_frame(cx)) {
                Some(Ok(frame)) if frame.is_data() => this.part = frame.into_data().unwrap_or_default(),
                other => return Poll::Ready(other),
            }
        }
        let bytes = this.part.len().min(PART_BYTES_MAX);
        Poll::Ready(Some(Ok(Frame::data(this.part.split_to(bytes)))))
    }

    fn is_end_stream(&self) -> bool {
        self.part.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        if self.part.is_empty() { self.body.size_hint() } else { SizeHint::default() }
    }
}
