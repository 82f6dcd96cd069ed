//! Reads the settings and members of channels from the backend (`datasource.pull`), and stores them as if the backend had sent them.
//!
//! If a channel is not stored here yet, its messages wait until its data has been read. Messages of known channels do not wait. Only differences are
//! written, because adding an existing member again would mark all messages as read for this member. The channel's own row is written last: once it
//! exists, the lists count as complete.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use serde_json::json;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use wk_business::channels::{Target, read_list};
use wk_business::error::INTERNAL;
use wk_business::metrics::LastAnswer;
use wk_business::node::Node;
use wk_business::text::unix_ms;
use wk_config::Pull as Kind;
use wk_link::item::Found;
use wk_link::verdicts::Asker;
use wk_link::{Delivery, Peer};
use wk_proto::cluster::v1::List;
use wk_telemetry::RateLimited;

use super::info::{self, Info};
use super::{Failure, Source};
use crate::hooks::Back;
use crate::limits::{PULL_DEADLINE, PULLS_MAX, PULLS_WAITING_MAX};
use crate::webhook::sender::SenderError;

pub use readers::ReaderPulls;

mod readers;

static FAILURES: RateLimited = RateLimited::every(Duration::from_secs(5));

/// Request of a worker for the data of one channel.
#[derive(Debug)]
struct Wanted {
    asker: Asker,
    id: String,
    kind: u8,
    since: Instant,
}

/// Receives the requests of all channel workers.
#[derive(Debug)]
pub struct Pulls {
    line: Option<mpsc::Sender<Wanted>>,
    back: Back,
}

impl Pulls {
    /// Accepts a request. If this process has no backend configured, the request is answered at once. This happens only for a moment, while worker
    /// and api have different configurations.
    pub fn take(&self, peer: &Peer, item: &Delivery) {
        let Ok((asker, pull)) = Asker::of_pull(peer, item) else {
            tracing::error!(sender = peer.name(), "a request for channel data cannot be decoded");
            return peer.settle(item.position);
        };
        let Some(line) = &self.line else { return self.back.verdicts.tell_found(&self.back.links, asker, Found::Rows) };
        // When the queue is full, the worker times out, and asks again with a later message.
        drop(line.try_send(Wanted { asker, id: pull.channel_id.to_owned(), kind: pull.channel_type.0, since: Instant::now() }));
    }
}

/// Reads the data from the backend, and answers the workers.
#[derive(Debug)]
pub struct PullWorker {
    source: Source,
    kinds: Vec<Kind>,
    wanted: mpsc::Receiver<Wanted>,
    back: Back,
    last: LastAnswer,
}

/// Creates the receiver of requests and, if `datasource.pull` is set, the task that answers them. `last` gets the result of each request.
///
/// # Errors
/// [`SenderError::Client`].
pub fn open(config: &wk_config::Datasource, back: Back, last: LastAnswer) -> Result<(Pulls, Option<PullWorker>), SenderError> {
    if config.pull.is_empty() {
        return Ok((Pulls { line: None, back }, None));
    }
    let (line, wanted) = mpsc::channel(PULLS_WAITING_MAX);
    let answers = PullWorker { source: Source::new(&config.addr)?, kinds: config.pull.clone(), wanted, back: back.clone(), last };
    Ok((Pulls { line: Some(line), back }, Some(answers)))
}

impl PullWorker {
    /// Creates the counterpart for the port for clients.
    pub fn for_readers(&self, node: Arc<dyn Node>) -> Arc<ReaderPulls> {
        ReaderPulls::new(Rows { source: self.source.clone(), kinds: self.kinds.clone(), node, last: self.last.clone() })
    }

    /// Runs until it is dropped. When this process ends, the workers repeat unanswered requests to the next api process.
    pub async fn run(mut self, node: Arc<dyn Node>) {
        let rows = Arc::new(Rows { source: self.source, kinds: self.kinds, node, last: self.last });
        let mut under_way = JoinSet::new();
        while let Some(wanted) = self.wanted.recv().await {
            if under_way.len() >= PULLS_MAX {
                under_way.join_next().await;
            }
            if wanted.since.elapsed() >= PULL_DEADLINE {
                // The worker has given up, and asks again.
                continue;
            }
            let (rows, back) = (Arc::clone(&rows), self.back.clone());
            under_way.spawn(async move { rows.answer(wanted, &back).await });
            while under_way.try_join_next().is_some() {}
        }
    }
}

struct Rows {
    source: Source,
    kinds: Vec<Kind>,
    node: Arc<dyn Node>,
    last: LastAnswer,
}

impl Rows {
    async fn answer(&self, Wanted { asker, id, kind, .. }: Wanted, back: &Back) {
        let target = Target::of_channel(&id, kind);
        let tell = |asker, found| back.verdicts.tell_found(&back.links, asker, found);
        let found = match target.info(&*self.node).await {
            Ok(Some(_)) => {
                tell(asker, Found::Rows);
                return drop(self.refresh(target).await.inspect_err(|failure| complain(failure, &id, kind)));
            }
            Ok(None) => self.refresh(target).await,
            Err(err) => Err(err.into()),
        };
        tell(asker, found.inspect_err(|failure| complain(failure, &id, kind)).unwrap_or(Found::Failed));
    }

    /// Reads the channel's data from the backend and stores the differences.
    async fn refresh(&self, target: Target<'_>) -> Result<Found, Failure> {
        let done = timeout(PULL_DEADLINE, self.compare(target)).await.unwrap_or(Err(Failure::Late));
        match &done {
            Ok(_) => self.last.good(),
            Err(Failure::Info(err)) => self.last.misread(&format!("getChannelInfo: {err}")),
            Err(failure @ (Failure::Json(_) | Failure::Large)) => self.last.misread(&failure.to_string()),
            Err(Failure::Http(_) | Failure::Status(_) | Failure::Late) => self.last.missing(),
            // The node itself has failed.
            Err(Failure::Change(_) | Failure::Rows(_)) => {}
        }
        done
    }

    async fn compare(&self, target: Target<'_>) -> Result<Found, Failure> {
        let node = &*self.node;
        let question = || json!({"channel_id": target.id(), "channel_type": target.kind()});
        let old = target.info(node).await?;
        let mut info = Info::default();
        if self.kinds.contains(&Kind::ChannelInfo) {
            let answer = self.source.ask("getChannelInfo", question()).await?;
            info = info::read(&answer)?;
        }
        let lists = [
            (Kind::Subscribers, "getSubscribers", List::Subscribers),
            (Kind::Blacklist, "getBlacklist", List::Deny),
            (Kind::Whitelist, "getWhitelist", List::Allow),
        ];
        // An empty blacklist or whitelist removes members only if the backend has just returned subscribers. Backends also send empty lists for
        // channels that they do not know. An empty list of subscribers never removes anybody.
        let (mut has_members, mut known) = (false, old.is_some() || info.is_set());
        for (_, cmd, list) in lists.into_iter().filter(|(kind, ..)| self.kinds.contains(kind)) {
            // Read the stored list first, so that a change that the backend sends meanwhile is not undone.
            let stored = read_list(node, list, target.id(), target.kind(), INTERNAL).await.map_err(Failure::Change)?;
            let stored: BTreeSet<String> = stored.into_iter().map(|member| member.uid).collect();
            let named = self.source.uids(cmd, question()).await?;
            known |= !named.is_empty();
            has_members |= list == List::Subscribers && !named.is_empty();
            let gone = if named.is_empty() && !has_members { &named } else { &stored };
            for (add, these) in [(true, named.difference(&stored)), (false, gone.difference(&named))] {
                let these: Vec<String> = these.cloned().collect();
                if !these.is_empty() {
                    target.change_members(node, Vec::new(), list, add, &these).await?;
                }
            }
        }
        let mut new = old.clone().unwrap_or_default();
        info.apply(&mut new, self.kinds.contains(&Kind::Subscribers).then_some(has_members));
        if known && old.as_ref() != Some(&new) {
            new.updated_at_ms = unix_ms();
            new.created_at_ms = old.map_or(new.updated_at_ms, |row| row.created_at_ms);
            target.change(node, vec![target.put(&new)]).await?;
        }
        Ok(if known { Found::Rows } else { Found::Nothing })
    }
}

fn complain(failure: &Failure, channel_id: &str, channel_type: u8) {
    if let Some(suppressed) = FAILURES.pass() {
        let cause = std::error::Error::source(failure).map(ToString::to_string);
        tracing::warn!(%failure, cause, channel_id, channel_type, suppressed, "rows were not read from the datasource (datasource.pull)");
    }
}

#[cfg(test)]
mod tests {
    use crate::world::World;
    use parking_lot::Mutex;
    use serde_json::Value;

    use super::*;

    /// Starts a backend whose answers the test can change, and creates a [`Rows`] that reads from it.
    async fn rows(world: &Arc<World>) -> (Rows, Arc<Mutex<Value>>) {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/", listener.local_addr().unwrap());
        let answers: Arc<Mutex<Value>> = Arc::default();
        let known = Arc::clone(&answers);
        let answer = move |question: String| {
            let question: Value = serde_json::from_str(&question).unwrap();
            let answer = known.lock()[question["cmd"].as_str().unwrap()].to_string();
            async move { answer }
        };
        tokio::spawn(axum::serve(listener, axum::Router::new().route("/", axum::routing::post(answer))).into_future());
        let kinds = vec![Kind::ChannelInfo, Kind::Subscribers, Kind::Blacklist, Kind::Whitelist];
        let node = Arc::clone(world) as Arc<dyn Node>;
        (Rows { source: Source::new(&url).unwrap(), kinds, node, last: LastAnswer::default() }, answers)
    }

    #[tokio::test]
    async fn an_empty_answer_removes_nobody_from_a_channel_that_has_members() {
        let world = Arc::new(World::default());
        let (rows, answers) = rows(&world).await;
        let team = Target::of_channel("team", 2);
        let now = async |subscribers: Value, denied: Value, info: Value| {
            *answers.lock() = json!({"getSubscribers": subscribers, "getBlacklist": denied, "getWhitelist": [], "getChannelInfo": info});
            rows.refresh(team).await.unwrap();
            let mut lists = Vec::new();
            for list in [List::Subscribers, List::Deny] {
                let members = read_list(&*world, list, "team", 2, INTERNAL).await.unwrap();
                lists.push(members.into_iter().map(|member| member.uid).collect::<Vec<_>>().join(" "));
            }
            (lists.join(", "), team.info(&*world).await.unwrap().unwrap().ban)
        };
        let all = ("ann ben, eve".to_owned(), true);
        assert_eq!(now(json!(["ann", "ben"]), json!(["eve"]), json!({"ban": 1})).await, all);
        for nothing in [json!([]), json!(null), json!([""])] {
            assert_eq!(now(nothing.clone(), json!([]), json!({})).await, all, "{nothing}: a backend that has lost its database");
        }
        assert_eq!(
            now(json!(["ann"]), json!([]), json!({"ban": 0})).await,
            ("ann, ".into(), false),
            "it knows the channel: nobody is denied"
        );
    }

    #[tokio::test]
    async fn operators_hear_whether_the_last_answer_could_be_used() {
        let (mut rows, answers) = rows(&Arc::new(World::default())).await;
        let team = Target::of_channel("team", 2);
        *answers.lock() = json!({"getSubscribers": {"ann": 1}});
        assert!(rows.refresh(team).await.is_err() && rows.last.why().is_some());
        *answers.lock() = json!({});
        assert!(rows.refresh(team).await.is_ok() && rows.last.why().is_none());
        let place = wk_testkit::place::Place::new().unwrap();
        rows.source = Source::new(&format!("http://{place}/")).unwrap();
        assert!(rows.refresh(team).await.is_err() && rows.last.is_missing());
    }

    #[tokio::test]
    async fn a_backend_that_does_not_know_a_channel_opens_and_creates_none() {
        let world = Arc::new(World::default());
        let (rows, answers) = rows(&world).await;
        let team = Target::of_channel("team", 2);
        let now = async |subscribers: Value, info: Value| {
            *answers.lock() = json!({"getSubscribers": subscribers, "getBlacklist": [], "getWhitelist": [], "getChannelInfo": info});
            rows.refresh(team).await.unwrap()
        };
        let unset = json!({"large": 0, "ban": 0, "disband": 0});
        assert_eq!(now(json!([]), unset.clone()).await, Found::Nothing);
        assert_eq!(team.info(&*world).await.unwrap(), None, "it is asked again soon");

        let bar = Some(wk_proto::cluster::v1::Bar { reason: "spam".into(), by: "ann".into(), ..Default::default() });
        let closed = wk_proto::cluster::v1::ChannelInfoRow { ban: true, disband: true, large: true, banned: bar, ..Default::default() };
        team.change(&*world, vec![team.put(&closed)]).await.unwrap();
        for info in [unset.clone(), json!({"ban": 0}), json!({"name": "team"})] {
            assert_eq!(now(json!([]), info.clone()).await, Found::Rows);
            assert_eq!(team.info(&*world).await.unwrap(), Some(closed.clone()), "{info}");
        }
        now(json!(["ann"]), unset.clone()).await;
        let open = team.info(&*world).await.unwrap().unwrap();
        assert_eq!((open.disband, open.large), (false, false), "it knows the channel");
        assert_eq!((open.ban, &open.banned), (true, &closed.banned), "the ban of an operator stays");

        // A backend that is only asked for the flags lifts its own bans, but not those of operators.
        let rows = Rows { kinds: vec![Kind::ChannelInfo], ..rows };
        *answers.lock() = json!({"getChannelInfo": unset});
        for (row, is_banned) in [(closed.clone(), true), (wk_proto::cluster::v1::ChannelInfoRow { banned: None, ..closed }, false)] {
            team.change(&*world, vec![team.put(&row)]).await.unwrap();
            rows.refresh(team).await.unwrap();
            let row = team.info(&*world).await.unwrap().unwrap();
            assert_eq!((row.ban, row.disband), (is_banned, true), "a deleted group stays closed");
        }
    }
}
