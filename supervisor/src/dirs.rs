//! Folders that a node writes. The sandbox of the daemons and `wksupervisor check` use the same list.

use std::path::PathBuf;

use wk_types::{Daemon, Pool};

use crate::config::Config;

/// Folders that a daemon writes besides the runtime folder, each with the key that sets its location. `quarantine` has
/// messages that crashed their receiver.
pub(crate) fn of_daemon(config: &Config, daemon: Daemon) -> Vec<(&'static str, PathBuf)> {
    let data = |name: &str| ("dataDir", config.data_dir.join(name));
    match daemon {
        Daemon::Cluster => vec![data("cluster"), ("storage.raftDir", config.raft_dir.clone())],
        Daemon::Api => vec![data("api"), data("quarantine")],
        // The user worker records in `online` which users are online. `notices` has webhook events that wait.
        Daemon::Worker(Pool::User) => vec![data("online"), data("notices"), data("quarantine")],
        Daemon::Worker(Pool::Push) => vec![data("notices"), data("quarantine")],
        Daemon::Gateway | Daemon::Worker(_) => vec![data("quarantine")],
        Daemon::PluginHost => {
            let socket_dir = config.plugin_socket_dir.clone().map(|dir| ("plugin.socketPath", dir));
            config.plugin_dirs.iter().cloned().chain(socket_dir).collect()
        }
    }
}
