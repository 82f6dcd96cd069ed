//! Selects the conversations of a sync: first the filters, then the limit, then the page
//! (`docs/reference/semantics.md` §7.2).

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashSet};
use std::ops::Range;

use wk_proto::cluster::v1 as pb;
use wk_types::ChannelKey;

use super::named::NamedChats;
use super::permits::Order;
use super::removals::{forgotten_entries, unlisted_channels};
use super::version::Filter;
use super::{ReadPermits, ReadPosition, next_sync_batch, read_recent_messages, truncate_unpinned, unread_query};
use crate::dto::ConversationSync;
use crate::infra::memory_budget;
use crate::limits::SYNC_CHANNELS_MAX;
use crate::node::queries::{channel_ref, to_channel_key};
use crate::node::{Node, NodeError};

/// Default and maximum number of conversations on a page.
const PAGE_SIZE_DEFAULT: usize = 100;
const PAGE_SIZE_MAX: usize = 500;

/// A part of a user's conversations. It may be short or empty although more follow.
#[derive(Debug, Default)]
pub(super) struct Page<T> {
    pub(super) items: Vec<T>,
    pub(super) has_more: bool,
    /// A limit has left out conversations, so the version must not advance.
    pub(super) is_cut: bool,
}

/// Whether an entry can match, before its unread messages are counted.
fn may_match(filter: Filter, entry: &pb::SyncEntry) -> bool {
    let Some(after_seq) = entry.after_seq else { return false };
    let read_seq = entry.conversation.as_ref().map_or(0, |row| row.read);
    match filter {
        Filter::All => true,
        // Devices share the cached order, and another one may have fewer messages. So `last_msg_seqs` removes no unread
        // conversation here.
        Filter::AboveReadPosition | Filter::Unread => entry.last_seq > after_seq.min(read_seq),
        Filter::ChangedSince(_) | Filter::UnnamedOrChangedSince(_) => is_returned(entry),
    }
}

/// Whether the client lacks messages or the state of this entry.
pub(super) fn is_returned(entry: &pb::SyncEntry) -> bool {
    entry.has_new_state || entry.after_seq.is_some_and(|after_seq| entry.last_seq > after_seq)
}

/// Range of conversations on a page. Page 0 has all of them.
fn page_range(count: usize, page: i64, size: i64) -> Range<usize> {
    let Some(pages_before) = usize::try_from(page).ok().and_then(|page| page.checked_sub(1)) else { return 0..count };
    let size =
        usize::try_from(size).ok().filter(|size| *size > 0).map_or(PAGE_SIZE_DEFAULT, |size| size.min(PAGE_SIZE_MAX));
    let start = pages_before.saturating_mul(size).min(count);
    start..start.saturating_add(size).min(count)
}

/// Selects the conversations of a page. The first page fixes the order for the later pages. Later pages leave out
/// conversations that were removed in the meantime.
pub(super) async fn select_page(
    node: &dyn Node,
    permits: &ReadPermits,
    conversations_max: usize,
    request: &ConversationSync,
    filter: Filter,
    message_limit: u32,
) -> Result<Page<pb::SyncEntry>, NodeError> {
    let uid = request.uid.as_str();
    let excluded_types = &request.exclude_channel_types.0;
    let since_ms = filter.since_ms().unwrap_or(0);
    let range_for = |count| page_range(count, request.page, request.page_size);
    let mut query = pb::ConversationSyncRequest {
        uid: request.uid.clone(),
        kinds: pb::Kinds::Chat.into(),
        // A later page always needs the order of all conversations.
        page_size: if request.page > 1 {
            0
        } else {
            u32::try_from(range_for(conversations_max).end).unwrap_or(u32::MAX)
        },
        message_limit,
        last_msg_seqs: request.last_msg_seqs.clone(),
        only_unread: !matches!(filter, Filter::All | Filter::UnnamedOrChangedSince(_)),
        since_ms,
        include_removed: request.include_removed && since_ms > 0,
        red_dot_only: true,
        excluded_types: excluded_types.clone(),
        ..pb::ConversationSyncRequest::default()
    };
    let reports_forgotten = query.include_removed && filter == Filter::EVERY_STATE;
    // Devices of one user may read lists with different filters and page sizes at the same time.
    let version = if since_ms > 0 { request.version } else { 0 };
    let filters = (filter, version, query.include_removed, excluded_types.iter().collect::<BTreeSet<_>>());
    let cache_key = || format!("{} {filters:?} {uid}", request.page_size);
    if request.page > 1
        && let Some(order) = permits.cached_order(&cache_key())
    {
        let range = range_for(order.channels.len());
        let channels = order.channels.get(range.clone()).unwrap_or_default();
        query.channels = channels.iter().map(channel_ref).collect();
        let mut items = if channels.is_empty() { Vec::new() } else { next_sync_batch(node, &mut query).await? };
        if filter == Filter::Unread {
            // A chat may have been read since the order was cached.
            items = sort_by_need(node, uid, items, filter).await?;
            items.sort_by_key(|entry| Reverse(entry.last_ms));
        }
        if reports_forgotten {
            let listed: HashSet<_> = items.iter().filter_map(entry_channel).collect();
            let unlisted: Vec<_> = channels.iter().filter(|channel| !listed.contains(*channel)).cloned().collect();
            items.extend(forgotten_entries(node, uid, &unlisted).await?);
        }
        return Ok(Page { items, has_more: range.end < order.channels.len(), is_cut: order.is_cut });
    }
    let named = NamedChats::new(uid, &request.last_msg_seqs);
    let Page { items: mut entries, mut is_cut, .. } =
        matching_entries(node, query, &named, filter, conversations_max).await?;
    if reports_forgotten {
        let mut unlisted = unlisted_channels(uid, &named, &entries);
        is_cut |= unlisted.len() > SYNC_CHANNELS_MAX;
        unlisted.truncate(SYNC_CHANNELS_MAX);
        entries.extend(forgotten_entries(node, uid, &unlisted).await?);
    }
    if is_cut {
        memory_budget::mark_truncated();
    }
    let range = range_for(entries.len());
    // If nothing has changed, the order is unknown, and another device may be reading the pages of the cached one.
    if request.page > 0 && (!entries.is_empty() || request.page == 1 && permits.cached_order(&cache_key()).is_none()) {
        let is_only_page = range == (0..entries.len());
        let channels = if is_only_page { Vec::new() } else { entries.iter().filter_map(entry_channel).collect() };
        permits.cache_order(&cache_key(), Order { channels, is_cut });
    }
    Ok(Page { has_more: range.end < entries.len(), items: entries.drain(range).collect(), is_cut })
}

/// Reads all batches of a query, and returns the entries that match the filter, newest first. At most `count` of them
/// are neither pinned nor [exempt](is_exempt).
async fn matching_entries(
    node: &dyn Node,
    mut query: pb::ConversationSyncRequest,
    named: &NamedChats<'_>,
    filter: Filter,
    count: usize,
) -> Result<Page<pb::SyncEntry>, NodeError> {
    let mut entries = Vec::new();
    let mut is_cut = false;
    loop {
        entries.extend(next_sync_batch(node, &mut query).await?.into_iter().filter(|entry| may_match(filter, entry)));
        entries.sort_by_key(|entry| Reverse(entry.last_ms));
        if filter == Filter::Unread || entries.len() > count {
            let exempt: Vec<_> = entries.extract_if(.., |entry| is_exempt(filter, named, entry)).collect();
            if filter == Filter::Unread || filter != Filter::All && entries.len() > count {
                entries = sort_by_need(node, &query.uid, entries, filter).await?;
            }
            let changed_count = count_changed(&entries);
            if truncate_unpinned(&mut entries, count, |entry| entry.conversation.as_ref()) {
                memory_budget::mark_truncated();
                // COMPAT: a client that names no chats is cut in every sync while it has too many unread ones. Its
                // version may advance over those without a change, because every sync selects them.
                let is_always_cut = matches!(filter, Filter::ChangedSince(_)) && query.last_msg_seqs.is_empty();
                is_cut |= !is_always_cut || count_changed(&entries) < changed_count;
            }
            entries.extend(exempt);
            entries.sort_by_key(|entry| Reverse(entry.last_ms));
        }
        if query.after.is_none() {
            return Ok(Page { items: entries, has_more: false, is_cut });
        }
    }
}

fn count_changed(entries: &[pb::SyncEntry]) -> usize {
    entries.iter().filter(|entry| entry.has_new_state).count()
}

/// An incremental sync cuts only chats that the client can name next time, so that its repetition progresses.
fn is_exempt(filter: Filter, named: &NamedChats<'_>, entry: &pb::SyncEntry) -> bool {
    let is_removal = entry.last_seq == 0;
    filter.since_ms().is_some() && (is_removal || named.seq(entry).is_some())
}

/// Counts the unread messages, and applies [`Filter::Unread`]. Then moves the entries that the client needs most to the
/// front, so that newer chats which are read displace no unread one.
async fn sort_by_need(
    node: &dyn Node,
    uid: &str,
    entries: Vec<pb::SyncEntry>,
    filter: Filter,
) -> Result<Vec<pb::SyncEntry>, NodeError> {
    let without_head: Vec<_> = entries.iter().filter(|entry| entry.recent.is_none()).collect();
    let heads =
        read_recent_messages(node, &without_head, |entry| entry_unread_query(uid, entry).unwrap_or_default(), 0)
            .await?;
    let mut heads = heads.iter();
    let mut ranked = Vec::with_capacity(entries.len());
    for entry in entries {
        let head = entry.recent.as_ref().or_else(|| heads.next()).and_then(|recent| recent.head).unwrap_or_default();
        let is_unread = entry.conversation.as_ref().is_some_and(|row| ReadPosition::from(row).unread_count(&head) > 0);
        if is_unread || filter != Filter::Unread {
            ranked.push(((is_returned(&entry), entry.has_new_state, is_unread), entry));
        }
    }
    ranked.sort_by_key(|(rank, _)| Reverse(*rank));
    Ok(ranked.into_iter().map(|(_, entry)| entry).collect())
}

fn entry_channel(entry: &pb::SyncEntry) -> Option<ChannelKey> {
    entry.conversation.as_ref()?.channel.as_ref().map(to_channel_key)
}

pub(super) fn entry_unread_query(uid: &str, entry: &pb::SyncEntry) -> Option<pb::HeadQuery> {
    let row = entry.conversation.as_ref()?;
    Some(unread_query(uid, &to_channel_key(row.channel.as_ref()?), row))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn group_entry(id: &str, last_seq: u32, pinned_at: i64) -> pb::SyncEntry {
        let channel = Some(pb::ChannelRef { id: id.into(), r#type: 2 });
        let conversation = Some(pb::Conversation { channel, pinned_at, ..Default::default() });
        pb::SyncEntry { conversation, last_seq, ..Default::default() }
    }

    #[test]
    fn incremental_sync_cuts_neither_named_chats_nor_removals() {
        let named = NamedChats::new("ann", "held:2:1|other:1:1");
        let entries = [group_entry("held", 1, 0), group_entry("left", 0, 0), group_entry("other", 1, 0)];
        let exemptions = |filter| entries.each_ref().map(|entry| is_exempt(filter, &named, entry));
        assert_eq!(exemptions(Filter::ChangedSince(9)), [true, true, false]);
        assert_eq!(exemptions(Filter::All), [false; 3]);
    }

    #[test]
    fn old_pinned_chat_displaces_no_other() {
        let all = [group_entry("new", 1, 0), group_entry("old", 1, 0), group_entry("pinned", 1, 7)];
        let mut entries = all.to_vec();
        assert!(!truncate_unpinned(&mut entries, 2, |entry| entry.conversation.as_ref()));
        assert!(truncate_unpinned(&mut entries, 1, |entry| entry.conversation.as_ref()));
        assert_eq!(entries, [all[0].clone(), all[2].clone()]);
    }

    #[test]
    fn page_range_is_clamped_to_the_list() {
        assert_eq!((page_range(250, 0, 10), page_range(250, -1, 10)), (0..250, 0..250));
        assert_eq!(
            (page_range(250, 1, 0), page_range(250, 3, -5), page_range(250, 4, 0)),
            (0..100, 200..250, 250..250)
        );
        assert_eq!((page_range(2000, 2, 9999), page_range(3, i64::MAX, i64::MAX)), (500..1000, 3..3));
    }
}
