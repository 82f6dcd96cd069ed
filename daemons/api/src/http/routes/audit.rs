//! Records changes through the HTTP API in the audit log: those that restrict users, delete data, or change the node.
//! Changes of members and sent messages are not recorded, because they are too frequent.

use std::sync::{Arc, OnceLock};

use axum::body::Bytes;
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use serde_json::{Map, Value};
use tokio::task::spawn_blocking;
use wk_business::audit_actions::{Action, Channel, Details, Device, RestrictionTerms, Users};
use wk_business::audit_log::{AuditLog, BACKEND_AUTHOR};
use wk_business::error::{ApiError, WriteAttempted};
use wk_config::SecretUrl;
use wk_proto::{Reason, reasons};

use super::Api;
use super::policy::Audit;
use super::registry::policy_for;
use crate::http::auth::{InternalRequest, OperatorName};

/// Parts of field names whose values are never written to the audit log, in lower case: secrets, and texts of users.
const REDACTED_FIELDS: [&str; 3] = ["token", "payload", "config"];
/// Larger bodies are not read for the audit log. Unit: bytes.
const BODY_BYTES_MAX: usize = 64 << 10;
/// Maximum number of items of a list that are written to the audit log.
const LIST_ITEMS_MAX: usize = 20;

/// Holds the body of a request that is recorded, once it has arrived.
#[derive(Debug, Clone, Default)]
pub(super) struct AuditBody(Arc<OnceLock<Bytes>>);

impl AuditBody {
    pub(super) fn set(&self, body: &Bytes) {
        self.0.get_or_init(|| body.clone());
    }
}

/// A change in progress. It is written to the audit log when this is dropped.
struct PendingEntry {
    audit_log: AuditLog,
    actor: String,
    path: String,
    body: AuditBody,
    /// Set if the handler has described the change itself, as an extension of its response.
    action: Option<Action>,
    /// Result for the caller. Empty: nothing was done.
    result: Reason,
}

impl Drop for PendingEntry {
    fn drop(&mut self) {
        if !self.result.is_empty() {
            let body = self.body.0.get().filter(|body| body.len() <= BODY_BYTES_MAX);
            let body = body.and_then(|body| serde_json::from_slice(body).ok()).unwrap_or_default();
            let action = self.action.take().unwrap_or_else(|| describe_action(&self.path, body));
            self.audit_log.record(&self.actor, &action, std::mem::take(&mut self.result));
        }
    }
}

/// Writes the changes of a request to the audit log before the caller gets the answer.
pub(super) async fn record_change<F: Future<Output = Response>>(
    api: &Api,
    mut request: Request,
    next: impl FnOnce(Request) -> F,
) -> Response {
    if policy_for(&request).audit == Audit::No {
        return next(request).await;
    }
    let is_internal = request.extensions().get::<InternalRequest>().is_some();
    let caller = request.extensions().get::<OperatorName>().map_or(BACKEND_AUTHOR, |caller| &*caller.0);
    let mut entry = PendingEntry {
        audit_log: api.authenticator.audit_log.clone(),
        actor: if is_internal { "a plugin".to_owned() } else { caller.to_owned() },
        path: request.uri().path().to_owned(),
        body: AuditBody::default(),
        action: None,
        // Stays if the caller disconnects before the answer. The change may have been made.
        result: reasons::caller_disconnected(),
    };
    request.extensions_mut().insert(entry.body.clone());
    let mut response = next(request).await;
    entry.action = response.extensions_mut().remove();
    entry.result = match response.status() {
        StatusCode::SERVICE_UNAVAILABLE if response.extensions().get::<WriteAttempted>().is_none() => String::new(),
        status => status.as_str().to_owned(),
    }
    .into();
    // On another thread, so that a busy disk delays only this answer.
    let is_erasure = entry.path == "/user/erase";
    drop(spawn_blocking(move || drop(entry)).await);
    commit_files(api, is_erasure, response).await
}

/// Stores what a request to the manager's port has changed in the files, before the caller gets the answer.
pub(super) async fn commit_changes(State(api): State<Api>, request: Request, next: Next) -> Response {
    if request.method().is_safe() {
        return next.run(request).await;
    }
    let path = request.uri().path();
    let is_required = path.starts_with("/web/operators/") || path.ends_with("/erase");
    commit_files(&api, is_required, next.run(request).await).await
}

/// `is_required`: the change itself is in the files. Otherwise only its line of the audit log is, which fails no
/// request.
async fn commit_files(api: &Api, is_required: bool, response: Response) -> Response {
    let is_refused = response.status().is_client_error() || response.status().is_server_error();
    if !is_required {
        api.file_log.commit_audit_log().await;
        return response;
    }
    match api.file_log.commit().await {
        Err(_) if !is_refused => ApiError::Unavailable(wk_file_replication::NOT_REPLICATED).into_response(),
        _ => response,
    }
}

/// Describes the change of a request. Fields that the action does not use are appended as text, except for secrets.
fn describe_action(path: &str, fields: Map<String, Value>) -> Action {
    // The body is too large, or had not arrived.
    if fields.is_empty() {
        return Action::Request { path: path.into(), with: Details::default() };
    }
    let mut fields = RequestFields(fields);
    let user = fields.take_string("uid");
    let mut uids = fields.take_strings("uids");
    let channel = Channel {
        id: fields.take_string("channel_id"),
        r#type: fields.take_i64("channel_type").and_then(|kind| kind.try_into().ok()).unwrap_or(0),
    };
    let deny_list = || "denied".into();
    let users = || Users::from_uids(&uids);
    match path {
        "/user/ban" => Action::Ban { user: user.into(), term: fields.take_restriction_terms() },
        "/user/unban" => Action::Unban { user: user.into() },
        "/user/mute" => Action::Mute { user: user.into(), term: fields.take_restriction_terms() },
        "/user/unmute" => Action::Unmute { user: user.into() },
        "/user/device_quit" => {
            Action::LogOut { user: user.into(), device: Device(fields.take_i64("device_flag").unwrap_or(0)) }
        }
        "/user/erase" => Action::Erase { user: user.into() },
        "/conn/kick" | "/conn/remove" => Action::Kick { user: user.into() },
        "/user/systemuids_add" => Action::AddSystem { users: users() },
        "/user/systemuids_remove" => Action::RemoveSystem { users: users() },
        "/channel/info" => Action::SetChannel { channel, with: fields.format_remaining() },
        "/channel/delete" => Action::DeleteChannel { channel },
        "/channel/blacklist_add" => Action::AddTo { list: deny_list(), channel, users: users() },
        "/channel/blacklist_set" => Action::SetList { list: deny_list(), channel, users: users() },
        "/channel/blacklist_remove" => Action::RemoveFrom { list: deny_list(), channel, users: users() },
        "/channel/blacklist_remove_all" => Action::EmptyList { list: deny_list(), channel },
        "/channel/messages/clear" | "/messages/delete" => {
            Action::DeleteMessages { channel, with: fields.format_remaining() }
        }
        "/channel/retention" => Action::KeepMessages { channel, with: fields.format_remaining() },
        _ => {
            if !user.is_empty() {
                uids.push(user);
            }
            if !uids.is_empty() {
                fields.0.insert("uid".to_owned(), uids.into());
            }
            if !channel.id.is_empty() {
                fields.0.insert("channel".to_owned(), format!("{}/{}", channel.r#type, channel.id).into());
            }
            Action::Request { path: path.into(), with: fields.format_remaining() }
        }
    }
}

/// Fields of a request. Each field is removed when the action uses it. Names are case-insensitive.
struct RequestFields(Map<String, Value>);

impl RequestFields {
    fn take(&mut self, name: &str) -> Value {
        let key = self.0.keys().find(|key| key.eq_ignore_ascii_case(name)).cloned();
        key.and_then(|key| self.0.remove(&key)).unwrap_or_default()
    }

    fn take_string(&mut self, name: &str) -> String {
        display_value(&self.take(name))
    }

    fn take_strings(&mut self, name: &str) -> Vec<String> {
        self.take(name).as_array().into_iter().flatten().map(display_value).collect()
    }

    fn take_i64(&mut self, name: &str) -> Option<i64> {
        self.take(name).as_i64()
    }

    fn take_restriction_terms(&mut self) -> RestrictionTerms {
        RestrictionTerms { seconds: self.take("seconds").as_u64().unwrap_or(0), reason: self.take_string("reason") }
    }

    /// Formats the remaining fields: `ban 1, large 0`.
    fn format_remaining(&self) -> Details {
        let has_value = |value: &Value| !value.is_null() && value.as_str() != Some("");
        let fields = self.0.iter().filter(|(name, value)| !is_redacted(name) && has_value(value));
        fields.map(|(name, value)| format_field(name, value)).collect::<Vec<_>>().join(", ").into()
    }
}

fn is_redacted(name: &str) -> bool {
    REDACTED_FIELDS.iter().any(|redacted| name.to_ascii_lowercase().contains(redacted))
}

fn format_field(name: &str, value: &Value) -> String {
    match value.as_array() {
        Some(items) if items.len() > LIST_ITEMS_MAX => {
            format!(
                "{name} {} … ({})",
                items.iter().take(LIST_ITEMS_MAX).map(display_value).collect::<Vec<_>>().join(" "),
                items.len()
            )
        }
        Some(items) => format!("{name} {}", items.iter().map(display_value).collect::<Vec<_>>().join(" ")),
        None if name.eq_ignore_ascii_case("url") => format!("{name} {}", SecretUrl::from(display_value(value))),
        None => format!("{name} {}", display_value(value)),
    }
}

fn display_value(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use wk_manager::pages::action_text::in_english;

    use super::*;

    fn sentence(path: &str, body: &str) -> String {
        in_english(&describe_action(path, serde_json::from_str(body).unwrap_or_default()))
    }

    #[test]
    fn request_is_described_without_secrets() {
        for (path, body, expected) in [
            ("/user/device_quit", r#"{"UID":"ann","device_flag":-1}"#, "logged ann out: all devices"),
            ("/user/ban", r#"{"uid":"ann","seconds":86400,"reason":"spam"}"#, "banned ann for 24 h, reason: spam"),
            (
                "/channel/blacklist_add",
                r#"{"channel_id":"g1","channel_type":2,"uids":["a","b"]}"#,
                "added a, b to the deny list of g1",
            ),
            (
                "/channel/info",
                r#"{"channel_id":"g1","channel_type":4,"ban":1,"token":"hunter2"}"#,
                "changed channel 4/g1: ban 1",
            ),
            ("/plugin/bind", r#"{"uid":"ann","plugin_no":"x"}"#, "called /plugin/bind: plugin_no x, uid ann"),
            (
                "/plugin/install",
                r#"{"Config":{"key":"hunter2"},"URL":"https://ann:hunter2@b/p.wkp?sig=hunter2"}"#,
                "called /plugin/install: URL https://b",
            ),
            ("/tag/remove", "no", "called /tag/remove"),
        ] {
            assert_eq!(sentence(path, body), expected);
        }
        let many = serde_json::json!({ "ids": (0..50).collect::<Vec<_>>() }).to_string();
        assert!(sentence("/messages/delete", &many).ends_with("19 … (50)"));
    }

    #[test]
    fn change_is_recorded_when_caller_disconnects() {
        let dir = tempfile::tempdir().unwrap();
        let audit_log = AuditLog::open(dir.path(), in_english);
        let pending = |result: &str| {
            let actor = BACKEND_AUTHOR.to_owned();
            let path = "/channel/delete".to_owned();
            let body = AuditBody::default();
            body.set(&Bytes::from_static(br#"{"channel_id":"g1"}"#));
            PendingEntry { audit_log: audit_log.clone(), actor, path, body, action: None, result: result.into() }
        };
        drop([pending(&reasons::caller_disconnected()), pending("")]);
        let entries: Vec<_> =
            audit_log.read(|_| true, i64::MAX, 9).into_iter().map(|entry| (entry.what, entry.result)).collect();
        assert_eq!(entries, [("deleted channel 0/g1".to_owned(), reasons::caller_disconnected().text)]);
    }
}
