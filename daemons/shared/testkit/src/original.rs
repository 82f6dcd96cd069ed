//! Fake of the original WuKongIM server, for tests of the import.
//! Its data and some of its behaviour were recorded from release 2.2.5 (`original/data.json`). The rest follows the original's source code.

use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use axum::Json;
use axum::Router;
use axum::extract::{Path, Query, Request, State};
use axum::http::StatusCode;
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::runtime::{Builder, Runtime};
use wk_types::NodeId;
use wk_types::channel::person_peer;
use wk_types::message_ids::first_id;

/// Largest number of entries in one answer, small enough that each list needs several answers.
const PAGE: usize = 10;
/// Number of slots. Each has its own metadata log.
const SLOTS: u64 = 3;
/// Id of the server's node.
pub const NODE: u64 = 27;

type Params = Query<HashMap<String, String>>;

/// A running server. It ends when it is dropped.
#[derive(Debug)]
pub struct Original {
    addr: SocketAddr,
    shared: Arc<Shared>,
    life: Mutex<Option<Runtime>>,
}

#[derive(Debug, Default)]
struct Shared {
    data: Mutex<Value>,
    token: String,
    faults: Mutex<Faults>,
}

#[derive(Debug, Default)]
struct Faults {
    requests: usize,
    /// Every n-th request fails. 0: none fails.
    each: usize,
    /// Number of requests by path.
    counts: BTreeMap<String, usize>,
}

impl Original {
    /// Starts the server on a free port of this machine. `token`: its `managerToken`, may be empty.
    ///
    /// # Errors
    /// No socket can be opened.
    pub async fn start(token: &str) -> anyhow::Result<Self> {
        let mut data: Value = serde_json::from_str(include_str!("original/data.json"))?;
        let listed: Vec<Value> = data["lists"].as_object().into_iter().flatten().filter_map(|(path, uids)| made(path, uids)).collect();
        data["entries"].as_array_mut().context("entries")?.extend(listed);
        let shared = Arc::new(Shared { data: Mutex::new(data), token: token.to_owned(), faults: Mutex::default() });
        let (addr, life) = serve(([127, 0, 0, 1], 0).into(), &shared)?;
        Ok(Self { addr, shared, life: Mutex::new(Some(life)) })
    }

    /// Stops the server with all its connections, and starts it again after a client has tried to connect.
    ///
    /// # Errors
    /// Another process has taken the port.
    pub async fn die(&self) -> anyhow::Result<()> {
        let life = self.life.lock().take();
        let ended = tokio::task::spawn_blocking(|| life.into_iter().for_each(|life| life.shutdown_timeout(Duration::from_secs(5))));
        ended.await?;
        let dead = tokio::net::TcpListener::bind(self.addr).await?;
        drop(dead.accept().await?);
        drop(dead);
        *self.life.lock() = Some(serve(self.addr, &self.shared)?.1);
        Ok(())
    }

    /// Returns `http://host:port`.
    pub fn address(&self) -> String {
        format!("http://{}", self.addr)
    }

    /// From now on, makes one in every `requests` requests fail. 0: none fails.
    pub fn fail_each(&self, requests: usize) {
        self.shared.faults.lock().each = requests;
    }

    /// Returns the number of requests to paths that contain this text.
    #[must_use]
    pub fn requests(&self, path: &str) -> usize {
        self.shared.faults.lock().counts.iter().filter(|(known, _)| known.contains(path)).map(|(_, count)| count).sum()
    }

    /// Adds a message to a channel's log, creating the log if needed. The default is a plain text from `user01`; `more` overrides fields.
    ///
    /// # Errors
    /// The data of the log has another form.
    pub fn add(&self, channel: &str, kind: u8, more: &Value) -> anyhow::Result<u64> {
        let mut data = self.shared.data.lock();
        let key = format!("{channel}/{kind}");
        let logs = data["logs"].as_array_mut().context("logs")?;
        let known = logs.iter().position(|log| log["channel_id"] == channel && log["channel_type"] == kind);
        let seq = known.map_or(0, |place| logs[place]["last_message_seq"].as_u64().unwrap_or(0)) + 1;
        match known {
            Some(place) => logs[place]["last_message_seq"] = seq.into(),
            None => {
                let newest = logs.first().and_then(|log| log["created_at"].as_i64()).unwrap_or(1);
                logs.insert(0, json!({"channel_id": channel, "channel_type": kind, "last_message_seq": seq, "created_at": newest + 1}));
            }
        }
        let apart = data["messages"].as_object().into_iter().flatten().filter_map(|(_, rows)| rows.as_array()).map(Vec::len).sum::<usize>();
        let apart = i64::try_from(apart)? % (1 << 22);
        let id = first_id(wk_rpc::clock::unix_ms(), NodeId(0), 0) + apart;
        let rows = data["messages"].as_object_mut().context("messages")?.entry(key).or_insert_with(|| json!([]));
        let mut message = json!({
            "header": {"no_persist": 0, "red_dot": 1, "sync_once": 0}, "setting": 0, "message_id": id, "client_msg_no": format!("later-{channel}-{seq}"),
            "message_seq": seq, "from_uid": "user01", "expire": 0, "timestamp": 1_797_759_400 + seq, "payload": STANDARD.encode(format!("later {seq}")),
        });
        for (name, value) in more.as_object().into_iter().flatten() {
            message[name] = value.clone();
        }
        rows.as_array_mut().context("rows")?.push(message);
        Ok(seq)
    }

    /// Adds an entry to the metadata log of a slot: 0, 1 or 2.
    ///
    /// # Errors
    /// The data has no metadata logs.
    pub fn log(&self, slot: u64, cmd: &str, data: &Value) -> anyhow::Result<()> {
        let entry = json!({"slot": slot, "cmd": cmd, "data": data.to_string()});
        self.shared.data.lock()["entries"].as_array_mut().context("entries")?.push(entry);
        Ok(())
    }

    /// Changes the data directly. With `silent` in the data, the server does not report changes.
    pub fn change(&self, change: impl FnOnce(&mut Value)) {
        change(&mut self.shared.data.lock());
    }

    /// Returns the data, in the form of `original/data.json`.
    #[must_use]
    pub fn data(&self) -> Value {
        self.shared.data.lock().clone()
    }
}

/// Returns the log entry that created a list.
fn made(path: &str, uids: &Value) -> Option<Value> {
    let (channel, list) = path.rsplit_once('/')?;
    let (id, kind) = channel.rsplit_once('/')?;
    let cmd = match list {
        "subscribers" => "CMDAddSubscribers",
        "denylist" => "CMDAddDenylist",
        _ => "CMDAddAllowlist",
    };
    let data = json!({"channelId": id, "channelType": kind.parse::<u8>().ok()?, "uids": uids});
    Some(json!({"cmd": cmd, "data": data.to_string()}))
}

impl Drop for Original {
    fn drop(&mut self) {
        self.life.lock().take().into_iter().for_each(Runtime::shutdown_background);
    }
}

/// Starts the server on its own threads, so that ending them closes its connections.
#[expect(clippy::disallowed_methods, reason = "the thread of a test may be busy or blocked while the server answers")]
fn serve(addr: SocketAddr, shared: &Arc<Shared>) -> anyhow::Result<(SocketAddr, Runtime)> {
    let routes = Router::new()
        .route("/cluster/nodes", get(async || Json(json!({"total": 1, "data": [{"id": NODE, "is_leader": 1, "online": 1}]}))))
        .route("/cluster/users", get(async |data, query| list(data, query, "users")))
        .route("/cluster/devices", get(async |data, query| list(data, query, "devices")))
        .route("/cluster/channels", get(async |data, query| list(data, query, "channels")))
        .route("/cluster/nodes/{node}/channels", get(async |data, query| list(data, query, "logs")))
        .route("/cluster/channels/{id}/{type}/{list}", get(members))
        .route("/cluster/conversations", get(conversations))
        .route("/cluster/messages", get(messages))
        .route("/cluster/allslot", get(slots))
        .route("/cluster/logs", get(entries))
        .route("/user/systemuids", get(async |State(shared): State<Arc<Shared>>| Json(shared.data.lock()["system_accounts"].clone())))
        .route("/plugins", get(async || Json(json!([{"no": "wk.plugin.ai", "version": "1.0"}]))))
        .route("/plugin/bind", get(async || Json(Value::Null)))
        .route("/channel/messagesync", post(sync))
        .route("/conversation/sync", post(unread))
        .layer(from_fn_with_state(Arc::clone(shared), guard))
        .with_state(Arc::clone(shared));
    let listener = std::net::TcpListener::bind(addr)?;
    listener.set_nonblocking(true)?;
    let addr = listener.local_addr()?;
    let life = Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    life.spawn(async move { axum::serve(tokio::net::TcpListener::from_std(listener)?, routes).await });
    Ok((addr, life))
}

async fn guard(State(shared): State<Arc<Shared>>, request: Request, next: Next) -> Response {
    let given = request.headers().get("token").and_then(|token| token.to_str().ok()).unwrap_or_default();
    if !shared.token.is_empty() && given != shared.token {
        return StatusCode::UNAUTHORIZED.into_response();
    }
    let fails = {
        let mut faults = shared.faults.lock();
        faults.requests += 1;
        *faults.counts.entry(request.uri().path().to_owned()).or_default() += 1;
        faults.each > 0 && faults.requests.is_multiple_of(faults.each)
    };
    if fails { StatusCode::INTERNAL_SERVER_ERROR.into_response() } else { next.run(request).await }
}

fn number(query: &HashMap<String, String>, name: &str) -> u64 {
    query.get(name).and_then(|text| text.parse().ok()).unwrap_or(0)
}

/// Returns one page of a list, newest first. `offset_created_at` is the `created_at` of the last entry of the previous page.
fn list(State(shared): State<Arc<Shared>>, Query(query): Params, name: &str) -> Json<Value> {
    let (after, limit) = (number(&query, "offset_created_at"), usize::try_from(number(&query, "limit")).unwrap_or(PAGE).clamp(1, PAGE));
    let data = shared.data.lock();
    let rows: Vec<&Value> =
        data[name].as_array().into_iter().flatten().filter(|row| after == 0 || row["created_at"].as_u64() < Some(after)).collect();
    let (more, mut rows) = (u8::from(rows.len() > limit), rows.into_iter().take(limit).cloned().collect::<Vec<_>>());
    for row in rows.iter_mut().filter(|_| name == "channels") {
        let members = format!("{}/{}/subscribers", row["channel_id"].as_str().unwrap_or_default(), row["channel_type"]);
        row["subscriber_count"] = data["lists"][members].as_array().map_or(0, Vec::len).into();
    }
    Json(json!({"total": 0, "more": more, "data": if rows.is_empty() { Value::Null } else { rows.into() }}))
}

/// Returns a member list. An id with a slash gets 404, because the original would treat it as another path.
async fn members(State(shared): State<Arc<Shared>>, Path((id, kind, list)): Path<(String, String, String)>) -> Response {
    if id.contains('/') {
        return StatusCode::NOT_FOUND.into_response();
    }
    let uids = shared.data.lock()["lists"][format!("{id}/{kind}/{list}")].clone();
    Json(if uids.is_null() { json!([]) } else { uids }).into_response()
}

/// Returns all conversations of a user, because the original ignores the limit.
async fn conversations(State(shared): State<Arc<Shared>>, Query(query): Params) -> Json<Value> {
    let uid = query.get("uid").map(|uid| uid.trim()).unwrap_or_default();
    let data = shared.data.lock();
    let rows = data["conversations"].as_array().into_iter().flatten().filter(|row| row["uid"] == uid).cloned().collect::<Vec<_>>();
    Json(json!({"total": 0, "data": rows}))
}

/// Returns the entries of a slot, in their order. Entries without a slot are in slot 0.
fn of_slot(data: &Value, slot: u64) -> impl Iterator<Item = &Value> {
    let entries = data["entries"].as_array().into_iter().flatten();
    entries.filter(move |entry| entry["slot"].as_u64().unwrap_or(0) == slot)
}

/// Returns the slots. Every second answer omits slot 1.
async fn slots(State(shared): State<Arc<Shared>>) -> Response {
    let mut data = shared.data.lock();
    if data["silent"] == true {
        return StatusCode::NOT_FOUND.into_response();
    }
    let answers = data["slot_answers"].as_u64().unwrap_or(0) + 1;
    data["slot_answers"] = answers.into();
    let named = (0..SLOTS).filter(|slot| *slot != 1 || answers.is_multiple_of(2));
    let slots: Vec<Value> = named.map(|slot| json!({"id": slot, "leader_id": NODE, "log_index": of_slot(&data, slot).count()})).collect();
    Json(json!({"total": slots.len(), "data": slots})).into_response()
}

/// Returns log entries, newest first: those after the index `pre`, or those before the index `next`. 0 means not given.
async fn entries(State(shared): State<Arc<Shared>>, Query(query): Params) -> Json<Value> {
    let pre = number(&query, "pre");
    let next = number(&query, "next");
    let limit = number(&query, "limit").clamp(1, PAGE as u64);
    let wanted = match (pre, next) {
        (0, 0) => 0..u64::MAX,
        (_, 0) => pre + 1..pre + limit + 1,
        _ => next.saturating_sub(limit + 1)..next,
    };
    let data = shared.data.lock();
    let numbered = (1_u64..).zip(of_slot(&data, number(&query, "slot")));
    let entry = |(index, entry): (u64, &Value)| json!({"index": index, "cmd": entry["cmd"], "data": entry["data"]});
    let mut entries: Vec<Value> = numbered.filter(|(index, _)| wanted.contains(index)).map(entry).collect();
    entries.reverse();
    entries.truncate(usize::try_from(limit).unwrap_or(PAGE));
    Json(json!({"logs": entries}))
}

/// Returns messages of all channels by id, or of one channel by sequence. This is the only route that returns the commands of a person channel.
/// Messages have no flags, and their ids are strings.
async fn messages(State(shared): State<Arc<Shared>>, Query(query): Params) -> Json<Value> {
    let wanted = query.get("channel_id").map(|id| format!("{id}/{}", number(&query, "channel_type")));
    let (name, offset) = if wanted.is_some() { ("message_seq", "offset_message_seq") } else { ("message_id", "offset_message_id") };
    let (after, limit) = (number(&query, offset), usize::try_from(number(&query, "limit")).unwrap_or(PAGE).clamp(1, PAGE));
    let data = shared.data.lock();
    let logs = data["messages"].as_object().into_iter().flatten().filter(|(log, _)| wanted.as_ref().is_none_or(|wanted| *log == wanted));
    let row = |log: &str, row: &Value| {
        let (id, kind) = log.rsplit_once('/')?;
        let mut row = row.clone();
        (row["channel_id"], row["channel_type"]) = (id.into(), kind.parse::<u8>().ok()?.into());
        row["is_stream"] = u8::from(row["setting"] == 2).into();
        row.as_object_mut()?.retain(|name, _| !matches!(name.as_str(), "header" | "setting" | "event_meta"));
        Some(row)
    };
    let rows = logs.flat_map(|(log, rows)| rows.as_array().into_iter().flatten().filter_map(|message| row(log, message)));
    let mut rows: Vec<Value> = rows.filter(|row| row[name].as_u64() > Some(after)).collect();
    rows.sort_unstable_by_key(|row| row[name].as_u64());
    rows.truncate(limit);
    rows.iter_mut().for_each(|row| row["message_id"] = row["message_id"].to_string().into());
    rows.reverse();
    Json(json!({"total": 0, "data": rows}))
}

/// Returns the log of a channel. The id of a person channel consists of both uids, the one with the larger checksum first.
fn log_of(data: &Value, login_uid: &str, channel_id: &str, kind: u64) -> Vec<Value> {
    let id = if kind == 1 { wk_types::channel::person_channel_id(login_uid, channel_id) } else { channel_id.to_owned() };
    data["messages"][format!("{id}/{kind}")].as_array().cloned().unwrap_or_default()
}

/// Returns messages of a channel. Start 0 means the newest messages in both pull modes. The first message of each answer has no flags.
async fn sync(State(shared): State<Arc<Shared>>, Json(body): Json<Value>) -> Json<Value> {
    let text = |name: &str| body[name].as_str().unwrap_or_default();
    let (start, limit) =
        (body["start_message_seq"].as_u64().unwrap_or(0), usize::try_from(body["limit"].as_u64().unwrap_or(0)).unwrap_or(0));
    let limit = limit.min(PAGE);
    let rows = log_of(&shared.data.lock(), text("login_uid"), text("channel_id"), body["channel_type"].as_u64().unwrap_or(0));
    let seq = |row: &Value| row["message_seq"].as_u64().unwrap_or(0);
    let mut rows: Vec<Value> = match (start, body["pull_mode"].as_u64()) {
        (0, _) => rows.iter().skip(rows.len().saturating_sub(limit)).cloned().collect(),
        (_, Some(1)) => rows.into_iter().filter(|row| seq(row) >= start).take(limit).collect(),
        _ => rows.into_iter().filter(|row| seq(row) <= start && seq(row) + limit as u64 > start).collect(),
    };
    if let Some(first) = rows.first_mut() {
        first["header"] = json!({"no_persist": 0, "red_dot": 0, "sync_once": 0});
    }
    Json(json!({"start_message_seq": start, "end_message_seq": 0, "more": u8::from(rows.len() >= limit), "messages": rows}))
}

/// Returns the conversations that have messages the user has not deleted. The user's own messages count as read.
async fn unread(State(shared): State<Arc<Shared>>, Json(body): Json<Value>) -> Json<Value> {
    let (data, uid) = (shared.data.lock(), body["uid"].as_str().unwrap_or_default());
    let rows = data["conversations"].as_array().into_iter().flatten().filter(|row| row["uid"] == uid && row["type"] == 0);
    let row = |row: &Value| {
        let (id, kind) = (row["channel_id"].as_str()?, row["channel_type"].as_u64()?);
        let channel = person_peer(id, uid).filter(|_| kind == 1).unwrap_or(id);
        let log = log_of(&data, uid, channel, kind);
        let seq = |message: &Value| message["message_seq"].as_u64().unwrap_or(0);
        let entries = data["entries"].as_array().into_iter().flatten();
        let contents = entries.filter_map(|entry| serde_json::from_str::<Value>(entry["data"].as_str()?).ok());
        let of_row = contents.filter(|content| content["uid"] == uid && content["channelId"] == id);
        let deleted = of_row.filter_map(|content| content["deletedAtMsgSeq"].as_u64()).max().unwrap_or(0);
        let (last, own) = (seq(log.last()?), log.iter().filter(|message| message["from_uid"] == uid).map(seq).max().unwrap_or(0));
        let read = row["readed_to_msg_seq"].as_u64()?.max(own);
        (deleted < last).then(|| {
            json!({
                "channel_id": channel, "channel_type": kind, "unread": last.saturating_sub(read), "readed_to_msg_seq": read, "last_msg_seq": last
            })
        })
    };
    Json(rows.filter_map(row).collect())
}
