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
use wk_config::Plugin as PluginConfig;
use wk_os::clock::unix_ms;
use wk_proto::plugin::v1 as pb;
use wk_proto::wkplugin as plugin_pb;
use wk_proto::{Reason, reasons};
use wk_rpc::ClusterDataClient;
use wk_types::NodeId;

use crate::bindings::Bindings;
use crate::conn::{CallError, Conn, RequestIds};
use crate::limits::{
    CALL_DRAIN_TIMEOUT, CONFIGURE_TIMEOUT, FORCED_CLOSE_WINDOW, FORCED_CLOSES_MAX, REPORTED_CHARS_MAX,
    STOP_REQUEST_TIMEOUT,
};
use crate::metrics::PluginMetrics;
use crate::node_api::NodeApi;
use crate::persist_hook::PersistSubscription;
use crate::plugin_record::{PluginRecord, RecordStore, Settings, plugin_no_error};
use crate::programs::{Programs, group_leader};
use crate::registry::{Registry, RegistryConfig};
use crate::requests::Streams;
use crate::settings::{self, ChangeRefusal};
use crate::socket::SocketAddress;

/// Method of plugins that want to see a configuration before it is stored.
const CONFIG_CHECK_METHOD: &str = "ConfigCheck";

/// The plugin host. Cheap to clone. All clones share the state.
#[derive(Debug, Clone)]
pub(crate) struct Host {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    params: HostParams,
    registry: Mutex<Registry<Conn>>,
    streams: Streams,
    bindings: Bindings,
    /// Plugins that get stored messages, by `plugin_no`.
    subscriptions: Mutex<BTreeMap<String, Arc<PersistSubscription>>>,
    /// Held while a record is written, so that an older one cannot replace a newer one.
    save_lock: tokio::sync::Mutex<()>,
    /// Held during a change of settings, so that it replaces the settings against which it was checked.
    configure_lock: tokio::sync::Mutex<()>,
    /// Increases when a plugin changes, or becomes ready for calls.
    changes: watch::Sender<u64>,
    request_ids: Arc<RequestIds>,
    tasks: TaskTracker,
    /// Cancelled when all connections must end.
    shutdown: CancellationToken,
}

/// Parameters of a host.
#[derive(Debug)]
pub(crate) struct HostParams {
    pub(crate) node: NodeId,
    /// Address to which plugins connect.
    pub(crate) address: SocketAddress,
    /// Settings of the operator.
    pub(crate) config: PluginConfig,
    /// Folder that contains a data folder for each plugin.
    pub(crate) data_root: PathBuf,
    /// Records of the known plugins.
    pub(crate) record_store: Arc<RecordStore>,
    /// Stores the records in the cluster.
    pub(crate) file_log: wk_file_replication::FileLog,
    /// Files and processes of the plugins.
    pub(crate) programs: Arc<dyn Programs>,
    /// HTTP API of this node.
    pub(crate) node_api: NodeApi,
    pub(crate) metrics: PluginMetrics,
    /// Client for the data of the cluster.
    pub(crate) cluster: ClusterDataClient,
}

/// A request of a plugin or an operator is refused.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HostError {
    #[error("plugin not found")]
    NotFound,
    #[error("{0}")]
    Invalid(Reason),
    #[error(transparent)]
    Change(#[from] ChangeRefusal),
    #[error("the plugin has not checked the settings")]
    Unchecked(#[source] CallError),
    #[error("the record cannot be stored")]
    Store(#[from] io::Error),
}

impl Host {
    /// Creates a host with the plugins from the records.
    ///
    /// # Errors
    /// The records cannot be read.
    pub(crate) fn new(params: HostParams) -> io::Result<Self> {
        let config = RegistryConfig { warmup: params.config.warmup, order: params.config.order };
        let registry = Mutex::new(Registry::new(params.record_store.load()?, config));
        let request_ids = Arc::new(RequestIds::new(unix_ms()));
        let changes = watch::channel(1).0;
        let (streams, bindings, subscriptions, save_lock, tasks, shutdown) = Default::default();
        Ok(Self {
            inner: Arc::new(Inner {
                params,
                registry,
                streams,
                bindings,
                subscriptions,
                save_lock,
                configure_lock: tokio::sync::Mutex::default(),
                changes,
                request_ids,
                tasks,
                shutdown,
            }),
        })
    }

    /// Locks the plugins. Do not hold the lock for long.
    pub(crate) fn registry(&self) -> MutexGuard<'_, Registry<Conn>> {
        self.inner.registry.lock()
    }

    pub(crate) fn node(&self) -> NodeId {
        self.inner.params.node
    }

    pub(crate) fn address(&self) -> &SocketAddress {
        &self.inner.params.address
    }

    pub(crate) fn config(&self) -> &PluginConfig {
        &self.inner.params.config
    }

    pub(crate) fn node_api(&self) -> &NodeApi {
        &self.inner.params.node_api
    }

    pub(crate) fn metrics(&self) -> &PluginMetrics {
        &self.inner.params.metrics
    }

    /// Texts that plugins are sending in pieces.
    pub(crate) fn streams(&self) -> &Streams {
        &self.inner.streams
    }

    pub(crate) fn cluster(&self) -> &ClusterDataClient {
        &self.inner.params.cluster
    }

    /// Bindings of users to plugins that answer for them.
    pub(crate) fn bindings(&self) -> &Bindings {
        &self.inner.bindings
    }

    /// Locks the plugins that get stored messages. Do not hold the lock for long.
    pub(crate) fn subscriptions(&self) -> MutexGuard<'_, BTreeMap<String, Arc<PersistSubscription>>> {
        self.inner.subscriptions.lock()
    }

    /// Unique numbers for requests to plugins.
    pub(crate) fn request_ids(&self) -> &Arc<RequestIds> {
        &self.inner.request_ids
    }

    /// Returns a receiver that is notified when a plugin changes, or becomes ready for calls.
    pub(crate) fn watch_changes(&self) -> watch::Receiver<u64> {
        self.inner.changes.subscribe()
    }

    /// Tasks that work for plugins and end with the host.
    pub(crate) fn tasks(&self) -> &TaskTracker {
        &self.inner.tasks
    }

    pub(crate) fn programs(&self) -> &dyn Programs {
        self.inner.params.programs.as_ref()
    }

    /// Cancelled when the host ends.
    pub(crate) fn shutdown_token(&self) -> CancellationToken {
        self.inner.shutdown.clone()
    }

    /// Completes when all connections must end.
    pub(crate) async fn wait_shutdown(&self) {
        self.inner.shutdown.cancelled().await;
    }

    fn notify_changed(&self) {
        self.inner.changes.send_modify(|version| *version += 1);
    }

    /// Registers a plugin. Plugins request this on each new connection. It must be fast, because the Go kit does not
    /// retry after a timeout.
    pub(crate) fn register(
        &self,
        conn: &Conn,
        caller: &str,
        mut info: plugin_pb::PluginInfo,
    ) -> Result<Bytes, HostError> {
        info.no = info.no.trim().to_owned();
        if let Some(reason) = plugin_no_error(&info.no) {
            return Err(HostError::Invalid(reason.into()));
        }
        if info.no != caller.trim() {
            return Err(HostError::Invalid("plugin caller mismatch".into()));
        }
        let plugin_no = info.no.clone();
        tracing::info!(plugin_no, version = info.version, methods = ?info.methods, pid = conn.pid(),
            "plugin registered");
        let (record_changed, config) = {
            let mut registry = self.registry();
            let record_changed = registry.register(conn, conn.pid(), info, Instant::now(), unix_ms());
            (record_changed, registry.get(&plugin_no).and_then(|plugin| initial_config(&plugin.record)))
        };
        if record_changed {
            self.spawn_save(&plugin_no);
        }
        self.notify_changed();
        self.inner.params.programs.on_registered(&plugin_no, conn.pid());
        let data_dir = self.inner.params.data_root.join(&plugin_no);
        if let Err(err) = std::fs::create_dir_all(&data_dir) {
            tracing::warn!(plugin_no, folder = %data_dir.display(), %err,
                "cannot create the plugin's data folder");
        }
        let response = plugin_pb::StartupResp {
            node_id: self.inner.params.node.0.into(),
            success: true,
            sandbox_dir: data_dir.display().to_string(),
            config: config.map(|config| to_json(&config)).unwrap_or_default(),
            ..plugin_pb::StartupResp::default()
        };
        Ok(response.encode_to_vec().into())
    }

    /// Handles a connection that has ended, or that wants no more calls.
    pub(crate) fn unregister(&self, plugin_no: &str, conn: &Conn) {
        self.registry().unregister(plugin_no, conn, unix_ms());
        self.notify_changed();
    }

    /// Marks a process as ready for calls. The Go kit reports this by printing `auth success`.
    pub(crate) fn mark_warmed_up(&self, pid: u32) {
        self.registry().mark_warmed_up(pid, Instant::now());
        self.notify_changed();
    }

    /// False if the operator has disabled the plugin of this program. `plugin_no` is its id, if known.
    /// Otherwise the plugin is found by `file_name`, the name of the program's file.
    pub(crate) fn can_run(&self, plugin_no: Option<&str>, file_name: &str) -> bool {
        let is_match =
            |record: &PluginRecord| plugin_no.map_or(record.name == file_name, |plugin_no| record.no == plugin_no);
        self.registry().iter().all(|plugin| plugin.record.enabled || !is_match(&plugin.record))
    }

    /// Prepares a plugin process and its child processes for shutdown. They get no new calls, may finish the calls in
    /// flight, and then get a `/stop` request. Returns true if at least one of them has answered that request or
    /// disconnected.
    pub(crate) async fn request_process_stop(&self, pid: u32) -> bool {
        let conns =
            self.registry().unregister_processes(|conn_pid| conn_pid == pid || group_leader(conn_pid) == Some(pid));
        self.notify_changed();
        let mut acknowledged = false;
        for conn in conns {
            conn.wait_idle(Instant::now() + CALL_DRAIN_TIMEOUT).await;
            let response = conn.call("/stop", Bytes::new(), Instant::now() + STOP_REQUEST_TIMEOUT).await;
            acknowledged |= matches!(response, Ok(_) | Err(CallError::Disconnected));
        }
        acknowledged
    }

    /// Records that the plugin has a cursor in the journal, so it will get every message that is stored from now on.
    pub(crate) fn mark_subscribed(&self, plugin_no: &str) {
        if let Some(plugin) = self.registry().get_mut(plugin_no) {
            plugin.is_subscribed = true;
        }
        self.notify_changed();
    }

    /// Whether to close a connection that did not register in time.
    pub(crate) fn allow_forced_close(&self, plugin_no: &str) -> bool {
        self.registry().allow_forced_close(plugin_no, Instant::now(), FORCED_CLOSES_MAX, FORCED_CLOSE_WINDOW)
    }

    /// Changes a record and waits until it is stored.
    pub(crate) async fn update_record(
        &self,
        plugin_no: &str,
        update: impl FnOnce(&mut PluginRecord),
    ) -> Result<(), HostError> {
        {
            let mut registry = self.registry();
            let record = &mut registry.get_mut(plugin_no).ok_or(HostError::NotFound)?.record;
            update(record);
            record.updated_at_ms = unix_ms();
        }
        self.notify_changed();
        Ok(self.save(plugin_no).await?)
    }

    /// Replaces the configuration of a plugin, unless the plugin refuses it. A plugin without a connection gets it when
    /// it registers.
    pub(crate) async fn configure(
        &self,
        plugin_no: &str,
        new_settings: Settings,
        may_read_texts: bool,
    ) -> Result<pb::ConfigureReply, HostError> {
        let _guard = self.inner.configure_lock.lock().await;
        let record = self.registry().get(plugin_no).ok_or(HostError::NotFound)?.record.clone();
        let change =
            settings::plan_change(&record.config.unwrap_or_default(), new_settings, &record.template, may_read_texts)?;
        let json = &to_json(&change.for_plugin);
        let call = |path: &'static str| async move {
            let conn = self.registry().get(plugin_no)?.active_conn()?.clone();
            Some(conn.call(path, json.clone(), Instant::now() + CONFIGURE_TIMEOUT).await)
        };
        if record.methods.iter().any(|method| method == CONFIG_CHECK_METHOD) {
            match call("/plugin/config_check").await {
                Some(Err(CallError::Failed(reason))) => {
                    return Err(HostError::Invalid(reasons::plugin_refuses_change(to_line(&reason))));
                }
                Some(Err(err)) => return Err(HostError::Unchecked(err)),
                Some(Ok(_)) | None => {}
            }
        }
        // If the record is not stored, it is in effect anyway, so the plugin has to get it too.
        let stored = self.update_record(plugin_no, |record| record.config = Some(change.to_store)).await;
        tracing::info!(plugin_no, changed = ?change.names, "plugin configured");
        let result = call("/plugin/config_update").await;
        if let Some(Err(err)) = &result {
            tracing::warn!(plugin_no, %err, "plugin does not accept its new configuration");
        }
        stored.map(|()| pb::ConfigureReply { pushed: matches!(result, Some(Ok(_))), changed: change.names })
    }

    /// Records the problem that a plugin reports. An empty text ends it.
    pub(crate) fn set_problem(&self, plugin_no: &str, conn: &Conn, text: &str) {
        let problem = to_line(text);
        if self.registry().set_problem(conn, &problem) {
            tracing::debug!(plugin_no, problem, "plugin reports its state");
            self.notify_changed();
        }
    }

    /// Ends all connections and waits for their tasks.
    pub(crate) async fn shutdown(&self) {
        self.inner.shutdown.cancel();
        self.inner.tasks.close();
        self.inner.tasks.wait().await;
    }

    /// Asks the process of a plugin to stop. Returns when it has answered or disconnected, or at once if the plugin is
    /// not connected.
    pub(crate) async fn request_stop(&self, plugin_no: &str) -> Result<(), CallError> {
        let Some(conn) = self.registry().get(plugin_no).and_then(|plugin| plugin.active_conn().cloned()) else {
            return Ok(());
        };
        match conn.call("/stop", Bytes::new(), Instant::now() + STOP_REQUEST_TIMEOUT).await {
            Err(CallError::Disconnected) => Ok(()),
            response => response.map(drop),
        }
    }

    /// Removes a plugin and its configuration.
    pub(crate) async fn remove_plugin(&self, plugin_no: &str) -> io::Result<()> {
        self.registry().remove(plugin_no);
        let result = self.save(plugin_no).await;
        self.notify_changed();
        result
    }

    /// Returns the removed plugins (`plugin_no`) that may still have cursors in the cluster.
    pub(crate) async fn pending_removals(&self) -> io::Result<Vec<String>> {
        let store = Arc::clone(&self.inner.params.record_store);
        tokio::task::spawn_blocking(move || store.pending_removals()).await.map_err(io::Error::other)?
    }

    /// Records that the cluster no longer has cursors of a removed plugin.
    pub(crate) async fn finish_removal(&self, plugin_no: String) -> io::Result<()> {
        let store = Arc::clone(&self.inner.params.record_store);
        tokio::task::spawn_blocking(move || store.finish_removal(&plugin_no)).await.map_err(io::Error::other)?
    }

    fn spawn_save(&self, plugin_no: &str) {
        let host = self.clone();
        let plugin_no = plugin_no.to_owned();
        self.inner.tasks.spawn(async move {
            if let Err(err) = host.save(&plugin_no).await {
                tracing::error!(plugin_no, %err, "record of the plugin cannot be stored");
            }
        });
    }

    /// Stores the current record of a plugin. Writes on another thread, so that a slow disk does not delay heartbeats.
    async fn save(&self, plugin_no: &str) -> io::Result<()> {
        let _guard = self.inner.save_lock.lock().await;
        let record = self.registry().get(plugin_no).map(|plugin| plugin.record.clone());
        let store = Arc::clone(&self.inner.params.record_store);
        let plugin_no = plugin_no.to_owned();
        let write = move || match record {
            Some(record) => store.save(&record),
            None => store.remove(&plugin_no),
        };
        tokio::task::spawn_blocking(write).await.map_err(io::Error::other)??;
        self.inner.params.file_log.commit().await.map_err(|_| io::Error::other(wk_file_replication::NOT_REPLICATED))
    }

    /// Lists the plugins for operators. If `filter` is not empty, lists only the plugin with this `plugin_no` or file
    /// name.
    pub(crate) fn list(&self, filter: &str) -> Vec<pb::Plugin> {
        let registry = self.registry();
        let mut plugins: Vec<_> = registry.iter().map(crate::rpc::plugin_to_proto).collect();
        drop(registry);
        self.inner.params.programs.describe(&mut plugins);
        plugins.retain(|plugin| filter.is_empty() || plugin.no == filter || plugin.name == filter);
        plugins
    }
}

/// Returns the configuration to send to a plugin when it registers. `None`: the plugin keeps its defaults. Values of
/// the wrong type are omitted, because a single one would make the plugin ignore the whole configuration.
fn initial_config(record: &PluginRecord) -> Option<Settings> {
    let (values, mismatches) = settings::coerce_to_template(record.config.as_ref()?, &record.template);
    for mismatch in mismatches {
        tracing::warn!(
            plugin_no = record.no,
            field = mismatch.field,
            "a value no longer fits the plugin's configuration"
        );
    }
    if values.is_empty() { None } else { Some(values) }
}

/// Makes the text of a plugin safe for terminals and alerts.
fn to_line(text: &str) -> String {
    text.trim().chars().take(REPORTED_CHARS_MAX).map(|c| if c.is_control() { ' ' } else { c }).collect()
}

fn to_json(settings: &Settings) -> Bytes {
    serde_json::to_vec(settings).expect("JSON values can be written").into()
}
