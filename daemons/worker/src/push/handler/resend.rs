//! Resends frames that have no RECVACK. Their messages are compared with the stored ones first, because they may have
//! been edited or deleted.

use std::collections::VecDeque;

use bytes::Bytes;
use hashbrown::HashMap;
use wk_link::codec::Reader;
use wk_link::item::{Body as _, Deliver};
use wk_link::record::StoredMessage;
use wk_proto::cluster::v1 as pb;
use wk_telemetry::{Damaged, OkOrReport as _};
use wk_types::{ConnId, MessageId};

use super::{Output, PushWorker};
use crate::limits::RESEND_MESSAGES_MAX;
use crate::origin::Now;
use crate::push::frames::Target;
use crate::push::recv::RecvTemplate;

/// Frames that the last scan found.
#[derive(Debug, Default)]
pub(super) struct Resends {
    /// Connection and Deliver of each frame, in the order of sending.
    due: VecDeque<(ConnId, Bytes)>,
    /// Messages of the request in flight, with their positions in it.
    checking: HashMap<MessageId, usize>,
}

impl Resends {
    pub(super) fn is_empty(&self) -> bool {
        self.due.is_empty()
    }
}

impl PushWorker {
    pub(super) fn find_resends(&mut self, now: Now) {
        let Self { scan_list, sessions, counts, policy, resends, .. } = self;
        scan_list.retain(|id| {
            let Some(conn) = sessions.index_of(*id).and_then(|i| sessions.conn_mut(i)) else { return false };
            counts.abandoned += conn
                .unacked
                .scan(now.mono_ms, *policy, &conn.uid, |deliver| resends.due.push_back((*id, deliver.clone())));
            conn.in_scan_list = !conn.unacked.is_empty();
            conn.in_scan_list
        });
    }

    /// Returns the next messages to compare with the stored ones. Pass the result to [`PushWorker::resend`]. `None`:
    /// nothing is due, or a request is in flight.
    pub fn resends_to_check(&mut self) -> Option<Vec<pb::MessageCopy>> {
        let Resends { due, checking } = &mut self.resends;
        if due.is_empty() || !checking.is_empty() {
            return None;
        }
        let mut copies = Vec::new();
        for deliver in due.iter().filter_map(|(_, deliver)| Deliver::decode(deliver).ok()) {
            if copies.len() == RESEND_MESSAGES_MAX {
                break;
            }
            checking.entry(deliver.message.message_id).or_insert_with(|| {
                let channel =
                    Some(pb::ChannelRef { id: deliver.channel_id.to_owned(), r#type: deliver.channel_type.0.into() });
                copies.push(pb::MessageCopy { channel, seq: deliver.message_seq, ..pb::MessageCopy::default() });
                copies.len() - 1
            });
        }
        Some(copies)
    }

    /// Resends the messages that were compared, with their current payloads. `None`: the cluster did not answer, and
    /// the next scan tries again.
    pub fn resend(&mut self, current: Option<&[pb::Current]>, now: Now, output: &mut impl Output) {
        let checking = std::mem::take(&mut self.resends.checking);
        let Some(current) = current else { return self.resends.due.clear() };
        let mut frame = Vec::new();
        while let Some((id, body)) = self.resends.due.pop_front() {
            let Ok(mut deliver) = Deliver::decode(&body) else { continue };
            let message_id = deliver.message.message_id;
            let Some(current) = checking.get(&message_id).and_then(|index| current.get(*index)) else {
                return self.resends.due.push_front((id, body));
            };
            let Some(conn) = self.sessions.index_of(id).and_then(|index| self.sessions.conn_mut(index)) else {
                continue;
            };
            if !conn.unacked.record_resend(message_id, now.mono_ms) {
                continue;
            }
            if current.deleted {
                conn.unacked.ack((message_id, deliver.message_seq));
                continue;
            }
            if !current.record.is_empty()
                && let Some(stored_message) =
                    StoredMessage::read(&mut Reader::new(&current.record)).ok_or_report(Damaged::Row, "message row")
            {
                deliver.message.payload = stored_message.message.payload;
            }
            let template = RecvTemplate::new(&deliver);
            frame.clear();
            if template.encode(template.view(&conn.uid), conn, &mut frame).is_ok() {
                output.resend(Target::new(conn), &frame);
                self.counts.resends += 1;
            }
        }
    }
}
