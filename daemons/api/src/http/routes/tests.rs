//! Tests the router with a fake backend that records its calls.

use std::collections::HashMap;
use std::ops::DerefMut;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::extract::Request;
use axum::http::{Method, header};
use bytes::BytesMut;
use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::watch;
use tower::ServiceExt as _;
use wk_business::config::MonitoringSettings;
use wk_business::error::Problem;
use wk_business::limits;
use wk_business::node::pending_events::EventOutcome;
use wk_business::node::{Announcement, NodeError, NodeStatus};
use wk_link::item::{Body as _, ChannelSend, Event, EventRefusal, Sendack};
use wk_link::record::{Message, StoredMessage, encode_message, encode_row};
use wk_manager::pages::action_text;
use wk_proto::cluster::v1 as pb;
use wk_proto::worker::v1 as worker;
use wk_rpc::client::ReplyResult;
use wk_rpc::{CallError, ClusterClock, Op, Table};
use wk_types::{Bucket, Reason};

use super::*;

mod admin;
mod channels;
mod clients;
mod cluster;
mod conversations;
mod demo;
mod docs;
mod edits;
mod events;
mod forwarded;
mod internal_api;
mod least_privilege;
mod load_balancer;
mod locks;
mod message_pages;
mod messages;
mod openapi;
mod plugins;
mod requests;
mod retention;
mod tags;
mod threads;
mod user_pages;
mod users;
mod web_sessions;

/// A fake backend, which records its calls.
#[derive(Default)]
struct FakeNode {
    writes: Mutex<Vec<(&'static str, String, Vec<pb::Command>)>>,
    rows: Mutex<HashMap<(String, u32), Vec<u8>>>,
    sent_items: Mutex<Vec<Bytes>>,
    tokens: Mutex<Vec<worker::SetTokenRequest>>,
    sign_outs: Mutex<Vec<worker::QuitRequest>>,
    /// Channel, sender, key and payload.
    events: Mutex<Vec<(String, String, String, String)>>,
    last_message_id: AtomicI64,
    should_fail: AtomicBool,
    /// The cluster does not answer: messages fail, and queries hang.
    is_unresponsive: AtomicBool,
    /// Time that sending a message takes.
    send_delay: Mutex<Duration>,
    /// Function that the next read of messages runs before it answers.
    on_next_read: Mutex<Option<Box<dyn FnOnce() + Send>>>,
    /// Edits that were asked for.
    edits: Mutex<Vec<pb::EditRequest>>,
    /// Channel, id, sequence and version of messages whose edit was announced.
    announced_edits: Mutex<Vec<(String, i64, u64, u32)>>,
    /// Content epoch, which changes when a backup is restored.
    content_epoch: AtomicU64,
    /// Number of reloads of the system accounts that the channel workers were asked for.
    system_uid_reloads: AtomicI64,
    /// Time at which the members of all lists were added. Unit: ms since 1970.
    members_added_ms: AtomicI64,
    /// Simulates a table that is too large for the cluster daemon to sort.
    refuses_to_sort: AtomicBool,
}

impl FakeNode {
    fn fail_if_set(&self) -> Result<(), NodeError> {
        if self.should_fail.load(Ordering::Relaxed) { Err(NodeError::SendDeadline) } else { Ok(()) }
    }

    async fn lookup(&self, queries: Vec<pb::Query>) -> Vec<pb::QueryResult> {
        if self.is_unresponsive.load(Ordering::Relaxed) {
            std::future::pending::<()>().await;
        }
        let rows = self.rows.lock();
        let resolve = |query: pb::Query| match query.kind {
            Some(pb::query::Kind::Row(key)) => {
                pb::QueryResult { value: rows.get(&(key.id, key.sub)).cloned(), ..Default::default() }
            }
            Some(pb::query::Kind::LastSeq(_)) => pb::QueryResult { number: 2, ..Default::default() },
            _ => pb::QueryResult::default(),
        };
        queries.into_iter().map(resolve).collect()
    }

    fn read(&self, request: pb::ReadRequest) -> pb::ReadReply {
        let on_next_read = self.on_next_read.lock().take();
        if let Some(callback) = on_next_read {
            callback();
        }
        if request.channel.unwrap_or_default().id == "empty" {
            return pb::ReadReply::default();
        }
        let mut records = BytesMut::new();
        let message = Message {
            message_id: 77,
            flags: 2,
            setting: 0,
            expire: 0,
            client_seq: 0,
            from_uid: "u1",
            client_msg_no: "n",
            topic: "",
            stream_no: "",
            payload: b"hi",
        };
        StoredMessage::encode_from_row(&mut records, 2, &encode_row(9, &encode_message(&message)));
        pb::ReadReply { count: 1, records: records.to_vec().into(), last_seq: 2, has_reactions: false }
    }

    fn scan(&self, request: &pb::ScanRequest) -> pb::ScanReply {
        if request.list.as_ref().is_some_and(|list| list.list() == pb::List::Plugins) {
            return plugins::fake_scan(&self.writes.lock(), request);
        }
        let updated_at_ms = self.members_added_ms.load(Ordering::Relaxed).max(1500);
        let member = |uid: &str| pb::Member { uid: uid.into(), created_at_ms: 0, updated_at_ms };
        // Two pages of one member each.
        if request.after.is_empty() {
            pb::ScanReply { members: vec![member("u1")], more: true, changes: Vec::new() }
        } else {
            pb::ScanReply { members: vec![member("u2")], more: false, changes: Vec::new() }
        }
    }

    fn propose(&self, commands: Vec<pb::Command>) {
        for command in &commands {
            if let Some(pb::command::Change::Put(pb::PutRow { key: Some(key), value })) = &command.change {
                self.rows.lock().insert((key.id.clone(), key.sub), value.clone());
            }
        }
        self.writes.lock().push(("cluster", String::new(), commands));
    }
}

fn fake_clear(request: &pb::ClearRequest) -> pb::RemovedReply {
    let messages = match request.before {
        Some(pb::clear_request::Before::Seq(seq)) => seq,
        Some(pb::clear_request::Before::Second(second)) => second.cast_unsigned(),
        None => u64::MAX,
    };
    pb::RemovedReply { messages }
}

fn fake_readers(request: pb::ReadersRequest) -> pb::ReadersReply {
    let members = if request.excluded_uid.is_empty() { 3 } else { 2 };
    let read_by = |message_seq| pb::ReadCount { message_seq, read: 1, unread: members - 1 };
    pb::ReadersReply { messages: request.message_seqs.into_iter().filter(|seq| *seq <= 2).map(read_by).collect() }
}

#[tonic::async_trait]
impl Node for FakeNode {
    async fn execute(&self, op: Op) -> Result<ReplyResult, NodeError> {
        self.fail_if_set()?;
        Ok(match op {
            Op::Lookup(request) => ReplyResult::Lookup(pb::LookupReply { results: self.lookup(request.queries).await }),
            Op::Read(request) => ReplyResult::Read(self.read(request)),
            Op::Find(request) => ReplyResult::Find(messages::fake_find(&request)?),
            Op::Edit(request) => {
                let reply = edits::fake_edit(&request);
                self.edits.lock().push(request);
                ReplyResult::Edit(reply)
            }
            Op::Edited(request) => ReplyResult::Edited(edits::fake_edited_messages(&request)),
            Op::Delete(request) => {
                let count = request.seqs.len() + request.message_ids.len() + request.client_msg_nos.len();
                ReplyResult::Delete(pb::RemovedReply { messages: count as u64 })
            }
            Op::Clear(request) => ReplyResult::Clear(fake_clear(&request)),
            Op::Scan(request) => ReplyResult::Scan(self.scan(&request)),
            Op::ConversationSync(_) => ReplyResult::ConversationSync(pb::ConversationSyncReply::default()),
            Op::Conversations(_) => ReplyResult::Conversations(pb::ConversationsReply::default()),
            Op::Readers(request) => ReplyResult::Readers(fake_readers(request)),
            Op::UnreadTotals(request) => {
                let totals = vec![pb::UnreadTotal::default(); request.uids.len()];
                ReplyResult::UnreadTotals(pb::UnreadTotalsReply { totals })
            }
            Op::Recent(request) => {
                let channels = vec![pb::RecentMessages::default(); request.channels.len()];
                ReplyResult::Recent(pb::RecentReply { channels })
            }
            Op::Events(request) => {
                ReplyResult::Events(pb::EventsReply { events: vec![pb::Events::default(); request.streams.len()] })
            }
            Op::Propose(request) => {
                self.propose(request.commands);
                ReplyResult::Propose(pb::ProposeReply::default())
            }
            Op::Rows(request) => ReplyResult::Rows(cluster::fake_rows(&request)),
            Op::Channels(request) => ReplyResult::Channels(cluster::fake_channels(&request)),
            Op::Newest(_) if self.refuses_to_sort.load(Ordering::Relaxed) => {
                let error = pb::Error { code: pb::Code::TooLarge.into(), ..pb::Error::default() };
                return Err(CallError::from(error).into());
            }
            Op::Newest(request) => ReplyResult::Newest(cluster::fake_newest(&request)),
            Op::ChannelUsage(_) => {
                let limits = Some(pb::RetentionRow::default());
                ReplyResult::ChannelUsage(pb::ChannelUsageReply { bytes: 340, limits })
            }
            Op::Search(request) => ReplyResult::Search(cluster::fake_search(&request)),
            _ => return Err(CallError::NotSent.into()),
        })
    }

    fn status(&self) -> NodeStatus {
        NodeStatus {
            feature_level: wk_types::features::LEVEL_NEWEST,
            content_epoch: self.content_epoch.load(Ordering::Relaxed),
            clock: ClusterClock::default(),
        }
    }

    fn announce(&self, announcement: Announcement<'_>) {
        if let Announcement::Edit(notice) = announcement {
            let edit = (notice.channel_id.into(), notice.message_id, notice.message_seq, notice.version);
            self.announced_edits.lock().push(edit);
        }
    }

    async fn set_token(&self, request: worker::SetTokenRequest) -> Result<u32, NodeError> {
        self.fail_if_set()?;
        let status = if request.uid == "banned" { 19 } else { 200 };
        self.tokens.lock().push(request);
        Ok(status)
    }

    async fn sign_out(&self, request: worker::QuitRequest) -> Result<(), NodeError> {
        self.fail_if_set()?;
        self.sign_outs.lock().push(request);
        Ok(())
    }

    async fn online_conns(&self, _: Vec<String>) -> Result<Vec<worker::OnlineConn>, NodeError> {
        self.fail_if_set()?;
        let conn = |uid: &str, flag| worker::OnlineConn {
            uid: uid.into(),
            device_flag: flag,
            device_level: 1,
            conn: 1,
            lacks_events: false,
        };
        Ok(vec![conn("u2", 0), conn("u1", 1), conn("u1", 2)])
    }

    async fn change_user(&self, uid: &str, commands: Vec<pb::Command>) -> Result<(), NodeError> {
        self.fail_if_set()?;
        self.writes.lock().push(("user", uid.to_owned(), commands));
        Ok(())
    }

    async fn change_channel(&self, routing_id: &str, commands: Vec<pb::Command>) -> Result<(), NodeError> {
        self.fail_if_set()?;
        self.writes.lock().push(("channel", routing_id.to_owned(), commands));
        Ok(())
    }

    async fn reload_system_uids(&self) -> Result<(), NodeError> {
        self.fail_if_set()?;
        self.system_uid_reloads.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    fn supports_events(&self) -> bool {
        !self.should_fail.load(Ordering::Relaxed)
    }

    async fn send_event(&self, event: Event<'_>) -> Result<EventOutcome, NodeError> {
        self.events.lock().push((
            event.channel_id.into(),
            event.from_uid.into(),
            event.key.into(),
            event.payload.into(),
        ));
        let refused = (event.kind == "refused").then_some(EventRefusal::KeyClosed);
        Ok(EventOutcome {
            refusal: refused,
            seq: 4,
            status: "open".into(),
            id: event.id.into(),
            from_uid: "bot".into(),
        })
    }

    async fn live_stream_state(&self, _: pb::EventsRequest) -> Vec<pb::Events> {
        Vec::new()
    }

    async fn next_message_id(&self) -> Result<i64, NodeError> {
        Ok(self.last_message_id.fetch_add(1, Ordering::Relaxed) + 1)
    }

    async fn send(&self, bucket: Bucket, message_id: i64, body: Bytes) -> Result<Sendack, NodeError> {
        self.fail_if_set()?;
        if self.is_unresponsive.load(Ordering::Relaxed) {
            return Err(NodeError::SendFailed);
        }
        let item = ChannelSend::decode(&body).unwrap();
        assert_eq!(bucket, wk_types::ChannelKey::new(item.channel_id, item.channel_type).bucket());
        assert!(item.conn.is_none());
        assert!(item.system_device);
        assert!(item.message.message_id == message_id);
        // Message 9 is already stored with this `client_msg_no`.
        let stored_id = if item.message.client_msg_no == "twice" { 9 } else { message_id };
        let reason = if item.message.payload.windows(4).any(|part| part == b"spam") {
            Reason::NOT_ALLOW_SEND
        } else {
            Reason::SUCCESS
        };
        self.sent_items.lock().push(body);
        let send_delay = *self.send_delay.lock();
        if !send_delay.is_zero() {
            tokio::time::sleep(send_delay).await;
        }
        Ok(Sendack { message_id, stored_id, message_seq: 1, reason })
    }
}

struct TestServer {
    node: Arc<FakeNode>,
    api: Api,
    router: Router,
}

/// Lets tests replace single parts.
impl DerefMut for Api {
    fn deref_mut(&mut self) -> &mut ApiState {
        Arc::make_mut(&mut self.0)
    }
}

fn test_server(config: Config) -> TestServer {
    test_server_with_pool(config, ThreadPool::default())
}

fn test_server_with_pool(config: Config, thread_pool: ThreadPool) -> TestServer {
    let node = Arc::new(FakeNode::default());
    let registry = Metrics::new();
    let api = Api::from(ApiState {
        node: Arc::clone(&node) as Arc<dyn Node>,
        admin: Arc::new(admin::FakeNodeAdmin::default()),
        config: Arc::new(config),
        request_gate: RequestGate::default(),
        node_table: NodeTableWatch::from_channel(watch::channel(Arc::new(Table::default())).1),
        runtime_dir: Path::new("/nowhere").into(),
        metrics: ApiMetrics::new(&registry),
        registry,
        instance: "api@0".parse().unwrap(),
        request_limits: layers::RequestLimits::default(),
        thread_pool,
        read_permits: ReadPermits::new(ApiMetrics::new(&Metrics::new()).conversations_truncated),
        plugins: PluginHost::new(NodeTableWatch::from_channel(watch::channel(Arc::new(Table::default())).1)),
        search_budgets: SearchBudgets::default(),
        type_ahead: Default::default(),
        reaction_notifier: Default::default(),
        webhooks: EndpointService::default(),
        authenticator: Arc::new(Authenticator::open(&config_with_operators(), action_text::in_english)),
        metrics_history: History::default(),
        erasures: Erasures::open(Path::new("/nowhere")),
        member_puller: None,
        file_log: wk_file_replication::FileLog::default(),
    });
    api.request_gate.open();
    TestServer { node, router: validated_business_router(api.clone()), api }
}

/// The routes, with a check of every answer against the OpenAPI document.
fn validated_business_router(api: Api) -> Router {
    super::business_router(api).layer(middleware::from_fn(openapi::validate_response))
}

fn validated_manager_router(api: Api, runtime_dir: &Path) -> Router {
    super::manager_router(api, runtime_dir).layer(middleware::from_fn(openapi::validate_response))
}

/// Configuration with two operators, without a data folder.
fn config_with_operators() -> wk_config::Config {
    let users = ["ann:pwd:*", "guest:guest:[*:r]"].map(wk_config::Secret::new).to_vec();
    let auth = wk_config::Auth { users };
    let jwt = wk_config::Jwt { secret: wk_config::Secret::new("key"), ..wk_config::Jwt::default() };
    wk_config::Config { auth, jwt, data_dir: "/nowhere".into(), ..wk_config::Config::default() }
}

fn test_config() -> Config {
    Config {
        tcp_addr: "1.2.3.4:5100".into(),
        ws_addr: "ws://1.2.3.4:5200".into(),
        intranet_tcp_addr: "10.0.0.1:5100".into(),
        monitoring: MonitoringSettings { tag_expire: Duration::from_secs(20 * 60), ..MonitoringSettings::default() },
        ..Config::default()
    }
}

impl TestServer {
    async fn call(&self, request: Request) -> Response {
        self.router.clone().oneshot(request).await.unwrap()
    }

    /// Returns (status, body) of a request.
    async fn request(&self, method: Method, path: &str, body: &str) -> (u16, String) {
        let request = Request::builder().method(method).uri(path).body(Body::from(body.to_owned())).unwrap();
        status_and_body(self.call(request).await).await
    }

    async fn post(&self, path: &str, body: &str) -> (u16, String) {
        self.request(Method::POST, path, body).await
    }

    async fn get(&self, path: &str) -> (u16, String) {
        self.request(Method::GET, path, "").await
    }
}

async fn status_and_body(response: Response) -> (u16, String) {
    let status = response.status().as_u16();
    let bytes = axum::body::to_bytes(response.into_body(), 16 << 20).await.unwrap();
    (status, String::from_utf8_lossy(&bytes).into_owned())
}

fn refusal(text: &str) -> (u16, String) {
    (400, problem_json(text, 400))
}

fn problem_json(text: &str, status: u16) -> String {
    serde_json::to_string(&Problem::new(text, status)).unwrap()
}

const OK_BODY: &str = r#"{"status":200}"#;
