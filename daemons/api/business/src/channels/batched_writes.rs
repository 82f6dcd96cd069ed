//! Writes lists of users in several changes. If a request with a long list times out, a retry continues where it
//! stopped.

use std::collections::HashSet;

use wk_os::clock::{millis_i64, unix_ms};
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::command::Change;
use wk_types::ChannelType;

use super::ChannelTarget;
use crate::limits::{LONG_LIST_RETRY_WINDOW, LONG_LIST_THRESHOLD, MEMBERS_PER_CHANGE_MAX, SCAN_PAGE_MEMBERS};
use crate::node::{Node, NodeError};

impl ChannelTarget<'_> {
    /// Applies `commands`, then adds or removes the members, at most [`MEMBERS_PER_CHANGE_MAX`] in each
    /// change.
    pub async fn change_members(
        self,
        node: &dyn Node,
        mut commands: Vec<pb::Command>,
        list: pb::List,
        add: bool,
        members: &[String],
    ) -> Result<(), NodeError> {
        // Look for members that an earlier attempt has stored. This does not apply to temporary channels: each command
        // to a list of users replaces their members.
        let may_be_retry = add && members.len() > LONG_LIST_THRESHOLD && self.kind != ChannelType::TEMP;
        let stored = if may_be_retry {
            self.find_stored_members(node, &mut commands, list, members).await?
        } else {
            HashSet::new()
        };
        for chunk in members.chunks(MEMBERS_PER_CHANGE_MAX) {
            let members: Vec<String> = chunk.iter().filter(|uid| !stored.contains(*uid)).cloned().collect();
            if members.is_empty() {
                // Let other requests run between the parts.
                tokio::task::yield_now().await;
                continue;
            }
            let change = pb::ListChange { list: Some(self.list_key(list)), members };
            commands.push(self.command(if add { Change::Add(change) } else { Change::Remove(change) }));
            self.submit(node, std::mem::take(&mut commands)).await?;
        }
        if commands.is_empty() { Ok(()) } else { self.submit(node, commands).await }
    }

    /// Returns the members of a long list that an earlier attempt stored before it timed out. If the stored list has no
    /// other users, the command that clears it is removed from `commands`.
    async fn find_stored_members(
        self,
        node: &dyn Node,
        commands: &mut Vec<pb::Command>,
        list: pb::List,
        members: &[String],
    ) -> Result<HashSet<String>, NodeError> {
        let since_ms = unix_ms().saturating_sub(millis_i64(LONG_LIST_RETRY_WINDOW));
        let mut stored = HashSet::new();
        let mut has_other_members = false;
        let mut after = String::new();
        loop {
            let request = pb::ScanRequest {
                list: Some(self.list_key(list)),
                after,
                limit: SCAN_PAGE_MEMBERS,
                changes_after: None,
            };
            let page = node.call(request).await?;
            let last = if page.more { page.members.last().map(|member| member.uid.clone()) } else { None };
            for member in page.members {
                if member.updated_at_ms >= since_ms {
                    stored.insert(member.uid);
                } else {
                    has_other_members = true;
                }
            }
            let Some(last) = last else { break };
            after = last;
        }
        let is_clear = |command: &pb::Command| matches!(command.change, Some(Change::Clear(_)));
        if commands.iter().any(is_clear) {
            if has_other_members || members.iter().filter(|uid| stored.contains(*uid)).count() < stored.len() {
                return Ok(HashSet::new());
            }
            commands.retain(|command| !is_clear(command));
        }
        Ok(stored)
    }
}
