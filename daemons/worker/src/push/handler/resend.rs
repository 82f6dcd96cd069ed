//! Resends frames that have no RECVACK. Their messages are compared with the stored ones first, because they may have
//! been edited or deleted.

use std::collections::VecDeque;

use bytes::Bytes;
use hashbrown::HashMap;
use wk_link::codec::Reader;
use wk_link::item::{Body as _, Deliver};
use wk_link::record::StoredMessage;
use wk_proto::cluster::v1 as pb;
use wk_telemetry::{Damaged, OkOrReport as _, report_broken_invariant};
use wk_types::{ConnId, MessageId};

use super::{Output, PushWorker};
use crate::limits::RESEND_MESSAGES_MAX;
use crate::push::frames::FrameTarget;
use crate::push::recv::RecvTemplate;
use crate::types::Now;

/// Frames that the last scan found.
#[derive(Debug, Default)]
pub(super) struct Resends {
    /// Connection and Deliver of each frame, in the order of sending.
    due: VecDeque<(ConnId, Bytes)>,
    /// Messages of the request in flight, with their positions in it.
    in_flight: HashMap<MessageId, usize>,
}

impl Resends {
    pub(super) fn is_empty(&self) -> bool {
        self.due.is_empty()
    }

    pub(super) fn shrink(&mut self) {
        self.due.shrink_to(2 * self.due.len());
    }

    #[cfg(test)]
    pub(super) fn capacity(&self) -> usize {
        self.due.capacity()
    }
}

impl PushWorker {
    pub(super) fn find_resends(&mut self, now: Now) {
        let Self { unacked_conns, sessions, counts, policy, resends, .. } = self;
        unacked_conns.retain(|id| {
            let Some(conn) = sessions.get_mut(*id) else { return false };
            counts.abandoned += conn
                .unacked
                .scan(now.mono_ms, *policy, &conn.uid, |deliver| resends.due.push_back((*id, deliver.clone())));
            conn.in_unacked_conns = !conn.unacked.is_empty();
            conn.in_unacked_conns
        });
    }

    /// Returns the next messages to compare with the stored ones. Pass the result to [`PushWorker::resend`]. `None`:
    /// nothing is due, or a request is in flight.
    pub fn resends_to_check(&mut self) -> Option<Vec<pb::MessageCopy>> {
        let Resends { due, in_flight } = &mut self.resends;
        if due.is_empty() || !in_flight.is_empty() {
            return None;
        }
        let mut message_refs = Vec::new();
        for deliver in due.iter().filter_map(|(_, deliver)| Deliver::decode(deliver).ok()) {
            if message_refs.len() == RESEND_MESSAGES_MAX {
                break;
            }
            in_flight.entry(deliver.message.message_id).or_insert_with(|| {
                let channel =
                    Some(pb::ChannelRef { id: deliver.channel_id.to_owned(), r#type: deliver.channel_type.0.into() });
                message_refs.push(pb::MessageCopy { channel, seq: deliver.message_seq, ..pb::MessageCopy::default() });
                message_refs.len() - 1
            });
        }
        Some(message_refs)
    }

    /// Resends the messages that were compared, with their current payloads. `None`: the cluster did not answer, and
    /// the next scan tries again.
    pub fn resend(&mut self, stored_messages: Option<&[pb::CurrentMessage]>, now: Now, output: &mut impl Output) {
        let in_flight = std::mem::take(&mut self.resends.in_flight);
        let Some(stored_messages) = stored_messages else { return self.resends.due.clear() };
        let mut frame = Vec::new();
        while let Some((id, body)) = self.resends.due.pop_front() {
            let Ok(mut deliver) = Deliver::decode(&body) else {
                report_broken_invariant("an unacknowledged Deliver can be decoded");
                continue;
            };
            let message_id = deliver.message.message_id;
            let Some(stored) = in_flight.get(&message_id).and_then(|index| stored_messages.get(*index)) else {
                return self.resends.due.push_front((id, body));
            };
            let Some(conn) = self.sessions.get_mut(id) else {
                continue;
            };
            if !conn.unacked.record_resend(message_id, now.mono_ms) {
                continue;
            }
            if stored.deleted {
                conn.unacked.discard((message_id, deliver.message_seq));
                continue;
            }
            if !stored.record.is_empty()
                && let Some(stored_message) =
                    StoredMessage::read(&mut Reader::new(&stored.record)).ok_or_report(Damaged::Row, "message row")
            {
                deliver.message.payload = stored_message.message.payload;
            }
            let template = RecvTemplate::new(&deliver);
            frame.clear();
            if template.encode(template.view(&conn.uid), conn, &mut frame).is_ok() {
                output.resend(FrameTarget::new(conn), &frame);
                self.counts.resends += 1;
            }
        }
    }
}
