//! State that all parts of the plugin host share: the registry, the records on disk, and notifications about changes.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use prost::Message as _;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use wk_config::Plugin;
use wk_proto::plugin::v1 as pb;
use wk_proto::wkplugin as kit;
use wk_rpc::ClusterData;
use wk_rpc::clock::unix_ms;
use wk_types::NodeId;

use crate::bindings::Bindings;
use crate::conn::{CallError, Conn, RequestIds};
use crate::limits::{CLOSE_WINDOW, CLOSES_MAX, CONFIGURE_WITHIN, FINISH_WITHIN, STOP_WITHIN};
use crate::metrics::PluginMetrics;
use crate::node_api::NodeApi;
use crate::persist::Archiving;
use crate::programs::{Programs, leader};
use crate::record::{Record, Records, Settings, refuse_number};
use crate::registry::{Registry, Rules};
use crate::requests::Streams;
use crate::settings;
use crate::socket::Address;

/// The plugin host. Cheap to clone. All clones share the state.
#[derive(Debug, Clone)]
pub(crate) struct Host {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    given: Given,
    registry: Mutex<Registry<Conn>>,
    streams: Streams,
    bindings: Bindings,
    /// Plugins that get stored messages, by `plugin_no`.
    archiving: Mutex<BTreeMap<String, Arc<Archiving>>>,
    /// Held while a record is written, so that an older one cannot replace a newer one.
    saving: tokio::sync::Mutex<()>,
    /// Increases when a plugin changes, or becomes ready for calls.
    changes: watch::Sender<u64>,
    ids: Arc<RequestIds>,
    tasks: TaskTracker,
    /// Cancelled when all connections must end.
    ended: CancellationToken,
}

/// Parameters of a host.
#[derive(Debug)]
pub(crate) struct Given {
    pub(crate) node: NodeId,
    /// Address to which plugins connect.
    pub(crate) address: Address,
    /// Settings of the operator.
    pub(crate) config: Plugin,
    /// Folder that contains a data folder for each plugin.
    pub(crate) data: PathBuf,
    /// Records of the known plugins.
    pub(crate) records: Arc<Records>,
    /// Files and processes of the plugins.
    pub(crate) programs: Arc<dyn Programs>,
    /// HTTP API of this node.
    pub(crate) node_api: NodeApi,
    pub(crate) metrics: PluginMetrics,
    /// Client for the data of the cluster.
    pub(crate) cluster: ClusterData,
}

/// A request of a plugin or an operator is refused.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Refused {
    #[error("plugin not found")]
    Unknown,
    #[error("{0}")]
    Invalid(String),
    #[error("the record cannot be stored")]
    Store(#[from] io::Error),
}

impl Host {
    /// Creates a host with the plugins from the records.
    ///
    /// # Errors
    /// The records cannot be read.
    pub(crate) fn new(given: Given) -> io::Result<Self> {
        let rules = Rules { warmup: given.config.warmup, order: given.config.order };
        let registry = Mutex::new(Registry::new(given.records.load()?, rules));
        let (ids, changes) = (Arc::new(RequestIds::new(unix_ms())), watch::channel(1).0);
        let (streams, bindings, archiving, saving, tasks, ended) = Default::default();
        Ok(Self { inner: Arc::new(Inner { given, registry, streams, bindings, archiving, saving, changes, ids, tasks, ended }) })
    }

    /// Locks the plugins. Do not hold the lock for long.
    pub(crate) fn registry(&self) -> MutexGuard<'_, Registry<Conn>> {
        self.inner.registry.lock()
    }

    pub(crate) fn node(&self) -> NodeId {
        self.inner.given.node
    }

    pub(crate) fn address(&self) -> &Address {
        &self.inner.given.address
    }

    pub(crate) fn config(&self) -> &Plugin {
        &self.inner.given.config
    }

    pub(crate) fn node_api(&self) -> &NodeApi {
        &self.inner.given.node_api
    }

    pub(crate) fn metrics(&self) -> &PluginMetrics {
        &self.inner.given.metrics
    }

    /// Texts that plugins are sending in pieces.
    pub(crate) fn streams(&self) -> &Streams {
        &self.inner.streams
    }

    pub(crate) fn cluster(&self) -> &ClusterData {
        &self.inner.given.cluster
    }

    /// Bindings of users to plugins that answer for them.
    pub(crate) fn bindings(&self) -> &Bindings {
        &self.inner.bindings
    }

    /// Locks the plugins that get stored messages. Do not hold the lock for long.
    pub(crate) fn archiving(&self) -> MutexGuard<'_, BTreeMap<String, Arc<Archiving>>> {
        self.inner.archiving.lock()
    }

    /// Unique numbers for requests to plugins.
    pub(crate) fn ids(&self) -> &Arc<RequestIds> {
        &self.inner.ids
    }

    /// Returns a receiver that is notified when a plugin changes, or becomes ready for calls.
    pub(crate) fn changes(&self) -> watch::Receiver<u64> {
        self.inner.changes.subscribe()
    }

    /// Tasks that work for plugins and end with the host.
    pub(crate) fn tasks(&self) -> &TaskTracker {
        &self.inner.tasks
    }

    pub(crate) fn programs(&self) -> &dyn Programs {
        self.inner.given.programs.as_ref()
    }

    /// Cancelled when the host ends.
    pub(crate) fn end_token(&self) -> CancellationToken {
        self.inner.ended.clone()
    }

    /// Completes when all connections must end.
    pub(crate) async fn ended(&self) {
        self.inner.ended.cancelled().await;
    }

    fn changed(&self) {
        self.inner.changes.send_modify(|version| *version += 1);
    }

    /// Registers a plugin. Plugins request this on each new connection. It must be fast, because the Go kit does not retry after a timeout.
    pub(crate) fn register(&self, conn: &Conn, caller: &str, mut info: kit::PluginInfo) -> Result<Bytes, Refused> {
        info.no = info.no.trim().to_owned();
        if let Some(why) = refuse_number(&info.no) {
            return Err(Refused::Invalid(why.into()));
        }
        if info.no != caller.trim() {
            return Err(Refused::Invalid("plugin caller mismatch".into()));
        }
        let no = info.no.clone();
        tracing::info!(no, version = info.version, methods = ?info.methods, pid = conn.pid(), "plugin registered");
        let (news, config) = {
            let mut registry = self.registry();
            let news = registry.register(conn, conn.pid(), info, Instant::now(), unix_ms());
            (news, registry.get(&no).and_then(|plugin| pushed_at_start(&plugin.record)))
        };
        if news {
            self.save_later(&no);
        }
        self.changed();
        self.inner.given.programs.registered(&no, conn.pid());
        let folder = self.inner.given.data.join(&no);
        if let Err(err) = std::fs::create_dir_all(&folder) {
            tracing::warn!(no, folder = %folder.display(), %err, "folder for the plugin's data cannot be made");
        }
        let answer = kit::StartupResp {
            node_id: self.inner.given.node.0.into(),
            success: true,
            sandbox_dir: folder.display().to_string(),
            config: config.map(|config| json(&config)).unwrap_or_default(),
            ..kit::StartupResp::default()
        };
        Ok(answer.encode_to_vec().into())
    }

    /// Handles a connection that has ended, or that wants no more calls.
    pub(crate) fn leave(&self, no: &str, conn: &Conn) {
        self.registry().leave(no, conn, unix_ms());
        self.changed();
    }

    /// Marks a process as ready for calls. The Go kit reports this by printing `auth success`.
    pub(crate) fn warmed(&self, pid: u32) {
        self.registry().warmed(pid, Instant::now());
        self.changed();
    }

    /// False if the operator has disabled the plugin of this program. `no` is its `plugin_no`, if known. Otherwise the plugin is found by `file`, the
    /// name of the program's file.
    pub(crate) fn may_run(&self, no: Option<&str>, file: &str) -> bool {
        let is_it = |record: &Record| no.map_or(record.name == file, |no| record.no == no);
        self.registry().all().all(|plugin| plugin.record.enabled || !is_it(&plugin.record))
    }

    /// Prepares a plugin process and its child processes for shutdown. They get no new calls, may finish the calls in flight, and then get a `/stop`
    /// request. Returns true if at least one of them has answered that request or disconnected.
    pub(crate) async fn retire(&self, pid: u32) -> bool {
        let conns = self.registry().retire(|of| of == pid || leader(of) == Some(pid));
        self.changed();
        let mut heard = false;
        for conn in conns {
            conn.idle(Instant::now() + FINISH_WITHIN).await;
            let answer = conn.call("/stop", Bytes::new(), Instant::now() + STOP_WITHIN).await;
            heard |= matches!(answer, Ok(_) | Err(CallError::Disconnected));
        }
        heard
    }

    /// Records that the plugin has a cursor in the journal, so it will get every message that is stored from now on.
    pub(crate) fn follows(&self, no: &str) {
        if let Some(plugin) = self.registry().get_mut(no) {
            plugin.follows = true;
        }
        self.changed();
    }

    /// Whether to close a connection that did not register in time.
    pub(crate) fn may_close(&self, no: &str) -> bool {
        self.registry().may_close(no, Instant::now(), CLOSES_MAX, CLOSE_WINDOW)
    }

    /// Changes a record and waits until it is stored.
    pub(crate) async fn change(&self, no: &str, change: impl FnOnce(&mut Record) -> Result<(), Refused>) -> Result<(), Refused> {
        {
            let mut registry = self.registry();
            let record = &mut registry.get_mut(no).ok_or(Refused::Unknown)?.record;
            change(record)?;
            record.updated_at_ms = unix_ms();
        }
        self.changed();
        Ok(self.save(no).await?)
    }

    /// Replaces the configuration of a plugin. Returns whether the plugin has received it. A plugin without a connection gets it when it registers.
    pub(crate) async fn configure(&self, no: &str, new: Settings) -> Result<bool, Refused> {
        let mut pushed = Settings::new();
        self.change(no, |record| {
            let stored = settings::replaced(record.config.as_ref(), new, &record.template);
            let (values, misfits) = settings::pushed(&stored, &record.template);
            if let Some(misfit) = misfits.first() {
                return Err(Refused::Invalid(misfit.to_string()));
            }
            (pushed, record.config) = (values, Some(stored));
            Ok(())
        })
        .await?;
        let Some(conn) = self.registry().get(no).and_then(|plugin| plugin.connected().cloned()) else { return Ok(false) };
        let heard = conn.call("/plugin/config_update", json(&pushed), Instant::now() + CONFIGURE_WITHIN).await;
        if let Err(err) = &heard {
            tracing::warn!(no, %err, "plugin does not take its new configuration");
        }
        Ok(heard.is_ok())
    }

    /// Ends all connections and waits for their tasks.
    pub(crate) async fn end(&self) {
        self.inner.ended.cancel();
        self.inner.tasks.close();
        self.inner.tasks.wait().await;
    }

    /// Asks the process of a plugin to stop. Returns when it has answered or disconnected, or at once if the plugin is not connected.
    pub(crate) async fn stop(&self, no: &str) -> Result<(), CallError> {
        let Some(conn) = self.registry().get(no).and_then(|plugin| plugin.connected().cloned()) else { return Ok(()) };
        match conn.call("/stop", Bytes::new(), Instant::now() + STOP_WITHIN).await {
            Err(CallError::Disconnected) => Ok(()),
            answer => answer.map(drop),
        }
    }

    /// Removes a plugin and its configuration.
    pub(crate) async fn forget(&self, no: &str) -> io::Result<()> {
        self.registry().forget(no);
        let saved = self.save(no).await;
        self.changed();
        saved
    }

    /// Returns the removed plugins (`plugin_no`) that may still have cursors in the cluster.
    pub(crate) async fn leaving(&self) -> io::Result<Vec<String>> {
        let records = Arc::clone(&self.inner.given.records);
        tokio::task::spawn_blocking(move || records.leaving()).await.map_err(io::Error::other)?
    }

    /// Records that the cluster no longer has cursors of a removed plugin.
    pub(crate) async fn left(&self, no: String) -> io::Result<()> {
        let records = Arc::clone(&self.inner.given.records);
        tokio::task::spawn_blocking(move || records.left(&no)).await.map_err(io::Error::other)?
    }

    fn save_later(&self, no: &str) {
        let (host, no) = (self.clone(), no.to_owned());
        self.inner.tasks.spawn(async move {
            if let Err(err) = host.save(&no).await {
                tracing::error!(no, %err, "record of the plugin cannot be stored");
            }
        });
    }

    /// Stores the current record of a plugin. Writes on another thread, so that a slow disk does not delay heartbeats.
    async fn save(&self, no: &str) -> io::Result<()> {
        let _saving = self.inner.saving.lock().await;
        let record = self.registry().get(no).map(|plugin| plugin.record.clone());
        let (records, no) = (Arc::clone(&self.inner.given.records), no.to_owned());
        let write = move || match record {
            Some(record) => records.save(&record),
            None => records.remove(&no),
        };
        tokio::task::spawn_blocking(write).await.map_err(io::Error::other)?
    }

    /// Lists the plugins for operators. If `only` is not empty, lists only the plugin with this `plugin_no` or file name.
    pub(crate) fn list(&self, only: &str) -> Vec<pb::Plugin> {
        let registry = self.registry();
        let mut plugins: Vec<_> = registry.all().map(crate::rpc::shown).collect();
        drop(registry);
        self.inner.given.programs.describe(&mut plugins);
        plugins.retain(|plugin| only.is_empty() || plugin.no == only || plugin.name == only);
        plugins
    }
}

/// Returns the configuration to send to a plugin when it registers. `None`: the plugin keeps its defaults. Values of the wrong type are omitted,
/// because a single one would make the plugin ignore the whole configuration.
fn pushed_at_start(record: &Record) -> Option<Settings> {
    let (values, misfits) = settings::pushed(record.config.as_ref()?, &record.template);
    for misfit in misfits {
        tracing::warn!(no = record.no, field = misfit.field, "a value no longer fits the plugin's configuration");
    }
    (!values.is_empty()).then_some(values)
}

fn json(settings: &Settings) -> Bytes {
    serde_json::to_vec(settings).expect("JSON values can be written").into()
}
