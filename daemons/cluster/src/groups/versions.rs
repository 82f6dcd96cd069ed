//! Chooses the version of a channel group's commands, by the feature level.

use bytes::Bytes;
use wk_cluster_state::cluster::state_machine::ClusterState;
use wk_cluster_state::messages::command::{
    BASE_VERSION, CHAT_STATE_VERSION, COUNTS_VERSION, EXPIRY_VERSION, NEW_EXPIRY_VERSION, TRACK_SENDERS_VERSION,
    with_version,
};
use wk_os::clock::unix_ms;
use wk_types::features::{LEVEL_CHAT_STATE, LEVEL_CONVERSATIONS, LEVEL_COUNTS, LEVEL_EXPIRY};

#[derive(Debug, Clone)]
pub struct CommandVersions {
    pub cluster_state: ClusterState,
    /// See [`wk_config::ProtectionRecord::enforced_expire`].
    pub enforced_expire: bool,
}

impl CommandVersions {
    /// Version of an append.
    pub fn append(&self) -> u8 {
        match self.cluster_state.feature_level() {
            LEVEL_EXPIRY.. if self.enforced_expire => EXPIRY_VERSION,
            LEVEL_EXPIRY.. => NEW_EXPIRY_VERSION,
            LEVEL_COUNTS.. => COUNTS_VERSION,
            LEVEL_CHAT_STATE.. => CHAT_STATE_VERSION,
            LEVEL_CONVERSATIONS.. => TRACK_SENDERS_VERSION,
            _ => BASE_VERSION,
        }
    }

    /// Gives a removal, an edit or an import the newest version that the feature level allows.
    pub fn upgrade(&self, command: Bytes) -> Bytes {
        match self.append() {
            version @ CHAT_STATE_VERSION.. => with_version(version, &command, unix_ms()),
            _ => command,
        }
    }
}
