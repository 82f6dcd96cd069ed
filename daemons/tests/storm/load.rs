//! The load on a server: all participants of a storm except the server itself, and their final checks.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use serde_json::Value;
use tokio::task::JoinSet;
use wk_testkit::http::Api;
use wk_testkit::webhook_sink::WebhookSink;

use crate::check::{CheckFindings, RunRecords, check};
use crate::endpoint::EndpointResolver;
use crate::load_sources::{LoadClient, run_backend, run_stuck_client};
use crate::model_workload::{self, ModelWorkload};
use crate::plan::ChannelSpec;
use crate::poison::POISON_UID_PREFIX;
use crate::recorder::{Phase, Recorder};
use crate::records::{HistoryEntry, MessageKey, WebhookRecord};

/// Sender of the messages that show whether a shard works. They are not recorded.
pub(crate) const PROBE_UID: &str = "probe";
/// Time to wait for the answers to outstanding sends. Without a fault, a SEND is answered within 5 s.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);
/// Groups that are created in parallel.
const GROUP_CONCURRENCY: usize = 40;
/// Time until all messages must have arrived.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(60);

/// A running load.
pub(crate) struct Load {
    recorder: Arc<Recorder>,
    api: Api,
    tasks: JoinSet<()>,
    workloads: JoinSet<anyhow::Result<ModelWorkload>>,
}

/// Starts a backend at this address, which records each message from its webhooks.
pub(crate) async fn start_sink(recorder: &Arc<Recorder>, ip: Ipv4Addr) -> anyhow::Result<Arc<WebhookSink>> {
    let recorder = Arc::clone(recorder);
    Ok(Arc::new(
        WebhookSink::with_callback_on(
            ip,
            Box::new(move |name, body| recorder.record_webhooks(parse_webhooks(name, &body))),
        )
        .await?,
    ))
}

/// Returns the configuration of a node that sends its webhooks to this backend.
pub(crate) fn webhook_config(sink: &WebhookSink) -> String {
    format!(
        "webhook:\n  httpAddr: \"{}\"\n  msgNotifyEventPushInterval: 100ms\n  focusEvents: [msg.notify]",
        sink.url()
    )
}

impl Load {
    /// Creates the groups, logs in all users and waits until all of them send.
    pub(crate) async fn spawn(
        recorder: &Arc<Recorder>,
        api: Api,
        resolver: &EndpointResolver,
        seed: u64,
    ) -> anyhow::Result<Self> {
        let mut load = Self { recorder: Arc::clone(recorder), api, tasks: JoinSet::new(), workloads: JoinSet::new() };
        let plan = &recorder.plan;
        let groups = plan.channels.iter().filter_map(|channel| match channel {
            ChannelSpec::Group { id, members, offline_members } => {
                let uids =
                    members.iter().map(|&m| plan.users[m].as_str()).chain(offline_members.iter().map(String::as_str));
                Some((id, uids.collect::<Vec<_>>()))
            }
            ChannelSpec::Person(..) => None,
        });
        // In parallel, because each creation waits for a write, which may be slow.
        let creations = groups.map(|(id, uids)| {
            let api = load.api.clone();
            async move { create_group(&api, id, &uids).await }
        });
        stream::iter(creations).buffer_unordered(GROUP_CONCURRENCY).try_collect::<Vec<_>>().await?;
        let mut clients = Vec::new();
        for index in 0..plan.conns.len() {
            let client = LoadClient::connect(recorder, index, resolver, seed).await;
            clients.push(client.with_context(|| format!("connection {index} {:?}", plan.conns[index]))?);
        }
        for (index, client) in clients.into_iter().enumerate() {
            if plan.conns[index].is_stuck {
                load.tasks.spawn(run_stuck_client(Arc::clone(recorder), client));
            } else {
                load.tasks.spawn(client.run());
            }
        }
        for index in plan.conns.len()..plan.source_count() {
            load.tasks.spawn(run_backend(Arc::clone(recorder), index, load.api.clone(), seed));
        }
        for index in 0..plan.model_workload_count {
            load.workloads
                .spawn(ModelWorkload::new(index, load.api.clone(), seed, plan.retry_timeout).run(Arc::clone(recorder)));
        }
        recorder
            .wait_acks_since(0, wk_testkit::TEST_TIMEOUT)
            .await
            .map_err(|sources| anyhow::anyhow!("no first acknowledgement for sources {sources:?}"))?;
        Ok(load)
    }

    /// Stops sending, and waits until all messages have arrived or there was no progress for `idle_timeout`. Then
    /// checks the records.
    pub(crate) async fn drain_and_check(&mut self, idle_timeout: Duration) -> anyhow::Result<CheckFindings> {
        self.recorder.set_phase(Phase::Drain);
        self.recorder.wait_all_responses(RESPONSE_TIMEOUT).await;
        let findings = self.wait_for_deliveries(idle_timeout).await;
        self.recorder.set_phase(Phase::Stop);
        while self.tasks.join_next().await.is_some() {}
        findings
    }

    /// Ends all model workloads and checks their data. Then runs `rebuild`, which creates missing conversations, and
    /// checks again: the rebuild must change nothing.
    pub(crate) async fn finish_workloads(
        &mut self,
        rebuild: impl Future<Output = anyhow::Result<()>>,
    ) -> anyhow::Result<()> {
        let mut workloads = Vec::new();
        while let Some(workload) = self.workloads.join_next().await {
            workloads.push(workload??);
        }
        rebuild.await?;
        for workload in &mut workloads {
            workload.check_all().await.context("after a rebuild")?;
        }
        let operations: u64 = workloads.iter().map(|workload| workload.operation_count).sum();
        crate::report::print_report(&format!("{operations} operations on conversations and commands"));
        Ok(())
    }

    async fn wait_for_deliveries(&self, idle_timeout: Duration) -> anyhow::Result<CheckFindings> {
        let deadline = tokio::time::Instant::now() + DELIVERY_TIMEOUT;
        let mut poll = tokio::time::interval(Duration::from_millis(500));
        poll.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let (mut histories, mut is_history_stale) = (Vec::new(), true);
        let (mut record_count, mut progressed_at) = (0, tokio::time::Instant::now());
        loop {
            poll.tick().await;
            if is_history_stale {
                histories = self.fetch_histories().await?;
            }
            let (sources, webhooks) = self.recorder.records();
            let findings = check(&RunRecords {
                plan: &self.recorder.plan,
                sources: &sources,
                histories: &histories,
                webhooks: &webhooks,
            });
            let now = tokio::time::Instant::now();
            if self.recorder.record_count() != record_count {
                (record_count, progressed_at) = (self.recorder.record_count(), now);
            }
            let is_final = !findings.violations.iter().any(crate::check::Violation::may_be_transient);
            if is_final || now >= deadline || now - progressed_at >= idle_timeout {
                // A message with an unknown outcome may have been stored meanwhile.
                let reread = self.fetch_histories().await?;
                if reread == histories {
                    return Ok(findings);
                }
                histories = reread;
            }
            // The history may be older than a received message, so read it again.
            is_history_stale = findings.violations.iter().any(|v| !v.may_be_transient());
        }
    }

    /// Returns the histories of all channels from the API.
    async fn fetch_histories(&self) -> anyhow::Result<Vec<Vec<HistoryEntry>>> {
        let plan = &self.recorder.plan;
        let mut histories = Vec::with_capacity(plan.channels.len());
        for (index, channel) in plan.channels.iter().enumerate() {
            let user = channel.first_member();
            let (id, channel_type) = plan.channel_for_user(index, user);
            let history = self.api.history(&plan.users[user], &id, channel_type).await?;
            histories.push(history.iter().map(parse_history_entry).collect());
        }
        Ok(histories)
    }
}

/// Creates a group. With slow writes the conversations of its members may take longer than the timeout, so the request
/// is repeated.
async fn create_group(api: &Api, id: &str, members: &[&str]) -> anyhow::Result<()> {
    let deadline = tokio::time::Instant::now() + wk_testkit::TEST_TIMEOUT;
    loop {
        let result = api.create_group(id, members).await;
        if result.is_ok() || tokio::time::Instant::now() > deadline {
            return result;
        }
    }
}

fn message_key(message: &Value) -> Option<MessageKey> {
    MessageKey::from_payload(&STANDARD.decode(message["payload"].as_str()?).ok()?)
}

/// Converts a message of a history.
pub(crate) fn parse_history_entry(message: &Value) -> HistoryEntry {
    HistoryEntry {
        seq: message["message_seq"].as_u64().unwrap_or(0),
        id: message["message_id"].as_i64().unwrap_or(0),
        key: message_key(message),
        from: message["from_uid"].as_str().unwrap_or_default().to_owned(),
    }
}

fn parse_webhooks(name: &str, body: &Value) -> Vec<WebhookRecord> {
    if name != "msg.notify" {
        return Vec::new();
    }
    let parse = |m: &Value| WebhookRecord {
        key: message_key(m),
        id: m["message_id"].as_i64().unwrap_or(0),
        seq: m["message_seq"].as_u64().unwrap_or(0),
    };
    let is_planned = |m: &&Value| {
        m["from_uid"].as_str().is_some_and(|uid| {
            uid != PROBE_UID && !uid.starts_with(POISON_UID_PREFIX) && !uid.starts_with(model_workload::ID_PREFIX)
        })
    };
    body.as_array().map(|messages| messages.iter().filter(is_planned).map(parse).collect()).unwrap_or_default()
}
