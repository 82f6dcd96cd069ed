//! EVENTs about edited messages, for connections that have asked for them (`docs/reference/client.md` §6.9).

use wk_link::item::{Body as _, EditNotice};
use wk_types::ChannelType;
use wk_types::channel::person_peer;
use wk_wire::Event;

use super::handler::{Output, PushWorker};
use crate::types::SettleToken;

impl PushWorker {
    /// Notifies the receivers of an edit. In a personal chat, the channel is named after the other user.
    pub(super) fn handle_edit(&mut self, settle_token: SettleToken, body: &[u8], output: &mut impl Output) {
        match EditNotice::decode(body) {
            // Do not go through the members if no client has asked for edits.
            _ if !self.sessions.has_edit_subscribers() => {}
            Ok(edit) if edit.channel_type == ChannelType::PERSON => {
                for uid in edit.receivers.iter() {
                    self.send_edit_event(
                        &edit,
                        person_peer(edit.channel_id, uid).unwrap_or(edit.channel_id),
                        [uid],
                        output,
                    );
                }
            }
            Ok(edit) => self.send_edit_event(&edit, edit.channel_id, edit.receivers.iter(), output),
            Err(err) => self.counts.record_malformed("notice of an edit", &err),
        }
        output.settle(settle_token);
    }

    fn send_edit_event<'x>(
        &mut self,
        edit: &EditNotice<'_>,
        channel_id: &str,
        uids: impl IntoIterator<Item = &'x str>,
        output: &mut impl Output,
    ) {
        // Large numbers are sent as strings, because some clients would round them.
        let data = serde_json::json!({
            "channel_id": channel_id,
            "channel_type": edit.channel_type.0,
            "message_id": edit.message_id.to_string(),
            "message_seq": edit.message_seq.to_string(),
            "version": edit.version.to_string(),
        });
        let id = format!("{}-{}", edit.message_seq, edit.version);
        let data = data.to_string();
        let event = Event { id: &id, kind: "message_updated", timestamp: edit.updated_at_ms, data: data.as_bytes() };
        for uid in uids {
            for index in self.sessions.user_conns(uid) {
                // If the link to a gateway is full, the notice is dropped: clients also ask for edits when a chat is
                // opened.
                if self.sessions.conn_mut(index).is_some_and(|conn| conn.wants_edits && !self.backlog.is_blocked(conn))
                {
                    self.add_event(index, &event);
                }
            }
        }
        self.frames.send(None, output);
    }
}
