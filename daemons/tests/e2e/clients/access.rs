//! Tests access rights on the HTTP port for clients, with members, strangers, users on a deny list, users removed a moment ago, and banned ones.
//! Every request claims to come from ann, which the node must ignore.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ring::hmac::{HMAC_SHA256, Key};
use serde_json::{Value, json};
use wk_rpc::clock::unix_ms;
use wk_testkit::client::{Client, Login};
use wk_testkit::http::Api;
use wk_testkit::node::{Node, Options};
use wk_types::channel::person_channel_id;
use wk_types::{ChannelType, Reason};

use super::{no_token_in_logs, token};

/// Routes that name a channel. `/conversations/delete` must come last, because it hides the channel's messages from the caller.
const OF_CHANNELS: [&str; 8] = [
    "/channel/messagesync",
    "/channel/messageupdates",
    "/channel/readers",
    "/message/readers",
    "/message/update",
    "/conversations/clearUnread",
    "/conversations/setUnread",
    "/conversations/delete",
];

const STRANGER: Option<&str> = Some("not_a_member");

/// Payload of all messages and commands, as it is in answers.
fn secret() -> String {
    STANDARD.encode(json!({"type": 1, "content": "only for those in the channel"}).to_string())
}

/// A user who asks on the port for clients.
struct Asker {
    uid: &'static str,
    own: Api,
}

impl Asker {
    /// Stores a token for the user.
    async fn new(api: &Api, port: &str, uid: &'static str) -> anyhow::Result<Self> {
        api.token(uid, &token(uid), 1).await?;
        Ok(Self { uid, own: Api::of_user(port, uid, &token(uid))? })
    }

    /// Sends a request that claims to come from ann, in both URL and body. Returns the status and the text of the answer. Retries while the user is
    /// rate limited.
    async fn ask(&self, path: &str, asked: &Value) -> anyhow::Result<(u16, String)> {
        // This route refuses a uid in its URL.
        let path = if path == "/message/readers" { path.to_owned() } else { format!("{path}?uid=ann&login_uid=ann") };
        wk_testkit::until("an answer", async || {
            let (status, answer) = if path.starts_with("/channel/readers") {
                let id = asked["channel_id"].as_str().context("an id")?;
                self.own.get(&format!("{path}&channel_id={id}&channel_type={}", asked["channel_type"])).await?
            } else {
                let (status, answer) = self.own.post(&path, asked).await?;
                (status, answer.to_string())
            };
            Ok((status != 503).then_some((status, answer)))
        })
        .await
    }

    /// Asks all routes that name a channel. They must all agree. Returns their reason for refusing access, or `None` if they allow it. `message`: id
    /// of a message in the channel.
    async fn refusal(&self, (id, kind): (&str, u8), message: &str) -> anyhow::Result<Option<&'static str>> {
        let asked = json!({
            "uid": "ann", "login_uid": "ann", "channel_id": id, "channel_type": kind, "limit": 9, "message_seqs": [1],
            "message_id": message, "expected_version": "0", "expected_content_epoch": "", "request_id": "1", "payload": secret(),
        });
        let mut reasons = Vec::new();
        for path in OF_CHANNELS {
            let (status, answer) = self.ask(path, &asked).await?;
            let story = format!("{} asks {path} for {id} of type {kind}: {status} {answer}", self.uid);
            let reason = ["not_a_member", "banned"].into_iter().find(|reason| answer.contains(&format!("\"{reason}\"")));
            // Nobody may edit, because a backend has written the message.
            let expected = if reason.is_some() || path == "/message/update" { 403 } else { 200 };
            ensure!(status == expected, "{story}");
            let shows = path == "/channel/messagesync" && reason.is_none();
            ensure!(answer.contains(&secret()) == shows, "{story}");
            if ChannelType(kind) == ChannelType::TEMP && path.ends_with("/readers") {
                ensure!(reason.is_some(), "the receivers of a command stay private: {story}");
                continue;
            }
            reasons.push(reason);
        }
        reasons.dedup();
        ensure!(reasons.len() == 1, "{} {id} {kind}: {reasons:?}", self.uid);
        Ok(reasons[0])
    }
}

/// Sends a message in the name of ann. Returns its id.
async fn say(api: &Api, (id, kind): (&str, u8), is_command: bool) -> anyhow::Result<String> {
    let header = json!({"red_dot": 1, "sync_once": u8::from(is_command)});
    let message = json!({"header": header, "from_uid": "ann", "channel_id": id, "channel_type": kind, "payload": secret()});
    Ok(api.must("/message/send", &message).await?["data"]["message_id"].to_string())
}

#[tokio::test]
async fn only_who_gets_the_messages_of_a_channel_reads_it() -> anyhow::Result<()> {
    let extra = "tokenAuthOn: true\nclients:\n  addr: 127.0.0.1:0\n  editFor: 10m\nlogger:\n  level: 1".into();
    let node = Node::start(&Options { extra }).await?;
    every_type_of_channel(&node).await.map_err(|err| err.context(node.story()))
}

async fn every_type_of_channel(node: &Node) -> anyhow::Result<()> {
    let (api, port) = (node.api().await?, format!("http://{}", node.address("clients").await?));
    let user = |uid| Asker::new(&api, &port, uid);
    let ann = user("ann").await?;
    let eve = user("eve").await?;
    let dan = user("dan").await?;
    let rob = user("rob").await?;
    let vic = user("vic").await?;
    for kind in (2..=12).filter(|kind| *kind != ChannelType::AGENT.0) {
        // Some ids name a visitor, who gets the messages, too.
        let (id, names_vic) = match ChannelType(kind) {
            ChannelType::CUSTOMER_SERVICE => ("vic|shop".to_owned(), true),
            ChannelType::VISITORS => ("vic".to_owned(), true),
            _ => (format!("room{kind}"), false),
        };
        let channel = (id.as_str(), kind);
        let with = |name: &str, value: Value| json!({"channel_id": id, "channel_type": kind, name: value});
        api.must("/channel", &with("subscribers", json!(["ann", "dan", "rob"]))).await?;
        let message = say(&api, channel, false).await?;
        // Dan and rob read first, so that their rows are cached when they lose access.
        ensure!(dan.refusal(channel, &message).await?.is_none() && rob.refusal(channel, &message).await?.is_none());
        api.must("/channel/blacklist_add", &with("uids", json!(["dan"]))).await?;
        api.must("/channel/subscriber_remove", &with("subscribers", json!(["rob"]))).await?;
        say(&api, channel, false).await?;
        for stranger in [&dan, &rob, &eve] {
            ensure!(stranger.refusal(channel, &message).await? == STRANGER, "{} and type {kind}", stranger.uid);
        }
        ensure!(vic.refusal(channel, &message).await? == STRANGER.filter(|_| !names_vic), "type {kind}");
        ensure!(ann.refusal(channel, &message).await?.is_none(), "type {kind}");
    }
    pairs(&api, &ann, &eve).await?;

    // Lists and commands. Denied users get no messages, but still get commands.
    let room = ("room2", ChannelType::GROUP.0);
    let (message, _) = (say(&api, room, false).await?, say(&api, room, true).await?);
    let sees = async |user: &Asker, path| {
        let (status, answer) = user.ask(path, &json!({"uid": "ann", "login_uid": "ann", "msg_count": 9})).await?;
        ensure!(status == 200, "{} {path}: {status} {answer}", user.uid);
        anyhow::Ok(answer.contains(&secret()))
    };
    for (user, path) in [(&ann, "/conversation/sync"), (&ann, "/message/sync"), (&dan, "/message/sync")] {
        wk_testkit::until("the list of a receiver", async || Ok(sees(user, path).await?.then_some(()))).await?;
    }
    for (user, path) in [
        (&dan, "/conversation/sync"),
        (&eve, "/conversation/sync"),
        (&eve, "/message/sync"),
        (&rob, "/conversation/sync"),
        (&rob, "/message/sync"),
    ] {
        ensure!(!sees(user, path).await?, "{} {path}", user.uid);
    }

    api.must("/user/ban", &json!({"uid": "ann"})).await?;
    ensure!(ann.refusal(room, &message).await? == Some("banned"));
    for path in ["/conversation/sync", "/message/sync", "/message/syncack"] {
        let (status, answer) = ann.ask(path, &json!({"msg_count": 9, "last_message_seq": 1})).await?;
        ensure!(status == 403 && answer.contains("\"banned\""), "{path}: {status} {answer}");
    }
    no_token_in_logs(node, &["ann", "eve", "dan", "rob", "vic"].map(|uid| (uid, token(uid))))
}

/// Checks channels with two participants: two people, or a person and an agent.
async fn pairs(api: &Api, ann: &Asker, eve: &Asker) -> anyhow::Result<()> {
    let whole = [person_channel_id("ann", "ben"), "ann@bot".to_owned()];
    for ((peer, kind), whole) in [("ben", ChannelType::PERSON.0), ("bot", ChannelType::AGENT.0)].into_iter().zip(&whole) {
        let message = say(api, (peer, kind), false).await?;
        // With the same channel id, eve gets her own chat with this peer, not ann's.
        let (status, answer) =
            eve.ask("/channel/messagesync", &json!({"login_uid": "ann", "channel_id": peer, "channel_type": kind})).await?;
        ensure!(status == 200 && !answer.contains(&secret()), "{peer}: {status} {answer}");
        ensure!(eve.refusal((whole, kind), &message).await? == STRANGER, "{whole}");
        // After the peer has blocked ann, she can still read the earlier messages.
        api.must("/channel/blacklist_add", &json!({"channel_id": peer, "channel_type": kind, "uids": ["ann"]})).await?;
        ensure!(ann.refusal((peer, kind), &message).await?.is_none(), "{peer}");
    }
    Ok(())
}

#[tokio::test]
async fn a_signed_token_is_enough_until_the_user_signs_out() -> anyhow::Result<()> {
    let secret = "0123456789abcdef0123456789abcdef";
    let extra = format!("tokenAuthOn: true\nclients:\n  addr: 127.0.0.1:0\n  secret: {secret}\nlogger:\n  level: 1");
    let node = Node::start(&Options { extra }).await?;
    signed(&node, secret).await.map_err(|err| err.context(node.story()))
}

async fn signed(node: &Node, secret: &str) -> anyhow::Result<()> {
    let api = node.api().await?;
    let port = format!("http://{}", node.address("clients").await?);
    let tcp = node.tcp().await?;
    let now = Duration::from_millis(unix_ms().unsigned_abs()).as_secs_f64();
    let issue = |secret: &str, lasts: f64| {
        let claims = json!({"sub": "ann", "flag": 0, "iat": now, "exp": now + lasts});
        wk_token::sign(&Key::new(HMAC_SHA256, secret.as_bytes()), &claims)
    };
    let token = issue(secret, 3600.0);
    let late = issue(secret, -1.0);
    let foreign = issue("another secret with 32 characters", 3600.0);
    let reason = async |token: &str| {
        let login = Login { token: token.to_owned(), ..Login::new("ann") };
        anyhow::Ok(Client::try_connect(tcp, &login).await?.connack.reason)
    };
    let status =
        async |token: &str| anyhow::Ok(Api::of_user(&port, "ann", token)?.post("/conversation/sync", &json!({"msg_count": 1})).await?.0);
    for refused in [&late, &foreign] {
        ensure!((reason(refused).await?, status(refused).await?) == (Reason::AUTH_FAIL, 401));
    }
    ensure!((reason(&token).await?, status(&token).await?) == (Reason::SUCCESS, 200));
    api.must("/user/device_quit", &json!({"uid": "ann", "device_flag": 0})).await?;
    ensure!((reason(&token).await?, status(&token).await?) == (Reason::AUTH_FAIL, 401));
    no_token_in_logs(node, &[token, late, foreign].map(|token| ("ann", token)))
}
