//! A node: the node table, the simulated gateway and cluster, and the pools, which can crash and start again.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use wk_link::outbox::Window;
use wk_proto::node::v1 as pb;
use wk_rpc::{ClusterDataClient, NodeTableWatch, Table};
use wk_testkit::fake_cluster::FakeCluster;
use wk_types::{Daemon, InstanceName, Pool};
use wk_worker::service::{RunningPool, WorkerContext};

use crate::fake_gateway::FakeGateway;

/// Deadline for every wait.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) const RAFT_GROUPS: u32 = 4;

/// A running worker.
struct Worker {
    running: RunningPool,
    server: JoinHandle<()>,
    stop: CancellationToken,
    stop_links: CancellationToken,
}

pub(crate) struct TestNode {
    dir: tempfile::TempDir,
    pub(crate) cluster: FakeCluster,
    pub(crate) gateway: FakeGateway,
    config: Arc<wk_config::Config>,
    window: Window,
    instances: BTreeMap<String, (u64, PathBuf)>,
    table: watch::Sender<Arc<Table>>,
    workers: BTreeMap<Pool, Worker>,
}

pub(crate) fn instance_name(daemon: Daemon) -> InstanceName {
    InstanceName { daemon, slot: 0 }
}

impl TestNode {
    pub(crate) async fn start(window: Window, configure: impl FnOnce(&mut wk_config::Config)) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut config = wk_config::Config {
            data_dir: dir.path().join("data").display().to_string(),
            ..wk_config::Config::default()
        };
        config.clients.secret = vec![wk_config::Secret::new(wk_testkit::tokens::SECRET)];
        configure(&mut config);
        let table = watch::channel(Arc::new(Table::default())).0;
        let watch = NodeTableWatch::from_channel(table.subscribe());
        let cluster = FakeCluster::with_groups(RAFT_GROUPS as usize);
        let gateway = FakeGateway::start(watch, 77, &dir.path().join("gateway.sock"), window);
        let mut node = Self {
            cluster,
            gateway,
            config: Arc::new(config),
            window,
            instances: BTreeMap::new(),
            table,
            workers: BTreeMap::new(),
            dir,
        };
        node.cluster.serve(&node.dir.path().join("cluster.sock"));
        node.instances.insert("cluster@0".into(), (1, node.dir.path().join("cluster.sock")));
        node.instances.insert("gateway@0".into(), (77, node.dir.path().join("gateway.sock")));
        for pool in Pool::ALL {
            node.spawn(pool);
        }
        for pool in Pool::ALL {
            node.wait_ready(pool).await;
        }
        node
    }

    /// Starts a pool as a new incarnation.
    pub(crate) fn spawn(&mut self, pool: Pool) {
        let instance = instance_name(Daemon::Worker(pool));
        let incarnation = self.instances.get(&instance.to_string()).map_or(100, |entry| entry.0) + 1;
        let socket = self.dir.path().join(format!("{}.{incarnation}.sock", pool.name()));
        let listener = std::os::unix::net::UnixListener::bind(&socket).unwrap();
        let watch = NodeTableWatch::from_channel(self.table.subscribe());
        let context = WorkerContext {
            incarnation,
            generation: incarnation,
            cluster: ClusterDataClient::connect(watch.clone()),
            table: watch,
            tasks: TaskTracker::new(),
            stop_links: CancellationToken::new(),
            stop: CancellationToken::new(),
            config: Arc::clone(&self.config),
            window: self.window,
            abort_payloads: None,
            bug: None,
            crash_record_dir: Some(self.dir.path().join("boxes")),
            process_context: None,
        };
        let running = context.start(pool, instance, &wk_telemetry::Metrics::new());
        let routes = running.routes.clone();
        let options = wk_rpc::ServeOptions { identity: None, raw_handlers: vec![running.links.raw_handler()] };
        let server = tokio::spawn(async move {
            drop(wk_rpc::serve(listener, routes, options, std::future::pending()).await);
        });
        self.instances.insert(instance.to_string(), (incarnation, socket));
        self.workers.insert(
            pool,
            Worker { running, server, stop: context.stop.clone(), stop_links: context.stop_links.clone() },
        );
        self.publish_table();
    }

    pub(crate) async fn wait_ready(&self, pool: Pool) {
        let mut ready = self.workers[&pool].running.state.watch_ready();
        tokio::time::timeout(TIMEOUT, ready.wait_for(|ready| *ready)).await.expect("ready in time").unwrap();
    }

    /// Simulates a crash: the pool loses its state, and its links end.
    pub(crate) fn kill(&mut self, pool: Pool) {
        let worker = self.workers.remove(&pool).unwrap();
        worker.running.task.abort();
        worker.stop_links.cancel();
        worker.server.abort();
    }

    /// Drains and stops a pool.
    pub(crate) async fn stop(&mut self, pool: Pool) {
        let worker = self.workers.remove(&pool).unwrap();
        worker.stop.cancel();
        tokio::time::timeout(TIMEOUT, worker.running.task).await.expect("drains in time").unwrap();
        worker.stop_links.cancel();
        worker.server.abort();
    }

    /// Items of a pool that are received and not settled.
    pub(crate) fn unsettled(&self, pool: Pool) -> u64 {
        self.workers[&pool].running.links.unsettled_count()
    }

    pub(crate) fn socket(&self, pool: Pool) -> PathBuf {
        self.instances[&instance_name(Daemon::Worker(pool)).to_string()].1.clone()
    }

    fn publish_table(&self) {
        let instances = self.instances.iter().map(|(name, (incarnation, socket))| pb::Instance {
            name: name.clone(),
            generation: *incarnation,
            incarnation: *incarnation,
            state: pb::State::Ready.into(),
            link_socket: socket.display().to_string(),
            health_socket: String::new(),
            pid: 1,
            ..pb::Instance::default()
        });
        let daemons = [
            Daemon::Cluster,
            Daemon::Gateway,
            Daemon::Worker(Pool::User),
            Daemon::Worker(Pool::Channel),
            Daemon::Worker(Pool::Push),
        ];
        let pools = daemons.iter().map(|daemon| pb::PoolSlots {
            daemon: daemon.to_string(),
            slots: vec![0],
            ..Default::default()
        });
        let instances = instances.collect();
        let pools = pools.collect();
        let table = pb::Table { epoch: 1, node_id: 1, admitted: true, instances, pools, ..pb::Table::default() };
        self.table.send_replace(Arc::new(Table::from(table)));
    }
}
