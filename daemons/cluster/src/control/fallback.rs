//! Keeps the feature level and the supervisor's fallbacks apart (`docs/internals/supervisor.md` §3). A daemon that has
//! fallen back may not know the data of a higher level. So this daemon learns of fallbacks, and raises no level while
//! there is one. The supervisor learns of each raise, and then does not fall back to a program from before it.

use std::path::Path;

use wk_os::file::{MODE_DEFAULT, replace_unsynced};
use wk_rpc::table::{FEATURE_LEVEL_FILE, NODE_SOCKET, follow_local_table};

use super::local_node::LocalNode;

/// Runs both directions. Never returns.
pub(crate) async fn sync_with_supervisor(local: &LocalNode, runtime_dir: &Path) {
    tokio::join!(follow_fallbacks(local, runtime_dir), publish_feature_level(local, runtime_dir));
}

/// While no supervisor runs, the last list stays valid.
async fn follow_fallbacks(local: &LocalNode, runtime_dir: &Path) {
    follow_local_table(&runtime_dir.join(NODE_SOCKET), "cluster@0", |table| {
        if let Some(table) = table
            && *local.fallbacks.borrow() != table.fallbacks
        {
            local.fallbacks.send_replace(table.fallbacks);
        }
    })
    .await;
}

/// Uses a file, because the supervisor also needs the level when this daemon has crashed.
async fn publish_feature_level(local: &LocalNode, runtime_dir: &Path) {
    let path = runtime_dir.join(FEATURE_LEVEL_FILE);
    let mut changes = local.cluster_state.subscribe();
    // A node that has not joined its cluster yet has the level 0.
    let mut published = 0;
    loop {
        let level = local.cluster_state.feature_level();
        if level != published {
            match replace_unsynced(&path, MODE_DEFAULT, format!("{level}\n")) {
                Ok(()) => published = level,
                Err(err) => tracing::warn!(%err, level, "feature level not passed to the supervisor"),
            }
        }
        // An error is impossible: the sender lives as long as `local`.
        drop(changes.changed().await);
    }
}
