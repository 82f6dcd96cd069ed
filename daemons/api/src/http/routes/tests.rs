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
use wk_business::config::Shown;
use wk_business::error::Problem;
use wk_business::node::NodeError;
use wk_business::node::waiting_events::Outcome;
use wk_link::item::{Body as _, ChannelSend, EditNotice, Event, Refused, Sendack};
use wk_link::record::{Message, Stored, encode_message, encode_row};
use wk_manager::pages::sentences;
use wk_proto::cluster::v1 as pb;
use wk_proto::worker::v1 as worker;
use wk_rpc::Table;
use wk_types::{Bucket, Reason};

use super::*;

mod changes;
mod channels;
mod clients;
mod cluster;
mod conversations;
mod demo;
mod described;
mod events;
mod fewest_rights;
mod inside;
mod messages;
mod messages_pages;
mod monitor;
mod pages;
mod passed;
mod plugins;
mod requests;
mod retention;
mod tags;
mod threads;
mod users;
mod users_pages;
mod web;

/// A fake backend, which records its calls.
#[derive(Default)]
struct Fake {
    commands: Mutex<Vec<(&'static str, String, Vec<pb::Command>)>>,
    rows: Mutex<HashMap<(String, u32), Vec<u8>>>,
    sent: Mutex<Vec<Bytes>>,
    tokens: Mutex<Vec<worker::SetTokenRequest>>,
    quits: Mutex<Vec<worker::QuitRequest>>,
    /// Channel, sender, key and payload.
    events: Mutex<Vec<(String, String, String, String)>>,
    ids: AtomicI64,
    fails: AtomicBool,
    /// The cluster does not answer: messages fail, and queries hang.
    is_silent: AtomicBool,
    /// Time that sending a message takes.
    takes: Mutex<Duration>,
    /// Function that the next read of messages runs before it answers.
    computes: Mutex<Option<Box<dyn FnOnce() + Send>>>,
    /// Edits that were asked for.
    edits: Mutex<Vec<pb::EditRequest>>,
    /// Channel, id, sequence and version of messages whose edit was announced.
    announced: Mutex<Vec<(String, i64, u64, u32)>>,
    /// Content epoch, which changes when a backup is restored.
    content_epoch: AtomicU64,
    /// Number of reloads of the system accounts that the channel workers were asked for.
    reloads: AtomicI64,
    /// Time at which the members of all lists were added. Unit: ms since 1970.
    written_ms: AtomicI64,
}

impl Fake {
    fn check(&self) -> Result<(), NodeError> {
        if self.fails.load(Ordering::Relaxed) { Err(NodeError::SendDeadline) } else { Ok(()) }
    }
}

#[tonic::async_trait]
impl Node for Fake {
    async fn lookup(&self, queries: Vec<pb::Query>) -> Result<Vec<pb::Answer>, NodeError> {
        self.check()?;
        if self.is_silent.load(Ordering::Relaxed) {
            std::future::pending::<()>().await;
        }
        let rows = self.rows.lock();
        let answer = |query: pb::Query| match query.of {
            Some(pb::query::Of::Row(key)) => pb::Answer { value: rows.get(&(key.id, key.sub)).cloned(), ..Default::default() },
            Some(pb::query::Of::LastSeq(_)) => pb::Answer { number: 2, ..Default::default() },
            _ => pb::Answer::default(),
        };
        Ok(queries.into_iter().map(answer).collect())
    }

    async fn read(&self, request: pb::ReadRequest) -> Result<pb::ReadReply, NodeError> {
        self.check()?;
        let computes = self.computes.lock().take();
        if let Some(compute) = computes {
            compute();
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
        Stored::encode_from_row(&mut records, 2, &encode_row(9, &encode_message(&message)));
        Ok(pb::ReadReply { count: 1, records: records.to_vec().into(), last_seq: 2 })
    }

    async fn find(&self, request: pb::FindRequest) -> Result<pb::FindReply, NodeError> {
        self.check()?;
        messages::find(&request)
    }

    fn features(&self) -> u32 {
        wk_types::features::NEWEST
    }

    fn content_epoch(&self) -> u64 {
        self.content_epoch.load(Ordering::Relaxed)
    }

    async fn edit(&self, request: pb::EditRequest) -> Result<pb::EditReply, NodeError> {
        self.check()?;
        let reply = changes::edit(&request);
        self.edits.lock().push(request);
        Ok(reply)
    }

    fn announce_edit(&self, x: &EditNotice<'_>) {
        self.announced.lock().push((x.channel_id.into(), x.message_id, x.message_seq, x.version));
    }

    async fn edited(&self, request: pb::EditedRequest) -> Result<pb::EditedReply, NodeError> {
        self.check()?;
        Ok(changes::edited(&request))
    }

    fn announce_deletion(&self, _: &pb::ChannelRef) {}

    async fn delete_messages(&self, request: pb::FindRequest) -> Result<u64, NodeError> {
        self.check()?;
        Ok((request.seqs.len() + request.message_ids.len() + request.client_msg_nos.len()) as u64)
    }

    async fn clear_messages(&self, request: pb::ClearRequest) -> Result<u64, NodeError> {
        self.check()?;
        Ok(match request.before {
            Some(pb::clear_request::Before::Seq(seq)) => seq,
            Some(pb::clear_request::Before::Second(second)) => second.cast_unsigned(),
            None => u64::MAX,
        })
    }

    async fn scan(&self, request: pb::ScanRequest) -> Result<pb::ScanReply, NodeError> {
        self.check()?;
        if request.list.as_ref().is_some_and(|list| list.list() == pb::List::Plugins) {
            return Ok(plugins::scan(&self.commands.lock(), &request));
        }
        let updated_at_ms = self.written_ms.load(Ordering::Relaxed).max(1500);
        let member = |uid: &str| pb::Member { uid: uid.into(), created_at_ms: 0, updated_at_ms };
        // Two pages of one member each.
        Ok(if request.after.is_empty() {
            pb::ScanReply { members: vec![member("u1")], more: true }
        } else {
            pb::ScanReply { members: vec![member("u2")], more: false }
        })
    }

    async fn news(&self, _: pb::NewsRequest) -> Result<pb::NewsReply, NodeError> {
        self.check()?;
        Ok(pb::NewsReply::default())
    }

    async fn readers(&self, request: pb::ReadersRequest) -> Result<pb::ReadersReply, NodeError> {
        self.check()?;
        let others = if request.without.is_empty() { 3 } else { 2 };
        let one = |message_seq| pb::ReadBy { message_seq, read: 1, unread: others - 1 };
        Ok(pb::ReadersReply { messages: request.message_seqs.into_iter().filter(|seq| *seq <= 2).map(one).collect() })
    }

    async fn conversations(&self, _: &str, _: Option<pb::ChannelRef>, _: u32) -> Result<pb::ConversationsReply, NodeError> {
        self.check()?;
        Ok(pb::ConversationsReply::default())
    }

    async fn recent(&self, channels: Vec<pb::HeadOf>, _: u32) -> Result<Vec<pb::Recent>, NodeError> {
        self.check()?;
        Ok(channels.iter().map(|_| pb::Recent::default()).collect())
    }

    async fn propose(&self, commands: Vec<pb::Command>) -> Result<(), NodeError> {
        self.check()?;
        for command in &commands {
            if let Some(pb::command::Change::Put(pb::PutRow { key: Some(key), value })) = &command.change {
                self.rows.lock().insert((key.id.clone(), key.sub), value.clone());
            }
        }
        self.commands.lock().push(("cluster", String::new(), commands));
        Ok(())
    }

    async fn set_token(&self, request: worker::SetTokenRequest) -> Result<u32, NodeError> {
        self.check()?;
        let status = if request.uid == "banned" { 19 } else { 200 };
        self.tokens.lock().push(request);
        Ok(status)
    }

    async fn quit(&self, request: worker::QuitRequest) -> Result<(), NodeError> {
        self.check()?;
        self.quits.lock().push(request);
        Ok(())
    }

    async fn online(&self, _: Vec<String>) -> Result<Vec<worker::OnlineConn>, NodeError> {
        self.check()?;
        let conn = |uid: &str, flag| worker::OnlineConn { uid: uid.into(), device_flag: flag, device_level: 1, conn: 1 };
        Ok(vec![conn("u2", 0), conn("u1", 1), conn("u1", 2)])
    }

    async fn change_user(&self, uid: &str, commands: Vec<pb::Command>) -> Result<(), NodeError> {
        self.check()?;
        self.commands.lock().push(("user", uid.to_owned(), commands));
        Ok(())
    }

    async fn change_channel(&self, routing_id: &str, commands: Vec<pb::Command>) -> Result<(), NodeError> {
        self.check()?;
        self.commands.lock().push(("channel", routing_id.to_owned(), commands));
        Ok(())
    }

    async fn reload_system_uids(&self) -> Result<(), NodeError> {
        self.check()?;
        self.reloads.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    fn takes_events(&self) -> bool {
        !self.fails.load(Ordering::Relaxed)
    }

    async fn event(&self, event: Event<'_>) -> Result<Outcome, NodeError> {
        self.events.lock().push((event.channel_id.into(), event.from_uid.into(), event.key.into(), event.payload.into()));
        let refused = (event.kind == "refused").then_some(Refused::Closed);
        Ok(Outcome { refused, seq: 4, status: "open".into(), id: event.id.into(), from_uid: "bot".into() })
    }

    async fn events(&self, pb::EventsRequest { of: streams, .. }: pb::EventsRequest) -> Result<Vec<pb::Events>, NodeError> {
        self.check()?;
        Ok(vec![pb::Events::default(); streams.len()])
    }

    async fn running_events(&self, _: pb::EventsRequest) -> Vec<pb::Events> {
        Vec::new()
    }

    async fn message_id(&self) -> Result<i64, NodeError> {
        Ok(self.ids.fetch_add(1, Ordering::Relaxed) + 1)
    }

    async fn send(&self, bucket: Bucket, message_id: i64, body: Bytes) -> Result<Sendack, NodeError> {
        self.check()?;
        if self.is_silent.load(Ordering::Relaxed) {
            return Err(NodeError::Unexplained);
        }
        let item = ChannelSend::decode(&body).unwrap();
        assert_eq!(bucket, wk_types::ChannelKey::new(item.channel_id, item.channel_type).bucket());
        assert!(item.conn.is_none() && item.system_device && item.message.message_id == message_id);
        // Message 9 is already stored with this client number.
        let stored_id = if item.message.client_msg_no == "twice" { 9 } else { message_id };
        let reason = if item.message.payload.windows(4).any(|part| part == b"spam") { Reason::NOT_ALLOW_SEND } else { Reason::SUCCESS };
        self.sent.lock().push(body);
        let takes = *self.takes.lock();
        if !takes.is_zero() {
            tokio::time::sleep(takes).await;
        }
        Ok(Sendack { message_id, stored_id, message_seq: 1, reason })
    }
}

struct Server {
    fake: Arc<Fake>,
    api: Api,
    router: Router,
}

/// Lets tests replace single parts.
impl DerefMut for Api {
    fn deref_mut(&mut self) -> &mut Shared {
        Arc::make_mut(&mut self.0)
    }
}

fn server(config: Config) -> Server {
    server_on(config, Threads::default())
}

fn server_on(config: Config, threads: Threads) -> Server {
    let fake = Arc::new(Fake::default());
    let registry = Metrics::new();
    let api = Api::from(Shared {
        node: Arc::clone(&fake) as Arc<dyn Node>,
        monitor: Arc::new(monitor::Node::default()),
        config: Arc::new(config),
        gate: Gate::default(),
        table: TableWatch::from_channel(watch::channel(Arc::new(Table::default())).1),
        metrics: ApiMetrics::new(&registry),
        registry,
        me: "api@0".parse().unwrap(),
        bounds: before::Bounds::default(),
        threads,
        turns: Turns::new(ApiMetrics::new(&Metrics::new()).conversations_cut),
        plugins: PluginHost::new(TableWatch::from_channel(watch::channel(Arc::new(Table::default())).1)),
        webhooks: EndpointService::default(),
        sign_in: Arc::new(SignIn::open(&operators(), sentences::in_english)),
        past: Past::default(),
        erasures: Erasures::of(Path::new("/nowhere")),
        pulls: None,
    });
    api.gate.open();
    Server { fake, router: business(api.clone()), api }
}

/// The routes, with a check of every answer against the OpenAPI document.
fn business(api: Api) -> Router {
    super::business(api).layer(middleware::from_fn(described::check))
}

fn manager(api: Api, runtime: &Path) -> Router {
    super::manager(api, runtime).layer(middleware::from_fn(described::check))
}

/// Configuration with two operators, without a data folder.
fn operators() -> wk_config::Config {
    let users = ["ann:pwd:*", "guest:guest:[*:r]"].map(wk_config::Secret::new).to_vec();
    let auth = wk_config::Auth { users, ..wk_config::Auth::default() };
    let jwt = wk_config::Jwt { secret: wk_config::Secret::new("key"), ..wk_config::Jwt::default() };
    wk_config::Config { auth, jwt, data_dir: "/nowhere".into(), ..wk_config::Config::default() }
}

fn config() -> Config {
    Config {
        tcp_addr: "1.2.3.4:5100".into(),
        ws_addr: "ws://1.2.3.4:5200".into(),
        intranet_tcp_addr: "10.0.0.1:5100".into(),
        shown: Shown { tag_expire: Duration::from_secs(20 * 60), ..Shown::default() },
        ..Config::default()
    }
}

impl Server {
    async fn call(&self, request: Request) -> Response {
        self.router.clone().oneshot(request).await.unwrap()
    }

    /// Returns (status, body) of a request.
    async fn ask(&self, method: Method, path: &str, body: &str) -> (u16, String) {
        let request = Request::builder().method(method).uri(path).body(Body::from(body.to_owned())).unwrap();
        text(self.call(request).await).await
    }

    async fn post(&self, path: &str, body: &str) -> (u16, String) {
        self.ask(Method::POST, path, body).await
    }

    async fn get(&self, path: &str) -> (u16, String) {
        self.ask(Method::GET, path, "").await
    }
}

async fn text(response: Response) -> (u16, String) {
    let status = response.status().as_u16();
    let bytes = axum::body::to_bytes(response.into_body(), 16 << 20).await.unwrap();
    (status, String::from_utf8_lossy(&bytes).into_owned())
}

fn refusal(text: &str) -> (u16, String) {
    (400, problem(text, 400))
}

fn problem(text: &str, status: u16) -> String {
    serde_json::to_string(&Problem::new(text, status)).unwrap()
}

const OK: &str = r#"{"status":200}"#;
