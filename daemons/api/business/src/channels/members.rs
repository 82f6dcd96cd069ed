//! Reads whole lists of users, and empties them.

use std::collections::HashSet;

use wk_proto::cluster::v1 as pb;

use super::ChannelTarget;
use crate::error::{ApiError, internal_error};
use crate::limits::{MEMBERS_PER_CHANGE_MAX, SCAN_PAGE_MEMBERS};
use crate::node::Node;

impl ChannelTarget<'_> {
    /// Returns the commands that empty a list. The caller then adds `retained` again, in the same change. If the users
    /// do not fit into one change, this function removes the others itself and returns no command, so that the retained
    /// users are never missing from the list.
    pub(super) async fn prepare_reset(
        self,
        node: &dyn Node,
        list: pb::List,
        retained: &[String],
        error_text: &'static str,
    ) -> Result<Vec<pb::Command>, ApiError> {
        // No conversation depends on these lists.
        if self.is_person() || list == pb::List::Allow {
            return Ok(vec![self.clear_command(list)]);
        }
        let members = read_list(node, list, self.id, self.kind.0, error_text).await?;
        let retained: HashSet<&str> = retained.iter().map(String::as_str).collect();
        let to_remove: Vec<String> =
            members.into_iter().map(|member| member.uid).filter(|uid| !retained.contains(&**uid)).collect();
        if to_remove.len() + retained.len() > MEMBERS_PER_CHANGE_MAX {
            let result = self.change_members(node, Vec::new(), list, false, &to_remove).await;
            return result.map(|()| Vec::new()).map_err(|err| internal_error(error_text, &err));
        }
        Ok(vec![self.clear_command(list)])
    }
}

/// All members of a list in key order.
///
/// # Errors
/// [`ApiError`] with the text `error_text` when the list cannot be read.
pub async fn read_list(
    node: &dyn Node,
    list: pb::List,
    channel_id: &str,
    channel_type: u8,
    error_text: &'static str,
) -> Result<Vec<pb::Member>, ApiError> {
    let target = ChannelTarget::new(channel_id, channel_type)?;
    let mut members: Vec<pb::Member> = Vec::new();
    loop {
        let after = members.last().map_or_else(String::new, |member| member.uid.clone());
        let request =
            pb::ScanRequest { list: Some(target.list_key(list)), after, limit: SCAN_PAGE_MEMBERS, changes_after: None };
        let page = node.call(request).await.map_err(|err| internal_error(error_text, &err))?;
        let more = page.more && !page.members.is_empty();
        members.extend(page.members);
        if !more {
            return Ok(members);
        }
    }
}
