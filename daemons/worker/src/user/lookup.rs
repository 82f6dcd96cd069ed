//! Sends the queries of the user pool to the cluster, and handles the responses.

use wk_link::Kind;
use wk_link::item::{self, Body as _};
use wk_os::clock::millis;
use wk_proto::cluster::v1 as pb;
use wk_proto::worker::v1::Cause;
use wk_telemetry::report_broken_invariant;
use wk_types::channel::strip_cmd_suffix;
use wk_types::limits::SEND_DEADLINE;
use wk_types::{Bucket, Reason};

use super::cache::{RowKind, row_query};
use super::handler::{DecodedItem, Output, UserQueue, UserWorker, WorkItem};
use super::send;
use crate::limits::LOOKUP_QUERIES_MAX;
use crate::lookups::DedupState;
use crate::types::{Now, SettleToken};

/// Query of a lookup, with the user that needs the response.
#[derive(Debug)]
pub struct QueryContext {
    uid: Box<str>,
    kind: QueryKind,
    version: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum QueryKind {
    Row(RowKind),
    Dedup(SettleToken),
}

impl UserWorker {
    pub(super) fn query_row(&mut self, uid: &str, row: RowKind) {
        let context = QueryContext { uid: uid.into(), kind: QueryKind::Row(row), version: self.row_cache.version(uid) };
        self.lookups.enqueue(context, row_query(uid, row));
    }

    pub(super) fn query_duplicate(&mut self, send: &item::Send<'_>, settle_token: SettleToken) {
        let (channel_id, _) = send::channel_ids(send);
        let key = pb::StoredKey {
            check_order: false,
            channel: Some(pb::ChannelRef { id: channel_id.into_owned(), r#type: u32::from(send.channel_type.0) }),
            message_id: send.message_id,
            from_uid: send.uid.to_owned(),
            client_msg_no: send.client_msg_no.to_owned(),
            payload: None,
        };
        let query = pb::Query { kind: Some(pb::query::Kind::Stored(key)) };
        self.lookups
            .enqueue(QueryContext { uid: send.uid.into(), kind: QueryKind::Dedup(settle_token), version: 0 }, query);
    }

    /// Sends all collected queries.
    pub fn flush(&mut self, output: &mut impl Output) {
        while let Some((request_id, queries)) = self.lookups.next_request(LOOKUP_QUERIES_MAX) {
            output.send_lookup(request_id, queries);
        }
    }

    /// Handles the responses to a lookup; `None`: the whole lookup failed and will be retried.
    pub fn on_lookup_done(
        &mut self,
        request_id: usize,
        responses: Option<Vec<pb::QueryResult>>,
        now: Now,
        output: &mut impl Output,
    ) {
        let Some(responses) = self.lookups.complete(request_id, responses) else { return };
        let mut uids: Vec<Box<str>> = Vec::with_capacity(responses.len());
        for ((context, query), response) in responses {
            if uids.last() != Some(&context.uid) {
                uids.push(context.uid.clone());
            }
            self.apply_response(context, query, &response, now, output);
        }
        for uid in uids {
            if let Some(queue) = self.queues.remove(&*uid) {
                self.run_queue(&uid, queue, now, output);
            }
        }
    }

    fn apply_response(
        &mut self,
        context: QueryContext,
        query: pb::Query,
        response: &pb::QueryResult,
        now: Now,
        output: &mut impl Output,
    ) {
        if let Some(error) = &response.error {
            // An item that is never settled would fill the outbox of its gateway, and so stop the users of all shards.
            if error.code().is_retryable() && !self.stopped.contains(query_bucket(&context, &query)) {
                self.lookups.retry_later(context, query);
            } else {
                self.fail_queue(&context, now, output);
            }
            return;
        }
        match context.kind {
            QueryKind::Row(row) => {
                let cached =
                    self.row_cache.insert_if_current(&context.uid, row, response.value.as_deref(), context.version);
                match cached {
                    // `insert_if_current` returns false if the row changed during the query. It is then not cached, so
                    // the next run queries it again.
                    Ok(_) => self.clear_pending_row(&context.uid, row),
                    Err(_) => self.fail_queue(&context, now, output),
                }
            }
            QueryKind::Dedup(settle_token) => {
                // Match by message id, not by payload, because a hook may have changed the payload. A duplicate with
                // another id counts as not stored here; the append detects it later.
                let is_same_message =
                    matches!(&query.kind, Some(pb::query::Kind::Stored(key)) if key.message_id == response.message_id);
                let dedup = if response.number != 0 && is_same_message {
                    DedupState::Stored(response.message_id, response.number)
                } else {
                    DedupState::NotStored
                };
                let queue = self.queues.get_mut(&*context.uid);
                if let Some(work) =
                    queue.and_then(|queue| queue.items.iter_mut().find(|item| item.settle_token == settle_token))
                {
                    work.dedup = dedup;
                }
            }
        }
    }

    fn clear_pending_row(&mut self, uid: &str, row: RowKind) {
        if let Some(queue) = self.queues.get_mut(uid) {
            queue.pending_rows.retain(|pending| *pending != row);
        }
    }

    /// Called when the rows of a uid cannot be read. Refuses the CONNECTs and SENDs that wait for them, with reason 15.
    fn fail_queue(&mut self, context: &QueryContext, now: Now, output: &mut impl Output) {
        let Some(queue) = self.queues.remove(&*context.uid) else { return };
        for work in queue.items {
            match DecodedItem::decode(work.kind, &work.body) {
                Some(DecodedItem::Connect(connect)) => {
                    self.refused_logins.record(
                        &connect,
                        Reason::SYSTEM_ERROR,
                        (Cause::Unspecified, String::new()),
                        now.unix_ms,
                    );
                    self.refuse_connect(work.settle_token, &connect, Reason::SYSTEM_ERROR, now, output);
                }
                Some(DecodedItem::Send(send)) => {
                    self.refuse_send(&work, &send, Reason::SYSTEM_ERROR, output);
                }
                Some(closed) => {
                    self.try_handle(&work, &closed, now, output);
                }
                None => report_broken_invariant("a queued item can be decoded"),
            }
        }
    }

    /// Runs with each tick: frees memory, retries failed lookups, and handles SENDs whose deadline has passed while
    /// they waited for rows.
    pub fn tick(&mut self, now: Now, output: &mut impl Output) {
        self.rate_limiter.remove_idle(now.mono_ms);
        if self.shrink_timer.poll(now.mono_ms) {
            self.queues.shrink_to(2 * self.queues.len());
        }
        self.lookups.requeue_failed(|context| context.version = self.row_cache.version(&context.uid));
        let mut expired: Vec<Box<str>> =
            self.queues.iter().filter(|(_, queue)| has_expired_send(queue, now)).map(|(uid, _)| uid.clone()).collect();
        // Decisions must not depend on the order of a hash map.
        expired.sort_unstable();
        for uid in expired {
            if let Some(queue) = self.queues.remove(&*uid) {
                self.run_queue(&uid, queue, now, output);
            }
        }
    }
}

fn query_bucket(context: &QueryContext, query: &pb::Query) -> Bucket {
    match &query.kind {
        Some(pb::query::Kind::Stored(pb::StoredKey { channel: Some(channel), .. })) => {
            Bucket::for_key(strip_cmd_suffix(&channel.id))
        }
        _ => Bucket::for_key(&context.uid),
    }
}

fn has_expired_send(user_queue: &UserQueue, now: Now) -> bool {
    user_queue.items.front().is_some_and(|work| is_expired_send(work, now))
}

fn is_expired_send(work_item: &WorkItem, now: Now) -> bool {
    work_item.kind == Kind::Send
        && item::Send::decode(&work_item.body)
            .is_ok_and(|send| now.mono_ms >= send.accepted_ms.saturating_add(millis(SEND_DEADLINE)))
}
