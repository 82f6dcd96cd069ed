//! SUB and UNSUB of data channels (client.md §6.8). The answer waits until the push worker of the user has received the subscription. So the
//! client misses no message after the answer.

use wk_link::{Kind, item};
use wk_types::Reason;
use wk_types::channel::EDITS_CHANNEL;
use wk_wire::{SubAction, Suback};

use super::Hub;
use crate::answers;
use crate::exchange::{Command, SubEvent};
use crate::limits::SUBSCRIPTIONS_MAX;

impl Hub {
    pub(super) fn on_sub(&mut self, event: SubEvent) {
        let SubEvent { at, sub, id } = event;
        let Some(session) = self.sessions.get_mut(&at.conn) else { return };
        let subscribes = sub.action != SubAction::UNSUBSCRIBE;
        let edits = sub.channel_id == EDITS_CHANNEL;
        let channels = session.channels.get_or_insert_default();
        let full = subscribes && channels.len() >= SUBSCRIPTIONS_MAX && !channels.contains(sub.channel_id.as_str());
        let refused = match () {
            // Every user may subscribe to this channel, because it carries only edits of messages in the user's own chats.
            () if edits => None,
            () if full => Some(Reason::RATE_LIMIT),
            () if !wk_types::demo::may_reach(&session.uid, &sub.channel_id) => Some(Reason::AUTH_FAIL),
            () if !session.proven && self.settings.visitors.has(&session.uid) => Some(Reason::AUTH_FAIL),
            () => None,
        };
        match subscribes {
            true if refused.is_some() => {}
            true => drop(channels.insert(sub.channel_id.as_str().into())),
            false => drop(channels.remove(sub.channel_id.as_str())),
        }
        session.channels.take_if(|channels| channels.is_empty());
        let bucket = session.bucket;
        let json = session.json;
        let version = session.version;
        let dialect = session.dialect;
        let body = self.encoder.encode(&item::Subscription { conn: at.conn, channel_id: &sub.channel_id });
        let answer = Suback::to(sub, refused.unwrap_or(Reason::SUCCESS));
        self.scratch.clear();
        match edits {
            true => answers::edits_ready(&mut self.scratch, json, version, dialect),
            false => answers::suback(&mut self.scratch, json, version, dialect, id.as_ref(), &answer),
        }
        let frame = self.frames.copy(&self.scratch);
        if refused.is_some() {
            return self.commands.push(Command::Suback(at, frame));
        }
        // This token cannot collide with those of sessions: they are connection ids, which are far larger.
        let token = self.shared.next_sub();
        self.subs.insert(token, (at, frame));
        self.tell_push(bucket, if subscribes { Kind::Subscribe } else { Kind::Unsubscribe }, body, token);
    }

    /// Answers the SUB with this token, after the push worker has received it. Returns false if no SUB has this token.
    pub(super) fn answer_sub(&mut self, token: u64) -> bool {
        let Some((at, frame)) = self.subs.remove(&token) else { return false };
        self.commands.push(Command::Suback(at, frame));
        true
    }
}
