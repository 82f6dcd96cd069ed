//! A load that records what its clients and backends send and receive, and compares the records with the history.
//!
//! [`plan`] lists users, connections and channels. A *source* is a connection, or a backend that sends through the API.
//! [`Load`] runs the sources, [`recorder`] holds their [`records`], and [`mod@check`] finds the violated guarantees.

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

use anyhow::{Context as _, bail, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use serde_json::Value;
use tokio::task::JoinSet;

use crate::TEST_TIMEOUT;
use crate::http::Api;
use crate::node::Node;
use crate::poll::Poller;
use check::{CheckFindings, RunRecords, Violation, check, check_stored};
use endpoint::EndpointResolver;
use plan::{ChannelSpec, LoadPlan};
use recorder::{Phase, Recorder};
use records::{HistoryEntry, MessageKey, SentMessage, SourceRecord};
use sources::{LoadClient, run_backend, run_stuck_client};

/// Time to wait for the answers to outstanding sends. Without a fault, a SEND is answered within 5 s.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);
/// Groups that are created in parallel.
const GROUP_CONCURRENCY: usize = 40;
/// Time until all messages must have arrived.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// Time without a new record after which no duplicate is expected any more.
const QUIET_PERIOD: Duration = Duration::from_secs(2);

/// A running load.
#[derive(Debug)]
pub struct Load {
    recorder: Arc<Recorder>,
    api: Api,
    tasks: JoinSet<()>,
}

/// Whether a connection may receive a message more than once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Duplicates {
    /// After a crash, messages are delivered again.
    Allowed,
    /// Planned changes deliver each message once.
    Forbidden,
}

impl Load {
    /// Like [`Load::spawn`], for a test that needs neither the recorder nor a seed.
    ///
    /// # Errors
    /// See [`Load::spawn`].
    pub async fn start(plan: LoadPlan, api: Api, server: impl Into<EndpointResolver>) -> anyhow::Result<Self> {
        Self::spawn(&Recorder::new(plan), api, &server.into(), 1).await
    }

    /// Starts the load on a single node.
    ///
    /// # Errors
    /// See [`Load::spawn`].
    pub async fn on_node(plan: LoadPlan, node: &Node) -> anyhow::Result<Self> {
        Self::start(plan, node.api().await?, node.tcp_addr().await?).await
    }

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
        for conn in plan.conns.iter().filter(|_| !plan.token.is_empty()) {
            let uid = &plan.users[conn.user];
            Poller::DEFAULT.retry(async || load.api.set_token(uid, &plan.token, conn.device_flag).await).await?;
        }
        let mut clients = Vec::new();
        for (index, conn) in plan.conns.iter().enumerate() {
            let client = LoadClient::connect(recorder, index, resolver, seed).await;
            clients.push(client.with_context(|| format!("connection {index} {conn:?}"))?);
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
            .wait_acks_since(0, TEST_TIMEOUT)
            .await
            .map_err(|sources| anyhow::anyhow!("no first acknowledgement for sources {sources:?}"))?;
        Ok(load)
    }

    /// Number of messages that were acknowledged so far.
    pub fn acked_count(&self) -> u64 {
        self.recorder.acked_count()
    }

    /// Waits for this many more acknowledgements.
    ///
    /// # Errors
    /// They do not come in time, or all sources have ended.
    pub async fn wait_more_acks(&self, count: u64) -> anyhow::Result<()> {
        let target = self.acked_count() + count;
        self.recorder.wait_progress(TEST_TIMEOUT, || self.acked_count() >= target || self.have_all_ended()).await;
        let missing = target.saturating_sub(self.acked_count());
        ensure!(missing == 0, "{missing} acknowledgements are missing; ended: {:?}", self.recorder.end_reasons());
        Ok(())
    }

    /// Waits until each source and each channel has an acknowledgement for a message that is sent from now on.
    ///
    /// # Errors
    /// One of them has none within the plan's `retry_timeout`.
    pub async fn wait_acks_everywhere(&self) -> anyhow::Result<()> {
        let recorder = &self.recorder;
        let since_us = recorder.now_us();
        let timeout = recorder.plan.retry_timeout;
        if let Err(sources) = recorder.wait_acks_since(since_us, timeout).await {
            bail!("{:#?}", sources.into_iter().map(|source| recorder.describe_source(source)).collect::<Vec<_>>());
        }
        let is_complete = recorder.wait_progress(timeout, || recorder.has_acks_in_all_channels(since_us)).await;
        ensure!(is_complete, "some channels acknowledge no messages");
        Ok(())
    }

    fn have_all_ended(&self) -> bool {
        self.recorder.end_reasons().len() == self.recorder.plan.source_count()
    }

    /// Stops sending, and waits for the outstanding answers.
    pub async fn finish(mut self) -> Recording {
        self.recorder.set_phase(Phase::Drain);
        self.recorder.wait_all_responses(self.recorder.plan.retry_timeout).await;
        self.stop_sources().await;
        Recording { plan: self.recorder.plan.clone(), sources: self.recorder.records().0 }
    }

    /// Keeps sending until the server has closed every connection.
    ///
    /// # Errors
    /// A connection stays open.
    pub async fn wait_closed(self) -> anyhow::Result<Recording> {
        let are_closed = self.recorder.wait_progress(TEST_TIMEOUT, || self.have_all_ended()).await;
        ensure!(are_closed, "connections are still open");
        Ok(self.finish().await)
    }

    /// Stops sending, and checks that the clients have noticed nothing: no connection has ended, no message was
    /// refused, and everybody has received all messages in their order.
    ///
    /// # Errors
    /// A history cannot be read, or the clients have noticed something.
    pub async fn check_undisturbed(mut self, duplicates: Duplicates) -> anyhow::Result<()> {
        if duplicates == Duplicates::Forbidden {
            self.recorder.set_phase(Phase::Drain);
            self.wait_quiet().await?;
        }
        let findings = self.drain_and_check(TEST_TIMEOUT).await?;
        findings.ensure_no_violations()?;
        let counts = findings.counts;
        ensure!(counts.refused == 0, "messages were refused: {counts:?}");
        ensure!(duplicates == Duplicates::Allowed || counts.duplicates == 0, "messages arrived twice: {counts:?}");
        Ok(())
    }

    /// Waits until no source has received anything for [`QUIET_PERIOD`].
    async fn wait_quiet(&self) -> anyhow::Result<()> {
        let mut last_count = None;
        let is_quiet = async || {
            let count = Some(self.recorder.record_count());
            Ok((std::mem::replace(&mut last_count, count) == count).then_some(()))
        };
        Poller::DEFAULT.every(QUIET_PERIOD).until("the end of the deliveries", is_quiet).await
    }

    async fn stop_sources(&mut self) {
        self.recorder.set_phase(Phase::Stop);
        while self.tasks.join_next().await.is_some() {}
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
        self.stop_sources().await;
        findings
    }

    async fn wait_for_deliveries(&self, idle_timeout: Duration) -> anyhow::Result<CheckFindings> {
        let deadline = tokio::time::Instant::now() + DELIVERY_TIMEOUT;
        let mut poll = tokio::time::interval(Duration::from_millis(500));
        poll.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut histories = Vec::new();
        let mut is_history_stale = true;
        let mut record_count = 0;
        let mut progressed_at = tokio::time::Instant::now();
        loop {
            poll.tick().await;
            if is_history_stale {
                histories = fetch_histories(&self.recorder.plan, &self.api).await?;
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
                let reread = fetch_histories(&self.recorder.plan, &self.api).await?;
                if reread == histories {
                    return Ok(findings);
                }
                histories = reread;
            }
            // The history may be older than a received message, so read it again.
            is_history_stale = findings.violations.iter().any(|v| !v.may_be_transient());
        }
    }
}

/// Records of a load that has ended.
#[derive(Debug)]
pub struct Recording {
    /// The participants.
    pub plan: LoadPlan,
    /// Records by source number.
    pub sources: Vec<SourceRecord>,
}

impl Recording {
    /// Compares the records with the histories that this API returns. See [`check_stored`].
    ///
    /// # Errors
    /// A history cannot be read.
    pub async fn compare_with_history(&self, api: &Api) -> anyhow::Result<CheckFindings> {
        let histories = fetch_histories(&self.plan, api).await?;
        Ok(check_stored(&RunRecords { plan: &self.plan, sources: &self.sources, histories: &histories, webhooks: &[] }))
    }

    /// Checks that every acknowledged message is stored once, with its id and sequence. Sequences must have no gaps,
    /// and the order of each sender must be kept.
    ///
    /// # Errors
    /// A history cannot be read, or violates this.
    pub async fn check_history(&self, api: &Api) -> anyhow::Result<()> {
        self.compare_with_history(api).await?.ensure_no_violations()
    }

    /// Number of acknowledged messages.
    pub fn acked_count(&self) -> usize {
        self.sources.iter().flat_map(|source| &source.sent).filter_map(SentMessage::ack).count()
    }
}

/// Returns the histories of all channels from the API.
async fn fetch_histories(plan: &LoadPlan, api: &Api) -> anyhow::Result<Vec<Vec<HistoryEntry>>> {
    let mut histories = Vec::with_capacity(plan.channels.len());
    for (index, channel) in plan.channels.iter().enumerate() {
        let user = channel.first_member();
        let (id, channel_type) = plan.channel_for_user(index, user);
        let history = api.history(&plan.users[user], &id, channel_type).await?;
        histories.push(history.iter().map(parse_history_entry).collect());
    }
    Ok(histories)
}

/// Creates a group. With slow writes the conversations of its members may take longer than the timeout, so the request
/// is repeated.
async fn create_group(api: &Api, id: &str, members: &[&str]) -> anyhow::Result<()> {
    Poller::DEFAULT.retry(async || api.create_group(id, members).await).await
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
