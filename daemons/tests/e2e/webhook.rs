//! Events for the backend: every stored message, offline receivers, and changes of presence, also when the backend is
//! down or daemons crash.

use std::collections::BTreeMap;

use nix::sys::signal::Signal;
use serde_json::{Value, json};
use wk_testkit::client::{Client, Login};
use wk_testkit::node::{Node, NodeOptions};
use wk_testkit::reserved_port::ReservedPort;
use wk_testkit::tokens::STORED_TOKENS_ONLY;
use wk_testkit::webhook_sink::{self, RecordedRequest, WebhookSink};
use wk_testkit::{sdk, wait_until};

use crate::alerts::{ALERT_EVENT, receiver_config};
use crate::damage::wait_metric;

#[tokio::test]
async fn every_stored_message_reaches_the_webhook() -> anyhow::Result<()> {
    let sink = WebhookSink::start().await?;
    let extra_yaml = format!("webhook:\n  httpAddr: \"{}\"\n  msgNotifyEventPushInterval: 50ms", sink.url());
    let node = Node::start(&NodeOptions { extra_yaml }).await?;
    let mut ann = Client::connect(node.tcp_addr().await?, &Login::new("ann")).await?;
    let seq = ann.send("ben", 1, "n1", b"first").await?;
    let ack = ann.wait_ack(seq).await?;
    let received = sink.wait_messages(|m| !m.is_empty()).await.map_err(|e| e.context(node.log_tail()))?;
    assert_eq!(received[0]["message_idstr"], ack.message_id.to_string());
    assert_eq!((received[0]["from_uid"].as_str(), received[0]["channel_id"].as_str()), (Some("ann"), Some("ben")));
    assert_eq!(received[0]["message_seq"], 1);

    // The backend is down, clients keep sending, and the api dies meanwhile.
    sink.set_status(500);
    for n in 2..=4 {
        let seq = ann.send("ben", 1, &format!("n{n}"), b"later").await?;
        assert!(ann.wait_ack(seq).await?.reason.is_success());
    }
    node.kill_and_wait_ready("api@0").await?;
    sink.set_status(200);
    let received = sink
        .wait_messages(|m| (1..=4).all(|seq| m.iter().any(|x| x["message_seq"] == seq)))
        .await
        .map_err(|e| e.context(node.log_tail()))?;
    let mut seqs: Vec<u64> = received.iter().filter_map(|m| m["message_seq"].as_u64()).collect();
    seqs.dedup();
    assert!(seqs.is_sorted(), "commit order: {seqs:?}");
    Ok(())
}

/// Returns the offline receivers by `client_msg_no`.
fn offline_receivers(events: &[Value]) -> BTreeMap<String, Vec<String>> {
    let uids = |event: &Value| {
        event["to_uids"].as_array().into_iter().flatten().filter_map(|uid| uid.as_str().map(str::to_owned)).collect()
    };
    events.iter().map(|event| (event["client_msg_no"].as_str().unwrap_or_default().to_owned(), uids(event))).collect()
}

/// Returns the presence events of each user, online (true) or offline (false), without repetitions.
fn presence_changes(events: &[Value]) -> BTreeMap<String, Vec<bool>> {
    let mut users: BTreeMap<String, Vec<bool>> = BTreeMap::new();
    for event in events.iter().filter_map(Value::as_str) {
        let parts: Vec<&str> = event.split('-').collect();
        let changes = users.entry(parts[0].to_owned()).or_default();
        if changes.last() != Some(&(parts[2] == "1")) {
            changes.push(parts[2] == "1");
        }
    }
    users
}

const OFFLINE_EVENT: &str = "msg.offline";
const ONLINE_EVENT: &str = "user.onlinestatus";

/// Each user logs in, sends a message to somebody who is offline, and disconnects.
async fn connect_and_send(node: &Node, users: std::ops::Range<u32>) -> anyhow::Result<()> {
    for n in users {
        let mut client = Client::connect(node.tcp_addr().await?, &Login::new(&format!("u{n}"))).await?;
        let seq = client.send("nobody", 1, &format!("n{n}"), b"hi").await?;
        anyhow::ensure!(client.wait_ack(seq).await?.reason.is_success(), "u{n}");
    }
    Ok(())
}

async fn wait_all_notices(sink: &WebhookSink, user_count: u32) -> anyhow::Result<()> {
    let for_all_users = |predicate: &dyn Fn(u32) -> bool| (0..user_count).all(predicate);
    sink.wait_events(OFFLINE_EVENT, |events| {
        let receivers = offline_receivers(events);
        for_all_users(&|n| receivers.get(&format!("n{n}")).is_some_and(|uids| uids == &["nobody"]))
    })
    .await?;
    sink.wait_events(ONLINE_EVENT, |events| {
        let presence = presence_changes(events);
        // Events from the last moment before a worker's death may be repeated as a sequence. The last event always
        // shows the current state.
        for_all_users(&|n| {
            presence
                .get(&format!("u{n}"))
                .is_some_and(|changes| changes.first() == Some(&true) && changes.last() == Some(&false))
        })
    })
    .await?;
    Ok(())
}

#[tokio::test]
async fn notices_survive_backend_outage_and_kills() -> anyhow::Result<()> {
    let port = ReservedPort::new()?;
    let node =
        Node::start(&NodeOptions { extra_yaml: format!("webhook:\n  httpAddr: \"http://{port}/hook\"") }).await?;
    // The backend is down, so all events wait.
    connect_and_send(&node, 0..10).await?;
    node.kill_and_wait_ready("api@0").await?;
    connect_and_send(&node, 10..20).await?;
    let sink = WebhookSink::start_at(port).await?;
    wait_all_notices(&sink, 20).await.map_err(|e| e.context(node.log_tail()))?;
    // The backend refuses requests and then hangs, while workers die.
    sink.set_status(500);
    connect_and_send(&node, 20..30).await?;
    node.kill_and_wait_ready("worker.user@0").await?;
    sink.set_status(200);
    sink.set_hanging(true);
    connect_and_send(&node, 30..40).await?;
    node.kill_and_wait_ready("worker.push@0").await?;
    connect_and_send(&node, 40..50).await?;
    sink.set_hanging(false);
    wait_all_notices(&sink, 50).await.map_err(|e| e.context(node.log_tail()))
}

/// The app on a phone is suspended: its connection stays open, but nobody reads.
#[tokio::test]
async fn suspended_phone_gets_one_offline_notice_per_message() -> anyhow::Result<()> {
    let sink = WebhookSink::start().await?;
    let extra_yaml = format!("{STORED_TOKENS_ONLY}webhook:\n  httpAddr: \"{}\"\n  offlineAfter: 2s", sink.url());
    let node = Node::start(&NodeOptions { extra_yaml }).await?;
    let api = node.api().await?;
    let mut users = Vec::new();
    for (uid, level) in [("ann", 0), ("phone", 1)] {
        api.post_ok("/user/token", &json!({"uid": uid, "token": uid, "device_flag": 0, "device_level": level})).await?;
        users.push(Client::connect(node.tcp_addr().await?, &Login { token: uid.into(), ..Login::new(uid) }).await?);
    }
    let [ann, phone] = users.as_mut_slice() else { anyhow::bail!("two users") };
    let notified_msg_nos = |events: &[Value]| {
        events.iter().filter_map(|event| event["client_msg_no"].as_str().map(str::to_owned)).collect::<Vec<_>>()
    };
    for (client_msg_no, expected_msg_nos) in
        [("read", &[][..]), ("first", &["first"]), ("second", &["first", "second"])]
    {
        let seq = ann.send("phone", 1, client_msg_no, b"hi").await?;
        anyhow::ensure!(ann.wait_ack(seq).await?.reason.is_success(), "{client_msg_no}");
        if client_msg_no == "read" {
            assert_eq!(phone.next_message().await?.client_msg_no, client_msg_no);
            // Until the push worker has the RECVACK, further messages belong to the same burst.
            wait_metric(&node, "app_recvack_packet_count_total", |line| line.ends_with(" 1")).await?;
        }
        let events = sink
            .wait_events(OFFLINE_EVENT, |events| notified_msg_nos(events).len() >= expected_msg_nos.len())
            .await
            .map_err(|e| e.context(node.log_tail()))?;
        assert_eq!(notified_msg_nos(&events), expected_msg_nos);
    }
    // The phone still gets the messages when it reads again.
    assert_eq!(
        [phone.next_message().await?.client_msg_no, phone.next_message().await?.client_msg_no],
        ["first", "second"]
    );
    Ok(())
}

/// When gateway and user worker die at once, no process is left to report the end of a connection. The next user worker
/// does it.
#[tokio::test]
async fn users_go_offline_after_gateway_and_worker_crash() -> anyhow::Result<()> {
    let sink = WebhookSink::start().await?;
    let mut node =
        Node::start(&NodeOptions { extra_yaml: format!("webhook:\n  httpAddr: \"{}\"", sink.url()) }).await?;
    let wait_presence = async |expected: &[(&str, &[bool])]| {
        let is_expected = |events: &[Value]| {
            expected.iter().all(|(uid, changes)| presence_changes(events).get(*uid).is_some_and(|all| all == changes))
        };
        sink.wait_events(ONLINE_EVENT, is_expected).await
    };
    let clients = [
        Client::connect(node.tcp_addr().await?, &Login::new("ann")).await?,
        Client::connect(node.tcp_addr().await?, &Login::new("ben")).await?,
    ];
    wait_presence(&[("ann", &[true]), ("ben", &[true])]).await?;
    let before = node.instance("gateway@0").await?.generation;
    for name in ["gateway@0", "worker.user@0"] {
        node.signal(name, Signal::SIGKILL).await?;
    }
    drop(clients);
    node.wait_status("back", |s| s.instances.iter().any(|i| i.name == "gateway@0" && i.generation > before)).await?;
    node.wait_state("ready").await?;
    let reconnected = Client::connect(node.tcp_addr().await?, &Login::new("ann")).await?;
    wait_presence(&[("ann", &[true, false, true]), ("ben", &[true, false])])
        .await
        .map_err(|e| e.context(node.log_tail()))?;
    node.kill_all().await?;
    drop(reconnected);
    node.restart().await?;
    wait_presence(&[("ann", &[true, false, true, false]), ("ben", &[true, false])])
        .await
        .map_err(|e| e.context(node.log_tail()))?;
    Ok(())
}

#[tokio::test]
async fn workers_buffer_notices_while_api_is_down() -> anyhow::Result<()> {
    let sink = WebhookSink::start().await?;
    let node = Node::start(&NodeOptions { extra_yaml: format!("webhook:\n  httpAddr: \"{}\"", sink.url()) }).await?;
    connect_and_send(&node, 0..5).await?;
    node.wkctl_ok(&["stop", "--force-alone", "api"]).await?;
    connect_and_send(&node, 5..15).await?;
    tokio::time::sleep(std::time::Duration::from_millis(1_500)).await;
    connect_and_send(&node, 15..20).await?;
    node.wkctl_ok(&["start", "api"]).await?;
    wait_all_notices(&sink, 20).await.map_err(|e| e.context(node.log_tail()))
}

/// Neither the api nor the cluster takes the events, for longer than their items wait.
#[tokio::test]
async fn waiting_notices_survive_a_restart_and_their_loss_in_a_crash_raises_an_alert() -> anyhow::Result<()> {
    let sink = WebhookSink::start().await?;
    let dir = Node::create_dir()?;
    let fault_file = dir.path().join("failing-requests");
    let notices_dir = dir.path().join("data/notices");
    let extra_yaml = format!("mode: test\nwebhook:\n  httpAddr: \"{}\"\n{}", sink.url(), receiver_config(&sink));
    let fault_path = fault_file.display().to_string();
    let env = [("WK_FAULT_REQUESTS", fault_path.as_str())];
    let node = Node::spawn_in(dir, None, &NodeOptions { extra_yaml }, &env)?;
    let run = async {
        node.wait_state("ready").await?;
        let mut ann = Client::connect(node.tcp_addr().await?, &Login::new("ann")).await?;
        ann.send("nobody", 1, "first", b"hi").await?;
        sink.wait_events(OFFLINE_EVENT, |events| !events.is_empty()).await?;
        node.wkctl_ok(&["stop", "--force-alone", "api"]).await?;
        std::fs::write(&fault_file, "Propose")?;
        let seq = ann.send("nobody", 1, "late", b"hi").await?;
        anyhow::ensure!(ann.wait_ack(seq).await?.reason.is_success());
        drop(ann);
        wait_until("both workers have recorded their waiting events", async || {
            let files = std::fs::read_dir(&notices_dir).into_iter().flatten().flatten();
            let written = files.filter(|file| file.metadata().is_ok_and(|metadata| metadata.len() > 0));
            Ok((written.count() == 2).then_some(()))
        })
        .await?;
        // `wkctl restart` would wait for the api, which a worker needs to become ready.
        let before = node.instance("worker.push@0").await?.generation;
        node.signal("worker.push@0", Signal::SIGTERM).await?;
        wait_until("the next push worker", async || {
            Ok((node.instance("worker.push@0").await?.generation > before).then_some(()))
        })
        .await?;
        node.signal("worker.user@0", Signal::SIGKILL).await?;
        std::fs::write(&fault_file, "")?;
        node.wkctl_ok(&["start", "api"]).await?;
        sink.wait_events(OFFLINE_EVENT, |events| offline_receivers(events).contains_key("late")).await?;
        let is_exit_counted = |line: &str| line.contains("\"exit\"") && !line.ends_with(" 0");
        wait_metric(&node, "wk_worker_user_notices_lost_total", is_exit_counted).await?;
        let is_loss = |event: &Value| event["began"].to_string().contains("lost events");
        sink.wait_events(ALERT_EVENT, |events| events.iter().any(is_loss)).await.map(drop)
    };
    run.await.map_err(|err: anyhow::Error| err.context(node.log_tail()))
}

/// Backends check signatures with a Standard Webhooks library, also while the secret is being changed.
#[tokio::test]
async fn sdk_standard_webhooks_verifies_signatures() -> anyhow::Result<()> {
    let old_secret = "whsec_T3hVn8KdQ2wXb7RyZc5JmE0uGa4PfLs9";
    let new_secret = "whsec_Ls5CqbWhZjqFxvEGr4mMTmnHGrTJQXDh";
    let unsigned_sink = WebhookSink::start().await?;
    let signed_sink = WebhookSink::start().await?;
    let endpoint = format!(
        "name: shop\n      url: \"{}\"\n      secret: [{old_secret}, {new_secret}]\n      batch: true",
        signed_sink.url()
    );
    let extra_yaml = format!("webhook:\n  httpAddr: \"{}\"\n  endpoints:\n    - {endpoint}", unsigned_sink.url());
    let node = Node::start(&NodeOptions { extra_yaml }).await?;
    connect_and_send(&node, 0..5).await?;
    for sink in [&unsigned_sink, &signed_sink] {
        wait_all_notices(sink, 5).await.map_err(|e| e.context(node.log_tail()))?;
        sink.wait_messages(|messages| messages.len() >= 5).await?;
    }
    let signed_count = |sink: &WebhookSink| {
        sink.requests().iter().filter(|request| request.headers.contains_key("webhook-signature")).count()
    };
    anyhow::ensure!(signed_count(&unsigned_sink) == 0, "requests to httpAddr stay unsigned");
    for request in signed_sink.requests() {
        for secret in [old_secret, new_secret] {
            anyhow::ensure!(sdk::verify_signature(secret, &request).await? == "accepted", "{request:?}");
        }
        let tampered = RecordedRequest { body: format!("{} ", request.body), ..request };
        anyhow::ensure!(sdk::verify_signature(old_secret, &tampered).await?.starts_with("refused"), "{tampered:?}");
    }
    Ok(())
}

#[tokio::test]
async fn system_accounts_come_from_datasource() -> anyhow::Result<()> {
    let addr = webhook_sink::start_system_uids_source(&["notice", "robot"]).await?;
    let node = Node::start(&NodeOptions { extra_yaml: format!("datasource:\n  addr: \"{addr}\"") }).await?;
    let api = node.api().await?;
    let deadline = tokio::time::Instant::now() + wk_testkit::TEST_TIMEOUT;
    let mut poll = tokio::time::interval(std::time::Duration::from_millis(50));
    loop {
        poll.tick().await;
        let (_, accounts) = api.get("/user/systemuids").await?;
        if accounts == r#"["notice","robot"]"# {
            break;
        }
        anyhow::ensure!(tokio::time::Instant::now() < deadline, "system accounts are {accounts}\n{}", node.log_tail());
    }
    // System accounts can write to any user, as soon as the workers have the new list.
    api.post_ok(
        "/channel/blacklist_add",
        &serde_json::json!({"channel_id": "ann", "channel_type": 1, "uids": ["robot"]}),
    )
    .await?;
    let mut robot = Client::connect(node.tcp_addr().await?, &Login::new("robot")).await?;
    for attempt in 0.. {
        poll.tick().await;
        let seq = robot.send("ann", 1, &format!("n{attempt}"), b"hi").await?;
        if robot.wait_ack(seq).await?.reason.is_success() {
            break;
        }
        anyhow::ensure!(tokio::time::Instant::now() < deadline, "a system account is refused\n{}", node.log_tail());
    }
    Ok(())
}
