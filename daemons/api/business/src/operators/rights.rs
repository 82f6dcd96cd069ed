//! Rights of operators (`docs/reference/http.md` §10): actions on resources, as in `auth.users`.

use axum::http::Method;

/// Pairs of `(resource, actions)`. `*` stands for all.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Rights(Vec<(String, String)>);

impl Rights {
    /// Returns the right to everything.
    pub fn all() -> Self {
        Self::for_resources(&["*"], "*")
    }

    fn for_resources(resources: &[&str], actions: &str) -> Self {
        Self(resources.iter().map(|resource| ((*resource).to_owned(), actions.to_owned())).collect())
    }

    /// Returns the rights of a backend. COMPAT: on the business port, the manager token does not identify an operator,
    /// so it gives no rights to plugins.
    pub fn for_backend() -> Self {
        Self::for_resources(
            &["slotMigrate", "slotElection", "clusterchannelMigrate", "clusterchannelStart", "clusterchannelStop"],
            "*",
        )
    }

    /// Parses the third part of an entry in `auth.users`: `*` or `[resource:actions,…]`.
    pub fn parse(text: &str) -> Self {
        let list = text.trim().trim_start_matches('[').trim_end_matches(']');
        Self(list.split(',').map(parse_entry).filter(|(resource, _)| !resource.is_empty()).collect())
    }

    /// Returns whether this resource may be changed. The right [`RESOURCE_USERS`] includes the resource `*`.
    pub fn can_write(&self, resource: &str) -> bool {
        self.has_write_entry("*")
            || self.has_write_entry(resource)
            || match resource {
                RESOURCE_USERS | "*" => self.has_write_entry(RESOURCE_USERS),
                // An installed program can read all files of the node, including the key that signs sessions.
                RESOURCE_INSTALL => self.has_write_entry(RESOURCE_OPERATORS),
                RESOURCE_OPERATORS => false,
                _ => self.has_write_entry(RESOURCE_NODE),
            }
    }

    fn has_write_entry(&self, name: &str) -> bool {
        self.0.iter().any(|(entry_resource, actions)| entry_resource == name && actions.contains(['*', 'w']))
    }

    /// Returns whether the operator has only read access.
    pub fn is_read_only(&self) -> bool {
        !self.0.iter().any(|(resource, actions)| {
            !resource.eq_ignore_ascii_case(RESOURCE_MESSAGES) && actions.contains(['*', 'w'])
        })
    }

    /// Returns write access for these resources, such as [`RESOURCE_NODE`], and read access to everything.
    pub fn with_write_access(resources: &[&str], can_read_messages: bool) -> Self {
        let mut entries = vec![("*".to_owned(), "r".to_owned())];
        entries.extend(Self::for_resources(resources, "rw").0);
        if !can_read_messages {
            entries.push((RESOURCE_MESSAGES.to_owned(), "none".to_owned()));
        }
        Self(entries)
    }
}

fn parse_entry(entry: &str) -> (String, String) {
    let (resource, actions) = entry.split_once(':').unwrap_or((entry, "*"));
    (resource.trim().to_owned(), actions.trim().to_owned())
}

/// Group of resources: processes, settings, cluster, webhooks, plugins.
pub const RESOURCE_NODE: &str = "node";
/// Group of resources: users, channels and their messages.
pub const RESOURCE_USERS: &str = "people";
/// Other operators. An operator with write access to them can grant themselves every right.
pub const RESOURCE_OPERATORS: &str = "operators";

/// Right to install plugins. As with [`RESOURCE_OPERATORS`], an operator can use it to gain every other right.
pub const RESOURCE_INSTALL: &str = "pluginInstall";

/// Resource that controls whether an operator may read messages of users: `texts:none`.
const RESOURCE_MESSAGES: &str = "texts";

impl Rights {
    /// Returns whether the texts of messages may be read. This is allowed unless an entry for `texts` forbids it, which
    /// has priority over `*`.
    pub fn can_read_messages(&self) -> bool {
        self.0
            .iter()
            .filter(|(resource, _)| resource.eq_ignore_ascii_case(RESOURCE_MESSAGES))
            .all(|(_, actions)| allows_reading(actions))
    }
}

fn allows_reading(actions: &str) -> bool {
    actions.contains(['*', 'r']) && actions.chars().all(|action| "*rw".contains(action))
}

/// Returns whether responses of this route of the manager port may contain texts of messages. Pages of plugins may
/// contain anything.
pub fn may_expose_messages(path: &str) -> bool {
    matches!(path, "/cluster/messages" | "/cluster/message/eventsync" | "/plugin/log") || path.starts_with("/plugins/")
}

impl std::fmt::Display for Rights {
    /// Writes the format of `auth.users`: `*:*`, `slotMigrate:rw,slotElection:r`.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        for (i, (resource, actions)) in self.0.iter().enumerate() {
            write!(f, "{}{resource}:{actions}", if i == 0 { "" } else { "," })?;
        }
        Ok(())
    }
}

/// Returns the resource that a request changes. `None`: it changes nothing, or nothing that needs a right.
pub fn written_resource(method: &Method, path: &str) -> Option<&'static str> {
    if matches!(*method, Method::GET | Method::HEAD) {
        return None;
    }
    let parts: Vec<&str> = path.split('/').skip(1).collect();
    match parts.as_slice() {
        ["cluster", "slots", _, "migrate"] => Some("slotMigrate"),
        ["cluster", "slots", _, "election"] => Some("slotElection"),
        ["cluster", "channels", _, _, "start"] => Some("clusterchannelStart"),
        ["cluster", "channels", _, _, "stop"] => Some("clusterchannelStop"),
        ["cluster", "channels", _, _, "migrate"] => Some("clusterchannelMigrate"),
        ["pluginconfig", _] => Some("pluginConfigUpdate"),
        ["plugin", "bind"] => Some("pluginUserAdd"),
        ["plugin", "unbind"] => Some("pluginUserDelete"),
        ["plugin", "install"] => Some(RESOURCE_INSTALL),
        ["plugin", _] => Some("pluginUninstall"),
        _ => None,
    }
}

/// Like [`written_resource`], for the manager port, where read-only operators can sign in. Every route needs a right
/// unless it is known to be read-only, so new routes are protected by default.
pub fn written_manager_resource(method: &Method, path: &str) -> Option<&'static str> {
    match path {
        _ if matches!(*method, Method::GET | Method::HEAD) => None,
        // These routes only read, although they have a body.
        "/cluster/channel/status" | "/cluster/message/eventsync" => None,
        "/conn/kick" | "/conn/remove" => Some(RESOURCE_USERS),
        "/user/update_plugin_no" => Some("pluginUserAdd"),
        _ => written_resource(method, path).or(Some(RESOURCE_NODE)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_and_formats_rights_like_the_original() {
        for (text, formatted) in
            [("*", "*:*"), ("[*:r]", "*:r"), ("[slotMigrate:rw, slotElection:r]", "slotMigrate:rw,slotElection:r")]
        {
            assert_eq!(Rights::parse(text).to_string(), formatted);
        }
        let partial = Rights::parse("[slotMigrate:rw,slotElection:r]");
        assert!(partial.can_write("slotMigrate"));
        assert!(!partial.can_write("slotElection"));
        assert!(!partial.can_write("pluginUninstall"));
        assert!(Rights::all().can_write("anything"));
        assert!(!Rights::parse("[*:r]").can_write("anything"));
    }

    #[test]
    fn resource_group_grants_only_its_own_writes() {
        let writable = |rights: &Rights| {
            [RESOURCE_NODE, "pluginUserAdd", "slotMigrate", RESOURCE_USERS, RESOURCE_OPERATORS, "*"]
                .map(|resource| rights.can_write(resource))
        };
        let can_install = |rights| Rights::parse(rights).can_write(RESOURCE_INSTALL);
        assert!(can_install("*"));
        assert!(can_install("[operators:rw]"));
        assert!(can_install("[pluginInstall:rw]"));
        assert!(!can_install("[*:r,node:rw,people:rw,pluginUninstall:rw]"));
        assert_eq!(writable(&Rights::parse("*")), [true; 6], "the wildcard grants write access to every resource");
        assert_eq!(writable(&Rights::parse("[*:r]")), [false; 6]);
        assert_eq!(
            writable(&Rights::with_write_access(&[RESOURCE_NODE], true)),
            [true, true, true, false, false, false]
        );
        assert_eq!(
            writable(&Rights::with_write_access(&[RESOURCE_USERS], true)),
            [false, false, false, true, false, true]
        );
        assert_eq!(
            writable(&Rights::with_write_access(&[RESOURCE_NODE, RESOURCE_USERS], true)),
            [true, true, true, true, false, true]
        );
        let operator_admin = Rights::with_write_access(&[RESOURCE_OPERATORS], false);
        assert!(operator_admin.can_write(RESOURCE_OPERATORS));
        assert!(!operator_admin.can_read_messages());
        assert_eq!(operator_admin.to_string(), "*:r,operators:rw,texts:none");
        assert_eq!(Rights::parse(&operator_admin.to_string()), operator_admin);
    }

    #[test]
    fn only_an_explicit_entry_denies_reading_messages() {
        for (rights, expected) in [
            ("*", true),
            ("[*:r]", true),
            ("[slotMigrate:rw]", true),
            ("[*:r,texts:r]", true),
            ("[*:r, texts:none]", false),
            ("[texts:never,*:rw]", false),
            ("[*:*,Texts:]", false),
            ("[texts:r,texts:no]", false),
        ] {
            assert_eq!(Rights::parse(rights).can_read_messages(), expected, "{rights}");
        }
    }

    #[test]
    fn maps_requests_to_the_resource_they_write() {
        let resource_for = |path| written_resource(&Method::POST, path);
        assert_eq!(resource_for("/cluster/slots/1/election"), Some("slotElection"));
        assert_eq!(resource_for("/pluginconfig/wk.x"), Some("pluginConfigUpdate"));
        assert_eq!(
            (resource_for("/plugin/install"), resource_for("/plugin/restart")),
            (Some(RESOURCE_INSTALL), Some("pluginUninstall"))
        );
        assert_eq!((resource_for("/conn/kick"), written_resource(&Method::GET, "/plugin/bind")), (None, None));
        let manager_resource_for = |path| written_manager_resource(&Method::POST, path);
        assert_eq!(
            (manager_resource_for("/conn/kick"), manager_resource_for("/plugins/x/y"), manager_resource_for("/new")),
            (Some(RESOURCE_USERS), Some(RESOURCE_NODE), Some(RESOURCE_NODE))
        );
    }
}
