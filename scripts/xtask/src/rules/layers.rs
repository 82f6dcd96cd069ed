//! Checks which crates may depend on which.

use crate::rules::ensure_no_problems;
use crate::workspace::Metadata;

/// Layers in ascending order. A crate may only use crates of lower layers. [`may_use`] has further limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Layer {
    Base,
    Types,
    Contracts,
    Foundation,
    Framework,
    /// Library of the cluster daemon, with its rank among these.
    ClusterLib(u8),
    ApiLib,
    Program,
    /// Runs the code of several programs in one process.
    Simulation,
    Testkit,
    Tool,
    Xtask,
    XtaskNodes,
}

/// Layer of each crate of the workspace.
const CRATES: &[(&str, Layer)] = &[
    ("wk-os", Layer::Base),
    ("wk-workspace-hack", Layer::Base),
    ("wk-types", Layer::Types),
    ("wk-admission", Layer::Types),
    ("wk-plugin", Layer::Types),
    ("wk-message-text", Layer::Types),
    ("wk-protected-files", Layer::Contracts),
    ("wk-proto", Layer::Contracts),
    ("wk-sst", Layer::Contracts),
    ("wk-wire", Layer::Contracts),
    ("wk-backup", Layer::Foundation),
    ("wk-config", Layer::Foundation),
    ("wk-topology", Layer::Foundation),
    ("wk-telemetry", Layer::Foundation),
    ("wk-tls", Layer::Foundation),
    ("wk-rpc", Layer::Foundation),
    ("wk-ctl", Layer::Framework),
    ("wk-file-replication", Layer::Framework),
    ("wk-journal", Layer::Framework),
    ("wk-lifecycle", Layer::Framework),
    ("wk-link", Layer::Framework),
    ("wk-token", Layer::Framework),
    ("wk-cluster-table-host", Layer::ClusterLib(0)),
    ("wk-store", Layer::ClusterLib(0)),
    ("wk-raft", Layer::ClusterLib(1)),
    ("wk-cluster-state", Layer::ClusterLib(2)),
    ("wk-cluster-peer", Layer::ClusterLib(3)),
    ("wk-cluster-control", Layer::ClusterLib(4)),
    ("wk-cluster-sim", Layer::ClusterLib(5)),
    ("wk-business", Layer::ApiLib),
    ("wk-backends", Layer::ApiLib),
    ("wk-import", Layer::ApiLib),
    ("wk-manager", Layer::ApiLib),
    ("wk-supervisor", Layer::Program),
    ("wk-cluster", Layer::Program),
    ("wk-gateway", Layer::Program),
    ("wk-api", Layer::Program),
    ("wk-worker", Layer::Program),
    ("wk-plugin-host", Layer::Program),
    ("wk-assistant", Layer::Program),
    ("wk-send-sim", Layer::Simulation),
    ("wk-testkit", Layer::Testkit),
    ("wk-load", Layer::Tool),
    ("wk-node-tests", Layer::Tool),
    ("xtask", Layer::Xtask),
    ("xtask-nodes", Layer::XtaskNodes),
];

/// External crates that only some crates may use.
const RESTRICTED_CRATES: &[(&str, &[&str])] = &[
    ("openraft", &["wk-raft", "wk-workspace-hack"]),
    ("rocksdb", &["wk-store"]),
    ("io-uring", &["wk-gateway"]),
    ("axum", &["wk-api", "wk-business", "wk-load", "wk-manager", "wk-workspace-hack"]),
];

pub(crate) fn check(metadata: &Metadata) -> anyhow::Result<()> {
    let mut problems = Vec::new();
    for package in metadata.members() {
        let dependent = package.name.as_str();
        if layer_of(dependent).is_none() {
            problems.push(format!("{dependent} has no layer: add it to rules/layers.rs"));
        }
        for dependency in &package.dependencies {
            let dev = dependency.kind.as_deref() == Some("dev");
            if let Some(problem) = check_dependency(dependent, &dependency.name, dev) {
                problems.push(problem);
            }
        }
    }
    ensure_no_problems(problems)
}

fn layer_of(name: &str) -> Option<Layer> {
    CRATES.iter().find(|(known, _)| *known == name).map(|(_, layer)| *layer)
}

/// Problem with a dependency, if there is one.
fn check_dependency(dependent: &str, target: &str, dev: bool) -> Option<String> {
    let restriction = RESTRICTED_CRATES.iter().find(|(name, _)| *name == target);
    if let Some((_, allowed_crates)) = restriction.filter(|(_, allowed_crates)| !allowed_crates.contains(&dependent)) {
        let testkit = layer_of(dependent) == Some(Layer::Testkit);
        if dev || testkit {
            return None;
        }
        return Some(format!("{dependent} uses {target}: only {} may", allowed_crates.join(", ")));
    }
    let from = layer_of(dependent)?;
    let to = layer_of(target)?;
    let allowed = may_use(dependent, from, target, to)
        || (dev && (to <= Layer::Framework || to == Layer::Testkit || dependent == target));
    if allowed { None } else { Some(format!("{dependent} ({from:?}) uses {target} ({to:?})")) }
}

fn may_use(dependent: &str, from: Layer, target: &str, to: Layer) -> bool {
    match from {
        Layer::Base | Layer::Types | Layer::Xtask => false,
        Layer::Contracts | Layer::Foundation => to < from,
        // The journal stores items of links, and files are replicated during the life of a daemon.
        Layer::Framework => {
            to < from
                || matches!((dependent, target), ("wk-journal", "wk-link") | ("wk-file-replication", "wk-lifecycle"))
        }
        // Storage uses neither sockets nor the configuration, so a new key does not recompile it.
        Layer::ClusterLib(_) if ["wk-store", "wk-raft", "wk-cluster-state"].contains(&dependent) => {
            to < from && !["wk-config", "wk-lifecycle", "wk-rpc"].contains(&target)
        }
        Layer::ClusterLib(_) | Layer::Simulation => to < from,
        // Pages and import use the backends. All use the business logic.
        Layer::ApiLib => {
            let is_below = target == "wk-business" || (target == "wk-backends" && dependent != "wk-business");
            to <= Layer::Framework || (is_below && dependent != target)
        }
        Layer::Program => {
            to <= Layer::Framework
                || matches!((dependent, to), ("wk-cluster", Layer::ClusterLib(_)) | ("wk-api", Layer::ApiLib))
        }
        Layer::Testkit | Layer::Tool => to <= Layer::Framework,
        Layer::XtaskNodes => to <= Layer::Framework || matches!(to, Layer::Testkit | Layer::Xtask),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allows_only_permitted_dependencies() {
        for (dependent, target, dev, ok) in [
            ("wk-gateway", "wk-link", false, true),
            ("wk-gateway", "wk-worker", false, false),
            ("wk-gateway", "wk-store", false, false),
            ("wk-cluster", "wk-store", false, true),
            ("wk-raft", "wk-store", false, true),
            ("wk-store", "wk-raft", false, false),
            ("wk-cluster-peer", "wk-cluster-state", false, true),
            ("wk-cluster-state", "wk-cluster-peer", false, false),
            ("wk-cluster-state", "wk-rpc", false, false),
            ("wk-store", "wk-config", false, false),
            ("wk-config", "wk-rpc", false, false),
            ("wk-types", "wk-proto", false, false),
            ("wk-rpc", "wk-os", false, true),
            ("wk-os", "wk-types", false, false),
            ("wk-plugin", "wk-os", false, false),
            ("wk-api", "wk-business", false, true),
            ("wk-gateway", "wk-business", false, false),
            ("wk-business", "wk-link", false, true),
            ("wk-business", "wk-api", false, false),
            ("wk-backends", "wk-business", false, true),
            ("wk-business", "wk-backends", false, false),
            ("wk-api", "wk-testkit", false, false),
            ("wk-api", "wk-testkit", true, true),
            ("wk-supervisor", "rocksdb", false, false),
            ("wk-store", "rocksdb", false, true),
            ("wk-load", "wk-wire", false, true),
            ("xtask", "wk-testkit", false, false),
            ("xtask-nodes", "wk-testkit", false, true),
            ("wk-api", "serde", false, true),
        ] {
            assert_eq!(check_dependency(dependent, target, dev).is_none(), ok, "{dependent} -> {target}");
        }
    }
}
