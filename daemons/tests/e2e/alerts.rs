//! Tests alerts: the beginning and the end of a problem are each reported once, even if the api or the receiver dies
//! meanwhile.

use serde_json::Value;
use wk_testkit::client::{Client, Login};
use wk_testkit::node::{Node, NodeOptions};
use wk_testkit::wait_until;
use wk_testkit::webhook_sink::WebhookSink;

pub(crate) const ALERT_EVENT: &str = "node.alert";

/// Number of times that the problem `key` was reported. `transition` is `began` or `ended`.
fn alert_count(events: &[Value], transition: &str, key: &str) -> usize {
    events
        .iter()
        .flat_map(|event| event[transition].as_array())
        .flatten()
        .filter(|problem| problem["key"] == key)
        .count()
}

pub(crate) fn receiver_config(sink: &WebhookSink) -> String {
    format!("alerts:\n  after: 1s\n  receivers:\n    - name: ops\n      url: \"{}\"\n", sink.url())
}

#[tokio::test]
async fn stopped_process_alert_begins_and_ends_once() -> anyhow::Result<()> {
    let sink = WebhookSink::start().await?;
    let node = Node::start(&NodeOptions { extra_yaml: receiver_config(&sink) }).await?;
    let push_key = "process worker.push@0";
    let plugin_host_key = "process plugin-host@0";
    let run = async {
        node.wkctl_ok(&["alert", "test", "ops"]).await?;
        anyhow::ensure!(
            sink.events(ALERT_EVENT).first().is_some_and(|event| event["test"] == true),
            "{:?}",
            sink.events(ALERT_EVENT)
        );
        sink.set_status(503);
        anyhow::ensure!(node.wkctl(&["alert", "test", "ops"]).await?.status.code() == Some(5));
        node.wkctl_ok(&["stop", "worker.push", "--force-alone"]).await?;
        wait_until("the receiver refuses it", async || {
            let receivers: Value = serde_json::from_str(&node.wkctl_ok(&["alerts", "-o", "json"]).await?)?;
            Ok(receivers[0]["error"].as_str().is_some_and(|error| error.contains("503")).then_some(()))
        })
        .await?;
        sink.set_status(200);
        let events = sink.wait_events(ALERT_EVENT, |events| alert_count(events, "began", push_key) > 0).await?;
        let text = events.last().and_then(|event| event["text"].as_str()).unwrap_or_default();
        anyhow::ensure!(
            text.contains("Delivery is slow: worker.push@0") && text.contains("/web/processes/worker.push%400"),
            "{text}"
        );
        // Wait until the report is on disk, because otherwise it is repeated after a kill.
        let state_file = node.dir().join("data/api/alerts");
        wait_until("the report is recorded on disk", async || {
            let state: Value =
                std::fs::read(&state_file).ok().and_then(|text| serde_json::from_slice(&text).ok()).unwrap_or_default();
            let problems = state["troubles"].as_array().cloned().unwrap_or_default();
            Ok(problems.iter().any(|problem| problem["told"][0] == "ops").then_some(()))
        })
        .await?;
        node.kill_and_wait_ready("api@0").await?;
        node.wkctl_ok(&["stop", "plugin-host", "--force-alone"]).await?;
        sink.wait_events(ALERT_EVENT, |events| alert_count(events, "began", plugin_host_key) > 0).await?;
        node.wkctl_ok(&["start", "worker.push", "plugin-host"]).await?;
        let events = sink
            .wait_events(ALERT_EVENT, |events| {
                alert_count(events, "ended", push_key) > 0 && alert_count(events, "ended", plugin_host_key) > 0
            })
            .await?;
        let counts = ["began", "ended"]
            .map(|transition| [push_key, plugin_host_key].map(|key| alert_count(&events, transition, key)));
        anyhow::ensure!(counts == [[1, 1], [1, 1]], "{events:?}");
        Ok(())
    };
    run.await.map_err(|err: anyhow::Error| err.context(node.log_tail()))
}

#[tokio::test]
async fn dead_letter_raises_alert_without_message_content() -> anyhow::Result<()> {
    let sink = WebhookSink::start().await?;
    let backend = WebhookSink::start().await?;
    let webhook = format!(
        "webhook:\n  httpAddr: \"{}\"\n  msgNotifyEventPushInterval: 50ms\n  msgNotifyEventRetryMaxCount: 1\n",
        backend.url()
    );
    let node = Node::start(&NodeOptions { extra_yaml: webhook + &receiver_config(&sink) }).await?;
    let run = async {
        backend.refuse_containing(Some("poison"));
        let mut ann = Client::connect(node.tcp_addr().await?, &Login::new("ann")).await?;
        for client_msg_no in ["a", "poison", "b", "c", "d"] {
            let seq = ann.send("ben", 1, client_msg_no, b"secret words").await?;
            anyhow::ensure!(ann.wait_ack(seq).await?.reason.is_success());
            if client_msg_no != "poison" {
                backend
                    .wait_messages(|messages| messages.iter().any(|message| message["client_msg_no"] == client_msg_no))
                    .await?;
            }
        }
        let manager = node.manager_api().await?;
        wait_until("the refusal is counted", async || {
            let metrics = manager.get("/metrics").await?.1;
            Ok(metrics
                .lines()
                .any(|line| line.starts_with("wk_api_webhook_dead{") && !line.ends_with(" 0"))
                .then_some(()))
        })
        .await?;
        let events =
            sink.wait_events(ALERT_EVENT, |events| alert_count(events, "began", "dead letters default") > 0).await?;
        let text = events.iter().filter_map(|event| event["text"].as_str()).collect::<String>();
        anyhow::ensure!(
            text.contains("Webhook default has dead letters") && !text.contains("secret") && !text.contains("ann"),
            "{text}"
        );
        Ok(())
    };
    run.await.map_err(|err: anyhow::Error| err.context(node.log_tail()))
}
