//! Lets the other daemons start while a restored node waits beside another cluster, if systemd runs them.
//!
//! They need the node table, and systemd starts them only after this daemon. Their lease has ended, so they stand by:
//! the api answers the probes and `/metrics`, and sends the alert.

use tokio_util::sync::CancellationToken;
use wk_cluster_table_host::TableServer;
use wk_lifecycle::{Context, Exit, Failure, NodeLease, OrExit};
use wk_types::NodeId;

/// Hosts the node table from `begin` until `end`. The data folder must be locked at `begin`.
///
/// # Errors
/// The lease cannot be written, or the table cannot be served.
pub(crate) async fn host(
    context: &Context,
    node: NodeId,
    begin: &CancellationToken,
    end: &CancellationToken,
) -> Result<(), Failure> {
    if !context.is_systemd_native() || end.run_until_cancelled(begin.cancelled()).await.is_none() {
        return Ok(());
    }
    let lease = NodeLease { serving_node: node.0, is_catching_up: true, ..NodeLease::default() };
    NodeLease::write(Some(&lease), context.runtime_dir()).or_exit(Exit::Failed)?;
    let server = TableServer::open(context).or_exit(Exit::Temporary)?;
    context.release_dependent_units();
    server.serve(end.clone()).await.or_exit(Exit::Failed)
}
