//! EVENTs about edited messages, for connections that have asked for them (`docs/protocol/client.md` §6.9).

use wk_link::item::{Body as _, EditNotice};
use wk_types::ChannelType;
use wk_types::channel::person_peer;
use wk_wire::Event;

use super::handle::{Out, Push};
use crate::origin::Origin;

impl Push {
    /// Notifies the receivers of an edit. In a personal chat, the channel is named after the other person.
    pub(super) fn edited(&mut self, origin: Origin, body: &[u8], out: &mut impl Out) {
        match EditNotice::decode(body) {
            // Do not go through the members if no client has asked for edits.
            _ if !self.sessions.hear_edits() => {}
            Ok(x) if x.channel_type == ChannelType::PERSON => {
                for uid in x.receivers.iter() {
                    self.tell_edit(&x, person_peer(x.channel_id, uid).unwrap_or(x.channel_id), [uid], out);
                }
            }
            Ok(x) => self.tell_edit(&x, x.channel_id, x.receivers.iter(), out),
            Err(_) => self.counts.broken += 1,
        }
        out.settle(origin);
    }

    fn tell_edit<'x>(&mut self, x: &EditNotice<'_>, channel_id: &str, uids: impl IntoIterator<Item = &'x str>, out: &mut impl Out) {
        // Large numbers are sent as strings, because some clients would round them.
        let data = serde_json::json!({
            "channel_id": channel_id,
            "channel_type": x.channel_type.0,
            "message_id": x.message_id.to_string(),
            "message_seq": x.message_seq.to_string(),
            "version": x.version.to_string(),
        });
        let (id, data) = (format!("{}-{}", x.message_seq, x.version), data.to_string());
        let event = Event { id: &id, kind: "message_updated", timestamp: x.updated_at_ms, data: data.as_bytes() };
        for uid in uids {
            for index in self.sessions.of(uid) {
                // If a gateway has no room, the notice is dropped: clients also ask for edits when a chat is opened.
                if self.sessions.at(index).is_some_and(|conn| conn.hears_edits && !self.late.holds(conn)) {
                    self.add_event(index, &event);
                }
            }
        }
        self.frames.send(0, out);
    }
}
