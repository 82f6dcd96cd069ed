//! Reads each message that was acknowledged to a client at once through another node. The read may fail, but a
//! successful response must have the message.

use std::sync::Arc;
use std::time::Duration;

use serde_json::json;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use wk_testkit::http::Api;
use wk_testkit::load::check::Violation;
use wk_testkit::load::parse_history_entry;
use wk_testkit::load::recorder::{Phase, Recorder};
use wk_testkit::load::records::AckedMessage;

use crate::cluster::harness::node_id;
use crate::scenarios::ScenarioRun;

/// Largest number of reads in flight at one node. Further messages are skipped, because a late read proves nothing.
const IN_FLIGHT_MAX: usize = 32;
/// With the development profile, only one out of this many messages is read. More reads would saturate two cores.
const DEV_READ_EVERY: usize = 4;
/// Interval at which an idle reader checks the phase.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Result of all reads.
#[derive(Debug, Default)]
pub(super) struct ReadFindings {
    /// Number of successful responses.
    pub answered: u64,
    /// Number of reads without a successful response.
    pub failed: u64,
    pub violations: Vec<Violation>,
}

impl ReadFindings {
    fn add(&mut self, result: anyhow::Result<Option<Violation>>) {
        match result {
            Ok(violation) => {
                self.answered += 1;
                self.violations.extend(violation);
            }
            Err(_) => self.failed += 1,
        }
    }
}

/// Reads until the sources stop sending. `apis`: the API of each node.
pub(super) async fn run(recorder: Arc<Recorder>, apis: Vec<Api>) -> anyhow::Result<ReadFindings> {
    let read_every = if ScenarioRun::is_release_build() { 1 } else { DEV_READ_EVERY };
    let permits: Vec<Arc<Semaphore>> = apis.iter().map(|_| Arc::new(Semaphore::new(IN_FLIGHT_MAX))).collect();
    let mut acks = recorder.subscribe_acks();
    let mut ack_count = 0_usize;
    let mut reads = JoinSet::new();
    let mut findings = ReadFindings::default();
    while recorder.phase() == Phase::Send {
        while let Some(result) = reads.try_join_next() {
            findings.add(result?);
        }
        let Ok(Ok(message)) = tokio::time::timeout(POLL_INTERVAL, acks.recv()).await else { continue };
        ack_count += 1;
        let node = (message.node + 1 + (ack_count / read_every) % (apis.len() - 1)) % apis.len();
        if ack_count.is_multiple_of(read_every)
            && let Ok(permit) = Arc::clone(&permits[node]).try_acquire_owned()
        {
            let recorder = Arc::clone(&recorder);
            let api = apis[node].clone();
            reads.spawn(async move {
                let _permit = permit;
                read(&recorder, &api, node, message).await
            });
        }
    }
    while let Some(result) = reads.join_next().await {
        findings.add(result?);
    }
    Ok(findings)
}

async fn read(recorder: &Recorder, api: &Api, node: usize, message: AckedMessage) -> anyhow::Result<Option<Violation>> {
    let plan = &recorder.plan;
    let AckedMessage { channel, id, seq, .. } = message;
    let user = plan.channels[channel].first_member();
    let at_us = recorder.now_us();
    let (channel_id, channel_type) = plan.channel_for_user(channel, user);
    let request = json!({
        "login_uid": plan.users[user], "channel_id": channel_id, "channel_type": channel_type,
        "start_message_seq": seq, "end_message_seq": 0, "limit": 1, "pull_mode": 1,
    });
    let response = api.post_ok("/channel/messagesync", &request).await?;
    let found = parse_history_entry(&response["messages"][0]);
    let is_stale = (found.id, found.seq) != (id, seq);
    Ok(is_stale.then_some(Violation::StaleRead { node: node_id(node), channel, seq, at_us }))
}
