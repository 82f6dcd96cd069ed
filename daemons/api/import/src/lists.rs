//! Reads the member lists of channels whose ids cannot be used in a URL path on the old server. That server treats a slash in an id as a path
//! separator, and its nodes do not re-encode the id when they forward a request. So these lists are rebuilt from the old server's logs, which record
//! each added and removed member.

use std::collections::{BTreeSet, HashMap};

use serde::Deserialize;

use super::changes::Entry;
use super::run::{Ending, Run};

/// All lists, by channel id, channel type and list name.
#[derive(Debug, Default)]
pub(super) struct Lists(HashMap<(String, u8, &'static str), BTreeSet<String>>);

/// Parsed form of `Entry::data`.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Content {
    channel_id: String,
    channel_type: u8,
    uids: Option<Vec<String>>,
}

impl Lists {
    /// Applies a log entry to the lists, if `is_wanted` accepts the entry's channel id.
    fn follow(&mut self, entry: &Entry, is_wanted: impl Fn(&str) -> bool) {
        let name = match entry.cmd.trim_start_matches("CMD") {
            "AddSubscribers" | "RemoveSubscribers" | "RemoveAllSubscriber" => "subscribers",
            "AddDenylist" | "RemoveDenylist" | "RemoveAllDenylist" => "denylist",
            "AddAllowlist" | "RemoveAllowlist" | "RemoveAllAllowlist" => "allowlist",
            _ => return,
        };
        let Ok(Content { channel_id, channel_type, uids }) = serde_json::from_str(&entry.data) else { return };
        if !is_wanted(&channel_id) {
            return;
        }
        let (list, uids) = (self.0.entry((channel_id, channel_type, name)).or_default(), uids.unwrap_or_default());
        if entry.cmd.contains("Add") {
            list.extend(uids);
        } else if entry.cmd.contains("RemoveAll") {
            list.clear();
        } else {
            list.retain(|uid| !uids.contains(uid));
        }
    }
}

impl Run {
    /// Whether the old server accepts this id as part of a path.
    pub(super) fn can_ask(&self, id: &str) -> bool {
        let is_alone = self.saved.lock().nodes.len() < 2;
        !id.contains('/') && id != "." && id != ".." && (is_alone || !id.contains(['%', '?', '#']))
    }

    /// Reads a list from the logs, for a channel that cannot be requested. `None`: the logs cannot be read.
    pub(super) async fn told_by_logs(&self, id: &str, kind: u8, name: &'static str) -> Result<Option<Vec<String>>, Ending> {
        // Parallel calls wait here, and then use the same result.
        let mut told = self.lists.lock().await;
        if told.is_none() {
            *told = Some(self.replay().await?);
        }
        let Some(Some(lists)) = told.as_ref() else { return Ok(None) };
        Ok(Some(lists.0.get(&(id.to_owned(), kind, name)).into_iter().flatten().cloned().collect()))
    }

    async fn replay(&self) -> Result<Option<Lists>, Ending> {
        let (slots, _) = self.marks().await?;
        let mut lists = Lists::default();
        for slot in &slots {
            let mut after = 0;
            while after < slot.log_index {
                let entries = self.entries_behind(slot, after).await?;
                let Some(last) = entries.last().map(|entry| entry.index) else { return Ok(None) };
                entries.iter().for_each(|entry| lists.follow(entry, |id| !self.can_ask(id)));
                after = last;
            }
        }
        Ok(Some(lists).filter(|_| !slots.is_empty()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_is_what_its_changes_have_made_of_it() {
        let mut lists = Lists::default();
        for (cmd, id, uids) in [
            ("CMDAddSubscribers", "a/b", r#"["ann","ben"]"#),
            ("CMDAddSubscribers", "c", r#"["ann"]"#),
            ("CMDRemoveSubscribers", "a/b", r#"["ann"]"#),
            ("CMDAddDenylist", "a/b", r#"["cat"]"#),
            ("CMDRemoveAllDenylist", "a/b", "null"),
            ("CMDAddSubscribers", "a/b", r#"["dan"]"#),
        ] {
            let data = format!(r#"{{"channelId":"{id}","channelType":2,"uids":{uids}}}"#);
            lists.follow(&Entry { index: 1, cmd: cmd.to_owned(), data }, |id| id.contains('/'));
        }
        let of = |name| lists.0.get(&("a/b".to_owned(), 2, name)).map(|list| list.iter().map(String::as_str).collect::<Vec<_>>());
        assert_eq!((of("subscribers"), of("denylist"), of("allowlist")), (Some(vec!["ben", "dan"]), Some(vec![]), None));
        assert_eq!(lists.0.len(), 2, "ids without a slash are not tracked");
    }
}
