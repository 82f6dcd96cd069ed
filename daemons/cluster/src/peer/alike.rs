//! Reports settings that differ between nodes but should be equal. Pure functions.

use std::collections::BTreeMap;

use wk_types::NodeId;

/// Differences that were already logged.
#[derive(Debug, Default)]
pub struct Told(BTreeMap<NodeId, Vec<&'static str>>);

impl Told {
    /// Records the configuration keys in which `node` differs from the serving node, and returns them as a text for the log. `None`: all these keys
    /// were reported before.
    pub fn news(&mut self, node: NodeId, keys: Vec<&'static str>) -> Option<String> {
        let before = self.0.insert(node, keys.clone()).unwrap_or_default();
        keys.iter().any(|key| !before.contains(key)).then(|| keys.join(", "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_difference_is_told_once_and_again_when_it_is_back() {
        let (mut told, node) = (Told::default(), NodeId(2));
        assert_eq!(told.news(node, Vec::new()), None);
        assert_eq!(told.news(node, vec!["tokenAuthOn"]).as_deref(), Some("tokenAuthOn"));
        assert_eq!(told.news(node, vec!["tokenAuthOn"]), None);
        assert_eq!(told.news(node, vec!["tokenAuthOn", "managerToken"]).as_deref(), Some("tokenAuthOn, managerToken"));
        assert_eq!((told.news(node, vec!["managerToken"]), told.news(node, Vec::new())), (None, None));
        assert!(told.news(node, vec!["managerToken"]).is_some());
    }
}
