//! SUB and UNSUB of a client (client.md §6.8), and the EVENT that subscribes it to updates of edited messages
//! (client.md §6.9).

use wk_types::channel::EDITS_CHANNEL;
use wk_types::{ChannelType, Reason};
use wk_wire::jsonrpc::Id;
use wk_wire::{Setting, Sub, SubAction, Suback, ids};

use super::conn::{Conn, ConnContext};
use crate::limits::PENDING_SUBS_MAX;
use crate::messages::{Event, SubEvent};
use crate::responses::append_suback;

impl Conn {
    /// Passes a SUB of a data channel to the hub, which sends it to the push worker. Refuses SUBs of other channel
    /// types.
    pub(super) fn on_sub(&mut self, mut sub: Sub, id: Option<Id>, cx: &mut ConnContext<'_>) {
        // COMPAT: the channel id may end with `?` and parameters, as in a URL. They are ignored.
        sub.channel_id.truncate(sub.channel_id.find('?').unwrap_or(sub.channel_id.len()));
        let reason = match ids::check_channel_id(sub.channel_type, &sub.channel_id) {
            _ if sub.channel_type != ChannelType::DATA => Reason::NOT_SUPPORT_CHANNEL_TYPE,
            Err(reason) => reason,
            Ok(()) if self.pending_subs >= PENDING_SUBS_MAX => Reason::RATE_LIMIT,
            Ok(()) => {
                self.pending_subs += 1;
                return cx.events.push(Event::Sub(Box::new(SubEvent { location: self.location, sub, id })));
            }
        };
        let mut frame = Vec::new();
        append_suback(&mut frame, self.protocol, id.as_ref(), &Suback::to(sub, reason));
        self.write_frame(&frame, cx);
    }

    /// Handles an EVENT from the client. The type `message_updates.enable` subscribes it to updates of edited messages.
    /// Other types are ignored.
    pub(super) fn on_client_event(&mut self, kind: &str, cx: &mut ConnContext<'_>) {
        let supports_events = self.protocol.is_json() || self.protocol.version().has_event();
        if kind != "message_updates.enable" || !supports_events || self.pending_subs >= PENDING_SUBS_MAX {
            return;
        }
        self.pending_subs += 1;
        let sub = Sub {
            setting: Setting::NONE,
            sub_no: String::new(),
            channel_id: EDITS_CHANNEL.to_owned(),
            channel_type: ChannelType::DATA,
            action: SubAction::SUBSCRIBE,
            param: String::new(),
        };
        cx.events.push(Event::Sub(Box::new(SubEvent { location: self.location, sub, id: None })));
    }

    /// Writes the response to a SUB that was passed to the hub.
    pub(super) fn write_suback(&mut self, frame: &[u8], cx: &mut ConnContext<'_>) {
        self.pending_subs = self.pending_subs.saturating_sub(1);
        self.write_frame(frame, cx);
    }
}
