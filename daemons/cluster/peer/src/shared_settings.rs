//! Reports settings that differ between nodes but should be equal. Pure functions.

use std::collections::BTreeMap;

use wk_types::NodeId;

/// Differences that were already logged.
#[derive(Debug, Default)]
pub struct ReportedMismatches(BTreeMap<NodeId, Vec<&'static str>>);

impl ReportedMismatches {
    /// Records the configuration keys in which `node` differs from the serving node, and returns them as a text for the
    /// log. `None`: all these keys were reported before.
    pub fn record(&mut self, node: NodeId, keys: Vec<&'static str>) -> Option<String> {
        let previous = self.0.insert(node, keys.clone()).unwrap_or_default();
        if keys.iter().all(|key| previous.contains(key)) {
            return None;
        }
        Some(keys.join(", "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mismatch_is_reported_once_until_it_reappears() {
        let mut reported = ReportedMismatches::default();
        let node = NodeId(2);
        assert_eq!(reported.record(node, Vec::new()), None);
        assert_eq!(reported.record(node, vec!["tokenAuthOn"]).as_deref(), Some("tokenAuthOn"));
        assert_eq!(reported.record(node, vec!["tokenAuthOn"]), None);
        assert_eq!(
            reported.record(node, vec!["tokenAuthOn", "managerToken"]).as_deref(),
            Some("tokenAuthOn, managerToken")
        );
        assert_eq!((reported.record(node, vec!["managerToken"]), reported.record(node, Vec::new())), (None, None));
        assert!(reported.record(node, vec!["managerToken"]).is_some());
    }
}
