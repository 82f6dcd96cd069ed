//! Tests webhooks with several backends. One of them refuses requests, drops connections, sends invalid answers, and
//! answers late. It misses no message and does not delay the others. Operators see its state and can act on it.

use std::time::Duration;

use serde_json::Value;
use wk_testkit::client::{Client, Login};
use wk_testkit::node::{Node, NodeOptions};
use wk_testkit::poll::{Attempt, Poller};
use wk_testkit::webhook_sink::{ResponseFault, WebhookSink};

struct Fixture {
    node: Node,
    healthy: WebhookSink,
    /// Backend of the endpoint `crm`, which fails.
    faulty: WebhookSink,
    ann: Client,
    sent_count: u64,
}

impl Fixture {
    async fn start() -> anyhow::Result<Self> {
        let healthy = WebhookSink::start().await?;
        let faulty = WebhookSink::start().await?;
        let extra_yaml = format!(
            "webhook:\n  httpAddr: \"{}\"\n  msgNotifyEventPushInterval: 50ms\n  endpoints:\n    - name: crm\n      \
             url: \"{}\"\n      events: [msg.notify]",
            healthy.url(),
            faulty.url()
        );
        let node = Node::start(&NodeOptions { extra_yaml }).await?;
        let ann = Client::connect(node.tcp_addr().await?, &Login::new("ann")).await?;
        Ok(Self { node, healthy, faulty, ann, sent_count: 0 })
    }

    /// Sends a message to ben, and waits until the healthy backend has received it.
    async fn send(&mut self, client_msg_no: &str) -> anyhow::Result<()> {
        let seq = self.ann.send("ben", 1, client_msg_no, b"hi").await?;
        anyhow::ensure!(self.ann.wait_ack(seq).await?.reason.is_success());
        self.sent_count += 1;
        let expected_seq = self.sent_count;
        self.healthy.wait_messages(|messages| seqs(messages).contains(&expected_seq)).await.map(drop)
    }

    async fn wait_faulty_received(&self, last_seq: u64) -> anyhow::Result<Vec<u64>> {
        Ok(seqs(&self.faulty.wait_messages(|messages| seqs(messages).contains(&last_seq)).await?))
    }

    /// Polls `wkctl webhooks` until the state of `crm` satisfies `predicate`.
    async fn wait_crm_state(&self, predicate: impl Fn(&Value) -> bool) -> anyhow::Result<Value> {
        let read = async || {
            let text = self.node.wkctl_ok(&["webhooks", "-o", "json"]).await?;
            let endpoints: Vec<Value> = serde_json::from_str(&text)?;
            let crm = endpoints.into_iter().find(|endpoint| endpoint["name"] == "crm").unwrap_or_default();
            Ok(Attempt::from_option(Some(crm).filter(&predicate), || text))
        };
        Poller::DEFAULT.every(Duration::from_millis(100)).poll(read).await
    }
}

fn seqs(messages: &[Value]) -> Vec<u64> {
    messages.iter().filter_map(|message| message["message_seq"].as_u64()).collect()
}

#[tokio::test]
async fn faulty_endpoint_loses_nothing_and_blocks_no_other() -> anyhow::Result<()> {
    let mut fixture = Fixture::start().await?;
    let run = async {
        for fault in [
            ResponseFault::None,
            ResponseFault::Truncated,
            ResponseFault::Garbage,
            ResponseFault::Delayed(Duration::from_millis(300)),
        ] {
            fixture.faulty.set_fault(fault);
            for n in 0..3 {
                fixture.send(&format!("{fault:?}{n}")).await?;
            }
        }
        fixture.faulty.set_fault(ResponseFault::None);
        fixture.faulty.set_status(503);
        fixture.send("away").await?;
        let has_503_error = |crm: &Value| crm["error"].as_str().is_some_and(|error| error.contains("503"));
        fixture.wait_crm_state(|crm| crm["state"] == "down" && crm["waiting"] != 0 && has_503_error(crm)).await?;
        let refused = fixture.node.wkctl(&["webhook", "test", "crm"]).await?;
        anyhow::ensure!(refused.status.code() == Some(5), "{refused:?}");
        fixture.node.kill_and_wait_ready("api@0").await?;
        fixture.faulty.set_status(200);
        let received = fixture.wait_faulty_received(fixture.sent_count).await?;
        let mut deduped = received.clone();
        deduped.dedup();
        anyhow::ensure!((1..=fixture.sent_count).all(|seq| deduped.contains(&seq)), "{received:?}");
        fixture.wait_crm_state(|crm| crm["state"] == "ok" && crm["waiting"] == 0 && crm["dead"] == 0).await?;
        fixture.node.wkctl_ok(&["webhook", "test", "crm"]).await.map(drop)
    };
    run.await.map_err(|err: anyhow::Error| err.context(fixture.node.log_tail()))
}

#[tokio::test]
async fn refused_message_is_dead_letter_until_retried() -> anyhow::Result<()> {
    let mut fixture = Fixture::start().await?;
    let run = async {
        fixture.faulty.refuse_containing(Some("poison"));
        for client_msg_no in ["a", "poison", "b", "c", "d", "e", "f"] {
            fixture.send(client_msg_no).await?;
        }
        anyhow::ensure!(fixture.wait_faulty_received(7).await? == [1, 3, 4, 5, 6, 7]);
        // The message is a dead letter and the others were accepted, so the state is ok.
        fixture
            .wait_crm_state(|crm| crm["dead"] == 1 && crm["state"] == "ok" && crm["waiting"] == 0 && crm["error"] == "")
            .await?;
        let dead_letter: Value =
            serde_json::from_str(fixture.node.wkctl_ok(&["webhook", "dead", "crm", "-o", "json"]).await?.trim())?;
        anyhow::ensure!(
            dead_letter["message"]["message_seq"] == 2
                && dead_letter["reason"].as_str().is_some_and(|r| r.contains("400")),
            "{dead_letter}"
        );
        let retry = fixture.node.wkctl(&["webhook", "retry-dead", "crm"]).await?;
        anyhow::ensure!(retry.status.code() == Some(5), "{retry:?}");
        fixture.faulty.refuse_containing(None);
        fixture.node.wkctl_ok(&["webhook", "retry-dead", "crm"]).await?;
        anyhow::ensure!(fixture.wait_faulty_received(2).await? == [1, 3, 4, 5, 6, 7, 2]);
        fixture.wait_crm_state(|crm| crm["dead"] == 0).await.map(drop)
    };
    run.await.map_err(|err: anyhow::Error| err.context(fixture.node.log_tail()))
}

#[tokio::test]
async fn operator_skips_backlog_and_replays_it() -> anyhow::Result<()> {
    let mut fixture = Fixture::start().await?;
    let run = async {
        fixture.faulty.set_status(503);
        for n in 0..3 {
            fixture.send(&format!("n{n}")).await?;
        }
        let skipped = fixture.node.wkctl_ok(&["webhook", "skip", "crm"]).await?;
        anyhow::ensure!(skipped.starts_with("3 messages were skipped"), "{skipped}");
        fixture.faulty.set_status(200);
        fixture.send("live").await?;
        anyhow::ensure!(fixture.wait_faulty_received(4).await? == [4]);
        fixture.node.wkctl_ok(&["webhook", "replay", "crm", "--from", "1h"]).await?;
        fixture.faulty.wait_messages(|messages| seqs(messages) == [4, 1, 2, 3, 4]).await?;
        let replayed_count =
            fixture.faulty.requests().iter().filter(|request| request.headers.contains_key("webhook-replay")).count();
        anyhow::ensure!(replayed_count > 0 && replayed_count < fixture.faulty.requests().len(), "{replayed_count}");
        let unknown = fixture.node.wkctl(&["webhook", "skip", "cmr"]).await?;
        anyhow::ensure!(
            unknown.status.code() == Some(4) && String::from_utf8_lossy(&unknown.stderr).contains("default, crm"),
            "{unknown:?}"
        );
        Ok(())
    };
    run.await.map_err(|err: anyhow::Error| err.context(fixture.node.log_tail()))
}

#[tokio::test]
async fn status_names_the_concurrency_that_limits_an_endpoint() -> anyhow::Result<()> {
    let healthy = WebhookSink::start().await?;
    let faulty = WebhookSink::start().await?;
    faulty.set_fault(ResponseFault::Delayed(Duration::from_secs(1)));
    let extra_yaml = format!(
        "webhook: {{httpAddr: '{}', batch: true, focusEvents: [msg.offline], endpoints: [{{name: crm, url: '{}', \
         events: [msg.offline], concurrency: 2}}]}}",
        healthy.url(),
        faulty.url()
    );
    let node = Node::start(&NodeOptions { extra_yaml }).await?;
    let ann = Client::connect(node.tcp_addr().await?, &Login::new("ann")).await?;
    let mut fixture = Fixture { node, healthy, faulty, ann, sent_count: 0 };
    for number in 0..200 {
        fixture.ann.send(&format!("user{number}"), 1, &format!("n{number}"), b"hi").await?;
    }
    let names_limit = |text: &str| text.contains("All 2 allowed requests are in flight");
    fixture.wait_crm_state(|crm| crm["state"] == "slow" && names_limit(&crm["lag_cause"].to_string())).await?;
    wk_testkit::wait_until("the cause in the status", async || {
        let status = fixture.node.wkctl(&["status", "-o", "json"]).await?;
        Ok(names_limit(&String::from_utf8_lossy(&status.stdout)).then_some(()))
    })
    .await?;
    fixture.faulty.set_fault(ResponseFault::None);
    for backend in [&fixture.healthy, &fixture.faulty] {
        backend.wait_events("msg.offline", |events| events.len() >= 200).await?;
    }
    assert!(fixture.healthy.requests().iter().all(|request| request.body.starts_with('[')));
    fixture.wait_crm_state(|crm| crm["state"] == "ok" && crm["lag_cause"].is_null()).await.map(drop)
}
