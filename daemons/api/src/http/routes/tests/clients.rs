//! Tests access control on the port for clients, for every route and every channel type.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use wk_proto::cluster::v1::command::Change;
use wk_types::{ChannelKey, ChannelType};

use super::*;
use crate::limits::{CLIENT_LISTS_MAX, CLIENT_REQUESTS_MAX};
use crate::world::World;

/// Routes that name a channel.
const OF_CHANNELS: [&str; 7] = [
    "/channel/messagesync",
    "/channel/messageupdates",
    "/channel/readers",
    "/conversations/clearUnread",
    "/conversations/setUnread",
    "/conversations/delete",
    "/message/readers",
];

struct Port {
    world: Arc<World>,
    gate: Gate,
    router: Router,
}

impl Port {
    /// Creates the port for ann, ben, eve and vic. The token of each is the name and `-token`.
    async fn start(deny: &[&str]) -> Self {
        let clients = wk_config::Clients { deny: deny.iter().map(|path| (*path).to_owned()).collect(), ..wk_config::Clients::default() };
        Self::of(Config { clients, conversations_max: 100, ..config() }).await
    }

    async fn of(config: Config) -> Self {
        let (world, api) = (Arc::new(World::default()), server(config).api);
        let api = Api::from(Shared { node: Arc::clone(&world) as Arc<dyn Node>, ..Shared::clone(&api) });
        let port = Self { gate: api.gate.clone(), router: crate::http::routes::clients::router(&api, Threads::default()), world };
        for uid in ["ann", "ben", "eve", "vic"] {
            port.row(pb::Table::Device, (uid, 1), token(&format!("{uid}-token"))).await;
        }
        port
    }

    async fn change(&self, routing_id: &str, change: Change) {
        self.world.propose(vec![pb::Command { routing_id: routing_id.to_owned(), change: Some(change) }]).await.unwrap();
    }

    async fn row(&self, table: pb::Table, (id, sub): (&str, u32), value: Vec<u8>) {
        let key = Some(pb::RowKey { table: table.into(), id: id.to_owned(), sub });
        self.change(id, Change::Put(pb::PutRow { key, value })).await;
    }

    /// Puts a user on a list of the channel, or takes the user off it.
    async fn list(&self, list: pb::List, channel: &ChannelKey, (uid, is_on): (&str, bool)) {
        let list = Some(pb::ListKey { list: list.into(), channel: Some(wk_business::history::reference(channel)) });
        let change = pb::ListChange { list, members: vec![uid.to_owned()] };
        self.change(&channel.id, if is_on { Change::Add(change) } else { Change::Remove(change) }).await;
    }

    async fn send(&self, request: Request) -> Response {
        self.router.clone().oneshot(request).await.unwrap()
    }

    async fn ask(&self, uid: &str, path: &str, asked: &Value) -> (u16, Value) {
        let (status, answer) = text(self.send(request(&format!("{uid}:{uid}-token"), path, asked)).await).await;
        (status, serde_json::from_str(&answer).unwrap_or_default())
    }

    /// Calls all routes that name a channel. The caller is `uid`, but the request claims to be from ann. Returns the `code` of their errors, which is
    /// the same for all.
    async fn refusal(&self, uid: &str, id: &str, kind: u8) -> Option<String> {
        let asked = json!({"channel_id": id, "channel_type": kind, "uid": "ann", "login_uid": "ann", "limit": 5, "message_seqs": [1]});
        let mut found = Vec::new();
        for path in OF_CHANNELS {
            let (status, answer) = self.ask(uid, path, &asked).await;
            assert!(matches!(status, 200 | 403), "{path} {uid} {id} {kind}: {status} {answer}");
            if kind == 8 && path.ends_with("/readers") {
                assert_eq!(status, 403, "the receivers of a command stay private: {path} {uid}");
                continue;
            }
            found.push((status == 403).then(|| answer["code"].as_str().unwrap_or_default().to_owned()));
        }
        found.dedup();
        assert_eq!(found.len(), 1, "{uid} {id} {kind}: {found:?}");
        found.remove(0)
    }

    /// Sequences of the messages that a user reads.
    async fn history(&self, uid: &str, asked: Value) -> Vec<u64> {
        let (status, answer) = self.ask(uid, "/channel/messagesync", &asked).await;
        assert_eq!(status, 200, "{answer}");
        answer["messages"].as_array().unwrap().iter().map(|message| message["message_seq"].as_u64().unwrap()).collect()
    }
}

fn token(token: &str) -> Vec<u8> {
    pb::DeviceRow { token: token.to_owned(), ..pb::DeviceRow::default() }.encode_to_vec()
}

/// `shown`: uid and token.
fn request(shown: &str, path: &str, asked: &Value) -> Request {
    let request = Request::builder().header(header::AUTHORIZATION, format!("Basic {}", STANDARD.encode(shown)));
    if path != "/channel/readers" {
        return request.method(Method::POST).uri(path).body(Body::from(asked.to_string())).unwrap();
    }
    let fields = asked.as_object().unwrap().iter().filter(|(name, _)| *name != "message_seqs");
    let pairs = fields.map(|(name, value)| format!("{name}={}", value.as_str().map_or_else(|| value.to_string(), str::to_owned)));
    request.uri(format!("{path}?{}", pairs.collect::<Vec<_>>().join("&"))).body(Body::empty()).unwrap()
}

#[tokio::test]
async fn a_channel_is_read_by_those_who_get_its_messages() {
    let stranger = Some("not_a_member".to_owned());
    for kind in (2..=12).filter(|kind| *kind != 11) {
        // Use a new port for each type, so that the user does not reach the rate limit.
        let port = Port::start(&[]).await;
        let (id, visitor) = match kind {
            3 => ("vic|shop", true),
            5 => ("town@news", false),
            10 => ("vic", true),
            _ => ("room", false),
        };
        let channel = ChannelKey::new(id, ChannelType(kind));
        port.world.store(&channel, "ben");
        assert_eq!(port.refusal("ann", id, kind).await, stranger, "{kind}");
        assert_eq!(port.refusal("vic", id, kind).await, stranger.clone().filter(|_| !visitor), "{kind}");
        port.list(pb::List::Subscribers, &channel, ("ann", true)).await;
        assert_eq!(port.refusal("ann", id, kind).await, None, "{kind}: a member");
        assert_eq!(port.refusal("eve", id, kind).await, stranger, "{kind}: a stranger in the name of a member");
        assert_eq!(port.refusal("ann", &format!("{id}____cmd"), kind).await, stranger, "{kind}: commands");
        port.list(pb::List::Deny, &channel, ("ann", true)).await;
        assert_eq!(port.refusal("ann", id, kind).await, stranger, "{kind}: denied");
        port.list(pb::List::Deny, &channel, ("ann", false)).await;
        port.list(pb::List::Subscribers, &channel, ("ann", false)).await;
        assert_eq!(port.refusal("ann", id, kind).await, stranger, "{kind}: removed a moment ago");
    }
    let port = Port::start(&[]).await;
    port.world.store(&ChannelKey::new("ann@bot", ChannelType::AGENT), "ann");
    assert_eq!([port.refusal("ann", "bot", 11).await, port.refusal("ann", "ann@bot", 11).await], [None, None]);
    assert_eq!(port.refusal("eve", "ann@bot", 11).await, stranger);
}

#[tokio::test]
async fn nothing_in_a_request_names_another_user() {
    let port = Port::start(&[]).await;
    let pair = wk_types::channel::person_channel_id("ann", "ben");
    port.world.store(&ChannelKey::new(pair.clone(), ChannelType::PERSON), "ann");
    let asked = json!({"uid": "ann", "login_uid": "ann", "LOGIN_UID": "ann", "channel_id": "ben", "channel_type": 1});
    assert_eq!((port.history("ann", asked.clone()).await, port.history("eve", asked).await), (vec![1], vec![]));
    assert_eq!(port.refusal("eve", &pair, 1).await, Some("not_a_member".to_owned()));
    let (hall, room) = (ChannelKey::new("hall", ChannelType::GROUP), ChannelKey::new("room", ChannelType::GROUP));
    port.list(pb::List::Subscribers, &hall, ("eve", true)).await;
    port.world.store(&room, "ann");
    let twice = r#"{"channel_type":2,"channel_id":"hall","Channel_ID":"room"}"#;
    let request =
        Request::post("/channel/messagesync?login_uid=ann").header("authorization", format!("basic {}", STANDARD.encode("eve:eve-token")));
    assert_eq!(text(port.send(request.body(Body::from(twice)).unwrap()).await).await.0, 403);
    // Conversations and offline commands are always those of the authenticated user.
    let change = |how: pb::How| pb::ConversationChange { how: how.into(), kinds: pb::Kinds::Both.into(), ..Default::default() };
    port.world.change("ann", &room, change(pb::How::Join));
    port.list(pb::List::Subscribers, &room, ("ann", true)).await;
    port.world.store(&ChannelKey::new("room____cmd", ChannelType::GROUP), "ben");
    for (path, asked) in [("/conversation/sync", json!({"uid": "ann", "msg_count": 1})), ("/message/sync", json!({"uid": "ann"}))] {
        let count = async |uid: &str| port.ask(uid, path, &asked).await.1.as_array().map(Vec::len);
        assert_eq!((count("ann").await, count("eve").await), (Some(1), Some(0)), "{path}");
    }
}

/// A conversation can be stored without a membership, for example after a backend has taken a removed user off the deny list.
#[tokio::test]
async fn a_stored_conversation_gives_no_access() {
    let port = Port::start(&[]).await;
    let (room, foreign) = (ChannelKey::new("room", ChannelType::GROUP), ChannelKey::new("ann@bot", ChannelType::AGENT));
    let count = async |path: &str| {
        let (status, answer) = port.ask("eve", path, &json!({"msg_count": 1})).await;
        (status, answer.as_array().map(Vec::len))
    };
    for channel in [&room, &foreign] {
        let kinds = pb::Kinds::Both.into();
        port.world.change("eve", channel, pb::ConversationChange { how: pb::How::IfMissing.into(), kinds, ..Default::default() });
        port.world.store(channel, "ann");
        port.world.store(&ChannelKey::new(format!("{}____cmd", channel.id), channel.kind), "ann");
    }
    for path in ["/conversation/sync", "/message/sync"] {
        assert_eq!(count(path).await, (200, Some(0)), "{path}: a stranger");
    }
    port.list(pb::List::Subscribers, &room, ("eve", true)).await;
    for path in ["/conversation/sync", "/message/sync"] {
        assert_eq!(count(path).await, (200, Some(1)), "{path}: a member");
    }
    port.list(pb::List::Deny, &room, ("eve", true)).await;
    assert_eq!(count("/conversation/sync").await, (200, Some(0)), "denied");
    assert_eq!(count("/message/sync").await, (200, Some(1)), "a denied user still gets commands");
}

#[tokio::test]
async fn what_a_user_has_deleted_stays_deleted() {
    let port = Port::start(&[]).await;
    let pair = ChannelKey::new(wk_types::channel::person_channel_id("ann", "ben"), ChannelType::PERSON);
    let with = |peer: &str, more: Value| {
        let mut asked = json!({"channel_id": peer, "channel_type": 1});
        asked.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        asked
    };
    (0..3).for_each(|_| port.world.store(&pair, "ben"));
    assert_eq!(port.ask("ann", "/conversations/delete", &with("ben", json!({}))).await.0, 200);
    assert_eq!(port.history("ann", with("ben", json!({}))).await, [0; 0]);
    port.world.store(&pair, "ben");
    let ranges = [json!({}), json!({"start_message_seq": 1, "pull_mode": 1}), json!({"start_message_seq": 4, "end_message_seq": 1})];
    for range in ranges {
        assert_eq!(port.history("ann", with("ben", range.clone())).await, [4], "{range}");
    }
    assert_eq!(port.history("ben", with("ann", json!({}))).await, [1, 2, 3, 4]);
}

#[tokio::test]
async fn every_request_needs_a_token_that_holds_now() {
    let port = Port::start(&["/channel/readers"]).await;
    let status = async |shown: &str, path: &str| {
        let response = port.send(request(shown, path, &json!({}))).await;
        assert!(!response.headers().contains_key(header::WWW_AUTHENTICATE));
        let (status, answer) = text(response).await;
        (status, serde_json::from_str::<Value>(&answer).unwrap_or_default()["code"].as_str().unwrap_or_default().to_owned())
    };
    let unauthorized = (401, "unauthorized".to_owned());
    for path in wk_config::CLIENT_PATHS {
        if path == "/channel/readers" {
            assert_eq!(status("ann:ann-token", path).await.0, 404, "the operator denies it");
            continue;
        }
        for shown in ["", "ann", "ann:", "ann:ben-token", "zoe:", "zoe___vstr:"] {
            assert_eq!(status(shown, path).await, unauthorized, "{path} {shown}");
        }
        assert!(matches!(status("ann:ann-token", path).await.0, 200 | 400), "{path}");
        let stranger = port.send(Request::post(path).body(Body::empty()).unwrap()).await;
        assert_eq!(stranger.status(), StatusCode::UNAUTHORIZED, "{path}");
    }
    port.row(pb::Table::Device, ("ann", 1), token("new")).await;
    assert_eq!(status("ann:ann-token", "/conversation/sync").await, unauthorized);
    let ban = pb::ChannelInfoRow { ban: true, ..pb::ChannelInfoRow::default() };
    port.row(pb::Table::ChannelInfo, ("ann", 1), ban.encode_to_vec()).await;
    assert_eq!(status("ann:new", "/conversation/sync").await, (403, "banned".to_owned()));
}

/// A stored user token for the manager's uid is refused, as it is for a CONNECT.
#[tokio::test]
async fn the_manager_account_is_no_user_of_the_port() {
    let shown = Shown { manager_uid: "ben".into(), ..Shown::default() };
    let port = Port::of(Config { manager_token: wk_config::Secret::new("secret"), shown, ..config() }).await;
    let status = async |uid: &str| port.ask(uid, "/message/syncack", &json!({"last_message_seq": 1})).await.0;
    assert_eq!([status("ann").await, status("ben").await], [200, 401]);
}

#[tokio::test]
async fn the_port_serves_nothing_else() {
    let port = Port::start(&[]).await;
    for path in
        ["/message/send", "/user/token", "/channel", "/conversation/syncByChannels", "/health", "/metrics", "/docs", "/message/update"]
    {
        assert_eq!(port.ask("ann", path, &json!({})).await.0, 404, "{path}");
    }
    let get = async |path: &str| text(port.send(Request::get(path).body(Body::empty()).unwrap()).await).await;
    let (status, route) = get("/route?intranet=1").await;
    assert!(status == 200 && route.contains("1.2.3.4:5100") && !route.contains("10.0.0.1"), "{route}");
    assert_eq!(get("/healthz").await.0, 200);
    assert!(!get("/readyz").await.1.contains("blocking"));
}

#[tokio::test]
async fn web_pages_of_all_origins_may_ask_and_keep_no_answer() {
    let port = Port::start(&[]).await;
    let preflight = Request::builder().method(Method::OPTIONS).uri("/conversation/sync").body(Body::empty()).unwrap();
    let asked = request("ann:ann-token", "/conversation/sync", &json!({"msg_count": 1}));
    for (request, status) in [(preflight, 204), (asked, 200), (request("ann:x", "/conversation/sync", &json!({})), 401)] {
        let answer = port.send(request).await;
        let header = |name: &str| answer.headers().get(name).map(|value| value.to_str().unwrap().to_owned()).unwrap_or_default();
        assert_eq!((answer.status().as_u16(), header("access-control-allow-origin").as_str()), (status, "*"));
        assert!(header("access-control-allow-headers").contains("Authorization"));
        assert_eq!((header("access-control-max-age").as_str(), header("cache-control").as_str()), ("7200", "no-store"));
        assert_eq!(header("x-wk-content-epoch").is_empty(), status == 204);
    }
}

#[tokio::test]
async fn a_client_has_limits() {
    let port = Port::start(&[]).await;
    let pair = ChannelKey::new(wk_types::channel::person_channel_id("ann", "ben"), ChannelType::PERSON);
    (0..150).for_each(|_| port.world.store(&pair, "ben"));
    for limit in [0, 100, 10_000] {
        let asked = json!({"channel_id": "ben", "channel_type": 1, "limit": limit});
        assert_eq!(port.history("ann", asked).await.len(), 100, "{limit}");
    }
    let large = json!({"channel_id": "x".repeat(64 << 10), "channel_type": 1});
    assert_eq!(port.ask("ann", "/channel/messagesync", &large).await.0, 413);
    let mut answered = 0;
    let refused = loop {
        let answer = port.send(request("ben:ben-token", "/message/syncack", &json!({"last_message_seq": 1}))).await;
        if answer.status() != StatusCode::OK {
            break answer;
        }
        answered += 1;
    };
    assert!(answered >= 100 && refused.status() == StatusCode::SERVICE_UNAVAILABLE && refused.headers().contains_key(header::RETRY_AFTER));
    assert_eq!(port.ask("eve", "/message/syncack", &json!({"last_message_seq": 1})).await.0, 200, "others may ask");
}

/// The token is checked first. So a stopping server answers 401 to a wrong token, and 503 to a valid one.
#[tokio::test]
async fn a_stranger_takes_no_place() {
    let port = Port::of(config()).await;
    port.gate.quiesce();
    let status = async |shown: &str| port.send(request(shown, "/message/syncack", &json!({}))).await.status().as_u16();
    assert_eq!([status("ann:wrong").await, status("ann:ann-token").await], [401, 503]);
}

/// Without this limit, a few users could take all permits with stalled uploads, or delay the conversation lists of others.
#[tokio::test(start_paused = true)]
async fn a_user_has_few_requests_in_flight() {
    let port = Port::start(&[]).await;
    for (path, max) in [("/message/syncack", CLIENT_REQUESTS_MAX), ("/conversation/sync", CLIENT_LISTS_MAX)] {
        let hanging = (0..max).map(|_| {
            let body = Body::from_stream(futures_util::stream::pending::<Result<Bytes, std::io::Error>>());
            port.send(request("ann:ann-token", path, &json!({})).map(|_| body))
        });
        let others = async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            let asked = json!({"last_message_seq": 1});
            (port.ask("ann", path, &asked).await.0, port.ask("eve", path, &asked).await.0)
        };
        tokio::select! {
            _ = futures_util::future::join_all(hanging) => panic!("{path}: their bodies never come"),
            found = others => assert_eq!(found, (503, 200), "{path}"),
        }
    }
}

/// Successful edits need a plugin host, so they are tested in `daemons/tests/e2e/clients.rs`.
#[tokio::test]
async fn a_client_edits_only_where_nothing_judges_messages() {
    let hook = wk_config::BeforeSend { url: "http://127.0.0.1:1".into(), channel_types: vec![1], ..wk_config::BeforeSend::default() };
    let clients = wk_config::Clients { edit_for: Some(Duration::from_secs(60)), ..wk_config::Clients::default() };
    let port = Port::of(Config { clients, before_send: hook, ..config() }).await;
    let (status, answer) = port.ask("ann", "/message/update", &json!({"channel_id": "ben", "channel_type": 1})).await;
    assert_eq!((status, &answer["code"]), (403, &json!("ask_your_backend")));
    let (status, answer) = port.ask("ann", "/message/update", &json!({"channel_id": "room", "channel_type": 2})).await;
    assert_eq!((status, &answer["code"]), (403, &json!("not_a_member")));
    port.list(pb::List::Deny, &ChannelKey::new("ben", ChannelType::PERSON), ("ann", true)).await;
    let (status, answer) = port.ask("ann", "/message/update", &json!({"channel_id": "ben", "channel_type": 1})).await;
    assert_eq!((status, &answer["code"]), (403, &json!("may_not_write")));
}
