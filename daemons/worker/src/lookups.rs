//! Batched queries to the cluster. The queries from one round of the event loop are sent in one request. Failed queries are retried.

use slab::Slab;
use wk_proto::cluster::v1 as pb;
use wk_types::{MessageId, MessageSeq};

/// Whether a message that may be a repetition is already stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stored {
    /// No query needed: a first attempt without hooks, or a message that is never stored.
    New,
    /// The answer of the cluster is outstanding.
    Asked,
    /// The message is not stored.
    No,
    /// The message is stored under this id and sequence.
    Yes(MessageId, MessageSeq),
}

/// Queries of a pool. `A` identifies what needs the answer.
#[derive(Debug)]
pub struct Lookups<A> {
    /// Queries for the next request.
    wanted: Vec<(A, pb::Query)>,
    /// Failed queries. The next tick retries them.
    again: Vec<(A, pb::Query)>,
    /// Queries of each request in flight.
    loads: Slab<Vec<(A, pb::Query)>>,
}

impl<A> Default for Lookups<A> {
    fn default() -> Self {
        Self { wanted: Vec::new(), again: Vec::new(), loads: Slab::new() }
    }
}

impl<A> Lookups<A> {
    /// Adds a query to the next request.
    pub fn want(&mut self, asked: A, query: pb::Query) {
        self.wanted.push((asked, query));
    }

    /// Returns the next request with its number and at most `max` queries; `None` if there are no queries.
    pub fn request(&mut self, max: usize) -> Option<(usize, Vec<pb::Query>)> {
        if self.wanted.is_empty() {
            return None;
        }
        let rest = self.wanted.split_off(self.wanted.len().min(max));
        let wanted = std::mem::replace(&mut self.wanted, rest);
        let queries = wanted.iter().map(|(_, query)| query.clone()).collect();
        Some((self.loads.insert(wanted), queries))
    }

    /// Returns the queries of a request with their answers. `None` if the number is unknown, or if the whole request failed and will be retried.
    pub fn answered(
        &mut self,
        load: usize,
        answers: Option<Vec<pb::Answer>>,
    ) -> Option<impl ExactSizeIterator<Item = ((A, pb::Query), pb::Answer)> + use<A>> {
        let asked = self.loads.try_remove(load)?;
        let Some(answers) = answers.filter(|a| a.len() == asked.len()) else {
            self.again.extend(asked);
            return None;
        };
        Some(asked.into_iter().zip(answers))
    }

    /// Keeps a query for a retry.
    pub fn failed(&mut self, asked: A, query: pb::Query) {
        self.again.push((asked, query));
    }

    /// Queues failed queries for the next request. `renew` may update the `A` of each query first.
    pub fn ask_again(&mut self, mut renew: impl FnMut(&mut A)) {
        for (mut asked, query) in std::mem::take(&mut self.again) {
            renew(&mut asked);
            self.wanted.push((asked, query));
        }
    }

    /// True while an answer is outstanding or a query has failed.
    pub fn are_open(&self) -> bool {
        !self.again.is_empty() || !self.loads.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_fails_is_asked_again_behind_what_waits() {
        let mut lookups = Lookups::default();
        for asked in 1..=3 {
            lookups.want(asked, pb::Query::default());
        }
        let (load, queries) = lookups.request(2).expect("three are wanted");
        assert_eq!(queries.len(), 2);
        assert!(lookups.answered(load, Some(vec![pb::Answer::default()])).is_none(), "an answer is missing");
        assert!(lookups.answered(load, None).is_none() && lookups.are_open());
        lookups.ask_again(|asked| *asked += 10);
        let (load, _) = lookups.request(9).expect("all three");
        let answers = lookups.answered(load, Some(vec![pb::Answer::default(); 3])).expect("as many as were asked");
        assert_eq!(answers.map(|((asked, _), _)| asked).collect::<Vec<_>>(), [3, 11, 12]);
        assert!(!lookups.are_open() && lookups.request(9).is_none());
    }
}
