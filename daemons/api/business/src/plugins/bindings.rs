//! A *binding* lets a plugin answer the messages that are sent to a user. A user may have several plugins, and a plugin
//! may have many users. Neither the user nor the plugin has to exist.

use std::cmp::Reverse;

use wk_proto::Binding;
use wk_proto::cluster::v1 as pb;

use crate::dto::{PluginBinding, PluginBindingRequest, Status};
use crate::error::{ApiError, GENERIC_FAILURE, internal_error};
use crate::limits::SCAN_PAGE_MEMBERS;
use crate::node::queries::propose;
use crate::node::{Node, NodeError};

/// `POST /plugin/bind` and `/plugin/unbind`.
pub async fn set_binding(node: &dyn Node, request: PluginBindingRequest, add: bool) -> Result<Status, ApiError> {
    if request.plugin_no.is_empty() || request.uid.is_empty() {
        return Err(ApiError::bad_request("plugin_no and uid is required"));
    }
    if request.plugin_no.contains('\0') {
        return Err(ApiError::bad_request("plugin_no is invalid"));
    }
    let binding = Binding { uid: request.uid, plugin_no: request.plugin_no };
    propose(node, vec![binding.to_command(add)]).await.map_err(|err| internal_error(GENERIC_FAILURE, &err))?;
    Ok(Status::OK)
}

/// `POST /user/update_plugin_no`. COMPAT: a request without a user or plugin succeeds and changes nothing.
pub async fn update(node: &dyn Node, request: PluginBindingRequest) -> Result<Status, ApiError> {
    if request.plugin_no.is_empty() || request.uid.is_empty() {
        Ok(Status::OK)
    } else {
        set_binding(node, request, true).await
    }
}

/// The plugins of a user.
pub(crate) async fn for_user(node: &dyn Node, uid: &str) -> Result<Vec<Binding>, NodeError> {
    let mut found = Vec::new();
    let mut after = Binding::member_prefix(uid);
    loop {
        let request = pb::ScanRequest {
            list: Some(Binding::list_key()),
            after: after.clone(),
            limit: SCAN_PAGE_MEMBERS,
            changes_after: None,
        };
        let page = node.call(request).await?;
        let bindings = page.members.iter().filter_map(|member| Binding::parse(&member.uid));
        let count_before = found.len();
        found.extend(bindings.filter(|binding| binding.uid == uid));
        match page.members.last() {
            Some(last) if page.more && found.len() > count_before => after.clone_from(&last.uid),
            _ => return Ok(found),
        }
    }
}

/// `GET /plugin/bind`: bindings of a user, of a plugin, of both, or all of them, newest first.
pub async fn list(node: &dyn Node, uid: &str, plugin_no: &str) -> Result<Vec<PluginBinding>, ApiError> {
    let mut found = Vec::new();
    let mut after = if uid.is_empty() { String::new() } else { Binding::member_prefix(uid) };
    loop {
        let request = pb::ScanRequest {
            list: Some(Binding::list_key()),
            after: after.clone(),
            limit: SCAN_PAGE_MEMBERS,
            changes_after: None,
        };
        let page = node.call(request).await.map_err(|err| internal_error(GENERIC_FAILURE, &err))?;
        let Some(last) = page.members.last().map(|member| member.uid.clone()) else { break };
        let bindings = page.members.into_iter().filter_map(|member| Some((Binding::parse(&member.uid)?, member)));
        let matching = bindings.filter(|(binding, _)| {
            (uid.is_empty() || binding.uid == uid) && (plugin_no.is_empty() || binding.plugin_no == plugin_no)
        });
        found.extend(matching.map(|(binding, member)| PluginBinding {
            plugin_no: binding.plugin_no,
            uid: binding.uid,
            created_at: member.created_at_ms * 1_000_000,
            updated_at: member.updated_at_ms * 1_000_000,
        }));
        // The bindings of one user are adjacent.
        let has_more = page.more && (uid.is_empty() || last.starts_with(&Binding::member_prefix(uid)));
        if !has_more {
            break;
        }
        after = last;
    }
    found.sort_by_key(|binding| Reverse(binding.created_at));
    Ok(found)
}
