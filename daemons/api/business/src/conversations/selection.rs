//! Selects the conversations of a sync: first the filters, then the limit, then the page
//! (`docs/reference/semantics.md` §7.2).

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::ops::Range;

use wk_os::clock::millis_i64;
use wk_proto::cluster::v1 as pb;

use super::{ReadPermits, ReadPosition, next_sync_batch, read_recent_messages, unread_query};
use crate::dto::ConversationSync;
use crate::infra::memory_budget;
use crate::limits::{ORDER_CACHE_TTL, SYNC_CLOCK_TOLERANCE};
use crate::node::queries::{channel_ref, to_channel_key};
use crate::node::{Node, NodeError};

/// Default and maximum number of conversations on a page.
const PAGE_SIZE_DEFAULT: usize = 100;
const PAGE_SIZE_MAX: usize = 500;
const NS_PER_MS: i64 = 1_000_000;

/// A part of a user's conversations. It may be short or empty although more follow.
#[derive(Debug, Default)]
pub(super) struct Page<T> {
    pub(super) items: Vec<T>,
    pub(super) has_more: bool,
}

/// The conversations that a request wants.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Filter {
    All,
    /// COMPAT: those with messages above the read position. The user's own messages do not move it.
    AboveReadPosition,
    /// Those with an unread count above 0.
    Unread,
    /// Like `AboveReadPosition`, and those whose state has changed since this time. Unit: ms since 1970.
    ChangedSince(i64),
}

impl Filter {
    pub(super) fn new(request: &ConversationSync, is_exact: bool, now_ms: i64) -> Self {
        let since_ms = request.version / NS_PER_MS - millis_i64(SYNC_CLOCK_TOLERANCE);
        match (request.only_unread == 1, is_exact) {
            (true, true) => Self::Unread,
            (false, _) if request.version <= 0 => Self::All,
            // The version is from a clock that was ahead, so any change may be newer.
            (false, true) if since_ms > now_ms => Self::ChangedSince(1),
            // COMPAT: a small version, such as 1, is not a time.
            (false, true) if since_ms > 0 => Self::ChangedSince(since_ms),
            _ => Self::AboveReadPosition,
        }
    }

    /// Whether an entry can match, before its unread messages are counted.
    fn may_match(self, entry: &pb::SyncEntry) -> bool {
        let Some(after_seq) = entry.after_seq else { return false };
        let read_seq = entry.conversation.as_ref().map_or(0, |row| row.read);
        match self {
            Self::All => true,
            // Devices share the cached order, and another one may have fewer messages. So `last_msg_seqs` removes no
            // unread conversation here.
            Self::AboveReadPosition | Self::Unread => entry.last_seq > after_seq.min(read_seq),
            Self::ChangedSince(_) => is_returned(entry),
        }
    }
}

/// Whether the client lacks messages or the state of this entry.
pub(super) fn is_returned(entry: &pb::SyncEntry) -> bool {
    entry.has_new_state || entry.after_seq.is_some_and(|after_seq| entry.last_seq > after_seq)
}

/// The `version` of a response with `conversation.exact`. The client has all changes from before this time. Later pages
/// have only the conversations that the first one has selected, so their version must not be newer than its.
pub(super) fn response_version(page: i64, now_ms: i64) -> i64 {
    let order_age_ms = if page > 1 { millis_i64(ORDER_CACHE_TTL) } else { 0 };
    (now_ms - order_age_ms).saturating_mul(NS_PER_MS)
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
    let excluded_types = &request.exclude_channel_types.0;
    let since_ms = if let Filter::ChangedSince(since_ms) = filter { since_ms } else { 0 };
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
        only_unread: filter != Filter::All,
        since_ms,
        include_removed: request.include_removed && since_ms > 0,
        red_dot_only: node.status().exact_conversations,
        excluded_types: excluded_types.clone(),
        ..pb::ConversationSyncRequest::default()
    };
    // Devices of one user may read lists with different filters and page sizes at the same time.
    let filters = (filter, query.include_removed, excluded_types.iter().collect::<BTreeSet<_>>());
    let cache_key = || format!("{} {filters:?} {}", request.page_size, request.uid);
    if request.page > 1
        && let Some(order) = permits.cached_order(&cache_key())
    {
        query.channels = order.get(range_for(order.len())).unwrap_or_default().iter().map(channel_ref).collect();
        let entries = if query.channels.is_empty() { Vec::new() } else { next_sync_batch(node, &mut query).await? };
        // A chat may have been read since the order was cached.
        let items = match filter {
            Filter::Unread => keep_most_needed(node, &query.uid, entries, filter, conversations_max).await?,
            _ => entries,
        };
        return Ok(Page { items, has_more: range_for(order.len()).end < order.len() });
    }
    let mut entries = matching_entries(node, query, filter, conversations_max).await?;
    let range = range_for(entries.len());
    // If nothing has changed, the order is unknown, and another device may be reading the pages of the cached one.
    if request.page > 0 && (!entries.is_empty() || request.page == 1 && permits.cached_order(&cache_key()).is_none()) {
        let is_only_page = range == (0..entries.len());
        let channels = entries.iter().filter_map(|entry| entry.conversation.as_ref()?.channel.as_ref());
        let order = if is_only_page { Vec::new() } else { channels.map(to_channel_key).collect() };
        permits.cache_order(&cache_key(), order);
    }
    Ok(Page { has_more: range.end < entries.len(), items: entries.drain(range).collect() })
}

/// Reads all batches of a query, and returns at most `count` entries that match the filter, newest first.
async fn matching_entries(
    node: &dyn Node,
    mut query: pb::ConversationSyncRequest,
    filter: Filter,
    count: usize,
) -> Result<Vec<pb::SyncEntry>, NodeError> {
    let mut entries = Vec::new();
    loop {
        entries.extend(next_sync_batch(node, &mut query).await?.into_iter().filter(|entry| filter.may_match(entry)));
        entries.sort_by_key(|entry| Reverse(entry.last_ms));
        if filter == Filter::Unread || filter != Filter::All && entries.len() > count {
            entries = keep_most_needed(node, &query.uid, entries, filter, count).await?;
        }
        if entries.len() > count {
            memory_budget::mark_truncated();
        }
        entries.truncate(count);
        if query.after.is_none() {
            return Ok(entries);
        }
    }
}

/// Counts the unread messages, and applies [`Filter::Unread`]. Then reduces the sorted entries to `count`, so that
/// newer chats which are read displace no unread or removed one.
async fn keep_most_needed(
    node: &dyn Node,
    uid: &str,
    entries: Vec<pb::SyncEntry>,
    filter: Filter,
    count: usize,
) -> Result<Vec<pb::SyncEntry>, NodeError> {
    let without_head: Vec<_> = entries.iter().filter(|entry| entry.recent.is_none()).collect();
    let heads =
        read_recent_messages(node, &without_head, |entry| entry_unread_query(node, uid, entry).unwrap_or_default(), 0)
            .await?;
    let mut heads = heads.iter();
    let mut ranked = Vec::with_capacity(entries.len());
    for entry in entries {
        let head = entry.recent.as_ref().or_else(|| heads.next()).and_then(|recent| recent.head).unwrap_or_default();
        let is_unread = entry.conversation.as_ref().is_some_and(|row| ReadPosition::from(row).unread_count(&head) > 0);
        if is_unread || filter != Filter::Unread {
            ranked.push(((is_returned(&entry), entry.has_new_state, is_unread || entry.last_seq == 0), entry));
        }
    }
    ranked.sort_by_key(|(rank, _)| Reverse(*rank));
    if ranked.len() > count {
        memory_budget::mark_truncated();
    }
    ranked.truncate(count);
    ranked.sort_by_key(|(_, entry)| Reverse(entry.last_ms));
    Ok(ranked.into_iter().map(|(_, entry)| entry).collect())
}

fn entry_unread_query(node: &dyn Node, uid: &str, entry: &pb::SyncEntry) -> Option<pb::HeadQuery> {
    let row = entry.conversation.as_ref()?;
    Some(unread_query(node, uid, &to_channel_key(row.channel.as_ref()?), row))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_selects_the_filter() {
        let now_ms = 1_800_000_000_000;
        let filter =
            |version, is_exact| Filter::new(&ConversationSync { version, ..Default::default() }, is_exact, now_ms);
        assert_eq!(filter(0, true), Filter::All);
        assert_eq!(filter(i64::MIN, true), Filter::All);
        assert_eq!(filter(1, true), Filter::AboveReadPosition);
        assert_eq!(filter(response_version(1, now_ms), false), Filter::AboveReadPosition);
        assert_eq!(filter(response_version(1, now_ms), true), Filter::ChangedSince(now_ms - 5_000));
        assert_eq!(filter(response_version(2, now_ms), true), Filter::ChangedSince(now_ms - 35_000));
        assert_eq!(filter(i64::MAX, true), Filter::ChangedSince(1));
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
