//! Tests alerts: the beginning and the end of a problem are each reported once, even if the api or the receiver dies meanwhile.

use serde_json::Value;
use wk_testkit::client::{Client, Login};
use wk_testkit::node::{Node, Options};
use wk_testkit::sink::Sink;
use wk_testkit::until;

const EVENT: &str = "node.alert";

/// Number of times that the problem `key` was reported. `what` is `began` or `ended`.
fn told(events: &[Value], what: &str, key: &str) -> usize {
    events.iter().flat_map(|event| event[what].as_array()).flatten().filter(|one| one["key"] == key).count()
}

fn receiver(sink: &Sink) -> String {
    format!("alerts:\n  after: 1s\n  receivers:\n    - name: ops\n      url: \"{}\"\n", sink.url())
}

#[tokio::test]
async fn a_stopped_process_is_told_once_and_its_end_too() -> anyhow::Result<()> {
    let sink = Sink::start().await?;
    let node = Node::start(&Options { extra: receiver(&sink) }).await?;
    let (push, plugins) = ("process worker.push@0", "process plugin-host@0");
    let run = async {
        node.must_wkctl(&["alert", "test", "ops"]).await?;
        anyhow::ensure!(sink.events(EVENT).first().is_some_and(|event| event["test"] == true), "{:?}", sink.events(EVENT));
        sink.answer(503);
        anyhow::ensure!(node.wkctl(&["alert", "test", "ops"]).await?.status.code() == Some(5));
        node.must_wkctl(&["stop", "worker.push", "--force-alone"]).await?;
        until("the receiver refuses it", async || {
            let listed: Value = serde_json::from_str(&node.must_wkctl(&["alerts", "-o", "json"]).await?)?;
            Ok(listed[0]["error"].as_str().is_some_and(|error| error.contains("503")).then_some(()))
        })
        .await?;
        sink.answer(200);
        let events = sink.wait_for(EVENT, |events| told(events, "began", push) > 0).await?;
        let text = events.last().and_then(|event| event["text"].as_str()).unwrap_or_default();
        anyhow::ensure!(text.contains("Delivery is slow: worker.push@0") && text.contains("/web/processes/worker.push%400"), "{text}");
        // Wait until the report is on disk, because otherwise it is repeated after a kill.
        let board = node.dir().join("data/api/alerts");
        until("the report is recorded on disk", async || {
            let known: Value = std::fs::read(&board).ok().and_then(|text| serde_json::from_slice(&text).ok()).unwrap_or_default();
            let troubles = known["troubles"].as_array().cloned().unwrap_or_default();
            Ok(troubles.iter().any(|one| one["told"][0] == "ops").then_some(()))
        })
        .await?;
        node.kill_and_wait("api@0").await?;
        node.must_wkctl(&["stop", "plugin-host", "--force-alone"]).await?;
        sink.wait_for(EVENT, |events| told(events, "began", plugins) > 0).await?;
        node.must_wkctl(&["start", "worker.push", "plugin-host"]).await?;
        let events = sink.wait_for(EVENT, |events| told(events, "ended", push) > 0 && told(events, "ended", plugins) > 0).await?;
        let counts = ["began", "ended"].map(|what| [push, plugins].map(|key| told(&events, what, key)));
        anyhow::ensure!(counts == [[1, 1], [1, 1]], "{events:?}");
        Ok(())
    };
    run.await.map_err(|err: anyhow::Error| err.context(node.story()))
}

#[tokio::test]
async fn a_backend_that_refuses_a_message_is_told() -> anyhow::Result<()> {
    let (sink, backend) = (Sink::start().await?, Sink::start().await?);
    let webhook =
        format!("webhook:\n  httpAddr: \"{}\"\n  msgNotifyEventPushInterval: 50ms\n  msgNotifyEventRetryMaxCount: 1\n", backend.url());
    let node = Node::start(&Options { extra: webhook + &receiver(&sink) }).await?;
    let run = async {
        backend.refuse(Some("poison"));
        let mut ann = Client::connect(node.tcp().await?, &Login::new("ann")).await?;
        for number in ["a", "poison", "b", "c", "d"] {
            let seq = ann.send("ben", 1, number, b"secret words").await?;
            anyhow::ensure!(ann.ack(seq).await?.reason.is_success());
            if number != "poison" {
                backend.wait(|messages| messages.iter().any(|message| message["client_msg_no"] == number)).await?;
            }
        }
        let manager = node.manager().await?;
        until("the refusal is counted", async || {
            let lines = manager.get("/metrics").await?.1;
            Ok(lines.lines().any(|line| line.starts_with("wk_api_webhook_dead{") && !line.ends_with(" 0")).then_some(()))
        })
        .await?;
        let events = sink.wait_for(EVENT, |events| told(events, "began", "dead letters default") > 0).await?;
        let text = events.iter().filter_map(|event| event["text"].as_str()).collect::<String>();
        anyhow::ensure!(
            text.contains("Webhook default: your backend never took") && !text.contains("secret") && !text.contains("ann"),
            "{text}"
        );
        Ok(())
    };
    run.await.map_err(|err: anyhow::Error| err.context(node.story()))
}
