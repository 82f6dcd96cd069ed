//! Sources of the load: connections of all kinds and backends, each with one or two messages in flight.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use tokio::time::Instant;
use wk_testkit::client::{Client, Event, Login, Message};
use wk_testkit::http::Api;
use wk_testkit::json::JsonClient;

use crate::door::{ASK_EVERY, ASKED_MAX, DOUBT_AFTER, Door, Doors};
use crate::field::{Field, Phase};
use crate::plan::{Dice, Plan, Speaks};
use crate::record::{Got, Key};

/// Largest number of unanswered messages on one connection.
const IN_FLIGHT_MAX: usize = 2;
/// Mean time between two messages of a backend.
const BACKEND_PACE: Duration = Duration::from_millis(100);
/// Interval at which an idle connection checks the phase.
const LOOK: Duration = Duration::from_millis(50);
/// Size of a payload. Unit: bytes.
const PAYLOAD_BYTES: usize = 128;
/// Size of a payload in channels of a connection that never reads, so that its buffers fill soon. Unit: bytes.
const PAYLOAD_BYTES_STUCK: usize = 8 * 1024;
/// Pause between two attempts to reconnect.
const RETURN_PAUSE: Duration = Duration::from_millis(20);
/// Pause between two attempts to reconnect if a node is asked for the address first.
const ASK_PAUSE: Duration = Duration::from_millis(150);
/// After this time without an answer, the server counts as gone. A SEND is always answered within 5 s.
const GIVE_UP_AFTER: Duration = Duration::from_secs(8);
/// When a connection is lost, messages that were sent up to this long before its last event may not have reached it. Unit: µs.
const UNDER_WAY_US: u64 = 2_000_000;

/// A logged-in connection of either kind.
#[derive(Debug)]
pub(crate) enum Wire {
    Binary(Box<Client>),
    Json(Box<JsonClient>),
}

impl Wire {
    /// Logs in as connection `number` of the plan.
    pub(crate) async fn connect(plan: &Plan, number: usize, door: &Door) -> anyhow::Result<Self> {
        let conn = &plan.conns[number];
        let mut login = Login { device_flag: conn.device_flag, ..Login::new(&plan.users[conn.user]) };
        login.device_id = format!("{}-{number}", login.device_id);
        match conn.speaks {
            Speaks::Binary(version) => {
                login.version = version;
                Ok(Self::Binary(Box::new(Client::connect(door.tcp, &login).await?)))
            }
            Speaks::Json => Ok(Self::Json(Box::new(JsonClient::connect(&door.ws, &login).await?))),
        }
    }

    async fn send(&mut self, to: &(String, u8), client_msg_no: &str, payload: &[u8]) -> anyhow::Result<u32> {
        match self {
            Self::Binary(client) => client.send(&to.0, to.1, client_msg_no, payload).await,
            Self::Json(client) => client.send(&to.0, to.1, client_msg_no, payload).await,
        }
    }

    async fn next_within(&mut self, limit: Duration) -> anyhow::Result<Option<Event>> {
        match self {
            Self::Binary(client) => client.next_within(limit).await,
            Self::Json(client) => client.next_within(limit).await,
        }
    }
}

/// Returns the payload of a message: its key, filled up with dots.
fn payload(plan: &Plan, key: Key, channel: usize) -> Vec<u8> {
    let length = if plan.feeds_stuck(channel) { PAYLOAD_BYTES_STUCK } else { PAYLOAD_BYTES };
    let mut bytes = format!("{key}/").into_bytes();
    bytes.resize(length, b'.');
    bytes
}

/// Task of one connection. It ends at [`Phase::Stop`], or with its connection if the plan has no reconnects.
pub(crate) struct Talker {
    field: Arc<Field>,
    number: usize,
    wire: Wire,
    dice: Dice,
    channels: Vec<usize>,
    /// Channels by their name for this user.
    names: HashMap<(String, u8), usize>,
    /// Unanswered messages: the message number for each client sequence.
    open: HashMap<u32, u32>,
    due: Instant,
    doors: Doors,
    /// Address of the current connection.
    door: Door,
    /// Counter that selects the node to ask for an address.
    turn: usize,
    /// Time of the last answer, or of the first send after an idle period.
    answered: Instant,
    asked: Instant,
    /// Failed checks of the node in a row.
    unnamed: usize,
    /// Newest sequence received, by channel.
    newest: HashMap<usize, u64>,
    /// Time of the last event from the server.
    heard_us: u64,
}

impl Talker {
    /// Logs in as connection `number` of the plan.
    pub(crate) async fn connect(field: &Arc<Field>, number: usize, doors: &Doors, seed: u64) -> anyhow::Result<Self> {
        let (plan, mut turn) = (&field.plan, number);
        let (door, wire) = enter(plan, number, doors, &mut turn).await?;
        field.at(number, door.node);
        let user = plan.conns[number].user;
        let channels = plan.channels_of(user);
        let names = channels.iter().map(|&c| (plan.name_for(c, user), c)).collect();
        let (mut dice, now) = (Dice::new(seed ^ ((number as u64 + 1) << 32)), Instant::now());
        let due = now + plan.pace.mul_f64(dice.below(100) as f64 / 100.0);
        Ok(Self {
            field: Arc::clone(field),
            number,
            wire,
            dice,
            channels,
            names,
            open: HashMap::new(),
            due,
            doors: doors.clone(),
            door,
            turn,
            answered: now,
            asked: now,
            unnamed: 0,
            newest: HashMap::new(),
            heard_us: 0,
        })
    }

    pub(crate) async fn run(mut self) {
        while let Err(err) = self.talk().await {
            let back = if self.field.plan.returns { self.come_back().await } else { Err(err) };
            if let Err(err) = back {
                return self.field.ended(self.number, format!("{err:#}"));
            }
        }
    }

    /// Connects again.
    async fn come_back(&mut self) -> anyhow::Result<()> {
        let entered = enter(&self.field.plan, self.number, &self.doors, &mut self.turn).await;
        (self.door, self.wire) = entered.map_err(|err| err.context("it cannot come back"))?;
        (self.answered, self.unnamed) = (Instant::now(), 0);
        self.field.at(self.number, self.door.node);
        self.field.back(self.number, self.heard_us.saturating_sub(UNDER_WAY_US));
        self.catch_up().await
    }

    /// Reads the messages that were missed without a connection, like an app does.
    async fn catch_up(&mut self) -> anyhow::Result<()> {
        let Some(history) = self.doors.history().cloned() else { return Ok(()) };
        let (field, deadline) = (Arc::clone(&self.field), Instant::now() + self.field.plan.patience);
        let uid = &field.plan.users[field.plan.conns[self.number].user];
        for ((id, kind), channel) in self.names.clone() {
            let first = self.newest.get(&channel).map_or(1, |seq| seq + 1);
            let missed = loop {
                match history.history_from(uid, (&id, kind), first).await {
                    Ok(missed) => break missed,
                    Err(err) if Instant::now() >= deadline => return Err(err.context("no history")),
                    Err(_) => tokio::time::sleep(ASK_PAUSE).await,
                }
            };
            for message in missed.iter().map(crate::load::entry) {
                // The connection does not receive its own messages.
                if message.key.is_none_or(|key| usize::from(key.source) != self.number) {
                    self.note(message.key, channel, &message.from, (message.id, message.seq));
                }
            }
        }
        Ok(())
    }

    /// Ends the connection if its node is gone without closing it, like an app whose pings are not answered.
    async fn doubt(&mut self) -> anyhow::Result<()> {
        let silent = self.answered.elapsed();
        if self.open.is_empty() || self.doors.history().is_none() || silent < DOUBT_AFTER || self.asked.elapsed() < ASK_EVERY {
            return Ok(());
        }
        anyhow::ensure!(silent < GIVE_UP_AFTER, "no answer for {silent:?}");
        self.unnamed = if self.doors.is_open(&self.door).await { 0 } else { self.unnamed + 1 };
        self.asked = Instant::now();
        anyhow::ensure!(self.unnamed < ASKED_MAX, "no answer for {silent:?}, and its node is gone");
        Ok(())
    }

    async fn talk(&mut self) -> anyhow::Result<()> {
        // Sends the messages again that had no answer on the previous connection, in their order.
        let mut open: Vec<u32> = self.open.drain().map(|(_, number)| number).collect();
        open.sort_unstable();
        self.open.extend(open.iter().map(|number| (unsent(*number), *number)));
        for number in open {
            self.send(number).await?;
        }
        loop {
            self.doubt().await?;
            let phase = self.field.phase();
            let may_send = phase == Phase::Send && self.open.len() < IN_FLIGHT_MAX && !self.channels.is_empty();
            if phase == Phase::Stop {
                return Ok(());
            }
            if may_send && Instant::now() >= self.due {
                let channel = self.channels[self.dice.below(self.channels.len())];
                self.due = Instant::now() + self.field.plan.pace.mul_f64(0.5 + self.dice.below(100) as f64 / 100.0);
                self.send(self.field.sending(self.number, channel)).await?;
                continue;
            }
            let limit = if may_send { self.due.duration_since(Instant::now()).min(LOOK) } else { LOOK };
            let event = self.wire.next_within(limit).await?;
            // A close does not count: a gateway that hung may have sent nothing for seconds before it.
            if event.as_ref().is_some_and(|event| !matches!(event, Event::Disconnect(..) | Event::Closed)) {
                self.heard_us = self.field.now_us();
            }
            match event {
                None | Some(Event::Pong) => {}
                Some(Event::Ack(ack)) => {
                    self.answered = Instant::now();
                    let number = self.open.remove(&ack.client_seq);
                    self.field.answered(self.number, number, ack.reason.0, ack.message_id, ack.message_seq);
                }
                Some(Event::Message(message)) => self.take(&message),
                Some(Event::Disconnect(code, text)) => anyhow::bail!("disconnected with reason {code} {text}"),
                Some(Event::Closed) => anyhow::bail!("closed by the server"),
            }
        }
    }

    /// Sends a recorded message.
    async fn send(&mut self, number: u32) -> anyhow::Result<()> {
        let plan = &self.field.plan;
        let channel = self.field.channel_of(self.number, number);
        let key = Key { source: u16::try_from(self.number)?, number };
        // Every fourth message has no client number, so only its id prevents a duplicate. A message that may be repeated needs its number.
        let client_msg_no = if number % 4 == 3 && !plan.returns { String::new() } else { format!("no-{key}") };
        let to = plan.name_for(channel, plan.conns[self.number].user);
        let payload = payload(plan, key, channel);
        if self.open.is_empty() {
            self.answered = Instant::now();
        }
        self.open.insert(unsent(number), number);
        let client_seq = self.wire.send(&to, &client_msg_no, &payload).await?;
        self.open.remove(&unsent(number));
        self.open.insert(client_seq, number);
        Ok(())
    }

    fn take(&mut self, message: &Message) {
        let key = Key::of_payload(&message.payload);
        let place = (message.message_id, message.message_seq);
        match self.names.get(&(message.channel_id.clone(), message.channel_type)) {
            Some(&channel) => self.note(key, channel, &message.from_uid, place),
            None => self.field.got(self.number, Got { key, channel: None, id: place.0, seq: place.1 }),
        }
    }

    /// Records a received message.
    fn note(&mut self, key: Option<Key>, channel: usize, from: &str, (id, seq): (i64, u64)) {
        let newest = self.newest.entry(channel).or_default();
        *newest = seq.max(*newest);
        let from_fits = key.is_some_and(|k| sender_fits(&self.field.plan, k, from));
        self.field.got(self.number, Got { key, channel: from_fits.then_some(channel), id, seq });
    }
}

/// Tries one address after the other until a login succeeds.
async fn enter(plan: &Plan, number: usize, doors: &Doors, turn: &mut usize) -> anyhow::Result<(Door, Wire)> {
    let deadline = Instant::now() + plan.patience;
    let pause = if doors.history().is_some() { ASK_PAUSE } else { RETURN_PAUSE };
    loop {
        match knock(plan, number, doors, *turn).await {
            Ok(entered) => return Ok(entered),
            Err(err) if Instant::now() >= deadline => return Err(err),
            Err(_) => tokio::time::sleep(pause).await,
        }
        *turn += 1;
    }
}

/// Asks a node for its address and logs in there. Fails if that node goes down meanwhile.
async fn knock(plan: &Plan, number: usize, doors: &Doors, turn: usize) -> anyhow::Result<(Door, Wire)> {
    let door = doors.door(turn).await?;
    let wire = tokio::select! {
        wire = Wire::connect(plan, number, &door) => wire?,
        () = doors.closed(&door) => anyhow::bail!("the node is gone"),
    };
    Ok((door, wire))
}

/// Placeholder for the client sequence of a message that was not sent on this connection yet.
fn unsent(number: u32) -> u32 {
    u32::MAX - number
}

/// Whether a message of this source may have this sender.
fn sender_fits(plan: &Plan, key: Key, from: &str) -> bool {
    match plan.conns.get(usize::from(key.source)) {
        Some(conn) => plan.users[conn.user] == from,
        None => plan.users.iter().any(|u| u == from),
    }
}

/// A connection that logs in and never reads. It stays open until [`Phase::Stop`].
pub(crate) async fn stuck(field: Arc<Field>, talker: Talker) {
    while field.phase() != Phase::Stop {
        tokio::time::sleep(LOOK).await;
    }
    drop(talker);
}

/// A backend that sends one message at a time through the API, and repeats requests without an answer.
pub(crate) async fn backend(field: Arc<Field>, number: usize, api: Api, seed: u64) {
    let mut dice = Dice::new(seed ^ ((number as u64 + 1) << 32));
    let mut pace = tokio::time::interval(BACKEND_PACE);
    pace.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    while field.phase() == Phase::Send {
        pace.tick().await;
        let plan = &field.plan;
        let channel = dice.below(plan.channels.len());
        let user = plan.channels[channel].someone();
        let (channel_id, channel_type) = plan.name_for(channel, user);
        let key = Key { source: u16::try_from(number).unwrap_or(u16::MAX), number: field.sending(number, channel) };
        let body = json!({
            "header": {"red_dot": 1}, "client_msg_no": format!("no-{key}"), "from_uid": plan.users[user],
            "channel_id": channel_id, "channel_type": channel_type, "payload": STANDARD.encode(payload(plan, key, channel)),
        });
        let started = Instant::now();
        let answer = loop {
            match api.post("/message/send", &body).await {
                Ok((200, answer)) => break Some(answer),
                // The api died during the request, or does not know the outcome. The client number makes the repeat idempotent.
                _ if started.elapsed() < plan.patience => tokio::time::sleep(Duration::from_millis(20)).await,
                _ => break None,
            }
        };
        let id = answer.as_ref().and_then(|a: &Value| a["data"]["message_id"].as_i64());
        if let Some(id) = id {
            field.answered(number, Some(key.number), 1, id, 0);
        }
    }
}
