//! SUB and UNSUB of data channels (client.md §6.8). The response waits until the push worker of the user has received
//! the subscription. So the client misses no message after the response.

use bytes::Bytes;
use wk_link::{Kind, item};
use wk_telemetry::report_broken_invariant;
use wk_types::Reason;
use wk_types::channel::EDITS_CHANNEL;
use wk_wire::{SubAction, Suback};

use super::Hub;
use crate::limits::SUBSCRIPTIONS_MAX;
use crate::messages::SubEvent;
use crate::reactor::Command;
use crate::responses;
use crate::tokens::{PushToken, SubId};

impl Hub {
    pub(super) fn on_sub(&mut self, event: SubEvent) {
        let SubEvent { location, sub, id } = event;
        let Some(session) = self.sessions.get_mut(&location.conn) else {
            return report_broken_invariant("a connection that sends a SUB has a session");
        };
        let is_subscribe = sub.action != SubAction::UNSUBSCRIBE;
        let is_edits_channel = sub.channel_id == EDITS_CHANNEL;
        let channels = session.subscribed_channels.get_or_insert_default();
        let at_limit =
            is_subscribe && channels.len() >= SUBSCRIPTIONS_MAX && !channels.contains(sub.channel_id.as_str());
        let refusal = match () {
            // Every user may subscribe to this channel, because it carries only edits of messages in the user's own
            // chats.
            () if is_edits_channel => None,
            () if at_limit => Some(Reason::RATE_LIMIT),
            () if !wk_types::demo::can_send_to(&session.uid, &sub.channel_id) => Some(Reason::AUTH_FAIL),
            () if !session.has_valid_token && self.settings.token_policy.restricts_without_token(&session.uid) => {
                Some(Reason::AUTH_FAIL)
            }
            () => None,
        };
        match is_subscribe {
            true if refusal.is_some() => {}
            true => drop(channels.insert(sub.channel_id.as_str().into())),
            false => drop(channels.remove(sub.channel_id.as_str())),
        }
        session.subscribed_channels.take_if(|channels| channels.is_empty());
        let bucket = session.bucket;
        let protocol = session.protocol;
        let body = self.encoder.encode(&item::Subscription { conn: location.conn, channel_id: &sub.channel_id });
        let suback = Suback::to(sub, refusal.unwrap_or(Reason::SUCCESS));
        self.scratch.clear();
        match is_edits_channel {
            true => responses::append_edits_ready(&mut self.scratch, protocol),
            false => responses::append_suback(&mut self.scratch, protocol, id.as_ref(), &suback),
        }
        let frame = self.frame_encoder.copy(&self.scratch);
        if refusal.is_some() {
            return self.commands.push(Command::Suback(location, frame));
        }
        let sub_id = self.shared.next_sub_id();
        self.pending_subacks.insert(sub_id, (location, frame));
        let kind = if is_subscribe { Kind::Subscribe } else { Kind::Unsubscribe };
        self.send_to_push_worker(bucket, kind, body, Some(PushToken::Sub(sub_id)));
    }

    /// Responds to a SUB after the push worker has received it. Does nothing if it belongs to another hub.
    pub(super) fn complete_sub(&mut self, sub: SubId) {
        if let Some((location, frame)) = self.pending_subacks.remove(&sub) {
            self.commands.push(Command::Suback(location, frame));
        }
    }

    /// Ends a SUB without a response. The client either repeats it, or gets no messages from that channel. Does nothing
    /// if it belongs to another hub.
    pub(super) fn abandon_sub(&mut self, sub: SubId) {
        if let Some((location, _)) = self.pending_subacks.remove(&sub) {
            // The connection counts the SUB as pending until it gets this command.
            self.commands.push(Command::Suback(location, Bytes::new()));
        }
    }
}
