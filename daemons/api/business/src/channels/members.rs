//! Reads whole lists of users, and removes all members of a channel.

use std::collections::HashSet;

use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::command::Change;

use super::Target;
use crate::error::{ApiError, internal};
use crate::limits::{CHANGE_MEMBERS_MAX, SCAN_PAGE_MEMBERS};
use crate::node::Node;

impl Target<'_> {
    /// Returns the commands that empty the member list. The caller then adds `kept` again. All other members are also removed by uid, so that the
    /// channel disappears from their conversations. If there are too many for one change, this function removes them itself, and the returned command
    /// only clears the list.
    pub(super) async fn drop_members(self, node: &dyn Node, kept: &[String], failed: &'static str) -> Result<Vec<pb::Command>, ApiError> {
        let members = read_list(node, pb::List::Subscribers, self.id, self.kind.0, failed).await?;
        let kept: HashSet<&str> = kept.iter().map(String::as_str).collect();
        let leavers: Vec<String> = members.into_iter().map(|member| member.uid).filter(|uid| !kept.contains(&**uid)).collect();
        let mut commands = Vec::new();
        if leavers.len() + kept.len() > CHANGE_MEMBERS_MAX {
            let left = self.change_members(node, Vec::new(), pb::List::Subscribers, false, &leavers).await;
            left.map_err(|err| internal(failed, &err))?;
        } else if !leavers.is_empty() {
            let change = pb::ListChange { list: Some(self.list(pb::List::Subscribers)), members: leavers };
            commands.push(self.command(Change::Remove(change)));
        }
        commands.push(self.clear(pb::List::Subscribers));
        Ok(commands)
    }
}

/// All members of a list in key order.
///
/// # Errors
/// [`ApiError`] with the text `failed` when the list cannot be read.
pub async fn read_list(
    node: &dyn Node,
    list: pb::List,
    channel_id: &str,
    channel_type: u8,
    failed: &'static str,
) -> Result<Vec<pb::Member>, ApiError> {
    let target = Target::new(channel_id, channel_type)?;
    let mut members: Vec<pb::Member> = Vec::new();
    loop {
        let after = members.last().map_or_else(String::new, |member| member.uid.clone());
        let request = pb::ScanRequest { list: Some(target.list(list)), after, limit: SCAN_PAGE_MEMBERS };
        let page = node.scan(request).await.map_err(|err| internal(failed, &err))?;
        let more = page.more && !page.members.is_empty();
        members.extend(page.members);
        if !more {
            return Ok(members);
        }
    }
}
