//! Passes SENDs on to their channels, and refusals back to the gateways.
//!
//! This worker does not know whether a message is stored. So it refuses a SEND by itself only if no copy of it can be
//! stored, or to shed load. Other refusals go through the channel (`docs/internals/delivery.md` §9).

use wk_link::item::{self, Body as _};
use wk_link::record::Message;
use wk_link::{Attempt, Kind, SendRefusal};
use wk_os::clock::millis;
use wk_types::limits::SEND_DEADLINE;
use wk_types::visitors::can_write;
use wk_types::{Bucket, Reason};
use wk_wire::Flags;

use super::cache::RowKind;
use super::handler::{HandleOutcome, Output, UserWorker, WorkItem};
use super::send;
use crate::lookups::DedupState;
use crate::types::{Now, SettleToken};

impl WorkItem {
    /// The item's attempt, as far as it matters to the log.
    pub(super) fn send_attempt(&self, send: &item::Send<'_>) -> Attempt {
        match self.attempt {
            _ if Flags::from_byte(send.flags).no_persist() => Attempt::First,
            Attempt::PossibleRetry if send.client_msg_no.is_empty() => Attempt::First,
            attempt => attempt,
        }
    }
}

impl UserWorker {
    pub(super) fn handle_send(
        &mut self,
        work_item: &WorkItem,
        send: &item::Send<'_>,
        now: Now,
        output: &mut impl Output,
    ) -> HandleOutcome {
        let is_expired = now.mono_ms >= send.accepted_ms.saturating_add(millis(SEND_DEADLINE));
        match work_item.dedup {
            DedupState::Pending if !is_expired => return HandleOutcome::Wait,
            DedupState::Stored(stored_id, message_seq) => {
                let ack =
                    item::Sendack { message_id: send.message_id, stored_id, message_seq, reason: Reason::SUCCESS };
                output.send_sendack(send.conn, &ack, work_item.settle_token);
                return HandleOutcome::Done;
            }
            DedupState::Pending | DedupState::NotNeeded | DedupState::NotStored => {}
        }
        let Some(session) = self.presence.get(send.conn) else {
            if self.gateways.has_snapshot(work_item.sender.addr) {
                return self.refuse_send(work_item, send, Reason::SYSTEM_ERROR, output);
            }
            self.park(work_item, output);
            return HandleOutcome::Done;
        };
        let is_visitor = || !session.has_valid_token && self.rules.token_policy.restricts_without_token(send.uid);
        // Replayed messages were counted when they first came.
        let is_counted = self.rate_limiter.is_enabled() && !work_item.attempt.is_replay();
        let refusal = match self.row_cache.restrictions(send.uid, now.unix_ms) {
            _ if is_expired => Some(Reason::SYSTEM_ERROR),
            None => return HandleOutcome::NeedsRow(RowKind::Restrictions),
            Some(_) if is_counted && !self.rate_limiter.try_acquire(send.uid, send.accepted_ms) => {
                self.counts.rate_limited += 1;
                Some(Reason::RATE_LIMIT)
            }
            Some(_) if is_visitor() && !can_write(send.uid, send.channel_type, send.channel_id) => {
                Some(Reason::NOT_ALLOW_SEND)
            }
            Some(restrictions) if restrictions.send_ban => Some(Reason::SEND_BAN),
            Some(_) => None,
        };
        let attempt = work_item.send_attempt(send);
        if let Some(reason) = refusal.filter(|reason| !needs_channel(send, attempt, *reason)) {
            return self.refuse_send(work_item, send, reason, output);
        }
        // This check fails for every copy of a SEND, or for none.
        if let Err(reason) = send::check_and_decrypt(send, session.keys.as_ref(), &mut self.plaintext) {
            return self.refuse_send(work_item, send, refusal.unwrap_or(reason), output);
        }
        let (channel_id, sender_channel_id) = send::channel_ids(send);
        let bucket = Bucket::for_key(wk_types::channel::strip_cmd_suffix(&channel_id));
        let message = Message {
            message_id: send.message_id,
            flags: send.flags,
            setting: send.setting,
            expire: send.expire,
            // JSON clients send no `client_seq`. Use 1 for them, because 0 marks messages of the HTTP API.
            client_seq: send.client_seq.max(1),
            from_uid: send.uid,
            client_msg_no: send.client_msg_no,
            topic: send.topic,
            stream_no: send.stream_no,
            payload: &self.plaintext,
        };
        let forward = item::ChannelSend {
            conn: send.conn,
            accepted_ms: send.accepted_ms,
            system_device: false,
            channel_type: send.channel_type,
            channel_id: &channel_id,
            sender_channel_id,
            receivers: item::Receivers::NONE,
            message,
        };
        if let Some(reason) = refusal {
            self.counts.refused_sends += 1;
            output.trace_refused(send.message_id, reason);
            output.forward_refusal(
                bucket,
                &item::RefusedSend { send: forward, reason },
                work_item.settle_token,
                attempt,
            );
            return HandleOutcome::Done;
        }
        self.counts.sends += 1;
        self.counts.send_bytes += u64::try_from(self.plaintext.len()).unwrap_or(0);
        let device = if self.send_hook_host.is_some() {
            Some(item::Device { flag: session.device_flag, level: session.device_level, id: &session.device_id })
        } else {
            None
        };
        output.forward_to_channel(bucket, &forward, device, work_item.settle_token, attempt);
        HandleOutcome::Done
    }

    /// Refuses a SEND without asking its channel. A replay that fails with a system error gets no response, because
    /// another copy may be stored.
    pub(super) fn refuse_send(
        &mut self,
        work_item: &WorkItem,
        send: &item::Send<'_>,
        reason: Reason,
        output: &mut impl Output,
    ) -> HandleOutcome {
        self.counts.refused_sends += 1;
        if reason == Reason::SYSTEM_ERROR && work_item.send_attempt(send).is_replay() {
            output.settle(work_item.settle_token);
        } else {
            output.trace_refused(send.message_id, reason);
            output.refuse(send.conn, send.message_id, SendRefusal::new(reason), work_item.settle_token);
        }
        HandleOutcome::Done
    }

    /// Ends the wait for an item that has crashed two channel workers or two gateways.
    pub(super) fn on_poisoned(&mut self, kind: Kind, body: &[u8], token: u64, output: &mut impl Output) {
        if matches!(kind, Kind::ChannelSend | Kind::RefusedSend) {
            self.refuse_forwarded(kind, body, token, output);
        } else if let Some(settle_token) = SettleToken::from_raw(token) {
            // A CONNACK or a SENDACK. Its client has lost the connection in the crash.
            output.settle(settle_token);
        }
    }

    /// Refuses a SEND that was taken back from the link: it has crashed two channel workers, or reached none in time.
    pub fn refuse_forwarded(&mut self, kind: Kind, body: &[u8], token: u64, output: &mut impl Output) {
        let reason = forwarded_reason(kind, body).unwrap_or_else(|| {
            self.counts.refused_sends += 1;
            Reason::SYSTEM_ERROR
        });
        return_refusal(body, token, SendRefusal::new(reason), output);
    }
}

/// Settles the SEND from which the item with this body and token was made.
pub fn return_refusal(body: &[u8], token: u64, refusal: SendRefusal, output: &mut impl Output) {
    if let Ok(send) = item::ChannelSend::decode(body)
        && let Some(settle_token) = SettleToken::from_raw(token)
    {
        output.refuse(send.conn, send.message.message_id, refusal, settle_token);
    }
}

/// Reason of an [`item::RefusedSend`]; `None` for other items.
fn forwarded_reason(kind: Kind, body: &[u8]) -> Option<Reason> {
    if kind != Kind::RefusedSend {
        return None;
    }
    item::RefusedSend::decode(body).ok().map(|refused| refused.reason)
}

/// Whether a refusal has to go through the channel, because the message may be stored.
fn needs_channel(send: &item::Send<'_>, attempt: Attempt, reason: Reason) -> bool {
    let can_be_repeated = !send.client_msg_no.is_empty() && !Flags::from_byte(send.flags).no_persist();
    let sheds_load = matches!(reason, Reason::SYSTEM_ERROR | Reason::RATE_LIMIT);
    attempt != Attempt::First || (can_be_repeated && !sheds_load)
}
