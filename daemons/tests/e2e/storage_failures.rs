//! No route hides a failure of storage. The routes come from the OpenAPI document, which is built from the route table.
//! A new route must fail without reads and without writes, unless a list in this file exempts it.

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::{Context, ensure};
use serde_json::{Value, json};
use wk_testkit::http::Api;
use wk_testkit::node::{Node, NodeOptions};
use wk_testkit::poll::Poller;
use wk_testkit::tokens::STORED_TOKENS_ONLY;

use crate::openapi::ExampleRequest;

mod manager;

/// Kinds of requests to the cluster daemon, for `WK_FAULT_REQUESTS`.
const READS: &str = "Lookup Read Find Scan Rows Channels Newest Search TextSearch Conversations ConversationSync \
    Recent Readers Events Edited ChannelUsage UnreadTotals ReactionChanges MessageReactions";
const WRITES: &str = "Append Propose Edit React Delete Clear";

/// Routes that need no stored messages or rows.
const WITHOUT_STORAGE: &str = "/healthz /readyz /route /route/batch /user/onlinestatus /migrate/result /manager/login \
    /connz /conn/kick /conn/remove /varz /varz/setting /tag /tags /tag/remove /plugins";
/// Routes that only show the state of raft groups.
const RAFT_STATE: &str = "/cluster/nodes /cluster/node /cluster/simpleNodes /cluster/info /cluster/logs /cluster/slots \
    /cluster/allslot /cluster/slots/{id}/config /cluster/slots/{id}/replicas /cluster/slots/{id}/localReplica \
    /cluster/devtools/checkLogConflict";
/// Routes with a store that the switch does not reach: the node group, or files of the api.
const OTHER_STORE: &str = "/lock/acquire /lock/release /locks /user/erase";
/// Routes whose workers retry a failed read, so that the error comes only at the timeout.
const RETRYING: &str = "/user/systemuids_add_to_cache /user/systemuids_remove_from_cache";
/// Routes that only read, although their method is POST.
const READING_POSTS: &str = "/channel/messagesync /channel/messageupdates /user/messagesync /user/access /messages \
    /message /message/search /message/readers /message/eventsync /conversation/sync /conversation/syncByChannels \
    /conversation/syncMessages /conversation/channels /cluster/message/eventsync /cluster/channel/status \
    /conversation/list /message/extra/sync /conversations/settings/list /conversations/unread /channel/reactions";

struct Fixture {
    node: Node,
    api: Api,
    fault_file: PathBuf,
    /// Id of an ordinary message in `group1`.
    message_id: String,
}

/// A route on one port.
struct Route {
    name: String,
    api: Api,
    request: ExampleRequest,
    writes: bool,
}

impl Fixture {
    /// Starts a node with the data that the examples name, so that each request has something to read or to change.
    async fn start() -> anyhow::Result<Self> {
        let dir = Node::create_dir()?;
        let fault_file = dir.path().join("failing-requests");
        let extra_yaml = format!(
            "{STORED_TOKENS_ONLY}mode: test\nauth: {{users: ['admin:secret:*']}}\nclients: {{addr: '127.0.0.1:0'}}"
        );
        let env = [("WK_FAULT_REQUESTS", fault_file.to_str().context("a path in UTF-8")?)];
        let node = Node::spawn_in(dir, None, &NodeOptions { extra_yaml }, &env)?;
        node.wait_state("ready").await?;
        let api = node.api().await?;
        api.create_group("group1", &["u1", "u2"]).await?;
        for device_flag in 0..3 {
            api.set_token("u1", "token1", device_flag).await?;
        }
        let send = async |client_msg_no: &str, is_stream: u8, sync_once: u8| {
            let message = json!({"from_uid": "u2", "channel_id": "group1", "channel_type": 2, "payload": "aGk=",
                "client_msg_no": client_msg_no, "is_stream": is_stream, "header": {"sync_once": sync_once}});
            api.post_ok("/message/send", &message).await
        };
        send("number1", 1, 0).await?;
        send("command", 0, 1).await?;
        let sent = send("number2", 0, 0).await?;
        let message_id = sent["data"]["message_idstr"].as_str().context("an id")?.to_owned();
        api.post_ok("/message/event", &event("stream.snapshot")).await?;
        api.post_ok("/user/ban", &json!({"uid": "banned"})).await?;
        let has_command = async || Ok(api.post_ok("/message/sync", &json!({"uid": "u1"})).await? != json!([]));
        Poller::DEFAULT.until_true("a waiting command", has_command).await?;
        Ok(Self { node, api, fault_file, message_id })
    }

    fn fail(&self, kinds: &str) -> anyhow::Result<()> {
        Ok(std::fs::write(&self.fault_file, kinds)?)
    }

    /// The routes of both ports that need storage.
    async fn routes(&self) -> anyhow::Result<Vec<Route>> {
        let document: Value = serde_json::from_str(&self.api.get("/docs/openapi.json").await?.1)?;
        let client_api =
            Api::for_user(format!("http://{}", self.node.listener_addr("clients").await?), "u1", "token1")?;
        let mut routes = Vec::new();
        for (path, methods) in document["paths"].as_object().context("paths")? {
            let is_in = |list: &str| list.split_whitespace().any(|listed| listed == path);
            if [WITHOUT_STORAGE, RAFT_STATE, OTHER_STORE, RETRYING].into_iter().any(is_in) {
                continue;
            }
            for (method, operation) in methods.as_object().context("methods")? {
                // These need a plugin, another node, or the right of an operator.
                if crate::openapi::expected_status(method, path) == 400 {
                    continue;
                }
                let mut request = ExampleRequest::new(&document, method, path, operation)?;
                self.adapt(path, &mut request.body);
                let writes = method == "post" && !is_in(READING_POSTS);
                if wk_config::CLIENT_PATHS.contains(&path.as_str()) {
                    let name = format!("{method} {path} for clients");
                    routes.push(Route { name, api: client_api.clone(), request: request.clone(), writes });
                }
                routes.push(Route { name: format!("{method} {path}"), api: self.api.clone(), request, writes });
            }
        }
        ensure!(routes.len() > 70, "only {} routes", routes.len());
        Ok(routes)
    }

    /// Changes the examples that would store nothing.
    fn adapt(&self, path: &str, body: &mut Value) {
        match path {
            "/message/update" | "/message/react" => body["message_id"] = self.message_id.as_str().into(),
            // A delta is answered before it is stored.
            "/message/event" => *body = event("stream.close"),
            "/conversations/setUnread" => body["unread"] = 0.into(),
            "/channel/delete" | "/conversations/delete" => body["channel_id"] = "group1".into(),
            "/user/device_quit" => body["uid"] = "u1".into(),
            "/user/unban" | "/user/unmute" => body["uid"] = "banned".into(),
            _ => {}
        }
    }
}

fn event(event_type: &str) -> Value {
    json!({"channel_id": "group1", "channel_type": 2, "client_msg_no": "number1", "event_id": event_type,
        "event_type": event_type, "payload": {"kind": "text", "text": "hello"}})
}

impl Route {
    /// Returns the response, unless it reports a failure of storage.
    async fn unless_failure(&self) -> anyhow::Result<Option<(u16, String)>> {
        let send = async || {
            let response = self.request.send(&self.api).await.with_context(|| self.name.clone())?;
            Ok(Some(response).filter(|(_, body)| !body.contains("too many requests")))
        };
        let (status, body) = Poller::DEFAULT.until("a request within the rate limit", send).await?;
        // A batch reports its failures with 200.
        let is_failure = status >= 500 || body.contains("fail_uids") && body.contains("damaged");
        // Ages such as `3s` differ between two requests. So does the version of a sync, which is its time.
        let time_field = if self.name.contains("/conversation/sync") { r#""version":1"# } else { "time_format" };
        let stable_parts = body.split_inclusive(',').filter(|part| !part.contains(time_field));
        Ok((!is_failure).then(|| (status, stable_parts.collect())))
    }
}

#[tokio::test]
async fn every_route_reports_a_failed_read() -> anyhow::Result<()> {
    let fixture = Fixture::start().await?;
    let mut wrong = BTreeMap::new();
    for route in fixture.routes().await?.iter().filter(|route| !route.writes) {
        fixture.fail("")?;
        let healthy = route.unless_failure().await?;
        ensure!(matches!(healthy, Some((200, _))), "{}: {healthy:?}", route.name);
        fixture.fail(READS)?;
        wrong.extend(route.unless_failure().await?.map(|response| (route.name.clone(), response)));
        // With one kind at a time, the later reads of a route fail too.
        for kind in READS.split_whitespace() {
            fixture.fail(kind)?;
            let changed = route.unless_failure().await?.filter(|response| Some(response) != healthy.as_ref());
            wrong.extend(changed.map(|response| (format!("{} without {kind}", route.name), response)));
        }
    }
    ensure!(wrong.is_empty(), "{wrong:#?}");
    Ok(())
}

#[tokio::test]
async fn every_route_reports_a_failed_write() -> anyhow::Result<()> {
    let fixture = Fixture::start().await?;
    let routes = fixture.routes().await?;
    let mut wrong = BTreeMap::new();
    // Without reads, a route must not conclude that there is nothing to change.
    for (name, kinds) in [("writes", WRITES), ("reads and writes", &format!("{READS} {WRITES}"))] {
        fixture.fail(kinds)?;
        for route in routes.iter().filter(|route| route.writes) {
            let response = route.unless_failure().await?;
            wrong.extend(response.map(|response| (format!("{} without {name}", route.name), response)));
        }
    }
    ensure!(wrong.is_empty(), "{wrong:#?}");
    Ok(())
}

#[tokio::test]
async fn unreadable_erasure_does_not_look_like_none() -> anyhow::Result<()> {
    let node = Node::start(&NodeOptions::default()).await?;
    let api = node.api().await?;
    api.post_ok("/user/erase", &json!({"uid": "ann"})).await?;
    for entry in std::fs::read_dir(node.dir().join("data/api/erased"))? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "json") {
            std::fs::write(path, "{")?;
        }
    }
    let (status, report) = api.get("/user/erase?uid=ann").await?;
    // The node may already have repaired the file.
    ensure!(status == 503 || report.contains(r#""done":true"#), "{status} {report}");
    Ok(())
}
