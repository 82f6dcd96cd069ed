//! Schema of the configuration, with one struct for each section. Each key names the daemons that read it.
//!
//! The comments of sections and keys are the text of `docs/reference/configuration.md`, which adds defaults and ranges.

use std::time::Duration;

use crate::reload::{ALL, API, CHANNEL, CLUSTER, GATEWAY, USER, WORKERS, pinned, restart};
use crate::value::{ByteSize, ListenAddr, LogLevel, Secret, SecretUrl, named_enum};

mod alerts;
mod clients;
mod daemons;
mod hooks;
mod plugin;
mod retention;
mod tls;
mod webhook;

pub use alerts::*;
pub use clients::*;
pub use daemons::*;
pub use hooks::*;
pub use plugin::*;
pub use retention::*;
pub use tls::*;
pub use webhook::*;

impl Config {
    /// Returns all possible keys. Lists of sections have one item.
    pub(crate) fn all_keys() -> impl Iterator<Item = String> {
        Self::with_one_item_per_list().entries().into_iter().map(|(key, _)| key)
    }

    /// Returns the defaults, with one item in each list of sections.
    pub(crate) fn with_one_item_per_list() -> Self {
        let webhook = Webhook { endpoints: vec![Endpoint::default()], ..Webhook::default() };
        let alerts = Alerts { receivers: vec![AlertReceiver::default()], ..Alerts::default() };
        Self { webhook, alerts, ..Self::default() }
    }
}

/// Maximum time: a hundred years. A longer one must be a mistake.
const TIME_MAX: Duration = hours(24 * 36_500);
/// Maximum size. A larger one must be a mistake, because no node has such a disk.
const SIZE_MAX: ByteSize = ByteSize::gib(1 << 20);

const fn secs(n: u64) -> Duration {
    Duration::from_secs(n)
}
const fn millis(n: u64) -> Duration {
    Duration::from_millis(n)
}
const fn hours(n: u64) -> Duration {
    Duration::from_secs(n * 3600)
}

named_enum! {
    /// Mode of the node. It sets the log level, and `release` hides the API pages and the demo.
    Mode {
        /// Logs at debug level.
        #[default]
        Debug = "debug",
        /// Logs at info level.
        Release = "release",
        /// Like release.
        Bench = "bench",
        /// Like debug.
        Test = "test",
    }
}

section! {
    /// Keys outside the sections.
    Config {
        /// `debug` and `test` log at debug level, `release` and `bench` at info level. `release` hides the API pages
        /// and the demo.
        mode: Mode = Mode::Debug, "mode" => restart(ALL);
        /// Base folder for data, logs and generated secrets.
        root_dir: String = "~/wukongim".into(), "rootDir" => pinned(ALL);
        /// Data folder; not set: `<rootDir>/data`. `--data DIR` overrides it.
        data_dir: String = String::new(), "dataDir" => pinned(ALL);
        /// Address of the backend API. If it is not set, the API listens only on loopback, or on all addresses if there
        /// is a `managerToken`. A container needs one of the two.
        http_addr: ListenAddr = ListenAddr::local(5001), "httpAddr" => restart(API);
        /// TCP address for clients.
        addr: ListenAddr = ListenAddr::any(5100), "addr" => restart(CLUSTER | GATEWAY | API);
        /// WebSocket address for clients.
        ws_addr: ListenAddr = ListenAddr::any(5200), "wsAddr" => restart(CLUSTER | GATEWAY | API);
        /// WebSocket address with TLS for clients.
        wss_addr: Option<ListenAddr> = None, "wssAddr" => restart(CLUSTER | GATEWAY | API);
        /// TCP address with TLS for clients.
        tls_addr: Option<ListenAddr> = None, "tlsAddr" => restart(CLUSTER | GATEWAY | API);
        /// Address of the backend API with TLS, in addition to `httpAddr`.
        https_addr: Option<ListenAddr> = None, "httpsAddr" => restart(API);
        /// True: backend API and manager listen only on loopback unless their address is set, so other machines must
        /// use `httpsAddr`.
        https_only: bool = false, "httpsOnly" => restart(CLUSTER | API);
        /// True: a client needs a token to log in. False: anybody can log in under any name.
        token_auth_on: bool = true, "tokenAuthOn" => restart(CLUSTER | GATEWAY | API | USER);
        /// If set, the backend API requires it in the header `token`, and the routes of the manager port accept it
        /// there. It is also the token with which `managerUID` connects as a client.
        manager_token: Secret = Secret::default(), "managerToken" => restart(CLUSTER | API | WORKERS);
        /// Origins of web pages that may call the backend API while there is no `managerToken`, such as
        /// `https://app.example.com`; `*`: all; not set: only pages of this machine.
        allowed_origins: Vec<String> = Vec::new(), "allowedOrigins" => restart(ALL);
        /// Uid of the manager account.
        manager_uid: String = "____manager".into(), "managerUID" => restart(API | WORKERS);
        /// True: allow lists are not checked for person channels.
        whitelist_off_of_person: bool = true, "whitelistOffOfPerson" => restart(CLUSTER | API | WORKERS);
        /// True: payloads are not encrypted.
        disable_encryption: bool = false, "disableEncryption" => restart(CLUSTER | WORKERS);
        /// True: JSON-RPC sessions are refused.
        disable_json_rpc: bool = false, "disableJSONRPC" => restart(GATEWAY);
        /// True: `/message/sync` returns nothing.
        disable_cmd_message_sync: bool = false, "disableCMDMessageSync" => restart(ALL);
        /// A connection without data for this long is closed.
        // The gateway keeps the timer of a closed connection for this long.
        conn_idle_time: Duration = secs(180), "connIdleTime", secs(1)..=hours(30 * 24) => restart(GATEWAY);
        /// No effect, except that `/varz/setting` returns the value. In the original it turns off the check of tokens,
        /// so true is refused unless `tokenAuthOn` is false.
        stress: bool = false, "stress" => restart(ALL);
    }
    sections {
        /// Certificate of the TLS listeners.
        tls: Tls = "tls";
        /// The same certificate with the key names of the original.
        wss_config: WssConfig = "wssConfig";
        /// Tokens of users, and the port on which they read their own data.
        clients: Clients = "clients";
        /// Addresses advertised to clients.
        external: External = "external";
        /// Addresses for clients in the internal network.
        intranet: Intranet = "intranet";
        /// Manager pages.
        manager: Manager = "manager";
        /// Demo page.
        demo: Demo = "demo";
        /// Manager logins.
        auth: Auth = "auth";
        /// Manager session tokens.
        jwt: Jwt = "jwt";
        /// Logs.
        logger: Logger = "logger";
        /// Channels.
        channel: Channel = "channel";
        /// Recent conversations.
        conversation: Conversation = "conversation";
        /// Resends to a connection without RECVACK.
        message_retry: MessageRetry = "messageRetry";
        /// Receiver tags.
        tag: Tag = "tag";
        /// Customer service.
        customer_service: CustomerService = "customerService";
        /// Business backend.
        webhook: Webhook = "webhook";
        /// Business backend as a source of channel data.
        datasource: Datasource = "datasource";
        /// Requests to the business backend before an action.
        hooks: Hooks = "hooks";
        /// Alerts for operators.
        alerts: Alerts = "alerts";
        /// Agent channels.
        agent: Agent = "agent";
        /// Plugins.
        plugin: Plugin = "plugin";
        /// Cluster.
        cluster: Cluster = "cluster";
        /// Consensus.
        raft: Raft = "raft";
        /// Stores.
        storage: Storage = "storage";
        /// Limits for stored messages.
        retention: Retention = "retention";
        /// Charts.
        trace: Trace = "trace";
        /// Channel workers.
        channel_runtime: ChannelRuntime = "channelRuntime";
        /// Client connections.
        gateway: Gateway = "gateway";
        /// PROXY protocol on the client ports.
        proxy_protocol: ProxyProtocol = "proxyProtocol";
        /// Limits of client connections.
        limits: Limits = "limits";
        /// Sizes of the worker pools.
        workers: Workers = "workers";
        /// Links between daemons.
        links: Links = "links";
        /// Supervisor.
        supervisor: Supervisor = "supervisor";
    }
}

section! {
    /// Addresses that `/route` returns to clients. Those that are not set are derived from `external.ip` and the
    /// listeners.
    External {
        /// Host of the derived addresses; not set: the first address of this machine in its own network.
        ip: String = String::new(), "ip" => restart(CLUSTER | API);
        /// TCP address, as `host:port`.
        tcp_addr: String = String::new(), "tcpAddr" => restart(CLUSTER | API);
        /// WebSocket address, as `ws://host:port`.
        ws_addr: String = String::new(), "wsAddr" => restart(CLUSTER | API);
        /// WebSocket address with TLS, as `wss://host:port`, with the name in the certificate.
        wss_addr: String = String::new(), "wssAddr" => restart(CLUSTER | API);
        /// Address of `tlsAddr`, or of a proxy in front of `addr` that handles TLS.
        tls_addr: String = String::new(), "tlsAddr" => restart(CLUSTER | API);
        /// Address of the manager that `/varz` shows.
        manager_addr: String = String::new(), "managerAddr" => restart(API);
        /// URL of the backend API, as `http://host:port`, which `/varz` and the routes below `/cluster` report.
        api_url: SecretUrl = SecretUrl::default(), "apiUrl" => restart(API);
        /// True: `/route?uid=` and `/route/batch` return the addresses of the node that handles the user, which saves
        /// traffic between the nodes. False: those of the node that is asked.
        route_by_uid: bool = false, "routeByUid" => restart(API);
    }
}

section! {
    /// Addresses for clients in the internal network.
    Intranet {
        /// TCP address that `/route?intranet=1` returns.
        tcp_addr: String = String::new(), "tcpAddr" => restart(CLUSTER | API);
    }
}

section! {
    /// Web pages for operators.
    Manager {
        /// True: the node serves the manager.
        on: bool = true, "on" => restart(API);
        /// Address of the manager. The default changes like that of `httpAddr`.
        addr: ListenAddr = ListenAddr::local(5300), "addr" => restart(API);
        /// Password of the operator `admin`; not set: created at the first start and shown once.
        password: Secret = Secret::default(), "password" => restart(API);
    }
}

section! {
    /// Demo page.
    Demo {
        /// True: the node serves the demo. The default is false with `mode: release`, because anonymous visitors can
        /// create users in the demo.
        on: bool = true, "on" => restart(API);
        /// Address of the demo.
        addr: ListenAddr = ListenAddr::local(5172), "addr" => restart(API);
        /// True: visitors can kill workers, to see that the chat continues.
        kill: bool = false, "kill" => restart(API);
    }
}

section! {
    /// Manager logins.
    Auth {
        /// Operators, each as `user:password:*` or `user:password:[resource:rw,...]`.
        users: Vec<Secret> = Vec::new(), "users" => restart(API);
    }
}

section! {
    /// Signed tokens of operators: the sessions of the manager, and the tokens that programs get from `POST
    /// /manager/login`.
    Jwt {
        /// Signing key; not set: generated into `api/jwt.secret` in the data folder.
        secret: Secret = Secret::default(), "secret" => restart(API);
        /// Lifetime of a token from `POST /manager/login`. A session of the manager in a browser always lasts 12 hours.
        expire: Duration = hours(720), "expire", secs(60)..=TIME_MAX => restart(API);
        /// Issuer that the tokens name.
        issuer: String = "wukongim".into(), "issuer" => restart(API);
    }
}

section! {
    /// Logs.
    Logger {
        /// `auto` (by `mode`), `debug`, `info`, `warn`, `error`, or their numbers 0 to 4.
        level: LogLevel = LogLevel::Auto, "level" => restart(ALL);
        /// Log folder, relative to `rootDir`.
        dir: String = "logs".into(), "dir" => pinned(API);
        /// No effect: `trace.messages` turns the tracing of messages on. It is accepted so that files of the original
        /// load, and `/varz/setting` returns the value.
        trace_on: bool = false, "traceOn" => restart(ALL);
    }
}

section! {
    /// Channels.
    Channel {
        /// Above this number of receivers, `to_uids` is compressed in webhooks; 0: never.
        subscriber_compress_of_count: u32 = 0, "subscriberCompressOfCount", 0..=u32::MAX => restart(ALL);
        /// The node ends a stream that has had no event for this long, so that phones get its text; 0: never.
        stream_timeout: Duration = secs(600), "streamTimeout", secs(0)..=hours(24) => restart(ALL);
        /// True: members may react in a channel in which only an allow list may write, such as one for announcements.
        /// Bans and deny lists still apply.
        members_may_react: bool = false, "membersMayReact" => restart(ALL);
    }
}

section! {
    /// Recent conversations.
    Conversation {
        /// True: the node keeps a list of conversations for each user.
        on: bool = true, "on" => restart(ALL);
        /// Number of conversations after which a list is cut. Pinned ones are never cut.
        user_max_count: u32 = 1000, "userMaxCount" => restart(ALL);
    }
}

section! {
    /// Repeated sending of messages to a connection that does not confirm them with RECVACK.
    MessageRetry {
        /// Time before the first retry.
        interval: Duration = secs(60), "interval", millis(100)..=TIME_MAX => restart(WORKERS);
        /// Interval of the scan for messages to send again.
        scan_interval: Duration = secs(30), "scanInterval", millis(100)..=TIME_MAX => restart(WORKERS);
        /// Maximum number of times that a message is sent again.
        max_count: u32 = 5, "maxCount" => restart(WORKERS);
    }
}

section! {
    /// Tags: cached lists of the receivers of a channel.
    Tag {
        /// Unused tags expire after this time.
        expire: Duration = secs(1200), "expire", secs(1)..=TIME_MAX => restart(API | WORKERS);
    }
}

section! {
    /// Customer service.
    CustomerService {
        /// A user whose uid ends with this suffix is a visitor.
        visitors_suffix: String = "___vstr".into(), "visitorsSuffix" => restart(GATEWAY | API | USER);
        /// True: a visitor can log in without a token, until a token is set for that visitor.
        visitors_on: bool = false, "visitorsOn" => restart(CLUSTER | GATEWAY | API | USER);
    }
}

section! {
    /// The backend as a source of channel data.
    Datasource {
        /// URL of the backend.
        addr: SecretUrl = SecretUrl::default(), "addr" => restart(API | CHANNEL);
        /// Data that the node requests from the backend when it has none stored for a channel: a list of `channelInfo`,
        /// `subscribers`, `blacklist` and `whitelist`.
        pull: Vec<Pull> = Vec::new(), "pull" => restart(API | CHANNEL);
    }
}

section! {
    /// Agent channels.
    Agent {
        /// URL that gets the `msg.notify` events of agent channels.
        webhook_http_addr: SecretUrl = SecretUrl::default(), "webhook.httpAddr" => restart(API);
    }
}
