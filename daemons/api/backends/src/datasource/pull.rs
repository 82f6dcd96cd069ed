//! Reads the settings and members of channels from the backend (`datasource.pull`), and stores them as if the backend
//! had sent them.
//!
//! If a channel is not stored here yet, its messages wait until its data has been read. Messages of known channels do
//! not wait. Only differences are written, because adding an existing member again would mark all messages as read for
//! this member. The channel's own row is written last: once it exists, the lists count as complete.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use serde_json::json;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use wk_business::channels::{ChannelTarget, read_list};
use wk_business::error::GENERIC_FAILURE;
use wk_business::metrics::LastResponse;
use wk_business::node::Node;
use wk_config::Pull as PullKind;
use wk_link::hook_responses::RequestOrigin;
use wk_link::item::DatasourceOutcome;
use wk_link::{Delivery, Peer};
use wk_os::clock::unix_ms;
use wk_proto::cluster::v1::List;
use wk_telemetry::{Damaged, LogRateLimiter};

use super::channel_flags::{self, ChannelFlags};
use super::{DatasourceClient, DatasourceError};
use crate::hooks::Responder;
use crate::limits::{PULL_CONCURRENCY, PULL_QUEUE_CAPACITY, PULL_TIMEOUT};
use crate::webhook::sender::SenderError;

pub use on_read::OnReadPuller;

mod on_read;

static FAILURE_LOG_LIMIT: LogRateLimiter = LogRateLimiter::every(Duration::from_secs(5));

/// Request of a worker for the data of one channel.
#[derive(Debug)]
struct PendingPull {
    requester: RequestOrigin,
    channel_id: String,
    channel_type: u8,
    queued_at: Instant,
}

/// Receives the requests of all channel workers.
#[derive(Debug)]
pub struct PullHandler {
    tx: Option<mpsc::Sender<PendingPull>>,
    responder: Responder,
}

impl PullHandler {
    /// Accepts a request. If this process has no backend configured, the request is answered at once. This happens only
    /// for a moment, while worker and api have different configurations.
    pub fn accept(&self, peer: &Peer, item: &Delivery) {
        let Ok((requester, pull)) = RequestOrigin::decode_datasource(peer, item) else {
            Damaged::LinkItem.increment();
            tracing::error!(sender = peer.name(), "a request for channel data cannot be decoded");
            return peer.settle(item.position);
        };
        let Some(tx) = &self.tx else {
            return self.responder.hook_responder.send_datasource_response(
                &self.responder.links,
                requester,
                DatasourceOutcome::Stored,
            );
        };
        // When the queue is full, the worker times out, and asks again with a later message.
        drop(tx.try_send(PendingPull {
            requester,
            channel_id: pull.channel_id.to_owned(),
            channel_type: pull.channel_type.0,
            queued_at: Instant::now(),
        }));
    }
}

/// Reads the data from the backend, and answers the workers.
#[derive(Debug)]
pub struct PullWorker {
    client: DatasourceClient,
    pull_kinds: Vec<PullKind>,
    rx: mpsc::Receiver<PendingPull>,
    responder: Responder,
    last_response: LastResponse,
}

/// Creates the receiver of requests and, if `datasource.pull` is set, the task that answers them. `last_response` gets
/// the result of each request.
///
/// # Errors
/// [`SenderError::Client`].
pub fn open(
    config: &wk_config::Datasource,
    responder: Responder,
    last_response: LastResponse,
) -> Result<(PullHandler, Option<PullWorker>), SenderError> {
    if config.pull.is_empty() {
        return Ok((PullHandler { tx: None, responder }, None));
    }
    let (tx, rx) = mpsc::channel(PULL_QUEUE_CAPACITY);
    let worker = PullWorker {
        client: DatasourceClient::new(config.addr.expose())?,
        pull_kinds: config.pull.clone(),
        rx,
        responder: responder.clone(),
        last_response,
    };
    Ok((PullHandler { tx: Some(tx), responder }, Some(worker)))
}

impl PullWorker {
    /// Creates the counterpart for the port for clients.
    pub fn on_read_puller(&self, node: Arc<dyn Node>) -> Arc<OnReadPuller> {
        OnReadPuller::new(ChannelPuller {
            client: self.client.clone(),
            pull_kinds: self.pull_kinds.clone(),
            node,
            last_response: self.last_response.clone(),
        })
    }

    /// Runs until it is dropped. When this process ends, the workers repeat unanswered requests to the next api
    /// process.
    pub async fn run(mut self, node: Arc<dyn Node>) {
        let puller = Arc::new(ChannelPuller {
            client: self.client,
            pull_kinds: self.pull_kinds,
            node,
            last_response: self.last_response,
        });
        let mut in_flight = JoinSet::new();
        while let Some(pull) = self.rx.recv().await {
            if in_flight.len() >= PULL_CONCURRENCY {
                in_flight.join_next().await;
            }
            if pull.queued_at.elapsed() >= PULL_TIMEOUT {
                // The worker has given up, and asks again.
                continue;
            }
            let puller = Arc::clone(&puller);
            let responder = self.responder.clone();
            in_flight.spawn(async move { puller.handle(pull, &responder).await });
            while in_flight.try_join_next().is_some() {}
        }
    }
}

struct ChannelPuller {
    client: DatasourceClient,
    pull_kinds: Vec<PullKind>,
    node: Arc<dyn Node>,
    last_response: LastResponse,
}

impl ChannelPuller {
    async fn handle(
        &self,
        PendingPull { requester, channel_id, channel_type, .. }: PendingPull,
        responder: &Responder,
    ) {
        let target = ChannelTarget::new_unvalidated(&channel_id, channel_type);
        let respond = |requester, pull_outcome| {
            responder.hook_responder.send_datasource_response(&responder.links, requester, pull_outcome)
        };
        let pull_outcome = match target.read_info_to_replace(&*self.node).await {
            Ok(Some(_)) => {
                respond(requester, DatasourceOutcome::Stored);
                return drop(
                    self.refresh(target).await.inspect_err(|failure| log_failure(failure, &channel_id, channel_type)),
                );
            }
            Ok(None) => self.refresh(target).await,
            Err(err) => Err(err.into()),
        };
        respond(
            requester,
            pull_outcome
                .inspect_err(|failure| log_failure(failure, &channel_id, channel_type))
                .unwrap_or(DatasourceOutcome::Failed),
        );
    }

    /// Reads the channel's data from the backend and stores the differences.
    async fn refresh(&self, target: ChannelTarget<'_>) -> Result<DatasourceOutcome, DatasourceError> {
        let result = timeout(PULL_TIMEOUT, self.sync_channel(target)).await.unwrap_or(Err(DatasourceError::Timeout));
        match &result {
            Ok(_) => self.last_response.record_valid(),
            Err(DatasourceError::InvalidFlags(err)) => {
                self.last_response.record_malformed(&format!("getChannelInfo: {err}"))
            }
            Err(failure @ (DatasourceError::Json(_) | DatasourceError::TooLarge)) => {
                self.last_response.record_malformed(&failure.to_string())
            }
            Err(DatasourceError::Http(_) | DatasourceError::Status(_) | DatasourceError::Timeout) => {
                self.last_response.record_missing()
            }
            // The node itself has failed.
            Err(DatasourceError::Api(_) | DatasourceError::Storage(_)) => {}
        }
        result
    }

    async fn sync_channel(&self, target: ChannelTarget<'_>) -> Result<DatasourceOutcome, DatasourceError> {
        let node = &*self.node;
        let params = || json!({"channel_id": target.id(), "channel_type": target.kind()});
        let old_row = target.read_info_to_replace(node).await?;
        let mut flags = ChannelFlags::default();
        if self.pull_kinds.contains(&PullKind::ChannelInfo) {
            let response = self.client.call("getChannelInfo", params()).await?;
            flags = channel_flags::parse(&response)?;
        }
        let lists = [
            (PullKind::Subscribers, "getSubscribers", List::Subscribers),
            (PullKind::Blacklist, "getBlacklist", List::Deny),
            (PullKind::Whitelist, "getWhitelist", List::Allow),
        ];
        // An empty blacklist or whitelist removes members only if the backend has just returned subscribers. Backends
        // also send empty lists for channels that they do not know. An empty list of subscribers never removes anybody.
        let mut has_members = false;
        let mut is_known = old_row.is_some() || flags.is_any_set();
        for (_, cmd, list) in lists.into_iter().filter(|(kind, ..)| self.pull_kinds.contains(kind)) {
            // Read the stored list first, so that a change that the backend sends meanwhile is not undone.
            let stored = read_list(node, list, target.id(), target.kind(), GENERIC_FAILURE)
                .await
                .map_err(DatasourceError::Api)?;
            let stored: BTreeSet<String> = stored.into_iter().map(|member| member.uid).collect();
            let remote = self.client.fetch_uids(cmd, params()).await?;
            is_known |= !remote.is_empty();
            has_members |= list == List::Subscribers && !remote.is_empty();
            let removable = if remote.is_empty() && !has_members { &remote } else { &stored };
            for (is_add, uids) in [(true, remote.difference(&stored)), (false, removable.difference(&remote))] {
                let uids: Vec<String> = uids.cloned().collect();
                if !uids.is_empty() {
                    target.change_members(node, Vec::new(), list, is_add, &uids).await?;
                }
            }
        }
        let mut new_row = old_row.clone().unwrap_or_default();
        flags.apply_to(&mut new_row, self.pull_kinds.contains(&PullKind::Subscribers).then_some(has_members));
        if is_known && old_row.as_ref() != Some(&new_row) {
            new_row.updated_at_ms = unix_ms();
            new_row.created_at_ms = old_row.map_or(new_row.updated_at_ms, |row| row.created_at_ms);
            target.submit(node, vec![target.put_command(&new_row)]).await?;
        }
        Ok(if is_known { DatasourceOutcome::Stored } else { DatasourceOutcome::NotFound })
    }
}

fn log_failure(failure: &DatasourceError, channel_id: &str, channel_type: u8) {
    if let Some(suppressed) = FAILURE_LOG_LIMIT.check() {
        let cause = std::error::Error::source(failure).map(ToString::to_string);
        tracing::warn!(%failure, cause, channel_id, channel_type, suppressed,
            "rows were not read from the datasource (datasource.pull)");
    }
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;
    use serde_json::Value;
    use wk_business::direct_node::DirectNode;
    use wk_testkit::fake_cluster::FakeCluster;

    use super::*;

    fn empty_node() -> Arc<DirectNode<FakeCluster>> {
        Arc::new(DirectNode::new(FakeCluster::default(), FakeCluster::respond))
    }

    /// Starts a backend whose responses the test can change, and creates a [`ChannelPuller`] that reads from it.
    async fn start_puller(cluster: &Arc<DirectNode<FakeCluster>>) -> (ChannelPuller, Arc<Mutex<Value>>) {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/", listener.local_addr().unwrap());
        let responses: Arc<Mutex<Value>> = Arc::default();
        let shared = Arc::clone(&responses);
        let handler = move |request: String| {
            let request: Value = serde_json::from_str(&request).unwrap();
            let response = shared.lock()[request["cmd"].as_str().unwrap()].to_string();
            async move { response }
        };
        tokio::spawn(axum::serve(listener, axum::Router::new().route("/", axum::routing::post(handler))).into_future());
        let pull_kinds = vec![PullKind::ChannelInfo, PullKind::Subscribers, PullKind::Blacklist, PullKind::Whitelist];
        let node = Arc::clone(cluster) as Arc<dyn Node>;
        (
            ChannelPuller {
                client: DatasourceClient::new(&url).unwrap(),
                pull_kinds,
                node,
                last_response: LastResponse::default(),
            },
            responses,
        )
    }

    #[tokio::test]
    async fn empty_response_removes_no_members() {
        let cluster = empty_node();
        let (puller, responses) = start_puller(&cluster).await;
        let team = ChannelTarget::new_unvalidated("team", 2);
        let pull_with = async |subscribers: Value, denied: Value, info: Value| {
            *responses.lock() = json!({"getSubscribers": subscribers, "getBlacklist": denied, "getWhitelist": [],
                "getChannelInfo": info});
            puller.refresh(team).await.unwrap();
            let mut lists = Vec::new();
            for list in [List::Subscribers, List::Deny] {
                let members = read_list(&*cluster, list, "team", 2, GENERIC_FAILURE).await.unwrap();
                lists.push(members.into_iter().map(|member| member.uid).collect::<Vec<_>>().join(" "));
            }
            (lists.join(", "), team.read_info(&*cluster).await.unwrap().unwrap().ban)
        };
        let unchanged = ("ann ben, eve".to_owned(), true);
        assert_eq!(pull_with(json!(["ann", "ben"]), json!(["eve"]), json!({"ban": 1})).await, unchanged);
        for empty in [json!([]), json!(null), json!([""])] {
            assert_eq!(
                pull_with(empty.clone(), json!([]), json!({})).await,
                unchanged,
                "{empty}: a backend that has lost its database"
            );
        }
        assert_eq!(
            pull_with(json!(["ann"]), json!([]), json!({"ban": 0})).await,
            ("ann, ".into(), false),
            "the backend knows the channel, so its empty deny list applies"
        );
    }

    #[tokio::test]
    async fn records_the_state_of_the_last_response() {
        let (mut puller, responses) = start_puller(&empty_node()).await;
        let team = ChannelTarget::new_unvalidated("team", 2);
        *responses.lock() = json!({"getSubscribers": {"ann": 1}});
        assert!(puller.refresh(team).await.is_err());
        assert!(puller.last_response.parse_error().is_some());
        *responses.lock() = json!({});
        assert!(puller.refresh(team).await.is_ok());
        assert!(puller.last_response.parse_error().is_none());
        let addr = wk_testkit::reserved_port::ReservedPort::new().unwrap();
        puller.client = DatasourceClient::new(&format!("http://{addr}/")).unwrap();
        assert!(puller.refresh(team).await.is_err());
        assert!(puller.last_response.is_missing());
    }

    #[tokio::test]
    async fn unknown_channel_is_neither_created_nor_reopened() {
        let cluster = empty_node();
        let (puller, responses) = start_puller(&cluster).await;
        let team = ChannelTarget::new_unvalidated("team", 2);
        let pull_with = async |subscribers: Value, info: Value| {
            *responses.lock() =
                json!({"getSubscribers": subscribers, "getBlacklist": [], "getWhitelist": [], "getChannelInfo": info});
            puller.refresh(team).await.unwrap()
        };
        let unset = json!({"large": 0, "ban": 0, "disband": 0});
        assert_eq!(pull_with(json!([]), unset.clone()).await, DatasourceOutcome::NotFound);
        assert_eq!(team.read_info(&*cluster).await.unwrap(), None, "it is asked again soon");

        let restriction = Some(wk_proto::cluster::v1::RestrictionDetails {
            reason: "spam".into(),
            by: "ann".into(),
            ..Default::default()
        });
        let closed_row = wk_proto::cluster::v1::ChannelInfoRow {
            ban: true,
            disband: true,
            large: true,
            banned: restriction,
            ..Default::default()
        };
        team.submit(&*cluster, vec![team.put_command(&closed_row)]).await.unwrap();
        for info in [unset.clone(), json!({"ban": 0}), json!({"name": "team"})] {
            assert_eq!(pull_with(json!([]), info.clone()).await, DatasourceOutcome::Stored);
            assert_eq!(team.read_info(&*cluster).await.unwrap(), Some(closed_row.clone()), "{info}");
        }
        pull_with(json!(["ann"]), unset.clone()).await;
        let reopened_row = team.read_info(&*cluster).await.unwrap().unwrap();
        assert_eq!(
            (reopened_row.disband, reopened_row.large),
            (false, false),
            "the backend knows the channel, so its flags apply"
        );
        assert_eq!(
            (reopened_row.ban, &reopened_row.banned),
            (true, &closed_row.banned),
            "the ban of an operator stays"
        );

        // A backend that is only asked for the flags lifts its own bans, but not those of operators.
        let puller = ChannelPuller { pull_kinds: vec![PullKind::ChannelInfo], ..puller };
        *responses.lock() = json!({"getChannelInfo": unset});
        for (row, is_banned) in
            [(closed_row.clone(), true), (wk_proto::cluster::v1::ChannelInfoRow { banned: None, ..closed_row }, false)]
        {
            team.submit(&*cluster, vec![team.put_command(&row)]).await.unwrap();
            puller.refresh(team).await.unwrap();
            let row = team.read_info(&*cluster).await.unwrap().unwrap();
            assert_eq!((row.ban, row.disband), (is_banned, true), "a deleted group stays closed");
        }
    }
}
