//! Connection to a daemon that has one process on this node. It follows the daemon across restarts.

use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;
use tonic::transport::Channel;
use wk_types::{Daemon, Incarnation};

use crate::table::{InstanceRow, NodeTableWatch};
use crate::{DialError, dial};

/// Client connection to the daemon, found in the node table. Cheap to clone.
#[derive(Debug, Clone)]
pub struct LocalDaemon {
    daemon: Daemon,
    table: NodeTableWatch,
    /// Connection to the current process. Locked only briefly.
    channel: Arc<Mutex<Option<(Incarnation, Channel)>>>,
}

impl LocalDaemon {
    /// Creates the connection to `daemon`, found in `table`.
    pub fn new(daemon: Daemon, table: NodeTableWatch) -> Self {
        Self { daemon, table, channel: Arc::default() }
    }

    /// True while the daemon is running.
    pub fn is_running(&self) -> bool {
        self.table.get().local_instances(self.daemon).any(InstanceRow::is_dialable)
    }

    /// Returns the connection. Waits until the daemon has started.
    ///
    /// # Errors
    /// [`DialError`]: the daemon does not accept connections. It may do so later.
    ///
    /// # Cancel safety
    /// Cancelling loses nothing.
    pub async fn connect(&self) -> Result<Channel, DialError> {
        let (incarnation, socket) =
            self.table.clone().wait_for(|table| table.local_instances(self.daemon).find_map(dialable_endpoint)).await;
        if let Some((_, channel)) = self.channel.lock().as_ref().filter(|(cached, _)| *cached == incarnation) {
            return Ok(channel.clone());
        }
        let channel = dial(socket).await?;
        *self.channel.lock() = Some((incarnation, channel.clone()));
        Ok(channel)
    }
}

fn dialable_endpoint(row: &InstanceRow) -> Option<(Incarnation, PathBuf)> {
    row.is_dialable().then(|| (row.incarnation, row.link_socket.clone()))
}
