//! State of the node for the overview, read once for all viewers.
//!
//! The state of the processes is read at most every other second. Everything else belongs to a [`Sample`] and changes every ten seconds, so parts of
//! the page that have not changed need not be sent again.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::{join, join3};
use tokio::sync::Mutex;
use tokio::time::timeout;
use wk_business::limits::PAGE_DEADLINE;
use wk_business::text::unix_ms;
use wk_config::OnTimeout;
use wk_proto::cluster::v1::NodesReply;
use wk_proto::node::v1::State;
use wk_proto::plugin::v1 as plugin;
use wk_proto::supervisor::v1::{Event, EventsRequest, InstanceStatus, Snapshot, StatusRequest, WhyReply};
use wk_rpc::{Row, Table};

use crate::limits::PAST_EVERY;
use crate::pages::Pages;
use crate::pages::cause::works;
use crate::pages::chart::Span;
use crate::pages::control::{Supervisor, answer, of_table};
use crate::pages::lang::Lang;
use crate::pages::lives::{Life, Pause, lives};
use crate::pages::visit::Visit;
use crate::past::series::{Series, whole};

/// Maximum age of the cached process state when the browser polls for updates. A whole page always gets the current state, because the operator may
/// just have changed it.
const STATUS_FRESH: Duration = Duration::from_millis(1500);
/// Maximum age of the cached process state while all processes are ready and none was replaced. A state change is noticed at once in the node table,
/// so only the numbers can be outdated.
const STATUS_QUIET: Duration = Duration::from_millis(5500);
/// Time after a restart until the counters include its effect on clients: senders get a timeout after 5 s. Unit: ms.
const SETTLED_MS: i64 = 5_000;
/// Timeout for plugins and the cluster daemon. The page works without their answers.
const OTHERS_WITHIN: Duration = Duration::from_millis(300);
/// The disk forecast needs hourly values that span at least this many hours: a whole day, of which one value may be missing.
const DAY_STEPS: f32 = 22.0;
/// Events are kept for the time span of the longest chart. Unit: ms.
const EVENTS_MS: i64 = 7 * 86_400_000;

/// A webhook endpoint with waiting events or dead letters.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Hook {
    pub name: String,
    /// Waiting time of the oldest event. Unit: s.
    pub(crate) lag_s: i64,
    /// Number of dead letters.
    pub(super) dead: i64,
}

/// A plugin that fails.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Plugin {
    pub(super) name: String,
    pub(super) error: String,
}

/// A backend that decides about messages or channels, and whose last answer cannot be used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Undecided {
    /// The `beforeSend` hook does not answer. `refuses`: messages are then refused.
    Hook { refuses: bool },
    /// The answer of the hook cannot be read.
    HookMisread { refuses: bool },
    /// The datasource does not answer.
    Source,
    /// The answer of the datasource cannot be read.
    SourceMisread,
}

/// Data that is refreshed every ten seconds, when new metrics (*figures*) arrive, and also when a process ends or comes back.
#[derive(Debug, Clone, Default)]
pub struct Sample {
    /// Time of this data. Unit: ms since 1970.
    pub(crate) now_ms: i64,
    /// When the figures were read. `None`: not recently, or a gateway did not answer. Unit: ms since 1970.
    pub(super) read_ms: Option<i64>,
    /// State of the processes when the sample was taken. The chart uses this instead of the latest state, so that it changes less often.
    pub(super) status: Option<Arc<Snapshot>>,
    pub events: Arc<Vec<Event>>,
    /// History of the processes, made from the events.
    pub lives: BTreeMap<String, Life>,
    /// Connections that this node closed in the last hour although their clients wanted to keep them.
    pub(super) dropped: u64,
    /// Messages of the last hour whose senders got a timeout.
    pub(super) late: u64,
    /// No client has ever connected or sent anything.
    pub(super) unused: bool,
    /// When this node began to count the effect on its clients. Before that, another node served. `None`: it has always counted. Unit: ms since 1970.
    pub(super) counted_since_ms: Option<i64>,
    /// A client has connected or sent something at some time.
    pub(super) used: bool,
    /// Clients need no token, although the node is in production.
    pub(super) open_logins: bool,
    /// The node is in production, not a test node.
    pub(super) in_service: bool,
    /// Time of the last backup. 0: there is none. `None`: unknown. Unit: ms since 1970.
    pub(super) backup_ms: Option<u64>,
    pub(super) free_bytes: Option<u64>,
    /// Time until the disk is full, if usage continues to grow like this.
    pub(super) full_in_ms: Option<u64>,
    pub webhooks: Vec<Hook>,
    pub(super) plugins: Vec<Plugin>,
    pub(super) undecided: Vec<Undecided>,
}

impl Sample {
    /// Sets the state in which clients need no token.
    #[cfg(test)]
    pub(crate) fn with_open_logins(self) -> Self {
        Self { open_logins: true, ..self }
    }

    /// Adds a webhook with waiting events, and a failing plugin.
    #[cfg(test)]
    pub(crate) fn with_troubles(self, now_ms: i64, hook: &str, lag_s: i64, plugin: &str, error: &str) -> Self {
        let webhooks = vec![Hook { name: hook.to_owned(), lag_s, dead: 0 }];
        Self { now_ms, webhooks, plugins: vec![Plugin { name: plugin.to_owned(), error: error.to_owned() }], ..self }
    }

    /// Returns whether the figures are recent enough to include the effect of this pause on clients.
    pub(super) fn counts(&self, pause: &Pause) -> bool {
        let Some(end_ms) = pause.to_ms else { return false };
        // A pause with an end in the future is from before the clock was set back.
        end_ms > self.now_ms + 60_000 || self.read_ms.is_some_and(|read_ms| read_ms >= end_ms + SETTLED_MS)
    }

    /// Returns whether no process has ended or come back since this data was read.
    fn is_of(&self, now: Option<&Snapshot>) -> bool {
        let (Some(then), Some(now)) = (&self.status, now) else { return self.status.is_none() && now.is_none() };
        let life = |one: &InstanceStatus| (one.generation, works(one.state()));
        let same = |(one, other): (&InstanceStatus, &InstanceStatus)| one.name == other.name && life(one) == life(other);
        then.instances.len() == now.instances.len() && then.instances.iter().zip(&now.instances).all(same)
    }
}

/// State of the node at one time.
#[derive(Debug, Clone, Default)]
pub struct Picture {
    /// `None`: the supervisor does not answer.
    pub status: Option<Arc<Snapshot>>,
    /// Nodes of the cluster and their state, from the last answer of the cluster daemon.
    pub nodes: Option<Arc<NodesReply>>,
    pub(crate) sample: Arc<Sample>,
    /// Time of the newest row of figures in the sample.
    row_ms: Option<i64>,
    /// When the state of the processes was read.
    pub asked: Option<Instant>,
}

impl Picture {
    /// Returns whether nothing has changed: there is no operation, and every process is ready and of the same generation.
    fn is_quiet(&self, table: &Table) -> bool {
        let Some(status) = &self.status else { return false };
        let is_same = |row: &Row| {
            let seen = status.instances.iter().find(|one| one.generation == row.generation && one.name == row.name.to_string());
            row.state == State::Ready && seen.is_some_and(|one| one.state() == State::Ready)
        };
        status.ops.is_empty() && table.instances().count() == status.instances.len() && table.instances().all(is_same)
    }
}

/// Cached explanation of a process's state: name of the process, time of the [`Picture`] that it belongs to, and the answer.
type Explained = (String, Option<Instant>, Arc<WhyReply>);

/// A rendered part of the page: language and span, the sample that it shows, and the HTML.
type Drawn = ((Lang, Span), Arc<Sample>, Arc<str>);

/// The last state of the node, shared by all viewers.
#[derive(Debug, Clone, Default)]
pub struct Seen {
    picture: Arc<Mutex<Picture>>,
    drawn: Arc<parking_lot::Mutex<Vec<Drawn>>>,
    reasons: Arc<parking_lot::Mutex<Vec<Explained>>>,
}

impl Seen {
    /// Returns the last picture, or a new one if that is too old. Concurrent readers get the same one.
    pub async fn look(&self, pages: &Pages, visit: &Visit) -> Picture {
        self.look_as(pages, pages.control.of(&visit.operator), visit.is_whole()).await
    }

    /// Returns a new picture, read without an operator's name. Used for alerts.
    pub async fn watch(&self, pages: &Pages) -> Picture {
        self.look_as(pages, pages.control.own(), true).await
    }

    async fn look_as(&self, pages: &Pages, mut supervisor: Supervisor, anew: bool) -> Picture {
        let began = Instant::now();
        let mut kept = self.picture.lock().await;
        let sample_ms = i64::try_from(PAST_EVERY.as_millis()).unwrap_or(i64::MAX);
        let (now_ms, table) = (unix_ms().div_euclid(sample_ms) * sample_ms, pages.table.get());
        // A new sample begins when new figures arrive. If none arrive, it begins a little later.
        let is_due = pages.past.read_ms() != kept.row_ms || (now_ms - kept.sample.now_ms).abs() > sample_ms;
        let age = if anew {
            Duration::ZERO
        } else if !is_due && kept.is_quiet(&table) {
            STATUS_QUIET
        } else {
            STATUS_FRESH
        };
        if kept.asked.is_some_and(|asked| asked + age >= began) {
            return kept.clone();
        }
        let asked = Instant::now();
        let (status, nodes) =
            join(answer(supervisor.status(StatusRequest::default())), timeout(OTHERS_WITHIN, pages.monitor.nodes())).await;
        if let Ok(Ok(nodes)) = nodes {
            kept.nodes = Some(Arc::new(nodes));
        }
        kept.status = status.ok().or_else(|| if pages.control.is_there() { None } else { of_table(&pages.table.get()) }).map(Arc::new);
        if is_due || !kept.sample.is_of(kept.status.as_deref()) {
            let last = kept.sample.events.last().map_or(0, |event| event.wall_ms);
            let (events, plugins, backup_ms) = join3(events(supervisor, now_ms, last), plugins(pages), backup(pages)).await;
            let mut all = Arc::clone(&kept.sample.events);
            keep(Arc::make_mut(&mut all), events, now_ms - EVENTS_MS);
            let lives = lives(&all);
            // Read this time before the sums. If a new row arrives in between, the next check calculates them again.
            kept.row_ms = pages.past.read_ms();
            kept.sample = Arc::new(Sample {
                status: kept.status.clone(),
                events: all,
                lives,
                plugins,
                backup_ms,
                counted_since_ms: kept.nodes.as_ref().filter(|nodes| nodes.nodes.len() > 1).map(|_| pages.past.began_ms()),
                ..sample(pages, now_ms, kept.sample.used)
            });
        }
        kept.asked = Some(asked);
        kept.clone()
    }

    /// Returns the supervisor's explanation of a process's state. Uses the cached one if it belongs to the picture taken at `look`, and otherwise
    /// awaits `ask`.
    pub(crate) async fn reasons(&self, name: &str, look: Option<Instant>, ask: impl Future<Output = WhyReply>) -> Arc<WhyReply> {
        let known = self.reasons.lock().iter().find(|(of, at, _)| of == name && *at == look).map(|(.., said)| Arc::clone(said));
        if let Some(said) = known {
            return said;
        }
        let said = Arc::new(ask.await);
        let mut kept = self.reasons.lock();
        kept.retain(|(of, at, _)| *at == look && of != name);
        kept.push((name.to_owned(), look, Arc::clone(&said)));
        said
    }

    /// Renders a part that depends only on the sample, once for all readers.
    pub(super) fn drawn(&self, key: (Lang, Span), sample: &Arc<Sample>, draw: impl FnOnce() -> askama::Result<String>) -> Arc<str> {
        let mut drawn = self.drawn.lock();
        if let Some((.., part)) = drawn.iter().find(|(of, at, _)| *of == key && Arc::ptr_eq(at, sample)) {
            return Arc::clone(part);
        }
        let part: Arc<str> =
            draw().inspect_err(|err| tracing::error!(%err, "a part of the overview could not be drawn")).unwrap_or_default().into();
        drawn.retain(|(of, ..)| *of != key);
        drawn.push((key, Arc::clone(sample), Arc::clone(&part)));
        part
    }
}

/// Reads the events since `last`, the time of the last known event.
async fn events(mut supervisor: Supervisor, now_ms: i64, last: i64) -> Vec<Event> {
    // Request a little more than is missing, because clocks are read at different moments. Sequence numbers show which events are known.
    let since_ms = (now_ms - last + 30_000).clamp(0, EVENTS_MS).unsigned_abs();
    let read = async {
        let mut stream = supervisor.events(EventsRequest { since_ms, ..EventsRequest::default() }).await?.into_inner();
        let mut events = Vec::new();
        while let Some(event) = stream.message().await? {
            events.push(event);
        }
        Ok::<_, tonic::Status>(events)
    };
    timeout(PAGE_DEADLINE, read).await.ok().and_then(Result::ok).unwrap_or_default()
}

/// Adds new events and removes old ones.
fn keep(kept: &mut Vec<Event>, events: Vec<Event>, oldest_ms: i64) {
    let known = kept.last().map_or(0, |event| event.seq);
    // If the sequence numbers start again, the events are from another log.
    if events.last().is_some_and(|event| event.seq < known) {
        kept.clear();
    }
    let known = kept.last().map_or(0, |event| event.seq);
    kept.extend(events.into_iter().filter(|event| event.seq > known));
    kept.retain(|event| event.wall_ms >= oldest_ms);
}

/// Returns the plugins that fail.
async fn plugins(pages: &Pages) -> Vec<Plugin> {
    let asked = pages.plugins.call(|mut host| async move { host.list(plugin::ListRequest::default()).await });
    let found = timeout(OTHERS_WITHIN, asked).await.ok().and_then(Result::ok).map_or_else(Vec::new, |reply| reply.plugins);
    let failing = found.into_iter().filter(|one| one.status() == plugin::Status::Error);
    failing.map(|one| Plugin { name: if one.no.is_empty() { one.name } else { one.no }, error: one.last_error }).collect()
}

/// Returns the time of the last backup.
async fn backup(pages: &Pages) -> Option<u64> {
    timeout(OTHERS_WITHIN, pages.monitor.groups()).await.ok()?.ok().map(|reply| reply.backup_ms)
}

/// Collects the data that is available in this process, without calling others.
fn sample(pages: &Pages, now_ms: i64, was_used: bool) -> Sample {
    let (config, past) = (&pages.config, &pages.past);
    let read_ms = past.read_ms();
    let (hour, day) = (past.stretch(now_ms, 3_600_000, 60), past.stretch(now_ms, 86_400_000, 24));
    let now = past.now(now_ms);
    let used = was_used || {
        let week = past.stretch(now_ms, EVENTS_MS, 168);
        [Series::Clients, Series::Accepted, Series::Stored].into_iter().any(|series| hour.sum(series) + week.sum(series) > 0.0)
    };
    Sample {
        now_ms,
        read_ms: read_ms.filter(|_| now.is_none_or(|now| !now.get(Series::Clients).is_nan())),
        dropped: whole(hour.sum(Series::Dropped)),
        late: whole(hour.sum(Series::Late)),
        // Unknown until a new history has its first row.
        unused: now.is_some() && !used,
        used,
        in_service: config.release,
        open_logins: config.release && !config.shown.token_auth_on,
        free_bytes: now.map(|now| now.get(Series::DiskFree)).filter(|free| !free.is_nan()).map(whole),
        full_in_ms: full_in(&day.line(Series::DiskFree), u64::from(day.step_s) * 1000),
        webhooks: hooks(&pages.registry.gather()),
        undecided: undecided(pages),
        ..Sample::default()
    }
}

fn undecided(pages: &Pages) -> Vec<Undecided> {
    let (config, metrics) = (&pages.config, &pages.metrics);
    let refuses = config.before_send.on_timeout == OnTimeout::Refuse;
    let hook = if metrics.hook_is_silent() {
        Some(Undecided::Hook { refuses })
    } else {
        metrics.hook_last.why().map(|_| Undecided::HookMisread { refuses })
    };
    let source = if metrics.datasource_is_silent() {
        Some(Undecided::Source)
    } else {
        metrics.datasource_last.why().map(|_| Undecided::SourceMisread)
    };
    hook.into_iter().chain(source).collect()
}

/// Returns how long the free disk space will last if it shrinks as it did between the first and the last value. Needs the values of a whole day,
/// because other programs write and delete at certain times of the day. `free`: one value for each hour.
fn full_in(free: &[f32], step_ms: u64) -> Option<u64> {
    let mut known = free.iter().enumerate().filter(|(_, free)| !free.is_nan());
    let ((begin, most), (end, least)) = (known.next()?, known.next_back()?);
    let steps = (end - begin) as f32;
    (steps >= DAY_STEPS && most > least).then(|| whole(least / ((most - least) / steps)).saturating_mul(step_ms))
}

/// Reads the webhook endpoints from the metrics of this process.
fn hooks(page: &str) -> Vec<Hook> {
    let mut hooks: Vec<Hook> = Vec::new();
    for line in page.lines() {
        let Some((series, rest)) = line.split_once("{endpoint=\"") else { continue };
        let Some((name, value)) = rest.rsplit_once("\"} ") else { continue };
        let value = value.parse().unwrap_or(0);
        let at = hooks.iter().position(|hook| hook.name == name).unwrap_or_else(|| {
            hooks.push(Hook { name: name.to_owned(), lag_s: 0, dead: 0 });
            hooks.len() - 1
        });
        match (series, hooks.get_mut(at)) {
            ("wk_api_webhook_lag_seconds", Some(hook)) => hook.lag_s = value,
            ("wk_api_webhook_dead", Some(hook)) => hook.dead = value,
            _ => {}
        }
    }
    hooks
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_are_kept_once_each() {
        let event = |seq: u64| Event { seq, wall_ms: seq.cast_signed() * 10, ..Event::default() };
        let mut kept = Vec::new();
        keep(&mut kept, [1, 2, 3].map(event).to_vec(), 0);
        keep(&mut kept, [2, 3, 4].map(event).to_vec(), 15);
        assert_eq!(kept, [2, 3, 4].map(event));
        keep(&mut kept, [1, 2].map(event).to_vec(), 0);
        assert_eq!(kept, [1, 2].map(event), "the log was removed");
    }

    #[test]
    fn a_node_is_quiet_until_a_process_changes() {
        use wk_proto::node::v1::{Instance, Table as Told};
        let table = |generation, state: State| {
            let instance = Instance { name: "api@0".into(), generation, state: state.into(), ..Instance::default() };
            Table::from(Told { epoch: 3, instances: vec![instance], ..Told::default() })
        };
        let one = InstanceStatus { name: "api@0".into(), generation: 2, state: State::Ready.into(), ..InstanceStatus::default() };
        let seen = Picture { status: Some(Arc::new(Snapshot { instances: vec![one], ..Snapshot::default() })), ..Picture::default() };
        assert!(seen.is_quiet(&table(2, State::Ready)));
        let sample = Sample { status: seen.status.clone(), ..Sample::default() };
        let now = |generation, state: State| {
            let one = InstanceStatus { name: "api@0".into(), generation, state: state.into(), ..InstanceStatus::default() };
            Snapshot { instances: vec![one], ..Snapshot::default() }
        };
        assert!(sample.is_of(Some(&now(2, State::Degraded))) && !sample.is_of(Some(&now(2, State::Draining))));
        assert!(!sample.is_of(Some(&now(3, State::Ready))) && !sample.is_of(None));
        assert!(!seen.is_quiet(&table(3, State::Ready)) && !seen.is_quiet(&table(2, State::Draining)) && !seen.is_quiet(&Table::default()));
        assert!(!Picture::default().is_quiet(&table(2, State::Ready)));
    }

    #[test]
    fn a_disk_that_fills_is_full_one_day() {
        let mut gigabytes: Vec<f32> = (0..24_u8).map(|hour| 100.0 - f32::from(hour)).collect();
        gigabytes[23] = f32::NAN;
        assert_eq!(full_in(&gigabytes, 3_600_000), Some(78 * 3_600_000));
        assert_eq!(
            (full_in(&gigabytes[1..], 1), full_in(&[5.0; 24], 1), full_in(&[], 1)),
            (None, None, None),
            "not yet a day, or no change"
        );
    }

    #[test]
    fn webhooks_are_found_in_the_metrics() {
        let page = "# HELP x\nwk_api_webhook_lag_seconds{endpoint=\"main\"} 70\nwk_api_webhook_dead{endpoint=\"main\"} 2\nother 5\n";
        assert_eq!(hooks(page), [Hook { name: "main".into(), lag_s: 70, dead: 2 }]);
    }
}
