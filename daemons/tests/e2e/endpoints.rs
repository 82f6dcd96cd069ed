//! Tests webhooks with several backends. One of them refuses requests, drops connections, sends invalid answers, and answers late. It misses no
//! message and does not delay the others. Operators see its state and can act on it.

use std::time::Duration;

use serde_json::Value;
use wk_testkit::PATIENCE;
use wk_testkit::client::{Client, Login};
use wk_testkit::node::{Node, Options};
use wk_testkit::sink::{Lie, Sink};

struct Field {
    node: Node,
    good: Sink,
    /// Backend of the endpoint `crm`, which fails.
    bad: Sink,
    ann: Client,
    sent: u64,
}

impl Field {
    async fn start() -> anyhow::Result<Self> {
        let (good, bad) = (Sink::start().await?, Sink::start().await?);
        let extra = format!(
            "webhook:\n  httpAddr: \"{}\"\n  msgNotifyEventPushInterval: 50ms\n  endpoints:\n    - name: crm\n      url: \"{}\"\n      events: [msg.notify]",
            good.url(),
            bad.url()
        );
        let node = Node::start(&Options { extra }).await?;
        let ann = Client::connect(node.tcp().await?, &Login::new("ann")).await?;
        Ok(Self { node, good, bad, ann, sent: 0 })
    }

    /// Sends a message to ben, and waits until the good backend has received it.
    async fn send(&mut self, client_msg_no: &str) -> anyhow::Result<()> {
        let seq = self.ann.send("ben", 1, client_msg_no, b"hi").await?;
        anyhow::ensure!(self.ann.ack(seq).await?.reason.is_success());
        self.sent += 1;
        let sent = self.sent;
        self.good.wait(|messages| seqs(messages).contains(&sent)).await.map(drop)
    }

    async fn heard(&self, upto: u64) -> anyhow::Result<Vec<u64>> {
        Ok(seqs(&self.bad.wait(|messages| seqs(messages).contains(&upto)).await?))
    }

    /// Polls `wkctl webhooks` until the state of `crm` satisfies `fits`.
    async fn listed(&self, fits: impl Fn(&Value) -> bool) -> anyhow::Result<Value> {
        let wait = async {
            loop {
                let text = self.node.must_wkctl(&["webhooks", "-o", "json"]).await?;
                let endpoints: Vec<Value> = serde_json::from_str(&text)?;
                let crm = endpoints.into_iter().find(|endpoint| endpoint["name"] == "crm").unwrap_or_default();
                if fits(&crm) {
                    return Ok(crm);
                }
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        };
        tokio::time::timeout(PATIENCE, wait).await?
    }
}

fn seqs(messages: &[Value]) -> Vec<u64> {
    messages.iter().filter_map(|message| message["message_seq"].as_u64()).collect()
}

#[tokio::test]
async fn a_backend_that_lies_misses_nothing_and_holds_up_no_other() -> anyhow::Result<()> {
    let mut field = Field::start().await?;
    let run = async {
        for lie in [Lie::None, Lie::BreaksOff, Lie::Garbage, Lie::Late(Duration::from_millis(300))] {
            field.bad.lie(lie);
            for n in 0..3 {
                field.send(&format!("{lie:?}{n}")).await?;
            }
        }
        field.bad.lie(Lie::None);
        field.bad.answer(503);
        field.send("away").await?;
        let is_away = |crm: &Value| crm["error"].as_str().is_some_and(|error| error.contains("503"));
        field.listed(|crm| crm["state"] == "down" && crm["waiting"] != 0 && is_away(crm)).await?;
        let refused = field.node.wkctl(&["webhook", "test", "crm"]).await?;
        anyhow::ensure!(refused.status.code() == Some(5), "{refused:?}");
        field.node.kill_and_wait("api@0").await?;
        field.bad.answer(200);
        let heard = field.heard(field.sent).await?;
        let mut once = heard.clone();
        once.dedup();
        anyhow::ensure!((1..=field.sent).all(|seq| once.contains(&seq)), "{heard:?}");
        field.listed(|crm| crm["state"] == "ok" && crm["waiting"] == 0 && crm["dead"] == 0).await?;
        field.node.must_wkctl(&["webhook", "test", "crm"]).await.map(drop)
    };
    run.await.map_err(|err: anyhow::Error| err.context(field.node.story()))
}

#[tokio::test]
async fn a_refused_message_is_a_dead_letter_until_it_is_taken() -> anyhow::Result<()> {
    let mut field = Field::start().await?;
    let run = async {
        field.bad.refuse(Some("poison"));
        for number in ["a", "poison", "b", "c", "d", "e", "f"] {
            field.send(number).await?;
        }
        anyhow::ensure!(field.heard(7).await? == [1, 3, 4, 5, 6, 7]);
        // The message is a dead letter and the others were accepted, so the state is ok.
        field.listed(|crm| crm["dead"] == 1 && crm["state"] == "ok" && crm["waiting"] == 0 && crm["error"] == "").await?;
        let letter: Value = serde_json::from_str(field.node.must_wkctl(&["webhook", "dead", "crm", "-o", "json"]).await?.trim())?;
        anyhow::ensure!(letter["message"]["message_seq"] == 2 && letter["reason"].as_str().is_some_and(|r| r.contains("400")), "{letter}");
        let again = field.node.wkctl(&["webhook", "retry-dead", "crm"]).await?;
        anyhow::ensure!(again.status.code() == Some(5), "{again:?}");
        field.bad.refuse(None);
        field.node.must_wkctl(&["webhook", "retry-dead", "crm"]).await?;
        anyhow::ensure!(field.heard(2).await? == [1, 3, 4, 5, 6, 7, 2]);
        field.listed(|crm| crm["dead"] == 0).await.map(drop)
    };
    run.await.map_err(|err: anyhow::Error| err.context(field.node.story()))
}

#[tokio::test]
async fn an_operator_skips_what_waits_and_sends_it_later() -> anyhow::Result<()> {
    let mut field = Field::start().await?;
    let run = async {
        field.bad.answer(503);
        for n in 0..3 {
            field.send(&format!("n{n}")).await?;
        }
        let skipped = field.node.must_wkctl(&["webhook", "skip", "crm"]).await?;
        anyhow::ensure!(skipped.starts_with("3 messages were passed over"), "{skipped}");
        field.bad.answer(200);
        field.send("live").await?;
        anyhow::ensure!(field.heard(4).await? == [4]);
        field.node.must_wkctl(&["webhook", "replay", "crm", "--from", "1h"]).await?;
        field.bad.wait(|messages| seqs(messages) == [4, 1, 2, 3, 4]).await?;
        let marked = field.bad.requests().iter().filter(|request| request.headers.contains_key("webhook-replay")).count();
        anyhow::ensure!(marked > 0 && marked < field.bad.requests().len(), "{marked}");
        let unknown = field.node.wkctl(&["webhook", "skip", "cmr"]).await?;
        anyhow::ensure!(
            unknown.status.code() == Some(4) && String::from_utf8_lossy(&unknown.stderr).contains("default, crm"),
            "{unknown:?}"
        );
        Ok(())
    };
    run.await.map_err(|err: anyhow::Error| err.context(field.node.story()))
}
