//! Limits how often a node with very many groups reads the state of all of them.
//!
//! The controllers and the reports to other nodes need it about 30 times a second, and each group costs several cache
//! misses. They tolerate an old state, because that of the other nodes is old too. Reads and writes never use it.

use std::time::Instant;

use parking_lot::Mutex;
use wk_cluster_state::group::NODE_GROUP;
use wk_raft::{Group, Groups, MANY_GROUPS};

use crate::limits::GROUP_SAMPLE_TTL;

#[derive(Debug)]
pub struct GroupSampler<T> {
    read: fn(&Group) -> T,
    cache: Mutex<Option<(Instant, Vec<T>)>>,
}

impl<T: Clone> GroupSampler<T> {
    pub fn new(read: fn(&Group) -> T) -> Self {
        Self { read, cache: Mutex::default() }
    }

    /// Returns a sample of each open group, by ascending id. That of the node group is always current, and with few
    /// groups all are.
    pub(super) fn sample(&self, groups: &Groups) -> Vec<T> {
        let cached = self.cache.lock().as_ref().filter(|(at, _)| at.elapsed() < GROUP_SAMPLE_TTL).cloned();
        if let Some((_, mut samples)) = cached
            && let Some(node_group) = groups.get(NODE_GROUP)
        {
            samples[0] = (self.read)(&node_group);
            return samples;
        }
        let now = Instant::now();
        let samples = groups.list().iter().map(self.read).collect::<Vec<T>>();
        *self.cache.lock() = if samples.len() > MANY_GROUPS { Some((now, samples.clone())) } else { None };
        samples
    }
}
