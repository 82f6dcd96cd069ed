//! Changes of state of the processes on other nodes, for their uptime bars. They are kept only in memory, because the
//! supervisor of each node stores them.

use std::collections::BTreeMap;

use wk_business::limits::REPORT_EVENTS_MAX;
use wk_proto::supervisor::v1::Event;
use wk_types::NodeId;

/// The longest span of a chart. Unit: ms.
const AGE_MS_MAX: u64 = 7 * 86_400_000;
/// Requests overlap by this time, because a report takes a while. Unit: ms.
const OVERLAP_MS: u64 = 30_000;

/// For each node: when it last reported, by the monotonic clock in ms, and its events, the oldest first.
#[derive(Debug, Default)]
pub(super) struct RemoteEvents(BTreeMap<NodeId, (u64, Vec<Event>)>);

impl RemoteEvents {
    /// Returns the age of the oldest events that may be missing. Unit: ms.
    pub(super) fn missing_since_ms(&self, node: NodeId, now_ms: u64) -> u64 {
        self.0.get(&node).map_or(AGE_MS_MAX, |(read_ms, _)| now_ms.saturating_sub(*read_ms) + OVERLAP_MS)
    }

    pub(super) fn add(&mut self, node: NodeId, mut events: Vec<Event>, now_ms: u64) {
        let (read_ms, stored) = self.0.entry(node).or_default();
        if let Some(last) = stored.last() {
            // Sequence numbers start again with a new log, and the clock may be set back.
            events.retain(|event| event.seq > last.seq || event.wall_ms > last.wall_ms);
        }
        stored.append(&mut events);
        stored.drain(..stored.len().saturating_sub(REPORT_EVENTS_MAX));
        *read_ms = now_ms;
    }

    pub(super) fn retain(&mut self, is_member: impl Fn(NodeId) -> bool) {
        self.0.retain(|node, _| is_member(*node));
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (NodeId, &[Event])> {
        self.0.iter().map(|(node, (_, events))| (*node, events.as_slice()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlapping_reports_add_each_event_once() {
        let event = |seq, wall_ms| Event { seq, wall_ms, ..Event::default() };
        let mut events = RemoteEvents::default();
        let node = NodeId(2);
        assert_eq!(events.missing_since_ms(node, 0), AGE_MS_MAX);
        events.add(node, vec![event(7, 100), event(8, 200)], 1_000);
        assert_eq!(events.missing_since_ms(node, 11_000), 10_000 + OVERLAP_MS);
        events.add(node, vec![event(8, 200), event(9, 200)], 11_000);
        events.add(node, vec![event(1, 300)], 21_000);
        let stored = events.iter().flat_map(|(_, events)| events).map(|event| event.seq);
        assert_eq!(stored.collect::<Vec<_>>(), [7, 8, 9, 1]);
    }
}
