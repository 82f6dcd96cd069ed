//! Sources of the load: connections of all kinds and backends.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::client::{Ack, Client, Event, Login, Message};
use crate::http::Api;
use crate::json_client::JsonClient;
use crate::load::endpoint::{Endpoint, EndpointResolver, PROBE_AFTER_SILENCE, PROBE_FAILURES_MAX, PROBE_INTERVAL};
use crate::load::plan::{LoadPlan, Protocol, Rng};
use crate::load::recorder::{Phase, Recorder};
use crate::load::records::MessageKey;

/// Mean time between two messages of a backend.
const BACKEND_SEND_INTERVAL: Duration = Duration::from_millis(100);
/// Interval at which an idle connection checks the phase.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Size of a payload. Unit: bytes.
const PAYLOAD_BYTES: usize = 128;
/// Size of a payload in channels of a connection that never reads, so that its buffers fill soon. Unit: bytes.
const PAYLOAD_BYTES_STUCK: usize = 8 * 1024;
/// Pause between two attempts to reconnect.
const RECONNECT_DELAY: Duration = Duration::from_millis(20);
/// Pause between two attempts to reconnect if a node is asked for the address first.
const ROUTE_RETRY_DELAY: Duration = Duration::from_millis(150);
/// Pause before a refused message is sent again.
const REFUSAL_RETRY_DELAY: Duration = Duration::from_millis(100);
/// After this time without an answer, a client connects again and repeats its SENDs. The server waits longer for an
/// unknown outcome.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(8);
/// When a connection is lost, messages that were sent up to this long before its last event may not have reached it.
/// Unit: µs.
const IN_FLIGHT_WINDOW_US: u64 = 2_000_000;

/// A logged-in connection of either kind.
#[derive(Debug)]
pub(super) enum AnyClient {
    Binary(Box<Client>),
    Json(Box<JsonClient>),
}

impl AnyClient {
    /// Logs in as connection `source` of the plan.
    pub(super) async fn connect(plan: &LoadPlan, source: usize, endpoint: &Endpoint) -> anyhow::Result<Self> {
        let conn = &plan.conns[source];
        let mut login = Login::with_flag(&plan.users[conn.user], conn.device_flag);
        if !plan.token.is_empty() {
            login.token.clone_from(&plan.token);
        }
        login.device_id = format!("{}-{source}", login.device_id);
        match conn.protocol {
            Protocol::Binary(version) => {
                login.version = version;
                let client = match &endpoint.ca_pem {
                    Some(ca_pem) => Client::connect_tls(endpoint.tcp, &login, ca_pem).await?,
                    None => Client::connect(endpoint.tcp, &login).await?,
                };
                Ok(Self::Binary(Box::new(client)))
            }
            Protocol::Json => Ok(Self::Json(Box::new(JsonClient::connect(&endpoint.ws, &login).await?))),
        }
    }

    async fn send(&mut self, channel_ref: &(String, u8), client_msg_no: &str, payload: &[u8]) -> anyhow::Result<u32> {
        match self {
            Self::Binary(client) => client.send(&channel_ref.0, channel_ref.1, client_msg_no, payload).await,
            Self::Json(client) => client.send(&channel_ref.0, channel_ref.1, client_msg_no, payload).await,
        }
    }

    async fn next_event_within(&mut self, timeout: Duration) -> anyhow::Result<Option<Event>> {
        match self {
            Self::Binary(client) => client.next_event_within(timeout).await,
            Self::Json(client) => client.next_event_within(timeout).await,
        }
    }
}

/// Returns the payload of a message: its key, filled up with dots.
fn make_payload(plan: &LoadPlan, key: MessageKey, channel: usize) -> Vec<u8> {
    let length = if plan.has_stuck_member(channel) { PAYLOAD_BYTES_STUCK } else { PAYLOAD_BYTES };
    let mut bytes = format!("{key}/").into_bytes();
    bytes.resize(length, b'.');
    bytes
}

/// Task of one connection. It ends at [`Phase::Stop`], or with its connection if the plan has no reconnects.
pub(super) struct LoadClient {
    recorder: Arc<Recorder>,
    source: usize,
    client: AnyClient,
    rng: Rng,
    channels: Vec<usize>,
    /// Channels by their name for this user.
    channels_by_name: HashMap<(String, u8), usize>,
    /// Unanswered messages: the message index for each client sequence.
    in_flight: HashMap<u32, u32>,
    next_send_at: Instant,
    resolver: EndpointResolver,
    /// Address of the current connection.
    endpoint: Endpoint,
    /// Counter that selects the node to ask for an address.
    route_attempt: usize,
    /// Time of the last answer, or of the first send after an idle period.
    last_response_at: Instant,
    last_probe_at: Instant,
    /// Failed checks of the node in a row.
    failed_probes: usize,
    /// Newest sequence received, by channel.
    newest_seqs: HashMap<usize, u64>,
    /// Time of the last event from the server.
    last_event_us: u64,
}

impl LoadClient {
    /// Logs in as connection `source` of the plan.
    pub(super) async fn connect(
        recorder: &Arc<Recorder>,
        source: usize,
        resolver: &EndpointResolver,
        seed: u64,
    ) -> anyhow::Result<Self> {
        let plan = &recorder.plan;
        let mut route_attempt = source;
        let (endpoint, client) = connect_with_retry(plan, source, resolver, &mut route_attempt).await?;
        recorder.record_node(source, endpoint.node);
        let user = plan.conns[source].user;
        let channels = plan.user_channels(user);
        let channels_by_name = channels.iter().map(|&c| (plan.channel_for_user(c, user), c)).collect();
        let mut rng = Rng::new(seed ^ ((source as u64 + 1) << 32));
        let now = Instant::now();
        let next_send_at = now + plan.send_interval.mul_f64(rng.below(100) as f64 / 100.0);
        Ok(Self {
            recorder: Arc::clone(recorder),
            source,
            client,
            rng,
            channels,
            channels_by_name,
            in_flight: HashMap::new(),
            next_send_at,
            resolver: resolver.clone(),
            endpoint,
            route_attempt,
            last_response_at: now,
            last_probe_at: now,
            failed_probes: 0,
            newest_seqs: HashMap::new(),
            last_event_us: 0,
        })
    }

    pub(super) async fn run(mut self) {
        while let Err(err) = self.run_connection().await {
            let reconnected = if self.recorder.plan.allows_reconnect { self.reconnect().await } else { Err(err) };
            if let Err(err) = reconnected {
                return self.recorder.record_end(self.source, format!("{err:#}"));
            }
        }
    }

    /// Connects again.
    async fn reconnect(&mut self) -> anyhow::Result<()> {
        let connected =
            connect_with_retry(&self.recorder.plan, self.source, &self.resolver, &mut self.route_attempt).await;
        (self.endpoint, self.client) = connected.map_err(|err| err.context("it cannot come back"))?;
        (self.last_response_at, self.failed_probes) = (Instant::now(), 0);
        self.recorder.record_node(self.source, self.endpoint.node);
        self.recorder.record_reconnect(self.source, self.last_event_us.saturating_sub(IN_FLIGHT_WINDOW_US));
        self.catch_up().await
    }

    /// Reads the messages that were missed without a connection, like an app does.
    async fn catch_up(&mut self) -> anyhow::Result<()> {
        let Some(history_api) = self.resolver.history_api().cloned() else { return Ok(()) };
        let recorder = Arc::clone(&self.recorder);
        let deadline = Instant::now() + self.recorder.plan.retry_timeout;
        let uid = &recorder.plan.users[recorder.plan.conns[self.source].user];
        for ((id, channel_type), channel) in self.channels_by_name.clone() {
            let first_seq = self.newest_seqs.get(&channel).map_or(1, |seq| seq + 1);
            let missed = loop {
                match history_api.history_from(uid, (&id, channel_type), first_seq).await {
                    Ok(missed) => break missed,
                    Err(err) if Instant::now() >= deadline => return Err(err.context("no history")),
                    Err(_) => tokio::time::sleep(ROUTE_RETRY_DELAY).await,
                }
            };
            for message in missed.iter().map(crate::load::parse_history_entry) {
                // The connection does not receive its own messages.
                if message.key.is_none_or(|key| usize::from(key.source) != self.source) {
                    self.record_delivery(message.key, channel, &message.from, (message.id, message.seq));
                }
            }
        }
        Ok(())
    }

    /// Ends the connection if its node is gone without closing it, like an app whose pings are not answered.
    async fn check_liveness(&mut self) -> anyhow::Result<()> {
        let silence = self.last_response_at.elapsed();
        if self.in_flight.is_empty()
            || !self.resolver.has_failover()
            || silence < PROBE_AFTER_SILENCE
            || self.last_probe_at.elapsed() < PROBE_INTERVAL
        {
            return Ok(());
        }
        if silence >= RESPONSE_TIMEOUT {
            self.recorder.record_timeout(self.source);
            anyhow::bail!("no answer for {silence:?}");
        }
        self.failed_probes = if self.resolver.is_reachable(&self.endpoint).await { 0 } else { self.failed_probes + 1 };
        self.last_probe_at = Instant::now();
        anyhow::ensure!(self.failed_probes < PROBE_FAILURES_MAX, "no answer for {silence:?}, and its node is gone");
        Ok(())
    }

    async fn run_connection(&mut self) -> anyhow::Result<()> {
        // Sends the messages again that had no answer on the previous connection, in their order.
        let mut in_flight: Vec<u32> = self.in_flight.drain().map(|(_, index)| index).collect();
        in_flight.sort_unstable();
        self.in_flight.extend(in_flight.iter().map(|index| (placeholder_seq(*index), *index)));
        for index in in_flight {
            self.send(index).await?;
        }
        loop {
            self.check_liveness().await?;
            let phase = self.recorder.phase();
            let may_send = phase == Phase::Send
                && self.in_flight.len() < self.recorder.plan.in_flight_max
                && !self.channels.is_empty();
            if phase == Phase::Stop {
                return Ok(());
            }
            if self.recorder.is_rebalancing() && self.endpoint.node != self.resolver.node_of(self.source) {
                self.route_attempt = self.source;
                anyhow::bail!("returns to its first node");
            }
            if may_send && Instant::now() >= self.next_send_at {
                let channel = self.channels[self.rng.below(self.channels.len())];
                self.next_send_at =
                    Instant::now() + self.recorder.plan.send_interval.mul_f64(0.5 + self.rng.below(100) as f64 / 100.0);
                self.send(self.recorder.record_send(self.source, channel)).await?;
                continue;
            }
            let timeout = if may_send {
                self.next_send_at.duration_since(Instant::now()).min(POLL_INTERVAL)
            } else {
                POLL_INTERVAL
            };
            let event = self.client.next_event_within(timeout).await?;
            // A close does not count: a gateway that hung may have sent nothing for seconds before it.
            if event.as_ref().is_some_and(|event| !matches!(event, Event::Disconnect(..) | Event::Closed)) {
                self.last_event_us = self.recorder.now_us();
            }
            match event {
                None | Some(Event::Pong) => {}
                Some(Event::Ack(ack)) => {
                    self.last_response_at = Instant::now();
                    self.on_ack(&ack).await?;
                }
                Some(Event::Message(message)) => self.on_message(&message),
                Some(Event::Disconnect(code, text)) => anyhow::bail!("disconnected with reason {code} {text}"),
                Some(Event::Closed) => anyhow::bail!("closed by the server"),
            }
        }
    }

    /// Sends a recorded message.
    async fn send(&mut self, index: u32) -> anyhow::Result<()> {
        let plan = &self.recorder.plan;
        let channel = self.recorder.sent_channel(self.source, index);
        let key = MessageKey { source: u16::try_from(self.source)?, index };
        // Every fourth message has no `client_msg_no`, so only its id prevents a duplicate. A message that may be
        // repeated needs one.
        let client_msg_no = if index % 4 == 3 && !plan.allows_reconnect { String::new() } else { format!("no-{key}") };
        let channel_ref = plan.channel_for_user(channel, plan.conns[self.source].user);
        let payload = make_payload(plan, key, channel);
        if self.in_flight.is_empty() {
            self.last_response_at = Instant::now();
        }
        self.in_flight.insert(placeholder_seq(index), index);
        let client_seq = self.client.send(&channel_ref, &client_msg_no, &payload).await?;
        self.in_flight.remove(&placeholder_seq(index));
        self.in_flight.insert(client_seq, index);
        Ok(())
    }

    async fn on_ack(&mut self, ack: &Ack) -> anyhow::Result<()> {
        match self.in_flight.remove(&ack.client_seq) {
            Some(index) if self.recorder.plan.repeats_refused && !ack.reason.is_success() => {
                tokio::time::sleep(REFUSAL_RETRY_DELAY).await;
                self.send(index).await
            }
            index => {
                self.recorder.record_response(self.source, index, ack.reason.0, ack.message_id, ack.message_seq);
                Ok(())
            }
        }
    }

    fn on_message(&mut self, message: &Message) {
        let key = MessageKey::from_payload(&message.payload);
        let id_and_seq = (message.message_id, message.message_seq);
        match self.channels_by_name.get(&(message.channel_id.clone(), message.channel_type)) {
            Some(&channel) => self.record_delivery(key, channel, &message.from_uid, id_and_seq),
            None => self.recorder.record_delivery(self.source, key, None, id_and_seq),
        }
    }

    /// Records a received message.
    fn record_delivery(&mut self, key: Option<MessageKey>, channel: usize, from: &str, (id, seq): (i64, u64)) {
        let newest = self.newest_seqs.entry(channel).or_default();
        *newest = seq.max(*newest);
        let is_valid_sender = key.is_some_and(|k| sender_matches(&self.recorder.plan, k, from));
        self.recorder.record_delivery(self.source, key, is_valid_sender.then_some(channel), (id, seq));
    }
}

/// Tries one address after the other until a login succeeds.
async fn connect_with_retry(
    plan: &LoadPlan,
    source: usize,
    resolver: &EndpointResolver,
    route_attempt: &mut usize,
) -> anyhow::Result<(Endpoint, AnyClient)> {
    let deadline = Instant::now() + plan.retry_timeout;
    let delay = if resolver.has_failover() { ROUTE_RETRY_DELAY } else { RECONNECT_DELAY };
    loop {
        match try_connect(plan, source, resolver, *route_attempt).await {
            Ok(connected) => return Ok(connected),
            Err(err) if Instant::now() >= deadline => return Err(err),
            Err(_) => tokio::time::sleep(delay).await,
        }
        *route_attempt += 1;
    }
}

/// Asks a node for its address and logs in there. Fails if that node goes down meanwhile.
async fn try_connect(
    plan: &LoadPlan,
    source: usize,
    resolver: &EndpointResolver,
    route_attempt: usize,
) -> anyhow::Result<(Endpoint, AnyClient)> {
    let endpoint = resolver.resolve(route_attempt).await?;
    let client = tokio::select! {
        client = AnyClient::connect(plan, source, &endpoint) => client?,
        () = resolver.wait_unreachable(&endpoint) => anyhow::bail!("the node is gone"),
    };
    Ok((endpoint, client))
}

/// Placeholder for the client sequence of a message that was not sent on this connection yet.
fn placeholder_seq(index: u32) -> u32 {
    u32::MAX - index
}

/// Whether a message of this source may have this sender.
fn sender_matches(plan: &LoadPlan, key: MessageKey, from: &str) -> bool {
    match plan.conns.get(usize::from(key.source)) {
        Some(conn) => plan.users[conn.user] == from,
        None => plan.users.iter().any(|u| u == from),
    }
}

/// A connection that logs in and never reads. It stays open until [`Phase::Stop`].
pub(super) async fn run_stuck_client(recorder: Arc<Recorder>, client: LoadClient) {
    while recorder.phase() != Phase::Stop {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    drop(client);
}

/// A backend that sends one message at a time through the API, and repeats requests without an answer.
pub(super) async fn run_backend(recorder: Arc<Recorder>, source: usize, api: Api, seed: u64) {
    let mut rng = Rng::new(seed ^ ((source as u64 + 1) << 32));
    let mut ticker = tokio::time::interval(BACKEND_SEND_INTERVAL);
    ticker.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    while recorder.phase() == Phase::Send {
        ticker.tick().await;
        let plan = &recorder.plan;
        let channel = rng.below(plan.channels.len());
        let user = plan.channels[channel].first_member();
        let (channel_id, channel_type) = plan.channel_for_user(channel, user);
        let key = MessageKey {
            source: u16::try_from(source).unwrap_or(u16::MAX),
            index: recorder.record_send(source, channel),
        };
        let body = json!({
            "header": {"red_dot": 1}, "client_msg_no": format!("no-{key}"), "from_uid": plan.users[user],
            "channel_id": channel_id, "channel_type": channel_type,
                "payload": STANDARD.encode(make_payload(plan, key, channel)),
        });
        let started = Instant::now();
        let response = loop {
            match api.post("/message/send", &body).await {
                Ok((200, response)) if !plan.repeats_refused || response["data"]["reason"].is_null() => {
                    break Some(response);
                }
                // The api died during the request, or does not know the outcome. The `client_msg_no` makes the repeat
                // idempotent.
                _ if started.elapsed() < plan.retry_timeout => tokio::time::sleep(Duration::from_millis(20)).await,
                _ => break None,
            }
        };
        let id = response.as_ref().and_then(|a: &Value| a["data"]["message_id"].as_i64());
        if let Some(id) = id {
            recorder.record_response(source, Some(key.index), 1, id, 0);
        }
    }
}
