//! Records changes through the HTTP API in the audit log (the *ledger*): those that restrict users, delete data, or change the node. Changes of
//! members and sent messages are not recorded, because they are too frequent.

use std::sync::{Arc, OnceLock};

use axum::body::Bytes;
use axum::extract::{Request, State};
use axum::http::{Method, StatusCode};
use axum::middleware::Next;
use axum::response::Response;
use serde_json::{Map, Value};
use tokio::task::spawn_blocking;
use wk_business::actions::{Action, Channel, Device, Term, Users, With};
use wk_business::ledger::{BACKEND, Ledger};
use wk_business::operators::rights::changed;
use wk_business::text::without_secrets;

use super::Api;
use crate::http::auth::{Caller, FromNode};

/// Routes that are recorded, in addition to those that need a right.
const NOTED: [&str; 20] = [
    "/channel/info",
    "/channel/delete",
    "/channel/blacklist_add",
    "/channel/blacklist_set",
    "/channel/blacklist_remove",
    "/channel/blacklist_remove_all",
    "/channel/messages/clear",
    "/channel/retention",
    "/messages/delete",
    "/user/ban",
    "/user/device_quit",
    "/user/erase",
    "/user/mute",
    "/user/systemuids_add",
    "/user/systemuids_remove",
    "/user/unban",
    "/user/unmute",
    "/conn/kick",
    "/conn/remove",
    "/tag/remove",
];
/// Parts of field names whose values are never written to the ledger, in lower case: secrets, and texts of users.
const HIDDEN: [&str; 3] = ["token", "payload", "config"];
/// Result of a change when the caller has disconnected before the answer. The change may have been made.
const UNANSWERED: &str = "no answer: the connection had ended";
/// Larger bodies are not read for the ledger. Unit: bytes.
const BODY_MAX: usize = 64 << 10;
/// Maximum number of items of a list that are written to the ledger.
const NAMES_MAX: usize = 20;

/// Holds the body of a request that is recorded, once it has arrived.
#[derive(Debug, Clone, Default)]
pub(super) struct Noted(Arc<OnceLock<Bytes>>);

impl Noted {
    pub(super) fn take(&self, body: &Bytes) {
        self.0.get_or_init(|| body.clone());
    }
}

/// A change in progress. It is written to the ledger when this is dropped.
struct Change {
    ledger: Ledger,
    who: String,
    path: String,
    body: Noted,
    /// Result for the caller. Empty: nothing was done.
    result: String,
}

impl Drop for Change {
    fn drop(&mut self) {
        if !self.result.is_empty() {
            let body = self.body.0.get().filter(|body| body.len() <= BODY_MAX);
            let body = body.and_then(|body| serde_json::from_slice(body).ok()).unwrap_or_default();
            self.ledger.note(&self.who, &action(&self.path, body), &self.result);
        }
    }
}

/// Writes the changes of a request to the ledger before the caller gets the answer.
pub(super) async fn note(State(api): State<Api>, mut request: Request, next: Next) -> Response {
    if !is_noted(request.method(), request.uri().path()) {
        return next.run(request).await;
    }
    let is_from_node = request.extensions().get::<FromNode>().is_some();
    let caller = request.extensions().get::<Caller>().map_or(BACKEND, |caller| &*caller.0);
    let mut change = Change {
        ledger: api.sign_in.ledger.clone(),
        who: if is_from_node { "a plugin".to_owned() } else { caller.to_owned() },
        path: request.uri().path().to_owned(),
        body: Noted::default(),
        result: UNANSWERED.to_owned(),
    };
    request.extensions_mut().insert(change.body.clone());
    let response = next.run(request).await;
    change.result = match response.status() {
        StatusCode::SERVICE_UNAVAILABLE => String::new(),
        status => status.as_str().to_owned(),
    };
    // On another thread, so that a busy disk delays only this answer.
    drop(spawn_blocking(move || drop(change)).await);
    response
}

fn is_noted(method: &Method, path: &str) -> bool {
    let may_need_a_right = path.starts_with("/cluster/") || path.starts_with("/plugin");
    *method == Method::POST && NOTED.contains(&path) || may_need_a_right && changed(method, path).is_some()
}

/// Describes the change of a request. Fields that the action does not use are appended as text, except for secrets.
fn action(path: &str, body: Map<String, Value>) -> Action {
    // The body is too large, or had not arrived.
    if body.is_empty() {
        return Action::Request { path: path.into(), with: With::default() };
    }
    let mut body = Body(body);
    let (user, mut uids) = (body.text("uid"), body.texts("uids"));
    let channel =
        Channel { id: body.text("channel_id"), r#type: body.number("channel_type").and_then(|kind| kind.try_into().ok()).unwrap_or(0) };
    let list = || "denied".into();
    let users = || Users::of(&uids);
    match path {
        "/user/ban" => Action::Ban { user: user.into(), term: body.term() },
        "/user/unban" => Action::Unban { user: user.into() },
        "/user/mute" => Action::Mute { user: user.into(), term: body.term() },
        "/user/unmute" => Action::Unmute { user: user.into() },
        "/user/device_quit" => Action::LogOut { user: user.into(), device: Device(body.number("device_flag").unwrap_or(0)) },
        "/user/erase" => Action::Erase { user: user.into() },
        "/conn/kick" | "/conn/remove" => Action::Kick { user: user.into() },
        "/user/systemuids_add" => Action::AddSystem { users: users() },
        "/user/systemuids_remove" => Action::RemoveSystem { users: users() },
        "/channel/info" => Action::SetChannel { channel, with: body.rest() },
        "/channel/delete" => Action::DeleteChannel { channel },
        "/channel/blacklist_add" => Action::AddTo { list: list(), channel, users: users() },
        "/channel/blacklist_set" => Action::SetList { list: list(), channel, users: users() },
        "/channel/blacklist_remove" => Action::RemoveFrom { list: list(), channel, users: users() },
        "/channel/blacklist_remove_all" => Action::EmptyList { list: list(), channel },
        "/channel/messages/clear" | "/messages/delete" => Action::DeleteMessages { channel, with: body.rest() },
        "/channel/retention" => Action::KeepMessages { channel, with: body.rest() },
        _ => {
            uids.extend((!user.is_empty()).then_some(user));
            body.0.extend((!uids.is_empty()).then(|| ("uid".to_owned(), uids.into())));
            body.0.extend((!channel.id.is_empty()).then(|| ("channel".to_owned(), format!("{}/{}", channel.r#type, channel.id).into())));
            Action::Request { path: path.into(), with: body.rest() }
        }
    }
}

/// Fields of a request. Each field is removed when the action uses it. Names are case-insensitive.
struct Body(Map<String, Value>);

impl Body {
    fn take(&mut self, name: &str) -> Value {
        let key = self.0.keys().find(|key| key.eq_ignore_ascii_case(name)).cloned();
        key.and_then(|key| self.0.remove(&key)).unwrap_or_default()
    }

    fn text(&mut self, name: &str) -> String {
        shown(&self.take(name))
    }

    fn texts(&mut self, name: &str) -> Vec<String> {
        self.take(name).as_array().into_iter().flatten().map(shown).collect()
    }

    fn number(&mut self, name: &str) -> Option<i64> {
        self.take(name).as_i64()
    }

    fn term(&mut self) -> Term {
        Term { seconds: self.take("seconds").as_u64().unwrap_or(0), reason: self.text("reason") }
    }

    /// Formats the remaining fields: `ban 1, large 0`.
    fn rest(&self) -> With {
        let is_hidden = |name: &str| HIDDEN.iter().any(|hidden| name.to_ascii_lowercase().contains(hidden));
        let is_said = |value: &Value| !value.is_null() && value.as_str() != Some("");
        let field = |(name, value): (&String, &Value)| match value.as_array() {
            Some(items) if items.len() > NAMES_MAX => {
                format!("{name} {} … ({})", items.iter().take(NAMES_MAX).map(shown).collect::<Vec<_>>().join(" "), items.len())
            }
            Some(items) => format!("{name} {}", items.iter().map(shown).collect::<Vec<_>>().join(" ")),
            None if name.eq_ignore_ascii_case("url") => format!("{name} {}", without_secrets(&shown(value))),
            None => format!("{name} {}", shown(value)),
        };
        let fields = self.0.iter().filter(|(name, value)| !is_hidden(name) && is_said(value));
        fields.map(field).collect::<Vec<_>>().join(", ").into()
    }
}

fn shown(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use wk_manager::pages::sentences::in_english;

    use super::*;

    fn told(path: &str, body: &str) -> String {
        in_english(&action(path, serde_json::from_str(body).unwrap_or_default()))
    }

    #[test]
    fn a_request_is_told_as_a_sentence_without_secrets() {
        for (path, body, expected) in [
            ("/user/device_quit", r#"{"UID":"ann","device_flag":-1}"#, "logged ann out: all devices"),
            ("/user/ban", r#"{"uid":"ann","seconds":86400,"reason":"spam"}"#, "banned ann for 24 h, because: spam"),
            ("/channel/blacklist_add", r#"{"channel_id":"g1","channel_type":2,"uids":["a","b"]}"#, "added a, b to the deny list of g1"),
            ("/channel/info", r#"{"channel_id":"g1","channel_type":4,"ban":1,"token":"hunter2"}"#, "changed channel 4/g1: ban 1"),
            ("/plugin/bind", r#"{"uid":"ann","plugin_no":"x"}"#, "called /plugin/bind: plugin_no x, uid ann"),
            (
                "/plugin/install",
                r#"{"Config":{"key":"hunter2"},"URL":"https://ann:hunter2@b/p.wkp?sig=hunter2"}"#,
                "called /plugin/install: URL https://b/p.wkp",
            ),
            ("/tag/remove", "no", "called /tag/remove"),
        ] {
            assert_eq!(told(path, body), expected);
        }
        let many = serde_json::json!({ "ids": (0..50).collect::<Vec<_>>() }).to_string();
        assert!(told("/messages/delete", &many).ends_with("19 … (50)"));
    }

    #[test]
    fn who_leaves_before_the_answer_is_written_down_too() {
        let dir = tempfile::tempdir().unwrap();
        let ledger = Ledger::of(dir.path(), in_english);
        let change = |result: &str| {
            let who = BACKEND.to_owned();
            let path = "/channel/delete".to_owned();
            let body = Noted::default();
            body.take(&Bytes::from_static(br#"{"channel_id":"g1"}"#));
            Change { ledger: ledger.clone(), who, path, body, result: result.to_owned() }
        };
        drop([change(UNANSWERED), change("")]);
        let told: Vec<_> = ledger.read(|_| true, i64::MAX, 9).into_iter().map(|entry| (entry.what, entry.result)).collect();
        assert_eq!(told, [("deleted channel 0/g1".to_owned(), UNANSWERED.to_owned())]);
    }

    #[test]
    fn daily_business_is_not_noted() {
        let noted = |path| is_noted(&Method::POST, path);
        assert!(noted("/channel/info") && noted("/plugin/bind") && noted("/cluster/slots/1/migrate"));
        assert!(!noted("/message/send") && !noted("/user/token") && !is_noted(&Method::GET, "/channel/retention"));
    }
}
