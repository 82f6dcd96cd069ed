//! Checks that the backend API, each shard and the webhooks work again while a fault lasts.

use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use futures_util::future::try_join_all;
use serde_json::json;
use wk_testkit::load::recorder::Recorder;
use wk_testkit::poll::Poller;
use wk_types::Bucket;

use crate::cluster::harness::{POLL_INTERVAL, TestCluster};
use crate::sink::PROBE_UID;

/// A request may wait at the broken node for longer than the recovery takes.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);

impl TestCluster {
    /// Creates a group in each shard and sends to it, through the node `via`. Then waits for a further webhook, and
    /// until the status of that node names no stopped shard.
    pub(super) async fn wait_available(
        &self,
        via: usize,
        recorder: &Recorder,
        deadline: Instant,
    ) -> anyhow::Result<()> {
        let api = &self.reader_apis()?[via];
        let shard_count = self.config_style.shard_count();
        let probe = async |shard: u64| {
            let is_in_shard = |group: &String| u64::from(Bucket::for_key(group).index()) % shard_count == shard;
            let group = (0..u16::MAX).map(|n| format!("{PROBE_UID}{n}")).find(is_in_shard).context("a group")?;
            let message = json!({ "channel_id": group, "channel_type": 2, "from_uid": PROBE_UID, "payload": "aGk=" });
            let send = async || {
                let response = api.post_ok("/message/send", &message).await?;
                ensure!(response["data"]["reason"].as_u64().is_none_or(|reason| reason == 1), "{response}");
                Ok(())
            };
            let created = retry_until(deadline, async || api.create_group(&group, &[PROBE_UID]).await).await;
            created.with_context(|| format!("no group can be created in shard {shard}"))?;
            retry_until(deadline, send).await.with_context(|| format!("shard {shard} stores nothing"))
        };
        try_join_all((0..shard_count).map(probe)).await?;
        let earlier_webhooks = recorder.webhook_count();
        retry_until(deadline, async || {
            (recorder.webhook_count() > earlier_webhooks).then_some(()).context("no webhook is sent")
        })
        .await?;
        retry_until(deadline, async || {
            let status = self.status(via).await?;
            ensure!(status["outages"] == json!([]), "the status names shards that work: {status}");
            Ok(())
        })
        .await
    }
}

async fn retry_until(deadline: Instant, attempt: impl AsyncFn() -> anyhow::Result<()>) -> anyhow::Result<()> {
    let limited = async || tokio::time::timeout(ATTEMPT_TIMEOUT, attempt()).await?;
    Poller::new(deadline.saturating_duration_since(Instant::now())).every(POLL_INTERVAL).retry(limited).await
}
