//! Users log in, are kicked and use a second device while the processes that track them die. Afterwards their presence
//! must be correct.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use nix::sys::signal::Signal;
use serde_json::json;
use tokio::sync::watch;
use tokio::task::JoinSet;
use wk_testkit::client::{Client, Event, Login};
use wk_testkit::http::Api;
use wk_testkit::load::plan::Rng;
use wk_testkit::node::{Node, NodeOptions};
use wk_testkit::tokens::STORED_TOKENS_ONLY;

use crate::report::print_report;

/// Number of users that log in again and again. Half of them stay connected with a web client.
const USERS: usize = 16;
/// Longest time from the new login to the end of the old connection: 2 s for the kick, and the restart of a process
/// that has died.
const KICK_TIMEOUT: Duration = Duration::from_secs(12);
const APP: u8 = 0;
const WEB: u8 = 1;
/// Device level of a token: a master's login ends the other logins of its device class.
const MASTER: u8 = 1;
/// DISCONNECT reason of a kicked connection.
const KICK_REASON: u8 = 12;

/// Result of one user, with the connections that are open at the end.
struct UserOutcome {
    uid: String,
    app: Client,
    web: Option<Client>,
    kicks: usize,
}

/// Runs `rounds` faults during the churn, and checks presence, kicks and delivery afterwards.
pub(crate) async fn run(seed: u64, rounds: usize) -> anyhow::Result<()> {
    let node = Node::start(&NodeOptions { extra_yaml: STORED_TOKENS_ONLY.into() }).await?;
    run_churn(&node, seed, rounds).await.map_err(|e| e.context(node.log_tail()))
}

async fn run_churn(node: &Node, seed: u64, rounds: usize) -> anyhow::Result<()> {
    let api = node.api().await?;
    let tcp = node.tcp_addr().await?;
    for n in 0..USERS {
        for (device_flag, level) in [(APP, MASTER), (WEB, 0)] {
            let body =
                json!({"uid": format!("c{n}"), "token": "secret", "device_flag": device_flag, "device_level": level});
            api.post_ok("/user/token", &body).await?;
        }
    }
    let stop = Arc::new(watch::Sender::new(false));
    let mut users = JoinSet::new();
    for n in 0..USERS {
        users.spawn(login_loop(tcp, n, stop.subscribe()));
    }
    let mut rng = Rng::new(seed);
    for round in 0..rounds {
        // The fault should occur at a random moment.
        tokio::time::sleep(Duration::from_millis(300 + rng.below(1500) as u64)).await;
        let victim = ["worker.user@0", "worker.push@0", "worker.channel@0"][round % 3];
        let generation = node.instance(victim).await?.generation;
        node.signal(victim, Signal::SIGKILL).await?;
        let is_replaced = |s: &wk_proto::supervisor::v1::Snapshot| {
            s.instances
                .iter()
                .any(|i| i.name == victim && i.generation > generation && i.state() == wk_proto::node::v1::State::Ready)
        };
        node.wait_status("back", is_replaced).await?;
        // Resets the count of crashes, so that restarts have no backoff in later rounds.
        node.wkctl_ok(&["start"]).await?;
    }
    stop.send_replace(true);
    let mut outcomes = Vec::new();
    while let Some(user) = users.join_next().await {
        outcomes.push(user??);
    }
    let kicks: usize = outcomes.iter().map(|e| e.kicks).sum();
    print_report(&format!("storm churn seed {seed} rounds {rounds}: {kicks} kicks of {USERS} users"));
    check_presence(&api, &outcomes).await?;
    check_deliveries(&api, outcomes).await
}

fn login(n: usize, device_flag: u8, device: &str) -> Login {
    let uid = format!("c{n}");
    Login { token: "secret".into(), device_flag, device_id: format!("{uid}-{device}"), ..Login::new(&uid) }
}

/// Logs in with one app after another. Each login must end the previous one, and the web login must stay.
async fn login_loop(tcp: SocketAddr, n: usize, stop: watch::Receiver<bool>) -> anyhow::Result<UserOutcome> {
    let uid = format!("c{n}");
    let mut app =
        Client::connect(tcp, &login(n, APP, "app0")).await.with_context(|| format!("first login of {uid}"))?;
    let mut web = None;
    let mut kicks = 0;
    let mut kick_checks = JoinSet::new();
    while !*stop.borrow() {
        if let Some(mut web) = web.take() {
            let event: Option<Event> = Client::next_event_within(&mut web, Duration::from_millis(1)).await?;
            ensure!(event.is_none(), "{uid}: the web login, which nobody ended, got {event:?}");
        }
        web = Some(Client::connect(tcp, &login(n, WEB, "web")).await.with_context(|| format!("web login of {uid}"))?);
        kicks += 1;
        let next = Client::connect(tcp, &login(n, APP, &format!("app{kicks}")))
            .await
            .with_context(|| format!("login {kicks} of {uid}"))?;
        let old = std::mem::replace(&mut app, next);
        kick_checks.spawn(expect_kick(uid.clone(), kicks, old));
        // Limits the open connections of a user.
        if kick_checks.len() > 2 {
            kick_checks.join_next().await.context("there are some")???;
        }
    }
    while let Some(result) = kick_checks.join_next().await {
        result??;
    }
    let web = web.filter(|_| n.is_multiple_of(2));
    Ok(UserOutcome { uid, app, web, kicks })
}

/// Checks that the old connection gets a DISCONNECT and is closed.
async fn expect_kick(uid: String, login_count: usize, mut old: Client) -> anyhow::Result<()> {
    let mut got_disconnect = false;
    let deadline = tokio::time::Instant::now() + KICK_TIMEOUT;
    loop {
        let remaining = deadline.saturating_duration_since(tokio::time::Instant::now());
        match old.next_event_within(remaining).await? {
            Some(Event::Disconnect(KICK_REASON, _)) => got_disconnect = true,
            Some(Event::Closed) => {
                ensure!(got_disconnect, "{uid}: connection before login {login_count} was closed without a DISCONNECT");
                return Ok(());
            }
            None => anyhow::bail!(
                "{uid}: {KICK_TIMEOUT:?} after login {login_count} the old connection is still open (DISCONNECT: \
                 {got_disconnect})"
            ),
            Some(other) => anyhow::bail!("{uid}: {other:?} on a connection that is being kicked"),
        }
    }
}

/// Checks that the API reports exactly the open connections. It may learn of closed ones with a delay.
async fn check_presence(api: &Api, outcomes: &[UserOutcome]) -> anyhow::Result<()> {
    let mut expected: BTreeMap<(String, u64), u64> = BTreeMap::new();
    for user in outcomes {
        expected.insert((user.uid.clone(), u64::from(APP)), 1);
        if user.web.is_some() {
            expected.insert((user.uid.clone(), u64::from(WEB)), 1);
        }
    }
    let uids: Vec<&str> = outcomes.iter().map(|e| e.uid.as_str()).collect();
    let deadline = tokio::time::Instant::now() + wk_testkit::TEST_TIMEOUT;
    let mut poll = tokio::time::interval(Duration::from_millis(200));
    loop {
        poll.tick().await;
        let response = api.post_ok("/user/onlinestatus", &json!(uids)).await?;
        let mut actual: BTreeMap<(String, u64), u64> = BTreeMap::new();
        for row in response.as_array().context("onlinestatus answers an array")? {
            *actual
                .entry((row["uid"].as_str().unwrap_or_default().to_owned(), row["device_flag"].as_u64().unwrap_or(99)))
                .or_default() += 1;
        }
        if actual == expected {
            return Ok(());
        }
        if tokio::time::Instant::now() >= deadline {
            let unexpected: Vec<_> = actual.iter().filter(|(k, v)| expected.get(k) != Some(v)).collect();
            let missing: Vec<_> = expected.keys().filter(|k| !actual.contains_key(k)).collect();
            anyhow::bail!("presence is wrong: too many {unexpected:?}, missing {missing:?}");
        }
    }
}

/// Checks that a message to each user reaches each connection once.
async fn check_deliveries(api: &Api, outcomes: Vec<UserOutcome>) -> anyhow::Result<()> {
    for mut user in outcomes {
        let body = json!({"from_uid": "backend", "channel_id": user.uid, "channel_type": 1, "payload": "aGVsbG8=",
            "header": {"red_dot": 1}});
        api.post_ok("/message/send", &body).await?;
        for (device, client) in [("app", Some(&mut user.app)), ("web", user.web.as_mut())] {
            let Some(client) = client else { continue };
            let received = client.next_message().await.with_context(|| format!("{} {device}", user.uid))?;
            ensure!(received.payload == b"hello", "{} {device} got {received:?}", user.uid);
        }
    }
    Ok(())
}
