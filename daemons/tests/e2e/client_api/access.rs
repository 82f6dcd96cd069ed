//! Tests access rights on the HTTP port for clients, with members, strangers, users on a deny list, users removed a
//! moment ago, and banned ones. Every request claims to come from ann, which the node must ignore.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ring::hmac::{HMAC_SHA256, Key};
use serde_json::{Value, json};
use wk_os::clock::unix_ms;
use wk_testkit::client::{Client, Login};
use wk_testkit::http::Api;
use wk_testkit::node::{Node, NodeOptions};
use wk_testkit::tokens::{SECRET, STORED_TOKENS_ONLY};
use wk_types::channel::person_channel_id;
use wk_types::{ChannelType, Reason};

use super::{assert_no_token_in_logs, user_token};

/// Routes that name a channel. `/conversations/delete` must come last, because it hides the channel's messages from the
/// caller.
const CHANNEL_ROUTES: [&str; 11] = [
    "/channel/messagesync",
    "/channel/messageupdates",
    "/channel/reactions",
    "/channel/readers",
    "/message/extra/sync",
    "/message/readers",
    "/message/update",
    "/conversations/clearUnread",
    "/conversations/setUnread",
    "/conversations/settings",
    "/conversations/delete",
];

const NOT_A_MEMBER: Option<&str> = Some("not_a_member");

/// Payload of all messages and commands, as it is in answers.
fn secret_payload() -> String {
    STANDARD.encode(json!({"type": 1, "content": "only for those in the channel"}).to_string())
}

/// A user of the port for clients.
struct ApiUser {
    uid: &'static str,
    api: Api,
}

impl ApiUser {
    /// Stores a token for the user.
    async fn new(api: &Api, client_api_url: &str, uid: &'static str) -> anyhow::Result<Self> {
        api.set_token(uid, &user_token(uid), 1).await?;
        Ok(Self { uid, api: Api::for_user(client_api_url, uid, &user_token(uid))? })
    }

    /// Sends a request that claims to come from ann, in both URL and body. Returns the status and the text of the
    /// answer. Retries while the user is rate limited.
    async fn request(&self, path: &str, body: &Value) -> anyhow::Result<(u16, String)> {
        // These routes refuse a uid in their URL.
        let is_strict = matches!(path, "/message/readers" | "/conversations/settings" | "/channel/reactions");
        let path = if is_strict { path.to_owned() } else { format!("{path}?uid=ann&login_uid=ann") };
        wk_testkit::wait_until("an answer", async || {
            let (status, response) = if path.starts_with("/channel/readers") {
                let id = body["channel_id"].as_str().context("an id")?;
                self.api.get(&format!("{path}&channel_id={id}&channel_type={}", body["channel_type"])).await?
            } else {
                let (status, response) = self.api.post(&path, body).await?;
                (status, response.to_string())
            };
            Ok((status != 503).then_some((status, response)))
        })
        .await
    }

    /// Asks all routes that name a channel. They must all agree. Returns their reason for refusing access, or `None` if
    /// they allow it. `message_id`: id of a message in the channel.
    async fn refusal_reason(
        &self,
        (id, channel_type): (&str, u8),
        message_id: &str,
    ) -> anyhow::Result<Option<&'static str>> {
        let body = json!({
            "uid": "ann", "login_uid": "ann", "channel_id": id, "channel_type": channel_type, "limit": 9,
                "message_seqs": [1],
            "message_id": message_id, "expected_version": "0", "expected_content_epoch": "", "request_id": "1",
                "payload": secret_payload(),
        });
        let settings = json!({"uid": "ann", "channel_id": id, "channel_type": channel_type, "pinned_at": 1});
        let reactions = json!({"login_uid": "ann", "channel_id": id, "channel_type": channel_type});
        let mut reasons = Vec::new();
        for path in CHANNEL_ROUTES {
            let body = match path {
                "/conversations/settings" => &settings,
                "/channel/reactions" => &reactions,
                _ => &body,
            };
            let (status, response) = self.request(path, body).await?;
            let context = format!("{} asks {path} for {id} of type {channel_type}: {status} {response}", self.uid);
            let reason =
                ["not_a_member", "banned"].into_iter().find(|reason| response.contains(&format!("\"{reason}\"")));
            // Nobody may edit, because a backend has written the message.
            let expected = if reason.is_some() || path == "/message/update" { 403 } else { 200 };
            ensure!(status == expected, "{context}");
            let should_show_payload = path == "/channel/messagesync" && reason.is_none();
            ensure!(response.contains(&secret_payload()) == should_show_payload, "{context}");
            if ChannelType(channel_type) == ChannelType::TEMP && path.ends_with("/readers") {
                ensure!(reason.is_some(), "the receivers of a command stay private: {context}");
                continue;
            }
            reasons.push(reason);
        }
        reasons.dedup();
        ensure!(reasons.len() == 1, "{} {id} {channel_type}: {reasons:?}", self.uid);
        Ok(reasons[0])
    }
}

/// Sends a message in the name of ann. Returns its id.
async fn send_as_ann(api: &Api, (id, channel_type): (&str, u8), is_command: bool) -> anyhow::Result<String> {
    let header = json!({"red_dot": 1, "sync_once": u8::from(is_command)});
    let message = json!({"header": header, "from_uid": "ann", "channel_id": id, "channel_type": channel_type,
        "payload": secret_payload()});
    Ok(api.post_ok("/message/send", &message).await?["data"]["message_id"].to_string())
}

#[tokio::test]
async fn only_channel_receivers_can_read_it() -> anyhow::Result<()> {
    let extra_yaml = format!("{STORED_TOKENS_ONLY}clients:\n  addr: 127.0.0.1:0\n  editFor: 10m\nlogger:\n  level: 1");
    let node = Node::start(&NodeOptions { extra_yaml }).await?;
    check_all_channel_types(&node).await.map_err(|err| err.context(node.log_tail()))
}

async fn check_all_channel_types(node: &Node) -> anyhow::Result<()> {
    let api = node.api().await?;
    let client_api_url = format!("http://{}", node.listener_addr("clients").await?);
    let user = |uid| ApiUser::new(&api, &client_api_url, uid);
    let ann = user("ann").await?;
    let eve = user("eve").await?;
    let dan = user("dan").await?;
    let rob = user("rob").await?;
    let vic = user("vic").await?;
    for channel_type in (2..=12).filter(|channel_type| *channel_type != ChannelType::AGENT.0) {
        // Some ids name a visitor, who gets the messages, too.
        let (id, is_vic_visitor) = match ChannelType(channel_type) {
            ChannelType::CUSTOMER_SERVICE => ("vic|shop".to_owned(), true),
            ChannelType::VISITORS => ("vic".to_owned(), true),
            _ => (format!("room{channel_type}"), false),
        };
        let channel = (id.as_str(), channel_type);
        let channel_body =
            |name: &str, value: Value| json!({"channel_id": id, "channel_type": channel_type, name: value});
        api.post_ok("/channel", &channel_body("subscribers", json!(["ann", "dan", "rob"]))).await?;
        let message_id = send_as_ann(&api, channel, false).await?;
        // Dan and rob read first, so that their rows are cached when they lose access.
        ensure!(
            dan.refusal_reason(channel, &message_id).await?.is_none()
                && rob.refusal_reason(channel, &message_id).await?.is_none()
        );
        api.post_ok("/channel/blacklist_add", &channel_body("uids", json!(["dan"]))).await?;
        api.post_ok("/channel/subscriber_remove", &channel_body("subscribers", json!(["rob"]))).await?;
        send_as_ann(&api, channel, false).await?;
        for outsider in [&dan, &rob, &eve] {
            ensure!(
                outsider.refusal_reason(channel, &message_id).await? == NOT_A_MEMBER,
                "{} and type {channel_type}",
                outsider.uid
            );
        }
        ensure!(
            vic.refusal_reason(channel, &message_id).await? == NOT_A_MEMBER.filter(|_| !is_vic_visitor),
            "type {channel_type}"
        );
        ensure!(ann.refusal_reason(channel, &message_id).await?.is_none(), "type {channel_type}");
    }
    check_two_party_channels(&api, &ann, &eve).await?;

    // Lists and commands. Denied users get no messages, but still get commands.
    let group = ("room2", ChannelType::GROUP.0);
    let message_id = send_as_ann(&api, group, false).await?;
    send_as_ann(&api, group, true).await?;
    let sees_payload = async |user: &ApiUser, path| {
        let (status, response) = user.request(path, &json!({"uid": "ann", "login_uid": "ann", "msg_count": 9})).await?;
        ensure!(status == 200, "{} {path}: {status} {response}", user.uid);
        anyhow::Ok(response.contains(&secret_payload()))
    };
    for (user, path) in [(&ann, "/conversation/sync"), (&ann, "/message/sync"), (&dan, "/message/sync")] {
        wk_testkit::wait_until("the list of a receiver", async || Ok(sees_payload(user, path).await?.then_some(())))
            .await?;
    }
    for (user, path) in [
        (&dan, "/conversation/sync"),
        (&eve, "/conversation/sync"),
        (&eve, "/message/sync"),
        (&rob, "/conversation/sync"),
        (&rob, "/message/sync"),
    ] {
        ensure!(!sees_payload(user, path).await?, "{} {path}", user.uid);
    }

    api.post_ok("/user/ban", &json!({"uid": "ann"})).await?;
    ensure!(ann.refusal_reason(group, &message_id).await? == Some("banned"));
    for path in ["/conversation/sync", "/message/sync", "/message/syncack"] {
        let (status, response) = ann.request(path, &json!({"msg_count": 9, "last_message_seq": 1})).await?;
        ensure!(status == 403 && response.contains("\"banned\""), "{path}: {status} {response}");
    }
    assert_no_token_in_logs(node, &["ann", "eve", "dan", "rob", "vic"].map(|uid| (uid, user_token(uid))))
}

/// Checks channels with two participants: two users, or a user and an agent.
async fn check_two_party_channels(api: &Api, ann: &ApiUser, eve: &ApiUser) -> anyhow::Result<()> {
    let internal_ids = [person_channel_id("ann", "ben"), "ann@bot".to_owned()];
    for ((peer, channel_type), internal_id) in
        [("ben", ChannelType::PERSON.0), ("bot", ChannelType::AGENT.0)].into_iter().zip(&internal_ids)
    {
        let message_id = send_as_ann(api, (peer, channel_type), false).await?;
        // With the same channel id, eve gets her own chat with this peer, not ann's.
        let (status, response) = eve
            .request(
                "/channel/messagesync",
                &json!({"login_uid": "ann", "channel_id": peer, "channel_type": channel_type}),
            )
            .await?;
        ensure!(status == 200 && !response.contains(&secret_payload()), "{peer}: {status} {response}");
        ensure!(eve.refusal_reason((internal_id, channel_type), &message_id).await? == NOT_A_MEMBER, "{internal_id}");
        // After the peer has blocked ann, she can still read the earlier messages.
        api.post_ok(
            "/channel/blacklist_add",
            &json!({"channel_id": peer, "channel_type": channel_type, "uids": ["ann"]}),
        )
        .await?;
        ensure!(ann.refusal_reason((peer, channel_type), &message_id).await?.is_none(), "{peer}");
    }
    Ok(())
}

#[tokio::test]
async fn signed_token_authorizes_until_sign_out() -> anyhow::Result<()> {
    let extra_yaml = "clients:\n  addr: 127.0.0.1:0\nlogger:\n  level: 1".into();
    let node = Node::start(&NodeOptions { extra_yaml }).await?;
    check_signed_tokens(&node).await.map_err(|err| err.context(node.log_tail()))
}

async fn check_signed_tokens(node: &Node) -> anyhow::Result<()> {
    let api = node.api().await?;
    let client_api_url = format!("http://{}", node.listener_addr("clients").await?);
    let tcp = node.tcp_addr().await?;
    let now = Duration::from_millis(unix_ms().unsigned_abs()).as_secs_f64();
    let issue = |secret: &str, lifetime_s: f64| {
        let claims = json!({"sub": "ann", "flag": 0, "iat": now, "exp": now + lifetime_s});
        wk_token::sign(&Key::new(HMAC_SHA256, secret.as_bytes()), &claims)
    };
    let token = issue(SECRET, 3600.0);
    let expired = issue(SECRET, -1.0);
    let wrong_key = issue("another secret with 32 characters", 3600.0);
    let login_reason = async |token: &str| {
        let login = Login { token: token.to_owned(), ..Login::new("ann") };
        anyhow::Ok(Client::try_connect(tcp, &login).await?.connack.reason)
    };
    let http_status = async |token: &str| {
        anyhow::Ok(
            Api::for_user(&client_api_url, "ann", token)?.post("/conversation/sync", &json!({"msg_count": 1})).await?.0,
        )
    };
    for refused in [&expired, &wrong_key] {
        ensure!((login_reason(refused).await?, http_status(refused).await?) == (Reason::AUTH_FAIL, 401));
    }
    ensure!((login_reason(&token).await?, http_status(&token).await?) == (Reason::SUCCESS, 200));
    api.post_ok("/user/device_quit", &json!({"uid": "ann", "device_flag": 0})).await?;
    ensure!((login_reason(&token).await?, http_status(&token).await?) == (Reason::AUTH_FAIL, 401));
    assert_no_token_in_logs(node, &[token, expired, wrong_key].map(|token| ("ann", token)))
}
