//! Reads the bodies of requests: JSON in UTF-8, with any content type (`docs/protocol/http.md` §2.2).

use axum::body::{Body, Bytes};
use axum::extract::{FromRequest, Request};
use axum::http::{StatusCode, header};
use futures_util::StreamExt as _;
use tokio::sync::Semaphore;
use tokio::time::timeout;
use wk_business::dto::strict::{self, Fields};
use wk_business::dto::{Decode, DecodeError, ScanError, decode};
use wk_business::error::ApiError;
use wk_business::limits::{BODY_BYTES_BESIDE, BODY_BYTES_MAX, REQUEST_DEADLINE};

use super::noted::Noted;
use super::query::Query;
use super::{LATE, MALFORMED};
use crate::limits::{BODIES_BESIDE, BODY_BYTES_DROPPED};

/// Permits for bodies that are parsed on other threads.
static BESIDE: Semaphore = Semaphore::const_new(BODIES_BESIDE);

const PACKED: &str = "不支持压缩的请求体！ Compressed bodies are not read: send it without Content-Encoding";

/// The unchanged body of a request.
pub(super) struct Sent(pub(super) Bytes);

impl<S: Send + Sync> FromRequest<S> for Sent {
    type Rejection = ApiError;

    /// The body has to arrive within [`REQUEST_DEADLINE`], because a stalled upload holds memory. The extra time for large requests applies only to
    /// their processing.
    async fn from_request(request: Request, state: &S) -> Result<Self, ApiError> {
        let noted = request.extensions().get::<Noted>().cloned();
        let body = timeout(REQUEST_DEADLINE, whole(request, state)).await.unwrap_or_else(|_| Err(ApiError::text(LATE)))?;
        if let Some(noted) = noted {
            noted.take(&body);
        }
        Ok(Self(body))
    }
}

async fn whole<S: Send + Sync>(request: Request, state: &S) -> Result<Bytes, ApiError> {
    let length = request.headers().get(header::CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse().ok());
    if length.is_some_and(|length: usize| length > BODY_BYTES_MAX) {
        // A client with `Expect` waits for an answer before it sends the body, so it is answered at once.
        if !request.headers().contains_key(header::EXPECT) {
            drop_rest(request.into_body()).await;
        }
        return Err(ApiError::TooLarge);
    }
    match Bytes::from_request(request, state).await {
        Ok(bytes) => Ok(bytes),
        Err(rejection) if rejection.status() == StatusCode::PAYLOAD_TOO_LARGE => Err(ApiError::TooLarge),
        Err(rejection) => Err(ApiError::Refused(rejection.body_text().into())),
    }
}

/// Reads and drops the rest of a body. Otherwise a client that is still sending would find its connection closed, and never see the answer.
pub(crate) async fn drop_rest(body: Body) {
    let (mut rest, mut left) = (body.into_data_stream(), BODY_BYTES_DROPPED);
    while left > 0
        && let Some(Ok(part)) = rest.next().await
    {
        left = left.saturating_sub(part.len());
    }
}

/// A body in UTF-8.
pub(super) struct Raw(pub(super) Bytes);

impl<S: Send + Sync> FromRequest<S> for Raw {
    type Rejection = ApiError;

    async fn from_request(request: Request, state: &S) -> Result<Self, ApiError> {
        // Some programs name a content encoding but send plain text.
        let is_packed = request.headers().contains_key(header::CONTENT_ENCODING);
        let Sent(body) = Sent::from_request(request, state).await?;
        text(body).map(Self).map_err(|err| if is_packed { ApiError::text(PACKED) } else { err })
    }
}

/// Returns the body without a byte-order mark. Other encodings are refused: names would be stored broken, and two of them could become equal.
fn text(body: Bytes) -> Result<Bytes, ApiError> {
    let body = if body.starts_with(b"\xef\xbb\xbf") { body.slice(3..) } else { body };
    if matches!(&body[..], [0xff, 0xfe, ..] | [0xfe, 0xff, ..] | [0, _, ..] | [_, 0, ..]) {
        return Err(ApiError::text("请求体是UTF-16编码，请使用UTF-8！ The body is UTF-16: send it as UTF-8"));
    }
    match std::str::from_utf8(&body) {
        Ok(_) => Ok(body),
        Err(err) => {
            let at = err.valid_up_to() + 1;
            let text = format!("请求体不是UTF-8编码！ The body is not UTF-8 from byte {at} on, perhaps it is GBK: send it as UTF-8");
            Err(ApiError::Refused(text.into()))
        }
    }
}

/// Decodes a request.
pub(super) async fn read<T: Decode + Send + 'static>(body: &Bytes) -> Result<T, DecodeError> {
    beside(body, decode).await
}

/// Like [`read`], for routes that have one text for all errors (COMPAT).
pub(super) async fn read_or_malformed<T: Decode + Send + 'static>(body: &Bytes) -> Result<T, ApiError> {
    read(body).await.map_err(|err| match err {
        DecodeError::Scan(ScanError::Many) => err.into(),
        _ => ApiError::text(MALFORMED),
    })
}

/// Parses a body. A large one is parsed on another thread, because many requests may share the current thread.
pub(super) async fn beside<T: Send + 'static>(body: &Bytes, read: fn(&[u8]) -> T) -> T {
    if body.len() <= BODY_BYTES_BESIDE {
        return read(body);
    }
    let _turn = BESIDE.acquire().await;
    let large = body.clone();
    // An error means that the process is ending.
    tokio::task::spawn_blocking(move || read(&large)).await.unwrap_or_else(|_| read(body))
}

/// A strictly decoded request, for routes that the original does not have. See [`strict`]. A query parameter with the name of a body field is
/// refused, because it would have no effect. Other query parameters are ignored, as on all routes with a body: gateways and tracing tools add them.
pub(super) struct Strict<T>(pub(super) T);

impl<S: Send + Sync, T: Decode + Fields + Send + 'static> FromRequest<S> for Strict<T> {
    type Rejection = ApiError;

    async fn from_request(request: Request, state: &S) -> Result<Self, ApiError> {
        let query = Query::of(request.uri())?;
        let is_member = |name: &&str| strict::meant(name, T::FIELDS.iter().map(|(name, _)| *name)).is_some();
        if let Some(name) = query.names().find(is_member) {
            let text = format!("{MALFORMED}: {name:?} stands in the address, it belongs into the body");
            return Err(ApiError::Refused(text.into()));
        }
        let Raw(body) = Raw::from_request(request, state).await?;
        let read = beside(&body, strict::read).await;
        read.map(Self).map_err(|err| ApiError::Refused(format!("{MALFORMED}: {err}").into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_sender_that_hangs_is_given_up() {
        let body = Body::from_stream(futures_util::stream::pending::<Result<Bytes, std::io::Error>>());
        let request = Request::post("/").header(header::CONTENT_LENGTH, BODY_BYTES_MAX).body(body).expect("a request");
        let began = tokio::time::Instant::now();
        assert_eq!(Sent::from_request(request, &()).await.err(), Some(ApiError::text(LATE)));
        assert_eq!(began.elapsed().as_secs(), REQUEST_DEADLINE.as_secs());
    }

    #[test]
    fn bodies_are_text_in_utf_8() {
        let read = |body: &'static [u8]| text(Bytes::from_static(body)).map_err(|err| err.to_string());
        assert_eq!(read("\u{feff}{\"uid\":\"李雷\"}".as_bytes()).as_deref(), Ok("{\"uid\":\"李雷\"}".as_bytes()));
        assert_eq!(read(b"").as_deref(), Ok(&b""[..]));
        assert!(read(b"{\"uid\":\"\xc0\xee\xc0\xd7\"}").unwrap_err().contains("not UTF-8 from byte 9 on"));
        for utf_16 in [&b"\xff\xfe{\0}\0"[..], b"\xfe\xff\0{\0}", b"{\0}\0", b"\0{\0}"] {
            assert!(read(utf_16).unwrap_err().contains("The body is UTF-16"), "{utf_16:?}");
        }
    }
}
