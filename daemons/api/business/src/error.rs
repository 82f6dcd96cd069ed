//! The error type of all HTTP responses (`docs/reference/http.md` §2.1).

mod hint;

use std::borrow::Cow;

use axum::http::{HeaderName, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde::Serialize;
use wk_proto::cluster::v1::Code;

use crate::dto::DecodeError;
use crate::infra::memory_budget;
use crate::limits::RETRY_AFTER_S;
use crate::node::NodeError;

/// Marks a response whose request was carried out, even if the status is an error. This is needed because plugins
/// choose their own statuses.
#[derive(Debug, Clone, Copy)]
pub struct RequestExecuted;

/// Marks the 503 of [`ApiError::NotStored`]. Unlike other requests with this status, it may have had an effect.
#[derive(Debug, Clone, Copy)]
pub struct WriteAttempted;

/// Header of a response that a limit of the server has cut.
const TRUNCATED: HeaderName = HeaderName::from_static("x-wk-truncated");
const FORBIDDEN: &str = "没有权限";

/// Reason why a request was not carried out, for the caller.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ApiError {
    /// 400 with this text. Texts are part of the interface and reproduced byte for byte.
    #[error("{0}")]
    Refused(Cow<'static, str>),
    /// HTTP status 400 with 403 in its body (COMPAT): the caller may not change the cluster.
    #[error("{FORBIDDEN}")]
    Forbidden,
    /// Like [`Self::Forbidden`], with a text that names the missing right.
    #[error("{0}")]
    ForbiddenBecause(String),
    /// 413: the body is over [`crate::limits::BODY_BYTES_MAX`].
    #[error("request body is too large")]
    TooLarge,
    /// 503 with `Retry-After`: the node does not accept clients yet, is stopping, or is at a limit.
    #[error("{0}")]
    Unavailable(&'static str),
    /// 503 with `Retry-After`: storing a sign-out, a ban, a token or a read mark has failed.
    #[error("{0}")]
    NotStored(&'static str),
    /// 500: the request needs data of a damaged file.
    #[error("{DATA_DAMAGED}")]
    Damaged,
    /// 502: the request was passed to another node, and its outcome is unknown.
    #[error("{0}")]
    OutcomeUnknown(&'static str),
    /// An error with a machine-readable code.
    #[error("{1}")]
    Coded(ErrorCode, Cow<'static, str>),
    /// Like [`ErrorCode::Unavailable`], when an earlier retry would fail too.
    #[error("{text}")]
    Throttled { text: String, retry_after_s: u64 },
}

/// Codes of errors. Only routes of version 3 of the original, searches and the port for clients have them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErrorCode {
    /// 400.
    InvalidRequest,
    /// 401: the token does not belong to this user.
    Unauthorized,
    /// 403: the user may not log in.
    Banned,
    /// 403: the user receives nothing from the channel, or there is no such channel.
    NotAMember,
    /// 403: the user may read the channel, but may not write to it.
    MayNotWrite,
    /// 403: somebody else wrote the message.
    NotAuthor,
    /// 403: the message is too old to be edited by its author.
    EditWindowExpired,
    /// 403: a backend has edited or recalled the message, so its author may not change it any more.
    EditedByBackend,
    /// 403: a hook or a plugin checks all messages, but would not see this edit.
    BackendEditRequired,
    /// 404.
    MessageNotFound,
    /// 409: somebody else has edited the message.
    VersionConflict,
    /// 409: a backup was restored since the caller has read the message.
    ContentEpochConflict,
    /// 422: the message is a command, or a stream that has not ended yet.
    MessageNotUpdatable,
    /// 503: the same request may succeed later.
    Unavailable,
}

impl ErrorCode {
    fn status_and_name(self) -> (StatusCode, &'static str) {
        match self {
            Self::InvalidRequest => (StatusCode::BAD_REQUEST, "invalid_request"),
            Self::Unauthorized => (StatusCode::UNAUTHORIZED, "unauthorized"),
            Self::Banned => (StatusCode::FORBIDDEN, "banned"),
            Self::NotAMember => (StatusCode::FORBIDDEN, "not_a_member"),
            Self::MayNotWrite => (StatusCode::FORBIDDEN, "may_not_write"),
            Self::NotAuthor => (StatusCode::FORBIDDEN, "not_yours"),
            Self::EditWindowExpired => (StatusCode::FORBIDDEN, "too_late"),
            Self::EditedByBackend => (StatusCode::FORBIDDEN, "edited_by_backend"),
            Self::BackendEditRequired => (StatusCode::FORBIDDEN, "ask_your_backend"),
            Self::MessageNotFound => (StatusCode::NOT_FOUND, "message_not_found"),
            Self::VersionConflict => (StatusCode::CONFLICT, "version_conflict"),
            Self::ContentEpochConflict => (StatusCode::CONFLICT, "content_epoch_conflict"),
            Self::MessageNotUpdatable => (StatusCode::UNPROCESSABLE_ENTITY, "message_not_updatable"),
            Self::Unavailable => (StatusCode::SERVICE_UNAVAILABLE, "unavailable"),
        }
    }
}

impl ApiError {
    /// 400 with a fixed text.
    pub fn bad_request(text: &'static str) -> Self {
        Self::Refused(Cow::Borrowed(text))
    }

    /// Adds [`ErrorCode::InvalidRequest`] to an error. For checks that are shared with routes without codes.
    #[must_use]
    pub fn with_code(self) -> Self {
        match self {
            Self::Refused(text) => Self::Coded(ErrorCode::InvalidRequest, text),
            other => other,
        }
    }
}

/// Text for an internal failure that has no text of its own.
pub const GENERIC_FAILURE: &str = "IM服务失败！";
/// Error text when conversations cannot be read.
pub const CONVERSATIONS_READ_FAILED: &str = "获取conversation失败！";
pub(crate) const BUSY: &str = "系统繁忙，请稍后重试！";
pub(crate) const INVALID_CHANNEL_ID: &str = "频道ID不合法！";
pub(crate) const PAYLOAD_TOO_LARGE: &str = "payload过大！";

/// Text for a full disk. It is in Chinese and English, because operators may find it in the caller's log.
pub const DISK_FULL: &str = "服务器磁盘空间不足，未保存！ The disk of the server is nearly full, nothing was stored";

const DATA_DAMAGED: &str = "服务器存储的数据已损坏！ Stored data on the server is damaged: see `wkctl status`";

/// Logs the failure and returns a text without internal details.
///
/// COMPAT: backends get 400, unless data are damaged. Clients get 503, because their SDKs retry only after this status.
pub fn internal_error(text: &'static str, err: &NodeError) -> ApiError {
    tracing::warn!(err = wk_os::error::error_chain(err), "request failed");
    let text = match err.code() {
        Some(Code::DiskFull) => DISK_FULL,
        Some(Code::Damaged) => DATA_DAMAGED,
        _ => text,
    };
    if memory_budget::is_client_request() {
        ApiError::Coded(ErrorCode::Unavailable, text.into())
    } else if err.code() == Some(Code::Damaged) {
        ApiError::Damaged
    } else {
        ApiError::bad_request(text)
    }
}

/// Like [`internal_error`], for writes that may use a part of the disk reserve. When that is used up, they get 503.
pub fn account_write_error(text: &'static str, err: &NodeError) -> ApiError {
    match internal_error(text, err) {
        ApiError::Refused(_) if err.code() == Some(Code::DiskFull) => ApiError::NotStored(DISK_FULL),
        other => other,
    }
}

impl From<DecodeError> for ApiError {
    /// Uses the text of the decoder.
    fn from(err: DecodeError) -> Self {
        Self::Refused(Cow::Owned(err.to_string()))
    }
}

/// Body of an error.
#[derive(Debug, Serialize, utoipa::ToSchema)]
pub struct Problem<'a> {
    /// Human-readable error message.
    pub msg: &'a str,
    /// HTTP status, repeated.
    pub status: u16,
    /// English text with the name of the missing or wrong field. Left out if `msg` already says this.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hint: Option<Cow<'a, str>>,
    /// Machine-readable error code. Only some routes have it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub code: Option<&'a str>,
}

impl<'a> Problem<'a> {
    /// Creates a body, with a hint if there is one for the text.
    pub fn new(msg: &'a str, status: u16) -> Self {
        Self { msg, status, hint: hint::hint_for(msg), code: None }
    }
}

/// A JSON response with the content type of the original server.
pub fn json_response<T: Serialize + ?Sized>(status: StatusCode, body: &T) -> Response {
    match serde_json::to_vec(body) {
        Ok(bytes) => {
            let content_type = HeaderValue::from_static("application/json; charset=utf-8");
            let is_truncated = status.is_success() && memory_budget::is_truncated();
            let truncated = is_truncated.then_some([(TRUNCATED, "1")]);
            (status, [(header::CONTENT_TYPE, content_type)], truncated, memory_budget::into_body(bytes)).into_response()
        }
        Err(err) => {
            tracing::error!(%err, "response could not be encoded");
            StatusCode::INTERNAL_SERVER_ERROR.into_response()
        }
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let is_write_attempted = matches!(self, Self::NotStored(_));
        let mut code = None;
        let mut retry_after = RETRY_AFTER_S;
        let (status, body_status, text): (_, u16, Cow<'static, str>) = match self {
            Self::Refused(text) => (StatusCode::BAD_REQUEST, 400, text),
            Self::Forbidden => (StatusCode::BAD_REQUEST, 403, Cow::Borrowed(FORBIDDEN)),
            Self::ForbiddenBecause(text) => (StatusCode::BAD_REQUEST, 403, text.into()),
            Self::TooLarge => (StatusCode::PAYLOAD_TOO_LARGE, 413, Cow::Borrowed("request body is too large")),
            Self::Unavailable(text) | Self::NotStored(text) => {
                (StatusCode::SERVICE_UNAVAILABLE, 503, Cow::Borrowed(text))
            }
            Self::Damaged => (StatusCode::INTERNAL_SERVER_ERROR, 500, Cow::Borrowed(DATA_DAMAGED)),
            Self::OutcomeUnknown(text) => (StatusCode::BAD_GATEWAY, 502, Cow::Borrowed(text)),
            Self::Coded(error_code, text) => {
                let (status, name) = error_code.status_and_name();
                code = Some(name);
                (status, status.as_u16(), text)
            }
            Self::Throttled { text, retry_after_s } => {
                let (status, name) = ErrorCode::Unavailable.status_and_name();
                (code, retry_after) = (Some(name), retry_after_s);
                (status, status.as_u16(), text.into())
            }
        };
        let mut response = json_response(status, &Problem { code, ..Problem::new(&text, body_status) });
        if status == StatusCode::SERVICE_UNAVAILABLE {
            response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from(retry_after));
        }
        if is_write_attempted {
            response.extensions_mut().insert(WriteAttempted);
        }
        response
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn internal_error_is_retryable_only_for_clients() {
        let error = || internal_error(GENERIC_FAILURE, &NodeError::SendFailed);
        assert_eq!(error(), ApiError::bad_request(GENERIC_FAILURE));
        let for_client = async {
            memory_budget::use_client_budget("ann");
            error()
        };
        assert_eq!(
            memory_budget::scope(for_client).await,
            ApiError::Coded(ErrorCode::Unavailable, GENERIC_FAILURE.into())
        );
    }
}
