//! Requests that the load balancer of `docs/operate/load-balancer.md` may repeat take effect once.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Context as _;
use serde_json::{Value, json};
use wk_testkit::client::{Client, Login};
use wk_testkit::http::Api;
use wk_testkit::node::{Node, NodeOptions};
use wk_testkit::tokens::STORED_TOKENS_ONLY;

/// POST routes that store nothing.
const READ_ROUTES: &str = "/route/batch /manager/login /user/onlinestatus /user/access /user/messagesync /message \
    /messages /message/eventsync /message/readers /message/search /channel/messagesync /channel/messageupdates \
    /conversation/sync /conversation/syncByChannels /conversation/syncMessages /conversation/channels \
    /conversation/list /message/extra/sync /conversations/settings/list /conversations/unread /channel/reactions";
/// Prefixes of the routes that the load balancer does not repeat.
const UNREPEATED_PREFIXES: &str = "/message/event /message/syncack /conversations/setUnread /channel/messages/clear \
    /user/erase /conn/ /cluster/ /plugin";
/// GET routes that show the stored state.
const STATE_ROUTES: [&str; 12] = [
    "/cluster/messages?limit=100",
    "/cluster/channels",
    "/cluster/channels/team/2/subscribers",
    "/cluster/channels/team/2/denylist",
    "/cluster/channels/team/2/allowlist",
    "/cluster/channels/temp/8/subscribers",
    "/cluster/devices",
    "/channel/retention?channel_id=team&channel_type=2",
    "/user/bans",
    "/user/systemuids",
    "/plugin/bind",
    "/locks",
];
/// Prefixes of the fields that a repetition may change, because they describe the latest request.
const VOLATILE_FIELDS: [&str; 5] = ["created_at", "updated_at", "since", "until", "renewals"];

/// Sends each request twice, and compares the state after both.
struct Repeater {
    api: Api,
    tested_paths: BTreeSet<String>,
}

impl Repeater {
    async fn repeat(&mut self, path: &str, body: Value) -> anyhow::Result<Value> {
        self.tested_paths.insert(path.to_owned());
        self.repeat_on(&self.api, path, body).await
    }

    async fn repeat_on(&self, port: &Api, path: &str, body: Value) -> anyhow::Result<Value> {
        let mut response = port.post_ok(path, &body).await?;
        let state = self.read_state().await?;
        if let Some(count) = response.get_mut("deleted") {
            *count = 0.into();
        }
        assert_eq!(port.post_ok(path, &body).await?, response, "{path} {body}");
        for (view, value) in self.read_state().await? {
            assert_eq!(value, state[view], "{view} after {path} {body}");
        }
        Ok(response)
    }

    async fn read_state(&self) -> anyhow::Result<BTreeMap<&'static str, Value>> {
        let mut state = BTreeMap::new();
        for path in STATE_ROUTES {
            let (status, text) = self.api.get(path).await?;
            assert_eq!(status, 200, "{path}: {text}");
            state.insert(path, serde_json::from_str(&text)?);
        }
        for uid in ["ann", "ben"] {
            state.insert(
                uid,
                self.api.post_for_comparison("/conversation/sync", &json!({"uid": uid, "msg_count": 20})).await?,
            );
        }
        state.values_mut().for_each(remove_volatile_fields);
        Ok(state)
    }
}

fn remove_volatile_fields(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.retain(|name, _| !VOLATILE_FIELDS.iter().any(|prefix| name.starts_with(prefix)));
            fields.values_mut().for_each(remove_volatile_fields);
        }
        Value::Array(items) => items.iter_mut().for_each(remove_volatile_fields),
        _ => {}
    }
}

fn in_team(mut fields: Value) -> Value {
    fields["channel_id"] = "team".into();
    fields["channel_type"] = 2.into();
    fields
}

fn to_users(client_msg_no: &str, uids: &[&str]) -> Value {
    json!({"from_uid": "news", "client_msg_no": client_msg_no, "subscribers": uids, "payload": "aGk="})
}

#[tokio::test]
async fn every_repeatable_change_takes_effect_once() -> anyhow::Result<()> {
    let extra_yaml = format!("{STORED_TOKENS_ONLY}clients: {{addr: '127.0.0.1:0', editFor: 10m}}");
    let node = Node::start(&NodeOptions { extra_yaml }).await?;
    let mut repeater = Repeater { api: node.api().await?, tested_paths: BTreeSet::new() };
    repeater.repeat("/user/token", json!({"uid": "ann", "token": "key"})).await?;
    repeater.repeat("/channel", in_team(json!({"subscribers": ["ann", "ben"], "reset": 1}))).await?;
    repeat_message_changes(&node, &mut repeater).await?;
    repeat_channel_changes(&mut repeater).await?;
    repeat_user_changes(&mut repeater).await?;
    let lock = repeater.repeat("/lock/acquire", json!({"name": "job", "holder": "a", "seconds": 600})).await?;
    repeater.repeat("/lock/release", json!({"name": "job", "number": lock["number"]})).await?;

    let document: Value = serde_json::from_str(&repeater.api.get("/docs/openapi.json").await?.1)?;
    for (path, methods) in document["paths"].as_object().context("paths")? {
        let is_exempt = methods.get("post").is_none()
            || READ_ROUTES.split(' ').any(|route| route == path)
            || UNREPEATED_PREFIXES.split(' ').any(|prefix| path.starts_with(prefix));
        assert!(is_exempt || repeater.tested_paths.contains(path), "{path} is missing in this test");
    }
    Ok(())
}

async fn repeat_message_changes(node: &Node, repeater: &mut Repeater) -> anyhow::Result<()> {
    let client_api = Api::for_user(format!("http://{}", node.listener_addr("clients").await?), "ann", "key")?;
    let mut ann = Client::connect(node.tcp_addr().await?, &Login { token: "key".into(), ..Login::new("ann") }).await?;
    let client_seq = ann.send("team", 2, "first", b"first").await?;
    let message_id = ann.wait_ack(client_seq).await?.message_id.to_string();
    let edit = |version: &str, payload: &str| {
        in_team(json!({"login_uid": "ann", "message_id": message_id, "expected_version": version,
            "request_id": payload, "payload": payload}))
    };
    repeater.repeat_on(&client_api, "/message/update", edit("0", "b25l")).await?;
    repeater.repeat("/message/update", edit("1", "dHdv")).await?;
    repeater
        .repeat("/message/react", in_team(json!({"login_uid": "ann", "message_id": message_id, "emoji": "👍"})))
        .await?;
    for (number, is_stream, sync_once) in [("text", 0, 0), ("stream", 1, 0), ("command", 0, 1)] {
        let message = json!({"client_msg_no": number, "payload": "aGk=", "is_stream": is_stream,
            "header": {"sync_once": sync_once}});
        repeater.repeat("/message/send", in_team(message)).await?;
    }
    repeater.repeat("/message/sendbatch", to_users("notice", &["eve", "tom"])).await?;
    repeater.repeat("/messages/delete", in_team(json!({"message_seqs": [2]}))).await?;
    let settings = in_team(json!({"uid": "ben", "muted_until": -1, "pinned_at": 1}));
    repeater.repeat("/conversations/settings", settings).await?;
    for path in ["/message/sync", "/conversations/clearUnread", "/conversations/delete"] {
        repeater.repeat(path, in_team(json!({"uid": "ben"}))).await?;
        repeater.repeat_on(&client_api, path, in_team(json!({}))).await?;
    }
    repeater.repeat("/message/send", in_team(json!({"client_msg_no": "unread", "payload": "aGk="}))).await?;
    Ok(())
}

async fn repeat_channel_changes(repeater: &mut Repeater) -> anyhow::Result<()> {
    for list in ["blacklist", "whitelist"] {
        for (verb, uids) in [("add", &["eve"][..]), ("set", &["ann", "ben"]), ("remove", &["ben"]), ("remove_all", &[])]
        {
            repeater.repeat(&format!("/channel/{list}_{verb}"), in_team(json!({"uids": uids}))).await?;
        }
    }
    for verb in ["remove", "add", "remove_all"] {
        repeater.repeat(&format!("/channel/subscriber_{verb}"), in_team(json!({"subscribers": ["ben"]}))).await?;
    }
    repeater.repeat("/tmpchannel/subscriber_set", json!({"channel_id": "temp", "uids": ["eve"]})).await?;
    repeater.repeat("/channel/retention", in_team(json!({"max_count": 100}))).await?;
    for path in ["/tag/remove", "/channel/info", "/channel/delete"] {
        repeater.repeat(path, in_team(json!({"ban": 1}))).await?;
    }
    Ok(())
}

async fn repeat_user_changes(repeater: &mut Repeater) -> anyhow::Result<()> {
    for verb in ["mute", "ban", "unmute", "unban", "device_quit"] {
        repeater.repeat(&format!("/user/{verb}"), json!({"uid": "ann"})).await?;
    }
    for verb in ["add", "add_to_cache", "remove", "remove_from_cache"] {
        repeater.repeat(&format!("/user/systemuids_{verb}"), json!({"uids": ["bot"]})).await?;
    }
    repeater.repeat("/user/update_plugin_no", json!({"uid": "bot", "plugin_no": "wk.plugin.bot"})).await?;
    Ok(())
}

#[tokio::test]
async fn messages_to_many_users_are_stored_once_for_each_number() -> anyhow::Result<()> {
    let node = Node::start(&NodeOptions::default()).await?;
    let api = node.api().await?;
    let first = format!("{:0>500}", 1);
    let second = format!("{:0>500}", 2);
    for (client_msg_no, expected) in [(&*first, 1), (&first, 1), (&second, 2), (&first, 2), ("", 3), ("", 4)] {
        let mut request = to_users(client_msg_no, &["ann", "ben"]);
        api.post_ok("/message/sendbatch", &request).await?;
        request["header"] = json!({"sync_once": 1});
        api.post_ok("/message/send", &request).await?;
        for uid in ["ann", "ben"] {
            assert_eq!(api.history(uid, "news", 1).await?.len(), expected, "messages of {uid}");
            // The first command creates its conversation after the response.
            let commands = wk_testkit::wait_until("a command", async || {
                let commands = api.post_ok("/message/sync", &json!({"uid": uid})).await?;
                Ok(commands.as_array().map(Vec::len).filter(|count| *count > 0))
            });
            assert_eq!(commands.await?, expected, "commands of {uid}");
        }
    }

    api.post_ok("/message/sendbatch", &to_users(&first, &["ben", "eve"])).await?;
    assert_eq!(api.history("ben", "news", 1).await?.len(), 4, "a retry with another list");
    assert_eq!(api.history("eve", "news", 1).await?.len(), 1);

    // The two numbers have the same double.
    let mut request = to_users("", &["tom"]);
    request["expire"] = 60.into();
    for (number, expected) in [(json!(u64::MAX), 1), (json!(u64::MAX.to_string()), 1), (json!(u64::MAX - 1), 2)] {
        request["client_msg_no"] = number;
        api.post_ok("/message/sendbatch", &request).await?;
        assert_eq!(api.history("tom", "news", 1).await?.len(), expected, "{request}");
    }
    let history = json!({"login_uid": "tom", "channel_id": "news", "channel_type": 1, "limit": 1});
    assert_eq!(api.post_ok("/channel/messagesync", &history).await?["messages"][0]["expire"], 60);
    Ok(())
}
