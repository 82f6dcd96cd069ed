//! Bindings of users to the plugins that answer their messages. All bindings are members of one list, sorted by user.

use crate::cluster::v1::{ChannelRef, Command, List, ListChange, ListKey, command};

/// Channel id and routing id under which the list is stored.
const LIST_ID: &str = "plugins";

/// A user and a plugin that answers messages to this user.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Binding {
    /// The user.
    pub uid: String,
    /// Number (unique name) of the plugin, such as `wk.plugin.search`.
    pub plugin_no: String,
}

impl Binding {
    /// Key of the list of all bindings.
    pub fn list_key() -> ListKey {
        ListKey { list: List::Plugins.into(), channel: Some(ChannelRef { id: LIST_ID.to_owned(), r#type: 0 }) }
    }

    /// Common prefix of all list members of a user. A scan for the user's bindings starts after it.
    pub fn member_prefix(uid: &str) -> String {
        format!("{uid}\0")
    }

    /// Parses a member of the list.
    pub fn parse(member: &str) -> Option<Self> {
        member.rsplit_once('\0').map(|(uid, plugin_no)| Self { uid: uid.to_owned(), plugin_no: plugin_no.to_owned() })
    }

    /// Encodes the binding as a member of the list.
    pub fn to_member(&self) -> String {
        Self::member_prefix(&self.uid) + &self.plugin_no
    }

    /// Creates the command that adds or removes the binding. Adding an existing binding updates its timestamp.
    pub fn to_command(&self, add: bool) -> Command {
        let change = ListChange { list: Some(Self::list_key()), members: vec![self.to_member()] };
        let change = if add { command::Change::Add(change) } else { command::Change::Remove(change) };
        Command { routing_id: LIST_ID.to_owned(), change: Some(change) }
    }
}
