//! Records a backup in the audit log, which the api of the serving node writes.

use std::time::Duration;

use nix::unistd::{User, geteuid};
use tokio::time::timeout;
use wk_proto::api::v1::RecordBackupRequest;
use wk_proto::api::v1::access_client::AccessClient;
use wk_proto::cluster::v1::StatusRequest;
use wk_proto::cluster::v1::admin_client::AdminClient;
use wk_types::Daemon;

use crate::daemon_client;
use crate::daemon_client::DaemonChannel;
use crate::discovery::NodeSelector;

/// A backup must work without the api, so it waits no longer than this.
const RECORD_TIMEOUT: Duration = Duration::from_secs(5);

/// Records that a backup to `target` begins. The error is the reason why the entry may be missing.
pub(super) async fn record(
    cluster: &mut AdminClient<DaemonChannel>,
    target: String,
    node: NodeSelector<'_>,
) -> Result<(), String> {
    let user = User::from_uid(geteuid()).ok().flatten().map_or_else(|| format!("uid {}", geteuid()), |user| user.name);
    let calls = async {
        let status = cluster.status(StatusRequest {}).await.map_err(|status| status.message().to_owned())?;
        let request = RecordBackupRequest { node: status.get_ref().node_id, target, user };
        let api = daemon_client::dial(Daemon::Api, node).await.map_err(|failure| failure.message)?;
        AccessClient::new(api).record_backup(request).await.map(drop).map_err(|status| status.message().to_owned())
    };
    timeout(RECORD_TIMEOUT, calls).await.map_err(|_| "the api does not answer".to_owned())?
}
