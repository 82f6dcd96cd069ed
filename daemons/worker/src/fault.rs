//! Fault injection for storm tests. A payload with certain bytes aborts the process. A fixed bug can be enabled again, to prove that the tests
//! would find it. Off unless the configuration's `mode` is `test`.

/// Environment variable with the bytes that abort a pool: `<pool>:<bytes>`, as in `channel:die-now`. Several pools are separated by commas.
pub const ENV: &str = "WK_FAULT_ABORT_PAYLOAD";

/// Environment variable with the name of a [`Bug`] to enable again.
pub const BUG_ENV: &str = "WK_FAULT_BUG";

/// A fixed bug that tests can enable again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bug {
    /// `early-settlement`: a push worker settles a Deliver when it receives it, not when the gateways have its RECVs.
    EarlySettlement,
    /// `no-fence`: a channel worker reads the journal without taking the buckets over first. Appends from before its restart may then be stored
    /// later.
    NoFence,
    /// `no-cursor`: a channel worker starts at the end of the journal, not at the stored cursors.
    NoCursor,
    /// `no-owed-row`: a change of a list is stored without the record of its pending conversation changes.
    NoOwedRow,
    /// `no-row-wait`: a cursor does not wait until the conversations of a first message are created.
    NoRowWait,
    /// `absorbed-twice`: a new owner of a stream applies events that are already part of the stored text.
    AbsorbedTwice,
}

impl Bug {
    pub fn parse(value: &str) -> Option<Self> {
        Some(match value {
            "early-settlement" => Self::EarlySettlement,
            "no-fence" => Self::NoFence,
            "no-cursor" => Self::NoCursor,
            "no-owed-row" => Self::NoOwedRow,
            "no-row-wait" => Self::NoRowWait,
            "absorbed-twice" => Self::AbsorbedTwice,
            _ => return None,
        })
    }
}

/// Bytes in a payload that abort the process.
#[derive(Debug, Clone, Default)]
pub struct Fault {
    needle: Option<Box<[u8]>>,
}

impl Fault {
    /// Parses the value of [`ENV`] for `pool`.
    pub fn parse(value: Option<&str>, pool: wk_types::Pool) -> Self {
        let mut all = value.into_iter().flat_map(|all| all.split(',')).filter_map(|one| one.split_once(':'));
        let needle = all.find(|(p, n)| *p == pool.name() && !n.is_empty());
        Self { needle: needle.map(|(_, n)| n.as_bytes().into()) }
    }

    /// Aborts the process if the payload contains the bytes.
    pub fn check(&self, payload: &[u8]) {
        if self.hits(payload) {
            tracing::error!("fault switch: payload asks for an abort");
            std::process::abort();
        }
    }

    fn hits(&self, payload: &[u8]) -> bool {
        self.needle.as_ref().is_some_and(|n| payload.windows(n.len()).any(|w| w == &**n))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use wk_types::Pool;

    #[test]
    fn bugs_have_names() {
        assert_eq!(Bug::parse("no-fence"), Some(Bug::NoFence));
        assert_eq!(Bug::parse(""), None);
    }

    #[test]
    fn only_its_own_pool_and_bytes() {
        let fault = Fault::parse(Some("push:boom"), Pool::Push);
        assert!(fault.hits(b"a boom b") && !fault.hits(b"boo"));
        assert!(!Fault::parse(Some("push:boom"), Pool::User).hits(b"boom"));
        assert!(!Fault::parse(None, Pool::Push).hits(b"boom"));
        assert!(!Fault::parse(Some("push:"), Pool::Push).hits(b"x"));
        let both = |pool| Fault::parse(Some("user:a,push:b"), pool);
        assert!(both(Pool::User).hits(b"a") && both(Pool::Push).hits(b"b") && !both(Pool::Push).hits(b"a"));
    }
}
