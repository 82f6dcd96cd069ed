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
use wk_testkit::sink::Sink;

use crate::check::{Evidence, Findings, check};
use crate::circles::{self, Circle};
use crate::door::Doors;
use crate::field::{Field, Phase};
use crate::plan::Channel;
use crate::poison::POISONER;
use crate::record::{Entry, Key, Notified};
use crate::source::{Talker, backend, stuck};

/// Time to wait for the answers to outstanding sends. A SEND is always answered within 5 s.
const ANSWERS_WITHIN: Duration = Duration::from_secs(15);
/// Groups that are created in parallel.
const GROUPS_AT_ONCE: usize = 40;
/// Time until all messages must have arrived.
const SETTLED_WITHIN: Duration = Duration::from_secs(60);

/// A running load.
pub(crate) struct Load {
    field: Arc<Field>,
    api: Api,
    tasks: JoinSet<()>,
    circles: JoinSet<anyhow::Result<Circle>>,
}

/// Starts a backend at this address, which records each message from its webhooks.
pub(crate) async fn listen(field: &Arc<Field>, ip: Ipv4Addr) -> anyhow::Result<Arc<Sink>> {
    let field = Arc::clone(field);
    Ok(Arc::new(Sink::start_on(ip, Box::new(move |name, body| field.notified(notified(name, &body)))).await?))
}

/// Returns the configuration of a node that sends its webhooks to this backend.
pub(crate) fn told(sink: &Sink) -> String {
    format!("webhook:\n  httpAddr: \"{}\"\n  msgNotifyEventPushInterval: 100ms\n  focusEvents: [msg.notify]", sink.url())
}

impl Load {
    /// Creates the groups, logs in all users and waits until all of them send.
    pub(crate) async fn begin(field: &Arc<Field>, api: Api, doors: &Doors, seed: u64) -> anyhow::Result<Self> {
        let mut load = Self { field: Arc::clone(field), api, tasks: JoinSet::new(), circles: JoinSet::new() };
        let plan = &field.plan;
        let groups = plan.channels.iter().filter_map(|channel| match channel {
            Channel::Group { id, members, offline } => {
                let names = members.iter().map(|&m| plan.users[m].as_str()).chain(offline.iter().map(String::as_str));
                Some((id, names.collect::<Vec<_>>()))
            }
            Channel::Person(..) => None,
        });
        // In parallel, because each creation waits for a write, which may be slow.
        let making = groups.map(|(id, names)| {
            let api = load.api.clone();
            async move { made(&api, id, &names).await }
        });
        stream::iter(making).buffer_unordered(GROUPS_AT_ONCE).try_collect::<Vec<_>>().await?;
        let mut talkers = Vec::new();
        for number in 0..plan.conns.len() {
            let talker = Talker::connect(field, number, doors, seed).await;
            talkers.push(talker.with_context(|| format!("connection {number} {:?}", plan.conns[number]))?);
        }
        for (number, talker) in talkers.into_iter().enumerate() {
            if plan.conns[number].stuck {
                load.tasks.spawn(stuck(Arc::clone(field), talker));
            } else {
                load.tasks.spawn(talker.run());
            }
        }
        for number in plan.conns.len()..plan.sources() {
            load.tasks.spawn(backend(Arc::clone(field), number, load.api.clone(), seed));
        }
        for number in 0..plan.circles {
            load.circles.spawn(Circle::new(number, load.api.clone(), seed, plan.patience).run(Arc::clone(field)));
        }
        field
            .flowing(0, wk_testkit::PATIENCE)
            .await
            .map_err(|sources| anyhow::anyhow!("no first acknowledgement for sources {sources:?}"))?;
        Ok(load)
    }

    /// Stops sending, and waits until all messages have arrived or there was no progress for `silence`. Then checks the records.
    pub(crate) async fn end(&mut self, silence: Duration) -> anyhow::Result<Findings> {
        self.field.set_phase(Phase::Drain);
        self.field.all_answered(ANSWERS_WITHIN).await;
        let findings = self.settle(silence).await;
        self.field.set_phase(Phase::Stop);
        while self.tasks.join_next().await.is_some() {}
        findings
    }

    /// Ends all circles and checks their data. Then runs `rebuilt`, which creates missing conversations, and checks again: the rebuild must change
    /// nothing.
    pub(crate) async fn end_circles(&mut self, rebuilt: impl Future<Output = anyhow::Result<()>>) -> anyhow::Result<()> {
        let mut circles = Vec::new();
        while let Some(circle) = self.circles.join_next().await {
            circles.push(circle??);
        }
        rebuilt.await?;
        for circle in &mut circles {
            circle.check_all().await.context("after a rebuild")?;
        }
        let operations: u64 = circles.iter().map(|circle| circle.operations).sum();
        crate::report::say(&format!("{operations} operations on conversations and commands"));
        Ok(())
    }

    async fn settle(&self, silence: Duration) -> anyhow::Result<Findings> {
        let deadline = tokio::time::Instant::now() + SETTLED_WITHIN;
        let mut look = tokio::time::interval(Duration::from_millis(500));
        look.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let (mut logs, mut logs_stale) = (Vec::new(), true);
        let (mut volume, mut moved) = (0, tokio::time::Instant::now());
        loop {
            look.tick().await;
            if logs_stale {
                logs = self.logs().await?;
            }
            let (sources, sink) = self.field.records();
            let findings = check(&Evidence { plan: &self.field.plan, sources: &sources, logs: &logs, sink: &sink });
            let now = tokio::time::Instant::now();
            if self.field.volume() != volume {
                (volume, moved) = (self.field.volume(), now);
            }
            let settled = !findings.violations.iter().any(crate::check::Violation::pending);
            if settled || now >= deadline || now - moved >= silence {
                // A message with an unknown outcome may have been stored meanwhile.
                let again = self.logs().await?;
                if again == logs {
                    return Ok(findings);
                }
                logs = again;
            }
            // The log may be older than a received message, so read it again.
            logs_stale = findings.violations.iter().any(|v| !v.pending());
        }
    }

    /// Returns the logs of all channels from the API.
    async fn logs(&self) -> anyhow::Result<Vec<Vec<Entry>>> {
        let plan = &self.field.plan;
        let mut logs = Vec::with_capacity(plan.channels.len());
        for (number, channel) in plan.channels.iter().enumerate() {
            let user = channel.someone();
            let (id, channel_type) = plan.name_for(number, user);
            let history = self.api.history(&plan.users[user], &id, channel_type).await?;
            logs.push(history.iter().map(entry).collect());
        }
        Ok(logs)
    }
}

/// Creates a group. With slow writes the conversations of its members may take longer than the timeout, so the request is repeated.
async fn made(api: &Api, id: &str, members: &[&str]) -> anyhow::Result<()> {
    let deadline = tokio::time::Instant::now() + wk_testkit::PATIENCE;
    loop {
        let done = api.group(id, members).await;
        if done.is_ok() || tokio::time::Instant::now() > deadline {
            return done;
        }
    }
}

fn key_of(message: &Value) -> Option<Key> {
    Key::of_payload(&STANDARD.decode(message["payload"].as_str()?).ok()?)
}

/// Converts a message of a history.
pub(crate) fn entry(message: &Value) -> Entry {
    Entry {
        seq: message["message_seq"].as_u64().unwrap_or(0),
        id: message["message_id"].as_i64().unwrap_or(0),
        key: key_of(message),
        from: message["from_uid"].as_str().unwrap_or_default().to_owned(),
    }
}

fn notified(name: &str, body: &Value) -> Vec<Notified> {
    if name != "msg.notify" {
        return Vec::new();
    }
    let one =
        |m: &Value| Notified { key: key_of(m), id: m["message_id"].as_i64().unwrap_or(0), seq: m["message_seq"].as_u64().unwrap_or(0) };
    let of_the_plan =
        |m: &&Value| m["from_uid"].as_str().is_some_and(|uid| !uid.starts_with(POISONER) && !uid.starts_with(circles::PREFIX));
    body.as_array().map(|all| all.iter().filter(of_the_plan).map(one).collect()).unwrap_or_default()
}
