//! Conversations of users, and their syncs of commands.

use wk_proto::cluster::v1 as pb;
use wk_types::channel::{CMD_SUFFIX, strip_cmd_suffix};
use wk_types::history_start::{channel_row_subkey, decode_seq};
use wk_types::sync_filter::{SyncFilter, user_facing_id};
use wk_types::{ChannelType, SYSTEM_UID};

use super::state::State;
use super::{SortKey, channel_ref, ref_key};

/// Number of syncs of a user that can still be acknowledged.
const RECORDED_SYNCS_MAX: usize = 4;

impl State {
    pub(super) fn change_conversation(&mut self, change: &pb::ConversationChange) {
        let mode = change.merge_mode();
        let key = (change.uid.clone(), ref_key(change.channel.clone()));
        let existing = self.conversations.get(&key);
        match mode {
            pb::MergeMode::Leave if change.membership() == pb::Membership::Left => {
                if let Some(row) = self.conversations.get_mut(&key).filter(|row| row.membership != change.membership) {
                    row.set_membership(pb::Membership::Left);
                    row.set_kinds(pb::Kinds::Commands);
                    row.skipped_commands.push(pb::SeqRange { first: change.commands() + 1, last: u32::MAX });
                }
            }
            pb::MergeMode::Leave => drop(self.conversations.remove(&key)),
            pb::MergeMode::IfPresent if existing.is_none() => {}
            pb::MergeMode::IfMissing if existing.is_some_and(|row| row.kinds & change.kinds == change.kinds) => {}
            _ => {
                self.clock_ms += 1;
                let now = self.clock_ms;
                let new_row =
                    pb::Conversation { channel: change.channel.clone(), created_at_ms: now, ..Default::default() };
                let row = self.conversations.entry(key).or_insert(new_row);
                let had_commands = row.kinds & pb::Kinds::Commands as i32 != 0;
                row.kinds |= change.kinds;
                if change.membership() != pb::Membership::Unspecified {
                    row.membership = change.membership;
                    row.skipped_commands.iter_mut().for_each(|range| range.last = range.last.min(change.commands()));
                }
                row.read = row.read.max(change.read());
                let is_joining = matches!(mode, pb::MergeMode::Join | pb::MergeMode::Enter);
                row.deleted = if is_joining { 0 } else { row.deleted.max(change.deleted()) };
                if !(is_joining || mode == pb::MergeMode::Stay) || !had_commands {
                    row.commands = row.commands.max(change.commands());
                }
                row.updated_at_ms = now;
            }
        }
    }

    pub(super) fn record_command_sync(&mut self, sync: pb::RecordCommandSync) {
        let syncs = self.recorded_syncs.entry(sync.uid).or_default();
        syncs.push(sync.channels);
        syncs.drain(..syncs.len().saturating_sub(RECORDED_SYNCS_MAX));
    }

    pub(super) fn acknowledge_commands(&mut self, ack: &pb::AckCommandSync) {
        let Some(syncs) = self.recorded_syncs.get_mut(&ack.uid).filter(|syncs| !syncs.is_empty()) else { return };
        let by_last_seq = syncs.iter().rposition(|sync| sync.last().is_some_and(|last| last.seq == ack.seq));
        let by_max_seq =
            || syncs.iter().rposition(|sync| sync.iter().map(|position| position.seq).max() == Some(ack.seq));
        let index = by_last_seq.or_else(by_max_seq).unwrap_or(0);
        for position in syncs.drain(..=index).next_back().unwrap_or_default() {
            let (kind, id) = ref_key(position.channel);
            let key = (ack.uid.clone(), (kind, strip_cmd_suffix(&id).to_owned()));
            if let Some(row) = self.conversations.get_mut(&key) {
                row.commands = row.commands.max(position.seq);
                row.skipped_commands.retain(|range| range.last >= row.commands);
            }
        }
    }

    pub(super) fn list_conversations(&self, request: pb::ConversationsRequest) -> pb::ConversationsReply {
        let limit = if self.page_size == 0 { request.limit as usize } else { self.page_size };
        let mut rows = self.conversations_after(&request.uid, request.after).map(|(_, row)| row.clone());
        let conversations = rows.by_ref().take(limit).collect();
        pb::ConversationsReply { conversations, more: rows.next().is_some() }
    }

    fn conversations_after(
        &self,
        uid: &str,
        after: Option<pb::ChannelRef>,
    ) -> impl Iterator<Item = (&SortKey, &pb::Conversation)> {
        let after = after.map(|after| ref_key(Some(after)));
        let own = self.conversations.iter().filter(move |((owner, _), _)| owner == uid);
        own.map(|((_, key), row)| (key, row)).filter(move |(key, _)| after.as_ref().is_none_or(|after| *key > after))
    }

    pub(super) fn sync_conversations(&self, request: &pb::ConversationSyncRequest) -> pb::ConversationSyncReply {
        let mut keys: Vec<SortKey> = request.channels.iter().map(|channel| ref_key(Some(channel.clone()))).collect();
        let mut next = None;
        if keys.is_empty() {
            keys = self.conversations_after(&request.uid, request.after.clone()).map(|(key, _)| key.clone()).collect();
            if keys.len() > self.page_limit() {
                keys.truncate(self.page_limit());
                next = keys.last().cloned().map(channel_ref);
            }
        }
        let is_changed = |entry: &pb::SyncEntry| entry.after_seq.is_some_and(|seq| entry.last_seq > seq);
        let mut entries: Vec<_> = keys.iter().filter_map(|key| self.sync_entry(request, key)).collect();
        let is_chat = request.kinds() == pb::Kinds::Chat;
        let fits_page = keys.len() <= request.page_size as usize || !entries.iter().any(is_changed);
        if !is_chat || !request.channels.is_empty() || request.after.is_none() && next.is_none() && fits_page {
            entries.retain(is_changed);
            if is_chat && request.channels.is_empty() {
                entries.sort_by_key(|entry| std::cmp::Reverse(entry.last_ms));
            }
        } else {
            entries.iter_mut().for_each(|entry| entry.recent = None);
        }
        // The last entry of a full reply has no messages.
        entries.iter_mut().skip(self.page_limit() - 1).for_each(|entry| entry.recent = None);
        pb::ConversationSyncReply { entries, next }
    }

    /// Entry for a conversation of the requested kind that has visible messages. For a chat, it includes the messages.
    fn sync_entry(&self, request: &pb::ConversationSyncRequest, key: &SortKey) -> Option<pb::SyncEntry> {
        let uid = request.uid.clone();
        let kind = ChannelType(u8::try_from(key.0).ok()?);
        let mut row =
            self.conversations.get(&(uid.clone(), key.clone())).filter(|row| row.kinds & request.kinds != 0)?.clone();
        if request.kinds() == pb::Kinds::Commands {
            let last_seq = self.logs.last_seq(&(key.0, format!("{}{CMD_SUFFIX}", key.1)));
            let after_seq = Some(row.commands);
            let entry = pb::SyncEntry { conversation: Some(row), last_seq, after_seq, ..pb::SyncEntry::default() };
            return (last_seq > 0).then_some(entry);
        }
        let visible_id = Some(user_facing_id(&uid, &key.1, kind)).filter(|id| *id != SYSTEM_UID)?;
        let history_start_row = channel_row_subkey(&uid, kind, &key.1)
            .and_then(|sub| self.rows.get(&(pb::Table::System.into(), key.1.clone(), sub)));
        row.deleted = row.deleted.max(history_start_row.and_then(|value| decode_seq(value).ok()).unwrap_or(0));
        let filter = SyncFilter::new(&request.last_msg_seqs, request.only_unread, &request.excluded_types);
        let after_seq = filter.lower_bound(visible_id, kind, row.read).map(|seq| seq.max(row.deleted));
        let head = self.logs.head(&pb::HeadQuery {
            channel: row.channel.clone(),
            uid,
            count_after_seq: Some(row.read.max(row.deleted)),
            ..pb::HeadQuery::default()
        });
        let recent = after_seq.map(|after_seq| self.logs.recent(key, head, after_seq, request.message_limit));
        let (last_seq, last_ms) = self.logs.newest_remaining(key)?;
        (last_seq > row.deleted).then_some(pb::SyncEntry {
            conversation: Some(row),
            last_seq,
            last_ms,
            after_seq,
            recent,
            has_new_state: false,
        })
    }
}
