//! The nodes that many runs share.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::SocketAddr;

use anyhow::ensure;
use serde_json::Value;
use tokio::sync::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use wk_testkit::http::Api;
use wk_testkit::node::{Node, NodeOptions};
use wk_testkit::poll::Poller;
use wk_testkit::reserved_port::ReservedPort;
use wk_testkit::shards::wait_spread;
use wk_testkit::tokens::STORED_TOKENS_ONLY;

use crate::outage::Outage;

const SHARD_COUNT: u64 = 4;
/// The raft timeouts are so long that a busy machine does not lose its leader.
const CONFIG: &str = "mode: test\nconnIdleTime: 1h\nclients: {addr: '127.0.0.1:0'}\n\
                      raft: {heartbeat: 500ms, electionMin: 2s, electionMax: 5s}\n";
/// Words for failure, timeout and overload in responses with status 400.
const TRANSIENT_ERRORS: [&str; 3] = ["失败", "超时", "繁忙"];

pub(crate) struct Nodes {
    /// `conversation.userMaxCount`. `None`: the default, which no run reaches.
    pub(crate) chats_max: Option<usize>,
    endpoints: Vec<Endpoint>,
    /// Steps share this lock, and a kill takes it alone. An interrupted request could take effect after later steps.
    kill_lock: RwLock<()>,
    kill_count: Cell<usize>,
    /// How often the runs have met each rare case.
    cases: RefCell<BTreeMap<&'static str, usize>>,
}

pub(crate) struct Endpoint {
    node: Node,
    pub(crate) api: Api,
    pub(crate) client_api_url: String,
    pub(crate) tcp_addr: SocketAddr,
}

impl Nodes {
    pub(crate) async fn start(count: usize, chats_max: Option<usize>) -> anyhow::Result<Self> {
        let ids: Vec<_> = (1001..).take(count).collect();
        let key = chats_max.map(|count| format!("conversation: {{userMaxCount: {count}}}\n")).unwrap_or_default();
        let token = if count > 1 { "  token: sixteen letters.\n" } else { "" };
        let mut seed = String::new();
        let mut endpoints = Vec::new();
        for id in &ids {
            let port = ReservedPort::new()?.leak();
            let extra_yaml = format!(
                "{STORED_TOKENS_ONLY}{CONFIG}{key}cluster:\n  nodeId: {id}\n  slotGroupCount: {SHARD_COUNT}\n  \
                 addr: tcp://127.0.0.1:{port}\n{token}{seed}"
            );
            let node = Node::start(&NodeOptions { extra_yaml }).await?;
            endpoints.push(Endpoint {
                api: node.api().await?,
                client_api_url: format!("http://{}", node.listener_addr("clients").await?),
                tcp_addr: node.tcp_addr().await?,
                node,
            });
            if seed.is_empty() {
                seed = format!("  seed: {id}@127.0.0.1:{port}\n");
            }
        }
        if count > 1 {
            wait_spread(&endpoints[0].node, &ids, SHARD_COUNT).await?;
        }
        Ok(Self {
            chats_max,
            endpoints,
            kill_lock: RwLock::new(()),
            kill_count: Cell::new(0),
            cases: RefCell::default(),
        })
    }

    /// Selects a node by any number.
    pub(crate) fn endpoint(&self, number: usize) -> &Endpoint {
        &self.endpoints[number % self.endpoints.len()]
    }

    pub(crate) fn kill_count(&self) -> usize {
        self.kill_count.get()
    }

    pub(crate) fn count(&self, case: &'static str) {
        *self.cases.borrow_mut().entry(case).or_default() += 1;
    }

    /// Describes what the runs have covered.
    pub(crate) fn report(&self) -> String {
        let cases: Vec<_> = self.cases.borrow().iter().map(|(case, count)| format!(", {count} {case}")).collect();
        format!("{} kills{}", self.kill_count(), cases.concat())
    }

    pub(crate) async fn delay_kills(&self) -> RwLockReadGuard<'_, ()> {
        self.kill_lock.read().await
    }

    /// Waits until no run is in a step. None begins one while the guard exists.
    pub(crate) async fn delay_steps(&self) -> RwLockWriteGuard<'_, ()> {
        self.kill_lock.write().await
    }

    /// Freezes daemons on all nodes, in order to kill them. The caller must [delay steps](Self::delay_steps).
    pub(crate) async fn freeze(&self, instances: &[&str]) -> anyhow::Result<Outage<'_>> {
        self.kill_count.set(self.kill_count() + 1);
        Outage::begin(self.endpoints.iter().map(|endpoint| &endpoint.node).collect(), instances).await
    }

    /// Kills a daemon between the steps of all runs. Their deliveries and RECVACKs may still be in flight.
    pub(crate) async fn kill(&self, number: usize, instance: &str) -> anyhow::Result<()> {
        let _guard = self.delay_steps().await;
        self.kill_count.set(self.kill_count() + 1);
        let node = &self.endpoint(number).node;
        node.kill_and_wait_ready(instance).await?;
        for endpoint in &self.endpoints {
            endpoint.node.wait_state("ready").await?;
        }
        // Resets the count of crashes, so that the next one restarts without backoff.
        node.wkctl_ok(&["start"]).await.map(drop)
    }

    /// Sends a POST, or without a body a GET. Repeats it as a backend would; after an internal failure only if there
    /// was a kill.
    pub(crate) async fn request(&self, api: &Api, path: &str, body: Option<&Value>) -> anyhow::Result<(u16, Value)> {
        let (status, response, _) = self.request_list(api, path, body).await?;
        Ok((status, response))
    }

    /// Like [`Self::request`]. Also returns whether the response to a POST is truncated.
    pub(crate) async fn request_list(
        &self,
        api: &Api,
        path: &str,
        body: Option<&Value>,
    ) -> anyhow::Result<(u16, Value, bool)> {
        let attempt = async || {
            let (status, response, is_truncated) = match body {
                Some(body) => api.post_and_read_truncation(path, body).await?,
                None => api.get(path).await.and_then(|(status, text)| Ok((status, text.parse()?, false)))?,
            };
            let text = response["msg"].as_str().unwrap_or_default();
            let is_transient = self.kill_count() > 0 && TRANSIENT_ERRORS.iter().any(|word| text.contains(word));
            ensure!(!matches!(status, 502 | 503) && !is_transient, "{path} answered {status}: {response}");
            Ok((status, response, is_truncated))
        };
        Poller::DEFAULT.retry(attempt).await
    }
}
