//! Batched queries to the cluster. The queries from one round of the event loop are sent in one request. Failed queries
//! are retried.

use prost::Message as _;
use slab::Slab;
use wk_proto::cluster::v1 as pb;
use wk_types::{MessageId, MessageSeq};

use crate::limits::LOOKUP_BYTES_MAX;

/// Whether a message that may be a duplicate is already stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DedupState {
    /// No query needed: a first attempt without hooks, or a message that is never stored.
    NotNeeded,
    /// The response of the cluster is outstanding.
    Pending,
    NotStored,
    /// The message is stored under this id and sequence.
    Stored(MessageId, MessageSeq),
}

/// Queries of a pool. `C` identifies what needs the response.
#[derive(Debug)]
pub struct Lookups<C> {
    /// Queries for the next request.
    queued: Vec<(C, pb::Query)>,
    /// Failed queries. The next tick retries them.
    to_retry: Vec<(C, pb::Query)>,
    /// Queries of each request in flight.
    in_flight: Slab<Vec<(C, pb::Query)>>,
}

impl<C> Default for Lookups<C> {
    fn default() -> Self {
        Self { queued: Vec::new(), to_retry: Vec::new(), in_flight: Slab::new() }
    }
}

impl<C> Lookups<C> {
    /// Adds a query to the next request.
    pub fn enqueue(&mut self, context: C, query: pb::Query) {
        self.queued.push((context, query));
    }

    /// Returns the next request with its id and at most `max` queries; `None` if there are no queries.
    pub fn next_request(&mut self, max: usize) -> Option<(usize, Vec<pb::Query>)> {
        if self.queued.is_empty() {
            return None;
        }
        let mut bytes = 0;
        let fitting = self.queued.iter().take(max).take_while(|(_, query)| {
            let fits = bytes < LOOKUP_BYTES_MAX;
            bytes += query.encoded_len();
            fits
        });
        let count = fitting.count();
        let rest = self.queued.split_off(count);
        let queued = std::mem::replace(&mut self.queued, rest);
        let queries = queued.iter().map(|(_, query)| query.clone()).collect();
        Some((self.in_flight.insert(queued), queries))
    }

    /// Returns the queries of a request with their responses. `None` if the id is unknown, or if the whole request
    /// failed and will be retried.
    pub fn complete(
        &mut self,
        request_id: usize,
        responses: Option<Vec<pb::QueryResult>>,
    ) -> Option<impl ExactSizeIterator<Item = ((C, pb::Query), pb::QueryResult)> + use<C>> {
        let queries = self.in_flight.try_remove(request_id)?;
        let Some(responses) = responses.filter(|list| list.len() == queries.len()) else {
            self.to_retry.extend(queries);
            return None;
        };
        Some(queries.into_iter().zip(responses))
    }

    /// Contexts of all queries that are queued, in flight or waiting for a retry.
    pub fn contexts(&self) -> impl Iterator<Item = &C> {
        let in_flight = self.in_flight.iter().flat_map(|(_, queries)| queries);
        self.queued.iter().chain(&self.to_retry).chain(in_flight).map(|(context, _)| context)
    }

    /// Keeps a query for a retry.
    pub fn retry_later(&mut self, context: C, query: pb::Query) {
        self.to_retry.push((context, query));
    }

    /// Drops the failed queries whose responses are no longer needed.
    pub fn retain_failed(&mut self, is_needed: impl Fn(&C) -> bool) {
        self.to_retry.retain(|(context, _)| is_needed(context));
    }

    /// Queues failed queries for the next request. `refresh` may update the `C` of each query first.
    pub fn requeue_failed(&mut self, mut refresh: impl FnMut(&mut C)) {
        for (mut context, query) in std::mem::take(&mut self.to_retry) {
            refresh(&mut context);
            self.queued.push((context, query));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_queries_are_retried_after_queued_ones() {
        let mut lookups = Lookups::default();
        for context in 1..=3 {
            lookups.enqueue(context, pb::Query::default());
        }
        let (request_id, queries) = lookups.next_request(2).expect("three queries are queued");
        assert_eq!(queries.len(), 2);
        assert!(lookups.complete(request_id, Some(vec![pb::QueryResult::default()])).is_none(), "an answer is missing");
        assert!(lookups.complete(request_id, None).is_none());
        lookups.requeue_failed(|context| *context += 10);
        let (request_id, _) = lookups.next_request(9).expect("all three");
        let responses = lookups
            .complete(request_id, Some(vec![pb::QueryResult::default(); 3]))
            .expect("one response for each query");
        assert_eq!(responses.map(|((context, _), _)| context).collect::<Vec<_>>(), [3, 11, 12]);
        assert!(lookups.next_request(9).is_none());
    }
}
