//! Checks which crates may depend on which.

use crate::rules::verdict;
use crate::workspace::Metadata;

/// Layers in ascending order. A crate may only use crates of lower layers. [`may_use`] has further limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Layer {
    Types,
    Contracts,
    Basics,
    Frame,
    ClusterPart,
    ApiPart,
    Program,
    Testkit,
    Tool,
    Xtask,
}

/// Layer of each crate of the workspace.
const CRATES: &[(&str, Layer)] = &[
    ("wk-types", Layer::Types),
    ("wk-plugin", Layer::Types),
    ("wk-proto", Layer::Contracts),
    ("wk-wire", Layer::Contracts),
    ("wk-backup", Layer::Basics),
    ("wk-config", Layer::Basics),
    ("wk-node", Layer::Basics),
    ("wk-telemetry", Layer::Basics),
    ("wk-tls", Layer::Basics),
    ("wk-rpc", Layer::Basics),
    ("wk-ctl", Layer::Frame),
    ("wk-journal", Layer::Frame),
    ("wk-lifecycle", Layer::Frame),
    ("wk-link", Layer::Frame),
    ("wk-token", Layer::Frame),
    ("wk-store", Layer::ClusterPart),
    ("wk-raft", Layer::ClusterPart),
    ("base2histogram", Layer::ClusterPart),
    ("wk-business", Layer::ApiPart),
    ("wk-backends", Layer::ApiPart),
    ("wk-import", Layer::ApiPart),
    ("wk-manager", Layer::ApiPart),
    ("wk-supervisor", Layer::Program),
    ("wk-cluster", Layer::Program),
    ("wk-gateway", Layer::Program),
    ("wk-api", Layer::Program),
    ("wk-worker", Layer::Program),
    ("wk-plugin-host", Layer::Program),
    ("wk-testkit", Layer::Testkit),
    ("wk-load", Layer::Tool),
    ("wk-node-tests", Layer::Tool),
    ("xtask", Layer::Xtask),
];

/// External crates that only some crates may use.
const USERS: &[(&str, &[&str])] = &[
    ("openraft", &["wk-raft"]),
    ("rocksdb", &["wk-store"]),
    ("io-uring", &["wk-gateway"]),
    ("axum", &["wk-api", "wk-business", "wk-manager"]),
];

pub(crate) fn check(metadata: &Metadata) -> anyhow::Result<()> {
    let mut problems = Vec::new();
    for package in metadata.members() {
        let user = package.name.as_str();
        if layer(user).is_none() {
            problems.push(format!("{user} has no layer: add it to rules/layers.rs"));
        }
        for dependency in &package.dependencies {
            let dev = dependency.kind.as_deref() == Some("dev");
            if let Some(problem) = judge(user, &dependency.name, dev) {
                problems.push(problem);
            }
        }
    }
    verdict(problems)
}

fn layer(name: &str) -> Option<Layer> {
    CRATES.iter().find(|(n, _)| *n == name).map(|(_, l)| *l)
}

/// Problem with a dependency, if there is one.
fn judge(user: &str, used: &str, dev: bool) -> Option<String> {
    let only = USERS.iter().find(|(name, _)| *name == used);
    if let Some((_, users)) = only.filter(|(_, users)| !users.contains(&user)) {
        let testkit = layer(user) == Some(Layer::Testkit);
        return (!dev && !testkit).then(|| format!("{user} uses {used}: only {} may", users.join(", ")));
    }
    let (from, to) = (layer(user)?, layer(used)?);
    let allowed = may_use(user, from, used, to) || (dev && (to <= Layer::Frame || to == Layer::Testkit || user == used));
    (!allowed).then(|| format!("{user} ({from:?}) uses {used} ({to:?})"))
}

fn may_use(user: &str, from: Layer, used: &str, to: Layer) -> bool {
    match from {
        Layer::Types | Layer::Xtask => false,
        Layer::Contracts | Layer::Basics => to < from,
        // The journal stores items of links.
        Layer::Frame => to < from || (user == "wk-journal" && used == "wk-link"),
        // Raft uses the store. Both belong to the cluster daemon.
        Layer::ClusterPart => to < from || (user == "wk-raft" && used == "wk-store"),
        // Pages and import use the backends. All use the business logic.
        Layer::ApiPart => {
            let is_below = used == "wk-business" || (used == "wk-backends" && user != "wk-business");
            to <= Layer::Frame || (is_below && user != used)
        }
        Layer::Program => to <= Layer::Frame || matches!((user, to), ("wk-cluster", Layer::ClusterPart) | ("wk-api", Layer::ApiPart)),
        Layer::Testkit | Layer::Tool => to <= Layer::Frame,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn edges() {
        for (user, used, dev, ok) in [
            ("wk-gateway", "wk-link", false, true),
            ("wk-gateway", "wk-worker", false, false),
            ("wk-gateway", "wk-store", false, false),
            ("wk-cluster", "wk-store", false, true),
            ("wk-raft", "wk-store", false, true),
            ("wk-store", "wk-raft", false, false),
            ("wk-config", "wk-rpc", false, false),
            ("wk-types", "wk-proto", false, false),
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
            ("wk-api", "serde", false, true),
        ] {
            assert_eq!(judge(user, used, dev).is_none(), ok, "{user} -> {used}");
        }
    }
}
