//! Reads the member lists of channels whose ids cannot be used in a URL path on the old server. That server treats a
//! slash in an id as a path separator, and its nodes do not re-encode the id when they forward a request. So these
//! lists are rebuilt from the old server's logs, which record each added and removed member.

use std::collections::{BTreeSet, HashMap};

use serde::Deserialize;

use super::metadata_log::LogEntry;
use super::run::{ImportError, ImportRun};

/// All lists, by channel id, channel type and list name.
#[derive(Debug, Default)]
pub(super) struct ReplayedLists(HashMap<(String, u8, &'static str), BTreeSet<String>>);

/// Parsed form of `LogEntry::data`.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ListChange {
    channel_id: String,
    channel_type: u8,
    uids: Option<Vec<String>>,
}

impl ReplayedLists {
    /// Applies a log entry to the lists, if `is_wanted` accepts the entry's channel id.
    fn apply(&mut self, entry: &LogEntry, is_wanted: impl Fn(&str) -> bool) {
        let list_name = match entry.cmd.trim_start_matches("CMD") {
            "AddSubscribers" | "RemoveSubscribers" | "RemoveAllSubscriber" => "subscribers",
            "AddDenylist" | "RemoveDenylist" | "RemoveAllDenylist" => "denylist",
            "AddAllowlist" | "RemoveAllowlist" | "RemoveAllAllowlist" => "allowlist",
            _ => return,
        };
        let Ok(ListChange { channel_id, channel_type, uids }) = serde_json::from_str(&entry.data) else { return };
        if !is_wanted(&channel_id) {
            return;
        }
        let list = self.0.entry((channel_id, channel_type, list_name)).or_default();
        let uids = uids.unwrap_or_default();
        if entry.cmd.contains("Add") {
            list.extend(uids);
        } else if entry.cmd.contains("RemoveAll") {
            list.clear();
        } else {
            list.retain(|uid| !uids.contains(uid));
        }
    }
}

impl ImportRun {
    /// Whether the old server accepts this id as part of a path.
    pub(super) fn is_path_safe(&self, id: &str) -> bool {
        let is_single_node = self.checkpoint.lock().nodes.len() < 2;
        !id.contains('/') && id != "." && id != ".." && (is_single_node || !id.contains(['%', '?', '#']))
    }

    /// Reads a list from the logs, for a channel that cannot be requested. `None`: the logs cannot be read.
    pub(super) async fn list_from_metadata_log(
        &self,
        id: &str,
        channel_type: u8,
        list_name: &'static str,
    ) -> Result<Option<Vec<String>>, ImportError> {
        // Parallel calls wait here, and then use the same result.
        let mut cached = self.replayed_lists.lock().await;
        if cached.is_none() {
            *cached = Some(self.replay_lists().await?);
        }
        let Some(Some(lists)) = cached.as_ref() else { return Ok(None) };
        Ok(Some(lists.0.get(&(id.to_owned(), channel_type, list_name)).into_iter().flatten().cloned().collect()))
    }

    async fn replay_lists(&self) -> Result<Option<ReplayedLists>, ImportError> {
        let (slots, _) = self.fetch_log_positions().await?;
        if slots.is_empty() {
            return Ok(None);
        }
        let mut lists = ReplayedLists::default();
        for slot in &slots {
            let mut after = 0;
            while after < slot.log_index {
                let entries = self.next_entries(slot, after).await?;
                let Some(last) = entries.last().map(|entry| entry.index) else { return Ok(None) };
                for entry in &entries {
                    lists.apply(entry, |id| !self.is_path_safe(id));
                }
                after = last;
            }
        }
        Ok(Some(lists))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replaying_log_entries_rebuilds_the_lists() {
        let mut lists = ReplayedLists::default();
        for (cmd, id, uids) in [
            ("CMDAddSubscribers", "a/b", r#"["ann","ben"]"#),
            ("CMDAddSubscribers", "c", r#"["ann"]"#),
            ("CMDRemoveSubscribers", "a/b", r#"["ann"]"#),
            ("CMDAddDenylist", "a/b", r#"["cat"]"#),
            ("CMDRemoveAllDenylist", "a/b", "null"),
            ("CMDAddSubscribers", "a/b", r#"["dan"]"#),
        ] {
            let data = format!(r#"{{"channelId":"{id}","channelType":2,"uids":{uids}}}"#);
            lists.apply(&LogEntry { index: 1, cmd: cmd.to_owned(), data }, |id| id.contains('/'));
        }
        let members = |list_name| {
            lists
                .0
                .get(&("a/b".to_owned(), 2, list_name))
                .map(|list| list.iter().map(String::as_str).collect::<Vec<_>>())
        };
        assert_eq!(
            (members("subscribers"), members("denylist"), members("allowlist")),
            (Some(vec!["ben", "dan"]), Some(vec![]), None)
        );
        assert_eq!(lists.0.len(), 2, "ids without a slash are not tracked");
    }
}
