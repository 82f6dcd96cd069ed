//! Merges the pages of a list or search that several nodes have read, each for its own shards. Pure functions.

use std::cmp::Reverse;

use wk_link::record::StoredMessage;
use wk_proto::cluster::v1 as pb;

use super::message_filter::SearchMode;
use super::{by_activity, by_id};
use crate::error::RequestRefusal;
use crate::limits::RESPONSE_BYTES_MAX;
use crate::messages::read::row_key;
use crate::messages::rows::seq_u32;

/// Entries with their sort keys.
pub(super) struct Page<K, T> {
    pub(super) entries: Vec<(K, T)>,
    /// Key up to which the page is complete. `None`: no entries follow.
    pub(super) end: Option<K>,
}

impl<K: Ord + Clone, T> Page<K, T> {
    /// Creates a page that ends with its last entry.
    pub(super) fn new(entries: impl Iterator<Item = (K, T)>, has_more: bool) -> Self {
        let entries: Vec<(K, T)> = entries.collect();
        let end = if has_more { entries.iter().map(|(key, _)| key).max().cloned() } else { None };
        Self { entries, end }
    }

    /// The first `limit` entries of all pages, in ascending order. Entries after the end of any page are left out,
    /// because that page's next entries may come before them.
    pub(super) fn merge(pages: impl IntoIterator<Item = Self>, limit: u32) -> Self {
        let (entries, ends): (Vec<_>, Vec<_>) = pages.into_iter().map(|page| (page.entries, page.end)).unzip();
        let mut page = Self { entries: entries.into_iter().flatten().collect(), end: ends.into_iter().flatten().min() };
        page.entries.retain(|(key, _)| page.end.as_ref().is_none_or(|end| key <= end));
        page.entries.sort_by(|(a, _), (b, _)| a.cmp(b));
        page.truncate(usize::try_from(limit).unwrap_or(usize::MAX));
        page
    }

    fn truncate(&mut self, len: usize) {
        if self.entries.len() > len {
            self.entries.truncate(len);
            self.end = self.entries.last().map(|(key, _)| key.clone());
        }
    }
}

/// Merges pages that are sorted by age. Returns the entries with their sort keys, the newest first, and whether more
/// follow.
fn merge_by_age<T>(pages: Vec<(Vec<(i64, T)>, bool)>, newer: bool, limit: u32) -> (Vec<(i64, T)>, bool) {
    let distance = move |key: i64| if newer { key } else { !key };
    let pages = pages.into_iter().map(|(entries, has_more)| {
        Page::new(entries.into_iter().map(|(key, entry)| (distance(key), (key, entry))), has_more)
    });
    let page = Page::merge(pages, limit);
    let mut entries: Vec<(i64, T)> = page.entries.into_iter().map(|(_, entry)| entry).collect();
    entries.sort_by_key(|(key, _)| Reverse(*key));
    (entries, page.end.is_some())
}

pub fn merge_newest(request: &pb::NewestRequest, replies: Vec<pb::NewestReply>) -> pb::NewestReply {
    let total = replies.iter().map(|reply| reply.total).sum();
    let newer = request.page.is_some_and(|page| page.newer);
    let pages = replies.into_iter().map(|reply| (reply.sort_keys.into_iter().zip(reply.rows).collect(), reply.more));
    let (entries, more) = merge_by_age(pages.collect(), newer, request.limit);
    let (sort_keys, rows): (Vec<i64>, _) = entries.into_iter().unzip();
    let next_cursor = if newer { sort_keys.first() } else { sort_keys.last() }.copied().unwrap_or(0);
    pb::NewestReply { rows, more, total, next_cursor, sort_keys }
}

/// # Errors
/// The request or a reply has an invalid cursor.
pub fn merge_channels(
    request: &pb::ChannelsRequest,
    replies: Vec<pb::ChannelsReply>,
) -> Result<pb::ChannelsReply, RequestRefusal> {
    if request.newest && request.last_bucket.is_some() {
        return Ok(by_activity::merge(request, replies));
    }
    if request.claimed {
        let page = Page::merge(replies.into_iter().map(claimed_page).collect::<Result<Vec<_>, _>>()?, request.limit);
        let channels = page.entries.into_iter().map(|(_, channel)| channel).collect();
        return Ok(pb::ChannelsReply { channels, next: page.end.unwrap_or_default(), ..pb::ChannelsReply::default() });
    }
    let Some(age_page) = request.by_age else { return by_id::merge(request, replies) };
    let total = replies.iter().map(|reply| reply.total).sum();
    let mut pages = Vec::new();
    for reply in replies {
        let keys = reply.sort_keys.into_iter().map(|key| key.try_into().map(i64::from_be_bytes));
        let keys: Vec<i64> = keys.collect::<Result<_, _>>().map_err(|_| RequestRefusal::mismatched_reply())?;
        pages.push((keys.into_iter().zip(reply.channels).collect(), !reply.next.is_empty()));
    }
    let (entries, has_more) = merge_by_age(pages, age_page.newer, request.limit);
    let (sort_keys, channels) = entries.into_iter().map(|(key, channel)| (key.to_be_bytes().to_vec(), channel)).unzip();
    let next = vec![1; usize::from(has_more)];
    Ok(pb::ChannelsReply { channels, next, total, sort_keys, ..pb::ChannelsReply::default() })
}

fn claimed_page(reply: pb::ChannelsReply) -> Result<Page<Vec<u8>, pb::ChannelRef>, RequestRefusal> {
    let entries = reply.channels.into_iter().map(|channel| Ok((row_key(&channel)?.1, channel)));
    Ok(Page {
        entries: entries.collect::<Result<_, RequestRefusal>>()?,
        end: Some(reply.next).filter(|next| !next.is_empty()),
    })
}

/// # Errors
/// A reply is damaged, or the results do not fit into one reply.
pub fn merge_search(
    request: &pb::SearchRequest,
    mut replies: Vec<pb::SearchReply>,
) -> Result<pb::SearchReply, RequestRefusal> {
    let mode = SearchMode::of(request);
    if mode == SearchMode::Locate {
        return Ok(replies.into_iter().find(|reply| !reply.sort_keys.is_empty()).unwrap_or_default());
    }
    let resume_after = if mode == SearchMode::Id { align_id_search(request, &mut replies)? } else { None };
    let sign = if request.newer && mode == SearchMode::Scan { 1 } else { -1 };
    let distance = |key: &pb::SearchKey| {
        [key.time_s.into(), key.bucket.into(), key.channel_number.into(), key.seq.into()].map(|part: i128| sign * part)
    };
    let mut pages = Vec::new();
    let mut cursors = Vec::new();
    for pb::SearchReply { messages, next, sort_keys } in replies {
        let end_key = sort_keys.get(messages.len()).copied();
        cursors.extend(end_key.zip(next));
        let entries = sort_keys.into_iter().zip(messages).map(|(key, hit)| (distance(&key), (key, hit))).collect();
        pages.push(Page { entries, end: end_key.as_ref().map(distance) });
    }
    let mut page = Page::merge(pages, request.limit);
    let mut bytes = 0;
    let last_that_fits = page.entries.iter().position(|(_, (_, hit))| {
        bytes += hit.record.len();
        bytes > RESPONSE_BYTES_MAX
    });
    if mode == SearchMode::ClientMsgNo && last_that_fits.is_some_and(|index| index > 0) {
        return Err(RequestRefusal::too_large("the results do not fit in one answer: name a channel"));
    }
    page.truncate(last_that_fits.map_or(usize::MAX, |index| index + 1));
    if let Some((_, (key, hit))) = page.entries.last() {
        let stored = StoredMessage::read_all(&hit.record).map_err(|_| RequestRefusal::mismatched_reply())?;
        let message_id = stored.first().map_or(0, |stored| stored.message.message_id);
        cursors.push((*key, pb::SearchCursor { message_id, seq: seq_u32(key.seq), channel: hit.channel.clone() }));
    }
    let cursor = cursors.into_iter().find(|(key, _)| mode == SearchMode::Scan && Some(distance(key)) == page.end);
    if sign == 1 {
        page.entries.reverse();
    }
    let (mut sort_keys, messages): (Vec<_>, _) = page.entries.into_iter().map(|(_, entry)| entry).unzip();
    sort_keys.extend(cursor.as_ref().map(|(key, _)| *key));
    Ok(pb::SearchReply { messages, next: cursor.map(|(_, place)| place).or(resume_after), sort_keys })
}

/// A search by id goes through the channels until its time limit. Returns the channel that all nodes have reached, and
/// removes the messages of later channels from the replies, because the next request finds them again.
fn align_id_search(
    request: &pb::SearchRequest,
    replies: &mut [pb::SearchReply],
) -> Result<Option<pb::SearchCursor>, RequestRefusal> {
    let is_single_id = request.ids.is_none_or(|ids| ids.first == ids.last);
    if is_single_id && replies.iter().any(|reply| !reply.messages.is_empty()) {
        return Ok(None);
    }
    let ends = replies
        .iter()
        .filter_map(|reply| reply.next.clone())
        .map(|next| Ok((channel_key(next.channel.as_ref())?, next)));
    let ends = ends.collect::<Result<Vec<_>, RequestRefusal>>()?;
    let Some((end_key, end)) = ends.into_iter().min_by(|(a, _), (b, _)| a.cmp(b)) else { return Ok(None) };
    for reply in replies {
        let hits = std::mem::take(&mut reply.sort_keys).into_iter().zip(std::mem::take(&mut reply.messages));
        (reply.sort_keys, reply.messages) =
            hits.filter(|(_, hit)| channel_key(hit.channel.as_ref()).is_ok_and(|key| key <= end_key)).unzip();
    }
    Ok(Some(end))
}

fn channel_key(channel: Option<&pb::ChannelRef>) -> Result<Vec<u8>, RequestRefusal> {
    row_key(&channel.cloned().unwrap_or_default()).map(|(_, key)| key)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merged_page_ends_where_the_shortest_incomplete_page_ends() {
        let merge = |ends: [Option<u32>; 2], limit| {
            let pages = [vec![1, 4], vec![2, 3, 9]].into_iter().zip(ends);
            let pages = pages.map(|(keys, end)| Page { entries: keys.into_iter().map(|key| (key, ())).collect(), end });
            let page = Page::merge(pages, limit);
            (page.entries.into_iter().map(|(key, ())| key).collect::<Vec<u32>>(), page.end)
        };
        assert_eq!(merge([None, None], 5), (vec![1, 2, 3, 4, 9], None));
        assert_eq!(merge([None, None], 3), (vec![1, 2, 3], Some(3)));
        assert_eq!(merge([Some(6), Some(9)], 5), (vec![1, 2, 3, 4], Some(6)), "the first node may have 7 and 8");
    }

    #[test]
    fn malformed_sort_key_of_another_node_is_an_error() {
        let request = pb::ChannelsRequest {
            by_age: Some(pb::AgePage::default()),
            last_bucket: Some(9),
            limit: 9,
            ..Default::default()
        };
        let reply = |key_bytes| pb::ChannelsReply {
            channels: vec![pb::ChannelRef::default()],
            sort_keys: vec![vec![1; key_bytes]],
            ..Default::default()
        };
        assert_eq!(merge_channels(&request, vec![reply(8)]).unwrap().channels.len(), 1);
        assert_eq!(merge_channels(&request, vec![reply(7)]), Err(RequestRefusal::mismatched_reply()));
    }
}
