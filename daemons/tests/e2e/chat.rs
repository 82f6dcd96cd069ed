//! Two users chat through every daemon: with the published SDKs, and with all versions of the binary protocol.

use anyhow::Context;
use serde_json::json;
use wk_testkit::client::{Client, Event, Login};
use wk_testkit::node::{Node, NodeOptions};
use wk_testkit::sdk::{Sdk, SdkUser};
use wk_testkit::tokens::STORED_TOKENS_ONLY;

fn stored_token_options() -> NodeOptions {
    NodeOptions { extra_yaml: STORED_TOKENS_ONLY.into() }
}

/// Signed with the secret of test nodes: `{"sub":"ann","flag":0,"level":1,"exp":4102444800,"iat":1000}`.
const SIGNED_TOKEN: &str = "eyJhbGciOiJIUzI1NiIsInR5cCI6IkpXVCJ9.eyJzdWIiOiJhbm4iLCJmbGFnIjowLCJsZXZlbCI6MSwiZXhwIjo0MTAyNDQ0ODAwLCJpYXQiOjEwMDB9.nUEb42oEBoZijd0pZirhZkELRYtMrILLp5z9YputwxM";

#[tokio::test]
async fn signed_token_is_valid_until_device_signs_out() -> anyhow::Result<()> {
    let node = Node::start(&NodeOptions::default()).await?;
    let api = node.api().await?;
    let tcp = node.tcp_addr().await?;
    let login = |uid: &str, device_flag| Login { token: SIGNED_TOKEN.into(), device_flag, ..Login::new(uid) };
    let mut ann = Client::connect(tcp, &login("ann", 0)).await.with_context(|| node.log_tail())?;
    for other in [login("ben", 0), login("ann", 1)] {
        anyhow::ensure!(Client::connect(tcp, &other).await.is_err(), "{other:?}");
    }
    api.post_ok("/user/device_quit", &json!({"uid": "ann", "device_flag": -1})).await?;
    assert_eq!(ann.wait_closed().await?, [Event::Disconnect(12, String::new())]);
    anyhow::ensure!(Client::connect(tcp, &login("ann", 0)).await.is_err(), "the token was issued before the sign-out");
    // Stored tokens are still valid.
    api.set_token("ann", "t", 0).await?;
    anyhow::ensure!(
        Client::connect(tcp, &login("ann", 0)).await.is_err(),
        "a new token does not revive the signed one"
    );
    Client::connect(tcp, &Login { token: "t".into(), ..Login::new("ann") }).await?;
    Ok(())
}

/// Three users chat: ann with the JS SDK and a second device with the Python SDK, ben with the Python SDK, and cat with
/// the JS SDK.
#[tokio::test]
async fn sdk_users_chat() -> anyhow::Result<()> {
    let node = Node::start(&stored_token_options()).await?;
    let api = node.api().await?;
    let ws = node.ws_url().await?;
    for (uid, flag) in [("ann", 1), ("ann", 2), ("ben", 2), ("cat", 1)] {
        api.set_token(uid, &format!("{uid}-secret"), flag).await?;
    }
    api.create_group("g1", &["ann", "ben", "cat", "dan"]).await?;

    let mut unauthorized = SdkUser::start(Sdk::Js, "wrong token, js").await?;
    let refused = unauthorized.login(&ws, "ann", "wrong", 1).await?;
    assert_eq!((&refused["status"], &refused["reason"]), (&json!(3), &json!(2)), "{}", node.log_tail());
    let mut unauthorized = SdkUser::start(Sdk::Python, "wrong token, python").await?;
    let refused = unauthorized.login(&ws, "ben", "wrong", 2).await?;
    assert_eq!((&refused["status"], &refused["reason"]), (&json!(3), &json!(2)));

    let mut ann = SdkUser::start(Sdk::Js, "ann").await?;
    let mut ann2 = SdkUser::start(Sdk::Python, "ann's second device").await?;
    let mut ben = SdkUser::start(Sdk::Python, "ben").await?;
    let mut cat = SdkUser::start(Sdk::Js, "cat").await?;
    for (user, uid, flag) in [(&mut ann, "ann", 1), (&mut ann2, "ann", 2), (&mut ben, "ben", 2), (&mut cat, "cat", 1)] {
        let status = user.login(&ws, uid, &format!("{uid}-secret"), flag).await?;
        assert_eq!(status["status"], 1, "{uid}: {status}");
    }

    check_person_chat(&mut ann, &mut ann2, &mut ben).await?;
    check_group_chat(&mut ann, &mut ann2, &mut ben, &mut cat).await?;

    // ben disconnects, misses three messages, comes back and reads them.
    ben.send_command(json!({"cmd": "disconnect"})).await?;
    ben.wait_event("disconnect-done", |_| true).await?;
    for n in 1..=3 {
        let ack = ann.send("ben", 1, &format!("missed {n}")).await?;
        assert_eq!(ack["reason"], 1);
    }
    let status = ben.login(&ws, "ben", "ben-secret", 2).await?;
    assert_eq!(status["status"], 1);
    let history = api.history("ben", "ann", 1).await?;
    let seqs: Vec<u64> = history.iter().filter_map(|m| m["message_seq"].as_u64()).collect();
    assert_eq!(seqs, (1..=5).collect::<Vec<_>>());
    let texts: Vec<String> = history.iter().skip(2).map(message_text).collect::<anyhow::Result<_>>()?;
    assert_eq!(texts, ["missed 1", "missed 2", "missed 3"]);
    Ok(())
}

fn message_text(message: &serde_json::Value) -> anyhow::Result<String> {
    use base64::Engine as _;
    let payload =
        base64::engine::general_purpose::STANDARD.decode(message["payload"].as_str().context("payload is text")?)?;
    let payload: serde_json::Value = serde_json::from_slice(&payload)?;
    Ok(payload["content"].as_str().unwrap_or_default().to_owned())
}

async fn check_person_chat(ann: &mut SdkUser, ann2: &mut SdkUser, ben: &mut SdkUser) -> anyhow::Result<()> {
    let ack = ann.send("ben", 1, "hello ben").await?;
    assert_eq!((&ack["reason"], &ack["message_seq"]), (&json!(1), &json!(1)));
    let received = ben.wait_message("hello ben").await?;
    assert_eq!(
        (&received["from_uid"], &received["channel_id"], &received["message_seq"]),
        (&json!("ann"), &json!("ann"), &json!(1))
    );
    let received = ann2.wait_message("hello ben").await?;
    assert_eq!(
        (&received["from_uid"], &received["channel_id"]),
        (&json!("ann"), &json!("ben")),
        "the second device files it under ben"
    );

    let ack = ben.send("ann", 1, "hello ann").await?;
    assert_eq!((&ack["reason"], &ack["message_seq"]), (&json!(1), &json!(2)));
    for device in [ann, ann2] {
        let received = device.wait_message("hello ann").await?;
        assert_eq!(
            (&received["from_uid"], &received["channel_id"], &received["message_seq"]),
            (&json!("ben"), &json!("ben"), &json!(2))
        );
    }
    Ok(())
}

async fn check_group_chat(
    ann: &mut SdkUser,
    ann2: &mut SdkUser,
    ben: &mut SdkUser,
    cat: &mut SdkUser,
) -> anyhow::Result<()> {
    let ack = ann.send("g1", 2, "to all").await?;
    assert_eq!((&ack["reason"], &ack["message_seq"]), (&json!(1), &json!(1)));
    for user in [&mut *ann2, &mut *ben, &mut *cat] {
        let received = user.wait_message("to all").await?;
        assert_eq!(
            (&received["channel_id"], &received["channel_type"], &received["from_uid"]),
            (&json!("g1"), &json!(2), &json!("ann"))
        );
    }
    let ack = ben.send("g1", 2, "from ben").await?;
    assert_eq!((&ack["reason"], &ack["message_seq"]), (&json!(1), &json!(2)));
    for user in [ann, ann2, cat] {
        let received = user.wait_message("from ben").await?;
        assert_eq!(received["message_seq"], 2);
    }
    Ok(())
}

/// Chats over plain TCP, with every version from 2 to 6.
#[tokio::test]
async fn every_binary_version_chats_over_tcp() -> anyhow::Result<()> {
    let node = Node::start(&NodeOptions::default()).await?;
    let api = node.api().await?;
    let tcp = node.tcp_addr().await?;
    for version in 2..=6 {
        let uid_a = format!("a{version}");
        let uid_b = format!("b{version}");
        let login = |uid: &str| Login { version, ..Login::new(uid) };
        let mut ann = Client::connect(tcp, &login(&uid_a)).await?;
        let mut ben = Client::connect(tcp, &login(&uid_b)).await?;
        let mut second_device =
            Client::connect(tcp, &Login { version, device_id: "web".into(), ..Login::with_flag(&uid_a, 1) }).await?;
        for (round, text) in ["one", "two"].into_iter().enumerate() {
            let seq = ann.send(&uid_b, 1, &format!("{uid_a}-{text}"), text.as_bytes()).await?;
            let ack = ann.wait_ack(seq).await?;
            assert!(ack.reason.is_success(), "version {version}: {ack:?}\n{}", node.log_tail());
            assert_eq!(ack.message_seq, round as u64 + 1);
            let received = ben.next_message().await?;
            assert_eq!((received.message_id, received.message_seq), (ack.message_id, ack.message_seq));
            assert_eq!(
                (received.payload.as_slice(), received.from_uid.as_str(), received.channel_id.as_str()),
                (text.as_bytes(), uid_a.as_str(), uid_a.as_str())
            );
            let received = second_device.next_message().await?;
            assert_eq!((received.payload.as_slice(), received.channel_id.as_str()), (text.as_bytes(), uid_b.as_str()));
        }
        let group = format!("g{version}");
        api.create_group(&group, &[&uid_a, &uid_b]).await?;
        let seq = ben.send(&group, 2, "", b"to the group").await?;
        assert!(ben.wait_ack(seq).await?.reason.is_success());
        assert_eq!(ann.next_message().await?.channel_id, group);
        ann.ping().await?;
        assert_eq!(ann.next_event().await?, Event::Pong);
        let history = api.history(&uid_b, &uid_a, 1).await?;
        assert_eq!(history.len(), 2);
    }
    Ok(())
}

/// A repeated SEND is stored once and answered with the first id. A user who is not in the group is refused and stays
/// connected.
#[tokio::test]
async fn resend_is_deduplicated_and_refusals_carry_reason() -> anyhow::Result<()> {
    let node = Node::start(&NodeOptions::default()).await?;
    let api = node.api().await?;
    let tcp = node.tcp_addr().await?;
    let mut ann = Client::connect(tcp, &Login::new("ann")).await?;
    let mut ben = Client::connect(tcp, &Login::new("ben")).await?;
    let client_seq = ann.send("ben", 1, "same-number", b"once").await?;
    let first = ann.wait_ack(client_seq).await?;
    let client_seq = ann.send("ben", 1, "same-number", b"once").await?;
    let resent = ann.wait_ack(client_seq).await?;
    assert_eq!((resent.message_id, resent.message_seq), (first.message_id, first.message_seq));
    // Another payload with the same `client_msg_no` is another message. Repeats of both are recognized.
    for (payload, seq) in [(b"more", 2), (b"once", 1), (b"more", 2)] {
        let client_seq = ann.send("ben", 1, "same-number", payload).await?;
        assert_eq!(ann.wait_ack(client_seq).await?.message_seq, seq);
    }
    assert_eq!(
        (ben.next_message().await?.payload, ben.next_message().await?.payload),
        (b"once".to_vec(), b"more".to_vec())
    );
    assert_eq!(api.history("ben", "ann", 1).await?.len(), 2);

    api.create_group("closed", &["ben"]).await?;
    let seq = ann.send("closed", 2, "", b"let me in").await?;
    assert_eq!(ann.wait_ack(seq).await?.reason.0, 3);
    api.post_ok("/channel/subscriber_add", &json!({"channel_id": "closed", "channel_type": 2, "subscribers": ["ann"]}))
        .await?;
    let seq = ann.send("closed", 2, "", b"now").await?;
    assert_eq!(ann.wait_ack(seq).await?.reason.0, 1);
    assert_eq!(ben.next_message().await?.payload, b"now");

    api.post_ok("/channel/blacklist_add", &json!({"channel_id": "ben", "channel_type": 1, "uids": ["ann"]})).await?;
    let seq = ann.send("ben", 1, "", b"denied").await?;
    assert_eq!(ann.wait_ack(seq).await?.reason.0, 4);
    api.post_ok("/channel/blacklist_remove", &json!({"channel_id": "ben", "channel_type": 1, "uids": ["ann"]})).await?;
    let seq = ann.send("ben", 1, "", b"forgiven").await?;
    assert_eq!(ann.wait_ack(seq).await?.reason.0, 1);
    Ok(())
}

/// Messages from the HTTP API reach clients, and the API knows who is online.
#[tokio::test]
async fn http_api_sends_messages_and_reports_online_status() -> anyhow::Result<()> {
    let node = Node::start(&NodeOptions::default()).await?;
    let api = node.api().await?;
    let tcp = node.tcp_addr().await?;
    let mut ben = Client::connect(tcp, &Login::new("ben")).await?;
    let sent = api
        .post_ok(
            "/message/send",
            &json!({"from_uid": "ann", "channel_id": "ben", "channel_type": 1, "payload": "aGVsbG8=",
                "header": {"red_dot": 1}}),
        )
        .await?;
    let received = ben.next_message().await?;
    assert_eq!((received.payload.as_slice(), received.from_uid.as_str()), (b"hello".as_slice(), "ann"));
    assert_eq!(sent["data"]["message_id"], json!(received.message_id));
    let command =
        json!({"header": {"no_persist": 1, "sync_once": 1}, "subscribers": ["ben", "dan"], "payload": "Z28="});
    assert_eq!(api.post_ok("/message/send", &command).await?, json!({"status": 200}));
    let received = ben.next_message().await?;
    assert_eq!(
        (received.payload.as_slice(), received.channel_id.as_str(), received.channel_type),
        (b"go".as_slice(), "systemcmdonline", 8)
    );
    assert_eq!(received.message_seq, 0);
    // A command that is stored uses a temporary channel of these users, whose id has the suffix of all command
    // channels.
    let command = json!({"header": {"sync_once": 1}, "subscribers": ["ben", "dan"], "payload": "Z28="});
    assert_eq!(api.post_ok("/message/send", &command).await?, json!({"status": 200}));
    let received = ben.next_message().await?;
    assert!(received.channel_id.ends_with("____cmd"), "{received:?}");
    assert!((received.channel_type, received.message_seq) == (8, 1), "{received:?}");
    let online = api.post_ok("/user/onlinestatus", &json!(["ann", "ben"])).await?;
    assert_eq!(online, json!([{"uid": "ben", "device_flag": 0, "online": 1}]));

    api.post_ok("/user/device_quit", &json!({"uid": "ben", "device_flag": 0})).await?;
    let events = ben.wait_closed().await?;
    assert!(events.contains(&Event::Disconnect(12, String::new())), "{events:?}");
    Ok(())
}
