//! Sends events to the owners of their channels, and delivers the outcome to the waiting requests.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::BytesMut;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::timeout;
use wk_link::item::{Body as _, Event, EventDone, Refused};
use wk_link::{Keep, Kind, LinkSet};
use wk_types::{ChannelKey, Incarnation};

use crate::limits::SEND_DEADLINE;
use crate::node::NodeError;

/// Outcome of an event.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Outcome {
    /// Reason of a refusal. `None`: the event was accepted, and the fields below are set.
    pub refused: Option<Refused>,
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
struct Waiting {
    /// Number of the last event.
    last: u64,
    open: HashMap<u64, oneshot::Sender<Outcome>>,
}

/// Requests that wait for the outcome of their event. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Outcomes {
    life: Incarnation,
    waiting: Arc<Mutex<Waiting>>,
}

/// Waiting request. Dropping it ends the wait.
struct Open<'a> {
    outcomes: &'a Outcomes,
    number: u64,
}

impl Drop for Open<'_> {
    fn drop(&mut self) {
        self.outcomes.waiting.lock().open.remove(&self.number);
    }
}

impl Outcomes {
    /// `life`: incarnation of this process.
    pub fn new(life: Incarnation) -> Self {
        Self { life, waiting: Arc::new(Mutex::new(Waiting { last: 0, open: HashMap::new() })) }
    }

    /// Delivers an answer. Answers for an earlier incarnation, or for a request that has given up, are dropped.
    pub fn done(&self, x: &EventDone<'_>) {
        let waiter = (x.api == self.life).then(|| self.waiting.lock().open.remove(&x.number)).flatten();
        if let Some(waiter) = waiter {
            let outcome = Outcome { refused: x.refused, seq: x.seq, status: x.status.into(), id: x.id.into(), from_uid: x.from_uid.into() };
            // The request may give up at this moment.
            drop(waiter.send(outcome));
        }
    }

    /// Sends an event to the owner of its channel, and waits for the outcome.
    ///
    /// # Errors
    /// [`NodeError`]. As far as is known, the event has changed nothing.
    pub async fn send(&self, links: &LinkSet, mut event: Event<'_>) -> Result<Outcome, NodeError> {
        if links.congested() {
            return Err(NodeError::Congested);
        }
        let bucket = ChannelKey::new(event.channel_id, event.channel_type).bucket();
        let (answer, answered) = oneshot::channel();
        let (open, ticket) = {
            // Assign the number and push the event under one lock, so that events are sent in the order of their numbers. The owner treats an event
            // as a duplicate if its number is not above the last stored number.
            let mut waiting = self.waiting.lock();
            waiting.last += 1;
            event.number = waiting.last;
            waiting.open.insert(event.number, answer);
            let mut body = BytesMut::with_capacity(256 + event.payload.len());
            event.encode(&mut body);
            let ticket = links.push(bucket, Kind::Event, body.freeze(), Keep::UntilSettled, 0);
            (Open { outcomes: self, number: event.number }, ticket)
        };
        let outcome = timeout(SEND_DEADLINE, answered).await;
        drop(open);
        match outcome {
            Ok(Ok(outcome)) => Ok(outcome),
            _ => {
                // The backend is told that the event has failed. So remove the event from the link, or a later owner would still get it. An owner
                // that already has the event drops it after its deadline.
                if let Some(ticket) = ticket {
                    links.settle(ticket);
                }
                Err(NodeError::SendDeadline)
            }
        }
    }
}
