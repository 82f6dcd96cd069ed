//! Decides between a local file and its copy in the raft log. No I/O.

use std::collections::HashSet;

use wk_protected_files::{Format, Inspection, State};

/// What the raft log knows about the files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LogRole {
    /// It lacks files, or has outdated ones.
    Incomplete,
    /// It has all files, but this node may have changed them since.
    Replica,
    /// Another node has served since this one, so the local files may be outdated.
    Authority,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// The local file is right. If it is absent, the stored one is removed.
    KeepLocal,
    /// The local file is replaced with this content.
    Restore(Vec<u8>),
    RemoveLocal,
    /// There is no good copy, so neither is changed.
    LeaveDamaged,
}

pub(crate) fn decide(format: Format, local: &Inspection, stored: Option<&[u8]>, role: LogRole) -> Action {
    // COMPAT: release 0.5 has also stored damaged files.
    let Some(stored) = stored.filter(|stored| role != LogRole::Incomplete && format.accepts(stored)) else {
        let was_removed = stored.is_none() && role == LogRole::Authority;
        return if was_removed { Action::RemoveLocal } else { decide_without_copy(format, local) };
    };
    let content = local.content.as_deref();
    if content == Some(stored) {
        return Action::KeepLocal;
    }
    let is_verified = local.state == State::Verified;
    match (role, format) {
        (LogRole::Replica, Format::AuditLog) => {
            let content = content.unwrap_or_default();
            // The checksum may not cover the last stored lines. But after a rotation it is that of another file.
            let was_rotated = is_verified && !local.checksum.is_some_and(|checksum| checksum.matches_prefix(stored));
            if was_rotated || content.starts_with(stored) {
                Action::KeepLocal
            } else {
                Action::Restore([stored, unstored_lines(content, stored)].concat())
            }
        }
        (LogRole::Replica, _) if is_verified => Action::KeepLocal,
        _ => Action::Restore(stored.to_vec()),
    }
}

fn decide_without_copy(format: Format, local: &Inspection) -> Action {
    // COMPAT: after a downgrade, an earlier release replaces files without their checksums. A crash can do so too.
    let was_replaced = format != Format::AuditLog && local.content.as_ref().is_some_and(|text| format.accepts(text));
    match local.state {
        State::Damaged(_) if !was_replaced => Action::LeaveDamaged,
        _ => Action::KeepLocal,
    }
}

/// The lines at the end of a damaged audit log that were written after the stored ones.
fn unstored_lines<'a>(damaged: &'a [u8], stored: &[u8]) -> &'a [u8] {
    let is_newline = |byte: &u8| *byte == b'\n';
    let stored_lines: HashSet<&[u8]> = stored.split_inclusive(is_newline).collect();
    let mut start = damaged.len();
    for line in damaged.split_inclusive(is_newline).rev() {
        // A line that ends where the stored ones end is the last of them, even if it differs.
        if start == stored.len() || stored_lines.contains(line) || !Format::Json.accepts(line) {
            break;
        }
        start -= line.len();
    }
    &damaged[start..]
}

#[cfg(test)]
mod tests {
    use wk_protected_files::Checksum;

    use super::Action::{KeepLocal, LeaveDamaged, RemoveLocal};
    use super::LogRole::{Authority, Incomplete, Replica};
    use super::*;

    fn written(content: &str) -> Option<Checksum> {
        Some(Checksum::for_content(content.as_bytes()))
    }

    fn restore(content: &str) -> Action {
        Action::Restore(content.into())
    }

    #[test]
    fn only_a_deliberate_write_changes_the_stored_copy() {
        let cases = [
            ("written", Some("2"), written("2"), Some("1"), Replica, KeepLocal),
            ("removed", None, Some(Checksum::Removed), Some("1"), Replica, KeepLocal),
            ("flipped bit", Some("3"), written("1"), Some("1"), Replica, restore("1")),
            ("lost", None, written("1"), Some("1"), Replica, restore("1")),
            ("lost with its checksum", None, None, Some("1"), Replica, restore("1")),
            ("changed, and checksum lost", Some("3"), None, Some("1"), Replica, restore("1")),
            ("damaged checksum", Some("1"), written("x"), Some("1"), Replica, KeepLocal),
            ("failover", Some("2"), written("2"), Some("1"), Authority, restore("1")),
            ("removed by another node", Some("2"), written("2"), None, Authority, RemoveLocal),
            ("stored damage", Some("2"), None, Some(""), Authority, KeepLocal),
            ("migration", Some("2"), None, Some("1"), Incomplete, KeepLocal),
            ("migration of damage", Some(""), None, None, Incomplete, LeaveDamaged),
            ("downgrade", Some("2"), written("1"), None, Incomplete, KeepLocal),
            ("lost without a copy", None, written("1"), None, Incomplete, LeaveDamaged),
        ];
        for (case, content, checksum, stored, role, expected) in cases {
            let local = Inspection::new(Format::Json, content.map(Into::into), checksum);
            assert_eq!(decide(Format::Json, &local, stored.map(str::as_bytes), role), expected, "{case}");
        }
    }

    #[test]
    fn repaired_audit_log_has_the_stored_and_the_new_lines() {
        let stored = "{}\n[2]\n";
        let cases = [
            ("grown", "{}\n[2]\n[3]\n", written(stored), KeepLocal),
            ("rotated", "[3]\n", Some(Checksum::Removed), KeepLocal),
            ("truncated after the checksum", "{}\n", written("{}\n"), restore(stored)),
            ("deleted, then written", "[3]\n", written(stored), restore("{}\n[2]\n[3]\n")),
            ("flipped bit, then written", "{}\n[6]\n[3]\n", written(stored), restore("{}\n[2]\n[3]\n")),
        ];
        for (case, content, checksum, expected) in cases {
            let local = Inspection::new(Format::AuditLog, Some(content.into()), checksum);
            assert_eq!(decide(Format::AuditLog, &local, Some(stored.as_bytes()), Replica), expected, "{case}");
        }
    }
}
