//! Decides whether a conversation belongs in the reply of a sync. Pure functions.

use wk_proto::cluster::v1 as pb;
use wk_store::StoreError;
use wk_store::keys::chan_decode;
use wk_types::channel::strip_cmd_suffix;

use crate::messages::channel_heads::ChannelActivity;
use crate::metadata::conversation::ConversationRow;

/// The conversations that a reply lists.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Selection {
    /// Those with messages that the client lacks, or with a new state.
    Changed,
    /// All that have visible messages. The caller needs them to sort a list of several pages.
    Visible,
}

/// Conversation that may belong to the selection.
#[derive(Debug)]
pub(super) struct Candidate {
    /// Key of the row of the channel, or of its command log.
    pub(super) channel_key: Vec<u8>,
    pub(super) row: ConversationRow,
    /// The client lacks the messages after this sequence. `None`: the type of the channel is excluded.
    pub(super) after_seq: Option<u32>,
    /// The conversation is selected if its channel has a message after this sequence.
    pub(super) threshold_seq: u32,
    /// The client's copy of the conversation is outdated, whatever has happened in the channel.
    pub(super) is_outdated: bool,
}

impl Candidate {
    /// Entry of the reply, without messages. `None`: the conversation is not selected.
    pub(super) fn to_entry(
        &self,
        request: &pb::ConversationSyncRequest,
        activity: ChannelActivity,
    ) -> Result<Option<pb::SyncEntry>, StoreError> {
        let ChannelActivity { last_seq, last_ms, changed_ms } = activity;
        let is_channel_changed = request.since_ms > 0 && changed_ms >= request.since_ms;
        let has_new_state = self.is_outdated || is_channel_changed;
        let mut entry =
            pb::SyncEntry { last_seq, last_ms, after_seq: self.after_seq, has_new_state, ..Default::default() };
        let is_selected = if !has_new_state {
            last_seq > self.threshold_seq
        } else if self.row.is_chat() && last_seq > self.row.deleted_seq {
            // Backends drop entries without a message.
            entry.after_seq = self.after_seq.map(|seq| seq.min(last_seq - 1));
            true
        } else {
            entry.last_seq = 0;
            entry.last_ms = 0;
            // A new member of an empty channel has lost nothing.
            request.include_removed && (is_channel_changed || !self.row.is_chat() || self.row.deleted_seq > 0)
        };
        if !is_selected {
            return Ok(None);
        }
        let (_, channel_type, id) = chan_decode(&self.channel_key).ok_or_else(malformed_key)?;
        let id = strip_cmd_suffix(std::str::from_utf8(id).map_err(|_| malformed_key())?).to_owned();
        entry.conversation = Some(self.row.to_proto(pb::ChannelRef { id, r#type: channel_type.into() }));
        Ok(Some(entry))
    }
}

pub(super) fn malformed_key() -> StoreError {
    StoreError::Malformed { what: "channel key" }
}
