//! Tests access control on the port for clients, for every route and every channel type.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use wk_proto::cluster::v1::command::Change;
use wk_types::{ChannelKey, ChannelType};

use super::*;
use crate::limits::{CLIENT_LIST_REQUESTS_MAX, CLIENT_REQUESTS_MAX};
use wk_business::direct_node::DirectNode;
use wk_testkit::fake_cluster::FakeCluster;

/// Routes that name a channel.
const CHANNEL_PATHS: [&str; 8] = [
    "/channel/messagesync",
    "/channel/messageupdates",
    "/channel/readers",
    "/conversations/clearUnread",
    "/conversations/setUnread",
    "/conversations/delete",
    "/message/extra/sync",
    "/message/readers",
];

struct ClientPort {
    node: Arc<DirectNode<FakeCluster>>,
    request_gate: RequestGate,
    router: Router,
}

impl ClientPort {
    /// Creates the port for ann, ben, eve and vic. The token of each is the name and `-token`.
    async fn start(deny: &[&str]) -> Self {
        let clients = wk_config::Clients {
            deny: deny.iter().map(|path| (*path).to_owned()).collect(),
            ..wk_config::Clients::default()
        };
        Self::with_config(Config { clients, conversations_max: 100, ..test_config() }).await
    }

    async fn with_config(config: Config) -> Self {
        let node = Arc::new(DirectNode::new(FakeCluster::default(), FakeCluster::respond));
        let api = test_server(config).api;
        let api = Api::from(ApiState { node: Arc::clone(&node) as Arc<dyn Node>, ..ApiState::clone(&api) });
        let port = Self {
            request_gate: api.request_gate.clone(),
            router: crate::http::routes::clients::router(&api, ThreadPool::default()),
            node,
        };
        for uid in ["ann", "ben", "eve", "vic"] {
            port.put_row(pb::Table::Device, (uid, 1), device_row(&format!("{uid}-token"))).await;
        }
        port
    }

    async fn propose(&self, routing_id: &str, change: Change) {
        let command = pb::Command { routing_id: routing_id.to_owned(), change: Some(change) };
        wk_business::node::queries::propose(&*self.node, vec![command]).await.unwrap();
    }

    async fn put_row(&self, table: pb::Table, (id, sub): (&str, u32), value: Vec<u8>) {
        let key = Some(pb::RowKey { table: table.into(), id: id.to_owned(), sub });
        self.propose(id, Change::Put(pb::PutRow { key, value })).await;
    }

    /// Puts a user on a list of the channel, or takes the user off it.
    async fn set_list_member(&self, list: pb::List, channel: &ChannelKey, (uid, is_member): (&str, bool)) {
        let list =
            Some(pb::ListKey { list: list.into(), channel: Some(wk_business::node::queries::channel_ref(channel)) });
        let change = pb::ListChange { list, members: vec![uid.to_owned()] };
        self.propose(&channel.id, if is_member { Change::Add(change) } else { Change::Remove(change) }).await;
    }

    async fn send(&self, request: Request) -> Response {
        self.router.clone().oneshot(request).await.unwrap()
    }

    async fn call_as(&self, uid: &str, path: &str, params: &Value) -> (u16, Value) {
        let (status, response) =
            status_and_body(self.send(client_request(&format!("{uid}:{uid}-token"), path, params)).await).await;
        (status, serde_json::from_str(&response).unwrap_or_default())
    }

    /// Calls all routes that name a channel. The caller is `uid`, but the request claims to be from ann. Returns the
    /// `code` of their errors, which is the same for all.
    async fn refusal_code(&self, uid: &str, id: &str, kind: u8) -> Option<String> {
        let params = json!({"channel_id": id, "channel_type": kind, "uid": "ann", "login_uid": "ann", "limit": 5,
            "message_seqs": [1]});
        let mut codes = Vec::new();
        for path in CHANNEL_PATHS {
            let (status, response) = self.call_as(uid, path, &params).await;
            assert!(matches!(status, 200 | 403), "{path} {uid} {id} {kind}: {status} {response}");
            if kind == 8 && path.ends_with("/readers") {
                assert_eq!(status, 403, "the receivers of a command stay private: {path} {uid}");
                continue;
            }
            codes.push((status == 403).then(|| response["code"].as_str().unwrap_or_default().to_owned()));
        }
        codes.dedup();
        assert_eq!(codes.len(), 1, "{uid} {id} {kind}: {codes:?}");
        codes.remove(0)
    }

    /// Sequences of the messages that a user reads.
    async fn history(&self, uid: &str, params: Value) -> Vec<u64> {
        let (status, response) = self.call_as(uid, "/channel/messagesync", &params).await;
        assert_eq!(status, 200, "{response}");
        response["messages"]
            .as_array()
            .unwrap()
            .iter()
            .map(|message| message["message_seq"].as_u64().unwrap())
            .collect()
    }
}

fn device_row(token: &str) -> Vec<u8> {
    pb::DeviceRow { token: token.to_owned(), ..pb::DeviceRow::default() }.encode_to_vec()
}

/// `credentials`: uid and token.
fn client_request(credentials: &str, path: &str, params: &Value) -> Request {
    let builder = Request::builder().header(header::AUTHORIZATION, format!("Basic {}", STANDARD.encode(credentials)));
    if path != "/channel/readers" {
        return builder.method(Method::POST).uri(path).body(Body::from(params.to_string())).unwrap();
    }
    let fields = params.as_object().unwrap().iter().filter(|(name, _)| *name != "message_seqs");
    let pairs = fields
        .map(|(name, value)| format!("{name}={}", value.as_str().map_or_else(|| value.to_string(), str::to_owned)));
    builder.uri(format!("{path}?{}", pairs.collect::<Vec<_>>().join("&"))).body(Body::empty()).unwrap()
}

#[tokio::test]
async fn only_receivers_can_read_a_channel() {
    let not_a_member = Some("not_a_member".to_owned());
    for kind in (2..=12).filter(|kind| *kind != 11) {
        // Use a new port for each type, so that the user does not reach the rate limit.
        let client_port = ClientPort::start(&[]).await;
        let (id, has_visitor) = match kind {
            3 => ("vic|shop", true),
            5 => ("town@news", false),
            10 => ("vic", true),
            _ => ("room", false),
        };
        let channel = ChannelKey::new(id, ChannelType(kind));
        client_port.node.store_message(&channel, "ben");
        assert_eq!(client_port.refusal_code("ann", id, kind).await, not_a_member, "{kind}");
        assert_eq!(
            client_port.refusal_code("vic", id, kind).await,
            not_a_member.clone().filter(|_| !has_visitor),
            "{kind}"
        );
        client_port.set_list_member(pb::List::Subscribers, &channel, ("ann", true)).await;
        assert_eq!(client_port.refusal_code("ann", id, kind).await, None, "{kind}: a member");
        assert_eq!(
            client_port.refusal_code("eve", id, kind).await,
            not_a_member,
            "{kind}: a stranger in the name of a member"
        );
        assert_eq!(
            client_port.refusal_code("ann", &format!("{id}____cmd"), kind).await,
            not_a_member,
            "{kind}: commands"
        );
        client_port.set_list_member(pb::List::Deny, &channel, ("ann", true)).await;
        assert_eq!(client_port.refusal_code("ann", id, kind).await, not_a_member, "{kind}: denied");
        client_port.set_list_member(pb::List::Deny, &channel, ("ann", false)).await;
        client_port.set_list_member(pb::List::Subscribers, &channel, ("ann", false)).await;
        assert_eq!(client_port.refusal_code("ann", id, kind).await, not_a_member, "{kind}: removed a moment ago");
    }
    let client_port = ClientPort::start(&[]).await;
    client_port.node.store_message(&ChannelKey::new("ann@bot", ChannelType::AGENT), "ann");
    assert_eq!(
        [client_port.refusal_code("ann", "bot", 11).await, client_port.refusal_code("ann", "ann@bot", 11).await],
        [None, None]
    );
    assert_eq!(client_port.refusal_code("eve", "ann@bot", 11).await, not_a_member);
}

#[tokio::test]
async fn request_cannot_impersonate_another_user() {
    let client_port = ClientPort::start(&[]).await;
    let person_channel = wk_types::channel::person_channel_id("ann", "ben");
    client_port.node.store_message(&ChannelKey::new(person_channel.clone(), ChannelType::PERSON), "ann");
    let params = json!({"uid": "ann", "login_uid": "ann", "LOGIN_UID": "ann", "channel_id": "ben", "channel_type": 1});
    assert_eq!(
        (client_port.history("ann", params.clone()).await, client_port.history("eve", params).await),
        (vec![1], vec![])
    );
    assert_eq!(client_port.refusal_code("eve", &person_channel, 1).await, Some("not_a_member".to_owned()));
    let hall = ChannelKey::new("hall", ChannelType::GROUP);
    let room = ChannelKey::new("room", ChannelType::GROUP);
    client_port.set_list_member(pb::List::Subscribers, &hall, ("eve", true)).await;
    client_port.node.store_message(&room, "ann");
    let duplicate_field = r#"{"channel_type":2,"channel_id":"hall","Channel_ID":"room"}"#;
    let request = Request::post("/channel/messagesync?login_uid=ann")
        .header("authorization", format!("basic {}", STANDARD.encode("eve:eve-token")));
    assert_eq!(
        status_and_body(client_port.send(request.body(Body::from(duplicate_field)).unwrap()).await).await.0,
        403
    );
    // Conversations and offline commands are always those of the authenticated user.
    let change = |merge_mode: pb::MergeMode| pb::ConversationChange {
        merge_mode: merge_mode.into(),
        kinds: pb::Kinds::Both.into(),
        ..Default::default()
    };
    client_port.node.change_conversation("ann", &room, change(pb::MergeMode::Join));
    client_port.set_list_member(pb::List::Subscribers, &room, ("ann", true)).await;
    client_port.node.store_message(&ChannelKey::new("room____cmd", ChannelType::GROUP), "ben");
    for (path, params) in
        [("/conversation/sync", json!({"uid": "ann", "msg_count": 1})), ("/message/sync", json!({"uid": "ann"}))]
    {
        let count = async |uid: &str| client_port.call_as(uid, path, &params).await.1.as_array().map(Vec::len);
        assert_eq!((count("ann").await, count("eve").await), (Some(1), Some(0)), "{path}");
    }
}

/// A conversation can be stored without a membership, for example after a backend has taken a removed user off the deny
/// list.
#[tokio::test]
async fn stored_conversation_grants_no_access() {
    let client_port = ClientPort::start(&[]).await;
    let room = ChannelKey::new("room", ChannelType::GROUP);
    let agent_channel = ChannelKey::new("ann@bot", ChannelType::AGENT);
    let count = async |path: &str| {
        let (status, response) = client_port.call_as("eve", path, &json!({"msg_count": 1})).await;
        (status, response.as_array().map(Vec::len))
    };
    for channel in [&room, &agent_channel] {
        let kinds = pb::Kinds::Both.into();
        client_port.node.change_conversation(
            "eve",
            channel,
            pb::ConversationChange { merge_mode: pb::MergeMode::IfMissing.into(), kinds, ..Default::default() },
        );
        client_port.node.store_message(channel, "ann");
        client_port.node.store_message(&ChannelKey::new(format!("{}____cmd", channel.id), channel.kind), "ann");
    }
    for path in ["/conversation/sync", "/message/sync"] {
        assert_eq!(count(path).await, (200, Some(0)), "{path}: a stranger");
    }
    client_port.set_list_member(pb::List::Subscribers, &room, ("eve", true)).await;
    for path in ["/conversation/sync", "/message/sync"] {
        assert_eq!(count(path).await, (200, Some(1)), "{path}: a member");
    }
    client_port.set_list_member(pb::List::Deny, &room, ("eve", true)).await;
    assert_eq!(count("/conversation/sync").await, (200, Some(0)), "denied");
    assert_eq!(count("/message/sync").await, (200, Some(1)), "a denied user still gets commands");
}

#[tokio::test]
async fn deleted_conversation_hides_earlier_messages() {
    let client_port = ClientPort::start(&[]).await;
    let person_channel = ChannelKey::new(wk_types::channel::person_channel_id("ann", "ben"), ChannelType::PERSON);
    let params_for = |peer: &str, extra_fields: Value| {
        let mut params = json!({"channel_id": peer, "channel_type": 1});
        params.as_object_mut().unwrap().extend(extra_fields.as_object().unwrap().clone());
        params
    };
    (0..3).for_each(|_| client_port.node.store_message(&person_channel, "ben"));
    assert_eq!(client_port.call_as("ann", "/conversations/delete", &params_for("ben", json!({}))).await.0, 200);
    assert_eq!(client_port.history("ann", params_for("ben", json!({}))).await, [0; 0]);
    client_port.node.store_message(&person_channel, "ben");
    let ranges = [
        json!({}),
        json!({"start_message_seq": 1, "pull_mode": 1}),
        json!({"start_message_seq": 4, "end_message_seq": 1}),
    ];
    for range in ranges {
        assert_eq!(client_port.history("ann", params_for("ben", range.clone())).await, [4], "{range}");
    }
    assert_eq!(client_port.history("ben", params_for("ann", json!({}))).await, [1, 2, 3, 4]);
}

#[tokio::test]
async fn every_route_requires_a_current_token() {
    let status = async |client_port: &ClientPort, credentials: &str, path: &str| {
        let response = client_port.send(client_request(credentials, path, &json!({}))).await;
        assert!(!response.headers().contains_key(header::WWW_AUTHENTICATE));
        let (status, body) = status_and_body(response).await;
        (
            status,
            serde_json::from_str::<Value>(&body).unwrap_or_default()["code"].as_str().unwrap_or_default().to_owned(),
        )
    };
    let unauthorized = (401, "unauthorized".to_owned());
    for path in wk_config::CLIENT_PATHS {
        // On one port, the failed logins of all routes would exceed their limit.
        let client_port = ClientPort::start(&["/channel/readers"]).await;
        if path == "/channel/readers" {
            assert_eq!(status(&client_port, "ann:ann-token", path).await.0, 404, "the operator denies it");
            continue;
        }
        for credentials in ["", "ann", "ann:", "ann:ben-token", "zoe:", "zoe___vstr:"] {
            assert_eq!(status(&client_port, credentials, path).await, unauthorized, "{path} {credentials}");
        }
        assert!(matches!(status(&client_port, "ann:ann-token", path).await.0, 200 | 400), "{path}");
        let anonymous = client_port.send(Request::post(path).body(Body::empty()).unwrap()).await;
        assert_eq!(anonymous.status(), StatusCode::UNAUTHORIZED, "{path}");
    }
    let client_port = ClientPort::start(&[]).await;
    client_port.put_row(pb::Table::Device, ("ann", 1), device_row("new")).await;
    assert_eq!(status(&client_port, "ann:ann-token", "/conversation/sync").await, unauthorized);
    let ban = pb::ChannelInfoRow { ban: true, ..pb::ChannelInfoRow::default() };
    client_port.put_row(pb::Table::ChannelInfo, ("ann", 1), ban.encode_to_vec()).await;
    assert_eq!(status(&client_port, "ann:new", "/conversation/sync").await, (403, "banned".to_owned()));
}

/// A stored user token for the manager's uid is refused, as it is for a CONNECT.
#[tokio::test]
async fn manager_account_cannot_use_client_port() {
    let monitoring = MonitoringSettings { manager_uid: "ben".into(), ..MonitoringSettings::default() };
    let client_port = ClientPort::with_config(Config {
        manager_token: wk_config::Secret::new("secret"),
        monitoring,
        ..test_config()
    })
    .await;
    let status =
        async |uid: &str| client_port.call_as(uid, "/message/syncack", &json!({"last_message_seq": 1})).await.0;
    assert_eq!([status("ann").await, status("ben").await], [200, 401]);
}

#[tokio::test]
async fn business_routes_are_not_exposed() {
    let client_port = ClientPort::start(&[]).await;
    for path in [
        "/message/send",
        "/user/token",
        "/channel",
        "/conversation/syncByChannels",
        "/health",
        "/metrics",
        "/docs",
        "/message/update",
    ] {
        assert_eq!(client_port.call_as("ann", path, &json!({})).await.0, 404, "{path}");
    }
    let get = async |path: &str| {
        status_and_body(client_port.send(Request::get(path).body(Body::empty()).unwrap()).await).await
    };
    let (status, route) = get("/route?intranet=1").await;
    assert_eq!(status, 200, "{route}");
    assert!(route.contains("1.2.3.4:5100"), "{route}");
    assert!(!route.contains("10.0.0.1"), "{route}");
    assert_eq!(get("/healthz").await.0, 200);
    assert!(!get("/readyz").await.1.contains("blocking"));
}

#[tokio::test]
async fn responses_allow_any_origin_and_are_not_cached() {
    let client_port = ClientPort::start(&[]).await;
    let preflight = Request::builder().method(Method::OPTIONS).uri("/conversation/sync").body(Body::empty()).unwrap();
    let authorized = client_request("ann:ann-token", "/conversation/sync", &json!({"msg_count": 1}));
    for (request, status) in
        [(preflight, 204), (authorized, 200), (client_request("ann:x", "/conversation/sync", &json!({})), 401)]
    {
        let response = client_port.send(request).await;
        let header = |name: &str| {
            response.headers().get(name).map(|value| value.to_str().unwrap().to_owned()).unwrap_or_default()
        };
        assert_eq!((response.status().as_u16(), header("access-control-allow-origin").as_str()), (status, "*"));
        assert!(header("access-control-allow-headers").contains("Authorization"));
        assert_eq!((header("access-control-max-age").as_str(), header("cache-control").as_str()), ("7200", "no-store"));
        assert_eq!(header("x-wk-content-epoch").is_empty(), status == 204);
    }
}

#[tokio::test]
async fn page_size_body_size_and_rate_are_limited() {
    let client_port = ClientPort::start(&[]).await;
    let person_channel = ChannelKey::new(wk_types::channel::person_channel_id("ann", "ben"), ChannelType::PERSON);
    (0..150).for_each(|_| client_port.node.store_message(&person_channel, "ben"));
    for limit in [0, 100, 10_000] {
        let params = json!({"channel_id": "ben", "channel_type": 1, "limit": limit});
        assert_eq!(client_port.history("ann", params).await.len(), 100, "{limit}");
    }
    let large = json!({"channel_id": "x".repeat(64 << 10), "channel_type": 1});
    assert_eq!(client_port.call_as("ann", "/channel/messagesync", &large).await.0, 413);
    let mut accepted = 0;
    let refused = loop {
        let response = client_port
            .send(client_request("ben:ben-token", "/message/syncack", &json!({"last_message_seq": 1})))
            .await;
        if response.status() != StatusCode::OK {
            break response;
        }
        accepted += 1;
    };
    assert!(accepted >= 100);
    assert!(refused.status() == StatusCode::SERVICE_UNAVAILABLE);
    assert!(refused.headers().contains_key(header::RETRY_AFTER));
    assert_eq!(
        client_port.call_as("eve", "/message/syncack", &json!({"last_message_seq": 1})).await.0,
        200,
        "other users are not limited"
    );
}

/// The token is checked first. So a stopping server answers 401 to a wrong token, and 503 to a valid one.
#[tokio::test]
async fn token_is_checked_before_the_request_gate() {
    let client_port = ClientPort::with_config(test_config()).await;
    client_port.request_gate.quiesce();
    let status = async |credentials: &str| {
        client_port.send(client_request(credentials, "/message/syncack", &json!({}))).await.status().as_u16()
    };
    assert_eq!([status("ann:wrong").await, status("ann:ann-token").await], [401, 503]);
}

/// Without this limit, a few users could take all permits with stalled uploads, or delay the conversation lists of
/// others.
#[tokio::test(start_paused = true)]
async fn requests_in_flight_are_limited_per_user() {
    let client_port = ClientPort::start(&[]).await;
    for (path, max) in [("/message/syncack", CLIENT_REQUESTS_MAX), ("/conversation/sync", CLIENT_LIST_REQUESTS_MAX)] {
        let stalled = (0..max).map(|_| {
            let body = Body::from_stream(futures_util::stream::pending::<Result<Bytes, std::io::Error>>());
            client_port.send(client_request("ann:ann-token", path, &json!({})).map(|_| body))
        });
        let others = async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            let params = json!({"last_message_seq": 1});
            (client_port.call_as("ann", path, &params).await.0, client_port.call_as("eve", path, &params).await.0)
        };
        tokio::select! {
            _ = futures_util::future::join_all(stalled) => panic!("{path}: stalled requests must not complete"),
            statuses = others => assert_eq!(statuses, (503, 200), "{path}"),
        }
    }
}

/// Successful edits need a plugin host, so they are tested in `daemons/tests/e2e/client_api.rs`.
#[tokio::test]
async fn client_edit_requires_write_access_and_no_send_hook() {
    let hook = wk_config::BeforeSend {
        url: "http://127.0.0.1:1".into(),
        channel_types: vec![1],
        ..wk_config::BeforeSend::default()
    };
    let clients = wk_config::Clients { edit_for: Some(Duration::from_secs(60)), ..wk_config::Clients::default() };
    let client_port = ClientPort::with_config(Config { clients, before_send: hook, ..test_config() }).await;
    let (status, response) =
        client_port.call_as("ann", "/message/update", &json!({"channel_id": "ben", "channel_type": 1})).await;
    assert_eq!((status, &response["code"]), (403, &json!("ask_your_backend")));
    let (status, response) =
        client_port.call_as("ann", "/message/update", &json!({"channel_id": "room", "channel_type": 2})).await;
    assert_eq!((status, &response["code"]), (403, &json!("not_a_member")));
    client_port.set_list_member(pb::List::Deny, &ChannelKey::new("ben", ChannelType::PERSON), ("ann", true)).await;
    let (status, response) =
        client_port.call_as("ann", "/message/update", &json!({"channel_id": "ben", "channel_type": 1})).await;
    assert_eq!((status, &response["code"]), (403, &json!("may_not_write")));
}

#[tokio::test]
async fn denying_the_list_of_edits_also_denies_extras() {
    let port = ClientPort::start(&["/channel/messageupdates"]).await;
    assert_eq!(port.call_as("ann", "/message/extra/sync", &json!({})).await.0, 404);
}
