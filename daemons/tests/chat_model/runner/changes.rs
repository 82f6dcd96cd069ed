//! Steps that change lists, messages, conversations and users.

use std::time::Duration;

use anyhow::Context as _;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use wk_os::clock::unix_ms;
use wk_testkit::poll::Poller;
use wk_wire::Flags;

use super::connections::Delivery;
use super::{Runner, TOKEN, array};
use crate::mismatch::compare;
use crate::model::Notice;
use crate::steps::{
    Badge, ConversationChange, Group, LEVELS, List, ListRoute, MemberRoute, Mention, MessageChange, Port, Side, Source,
    Target, User,
};

/// `expire` of messages that must stay.
const LONG_EXPIRE_S: u32 = 86_400;
/// Erasures wait for each other, and each reads the channels of all runs.
const ERASURE_TIMEOUT: Duration = Duration::from_secs(300);

impl Runner<'_> {
    pub(super) async fn register(&self, user: User) -> anyhow::Result<()> {
        for level in LEVELS.map(|level| level as u8) {
            let body =
                json!({"uid": self.names.uid(user), "token": TOKEN, "device_flag": level, "device_level": level});
            self.post(self.backend(), "/user/token", &body).await?;
        }
        Ok(())
    }

    pub(super) async fn change_members(
        &mut self,
        group: Group,
        route: MemberRoute,
        users: &[User],
    ) -> anyhow::Result<()> {
        let path = match route {
            MemberRoute::Add | MemberRoute::AddWithReset => "/channel/subscriber_add",
            MemberRoute::Channel | MemberRoute::ChannelWithReset => "/channel",
            MemberRoute::Remove => "/channel/subscriber_remove",
            MemberRoute::RemoveAll => "/channel/subscriber_remove_all",
        };
        let reset = matches!(route, MemberRoute::AddWithReset | MemberRoute::ChannelWithReset);
        let body = json!({"subscribers": self.names.uids(users), "reset": u8::from(reset)});
        self.post(self.backend(), path, &self.names.with_channel(Target::Group(group), body)).await?;
        self.model.change_members(group, route, users);
        Ok(())
    }

    pub(super) async fn change_list(
        &mut self,
        owner: Target,
        list: List,
        route: ListRoute,
        users: &[User],
    ) -> anyhow::Result<()> {
        let name = match list {
            List::Deny => "blacklist",
            List::Allow => "whitelist",
        };
        let verb = match route {
            ListRoute::Add => "add",
            ListRoute::Set => "set",
            ListRoute::Remove => "remove",
            ListRoute::RemoveAll => "remove_all",
        };
        let body = self.names.with_channel(owner, json!({"uids": self.names.uids(users)}));
        self.post(self.backend(), &format!("/channel/{name}_{verb}"), &body).await?;
        self.model.change_list(owner, list, route, users);
        Ok(())
    }

    pub(super) async fn send(
        &mut self,
        side: Side,
        source: Source,
        badge: Badge,
        mention: Mention,
    ) -> anyhow::Result<()> {
        // The order of chats is undefined if their newest messages have the same time.
        wk_testkit::eventually(|| (unix_ms() > self.last_message_ms).then_some(())).await;
        let flags = if badge == Badge::RedDot { Flags::RED_DOT } else { Flags::NONE };
        let header = json!({"red_dot": u8::from(badge == Badge::RedDot)});
        let payload = self.payload(mention);
        let message_id = match source {
            Source::Backend => Some(self.send_from_backend(side, &header, &payload, LONG_EXPIRE_S).await?),
            Source::Device(level) => self.send_from_device(side, level, flags, &payload).await?,
            Source::SyncOnce(level) => self.send_from_device(side, level, flags | Flags::SYNC_ONCE, &payload).await?,
        };
        let Some(message_id) = message_id else { return Ok(()) };
        self.last_message_ms = unix_ms();
        self.message_ids.insert(self.number, message_id);
        self.model.store_message(side, self.number, badge, mention);
        self.expect_deliveries(side, source, Delivery::Message);
        self.wait_for_chats(side).await
    }

    pub(super) async fn wait_for_chats(&mut self, side: Side) -> anyhow::Result<()> {
        if let Side(sender, Target::Person(receiver)) = side {
            self.wait_for_personal_chat(sender, receiver).await?;
            self.wait_for_personal_chat(receiver, sender).await?;
        }
        Ok(())
    }

    pub(super) fn payload(&self, mention: Mention) -> Vec<u8> {
        let mut payload = json!({"type": 1, "content": self.number.to_string()});
        match mention {
            Mention::Nobody => {}
            Mention::Users(users) => payload["mention"] = json!({"uids": self.names.uids(&users)}),
            Mention::All => payload["mention"] = json!({"all": 1}),
        }
        payload.to_string().into_bytes()
    }

    /// A busy node answers the first message between two users before their conversations exist.
    async fn wait_for_personal_chat(&mut self, owner: User, other: User) -> anyhow::Result<()> {
        if !self.personal_chats.insert((owner, other)) {
            return Ok(());
        }
        let uid = self.names.uid(owner);
        let exists = async || {
            let receipts = self.read_receipts(Side(owner, Target::Person(other))).await?;
            Ok(receipts.get(&uid).copied().flatten().map(drop))
        };
        wk_testkit::wait_until("a new personal chat", exists).await
    }

    /// Returns the id of the message.
    pub(super) async fn send_from_backend(
        &self,
        side: Side,
        header: &Value,
        payload: &[u8],
        expire_s: u32,
    ) -> anyhow::Result<i64> {
        let body = json!({"client_msg_no": self.number.to_string(), "header": header, "expire": expire_s,
            "payload": STANDARD.encode(payload)});
        let response =
            self.post(self.backend(), "/message/send", &self.names.with_side(side, "from_uid", body)).await?;
        compare("reason", side, &response["data"]["reason"], &Value::Null)?;
        response["data"]["message_id"].as_i64().context("no message id")
    }

    pub(super) async fn change_message(
        &mut self,
        side: Side,
        change: MessageChange,
        newer_count: usize,
    ) -> anyhow::Result<()> {
        let Some(&message) = self.model.log(side).messages.iter().nth_back(newer_count) else { return Ok(()) };
        let update = |payload: &[u8]| {
            json!({
                "message_id": self.message_ids[&message.number].to_string(),
                "expected_version": message.edits.to_string(),
                "request_id": self.number.to_string(),
                "payload": STANDARD.encode(payload),
            })
        };
        let (path, body) = match change {
            MessageChange::Delete => ("/messages/delete", json!({"message_seqs": [message.seq]})),
            MessageChange::Clear => ("/channel/messages/clear", json!({"before_seq": message.seq + 1})),
            MessageChange::Edit(mention) => ("/message/update", update(&self.payload(mention))),
            MessageChange::Recall => ("/message/update", update(br#"{"type":1999,"revoke":1}"#)),
        };
        if matches!(change, MessageChange::Delete | MessageChange::Clear) {
            // A deleted message need not be delivered any more.
            self.receive_on_all_devices().await?;
        }
        self.post(self.backend(), path, &self.names.with_side(side, "login_uid", body)).await?;
        self.model.change_message(side, change, message.seq);
        // An app drops the reactions to a recalled message itself.
        for (_, table) in self.reaction_tables.iter_mut().filter(|(reader, _)| reader.chat() == side.chat()) {
            table.rows.retain(|(seq, _), _| *seq != message.seq || change != MessageChange::Recall);
        }
        Ok(())
    }

    pub(super) async fn change_conversation(
        &mut self,
        side: Side,
        port: Port,
        change: ConversationChange,
    ) -> anyhow::Result<()> {
        let (verb, body) = match change {
            ConversationChange::ClearUnread => ("clearUnread", json!({})),
            ConversationChange::SetUnread(count) => ("setUnread", json!({"unread": count})),
            ConversationChange::MarkUnread(count) => ("setUnread", json!({"unread": count, "mark_unread": true})),
            ConversationChange::ReadAllBut(count) => {
                ("setUnread", json!({"read_to_msg_seq": self.model.log(side).last_seq.saturating_sub(count)}))
            }
            ConversationChange::Delete => ("delete", json!({})),
        };
        let path = format!("/conversations/{verb}");
        let body = self.names.with_side(side, "uid", body);
        let (status, response) = self.nodes.request(self.api(side.0, port), &path, Some(&body)).await?;
        let is_allowed = port == Port::Backend || self.model.may_read(side);
        compare("status", format_args!("{path} {body}: {response}"), status, if is_allowed { 200 } else { 403 })?;
        if !is_allowed {
            return Ok(());
        }
        self.model.change_conversation(side, change);
        let seq = self.model.log(side).last_seq;
        if change == ConversationChange::Delete && seq > 0 {
            let notice = Notice::ChatDeleted { seq };
            self.model.announce(side, &notice);
            if self.model.is_receiver(side) {
                self.expect_notice(side, &notice);
            }
            for level in LEVELS {
                self.receive(side.0, level).await?;
            }
        }
        Ok(())
    }

    /// Erases the user. Then a new user with new devices takes the uid.
    pub(super) async fn erase(&mut self, user: User) -> anyhow::Result<()> {
        self.personal_chats.clear();
        self.receive_on_all_devices().await?;
        self.connections.retain(|(owner, _), _| *owner != user);
        self.devices.retain(|(owner, _), _| *owner != user);
        // An erasure leaves no trace, so phones keep the user's reactions until the app removes them.
        self.reaction_tables.values_mut().for_each(|table| table.rows.retain(|(_, owner), _| *owner != user));
        let uid = self.names.uid(user);
        // Erasing a user who is online takes 5 s longer.
        let is_offline =
            async || Ok(array(&self.post(self.backend(), "/user/onlinestatus", &json!([uid])).await?)?.is_empty());
        Poller::DEFAULT.until_true("the end of the connections", is_offline).await?;
        let is_done =
            async || Ok(self.post(self.backend(), "/user/erase", &json!({"uid": uid})).await?["done"] == true);
        Poller::new(ERASURE_TIMEOUT).until_true("the end of the erasure", is_done).await?;
        self.model.erase(user);
        self.nodes.count("erasures");
        self.register(user).await
    }
}
