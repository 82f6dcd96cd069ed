//! Connections of devices, and their live messages.
//!
//! A device reads and acknowledges its messages only when a step needs them. So changes of members and kills do not
//! wait for deliveries, and the model knows of every RECVACK.

use std::collections::BTreeSet;

use anyhow::Context as _;
use wk_testkit::client::{Client, Event, Login, Message};
use wk_testkit::poll::{Attempt, Poller};
use wk_types::Reason;
use wk_wire::Flags;

use super::{DELIVERY_TIMEOUT, Runner, TOKEN};
use crate::mismatch::{Mismatch, compare};
use crate::model::{Notice, SettingsList};
use crate::steps::{Badge, LEVELS, Level, Paging, Port, Side, Source, Target, User};

pub(super) struct Connection {
    client: Client,
    /// Numbers of the messages and commands that must still arrive.
    due: BTreeSet<usize>,
    pub(super) due_notices: BTreeSet<(Target, Notice)>,
    /// Read after the login, and then changed only by commands.
    pub(super) settings: SettingsList,
    kill_count_at_login: usize,
}

#[derive(Clone, Copy)]
pub(super) enum Delivery {
    Message(Target),
    Command(Target),
}

impl Connection {
    fn expects_more(&self) -> bool {
        !self.due.is_empty() || !self.due_notices.is_empty()
    }
}

impl Runner<'_> {
    pub(super) async fn connect(&mut self, user: User, level: Level) -> anyhow::Result<()> {
        if self.connections.contains_key(&(user, level)) {
            return Ok(());
        }
        let login = Login {
            token: TOKEN.into(),
            // This version gets no EVENTs.
            version: 4,
            device_flag: level as u8,
            device_id: format!("{level:?}"),
            uid: self.names.uid(user),
        };
        let addr = self.nodes.endpoint(self.number).tcp_addr;
        let client = Poller::DEFAULT.retry(async || Client::connect(addr, &login).await).await?;
        let settings = self.read_settings(user, Port::Backend).await?;
        let connection = Connection {
            client,
            settings,
            due: BTreeSet::new(),
            due_notices: BTreeSet::new(),
            kill_count_at_login: self.kill_count,
        };
        self.connections.insert((user, level), connection);
        self.sync_device(user, level, Port::Backend, Paging::Whole).await
    }

    pub(super) async fn disconnect(&mut self, user: User, level: Level) -> anyhow::Result<()> {
        self.receive(user, level).await?;
        self.connections.remove(&(user, level));
        Ok(())
    }

    /// Returns the id of the message, or `None` if it was rightly refused.
    pub(super) async fn send_from_device(
        &mut self,
        side: Side,
        level: Level,
        flags: Flags,
        payload: &[u8],
    ) -> anyhow::Result<Option<i64>> {
        let Side(user, target) = side;
        let channel_id = self.names.channel_id(target);
        let number = self.number.to_string();
        let attempt = async || {
            self.receive(user, level).await?;
            self.connect(user, level).await?;
            let client = &mut self.connections.get_mut(&(user, level)).context("not connected")?.client;
            let client_seq =
                client.send_with_flags(flags, &channel_id, target.channel_type(), &number, payload).await?;
            Ok(match client.wait_ack(client_seq).await {
                Ok(ack) if ack.reason == Reason::SYSTEM_ERROR => Attempt::Pending(format!("{ack:?}")),
                result => result.into(),
            })
        };
        let ack = Poller::DEFAULT.poll(attempt).await?;
        // The client may have acknowledged other messages while it waited.
        self.receive(user, level).await?;
        compare("reason", side, ack.reason, self.model.send_reason(side))?;
        if !ack.reason.is_success() {
            return Ok(None);
        }
        self.devices.entry((user, level)).or_default().apply_own_message(target, ack.message_seq.try_into()?);
        Ok(Some(ack.message_id))
    }

    /// Records that the message or command of this step belongs to the present receivers.
    pub(super) fn expect_deliveries(&mut self, sender: Side, source: Source, delivery: fn(Target) -> Delivery) {
        for Side(user, target) in self.model.receivers(sender) {
            self.deliveries.insert((user, self.number), delivery(target));
            for level in LEVELS {
                let is_source = user == sender.0 && [Source::Device(level), Source::SyncOnce(level)].contains(&source);
                if let Some(connection) = self.connections.get_mut(&(user, level)).filter(|_| !is_source) {
                    connection.due.insert(self.number);
                }
            }
        }
    }

    pub(super) async fn receive_on_all_devices(&mut self) -> anyhow::Result<()> {
        let waiting = self.connections.iter().filter(|(_, connection)| connection.expects_more());
        for (user, level) in waiting.map(|(key, _)| *key).collect::<Vec<_>>() {
            self.receive(user, level).await?;
        }
        Ok(())
    }

    /// Reads all messages, notices and settings that are due, and then up to a PONG, which reveals those that should
    /// not have come. If a kill has closed the connection, the device is offline afterwards.
    pub(super) async fn receive(&mut self, user: User, level: Level) -> anyhow::Result<()> {
        let Some(mut connection) = self.connections.remove(&(user, level)) else { return Ok(()) };
        let mut has_pinged = false;
        loop {
            if !connection.expects_more() && connection.settings == self.model.settings(user) && !has_pinged {
                // If the connection is closed, the next read reports it.
                connection.client.ping().await.ok();
                has_pinged = true;
            }
            match connection.client.next_event_within(DELIVERY_TIMEOUT).await? {
                Some(Event::Pong) => break,
                Some(Event::Message(message)) => self.apply_live(user, level, &message, &mut connection)?,
                Some(Event::Closed | Event::Disconnect(..)) if connection.kill_count_at_login < self.kill_count => {
                    return Ok(());
                }
                event => {
                    let Connection { due, due_notices, settings, .. } = connection;
                    let error = anyhow::anyhow!(
                        "{user:?} {level:?} with {settings:?} waits for {due:?} {due_notices:?}, got {event:?}"
                    );
                    return Err(error.context(Mismatch("live messages")));
                }
            }
        }
        self.connections.insert((user, level), connection);
        Ok(())
    }

    fn apply_live(
        &mut self,
        user: User,
        level: Level,
        message: &Message,
        connection: &mut Connection,
    ) -> anyhow::Result<()> {
        let payload: serde_json::Value = serde_json::from_slice(&message.payload)?;
        if message.message_seq == 0 {
            return self.apply_notice(user, &payload, connection);
        }
        let number = message.client_msg_no.parse()?;
        let delivery = self.deliveries.get(&(user, number)).with_context(|| format!("{user:?} got {message:?}"));
        // A message that is not due is a repetition, or is covered by the sync after the login.
        let is_due = connection.due.remove(&number);
        match *delivery.context(Mismatch("receiver"))? {
            Delivery::Command(target) if level == Level::Master => {
                self.model.commands.recvack(Side(user, target), number)
            }
            Delivery::Message(target) if is_due => {
                compare("channel of a live message", user, self.names.target(&message.channel_id)?, target)?;
                let device = self.devices.entry((user, level)).or_default();
                let seq = message.message_seq.try_into()?;
                let badge = if message.flags & Flags::RED_DOT.get() == 0 { Badge::Silent } else { Badge::RedDot };
                if message.from_uid == self.names.uid(user) {
                    device.apply_own_message(target, seq);
                } else {
                    let mention = &payload["mention"];
                    let is_named =
                        mention["uids"].as_array().into_iter().flatten().any(|uid| *uid == self.names.uid(user));
                    device.apply_message(target, seq, badge, is_named || mention["all"] == 1);
                }
            }
            _ => {}
        }
        Ok(())
    }
}
