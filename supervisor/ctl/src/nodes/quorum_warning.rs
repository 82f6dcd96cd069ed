//! Warns before a node that the quorum needs is drained or stopped. The command continues in any case.

use std::time::Duration;

use tokio::time::timeout;
use wk_proto::cluster::v1::nodes_client::NodesClient;
use wk_proto::cluster::v1::{NodesReply, NodesRequest};

use crate::cli::OutputFormat;
use crate::daemon_client::{self, DaemonChannel};
use crate::discovery::NodeSelector;
use crate::{json, names};

/// Longest delay of a command whose cluster daemon does not answer. There is no warning then.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// `stopped`: the daemons or instances that the command names. Empty: the whole node.
pub(crate) async fn before_stop(node: NodeSelector<'_>, stopped: &[String], output: OutputFormat) {
    if !stopped.is_empty() && !stopped.iter().any(|name| names::matches_instance(name, "cluster@0")) {
        return;
    }
    let query = async {
        let channel = daemon_client::dial_running_cluster(node).await?;
        NodesClient::new(channel).list(NodesRequest {}).await.ok()
    };
    if let Ok(Some(reply)) = timeout(QUERY_TIMEOUT, query).await {
        print(reply.get_ref(), reply.get_ref().node, output);
    }
}

pub(super) async fn before_drain(client: &mut NodesClient<DaemonChannel>, id: u32, output: OutputFormat) {
    if let Ok(Ok(reply)) = timeout(QUERY_TIMEOUT, client.list(NodesRequest {})).await {
        print(reply.get_ref(), id, output);
    }
}

fn print(reply: &NodesReply, id: u32, output: OutputFormat) {
    if reply.nodes.iter().any(|node| node.id == id && node.needed_for_quorum)
        && let Some(remedy) = &reply.remedy
    {
        let text = format!("the quorum needs node {id}: while it is stopped, messages may not be stored. {remedy}");
        json::print_warning(output, &text);
    }
}
