//! Sends events to the owners of their channels, and delivers the outcome to the waiting requests.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::BytesMut;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};
use wk_link::item::{Body as _, Event, EventDone, EventRefusal};
use wk_link::{Kind, LinkSet, RetainUntil};
use wk_types::{ChannelKey, Incarnation};

use crate::node::NodeError;

/// Outcome of an event.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EventOutcome {
    /// Reason of a refusal. `None`: the event was accepted, and the fields below are set.
    pub refusal: Option<EventRefusal>,
    /// Number of events so far, as stored for the event's key. Deltas do not count.
    pub seq: u64,
    /// Status of the event's key.
    pub status: String,
    /// Id of the event, or of the earlier one that has decided the status.
    pub id: String,
    /// Sender of the message.
    pub from_uid: String,
}

/// Waiting requests, by the number of their event.
#[derive(Debug)]
struct Waiters {
    /// Number of the last event.
    last_event_number: u64,
    by_event_number: HashMap<u64, oneshot::Sender<EventOutcome>>,
}

/// Requests that wait for the outcome of their event. Cheap to clone.
#[derive(Debug, Clone)]
pub struct PendingEvents {
    incarnation: Incarnation,
    waiters: Arc<Mutex<Waiters>>,
}

/// Waiting request. Dropping it ends the wait.
struct WaiterGuard<'a> {
    pending: &'a PendingEvents,
    event_number: u64,
}

impl Drop for WaiterGuard<'_> {
    fn drop(&mut self) {
        self.pending.waiters.lock().by_event_number.remove(&self.event_number);
    }
}

impl PendingEvents {
    /// `incarnation`: incarnation of this process.
    pub fn new(incarnation: Incarnation) -> Self {
        Self {
            incarnation,
            waiters: Arc::new(Mutex::new(Waiters { last_event_number: 0, by_event_number: HashMap::new() })),
        }
    }

    /// Delivers a response. Responses for an earlier incarnation, or for a request that has given up, are dropped.
    pub fn complete(&self, reply: &EventDone<'_>) {
        let waiter = (reply.api_incarnation == self.incarnation)
            .then(|| self.waiters.lock().by_event_number.remove(&reply.event_number))
            .flatten();
        if let Some(waiter) = waiter {
            let outcome = EventOutcome {
                refusal: reply.refusal,
                seq: reply.seq,
                status: reply.status.into(),
                id: reply.id.into(),
                from_uid: reply.from_uid.into(),
            };
            // The request may give up at this moment.
            drop(waiter.send(outcome));
        }
    }

    /// Sends an event to the owner of its channel, and waits for the outcome until `deadline`.
    ///
    /// # Errors
    /// [`NodeError`]. As far as is known, the event has changed nothing.
    pub async fn send(
        &self,
        links: &LinkSet,
        mut event: Event<'_>,
        deadline: Instant,
    ) -> Result<EventOutcome, NodeError> {
        if links.is_congested() {
            return Err(NodeError::Congested);
        }
        let bucket = ChannelKey::new(event.channel_id, event.channel_type).bucket();
        let (tx, rx) = oneshot::channel();
        let (guard, ticket) = {
            // Assign the number and push the event under one lock, so that events are sent in the order of their
            // numbers. The owner treats an event as a duplicate if its number is not above the last stored number.
            let mut waiters = self.waiters.lock();
            waiters.last_event_number += 1;
            event.event_number = waiters.last_event_number;
            waiters.by_event_number.insert(event.event_number, tx);
            let mut body = BytesMut::with_capacity(256 + event.payload.len());
            event.encode(&mut body);
            let ticket = links.push(bucket, Kind::Event, body.freeze(), RetainUntil::Settled, 0);
            (WaiterGuard { pending: self, event_number: event.event_number }, ticket)
        };
        let outcome = timeout_at(deadline, rx).await;
        drop(guard);
        match outcome {
            Ok(Ok(outcome)) => Ok(outcome),
            _ => {
                // The backend is told that the event has failed. So remove the event from the link, or a later owner
                // would still get it. An owner that already has the event drops it after its deadline.
                if let Some(ticket) = ticket {
                    links.settle(ticket);
                }
                Err(NodeError::SendDeadline)
            }
        }
    }
}
