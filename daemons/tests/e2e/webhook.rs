//! Events for the backend: every stored message, offline receivers, and changes of presence, also when the backend is down or daemons crash.

use std::collections::BTreeMap;

use nix::sys::signal::Signal;
use serde_json::{Value, json};
use wk_testkit::client::{Client, Login};
use wk_testkit::node::{Node, Options};
use wk_testkit::place::Place;
use wk_testkit::sdk;
use wk_testkit::sink::{self, Sink, Taken};

#[tokio::test]
async fn every_stored_message_reaches_the_webhook() -> anyhow::Result<()> {
    let sink = Sink::start().await?;
    let extra = format!("webhook:\n  httpAddr: \"{}\"\n  msgNotifyEventPushInterval: 50ms", sink.url());
    let node = Node::start(&Options { extra }).await?;
    let mut ann = Client::connect(node.tcp().await?, &Login::new("ann")).await?;
    let seq = ann.send("ben", 1, "n1", b"first").await?;
    let ack = ann.ack(seq).await?;
    let got = sink.wait(|m| !m.is_empty()).await.map_err(|e| e.context(node.story()))?;
    assert_eq!(got[0]["message_idstr"], ack.message_id.to_string());
    assert_eq!((got[0]["from_uid"].as_str(), got[0]["channel_id"].as_str()), (Some("ann"), Some("ben")));
    assert_eq!(got[0]["message_seq"], 1);

    // The backend is down, clients keep sending, and the api dies meanwhile.
    sink.answer(500);
    for n in 2..=4 {
        let seq = ann.send("ben", 1, &format!("n{n}"), b"later").await?;
        assert!(ann.ack(seq).await?.reason.is_success());
    }
    node.kill_and_wait("api@0").await?;
    sink.answer(200);
    let got = sink.wait(|m| (1..=4).all(|seq| m.iter().any(|x| x["message_seq"] == seq))).await.map_err(|e| e.context(node.story()))?;
    let mut seqs: Vec<u64> = got.iter().filter_map(|m| m["message_seq"].as_u64()).collect();
    seqs.dedup();
    assert!(seqs.is_sorted(), "commit order: {seqs:?}");
    Ok(())
}

/// Returns the offline receivers by client number.
fn absent(events: &[Value]) -> BTreeMap<String, Vec<String>> {
    let uids =
        |event: &Value| event["to_uids"].as_array().into_iter().flatten().filter_map(|uid| uid.as_str().map(str::to_owned)).collect();
    events.iter().map(|event| (event["client_msg_no"].as_str().unwrap_or_default().to_owned(), uids(event))).collect()
}

/// Returns the presence events of each user, online (true) or offline (false), without repetitions.
fn presence(events: &[Value]) -> BTreeMap<String, Vec<bool>> {
    let mut users: BTreeMap<String, Vec<bool>> = BTreeMap::new();
    for event in events.iter().filter_map(Value::as_str) {
        let parts: Vec<&str> = event.split('-').collect();
        let heard = users.entry(parts[0].to_owned()).or_default();
        if heard.last() != Some(&(parts[2] == "1")) {
            heard.push(parts[2] == "1");
        }
    }
    users
}

const OFFLINE: &str = "msg.offline";
const ONLINE: &str = "user.onlinestatus";

/// Each user logs in, sends a message to somebody who is offline, and disconnects.
async fn visit(node: &Node, users: std::ops::Range<u32>) -> anyhow::Result<()> {
    for n in users {
        let mut client = Client::connect(node.tcp().await?, &Login::new(&format!("u{n}"))).await?;
        let seq = client.send("nobody", 1, &format!("n{n}"), b"hi").await?;
        anyhow::ensure!(client.ack(seq).await?.reason.is_success(), "u{n}");
    }
    Ok(())
}

async fn hears_all(sink: &Sink, users: u32) -> anyhow::Result<()> {
    let all = |what: &dyn Fn(u32) -> bool| (0..users).all(what);
    sink.wait_for(OFFLINE, |events| {
        let absent = absent(events);
        all(&|n| absent.get(&format!("n{n}")).is_some_and(|uids| uids == &["nobody"]))
    })
    .await?;
    sink.wait_for(ONLINE, |events| {
        let presence = presence(events);
        // Events from the last moment before a worker's death may be repeated as a sequence. The last event always shows the current state.
        all(&|n| presence.get(&format!("u{n}")).is_some_and(|heard| heard.first() == Some(&true) && heard.last() == Some(&false)))
    })
    .await?;
    Ok(())
}

#[tokio::test]
async fn the_backend_hears_of_users_whoever_dies() -> anyhow::Result<()> {
    let place = Place::new()?;
    let node = Node::start(&Options { extra: format!("webhook:\n  httpAddr: \"http://{place}/hook\"") }).await?;
    // The backend is down, so all events wait.
    visit(&node, 0..10).await?;
    node.kill_and_wait("api@0").await?;
    visit(&node, 10..20).await?;
    let sink = Sink::at(place).await?;
    hears_all(&sink, 20).await.map_err(|e| e.context(node.story()))?;
    // The backend refuses requests and then hangs, while workers die.
    sink.answer(500);
    visit(&node, 20..30).await?;
    node.kill_and_wait("worker.user@0").await?;
    sink.answer(200);
    sink.hold(true);
    visit(&node, 30..40).await?;
    node.kill_and_wait("worker.push@0").await?;
    visit(&node, 40..50).await?;
    sink.hold(false);
    hears_all(&sink, 50).await.map_err(|e| e.context(node.story()))
}

/// The app on a phone is suspended: its connection stays open, but nobody reads.
#[tokio::test]
async fn a_phone_that_sleeps_rings_once_for_each_message() -> anyhow::Result<()> {
    let sink = Sink::start().await?;
    let extra = format!("tokenAuthOn: true\nwebhook:\n  httpAddr: \"{}\"\n  offlineAfter: 2s", sink.url());
    let node = Node::start(&Options { extra }).await?;
    let api = node.api().await?;
    let mut users = Vec::new();
    for (uid, level) in [("ann", 0), ("phone", 1)] {
        api.must("/user/token", &json!({"uid": uid, "token": uid, "device_flag": 0, "device_level": level})).await?;
        users.push(Client::connect(node.tcp().await?, &Login { token: uid.into(), ..Login::new(uid) }).await?);
    }
    let [ann, phone] = users.as_mut_slice() else { anyhow::bail!("two users") };
    let told = |events: &[Value]| events.iter().filter_map(|event| event["client_msg_no"].as_str().map(str::to_owned)).collect::<Vec<_>>();
    for (number, told_by_then) in [("read", &[][..]), ("first", &["first"]), ("second", &["first", "second"])] {
        let seq = ann.send("phone", 1, number, b"hi").await?;
        anyhow::ensure!(ann.ack(seq).await?.reason.is_success(), "{number}");
        if number == "read" {
            assert_eq!(phone.message().await?.client_msg_no, number);
        }
        let events =
            sink.wait_for(OFFLINE, |events| told(events).len() >= told_by_then.len()).await.map_err(|e| e.context(node.story()))?;
        assert_eq!(told(&events), told_by_then);
    }
    // The phone still gets the messages when it reads again.
    assert_eq!([phone.message().await?.client_msg_no, phone.message().await?.client_msg_no], ["first", "second"]);
    Ok(())
}

/// When gateway and user worker die at once, no process is left to report the end of a connection. The next user worker does it.
#[tokio::test]
async fn who_left_with_a_crash_does_not_stay_online() -> anyhow::Result<()> {
    let sink = Sink::start().await?;
    let mut node = Node::start(&Options { extra: format!("webhook:\n  httpAddr: \"{}\"", sink.url()) }).await?;
    let hears = async |what: &[(&str, &[bool])]| {
        let right = |events: &[Value]| what.iter().all(|(uid, heard)| presence(events).get(*uid).is_some_and(|all| all == heard));
        sink.wait_for(ONLINE, right).await
    };
    let clients =
        [Client::connect(node.tcp().await?, &Login::new("ann")).await?, Client::connect(node.tcp().await?, &Login::new("ben")).await?];
    hears(&[("ann", &[true]), ("ben", &[true])]).await?;
    let before = node.instance("gateway@0").await?.generation;
    for name in ["gateway@0", "worker.user@0"] {
        node.signal(name, Signal::SIGKILL).await?;
    }
    drop(clients);
    node.wait_status("back", |s| s.instances.iter().any(|i| i.name == "gateway@0" && i.generation > before)).await?;
    node.wait_overall("ready").await?;
    let back = Client::connect(node.tcp().await?, &Login::new("ann")).await?;
    hears(&[("ann", &[true, false, true]), ("ben", &[true, false])]).await.map_err(|e| e.context(node.story()))?;
    node.kill_all().await?;
    drop(back);
    node.restart().await?;
    hears(&[("ann", &[true, false, true, false]), ("ben", &[true, false])]).await.map_err(|e| e.context(node.story()))?;
    Ok(())
}

#[tokio::test]
async fn workers_keep_notices_while_the_api_is_away() -> anyhow::Result<()> {
    let sink = Sink::start().await?;
    let node = Node::start(&Options { extra: format!("webhook:\n  httpAddr: \"{}\"", sink.url()) }).await?;
    visit(&node, 0..5).await?;
    node.must_wkctl(&["stop", "--force-alone", "api"]).await?;
    visit(&node, 5..15).await?;
    tokio::time::sleep(std::time::Duration::from_millis(1_500)).await;
    visit(&node, 15..20).await?;
    node.must_wkctl(&["start", "api"]).await?;
    hears_all(&sink, 20).await.map_err(|e| e.context(node.story()))
}

/// Backends check signatures with a Standard Webhooks library, also while the secret is being changed.
#[tokio::test]
async fn sdk_of_standard_webhooks_accepts_the_signatures() -> anyhow::Result<()> {
    let (old, new) = ("whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw", "whsec_Ls5CqbWhZjqFxvEGr4mMTmnHGrTJQXDh");
    let (plain, signed) = (Sink::start().await?, Sink::start().await?);
    let endpoint = format!("name: shop\n      url: \"{}\"\n      secret: [{old}, {new}]\n      batch: true", signed.url());
    let extra = format!("webhook:\n  httpAddr: \"{}\"\n  endpoints:\n    - {endpoint}", plain.url());
    let node = Node::start(&Options { extra }).await?;
    visit(&node, 0..5).await?;
    for sink in [&plain, &signed] {
        hears_all(sink, 5).await.map_err(|e| e.context(node.story()))?;
        sink.wait(|messages| messages.len() >= 5).await?;
    }
    let is_signed = |sink: &Sink| sink.requests().iter().filter(|request| request.headers.contains_key("webhook-signature")).count();
    anyhow::ensure!(is_signed(&plain) == 0, "requests to httpAddr stay unsigned");
    for request in signed.requests() {
        for secret in [old, new] {
            anyhow::ensure!(sdk::verify(secret, &request).await? == "accepted", "{request:?}");
        }
        let other = Taken { body: format!("{} ", request.body), ..request };
        anyhow::ensure!(sdk::verify(old, &other).await?.starts_with("refused"), "{other:?}");
    }
    Ok(())
}

#[tokio::test]
async fn system_accounts_are_those_of_the_datasource() -> anyhow::Result<()> {
    let addr = sink::datasource(&["notice", "robot"]).await?;
    let node = Node::start(&Options { extra: format!("datasource:\n  addr: \"{addr}\"") }).await?;
    let (api, deadline) = (node.api().await?, tokio::time::Instant::now() + wk_testkit::PATIENCE);
    let mut again = tokio::time::interval(std::time::Duration::from_millis(50));
    loop {
        again.tick().await;
        let (_, accounts) = api.get("/user/systemuids").await?;
        if accounts == r#"["notice","robot"]"# {
            break;
        }
        anyhow::ensure!(tokio::time::Instant::now() < deadline, "system accounts are {accounts}\n{}", node.story());
    }
    // System accounts can write to any user, as soon as the workers have the new list.
    api.must("/channel/blacklist_add", &serde_json::json!({"channel_id": "ann", "channel_type": 1, "uids": ["robot"]})).await?;
    let mut robot = Client::connect(node.tcp().await?, &Login::new("robot")).await?;
    for number in 0.. {
        again.tick().await;
        let seq = robot.send("ann", 1, &format!("n{number}"), b"hi").await?;
        if robot.ack(seq).await?.reason.is_success() {
            break;
        }
        anyhow::ensure!(tokio::time::Instant::now() < deadline, "a system account is refused\n{}", node.story());
    }
    Ok(())
}
