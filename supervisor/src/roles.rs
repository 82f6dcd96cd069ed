//! Permissions on the control socket. The kernel identifies the user of a connection, and a table says what its role
//! may call.

use std::fmt;

/// Role of a peer. Each includes the permissions of the ones before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, strum::IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum Role {
    /// May do nothing.
    Nobody,
    /// Has read-only access.
    Viewer,
    /// May start, stop, restart, scale and roll.
    Operator,
    /// May do everything.
    Admin,
}

impl Role {
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// The other end of a connection, as identified by the kernel.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Peer {
    /// Effective user at the time of the connection.
    pub uid: u32,
    /// Primary and supplementary groups.
    pub gids: Vec<u32>,
    /// Process id. 0: unknown.
    pub pid: i32,
    /// Name of the process.
    pub comm: String,
    /// The process, its parent and so on, when it connected. Empty: no daemon can have started it.
    pub ancestry: Vec<u32>,
    /// Set for the api daemon: name of the operator on whose behalf it calls. Empty: the call is its own.
    pub operator: Option<String>,
}

/// User who gave a command.
pub type Actor = std::sync::Arc<Peer>;

impl fmt::Display for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(operator) = self.operator.as_ref().filter(|name| !name.is_empty()) {
            write!(f, "{operator}, ")?;
        }
        write!(f, "uid {} pid {} {}", self.uid, self.pid, self.comm)
    }
}

/// Roles of groups. Root and the supervisor's own user are always admins.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AccessPolicy {
    /// User of the supervisor.
    pub uid: u32,
    /// Groups with role, id and name.
    pub groups: Vec<(Role, u32, String)>,
}

impl AccessPolicy {
    /// Highest role of a peer.
    pub fn role(&self, peer: &Peer) -> Role {
        if peer.uid == 0 || peer.uid == self.uid {
            return Role::Admin;
        }
        let peer_groups = self.groups.iter().filter(|(_, gid, _)| peer.gids.contains(gid));
        peer_groups.map(|(role, ..)| *role).max().unwrap_or(Role::Nobody)
    }

    /// Text that says which users have a role, and how to get it.
    pub fn role_hint(&self, required: Role) -> String {
        let groups: Vec<&str> =
            self.groups.iter().filter(|(role, ..)| *role >= required).map(|(.., name)| name.as_str()).collect();
        match groups.first() {
            None => "only root and the user of the node have it".to_owned(),
            Some(first) => {
                let list = groups.join(" or ");
                format!(
                    "root and members of {list} have it; `usermod -aG {first} NAME` adds a member, who must log in \
                     again"
                )
            }
        }
    }

    /// Whether any group may connect, in addition to the supervisor's own user.
    pub fn has_groups(&self) -> bool {
        !self.groups.is_empty()
    }
}

/// Lowest role that may call a method. Methods that are not in the table are for admins, so a new method is restricted
/// until it is listed.
const METHOD_ROLES: [(&str, Role); 24] = [
    ("Hello", Role::Viewer),
    ("Status", Role::Viewer),
    ("WatchStatus", Role::Viewer),
    ("Why", Role::Viewer),
    ("Plan", Role::Viewer),
    ("Ops", Role::Viewer),
    ("WaitOp", Role::Viewer),
    ("Events", Role::Viewer),
    ("Logs", Role::Viewer),
    ("Graph", Role::Viewer),
    ("Analyze", Role::Viewer),
    ("Metrics", Role::Viewer),
    ("Settings", Role::Viewer),
    ("Check", Role::Viewer),
    ("Locate", Role::Viewer),
    ("Start", Role::Operator),
    ("Stop", Role::Operator),
    ("Restart", Role::Operator),
    ("Scale", Role::Operator),
    ("Roll", Role::Operator),
    ("CancelOp", Role::Operator),
    ("Hold", Role::Operator),
    ("Reset", Role::Operator),
    ("LogLevel", Role::Operator),
];

/// The calls that are forwarded to daemons, with the lowest role for each. No other call is forwarded, for any role.
const FORWARDED_CALLS: [(&str, Role); 35] = [
    ("/wk.api.v1.Alerts/List", Role::Viewer),
    ("/wk.api.v1.Problems/List", Role::Viewer),
    ("/wk.api.v1.Webhooks/List", Role::Viewer),
    ("/wk.cluster.v1.Admin/Status", Role::Viewer),
    ("/wk.cluster.v1.Locks/List", Role::Viewer),
    ("/wk.cluster.v1.Nodes/List", Role::Viewer),
    ("/wk.cluster.v1.Nodes/ListEvents", Role::Viewer),
    ("/wk.plugin.v1.Host/List", Role::Viewer),
    ("/wk.plugin.v1.Host/Log", Role::Viewer),
    // These cause load or move work, but change no data.
    ("/wk.api.v1.Alerts/Test", Role::Operator),
    ("/wk.api.v1.Webhooks/Test", Role::Operator),
    ("/wk.cluster.v1.Admin/Verify", Role::Operator),
    ("/wk.cluster.v1.Nodes/Drain", Role::Operator),
    // These reveal messages, change data or credentials, or run code.
    ("/wk.api.v1.Access/RecordBackup", Role::Admin),
    ("/wk.api.v1.Access/SetPassword", Role::Admin),
    ("/wk.api.v1.Import/Look", Role::Admin),
    ("/wk.api.v1.Import/Start", Role::Admin),
    ("/wk.api.v1.Import/Stop", Role::Admin),
    ("/wk.api.v1.Webhooks/Dead", Role::Admin),
    ("/wk.api.v1.Webhooks/ForgetDead", Role::Admin),
    ("/wk.api.v1.Webhooks/Replay", Role::Admin),
    ("/wk.api.v1.Webhooks/RetryDead", Role::Admin),
    ("/wk.api.v1.Webhooks/Skip", Role::Admin),
    ("/wk.cluster.v1.Admin/Backup", Role::Admin),
    ("/wk.cluster.v1.Admin/BackupKept", Role::Admin),
    ("/wk.cluster.v1.Nodes/ForceRemove", Role::Admin),
    ("/wk.cluster.v1.Nodes/Remove", Role::Admin),
    ("/wk.cluster.v1.Nodes/SetCopies", Role::Admin),
    ("/wk.cluster.v1.Nodes/Upgrade", Role::Admin),
    ("/wk.plugin.v1.Host/Configure", Role::Admin),
    ("/wk.plugin.v1.Host/Enable", Role::Admin),
    ("/wk.plugin.v1.Host/Install", Role::Admin),
    ("/wk.plugin.v1.Host/Restart", Role::Admin),
    ("/wk.plugin.v1.Host/Uninstall", Role::Admin),
    ("/wk.worker.v1.ChannelAdmin/RebuildConversations", Role::Admin),
];

/// Methods that operators may call from the manager pages, in addition to queries. `Stop` is missing, because the pages
/// could not start the node again.
const MANAGER_METHODS: [&str; 9] =
    ["Start", "Restart", "Scale", "Roll", "CancelOp", "Hold", "Reset", "Reload", "LogLevel"];

/// Whether a peer is a daemon of the node, or was started by one. `daemons`: their pids. `supervisor`: the parent of
/// their orphans.
pub fn is_node_process(peer: &Peer, daemons: &[u32], supervisor: u32) -> bool {
    peer.ancestry.iter().any(|pid| *pid == supervisor || daemons.contains(pid))
}

/// Whether the api daemon may call `path` for its manager pages. `allow_kill`: pages may kill workers.
#[must_use]
pub fn is_allowed_for_manager(path: &str, allow_kill: bool) -> bool {
    let Some(method) = supervisor_method(path) else { return false };
    required_role(path) == Some(Role::Viewer) || MANAGER_METHODS.contains(&method) || allow_kill && method == "Signal"
}

/// Lowest role that may call `path` (`/wk.supervisor.v1.Supervisor/Start`). `None`: nobody may.
#[must_use]
pub fn required_role(path: &str) -> Option<Role> {
    match supervisor_method(path) {
        Some(method) => Some(find_role(&METHOD_ROLES, method).unwrap_or(Role::Admin)),
        None => find_role(&FORWARDED_CALLS, path),
    }
}

fn find_role(table: &[(&str, Role)], call: &str) -> Option<Role> {
    table.iter().find(|(name, _)| *name == call).map(|(_, role)| *role)
}

/// Name of a call for people: `Start` for the supervisor, and `Nodes/Drain` for a daemon.
pub fn call_name(path: &str) -> &str {
    supervisor_method(path).or(path.rsplit('.').next()).unwrap_or_default()
}

fn supervisor_method(path: &str) -> Option<&str> {
    path.strip_prefix("/wk.supervisor.v1.Supervisor/")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peer(uid: u32, gids: &[u32]) -> Peer {
        Peer { uid, gids: gids.to_vec(), ..Peer::default() }
    }

    #[test]
    fn highest_group_role_wins_and_root_and_owner_are_admins() {
        let groups =
            [(Role::Admin, 10), (Role::Operator, 20), (Role::Viewer, 30)].map(|(role, gid)| (role, gid, String::new()));
        let access_policy = AccessPolicy { uid: 7, groups: groups.into() };
        let cases = [
            (peer(0, &[]), Role::Admin),
            (peer(7, &[]), Role::Admin),
            (peer(8, &[10]), Role::Admin),
            (peer(8, &[30, 20]), Role::Operator),
            (peer(8, &[30]), Role::Viewer),
            (peer(8, &[99]), Role::Nobody),
            (peer(65534, &[65534]), Role::Nobody),
        ];
        for (peer, role) in cases {
            assert_eq!(access_policy.role(&peer), role, "{peer:?}");
        }
        assert_eq!(AccessPolicy::default().role(&peer(8, &[0])), Role::Nobody, "group 0 is no role by itself");
    }

    #[test]
    fn role_hint_explains_how_to_get_the_role() {
        let groups = vec![(Role::Admin, 4, "adm".to_owned()), (Role::Viewer, 50, "staff".to_owned())];
        let access_policy = AccessPolicy { uid: 7, groups };
        assert!(access_policy.role_hint(Role::Operator).contains("members of adm have it; `usermod -aG adm NAME`"));
        assert!(access_policy.role_hint(Role::Viewer).contains("members of adm or staff"));
        assert!(AccessPolicy::default().role_hint(Role::Viewer).starts_with("only root"));
    }

    #[test]
    fn manager_may_query_and_operate_but_not_stop() {
        let is_allowed = |method: &str, allow_kill| {
            is_allowed_for_manager(&format!("/wk.supervisor.v1.Supervisor/{method}"), allow_kill)
        };
        for (method, allowed) in
            [("Status", true), ("Roll", true), ("Reload", true), ("Stop", false), ("Signal", false), ("Reexec", false)]
        {
            assert_eq!(is_allowed(method, false), allowed, "{method}");
        }
        assert!(is_allowed("LogLevel", false));
        assert!(is_allowed("Signal", true));
        assert!(!is_allowed("Stop", true));
        assert!(!is_allowed("", true));
        let peer = Peer { pid: 7, comm: "wk-api".into(), operator: Some("ann".into()), ..Peer::default() };
        assert_eq!(peer.to_string(), "ann, uid 0 pid 7 wk-api");
    }

    #[test]
    fn node_processes_are_recognized_by_ancestry() {
        for (ancestry, expected) in
            [(&[20][..], true), (&[99, 98, 20, 1], true), (&[99, 10, 1], true), (&[99, 98, 1], false), (&[], false)]
        {
            let peer = Peer { ancestry: ancestry.to_vec(), ..Peer::default() };
            assert_eq!(is_node_process(&peer, &[20, 21], 10), expected, "{peer:?}");
        }
    }

    #[test]
    fn why_needs_the_role_for_logs_because_it_shows_log_lines() {
        let role = |method: &str| required_role(&format!("/wk.supervisor.v1.Supervisor/{method}"));
        assert!(role("Why") >= role("Logs"));
    }

    #[test]
    fn methods_require_their_role_and_default_to_admin() {
        let path = |method: &str| format!("/wk.supervisor.v1.Supervisor/{method}");
        for (method, role) in
            [("Status", Role::Viewer), ("Scale", Role::Operator), ("Reload", Role::Admin), ("Signal", Role::Admin)]
        {
            assert_eq!(required_role(&path(method)), Some(role));
        }
        assert_eq!(
            required_role(&path("Anything")),
            Some(Role::Admin),
            "a method that is not listed requires the admin role"
        );
    }

    #[test]
    fn only_listed_calls_are_forwarded_and_none_for_the_manager() {
        assert_eq!(required_role("/wk.api.v1.Import/Start"), Some(Role::Admin), "it is not the supervisor's Start");
        for path in ["/wk.api.v1.Http/Call", "/wk.cluster.v1.Admin/Log", "/grpc.reflection/Status", ""] {
            assert_eq!(required_role(path), None, "{path}");
        }
        for (path, _) in FORWARDED_CALLS {
            assert!(!is_allowed_for_manager(path, true), "{path}");
        }
    }
}
