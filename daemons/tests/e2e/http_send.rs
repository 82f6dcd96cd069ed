//! Tests messages that backends send over HTTP. Each message that was answered with 200 is in the history at once, and
//! stays there, whichever process hangs or dies.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::ensure;
use base64::Engine as _;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::task::JoinSet;
use wk_testkit::TEST_TIMEOUT;
use wk_testkit::http::Api;
use wk_testkit::load::plan::pair_uids;
use wk_testkit::systemd::SystemdNode;
use wk_types::InstanceName;

const PAIRS: usize = 4;

/// Applications that send one message after the other, and check that each accepted one is in the history.
struct HttpLoad {
    stop: Arc<AtomicBool>,
    accepted: Arc<watch::Sender<u64>>,
    senders: JoinSet<anyhow::Result<Vec<String>>>,
}

impl HttpLoad {
    fn start(node: &SystemdNode) -> anyhow::Result<Self> {
        let stop = Arc::new(AtomicBool::new(false));
        let accepted = Arc::new(watch::Sender::new(0));
        let mut senders = JoinSet::new();
        for pair in 0..PAIRS {
            senders.spawn(run_sender(node.api()?, pair, Arc::clone(&stop), Arc::clone(&accepted)));
        }
        Ok(Self { stop, accepted, senders })
    }

    /// Waits until `count` more messages were accepted.
    async fn wait_accepted(&self, count: u64) -> anyhow::Result<()> {
        let mut accepted = self.accepted.subscribe();
        let target = *accepted.borrow() + count;
        let wait = accepted.wait_for(|&n| n >= target);
        tokio::time::timeout(TEST_TIMEOUT, wait)
            .await
            .map_err(|_| anyhow::anyhow!("not {count} more were accepted"))??;
        Ok(())
    }

    /// Stops the senders, and checks again that all accepted messages are in the history.
    async fn finish(mut self, api: &Api) -> anyhow::Result<()> {
        self.stop.store(true, Ordering::Relaxed);
        while let Some(texts) = self.senders.join_next().await {
            let texts = texts??;
            let Some(pair) = texts.first().and_then(|t| t.split('/').next()?.parse().ok()) else { continue };
            let (from, to) = pair_uids(pair);
            let payloads: Vec<Value> = api.history(&to, &from, 1).await?.iter().map(|m| m["payload"].clone()).collect();
            for text in texts {
                ensure!(payloads.contains(&base64_value(&text)), "{text} was accepted and is lost");
            }
        }
        Ok(())
    }
}

fn base64_value(text: &str) -> Value {
    base64::engine::general_purpose::STANDARD.encode(text).into()
}

/// Sends until it is stopped. Each text contains its number. Returns the accepted messages. The others may be stored or
/// not.
async fn run_sender(
    api: Api,
    pair: usize,
    stop: Arc<AtomicBool>,
    accepted: Arc<watch::Sender<u64>>,
) -> anyhow::Result<Vec<String>> {
    let (from, to) = pair_uids(pair);
    let mut texts = Vec::new();
    for n in 0_u64.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let text = format!("{pair}/{n}");
        let message = json!({"from_uid": from, "channel_id": to, "channel_type": 1, "payload": base64_value(&text)});
        if api.post("/message/send", &message).await?.0 != 200 {
            continue;
        }
        let page = latest_messages(&api, &to, &from).await?;
        ensure!(
            page.iter().any(|m| m["payload"] == base64_value(&text)),
            "{text} was accepted and is not there: {page:?}"
        );
        texts.push(text);
        accepted.send_modify(|n| *n += 1);
    }
    Ok(texts)
}

/// Returns the last messages of two users. Retries, because a cluster daemon that is being replaced answers no request.
async fn latest_messages(api: &Api, login_uid: &str, peer: &str) -> anyhow::Result<Vec<Value>> {
    let body = json!({"login_uid": login_uid, "channel_id": peer, "channel_type": 1, "limit": 5});
    let request = async {
        loop {
            let (status, response) = api.post("/channel/messagesync", &body).await?;
            if status == 200 {
                return Ok(response["messages"].as_array().cloned().unwrap_or_default());
            }
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, request).await?
}

/// The channel worker hangs while a user worker joins, and is killed by the process that hosts the node table. It is
/// then killed again, and so is the cluster daemon.
#[tokio::test]
async fn accepted_messages_survive_faults_during_bucket_move() -> anyhow::Result<()> {
    let [channel, user, cluster] = ["worker.channel@0", "worker.user@1", "cluster@0"]
        .map(|n| n.parse::<InstanceName>().expect("a name of an instance"));
    let mut node = SystemdNode::start("").await?;
    let load = HttpLoad::start(&node)?;
    let run = async {
        load.wait_accepted(50).await?;
        node.spawn(user)?;
        node.freeze(channel)?;
        node.wait_exit(channel).await?;
        node.spawn(channel)?;
        node.wait_ready(channel).await?;
        node.wait_ready(user).await?;
        for name in [channel, user, cluster] {
            load.wait_accepted(50).await?;
            node.kill_and_restart(name).await?;
        }
        load.wait_accepted(50).await?;
        load.finish(&node.api()?).await
    };
    let outcome = run.await;
    outcome.map_err(|e: anyhow::Error| e.context(node.log_tail()))
}
