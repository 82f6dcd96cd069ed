//! Reads the bodies of requests: JSON in UTF-8, with any content type (`docs/reference/http.md` §2.2).

use std::any::Any;

use axum::body::{Body, Bytes};
use axum::extract::{FromRequest, Request};
use axum::http::{StatusCode, header};
use futures_util::StreamExt as _;
use tokio::sync::Semaphore;
use tokio::time::timeout;
use wk_business::dto::strict::{self, Fields};
use wk_business::dto::{Decode, DecodeError, ScanError, decode};
use wk_business::error::ApiError;
use wk_business::limits::{BODY_BYTES_MAX, INLINE_BODY_BYTES_MAX, REQUEST_DEADLINE};

use super::audit::AuditBody;
use super::query::Query;
use super::{DEADLINE_EXCEEDED, MALFORMED};
use crate::limits::{BODY_DRAIN_BYTES_MAX, OFFLOADED_PARSES_MAX};

/// Permits for bodies that are parsed on other threads.
static PARSE_PERMITS: Semaphore = Semaphore::const_new(OFFLOADED_PARSES_MAX);

const COMPRESSED_BODY: &str =
    "不支持压缩的请求体！ Compressed bodies are not supported: send the body without Content-Encoding";

/// The unchanged body of a request.
pub(super) struct RawBody(pub(super) Bytes);

impl<S: Send + Sync> FromRequest<S> for RawBody {
    type Rejection = ApiError;

    /// The body has to arrive within [`REQUEST_DEADLINE`], because a stalled upload holds memory. The extra time for
    /// large requests applies only to their processing.
    async fn from_request(request: Request, state: &S) -> Result<Self, ApiError> {
        let audit_body = request.extensions().get::<AuditBody>().cloned();
        let body = timeout(REQUEST_DEADLINE, collect_body(request, state))
            .await
            .unwrap_or_else(|_| Err(ApiError::bad_request(DEADLINE_EXCEEDED)))?;
        if let Some(audit_body) = audit_body {
            audit_body.set(&body);
        }
        Ok(Self(body))
    }
}

async fn collect_body<S: Send + Sync>(request: Request, state: &S) -> Result<Bytes, ApiError> {
    let length = request.headers().get(header::CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse().ok());
    if length.is_some_and(|length: usize| length > BODY_BYTES_MAX) {
        // A client with `Expect` waits for an answer before it sends the body, so it is answered at once.
        if !request.headers().contains_key(header::EXPECT) {
            drain_body(request.into_body()).await;
        }
        return Err(ApiError::TooLarge);
    }
    match Bytes::from_request(request, state).await {
        Ok(bytes) => Ok(bytes),
        Err(rejection) if rejection.status() == StatusCode::PAYLOAD_TOO_LARGE => Err(ApiError::TooLarge),
        Err(rejection) => Err(ApiError::Refused(rejection.body_text().into())),
    }
}

/// Reads and drops the rest of a body. Otherwise a client that is still sending would find its connection closed, and
/// never see the answer.
pub(crate) async fn drain_body(body: Body) {
    let mut rest = body.into_data_stream();
    let mut bytes_left = BODY_DRAIN_BYTES_MAX;
    while bytes_left > 0
        && let Some(Ok(chunk)) = rest.next().await
    {
        bytes_left = bytes_left.saturating_sub(chunk.len());
    }
}

/// A body in UTF-8.
pub(super) struct Utf8Body(pub(super) Bytes);

impl<S: Send + Sync> FromRequest<S> for Utf8Body {
    type Rejection = ApiError;

    async fn from_request(request: Request, state: &S) -> Result<Self, ApiError> {
        // Some programs name a content encoding but send plain text.
        let is_compressed = request.headers().contains_key(header::CONTENT_ENCODING);
        let RawBody(body) = RawBody::from_request(request, state).await?;
        validate_utf8(body)
            .map(Self)
            .map_err(|err| if is_compressed { ApiError::bad_request(COMPRESSED_BODY) } else { err })
    }
}

/// Returns the body without a byte-order mark. Other encodings are refused: names would be stored broken, and two of
/// them could become equal.
pub(super) fn validate_utf8(body: Bytes) -> Result<Bytes, ApiError> {
    let body = if body.starts_with(b"\xef\xbb\xbf") { body.slice(3..) } else { body };
    if matches!(&body[..], [0xff, 0xfe, ..] | [0xfe, 0xff, ..] | [0, _, ..] | [_, 0, ..]) {
        return Err(ApiError::bad_request("请求体是UTF-16编码，请使用UTF-8！ The body is UTF-16: send it as UTF-8"));
    }
    match std::str::from_utf8(&body) {
        Ok(_) => Ok(body),
        Err(err) => {
            let position = err.valid_up_to() + 1;
            let message = format!(
                "请求体不是UTF-8编码！ The body is not UTF-8 from byte {position} on, perhaps it is GBK: send it as \
                 UTF-8"
            );
            Err(ApiError::Refused(message.into()))
        }
    }
}

/// Decodes a request.
pub(super) async fn parse_body<T: Decode + Send + 'static>(body: &Bytes) -> Result<T, DecodeError> {
    parse_offloaded(body, decode).await
}

/// Like [`parse_body`], for routes that have one text for all errors (COMPAT).
pub(super) async fn parse_or_malformed<T: Decode + Send + 'static>(body: &Bytes) -> Result<T, ApiError> {
    parse_body(body).await.map_err(|err| match err {
        DecodeError::Scan(ScanError::TooManyValues) => err.into(),
        _ => ApiError::bad_request(MALFORMED),
    })
}

/// Parses a body. A large one is parsed on another thread, because many requests may share the current thread.
pub(super) async fn parse_offloaded<T: Send + 'static>(body: &Bytes, parse: fn(&[u8]) -> T) -> T {
    if body.len() <= INLINE_BODY_BYTES_MAX {
        return parse(body);
    }
    let _permit = PARSE_PERMITS.acquire().await;
    let owned_body = body.clone();
    // Erase the types, so that tokio's task is compiled once, not for each request type.
    let task: Box<dyn FnOnce() -> Box<dyn Any + Send> + Send> = Box::new(move || Box::new(parse(&owned_body)));
    match tokio::task::spawn_blocking(task).await.map(|parsed| parsed.downcast()) {
        Ok(Ok(parsed)) => *parsed,
        // The process is ending.
        _ => parse(body),
    }
}

/// A strictly decoded request, for routes that the original does not have. See [`strict`]. A query parameter with the
/// name of a body field is refused, because it would have no effect. Other query parameters are ignored, as on all
/// routes with a body: gateways and tracing tools add them.
pub(super) struct StrictJson<T>(pub(super) T);

impl<S: Send + Sync, T: Decode + Fields + Send + 'static> FromRequest<S> for StrictJson<T> {
    type Rejection = ApiError;

    async fn from_request(request: Request, state: &S) -> Result<Self, ApiError> {
        read_strict(request, state, |reason| format!("{MALFORMED}: {reason}")).await.map(Self)
    }
}

/// Like [`StrictJson`], without the original's Chinese prefix. For routes whose errors are all in English.
pub(super) struct EnglishJson<T>(pub(super) T);

impl<S: Send + Sync, T: Decode + Fields + Send + 'static> FromRequest<S> for EnglishJson<T> {
    type Rejection = ApiError;

    async fn from_request(request: Request, state: &S) -> Result<Self, ApiError> {
        read_strict(request, state, |reason| reason).await.map(Self)
    }
}

async fn read_strict<S: Send + Sync, T: Decode + Fields + Send + 'static>(
    request: Request,
    state: &S,
    error_text: fn(String) -> String,
) -> Result<T, ApiError> {
    let refuse = |reason| ApiError::Refused(error_text(reason).into());
    let query = Query::from_uri(request.uri())?;
    let is_body_field = |name: &&str| strict::closest_name(name, T::FIELDS.iter().map(|(name, _)| *name)).is_some();
    if let Some(name) = query.names().find(is_body_field) {
        return Err(refuse(format!("{name:?} is in the query string, but belongs in the body")));
    }
    let Utf8Body(body) = Utf8Body::from_request(request, state).await?;
    parse_offloaded(&body, strict::decode_strict).await.map_err(|err| refuse(err.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn stalled_upload_times_out() {
        let body = Body::from_stream(futures_util::stream::pending::<Result<Bytes, std::io::Error>>());
        let request = Request::post("/").header(header::CONTENT_LENGTH, BODY_BYTES_MAX).body(body).expect("a request");
        let started = tokio::time::Instant::now();
        assert_eq!(RawBody::from_request(request, &()).await.err(), Some(ApiError::bad_request(DEADLINE_EXCEEDED)));
        assert_eq!(started.elapsed().as_secs(), REQUEST_DEADLINE.as_secs());
    }

    #[test]
    fn body_must_be_utf8_and_bom_is_stripped() {
        let validate = |body: &'static [u8]| validate_utf8(Bytes::from_static(body)).map_err(|err| err.to_string());
        assert_eq!(validate("\u{feff}{\"uid\":\"李雷\"}".as_bytes()).as_deref(), Ok("{\"uid\":\"李雷\"}".as_bytes()));
        assert_eq!(validate(b"").as_deref(), Ok(&b""[..]));
        assert!(validate(b"{\"uid\":\"\xc0\xee\xc0\xd7\"}").unwrap_err().contains("not UTF-8 from byte 9 on"));
        for utf_16 in [&b"\xff\xfe{\0}\0"[..], b"\xfe\xff\0{\0}", b"{\0}\0", b"\0{\0}"] {
            assert!(validate(utf_16).unwrap_err().contains("The body is UTF-16"), "{utf_16:?}");
        }
    }
}
