//! Rights of operators (`docs/protocol/http.md` §10): actions on resources, as in `auth.users`.

use axum::http::Method;

/// Pairs of `(resource, actions)`. `*` stands for all.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Rights(Vec<(String, String)>);

impl Rights {
    /// Returns the right to everything.
    pub fn all() -> Self {
        Self::of(&["*"], "*")
    }

    fn of(resources: &[&str], actions: &str) -> Self {
        Self(resources.iter().map(|resource| ((*resource).to_owned(), actions.to_owned())).collect())
    }

    /// Returns the rights of a backend. COMPAT: on the business port, the manager token does not identify an operator, so it gives no rights to
    /// plugins.
    pub fn of_backend() -> Self {
        Self::of(&["slotMigrate", "slotElection", "clusterchannelMigrate", "clusterchannelStart", "clusterchannelStop"], "*")
    }

    /// Parses the third part of an entry in `auth.users`: `*` or `[resource:actions,…]`.
    pub fn parse(text: &str) -> Self {
        let list = text.trim().trim_start_matches('[').trim_end_matches(']');
        let entry = |entry: &str| {
            let (resource, actions) = entry.split_once(':').unwrap_or((entry, "*"));
            (resource.trim().to_owned(), actions.trim().to_owned())
        };
        Self(list.split(',').map(entry).filter(|(resource, _)| !resource.is_empty()).collect())
    }

    /// Returns whether this resource may be changed. The right [`PEOPLE`] includes the resource `*`.
    pub fn change(&self, resource: &str) -> bool {
        let has = |name: &str| self.0.iter().any(|(of, actions)| of == name && actions.contains(['*', 'w']));
        has("*")
            || has(resource)
            || match resource {
                PEOPLE | "*" => has(PEOPLE),
                // An installed program can read all files of the node, including the key that signs sessions.
                INSTALL => has(OPERATORS),
                OPERATORS => false,
                _ => has(NODE),
            }
    }

    /// Returns whether the operator has only read access.
    pub fn changes_nothing(&self) -> bool {
        !self.0.iter().any(|(of, actions)| !of.eq_ignore_ascii_case(TEXTS) && actions.contains(['*', 'w']))
    }

    /// Returns write access for these *tasks* (groups of resources, such as [`NODE`]), and read access to everything.
    pub fn to_tasks(tasks: &[&str], reads_texts: bool) -> Self {
        let texts = (!reads_texts).then(|| (TEXTS.to_owned(), "none".to_owned()));
        let look = ("*".to_owned(), "r".to_owned());
        Self([look].into_iter().chain(Self::of(tasks, "rw").0).chain(texts).collect())
    }
}

/// Task: processes, settings, cluster, webhooks, plugins.
pub const NODE: &str = "node";
/// Task: users, channels and their messages.
pub const PEOPLE: &str = "people";
/// Task: other operators. An operator with this task can grant themselves every right.
pub const OPERATORS: &str = "operators";

/// Right to install plugins. As with [`OPERATORS`], an operator can use it to gain every other right.
pub const INSTALL: &str = "pluginInstall";

/// Resource that controls whether an operator may read messages of users: `texts:none`.
const TEXTS: &str = "texts";

impl Rights {
    /// Returns whether the texts of messages may be read. This is allowed unless an entry for `texts` forbids it, which has priority over `*`.
    pub fn read_texts(&self) -> bool {
        let allows = |actions: &str| actions.contains(['*', 'r']) && actions.chars().all(|action| "*rw".contains(action));
        self.0.iter().filter(|(of, _)| of.eq_ignore_ascii_case(TEXTS)).all(|(_, actions)| allows(actions))
    }
}

/// Returns whether answers of this route of the manager port may contain texts of messages. Pages of plugins may contain anything.
pub fn may_have_texts(path: &str) -> bool {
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
pub fn changed(method: &Method, path: &str) -> Option<&'static str> {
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
        ["plugin", "install"] => Some(INSTALL),
        ["plugin", _] => Some("pluginUninstall"),
        _ => None,
    }
}

/// Like [`changed`], for the manager port, where read-only operators can sign in. Every route needs a right unless it is known to be read-only, so
/// new routes are protected by default.
pub fn changed_by_operators(method: &Method, path: &str) -> Option<&'static str> {
    match path {
        _ if matches!(*method, Method::GET | Method::HEAD) => None,
        // These routes only read, although they have a body.
        "/cluster/channel/status" | "/cluster/message/eventsync" => None,
        "/conn/kick" | "/conn/remove" => Some(PEOPLE),
        "/user/update_plugin_no" => Some("pluginUserAdd"),
        _ => changed(method, path).or(Some(NODE)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rights_are_read_and_written_as_in_the_original() {
        for (text, written) in [("*", "*:*"), ("[*:r]", "*:r"), ("[slotMigrate:rw, slotElection:r]", "slotMigrate:rw,slotElection:r")] {
            assert_eq!(Rights::parse(text).to_string(), written);
        }
        let some = Rights::parse("[slotMigrate:rw,slotElection:r]");
        assert!(some.change("slotMigrate") && !some.change("slotElection") && !some.change("pluginUninstall"));
        assert!(Rights::all().change("anything") && !Rights::parse("[*:r]").change("anything"));
    }

    #[test]
    fn a_task_has_its_changes_and_no_others() {
        let may = |rights: &Rights| [NODE, "pluginUserAdd", "slotMigrate", PEOPLE, OPERATORS, "*"].map(|resource| rights.change(resource));
        let installs = |rights| Rights::parse(rights).change(INSTALL);
        assert!(installs("*") && installs("[operators:rw]") && installs("[pluginInstall:rw]"));
        assert!(!installs("[*:r,node:rw,people:rw,pluginUninstall:rw]"));
        assert_eq!(may(&Rights::parse("*")), [true; 6], "operators of the configuration go on");
        assert_eq!(may(&Rights::parse("[*:r]")), [false; 6]);
        assert_eq!(may(&Rights::to_tasks(&[NODE], true)), [true, true, true, false, false, false]);
        assert_eq!(may(&Rights::to_tasks(&[PEOPLE], true)), [false, false, false, true, false, true]);
        assert_eq!(may(&Rights::to_tasks(&[NODE, PEOPLE], true)), [true, true, true, true, false, true]);
        let clerk = Rights::to_tasks(&[OPERATORS], false);
        assert!(clerk.change(OPERATORS) && !clerk.read_texts() && clerk.to_string() == "*:r,operators:rw,texts:none");
        assert_eq!(Rights::parse(&clerk.to_string()), clerk);
    }

    #[test]
    fn texts_are_withheld_by_name_alone() {
        for (rights, reads) in [
            ("*", true),
            ("[*:r]", true),
            ("[slotMigrate:rw]", true),
            ("[*:r,texts:r]", true),
            ("[*:r, texts:none]", false),
            ("[texts:never,*:rw]", false),
            ("[*:*,Texts:]", false),
            ("[texts:r,texts:no]", false),
        ] {
            assert_eq!(Rights::parse(rights).read_texts(), reads, "{rights}");
        }
    }

    #[test]
    fn a_request_names_what_it_changes() {
        let of = |path| changed(&Method::POST, path);
        assert_eq!(of("/cluster/slots/1/election"), Some("slotElection"));
        assert_eq!(of("/pluginconfig/wk.x"), Some("pluginConfigUpdate"));
        assert_eq!((of("/plugin/install"), of("/plugin/restart")), (Some(INSTALL), Some("pluginUninstall")));
        assert_eq!((of("/conn/kick"), changed(&Method::GET, "/plugin/bind")), (None, None));
        let by_operators = |path| changed_by_operators(&Method::POST, path);
        assert_eq!(
            (by_operators("/conn/kick"), by_operators("/plugins/x/y"), by_operators("/new")),
            (Some(PEOPLE), Some(NODE), Some(NODE))
        );
    }
}
