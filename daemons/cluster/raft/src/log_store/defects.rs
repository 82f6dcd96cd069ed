//! Records what is wrong with this node's replica of a group. The record is in the log database, so that it survives a
//! restart.

use std::io;

use bytes::{BufMut, Bytes};
use wk_store::{Durability, GroupId, LogBackend, LogWrite, MetaTag, StoreError};

use super::{GroupLog, SizeIndex, State};
use crate::codec::{self, Reader};
use crate::types::LogId;

/// Known defects of a replica. The default value means that there are none.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct ReplicaDefects {
    /// Last entry that this node had confirmed. Set only if it has lost entries at the end of its log. Until it has
    /// them again, it votes only for candidates that have them.
    pub(crate) required_log_id: Option<LogId>,
    /// The state is damaged, or has entries that the other nodes do not have. The next start removes state and log.
    pub(crate) needs_reset: bool,
    /// When entries were last found that the other nodes do not have. 0: never. Unit: ms since 1970.
    pub(crate) diverged_at_ms: i64,
    /// Entry by which this node had left the group when it deleted its replica. If it joins again with an empty log, it
    /// must not vote for an outdated node that still takes it for a voter.
    pub(crate) removed_by: Option<LogId>,
}

/// Value of [`ReplicaDefects::required_log_id`] if the last confirmed entry is unknown. This node then votes for nobody
/// until a leader has reported which entries are committed.
pub(crate) fn unknown_log_id() -> LogId {
    codec::log_id(u64::MAX, u64::MAX)
}

pub(crate) fn encode(defects: &ReplicaDefects) -> Bytes {
    let mut out = codec::new_record(32);
    codec::put_log_id(&mut out, defects.required_log_id.as_ref());
    out.put_u8(u8::from(defects.needs_reset));
    out.put_u64(defects.diverged_at_ms.cast_unsigned());
    if defects.removed_by.is_some() {
        codec::put_log_id(&mut out, defects.removed_by.as_ref());
    }
    out.freeze()
}

pub(crate) fn decode(value: Bytes) -> Option<ReplicaDefects> {
    let mut reader = Reader::new(value);
    reader.check_version()?;
    let defects = ReplicaDefects {
        required_log_id: reader.log_id()?,
        needs_reset: reader.flag()?,
        diverged_at_ms: reader.u64()?.cast_signed(),
        removed_by: if reader.is_empty() { None } else { reader.log_id()? },
    };
    reader.finish(defects)
}

/// Whether the state of a group is removed when the group is opened.
pub fn needs_reset(log: &dyn LogBackend, group: GroupId) -> Result<bool, StoreError> {
    let defects = log.meta(group, MetaTag::Defects)?;
    Ok(defects.and_then(decode).is_some_and(|defects| defects.needs_reset))
}

impl GroupLog {
    pub(crate) fn defects(&self) -> ReplicaDefects {
        self.shared.state.lock().defects
    }

    /// Stores the defects, and returns when they are on disk.
    pub(crate) async fn set_defects(&self, defects: ReplicaDefects) -> io::Result<()> {
        self.shared.state.lock().defects = defects;
        let mut write = LogWrite::new(self.shared.group, Durability::Synced);
        write.meta.push((MetaTag::Defects, encode(&defects)));
        self.write_synced(write).await
    }

    /// Whether a log that ends with `last` has all entries that this node had confirmed.
    pub(crate) fn has_required_entries(&self, last: Option<&LogId>) -> bool {
        let ReplicaDefects { required_log_id, removed_by, .. } = self.defects();
        last >= required_log_id.max(removed_by).as_ref()
    }

    /// Whether this node has fewer entries than it had confirmed.
    pub(crate) fn has_lost_entries(&self) -> bool {
        let state = self.shared.state.lock();
        state.defects.required_log_id.is_some_and(|required| state.last < Some(required))
    }

    /// Records that this node lacks entries up to `entry`, which it had confirmed. Returns when this is on disk.
    pub(crate) async fn record_lost_entries(&self, entry: LogId) -> io::Result<()> {
        let defects = self.defects();
        let known = defects.required_log_id.filter(|required| *required != unknown_log_id());
        let required = known.max(Some(entry));
        if required == defects.required_log_id {
            Ok(())
        } else {
            self.set_defects(ReplicaDefects { required_log_id: required, ..defects }).await
        }
    }

    /// Updates the record of lost entries when a leader has committed entries up to `committed`. It is removed if this
    /// node has all entries again.
    pub(crate) async fn update_lost_entries(&self, committed: Option<LogId>) -> io::Result<()> {
        let defects = self.defects();
        let Some(required) = defects.required_log_id else { return Ok(()) };
        let required = if required == unknown_log_id() { committed } else { Some(required) };
        let Some(required) = required else { return Ok(()) };
        let required = if self.shared.state.lock().last < Some(required) { Some(required) } else { None };
        if required == defects.required_log_id {
            Ok(())
        } else {
            self.set_defects(ReplicaDefects { required_log_id: required, ..defects }).await
        }
    }

    /// Removes all entries, but keeps the vote, because other nodes rely on it.
    pub(crate) async fn clear(&self, defects: ReplicaDefects) -> io::Result<()> {
        let mut write = LogWrite::new(self.shared.group, Durability::Synced);
        write.remove = Some(0..u64::MAX);
        write.meta = vec![
            (MetaTag::Purged, Bytes::new()),
            (MetaTag::Committed, Bytes::new()),
            (MetaTag::Defects, encode(&defects)),
        ];
        {
            let mut state = self.shared.state.lock();
            *state = State {
                vote: state.vote,
                defects,
                generation: state.generation + 1,
                sizes: SizeIndex::default(),
                ..State::default()
            };
        }
        self.write_synced(write).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defects_round_trip() {
        for defects in [
            ReplicaDefects::default(),
            ReplicaDefects {
                required_log_id: Some(codec::log_id(3, 9)),
                needs_reset: true,
                diverged_at_ms: 1_700_000_000_000,
                removed_by: Some(codec::log_id(2, 5)),
            },
        ] {
            assert_eq!(decode(encode(&defects)), Some(defects));
        }
        assert_eq!(decode(Bytes::from_static(b"x")), None);
    }
}
