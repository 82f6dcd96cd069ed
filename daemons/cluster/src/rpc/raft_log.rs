//! Shows raft log entries to operators: which users and channels were changed, and how. Contents are left out, because
//! they include tokens.

use wk_cluster_state::cluster::describe_command;
use wk_cluster_state::error::RequestRefusal;
use wk_cluster_state::group::group_kind_name;
use wk_cluster_state::metadata::command::SlotCommand;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::command::Change;
use wk_raft::Group;

use crate::limits::{LOG_PAGE_ENTRIES_MAX, SHOWN_CHANGES_MAX};

/// Page of a log, the newest entry first.
pub(super) fn read_page(group: &Group, request: &pb::LogRequest) -> Result<pb::LogReply, RequestRefusal> {
    if request.limit == 0 || request.limit > LOG_PAGE_ENTRIES_MAX {
        return Err(RequestRefusal::rejected("limit is out of range"));
    }
    let status = group.status();
    let limit = u64::from(request.limit);
    let last = status.last_index.unwrap_or(0);
    let (first, end) = if request.after > 0 {
        (request.after.saturating_add(1), request.after.saturating_add(1 + limit).min(last + 1))
    } else {
        let end = if request.before == 0 { last + 1 } else { request.before.min(last + 1) };
        (end.saturating_sub(limit), end)
    };
    let is_slot_group = group_kind_name(group.id().0) == "slot";
    let mut entries = Vec::new();
    // Entries are read one at a time, because each may be large.
    for index in (first..end).rev() {
        let Some(log_entry) = group.log_entry(index).map_err(|err| RequestRefusal::rejected(err.to_string()))? else {
            break;
        };
        let (at_ms, name, text) = match &log_entry.command {
            None => (0, "members", log_entry.members.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")),
            Some(command) if is_slot_group => describe_slot_command(command),
            Some(command) => (0, "cluster", describe_command(command)),
        };
        entries.push(pb::LogEntry { index, term: log_entry.term, at_ms, name: name.to_owned(), text });
    }
    let oldest = entries.last().map_or(0, |entry| entry.index);
    let more = oldest > status.purged.map_or(0, |index| index + 1);
    Ok(pb::LogReply { entries, applied: status.applied.unwrap_or(0), last, more })
}

/// Time, name and description of a command of a slot group.
fn describe_slot_command(command: &[u8]) -> (i64, &'static str, String) {
    match SlotCommand::decode(command) {
        Ok(SlotCommand { now_ms, request }) => {
            let shown = request.commands.iter().take(SHOWN_CHANGES_MAX);
            let mut text: Vec<String> =
                shown.map(|command| format!("{} {}", change_name(command), command.routing_id)).collect();
            if request.commands.len() > SHOWN_CHANGES_MAX {
                text.push(format!("and {} more", request.commands.len() - SHOWN_CHANGES_MAX));
            }
            (now_ms, "rows", text.join(", "))
        }
        Err(_) => (0, "unknown", String::new()),
    }
}

fn change_name(command: &pb::Command) -> &'static str {
    match &command.change {
        Some(Change::Put(_)) => "put",
        Some(Change::Delete(_)) => "delete",
        Some(Change::Add(_)) => "add",
        Some(Change::Remove(_)) => "remove",
        Some(Change::Clear(_)) => "clear",
        Some(Change::Conversation(_)) => "conversation",
        Some(Change::AddPendingUpdate(_)) => "owe",
        Some(Change::ClearPendingUpdates(_)) => "paid",
        Some(Change::RecordCommandSync(_)) => "offer",
        Some(Change::AckCommandSync(_)) => "ack",
        Some(Change::ExpireChannel(_)) => "expire",
        Some(Change::RecordMemberChange(_)) => "member change",
        Some(Change::ExpireRow(_)) => "expire row",
        Some(Change::RemoveEvents(_)) => "forget events",
        Some(Change::DeadLetter(_)) => "dead letter",
        Some(Change::RemoveDeadLetter(_)) => "remove dead letter",
        _ => "change",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn description_omits_row_values() {
        let put = |id: &str| pb::Command {
            routing_id: id.to_owned(),
            change: Some(Change::Put(pb::PutRow { key: None, value: b"secret".to_vec() })),
        };
        let commands = (0..SHOWN_CHANGES_MAX + 2).map(|n| put(&format!("u{n}"))).collect();
        let command = SlotCommand { now_ms: 7, request: pb::ProposeRequest { commands } };
        let (at_ms, name, text) = describe_slot_command(&command.encode());
        assert_eq!((at_ms, name), (7, "rows"));
        assert!(text.starts_with("put u0, put u1"), "{text}");
        assert!(text.ends_with(", and 2 more"), "{text}");
        assert!(!text.contains("secret"), "{text}");
    }
}
