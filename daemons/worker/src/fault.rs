//! Fault injection for storm tests. A payload with certain bytes aborts the process. A fixed bug can be enabled again,
//! to prove that the tests would find it. Off unless the configuration's `mode` is `test`.

/// Environment variable with the bytes that abort a pool: `<pool>:<bytes>`, as in `channel:die-now`. Several pools are
/// separated by commas.
pub const ABORT_PAYLOAD_ENV: &str = "WK_FAULT_ABORT_PAYLOAD";

/// Environment variable with the name of an [`InjectedBug`] to enable again.
pub const BUG_ENV: &str = "WK_FAULT_BUG";

/// A fixed bug that tests can enable again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InjectedBug {
    /// `early-settlement`: a push worker settles a Deliver when it receives it, not when the gateways have its RECVs.
    EarlySettlement,
    /// `no-fence`: a channel worker reads the journal without taking the buckets over first. Appends from before its
    /// restart may then be stored later.
    NoFence,
    /// `no-cursor`: a channel worker starts at the end of the journal, not at the stored cursors.
    NoCursor,
    /// `no-owed-row`: a change of a list is stored without the record of its pending conversation changes.
    NoPendingUpdate,
    /// `no-row-wait`: a cursor does not wait until the conversations of a first message are created.
    NoConversationWait,
    /// `absorbed-twice`: a new owner of a stream applies events that are already part of the stored text.
    EventsAppliedTwice,
    /// `sole-push-stalls`: a push worker delivers nothing while it owns all buckets, like one that cannot keep up.
    SolePushStalls,
}

impl InjectedBug {
    pub fn parse(value: &str) -> Option<Self> {
        Some(match value {
            "early-settlement" => Self::EarlySettlement,
            "no-fence" => Self::NoFence,
            "no-cursor" => Self::NoCursor,
            "no-owed-row" => Self::NoPendingUpdate,
            "no-row-wait" => Self::NoConversationWait,
            "absorbed-twice" => Self::EventsAppliedTwice,
            "sole-push-stalls" => Self::SolePushStalls,
            _ => return None,
        })
    }
}

/// Bytes in a payload that abort the process.
#[derive(Debug, Clone, Default)]
pub struct FaultInjector {
    trigger: Option<Box<[u8]>>,
}

impl FaultInjector {
    /// Parses the value of [`ABORT_PAYLOAD_ENV`] for `pool`.
    pub fn parse(value: Option<&str>, pool: wk_types::Pool) -> Self {
        let mut entries =
            value.into_iter().flat_map(|entries| entries.split(',')).filter_map(|entry| entry.split_once(':'));
        let trigger = entries.find(|(name, bytes)| *name == pool.name() && !bytes.is_empty());
        Self { trigger: trigger.map(|(_, bytes)| bytes.as_bytes().into()) }
    }

    /// Aborts the process if the payload contains the bytes.
    pub fn abort_on_match(&self, payload: &[u8]) {
        if self.matches(payload) {
            tracing::error!("fault switch: payload asks for an abort");
            std::process::abort();
        }
    }

    fn matches(&self, payload: &[u8]) -> bool {
        self.trigger.as_ref().is_some_and(|bytes| payload.windows(bytes.len()).any(|window| window == &**bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use wk_types::Pool;

    #[test]
    fn parses_bug_names() {
        assert_eq!(InjectedBug::parse("no-fence"), Some(InjectedBug::NoFence));
        assert_eq!(InjectedBug::parse(""), None);
    }

    #[test]
    fn matches_only_own_pool_and_trigger() {
        let fault = FaultInjector::parse(Some("push:boom"), Pool::Push);
        assert!(fault.matches(b"a boom b"));
        assert!(!fault.matches(b"boo"));
        assert!(!FaultInjector::parse(Some("push:boom"), Pool::User).matches(b"boom"));
        assert!(!FaultInjector::parse(None, Pool::Push).matches(b"boom"));
        assert!(!FaultInjector::parse(Some("push:"), Pool::Push).matches(b"x"));
        let for_pool = |pool| FaultInjector::parse(Some("user:a,push:b"), pool);
        assert!(for_pool(Pool::User).matches(b"a"));
        assert!(for_pool(Pool::Push).matches(b"b"));
        assert!(!for_pool(Pool::Push).matches(b"a"));
    }
}
