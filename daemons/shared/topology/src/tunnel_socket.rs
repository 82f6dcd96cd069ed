//! Names of the sockets through which the daemons reach processes on other nodes. The cluster daemon creates them, in
//! the folder that also has the link sockets of the supervisor's children.

use std::path::Path;

use wk_types::{InstanceName, NodeId};

/// File name of the socket that leads to `instance` on `node`.
#[must_use]
pub fn file_name(node: NodeId, instance: InstanceName) -> String {
    format!("{node}.{instance}.sock")
}

/// Whether `path` has such a name. The sockets of local processes begin with the name of a daemon.
#[must_use]
pub fn matches(path: &Path) -> bool {
    let prefix = path.file_name().and_then(|name| name.to_str()?.split('.').next());
    prefix.is_some_and(|node| node.parse::<u16>().is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tunnel_sockets_differ_from_those_of_local_processes() {
        let dir = Path::new("/run/1001/s");
        assert!(matches(&dir.join(file_name(NodeId(2), "worker.user@0".parse().unwrap()))));
        assert!(!matches(&dir.join("worker.user@0.2.sock")));
    }
}
