//! Fake of the original WuKongIM server, for tests of the import.
//! Its data and some of its behaviour were recorded from release 2.2.5 (`original/data.json`). The rest follows the
//! original's source code.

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
const PAGE_SIZE: usize = 10;
/// Number of slots. Each has its own metadata log.
const SLOT_COUNT: u64 = 3;
/// Id of the server's node.
pub const NODE_ID: u64 = 27;

type Params = Query<HashMap<String, String>>;

/// A running server. It ends when it is dropped.
#[derive(Debug)]
pub struct FakeOriginal {
    addr: SocketAddr,
    state: Arc<ServerState>,
    runtime: Mutex<Option<Runtime>>,
}

#[derive(Debug, Default)]
struct ServerState {
    data: Mutex<Value>,
    token: String,
    faults: Mutex<FaultState>,
}

#[derive(Debug, Default)]
struct FaultState {
    request_count: usize,
    /// Every n-th request fails. 0: none fails.
    fail_every: usize,
    /// Number of requests by path.
    requests_by_path: BTreeMap<String, usize>,
}

impl FakeOriginal {
    /// Starts the server on a free port of this machine. `token`: its `managerToken`, may be empty.
    ///
    /// # Errors
    /// No socket can be opened.
    pub async fn start(token: &str) -> anyhow::Result<Self> {
        let mut data: Value = serde_json::from_str(include_str!("original/data.json"))?;
        let list_entries: Vec<Value> = data["lists"]
            .as_object()
            .into_iter()
            .flatten()
            .filter_map(|(path, uids)| list_creation_entry(path, uids))
            .collect();
        data["entries"].as_array_mut().context("entries")?.extend(list_entries);
        let state = Arc::new(ServerState { data: Mutex::new(data), token: token.to_owned(), faults: Mutex::default() });
        let (addr, runtime) = serve(([127, 0, 0, 1], 0).into(), &state)?;
        Ok(Self { addr, state, runtime: Mutex::new(Some(runtime)) })
    }

    /// Stops the server with all its connections, and starts it again after a client has tried to connect.
    ///
    /// # Errors
    /// Another process has taken the port.
    pub async fn crash_and_restart(&self) -> anyhow::Result<()> {
        let runtime = self.runtime.lock().take();
        let shutdown = tokio::task::spawn_blocking(|| {
            runtime.into_iter().for_each(|runtime| runtime.shutdown_timeout(Duration::from_secs(5)))
        });
        shutdown.await?;
        let listener = tokio::net::TcpListener::bind(self.addr).await?;
        drop(listener.accept().await?);
        drop(listener);
        *self.runtime.lock() = Some(serve(self.addr, &self.state)?.1);
        Ok(())
    }

    /// Returns `http://host:port`.
    pub fn url(&self) -> String {
        format!("http://{}", self.addr)
    }

    /// From now on, makes one in every `interval` requests fail. 0: none fails.
    pub fn fail_every(&self, interval: usize) {
        self.state.faults.lock().fail_every = interval;
    }

    /// Returns the number of requests to paths that contain this text.
    #[must_use]
    pub fn request_count(&self, path: &str) -> usize {
        self.state
            .faults
            .lock()
            .requests_by_path
            .iter()
            .filter(|(request_path, _)| request_path.contains(path))
            .map(|(_, count)| count)
            .sum()
    }

    /// Adds a message to a channel, creating the channel if needed. The default is a plain text from `user01`;
    /// `overrides` overrides fields.
    ///
    /// # Errors
    /// The data of the channel has another form.
    pub fn add_message(&self, channel: &str, channel_type: u8, overrides: &Value) -> anyhow::Result<u64> {
        let mut data = self.state.data.lock();
        let key = format!("{channel}/{channel_type}");
        let channel_rows = data["logs"].as_array_mut().context("logs")?;
        let existing =
            channel_rows.iter().position(|row| row["channel_id"] == channel && row["channel_type"] == channel_type);
        let seq = existing.map_or(0, |index| channel_rows[index]["last_message_seq"].as_u64().unwrap_or(0)) + 1;
        match existing {
            Some(index) => channel_rows[index]["last_message_seq"] = seq.into(),
            None => {
                let newest = channel_rows.first().and_then(|row| row["created_at"].as_i64()).unwrap_or(1);
                channel_rows.insert(
                    0,
                    json!({"channel_id": channel, "channel_type": channel_type, "last_message_seq": seq,
                        "created_at": newest + 1}),
                );
            }
        }
        let id_offset = data["messages"]
            .as_object()
            .into_iter()
            .flatten()
            .filter_map(|(_, rows)| rows.as_array())
            .map(Vec::len)
            .sum::<usize>();
        let id_offset = i64::try_from(id_offset)? % (1 << 22);
        let id = first_id(wk_os::clock::unix_ms(), NodeId(0), 0) + id_offset;
        let rows = data["messages"].as_object_mut().context("messages")?.entry(key).or_insert_with(|| json!([]));
        let mut message = json!({
            "header": {"no_persist": 0, "red_dot": 1, "sync_once": 0}, "setting": 0, "message_id": id,
                "client_msg_no": format!("later-{channel}-{seq}"),
            "message_seq": seq, "from_uid": "user01", "expire": 0, "timestamp": 1_797_759_400 + seq,
                "payload": STANDARD.encode(format!("later {seq}")),
        });
        for (name, value) in overrides.as_object().into_iter().flatten() {
            message[name] = value.clone();
        }
        rows.as_array_mut().context("rows")?.push(message);
        Ok(seq)
    }

    /// Adds an entry to the metadata log of a slot: 0, 1 or 2.
    ///
    /// # Errors
    /// The data has no metadata logs.
    pub fn add_log_entry(&self, slot: u64, cmd: &str, data: &Value) -> anyhow::Result<()> {
        let entry = json!({"slot": slot, "cmd": cmd, "data": data.to_string()});
        self.state.data.lock()["entries"].as_array_mut().context("entries")?.push(entry);
        Ok(())
    }

    /// Changes the data directly. With `silent` in the data, the server does not report changes.
    pub fn mutate(&self, mutate: impl FnOnce(&mut Value)) {
        mutate(&mut self.state.data.lock());
    }

    /// Returns the data, in the form of `original/data.json`.
    #[must_use]
    pub fn data(&self) -> Value {
        self.state.data.lock().clone()
    }
}

/// Returns the log entry that created a list.
fn list_creation_entry(path: &str, uids: &Value) -> Option<Value> {
    let (channel, list) = path.rsplit_once('/')?;
    let (id, channel_type) = channel.rsplit_once('/')?;
    let cmd = match list {
        "subscribers" => "CMDAddSubscribers",
        "denylist" => "CMDAddDenylist",
        _ => "CMDAddAllowlist",
    };
    let data = json!({"channelId": id, "channelType": channel_type.parse::<u8>().ok()?, "uids": uids});
    Some(json!({"cmd": cmd, "data": data.to_string()}))
}

impl Drop for FakeOriginal {
    fn drop(&mut self) {
        self.runtime.lock().take().into_iter().for_each(Runtime::shutdown_background);
    }
}

/// Starts the server on its own threads, so that ending them closes its connections.
#[expect(clippy::disallowed_methods, reason = "the thread of a test may be busy or blocked while the server answers")]
fn serve(addr: SocketAddr, state: &Arc<ServerState>) -> anyhow::Result<(SocketAddr, Runtime)> {
    let routes = Router::new()
        .route(
            "/cluster/nodes",
            get(async || Json(json!({"total": 1, "data": [{"id": NODE_ID, "is_leader": 1, "online": 1}]}))),
        )
        .route("/cluster/users", get(async |state, query| list_page(state, query, "users")))
        .route("/cluster/devices", get(async |state, query| list_page(state, query, "devices")))
        .route("/cluster/channels", get(async |state, query| list_page(state, query, "channels")))
        .route("/cluster/nodes/{node}/channels", get(async |state, query| list_page(state, query, "logs")))
        .route("/cluster/channels/{id}/{type}/{list}", get(get_members))
        .route("/cluster/conversations", get(get_conversations))
        .route("/cluster/messages", get(get_messages))
        .route("/cluster/allslot", get(get_slots))
        .route("/cluster/logs", get(get_log_entries))
        .route(
            "/user/systemuids",
            get(async |State(state): State<Arc<ServerState>>| Json(state.data.lock()["system_accounts"].clone())),
        )
        .route("/plugins", get(async || Json(json!([{"no": "wk.plugin.ai", "version": "1.0"}]))))
        .route("/plugin/bind", get(async || Json(Value::Null)))
        .route("/channel/messagesync", post(message_sync))
        .route("/conversation/sync", post(conversation_sync))
        .layer(from_fn_with_state(Arc::clone(state), auth_and_faults))
        .with_state(Arc::clone(state));
    let listener = std::net::TcpListener::bind(addr)?;
    listener.set_nonblocking(true)?;
    let addr = listener.local_addr()?;
    let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    runtime.spawn(async move { axum::serve(tokio::net::TcpListener::from_std(listener)?, routes).await });
    Ok((addr, runtime))
}

async fn auth_and_faults(State(state): State<Arc<ServerState>>, request: Request, next: Next) -> Response {
    let sent_token = request.headers().get("token").and_then(|token| token.to_str().ok()).unwrap_or_default();
    if !state.token.is_empty() && sent_token != state.token {
        return StatusCode::UNAUTHORIZED.into_response();
    }
    let should_fail = {
        let mut faults = state.faults.lock();
        faults.request_count += 1;
        *faults.requests_by_path.entry(request.uri().path().to_owned()).or_default() += 1;
        faults.fail_every > 0 && faults.request_count.is_multiple_of(faults.fail_every)
    };
    if should_fail { StatusCode::INTERNAL_SERVER_ERROR.into_response() } else { next.run(request).await }
}

fn query_u64(query: &HashMap<String, String>, name: &str) -> u64 {
    query.get(name).and_then(|text| text.parse().ok()).unwrap_or(0)
}

/// Returns one page of a list, newest first. `offset_created_at` is the `created_at` of the last entry of the previous
/// page.
fn list_page(State(state): State<Arc<ServerState>>, Query(query): Params, name: &str) -> Json<Value> {
    let after = query_u64(&query, "offset_created_at");
    let limit = usize::try_from(query_u64(&query, "limit")).unwrap_or(PAGE_SIZE).clamp(1, PAGE_SIZE);
    let data = state.data.lock();
    let rows: Vec<&Value> = data[name]
        .as_array()
        .into_iter()
        .flatten()
        .filter(|row| after == 0 || row["created_at"].as_u64() < Some(after))
        .collect();
    let more = u8::from(rows.len() > limit);
    let mut rows = rows.into_iter().take(limit).cloned().collect::<Vec<_>>();
    for row in rows.iter_mut().filter(|_| name == "channels") {
        let members_key =
            format!("{}/{}/subscribers", row["channel_id"].as_str().unwrap_or_default(), row["channel_type"]);
        row["subscriber_count"] = data["lists"][members_key].as_array().map_or(0, Vec::len).into();
    }
    Json(json!({"total": 0, "more": more, "data": if rows.is_empty() { Value::Null } else { rows.into() }}))
}

/// Returns a member list. An id with a slash gets 404, because the original would treat it as another path.
async fn get_members(
    State(state): State<Arc<ServerState>>,
    Path((id, channel_type, list)): Path<(String, String, String)>,
) -> Response {
    if id.contains('/') {
        return StatusCode::NOT_FOUND.into_response();
    }
    let uids = state.data.lock()["lists"][format!("{id}/{channel_type}/{list}")].clone();
    Json(if uids.is_null() { json!([]) } else { uids }).into_response()
}

/// Returns all conversations of a user, because the original ignores the limit.
async fn get_conversations(State(state): State<Arc<ServerState>>, Query(query): Params) -> Json<Value> {
    let uid = query.get("uid").map(|uid| uid.trim()).unwrap_or_default();
    let data = state.data.lock();
    let rows = data["conversations"]
        .as_array()
        .into_iter()
        .flatten()
        .filter(|row| row["uid"] == uid)
        .cloned()
        .collect::<Vec<_>>();
    Json(json!({"total": 0, "data": rows}))
}

/// Returns the entries of a slot, in their order. Entries without a slot are in slot 0.
fn slot_entries(data: &Value, slot: u64) -> impl Iterator<Item = &Value> {
    let entries = data["entries"].as_array().into_iter().flatten();
    entries.filter(move |entry| entry["slot"].as_u64().unwrap_or(0) == slot)
}

/// Returns the slots. Every second answer omits slot 1.
async fn get_slots(State(state): State<Arc<ServerState>>) -> Response {
    let mut data = state.data.lock();
    if data["silent"] == true {
        return StatusCode::NOT_FOUND.into_response();
    }
    let response_count = data["slot_answers"].as_u64().unwrap_or(0) + 1;
    data["slot_answers"] = response_count.into();
    let slot_ids = (0..SLOT_COUNT).filter(|slot| *slot != 1 || response_count.is_multiple_of(2));
    let slots: Vec<Value> = slot_ids
        .map(|slot| json!({"id": slot, "leader_id": NODE_ID, "log_index": slot_entries(&data, slot).count()}))
        .collect();
    Json(json!({"total": slots.len(), "data": slots})).into_response()
}

/// Returns log entries, newest first: those after the index `pre`, or those before the index `next`. 0 means not given.
async fn get_log_entries(State(state): State<Arc<ServerState>>, Query(query): Params) -> Json<Value> {
    let pre = query_u64(&query, "pre");
    let next = query_u64(&query, "next");
    let limit = query_u64(&query, "limit").clamp(1, PAGE_SIZE as u64);
    let index_range = match (pre, next) {
        (0, 0) => 0..u64::MAX,
        (_, 0) => pre + 1..pre + limit + 1,
        _ => next.saturating_sub(limit + 1)..next,
    };
    let data = state.data.lock();
    let numbered = (1_u64..).zip(slot_entries(&data, query_u64(&query, "slot")));
    let to_json = |(index, entry): (u64, &Value)| json!({"index": index, "cmd": entry["cmd"], "data": entry["data"]});
    let mut entries: Vec<Value> = numbered.filter(|(index, _)| index_range.contains(index)).map(to_json).collect();
    entries.reverse();
    entries.truncate(usize::try_from(limit).unwrap_or(PAGE_SIZE));
    Json(json!({"logs": entries}))
}

/// Returns messages of all channels by id, or of one channel by sequence. This is the only route that returns the
/// commands of a person channel. Messages have no flags, and their ids are strings.
async fn get_messages(State(state): State<Arc<ServerState>>, Query(query): Params) -> Json<Value> {
    let channel_filter = query.get("channel_id").map(|id| format!("{id}/{}", query_u64(&query, "channel_type")));
    let (sort_field, offset_param) = if channel_filter.is_some() {
        ("message_seq", "offset_message_seq")
    } else {
        ("message_id", "offset_message_id")
    };
    let after = query_u64(&query, offset_param);
    let limit = usize::try_from(query_u64(&query, "limit")).unwrap_or(PAGE_SIZE).clamp(1, PAGE_SIZE);
    let data = state.data.lock();
    let channels =
        data["messages"].as_object().into_iter().flatten().filter(|(channel_key, _)| {
            channel_filter.as_ref().is_none_or(|channel_filter| *channel_key == channel_filter)
        });
    let to_row = |channel_key: &str, row: &Value| {
        let (id, channel_type) = channel_key.rsplit_once('/')?;
        let mut row = row.clone();
        (row["channel_id"], row["channel_type"]) = (id.into(), channel_type.parse::<u8>().ok()?.into());
        row["is_stream"] = u8::from(row["setting"] == 2).into();
        row.as_object_mut()?.retain(|name, _| !matches!(name.as_str(), "header" | "setting" | "event_meta"));
        Some(row)
    };
    let rows = channels.flat_map(|(channel_key, rows)| {
        rows.as_array().into_iter().flatten().filter_map(|message| to_row(channel_key, message))
    });
    let mut rows: Vec<Value> = rows.filter(|row| row[sort_field].as_u64() > Some(after)).collect();
    rows.sort_unstable_by_key(|row| row[sort_field].as_u64());
    rows.truncate(limit);
    rows.iter_mut().for_each(|row| row["message_id"] = row["message_id"].to_string().into());
    rows.reverse();
    Json(json!({"total": 0, "data": rows}))
}

/// Returns the messages of a channel. The id of a person channel consists of both uids, the one with the larger
/// checksum first.
fn channel_messages(data: &Value, login_uid: &str, channel_id: &str, channel_type: u64) -> Vec<Value> {
    let id = if channel_type == 1 {
        wk_types::channel::person_channel_id(login_uid, channel_id)
    } else {
        channel_id.to_owned()
    };
    data["messages"][format!("{id}/{channel_type}")].as_array().cloned().unwrap_or_default()
}

/// Returns messages of a channel. Start 0 means the newest messages in both pull modes. The first message of each
/// answer has no flags.
async fn message_sync(State(state): State<Arc<ServerState>>, Json(body): Json<Value>) -> Json<Value> {
    let text = |name: &str| body[name].as_str().unwrap_or_default();
    let start = body["start_message_seq"].as_u64().unwrap_or(0);
    let limit = usize::try_from(body["limit"].as_u64().unwrap_or(0)).unwrap_or(0);
    let limit = limit.min(PAGE_SIZE);
    let rows = channel_messages(
        &state.data.lock(),
        text("login_uid"),
        text("channel_id"),
        body["channel_type"].as_u64().unwrap_or(0),
    );
    let seq = |row: &Value| row["message_seq"].as_u64().unwrap_or(0);
    let mut rows: Vec<Value> = match (start, body["pull_mode"].as_u64()) {
        (0, _) => rows.iter().skip(rows.len().saturating_sub(limit)).cloned().collect(),
        (_, Some(1)) => rows.into_iter().filter(|row| seq(row) >= start).take(limit).collect(),
        _ => rows.into_iter().filter(|row| seq(row) <= start && seq(row) + limit as u64 > start).collect(),
    };
    if let Some(first) = rows.first_mut() {
        first["header"] = json!({"no_persist": 0, "red_dot": 0, "sync_once": 0});
    }
    Json(json!({"start_message_seq": start, "end_message_seq": 0, "more": u8::from(rows.len() >= limit),
            "messages": rows}))
}

/// Returns the conversations that have messages the user has not deleted. The user's own messages count as read.
async fn conversation_sync(State(state): State<Arc<ServerState>>, Json(body): Json<Value>) -> Json<Value> {
    let data = state.data.lock();
    let uid = body["uid"].as_str().unwrap_or_default();
    let rows =
        data["conversations"].as_array().into_iter().flatten().filter(|row| row["uid"] == uid && row["type"] == 0);
    let to_conversation = |row: &Value| {
        let id = row["channel_id"].as_str()?;
        let channel_type = row["channel_type"].as_u64()?;
        let channel = person_peer(id, uid).filter(|_| channel_type == 1).unwrap_or(id);
        let messages = channel_messages(&data, uid, channel, channel_type);
        let seq = |message: &Value| message["message_seq"].as_u64().unwrap_or(0);
        let entries = data["entries"].as_array().into_iter().flatten();
        let contents = entries.filter_map(|entry| serde_json::from_str::<Value>(entry["data"].as_str()?).ok());
        let row_entries = contents.filter(|content| content["uid"] == uid && content["channelId"] == id);
        let deleted_seq = row_entries.filter_map(|content| content["deletedAtMsgSeq"].as_u64()).max().unwrap_or(0);
        let last_seq = seq(messages.last()?);
        let last_sent_seq = messages.iter().filter(|message| message["from_uid"] == uid).map(seq).max().unwrap_or(0);
        let read_seq = row["readed_to_msg_seq"].as_u64()?.max(last_sent_seq);
        (deleted_seq < last_seq).then(|| {
            json!({
                "channel_id": channel, "channel_type": channel_type, "unread": last_seq.saturating_sub(read_seq),
                    "readed_to_msg_seq": read_seq, "last_msg_seq": last_seq
            })
        })
    };
    Json(rows.filter_map(to_conversation).collect())
}
