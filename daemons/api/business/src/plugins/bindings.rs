//! A *binding* lets a plugin answer the messages that are sent to a user. A user may have several plugins, and a plugin may have many users. Neither
//! the user nor the plugin has to exist.

use std::cmp::Reverse;

use wk_proto::Binding;
use wk_proto::cluster::v1 as pb;

use crate::dto::{BoundUser, Status, UserPlugin};
use crate::error::{ApiError, INTERNAL, internal};
use crate::limits::SCAN_PAGE_MEMBERS;
use crate::node::{Node, NodeError};

/// `POST /plugin/bind` and `/plugin/unbind`.
pub async fn change(node: &dyn Node, request: UserPlugin, add: bool) -> Result<Status, ApiError> {
    if request.plugin_no.is_empty() || request.uid.is_empty() {
        return Err(ApiError::text("plugin_no and uid is required"));
    }
    if request.plugin_no.contains('\0') {
        return Err(ApiError::text("plugin_no is invalid"));
    }
    let binding = Binding { uid: request.uid, no: request.plugin_no };
    node.propose(vec![binding.change(add)]).await.map_err(|err| internal(INTERNAL, &err))?;
    Ok(Status::OK)
}

/// `POST /user/update_plugin_no`. COMPAT: a request without a user or plugin succeeds and changes nothing.
pub async fn update(node: &dyn Node, request: UserPlugin) -> Result<Status, ApiError> {
    if request.plugin_no.is_empty() || request.uid.is_empty() { Ok(Status::OK) } else { change(node, request, true).await }
}

/// The plugins of a user.
pub(crate) async fn of_user(node: &dyn Node, uid: &str) -> Result<Vec<Binding>, NodeError> {
    let (mut found, mut after) = (Vec::new(), Binding::before(uid));
    loop {
        let request = pb::ScanRequest { list: Some(Binding::list()), after: after.clone(), limit: SCAN_PAGE_MEMBERS };
        let page = node.scan(request).await?;
        let bound = page.members.iter().filter_map(|member| Binding::parse(&member.uid));
        let before = found.len();
        found.extend(bound.filter(|binding| binding.uid == uid));
        match page.members.last() {
            Some(last) if page.more && found.len() > before => after.clone_from(&last.uid),
            _ => return Ok(found),
        }
    }
}

/// `GET /plugin/bind`: bindings of a user, of a plugin, of both, or all of them, newest first.
pub async fn list(node: &dyn Node, uid: &str, no: &str) -> Result<Vec<BoundUser>, ApiError> {
    let (mut found, mut after) = (Vec::new(), if uid.is_empty() { String::new() } else { Binding::before(uid) });
    loop {
        let request = pb::ScanRequest { list: Some(Binding::list()), after: after.clone(), limit: SCAN_PAGE_MEMBERS };
        let page = node.scan(request).await.map_err(|err| internal(INTERNAL, &err))?;
        let Some(last) = page.members.last().map(|member| member.uid.clone()) else { break };
        let bound = page.members.into_iter().filter_map(|member| Some((Binding::parse(&member.uid)?, member)));
        let wanted = bound.filter(|(of, _)| (uid.is_empty() || of.uid == uid) && (no.is_empty() || of.no == no));
        found.extend(wanted.map(|(of, member)| BoundUser {
            plugin_no: of.no,
            uid: of.uid,
            created_at: member.created_at_ms * 1_000_000,
            updated_at: member.updated_at_ms * 1_000_000,
        }));
        // The bindings of one user are adjacent.
        let further = page.more && (uid.is_empty() || last.starts_with(&Binding::before(uid)));
        if !further {
            break;
        }
        after = last;
    }
    found.sort_by_key(|bound| Reverse(bound.created_at));
    Ok(found)
}
