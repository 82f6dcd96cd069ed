//! State of an outbox for a handover at a reexec. The patterns list every field, so that adding a field causes a
//! compile error here.

use std::collections::VecDeque;

use wk_proto::link::v1 as pb;
use wk_types::Bucket;

use super::{Completion, Entry, Outbox, Pacing, RetainUntil, Window};
use crate::item::Kind;
use crate::item_header::Attempt;

impl Outbox {
    /// Returns the state with all unfinished items. The state of the current stream and the waiting tasks are not
    /// included.
    pub fn pack(&self) -> pb::RingState {
        let Self {
            entries,
            base,
            next,
            highest_sent,
            received,
            in_flight_batches: _,
            bytes_since_ack_request: _,
            last_suspect,
            suspect_group_size,
            bytes: _,
            unsettled_count: _,
            window: _,
            pacing: _,
            allows_recall: _,
            recall_position: _,
        } = self;
        pb::RingState {
            first: *base,
            items: entries.iter().map(Entry::pack).collect(),
            next: *next,
            sent_ever: *highest_sent,
            received: *received,
            suspect_to: *last_suspect,
            suspects_together: u32::try_from(*suspect_group_size).unwrap_or(1),
        }
    }

    /// Restores the outbox. [`Outbox::on_stream_open`] must be called before anything is sent. `None`: the state is
    /// invalid.
    pub fn unpack(state: pb::RingState, window: Window) -> Option<Self> {
        let pb::RingState {
            first,
            items,
            next,
            sent_ever: highest_sent,
            received,
            suspect_to: last_suspect,
            suspects_together: suspect_group_size,
        } = state;
        let entries = items.into_iter().map(Entry::unpack).collect::<Option<VecDeque<Entry>>>()?;
        let end = first.checked_add(entries.len() as u64)?;
        let is_valid =
            first > 0 && first <= received.checked_add(1)? && received < next && next <= end && highest_sent < end;
        if !is_valid {
            return None;
        }
        Some(Self {
            base: first,
            next,
            highest_sent,
            received,
            in_flight_batches: VecDeque::new(),
            bytes_since_ack_request: 0,
            last_suspect,
            suspect_group_size: usize::try_from(suspect_group_size).unwrap_or(1).max(1),
            bytes: entries.iter().map(|entry| entry.body.len()).sum(),
            unsettled_count: entries
                .iter()
                .map(|entry| u64::from(!entry.done && entry.retain_until == RetainUntil::Settled))
                .sum(),
            window,
            pacing: Pacing::default(),
            allows_recall: false,
            recall_position: None,
            entries,
        })
    }
}

impl Entry {
    fn pack(&self) -> pb::ItemState {
        let Self { kind, bucket, retain_until, crash_count, done, is_returned: _, routed, attempt, body, completion } =
            self;
        pb::ItemState {
            kind: u32::from(*kind as u8),
            bucket: bucket.index().into(),
            keep: match retain_until {
                RetainUntil::Received => 0,
                RetainUntil::Confirmed => 1,
                RetainUntil::Settled => 2,
            },
            receiver_crashes: (*crash_count).into(),
            done: *done,
            routed: *routed,
            seen: attempt.is_replay(),
            possible_retry: *attempt == Attempt::PossibleRetry,
            body: body.clone(),
            token: completion.token(),
        }
    }

    fn unpack(state: pb::ItemState) -> Option<Self> {
        let pb::ItemState {
            kind,
            bucket,
            keep: retain_until,
            receiver_crashes: crash_count,
            done,
            routed,
            seen,
            possible_retry,
            body,
            token,
        } = state;
        Some(Self {
            kind: Kind::from_u8(u8::try_from(kind).ok()?)?,
            bucket: Bucket::from_index(u16::try_from(bucket).ok()?)?,
            retain_until: match retain_until {
                0 => RetainUntil::Received,
                1 => RetainUntil::Confirmed,
                2 => RetainUntil::Settled,
                _ => return None,
            },
            crash_count: u8::try_from(crash_count).unwrap_or(u8::MAX),
            done,
            is_returned: false,
            routed,
            attempt: match (seen, possible_retry) {
                (true, _) => Attempt::Replay,
                (false, true) => Attempt::PossibleRetry,
                (false, false) => Attempt::First,
            },
            body,
            completion: if token == 0 { Completion::Ignore } else { Completion::Token(token) },
        })
    }
}
