//! Notes about requests that had no effect because a key is off. They are no problems, because the operator may want
//! the key off, and any client can cause one. Does no I/O.

use wk_telemetry::NeededKey;

use super::state_cache::HealthSample;
use crate::lang::Lang;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct KeyNote {
    pub(crate) key: &'static str,
    pub(crate) title: &'static str,
    pub(crate) text: String,
}

/// Returns one note for each key that a request has needed on any node.
pub(crate) fn list(t: Lang, sample: &HealthSample) -> Vec<KeyNote> {
    let is_needed = |key: &NeededKey| sample.reports.iter().any(|report| report.needed_keys.contains(key));
    NeededKey::ALL.into_iter().filter(is_needed).map(|key| describe(t, key)).collect()
}

fn describe(t: Lang, needed: NeededKey) -> KeyNote {
    let key = needed.name();
    let (title, text) = match needed {
        NeededKey::EnforceExpire => (t.expire_ignored(), t.expire_ignored_text(key)),
        NeededKey::MutedUids | NeededKey::EndpointMutedUids => (t.mute_ignored(), t.mute_ignored_text(key)),
        NeededKey::ExactConversations => (t.mark_unread_ignored(), t.mark_unread_ignored_text(key)),
    };
    KeyNote { key, title, text }
}
