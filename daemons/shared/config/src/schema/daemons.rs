//! Sections about the cluster, and sections that the original does not have.

use std::time::Duration;

use wk_os::memory::ScaledLimit;

use super::{SIZE_MAX, TIME_MAX, hours, millis, secs};
use crate::reload::{
    ALL, API, CHANNEL, CLUSTER, GATEWAY, LIVE, NO_DAEMON, PLUGIN_HOST, THIS_DAEMON, USER, WORKERS, pinned, restart,
};
use crate::value::{
    ByteSize, ClusterTokens, HostPort, KeepZero, ListenAddr, NodeIdSetting, Orphans, PeerNode, PoolSize, Restart,
    SecretUrl, named_enum,
};

section! {
    /// Identity of this node, and its cluster.
    Cluster {
        /// Id of this node, from 1 to 1023, or `auto`: the cluster assigns it.
        node_id: NodeIdSetting = NodeIdSetting::default(), "nodeId" => pinned(ALL);
        /// Address for connections of other nodes.
        addr: ListenAddr = ListenAddr::any(11110), "addr" => restart(ALL);
        /// Address at which other nodes reach this one; not set: derived from `addr`.
        server_addr: Option<HostPort> = None, "serverAddr" => restart(ALL);
        /// Failure domain of this node, such as an availability zone or a rack. Replicas and voters are spread over the
        /// zones. The name is case-insensitive. Not set: the node counts as a zone of its own.
        zone: String = String::new(), "zone" => restart(ALL);
        /// With `wkctl nodes copies 3` or `5`: time for which a node must be down before other nodes get its replicas.
        /// 0: never.
        replace_after: Option<KeepZero<Duration>> = Some(KeepZero(secs(600))), "replaceAfter",
            KeepZero(secs(1))..=KeepZero(hours(30 * 24)) => restart(ALL);
        /// Initial members, each as `id@host:port` or `host:port`; not set: a cluster of one node. Other nodes use them
        /// as seeds.
        init_nodes: Vec<PeerNode> = Vec::new(), "initNodes" => restart(ALL);
        /// Members of an existing cluster through which this node joins.
        seed: Vec<PeerNode> = Vec::new(), "seed" => restart(ALL);
        /// Secret by which nodes authenticate each other. It has at least 16 characters and is the same on all nodes.
        /// Several nodes need it. To change the token, give a list of two: the node sends the first and accepts both.
        token: ClusterTokens = ClusterTokens::default(), "token" => restart(ALL);
        /// Number of shards. It is only read when the cluster is created.
        slot_group_count: u32 = 16, "slotGroupCount", 1..=1024 => restart(ALL);
        /// No effect: every node has all users, channels and conversations. It is accepted so that files of the
        /// original load, and `/cluster/info` returns the value.
        slot_replica_count: u32 = 3, "slotReplicaCount" => restart(ALL);
        /// No effect: `wkctl nodes copies` sets how many nodes keep each message. It is accepted so that files of the
        /// original load, and `/cluster/info` returns the value.
        channel_replica_count: u32 = 3, "channelReplicaCount" => restart(ALL);
        /// True: connections between nodes are not encrypted.
        insecure: bool = false, "insecure" => restart(ALL);
        /// Number of threads for the raft groups. 0 or not set: 1 on a machine with up to 3 cores, otherwise a quarter
        /// of the cores, but at least 2.
        threads: u16 = 0, "threads", 0..=64 => restart(ALL);
    }
}

section! {
    /// Consensus.
    Raft {
        /// Interval of a leader's heartbeats, at most half of `electionMin`.
        heartbeat: Duration = millis(250), "heartbeat", millis(10)..=secs(10) => restart(CLUSTER);
        /// Lower bound of the random election timeout, less than `electionMax`.
        election_min: Duration = millis(750), "electionMin", millis(20)..=secs(60) => restart(CLUSTER);
        /// Upper bound of the random election timeout.
        election_max: Duration = millis(1250), "electionMax", millis(30)..=secs(120) => restart(CLUSTER);
        /// Size of the log that is kept for followers that are behind. A follower that is further behind gets a
        /// snapshot.
        log_budget: ByteSize = ByteSize::mib(256), "logBudget", ByteSize::mib(1)..=ByteSize::gib(1024)
            => restart(CLUSTER);
    }
}

section! {
    /// Storage.
    Storage {
        /// Folder of the raft log; not set: inside the data folder.
        raft_dir: String = String::new(), "raftDir" => restart(CLUSTER | API);
        /// Confirms, for one start, that a part of the raft log is lost. Set it to the text that the error message
        /// gives.
        accept_log_loss: String = String::new(), "acceptLogLoss" => restart(CLUSTER);
        /// Size of the block cache; not set: a quarter of the memory of the machine or control group (an eighth below
        /// 1GB), at most 4GB.
        cache: Option<ByteSize> = None, "cache", ByteSize::mib(1)..=SIZE_MAX => restart(CLUSTER);
        /// Interval at which the state in memory is written to its files. After a crash, the rest is replayed from the
        /// raft log.
        flush_every: Duration = secs(30), "flushEvery", secs(1)..=hours(1) => restart(CLUSTER);
        /// Messages are refused when less disk space than this is free for the data or the raft log. Reads continue.
        /// Sign-outs, bans, tokens and read marks are stored until only a quarter of the reserve is free.
        disk_reserve: ByteSize = ByteSize::gib(1), "diskReserve", ByteSize::mib(1)..=ByteSize::gib(1024)
            => restart(CLUSTER);
        /// Interval at which all stored data are read in the background, to find damage. 0: never.
        scrub_every: KeepZero<Duration> = KeepZero(hours(7 * 24)), "scrubEvery",
            KeepZero(Duration::ZERO)..=KeepZero(hours(365 * 24)) => restart(CLUSTER);
        /// Amount of data that the background check of `scrubEvery` reads each second.
        scrub_rate: ByteSize = ByteSize::mib(8), "scrubRate", ByteSize::mib(1)..=ByteSize::gib(16) => restart(CLUSTER);
    }
}

section! {
    /// Data about messages and charts for operators.
    Trace {
        /// URL of the Prometheus server for the manager's charts.
        prometheus_api_url: SecretUrl = SecretUrl::default(), "prometheusApiUrl" => restart(API);
        /// True: the trace of each message through the node is recorded for the manager.
        messages: bool = false, "messages" => restart(ALL);
    }
}

section! {
    /// Channel workers.
    ChannelRuntime {
        /// Number of channels that are kept in memory. The default is reduced on a node with less than 8GB of memory.
        /// Any other value is used as it is.
        cache: u32 = 100_000, "cache", 16..=100_000_000 => restart(CLUSTER | WORKERS);
        /// A channel that is unused for this time is removed from memory.
        idle: Duration = secs(600), "idle", secs(1)..=hours(24) => restart(CLUSTER | WORKERS);
        /// Maximum number of messages of a channel that are stored with one request.
        batch_messages: u32 = 256, "batchMessages", 1..=1024 => restart(CLUSTER | WORKERS);
        /// Maximum size of the messages of a channel that are stored with one request.
        batch_bytes: ByteSize = ByteSize::kib(512), "batchBytes", ByteSize::kib(1)..=ByteSize::mib(8)
            => restart(CLUSTER | WORKERS);
        /// Maximum number of waiting messages for each channel.
        queue_messages: u32 = 4096, "queueMessages", 1..=1_000_000 => restart(CLUSTER | WORKERS);
    }
}

section! {
    /// Client connections.
    Gateway {
        /// Number of threads for client sockets; 0: half of the cores, but at most one for each 168MB of memory, and at
        /// least 1.
        sub_reactors: u16 = 0, "subReactors", 0..=256 => restart(GATEWAY);
        /// System interface for client sockets: `io_uring`, `epoll`, or `auto`, which takes epoll where `io_uring` is
        /// not available.
        reactor: Reactor = Reactor::Auto, "reactor" => restart(GATEWAY);
        /// A WebSocket without data for this time gets a PING, because proxies close silent connections after 60 s. The
        /// PONG does not reset `connIdleTime`.
        ping_after: Duration = secs(30), "pingAfter", secs(1)..=hours(24) => restart(GATEWAY);
        /// Dialect of JSON-RPC, unless the WebSocket URL has `?dialect=`. `v2`: payloads are sent in base64. `v3`: they
        /// are sent as objects, and a refused message gets an error, as the Easy SDKs for phones expect.
        json_rpc_dialect: JsonRpcDialect = JsonRpcDialect::V2, "jsonRpcDialect" => restart(GATEWAY);
    }
}

named_enum! {
    /// Dialect of JSON-RPC.
    JsonRpcDialect {
        /// As in version 2 of the original.
        #[default]
        V2 = "v2",
        /// As in version 3 of the original.
        V3 = "v3",
    }
}

named_enum! {
    /// System interface for client sockets.
    Reactor {
        /// `io_uring`, or epoll if that is not available.
        #[default]
        Auto = "auto",
        /// Only `io_uring`.
        IoUring = "io_uring",
        /// Only epoll.
        Epoll = "epoll",
    }
}

named_enum! {
    /// PROXY protocol on the client ports.
    ProxyMode {
        /// A header is accepted from trusted addresses, but not required.
        #[default]
        Auto = "auto",
        /// A header is never expected.
        Off = "off",
        /// Connections without a header are closed.
        Required = "required",
    }
}

section! {
    /// PROXY protocol on the client ports.
    ProxyProtocol {
        /// `auto`: a header is accepted from trusted addresses, but not required. `required`: connections without one
        /// are closed. `off`: none is expected.
        mode: ProxyMode = ProxyMode::Auto, "mode" => restart(GATEWAY | API);
        /// Addresses or networks (CIDR) of the proxies whose PROXY header and `X-Forwarded-For` header are trusted.
        /// This machine is always trusted.
        trusted: Vec<String> = Vec::new(), "trusted" => restart(GATEWAY | API);
    }
}

section! {
    /// Limits of client connections.
    Limits {
        /// Maximum time from accepting a connection until its CONNECT.
        handshake_timeout: Duration = secs(10), "handshakeTimeout", millis(100)..=secs(120) => restart(GATEWAY);
        /// Maximum size of a frame.
        frame_bytes: ByteSize = ByteSize::mib(1), "frameBytes", ByteSize::kib(1)..=ByteSize::mib(1) => restart(GATEWAY);
        /// Maximum number of SENDs of a connection that wait for their SENDACK. Further SENDs are held back.
        frames_unsettled: u32 = 64, "framesUnsettled", 1..=4096 => restart(GATEWAY);
        /// Maximum total size of the SENDs of a connection that wait for their SENDACK.
        bytes_unsettled: ByteSize = ByteSize::kib(256), "bytesUnsettled", ByteSize::kib(1)..=ByteSize::mib(16)
            => restart(GATEWAY);
        /// Maximum size of the frames that are parsed in advance while SENDs are held back, at least `bytesUnsettled`.
        parse_ahead_bytes: ByteSize = ByteSize::mib(1), "parseAheadBytes", ByteSize::kib(1)..=ByteSize::mib(64)
            => restart(GATEWAY);
        /// Maximum size of the data that wait for the socket of a connection. Above it, the connection is closed.
        outbound_bytes: ByteSize = ByteSize::mib(8), "outboundBytes", ByteSize::kib(64)..=ByteSize::gib(1)
            => restart(GATEWAY);
        /// Maximum size of the waiting data of all connections of a gateway, at least `outboundBytes`. The default is
        /// reduced on a node with less than 8GB of memory. Any other value is used as it is.
        outbound_total_bytes: ByteSize = ByteSize::mib(256), "outboundTotalBytes", ByteSize::mib(1)..=ByteSize::gib(64)
            => restart(GATEWAY);
        /// Maximum number of messages that a user can send in a second, over all connections; 0: no limit.
        /// A short burst of up to five times this number is allowed.
        messages_per_second: u32 = 0, "messagesPerSecond", 0..=1_000_000 => restart(API | USER);
        /// True: an overloaded node refuses the messages that it cannot store or deliver in time.
        shed_load: bool = true, "shedLoad" => restart(GATEWAY | API | CHANNEL);
        /// Maximum number of connections from one address; 0: no limit.
        connections_per_address: u32 = 0, "connectionsPerAddress", 0..=u32::MAX => restart(GATEWAY);
        /// Maximum number of connections of a user with the same device flag, on all nodes; 0: no limit. A further
        /// login closes the oldest one.
        connections_per_user: u32 = 0, "connectionsPerUser", 0..=1_000_000 => restart(USER);
    }
}

section! {
    /// Sizes of the worker pools: 1 to 64, or `auto`, which is an eighth of the cores, between 1 and 4. A pool with a
    /// range, such as `push: {min: 1, max: 8}`, [follows the load](../operate/tasks.md#pools-that-scale-themselves).
    /// If none of its three keys is set, a pool has the range from `auto` to half of the cores, between 2 and 32.
    Workers {
        /// Number of user workers; not set: the default range.
        user: PoolSize = PoolSize(1), "user" => LIVE;
        /// Lower end of a range; 0: `workers.user`.
        user_min: u16 = 0, "user.min", 0..=64 => LIVE;
        /// Upper end of a range; 0: a size that is set stays fixed.
        user_max: u16 = 0, "user.max", 0..=64 => LIVE;
        /// Number of channel workers; not set: the default range.
        channel: PoolSize = PoolSize(1), "channel" => LIVE;
        /// Lower end of a range; 0: `workers.channel`.
        channel_min: u16 = 0, "channel.min", 0..=64 => LIVE;
        /// Upper end of a range; 0: a size that is set stays fixed.
        channel_max: u16 = 0, "channel.max", 0..=64 => LIVE;
        /// Number of push workers; not set: the default range.
        push: PoolSize = PoolSize(1), "push" => LIVE;
        /// Lower end of a range; 0: `workers.push`.
        push_min: u16 = 0, "push.min", 0..=64 => LIVE;
        /// Upper end of a range; 0: a size that is set stays fixed.
        push_max: u16 = 0, "push.max", 0..=64 => LIVE;
        /// True: there are `user` worker processes, and each runs all three pools. This uses a little less CPU, but a
        /// crash affects all three.
        one_process: bool = false, "oneProcess" => pinned(WORKERS);
    }
}

section! {
    /// Limits for the items in flight on the links between daemons.
    Links {
        /// Maximum number of batches in flight.
        batches: u16 = 2, "batches", 1..=64 => restart(GATEWAY | API | WORKERS | PLUGIN_HOST);
        /// Maximum number of items in a batch.
        batch_items: u16 = 1024, "batchItems", 1..=1024 => restart(GATEWAY | API | WORKERS | PLUGIN_HOST);
        /// A busy gateway collects SENDs for this time, which saves CPU. 0: it passes each on at once.
        send_interval: KeepZero<Duration> = KeepZero(millis(4)), "sendInterval",
            KeepZero(Duration::ZERO)..=KeepZero(millis(50)) => restart(GATEWAY);
    }
}

section! {
    /// Supervisor.
    Supervisor {
        /// Base of the runtime folder, at most 60 bytes; not set: `/run/wukongim` if that is writable.
        runtime_dir: String = String::new(), "runtimeDir" => pinned(NO_DAEMON);
        /// Maximum time from the start of a daemon until it is ready.
        start_timeout: Duration = secs(60), "startTimeout", millis(100)..=hours(1) => LIVE;
        /// If stopping the node takes longer than this, each remaining daemon gets only 1s to stop. The cluster daemon
        /// keeps its own deadline while it writes its data.
        stop_timeout: Duration = secs(75), "stopTimeout", millis(100)..=hours(1) => LIVE;
        /// Number of retries after a failed start.
        start_retries: u16 = 0, "startRetries", 0..=100 => pinned(NO_DAEMON);
        /// Maximum number of processes that start at the same time. With a limit, each waits until the daemons that it
        /// requires are ready. 0: all start at once.
        start_parallelism: u16 = 0, "startParallelism", 0..=1000 => LIVE;
        /// True: if a newly installed program fails, its daemon runs the previous program again.
        fallback: bool = true, "fallback" => LIVE;
        /// Control groups (v2) for the daemons: `auto` (those that systemd delegates), `off`, or a folder in the
        /// control group tree.
        cgroup: String = "auto".into(), "cgroup" => pinned(NO_DAEMON);
        /// Writes events to the systemd journal: `auto` (when systemd runs the supervisor), `off`, or the path of a
        /// journal socket.
        journal: String = "auto".into(), "journal" => pinned(NO_DAEMON);
        /// True: daemons can write only to the paths that they need, if the kernel supports Landlock. To write core
        /// files into a folder, set it to false.
        sandbox: bool = true, "sandbox" => pinned(PLUGIN_HOST);
        /// Maximum size of the log of a daemon or of the supervisor. Above it, older lines are moved to `<name>.log.1`.
        log_bytes: ByteSize = ByteSize::mib(64), "logBytes", ByteSize::kib(64)..=ByteSize::gib(64) => pinned(NO_DAEMON);
        /// Group whose members have all permissions on the control socket, like root and the user of the supervisor.
        admin_group: String = String::new(), "adminGroup" => pinned(NO_DAEMON);
        /// Group whose members may start, stop, restart, scale, roll, hold and reset.
        operator_group: String = String::new(), "operatorGroup" => pinned(NO_DAEMON);
        /// Group whose members may use only the commands that change nothing.
        viewer_group: String = String::new(), "viewerGroup" => pinned(NO_DAEMON);
    }
    sections {
        /// Settings for each daemon, `supervisor.daemons.<name>.*`.
        daemons: Daemons = "daemons";
    }
}

section! {
    /// Settings of each daemon.
    Daemons {}
    sections {
        /// Cluster.
        cluster: DaemonPolicy = "cluster";
        /// Gateway.
        gateway: DaemonPolicy = "gateway";
        /// Api.
        api: DaemonPolicy = "api";
        /// User workers.
        worker_user: DaemonPolicy = "worker.user";
        /// Channel workers.
        worker_channel: DaemonPolicy = "worker.channel";
        /// Push workers.
        worker_push: DaemonPolicy = "worker.push";
        /// Plugin host.
        plugin_host: DaemonPolicy = "plugin-host";
    }
}

section! {
    /// Settings of one daemon: `cluster`, `gateway`, `api`, `worker.user`, `worker.channel`, `worker.push` or
    /// `plugin-host`. The limits of a control group need cgroup v2 with delegated controllers.
    DaemonPolicy {
        /// When a daemon that has ended is started again: `always`, `on-failure` or `never`.
        restart: Restart = Restart::Always, "restart" => LIVE;
        /// Maximum time from the start until the daemon is ready; not set: `supervisor.startTimeout`.
        start_timeout: Option<Duration> = None, "startTimeout", millis(100)..=hours(24) => LIVE;
        /// Maximum time from SIGTERM to the end; not set: 10s (30s cluster, 45s gateway).
        stop_timeout: Option<Duration> = None, "stopTimeout", millis(100)..=hours(24) => restart(THIS_DAEMON);
        /// Extended start timeout for a daemon that still uses CPU or does I/O; not set: 10m.
        start_timeout_max: Option<Duration> = None, "startTimeoutMax", millis(100)..=TIME_MAX => LIVE;
        /// True: after the start timeout the daemon gets SIGABRT, to write a core file, instead of SIGTERM.
        abort_on_timeout: bool = false, "abortOnTimeout" => LIVE;
        /// If set, a daemon that is still busy at its stop deadline is killed only after this time. Not set: 5m for
        /// cluster, none for others.
        hard_stop_timeout: Option<Duration> = None, "hardStopTimeout", millis(100)..=TIME_MAX => restart(THIS_DAEMON);
        /// Maximum number of restarts in a row before the supervisor gives up. The count is reset when the daemon was
        /// ready for `backoff.resetAfter`, and by `wkctl start` or `restart`. 0: no limit.
        max_restarts: u32 = 0, "maxRestarts", 0..=u32::MAX => LIVE;
        /// A daemon is restarted when it has reported "not ready" for this time, while all its required daemons are
        /// ready; not set: never.
        unready_restart: Option<Duration> = None, "unreadyRestart", millis(100)..=TIME_MAX => LIVE;
        /// If a crash loop lasts for this time, the supervisor stops the node and exits with code 101. A crash loop
        /// begins with five crashes in a minute, and ends when the daemon has been ready for `backoff.resetAfter`. Not
        /// set: restarts continue forever.
        escalate_after: Option<Duration> = None, "escalateAfter", millis(100)..=TIME_MAX => LIVE;
        /// Handling of the daemon when the supervisor dies. `adopt`: it continues, and the next supervisor takes it
        /// over. `kill`: it gets SIGTERM.
        orphans: Orphans = Orphans::Adopt, "orphans" => restart(THIS_DAEMON);
        /// Memory limit of the daemon's control group.
        // Below this range no daemon can start.
        memory_max: Option<ByteSize> = None, "memoryMax", ByteSize::mib(8)..=SIZE_MAX => restart(THIS_DAEMON);
        /// Maximum number of processes and threads in the daemon's control group.
        // The kernel refuses values above this range.
        pids_max: Option<u32> = None, "pidsMax", 8..=4_194_304 => restart(THIS_DAEMON);
        /// CPU weight of the daemon's control group; not set: 100.
        cpu_weight: Option<u16> = None, "cpuWeight", 1..=10_000 => restart(THIS_DAEMON);
        /// Maximum number of open descriptors; not set: that of the supervisor.
        // Below this range a daemon cannot work.
        files_max: Option<u64> = None, "filesMax", 64..=u64::MAX => restart(THIS_DAEMON);
    }
    sections {
        /// Pauses between restarts.
        backoff: BackoffPolicy = "backoff";
        /// Liveness checks.
        liveness: LivenessPolicy = "liveness";
    }
}

section! {
    /// Pauses between the restarts of a daemon. The first restart is immediate, the second waits for `base`, and each
    /// further pause is `factor` times longer, up to `cap`. A changed setting applies from the next crash on. Only the
    /// supervisor uses these settings, not the native systemd units.
    BackoffPolicy {
        /// First pause. Also used after a crash before the daemon was ready.
        base: KeepZero<Duration> = KeepZero(millis(200)), "base", KeepZero(millis(1))..=KeepZero(hours(1)) => LIVE;
        /// Factor by which the pause grows.
        factor: KeepZero<f64> = KeepZero(2.0), "factor", KeepZero(1.0)..=KeepZero(100.0) => LIVE;
        /// Longest pause, at least `base`.
        cap: KeepZero<Duration> = KeepZero(secs(30)), "cap", KeepZero(millis(1))..=KeepZero(hours(24)) => LIVE;
        /// Maximum fraction by which a pause is randomly made longer or shorter.
        jitter: KeepZero<f64> = KeepZero(0.2), "jitter", KeepZero(0.0)..=KeepZero(1.0) => LIVE;
        /// The crash count is reset when the daemon has been ready for this time, or for twice the last pause if that
        /// is longer.
        reset_after: KeepZero<Duration> = KeepZero(secs(60)), "resetAfter", KeepZero(secs(1))..=KeepZero(hours(24 * 7))
            => LIVE;
    }
}

section! {
    /// Liveness checks of a daemon. Daemons with the same period are checked together. A different period causes
    /// additional wake-ups.
    LivenessPolicy {
        /// Interval between two checks.
        period: KeepZero<Duration> = KeepZero(secs(10)), "period", KeepZero(millis(100))..=KeepZero(hours(1)) => LIVE;
        /// Timeout of one check, less than `period`.
        timeout: KeepZero<Duration> = KeepZero(secs(2)), "timeout", KeepZero(millis(10))..=KeepZero(secs(600)) => LIVE;
        /// Number of missed checks in a row after which the daemon counts as hung and is restarted.
        failures: KeepZero<u16> = KeepZero(3), "failures", KeepZero(1)..=KeepZero(100) => LIVE;
    }
}

impl super::Config {
    /// Effective `channelRuntime.cache` for this process.
    pub fn cached_channels_max(&self) -> usize {
        ScaledLimit::new(ChannelRuntime::default().cache as usize).or_configured(self.channel_runtime.cache as usize)
    }

    /// Effective `limits.outboundTotalBytes` for this process.
    pub fn outbound_total_bytes(&self) -> usize {
        let default_bytes = Limits::default().outbound_total_bytes.as_usize();
        ScaledLimit::new(default_bytes).or_configured(self.limits.outbound_total_bytes.as_usize())
    }
}

impl Daemons {
    /// Returns the settings of a daemon.
    pub fn policy(&self, daemon: wk_types::Daemon) -> &DaemonPolicy {
        use wk_types::{Daemon, Pool};
        match daemon {
            Daemon::Cluster => &self.cluster,
            Daemon::Gateway => &self.gateway,
            Daemon::Api => &self.api,
            Daemon::Worker(Pool::User) => &self.worker_user,
            Daemon::Worker(Pool::Channel) => &self.worker_channel,
            Daemon::Worker(Pool::Push) => &self.worker_push,
            Daemon::PluginHost => &self.plugin_host,
        }
    }
}
