//! Notices that wait in memory until they are stored in the spool. No I/O, no clocks.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use bytes::Bytes;
use hashbrown::HashMap;
use wk_journal::spool::SpoolItem;
use wk_link::Kind;
use wk_link::item::{Body as _, OfflineNotice, OnlineNotice};
use wk_types::ChannelType;

use crate::limits::{NOTICE_BYTES_MIN, NOTICE_HOLD_MS, NOTICE_WAIT_MS_MAX};

/// Numbers of lost notices, by reason.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(super) struct Losses {
    pub(super) full: u64,
    pub(super) expired: u64,
    /// An earlier process has ended without saving them.
    pub(super) exit: u64,
}

impl Losses {
    pub(super) fn total(self) -> u64 {
        self.full.saturating_add(self.expired).saturating_add(self.exit)
    }
}

#[derive(Debug)]
struct Entry {
    item: SpoolItem,
    source: u64,
    queued_ms: u64,
}

/// Token that is returned when its notice is stored, or after [`NOTICE_HOLD_MS`].
#[derive(Debug)]
struct HeldToken {
    seq: u64,
    token: u64,
    queued_ms: u64,
}

/// Notices of one source, the oldest first.
#[derive(Debug, Default)]
struct Share {
    seqs: VecDeque<u64>,
    bytes: usize,
}

#[derive(Debug, Default)]
pub(super) struct WaitQueue {
    entries: BTreeMap<u64, Entry>,
    last_seq: u64,
    /// Sequence number of the last notice that was taken over from another process.
    last_adopted_seq: u64,
    held: VecDeque<HeldToken>,
    shares: HashMap<u64, Share>,
    /// Bytes and source of each share.
    shares_by_size: BTreeSet<(usize, u64)>,
    bytes: usize,
    bytes_max: usize,
    /// Time of the last tick. Unit: monotonic ms.
    now_ms: u64,
    /// Losses that are not in the metrics yet.
    pub(super) losses: Losses,
}

impl WaitQueue {
    pub(super) fn new(bytes_max: usize, now_ms: u64) -> Self {
        Self { bytes_max, now_ms, ..Self::default() }
    }

    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Number of notices whose tokens are not returned yet.
    pub(super) fn held_count(&self) -> usize {
        self.held.len()
    }

    /// Number of notices that count as lost if the process dies now. 0 while senders would repeat all of them, because
    /// their items are not settled.
    pub(super) fn at_risk_count(&self) -> u64 {
        let Some((seq, oldest)) = self.entries.first_key_value() else { return 0 };
        let is_settled = *seq <= self.last_adopted_seq || oldest.queued_ms + NOTICE_HOLD_MS <= self.now_ms;
        if is_settled { self.entries.len() as u64 } else { 0 }
    }

    /// Adds a notice of a process that has ended.
    pub(super) fn adopt(&mut self, item: SpoolItem) {
        self.push(item, 0);
        self.last_adopted_seq = self.last_seq;
    }

    /// Adds a notice. Above the limit, the source with the most bytes loses its oldest notices.
    pub(super) fn push(&mut self, (kind, body): SpoolItem, token: u64) {
        self.last_seq += 1;
        let seq = self.last_seq;
        let source = source_of(kind, &body);
        let bytes = counted_bytes(&body);
        // The body is a part of a larger buffer, which it must not keep in memory.
        let item = (kind, Bytes::copy_from_slice(&body));
        self.entries.insert(seq, Entry { item, source, queued_ms: self.now_ms });
        self.held.push_back(HeldToken { seq, token, queued_ms: self.now_ms });
        let share = self.shares.entry(source).or_default();
        self.shares_by_size.remove(&(share.bytes, source));
        share.seqs.push_back(seq);
        share.bytes += bytes;
        self.shares_by_size.insert((share.bytes, source));
        self.bytes += bytes;
        while self.bytes > self.bytes_max
            && let Some(&(_, largest)) = self.shares_by_size.last()
        {
            self.remove_oldest_of(largest);
            self.losses.full += 1;
        }
    }

    /// Drops expired notices. Returns the tokens that have been held long enough.
    pub(super) fn tick(&mut self, now_ms: u64) -> Vec<u64> {
        self.now_ms = now_ms;
        self.losses.expired += self.remove_while(|_, entry| entry.queued_ms + NOTICE_WAIT_MS_MAX <= now_ms);
        self.release_while(|held| held.queued_ms + NOTICE_HOLD_MS <= now_ms)
    }

    /// Returns the oldest notices, until they have `bytes_max`, and the sequence number of the last one.
    pub(super) fn oldest(&self, bytes_max: usize) -> (Vec<SpoolItem>, u64) {
        let mut items = Vec::new();
        let mut last_seq = 0;
        let mut bytes = 0;
        for (seq, entry) in &self.entries {
            if bytes >= bytes_max {
                break;
            }
            bytes += entry.item.1.len();
            items.push(entry.item.clone());
            last_seq = *seq;
        }
        (items, last_seq)
    }

    /// True when a notice with a sequence number up to `last_seq` still waits.
    pub(super) fn has_any_until(&self, last_seq: u64) -> bool {
        self.entries.range(..=last_seq).next().is_some()
    }

    /// Removes the notices up to `last_seq`. Returns their tokens, unless a tick has returned them.
    pub(super) fn on_stored(&mut self, last_seq: u64) -> Vec<u64> {
        self.remove_while(|seq, _| seq <= last_seq);
        self.release_while(|held| held.seq <= last_seq)
    }

    fn remove_while(&mut self, is_done: impl Fn(u64, &Entry) -> bool) -> u64 {
        let mut count = 0;
        while let Some((seq, oldest)) = self.entries.first_key_value()
            && is_done(*seq, oldest)
        {
            self.remove_oldest_of(oldest.source);
            count += 1;
        }
        count
    }

    fn release_while(&mut self, is_due: impl Fn(&HeldToken) -> bool) -> Vec<u64> {
        let count = self.held.partition_point(is_due);
        self.held.drain(..count).map(|held| held.token).filter(|token| *token != 0).collect()
    }

    fn remove_oldest_of(&mut self, source: u64) {
        let share = self.shares.get_mut(&source).expect("each notice belongs to a share");
        let entry = share.seqs.pop_front().and_then(|seq| self.entries.remove(&seq)).expect("no share is empty");
        let bytes = counted_bytes(&entry.item.1);
        self.shares_by_size.remove(&(share.bytes, source));
        share.bytes -= bytes;
        self.bytes -= bytes;
        if share.seqs.is_empty() {
            self.shares.remove(&source);
        } else {
            self.shares_by_size.insert((share.bytes, source));
        }
    }
}

fn counted_bytes(body: &[u8]) -> usize {
    body.len().max(NOTICE_BYTES_MIN)
}

/// Hash of the cause of a notice: the user who connects, the sender of a personal message, or another channel.
fn source_of(kind: Kind, body: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    if kind == Kind::Online {
        OnlineNotice::decode(body).ok().map(|notice| notice.uid).hash(&mut hasher);
    } else if let Ok(OfflineNotice { channel_type, channel_id, message, .. }) = OfflineNotice::decode(body) {
        let id = if channel_type == ChannelType::PERSON { message.from_uid } else { channel_id };
        (channel_type.0, id).hash(&mut hasher);
    }
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use wk_link::item::{Encoder, Receivers};
    use wk_link::record::Message;

    use super::*;

    fn offline(from_uid: &str, channel_type: ChannelType, channel_id: &str, payload: &[u8]) -> SpoolItem {
        let message = Message {
            message_id: 1,
            flags: 0,
            setting: 0,
            expire: 0,
            client_seq: 0,
            from_uid,
            client_msg_no: "",
            topic: "",
            stream_no: "",
            payload,
        };
        let (count, list) = Receivers::encode_list(["ben"]);
        let receivers = Receivers::new(count, &list);
        let notice = OfflineNotice { message_seq: 1, timestamp_s: 1, channel_type, channel_id, message, receivers };
        (Kind::Offline, Encoder::default().encode(&notice))
    }

    fn personal(from_uid: &str, to_uid: &str) -> SpoolItem {
        offline(from_uid, ChannelType::PERSON, to_uid, b"hi")
    }

    #[test]
    fn notice_outlives_its_token_until_it_expires() {
        let mut queue = WaitQueue::new(1 << 20, 0);
        queue.push(personal("ann", "ben"), 7);
        assert!(queue.tick(NOTICE_HOLD_MS - 1).is_empty());
        assert_eq!(queue.at_risk_count(), 0);
        assert_eq!(queue.tick(NOTICE_HOLD_MS), [7]);
        assert!(queue.tick(NOTICE_WAIT_MS_MAX - 1).is_empty());
        assert_eq!(queue.at_risk_count(), 1);
        queue.tick(NOTICE_WAIT_MS_MAX);
        assert!(queue.is_empty());
        assert_eq!(queue.losses, Losses { expired: 1, ..Losses::default() });
    }

    #[test]
    fn adopted_notice_is_at_risk_at_once() {
        let mut queue = WaitQueue::new(1 << 20, 0);
        queue.adopt(personal("ann", "ben"));
        let (_, last_seq) = queue.oldest(usize::MAX);
        assert_eq!(queue.at_risk_count(), 1);
        queue.push(personal("ann", "cy"), 2);
        queue.on_stored(last_seq);
        assert_eq!(queue.at_risk_count(), 0);
    }

    #[test]
    fn each_token_is_returned_once() {
        let mut queue = WaitQueue::new(1 << 20, 0);
        queue.push(personal("ann", "ben"), 1);
        assert_eq!(queue.tick(NOTICE_HOLD_MS), [1]);
        queue.push(personal("ann", "cy"), 2);
        let (_, last_seq) = queue.oldest(usize::MAX);
        queue.push(personal("ann", "dee"), 3);
        assert_eq!(queue.on_stored(last_seq), [2]);
        assert_eq!(queue.oldest(usize::MAX).0, [personal("ann", "dee")]);
        assert_eq!(queue.tick(2 * NOTICE_HOLD_MS), [3]);
    }

    #[test]
    fn sender_who_fills_the_queue_loses_only_own_notices() {
        let mut queue = WaitQueue::new(4 * NOTICE_BYTES_MIN, 0);
        queue.push(personal("ann", "ben"), 0);
        for number in 0..100 {
            queue.push(personal("bot", &format!("u{number}")), 0);
        }
        queue.push(personal("cy", "ben"), 0);
        let kept = [personal("ann", "ben"), personal("bot", "u98"), personal("bot", "u99"), personal("cy", "ben")];
        assert_eq!(queue.oldest(usize::MAX).0, kept);
        assert_eq!(queue.losses.full, 98);
    }

    #[test]
    fn channel_with_large_messages_loses_only_own_notices() {
        let mut queue = WaitQueue::new(25_000, 0);
        for _ in 0..5 {
            queue.push(personal("ann", "ben"), 0);
        }
        for number in 0..10 {
            queue.push(offline(&format!("u{number}"), ChannelType::GROUP, "busy", &[0; 10_000]), 0);
        }
        assert_eq!(queue.oldest(usize::MAX).0[..5], vec![personal("ann", "ben"); 5]);
        assert_eq!(queue.losses.full, 8);
    }
}
