//! A load that records what its clients and backends send and receive, and compares the records with the history.
//!
//! [`plan`] lists users, connections and channels. A *source* is a connection, or a backend that sends through the API.
//! [`Load`] runs the sources, [`recorder`] holds their [`records`], and [`check`] finds the violated guarantees.

#[expect(missing_docs, reason = "plain data, documented where a name does not say it")]
pub mod check;
pub mod endpoint;
pub mod plan;
pub mod recorder;
#[expect(missing_docs, reason = "plain data, documented where a name does not say it")]
pub mod records;
mod sources;

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use serde_json::Value;
use tokio::task::JoinSet;

use crate::http::Api;
use check::{CheckFindings, RunRecords, Violation, check};
use endpoint::EndpointResolver;
use plan::ChannelSpec;
use recorder::{Phase, Recorder};
use records::{HistoryEntry, MessageKey};
use sources::{LoadClient, run_backend, run_stuck_client};

/// Time to wait for the answers to outstanding sends. Without a fault, a SEND is answered within 5 s.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);
/// Groups that are created in parallel.
const GROUP_CONCURRENCY: usize = 40;
/// Time until all messages must have arrived.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(60);

/// A running load.
#[derive(Debug)]
pub struct Load {
    recorder: Arc<Recorder>,
    api: Api,
    tasks: JoinSet<()>,
}

impl Load {
    /// Creates the groups, logs in all users and waits until all of them send.
    ///
    /// # Errors
    /// A group cannot be created, a login fails, or a source gets no acknowledgement.
    pub async fn spawn(
        recorder: &Arc<Recorder>,
        api: Api,
        resolver: &EndpointResolver,
        seed: u64,
    ) -> anyhow::Result<Self> {
        let mut load = Self { recorder: Arc::clone(recorder), api, tasks: JoinSet::new() };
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
        recorder
            .wait_acks_since(0, crate::TEST_TIMEOUT)
            .await
            .map_err(|sources| anyhow::anyhow!("no first acknowledgement for sources {sources:?}"))?;
        Ok(load)
    }

    /// Stops sending, and waits until all messages have arrived or there was no progress for `idle_timeout`. Then
    /// checks the records.
    ///
    /// # Errors
    /// A history cannot be read.
    pub async fn drain_and_check(&mut self, idle_timeout: Duration) -> anyhow::Result<CheckFindings> {
        self.recorder.set_phase(Phase::Drain);
        self.recorder.wait_all_responses(RESPONSE_TIMEOUT).await;
        let findings = self.wait_for_deliveries(idle_timeout).await;
        self.recorder.set_phase(Phase::Stop);
        while self.tasks.join_next().await.is_some() {}
        findings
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
            let is_final = !findings.violations.iter().any(Violation::may_be_transient);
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
    let deadline = tokio::time::Instant::now() + crate::TEST_TIMEOUT;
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
pub fn parse_history_entry(message: &Value) -> HistoryEntry {
    HistoryEntry {
        seq: message["message_seq"].as_u64().unwrap_or(0),
        id: message["message_id"].as_i64().unwrap_or(0),
        key: message_key(message),
        from: message["from_uid"].as_str().unwrap_or_default().to_owned(),
    }
}
