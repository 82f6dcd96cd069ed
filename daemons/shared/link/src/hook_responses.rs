//! Responses to the hook requests and datasource requests of channel workers.
//!
//! A request is settled only when its worker has received the response. If the responding process dies first, its next
//! run gets the request again.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use wk_types::Bucket;

use crate::item::{
    Body, DatasourceOutcome, DatasourceRequest, DatasourceResponse, Encoder, HookDecision, HookRequest, HookResponse,
};
use crate::outbox::{Outgoing, Position, RetainUntil};
use crate::receiver::{Delivery, Peer};
use crate::sender::LinkSet;
use crate::{DecodeError, Kind};

/// Origin of a request.
#[derive(Debug, Clone)]
pub struct RequestOrigin {
    worker: Peer,
    position: Position,
    request_id: u64,
}

impl RequestOrigin {
    /// Decodes the hook request in an item. Returns it with its origin.
    ///
    /// # Errors
    /// The item is not a hook request. The caller must settle it.
    pub fn decode_hook<'a>(worker: &Peer, item: &'a Delivery) -> Result<(Self, HookRequest<'a>), DecodeError> {
        let request = HookRequest::decode(&item.body)?;
        Ok((Self { worker: worker.clone(), position: item.position, request_id: request.request_id }, request))
    }
}

impl RequestOrigin {
    /// Like [`RequestOrigin::decode_hook`], for a request about channel data.
    ///
    /// # Errors
    /// The item is not a [`DatasourceRequest`]. The caller must settle it.
    pub fn decode_datasource<'a>(
        worker: &Peer,
        item: &'a Delivery,
    ) -> Result<(Self, DatasourceRequest<'a>), DecodeError> {
        let request = DatasourceRequest::decode(&item.body)?;
        Ok((Self { worker: worker.clone(), position: item.position, request_id: request.request_id }, request))
    }
}

#[derive(Debug, Default)]
struct State {
    last_token: u64,
    /// Requests whose responses are in flight, by the token of the response.
    in_flight: HashMap<u64, RequestOrigin>,
    encoder: Encoder,
}

/// Sends responses and tracks those in flight. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct HookResponder {
    state: Arc<Mutex<State>>,
}

impl HookResponder {
    /// Responds to a request over the links to the channel workers. The callbacks `on_done` and `on_poison` of these
    /// links must call [`HookResponder::on_done`].
    pub fn send_verdict(&self, links: &LinkSet, origin: RequestOrigin, decision: HookDecision<'_>) {
        let verdict =
            HookResponse { worker_incarnation: origin.worker.incarnation(), request_id: origin.request_id, decision };
        self.send(links, origin, Kind::Verdict, &verdict);
    }

    /// Like [`HookResponder::send_verdict`], for a [`DatasourceRequest`].
    pub fn send_datasource_response(&self, links: &LinkSet, origin: RequestOrigin, outcome: DatasourceOutcome) {
        let response = DatasourceResponse {
            worker_incarnation: origin.worker.incarnation(),
            request_id: origin.request_id,
            outcome,
        };
        self.send(links, origin, Kind::Pulled, &response);
    }

    fn send<'a>(&self, links: &LinkSet, origin: RequestOrigin, kind: Kind, response: &impl Body<'a>) {
        let worker = origin.worker.addr();
        let mut state = self.state.lock();
        state.last_token += 1;
        let token = state.last_token;
        let body = state.encoder.encode(response);
        state.in_flight.insert(token, origin);
        drop(state);
        links.push_to(
            worker,
            Outgoing { bucket: Bucket::default(), kind, body, retain_until: RetainUntil::Received },
            token,
        );
    }

    /// Settles the requests whose responses have these tokens, because the workers have received them or never will.
    /// Other tokens are ignored.
    pub fn on_done(&self, tokens: &[u64]) {
        let mut state = self.state.lock();
        for token in tokens {
            if let Some(origin) = state.in_flight.remove(token) {
                origin.worker.settle(origin.position);
            }
        }
    }
}
