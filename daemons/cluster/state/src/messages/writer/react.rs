//! Sets, clears and erases reactions. They change neither the message nor the times by which chats are synced.

use bytes::Bytes;
use wk_link::record::Message;
use wk_message_text::is_recall_payload;
use wk_store::StoreError;
use wk_store::keys::{self, hash_uid};
use wk_types::Bucket;

use super::{MessageWriter, load_channel};
use crate::messages::command::{EraseReactions, React};
use crate::messages::message_log::{MessageLog, decode_message, malformed_row};
use crate::messages::reactions::{ReactionKey, ReactionRow, next_seq};
use crate::messages::response::{reacted_response, refusal_response, removed_response};
use crate::messages::rows::ChannelRow;

impl MessageWriter<'_> {
    /// Applies a reaction.
    ///
    /// # Errors
    /// A read has failed, and the state machine cannot go on.
    pub(in crate::messages) fn react(&mut self, react: &React<'_>) -> Result<Bytes, StoreError> {
        let bucket = match self.check_bucket(react.channel_id) {
            Ok(bucket) => bucket,
            Err(refusal) => return Ok(refusal_response(refusal)),
        };
        let channel_key = keys::chan(bucket, react.channel_type, react.channel_id.as_bytes());
        let mut row = load_channel(self.db, self.cache, &channel_key)?;
        if !self.accepts_reactions(bucket, &row, react.message_seq)? {
            return Ok(reacted_response(None));
        }
        let key = ReactionKey::new(bucket, &row, react.message_seq, hash_uid(react.uid));
        let time_s = react.now_ms.div_euclid(1000);
        let mut reaction = ReactionRow {
            seq: 0,
            message_id: react.message_id,
            time_s,
            uid: react.uid.into(),
            emoji: react.emoji.into(),
        };
        match self.overlay.reactions.get(self.db, key)? {
            Some(stored) if stored.emoji == reaction.emoji => return Ok(reacted_response(Some(&stored))),
            None if reaction.emoji.is_empty() => return Ok(reacted_response(Some(&reaction))),
            Some(_) => self.remove_reaction(&row, key)?,
            None => {}
        }
        reaction.seq = next_seq(row.last_reaction_seq, time_s);
        self.overlay.counts.prepare(&mut row);
        row.last_reaction_seq = reaction.seq;
        // A row of the first release cannot record reactions, so it is converted.
        row.senders.get_or_insert_default();
        self.put_row(&channel_key, row);
        let response = reacted_response(Some(&reaction));
        self.change_total(&row, key, react.emoji, 1)?;
        self.overlay.reactions.put(self.batch, key, reaction);
        Ok(response)
    }

    /// Removes reactions of a user.
    ///
    /// # Errors
    /// A read has failed, and the state machine cannot go on.
    pub(in crate::messages) fn erase_reactions(&mut self, erase: &EraseReactions<'_>) -> Result<Bytes, StoreError> {
        let bucket = match self.check_bucket(erase.channel_id) {
            Ok(bucket) => bucket,
            Err(refusal) => return Ok(refusal_response(refusal)),
        };
        let channel_key = keys::chan(bucket, erase.channel_type, erase.channel_id.as_bytes());
        let row = load_channel(self.db, self.cache, &channel_key)?;
        for message_seq in &erase.message_seqs {
            let key = ReactionKey::new(bucket, &row, *message_seq, erase.uid_hash);
            self.remove_reaction(&row, key)?;
        }
        Ok(removed_response(0))
    }

    fn remove_reaction(&mut self, row: &ChannelRow, key: ReactionKey) -> Result<(), StoreError> {
        match self.overlay.reactions.remove(self.db, self.batch, key)? {
            Some(removed) => self.change_total(row, key, &removed.emoji, -1),
            None => Ok(()),
        }
    }

    fn change_total(&mut self, row: &ChannelRow, key: ReactionKey, emoji: &str, change: i32) -> Result<(), StoreError> {
        // Each replica drops the rows of a trimmed message at another time.
        if !self.overlay.counts.is_on || emoji.is_empty() || key.message_seq < row.first_seq {
            return Ok(());
        }
        self.overlay.reactions.totals.add(self.db, self.batch, key.totals(), emoji, change)
    }

    /// Whether a message exists, and no edit has recalled it.
    fn accepts_reactions(&self, bucket: Bucket, row: &ChannelRow, seq: u64) -> Result<bool, StoreError> {
        let Some(last_edit) = self.last_edit(bucket, row, seq)? else { return Ok(false) };
        // The payload of an unedited message must not matter, because it may be unreadable within its own batch.
        if last_edit.is_none() {
            return Ok(true);
        }
        if let Some(bytes) = self.overlay.messages.get(&(row.channel_number, seq)) {
            return Ok(!is_recall_payload(Message::decode(bytes).map_err(malformed_row)?.payload));
        }
        let Some((_, stored)) = (MessageLog { db: self.db, bucket, row: *row }).get(seq)? else { return Ok(false) };
        Ok(!is_recall_payload(decode_message(&stored)?.1.payload))
    }
}
