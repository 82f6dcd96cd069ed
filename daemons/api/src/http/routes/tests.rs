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
use wk_business::node::NodeError;
use wk_business::node::pending_events::EventOutcome;
use wk_link::item::{Body as _, ChannelSend, EditNotice, Event, EventRefusal, Sendack};
use wk_link::record::{Message, StoredMessage, encode_message, encode_row};
use wk_manager::pages::action_text;
use wk_proto::cluster::v1 as pb;
use wk_proto::worker::v1 as worker;
use wk_rpc::Table;
use wk_types::{Bucket, Reason};

use super::*;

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
mod monitor;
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
}

impl FakeNode {
    fn fail_if_set(&self) -> Result<(), NodeError> {
        if self.should_fail.load(Ordering::Relaxed) { Err(NodeError::SendDeadline) } else { Ok(()) }
    }
}

#[tonic::async_trait]
impl Node for FakeNode {
    async fn lookup(&self, queries: Vec<pb::Query>) -> Result<Vec<pb::QueryResult>, NodeError> {
        self.fail_if_set()?;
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
        Ok(queries.into_iter().map(resolve).collect())
    }

    async fn read_messages(&self, request: pb::ReadRequest) -> Result<pb::ReadReply, NodeError> {
        self.fail_if_set()?;
        let on_next_read = self.on_next_read.lock().take();
        if let Some(callback) = on_next_read {
            callback();
        }
        if request.channel.unwrap_or_default().id == "empty" {
            return Ok(pb::ReadReply::default());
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
        Ok(pb::ReadReply { count: 1, records: records.to_vec().into(), last_seq: 2, has_reactions: false })
    }

    async fn find_messages(&self, request: pb::FindRequest) -> Result<pb::FindReply, NodeError> {
        self.fail_if_set()?;
        messages::fake_find(&request)
    }

    fn feature_level(&self) -> u32 {
        wk_types::features::LEVEL_NEWEST
    }

    fn content_epoch(&self) -> u64 {
        self.content_epoch.load(Ordering::Relaxed)
    }

    async fn edit(&self, request: pb::EditRequest) -> Result<pb::EditReply, NodeError> {
        self.fail_if_set()?;
        let reply = edits::fake_edit(&request);
        self.edits.lock().push(request);
        Ok(reply)
    }

    fn announce_edit(&self, notice: &EditNotice<'_>) {
        self.announced_edits.lock().push((
            notice.channel_id.into(),
            notice.message_id,
            notice.message_seq,
            notice.version,
        ));
    }

    async fn edited_messages(&self, request: pb::EditedRequest) -> Result<pb::EditedReply, NodeError> {
        self.fail_if_set()?;
        Ok(edits::fake_edited_messages(&request))
    }

    fn announce_deletion(&self, _: &pb::ChannelRef) {}

    async fn delete_messages(&self, request: pb::FindRequest) -> Result<u64, NodeError> {
        self.fail_if_set()?;
        Ok((request.seqs.len() + request.message_ids.len() + request.client_msg_nos.len()) as u64)
    }

    async fn clear_messages(&self, request: pb::ClearRequest) -> Result<u64, NodeError> {
        self.fail_if_set()?;
        Ok(match request.before {
            Some(pb::clear_request::Before::Seq(seq)) => seq,
            Some(pb::clear_request::Before::Second(second)) => second.cast_unsigned(),
            None => u64::MAX,
        })
    }

    async fn scan_list(&self, request: pb::ScanRequest) -> Result<pb::ScanReply, NodeError> {
        self.fail_if_set()?;
        if request.list.as_ref().is_some_and(|list| list.list() == pb::List::Plugins) {
            return Ok(plugins::fake_scan(&self.writes.lock(), &request));
        }
        let updated_at_ms = self.members_added_ms.load(Ordering::Relaxed).max(1500);
        let member = |uid: &str| pb::Member { uid: uid.into(), created_at_ms: 0, updated_at_ms };
        // Two pages of one member each.
        Ok(if request.after.is_empty() {
            pb::ScanReply { members: vec![member("u1")], more: true, changes: Vec::new() }
        } else {
            pb::ScanReply { members: vec![member("u2")], more: false, changes: Vec::new() }
        })
    }

    async fn sync_conversations(&self, _: pb::ConversationSyncRequest) -> Result<pb::ConversationSyncReply, NodeError> {
        self.fail_if_set()?;
        Ok(pb::ConversationSyncReply::default())
    }

    async fn count_readers(&self, request: pb::ReadersRequest) -> Result<pb::ReadersReply, NodeError> {
        self.fail_if_set()?;
        let members = if request.excluded_uid.is_empty() { 3 } else { 2 };
        let read_by = |message_seq| pb::ReadCount { message_seq, read: 1, unread: members - 1 };
        Ok(pb::ReadersReply {
            messages: request.message_seqs.into_iter().filter(|seq| *seq <= 2).map(read_by).collect(),
        })
    }

    async fn unread_totals(&self, request: pb::UnreadTotalsRequest) -> Result<pb::UnreadTotalsReply, NodeError> {
        self.fail_if_set()?;
        Ok(pb::UnreadTotalsReply { totals: vec![pb::UnreadTotal::default(); request.uids.len()] })
    }

    async fn conversations(&self, _: pb::ConversationsRequest) -> Result<pb::ConversationsReply, NodeError> {
        self.fail_if_set()?;
        Ok(pb::ConversationsReply::default())
    }

    async fn recent_messages(
        &self,
        channels: Vec<pb::HeadQuery>,
        _: u32,
    ) -> Result<Vec<pb::RecentMessages>, NodeError> {
        self.fail_if_set()?;
        Ok(channels.iter().map(|_| pb::RecentMessages::default()).collect())
    }

    async fn propose(&self, commands: Vec<pb::Command>) -> Result<(), NodeError> {
        self.fail_if_set()?;
        for command in &commands {
            if let Some(pb::command::Change::Put(pb::PutRow { key: Some(key), value })) = &command.change {
                self.rows.lock().insert((key.id.clone(), key.sub), value.clone());
            }
        }
        self.writes.lock().push(("cluster", String::new(), commands));
        Ok(())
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
        let conn =
            |uid: &str, flag| worker::OnlineConn { uid: uid.into(), device_flag: flag, device_level: 1, conn: 1 };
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

    async fn stored_events(
        &self,
        pb::EventsRequest { streams, .. }: pb::EventsRequest,
    ) -> Result<Vec<pb::Events>, NodeError> {
        self.fail_if_set()?;
        Ok(vec![pb::Events::default(); streams.len()])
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
        monitor: Arc::new(monitor::FakeMonitor::default()),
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
        file_log: wk_lifecycle::FileLog::default(),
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
    let auth = wk_config::Auth { users, ..wk_config::Auth::default() };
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
