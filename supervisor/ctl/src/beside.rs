//! Additional information for `wkctl status` that is not in the snapshot: state of the cluster, time of the last backup, and conflicts
//! between systemd units.

use std::path::Path;
use std::time::Duration;

use serde_json::{Map, Value, json};
use wk_config::Env;
use wk_proto::cluster::v1::admin_client::AdminClient;
use wk_proto::cluster::v1::nodes_client::NodesClient;
use wk_proto::cluster::v1::{NodesReply, NodesRequest, StatusRequest};
use wk_types::Daemon;

use crate::backup::Last;
use crate::paint::Paint;
use crate::{daemon, nodes};

/// Short timeout, so that a busy or missing daemon does not delay the status.
const ASKED_FOR: Duration = Duration::from_millis(500);

/// Each part is `None` if it is not known.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Beside {
    pub(crate) backup: Option<Last>,
    pub(crate) cluster: Option<NodesReply>,
    /// Warning about the units that the next boot starts.
    pub(crate) units_warning: Option<String>,
}

impl Beside {
    /// Asks the cluster daemon. It may not answer, or this user may lack the permission.
    pub(crate) async fn ask(runtime: Option<&Path>, node: Option<u16>, env: &Env) -> Self {
        let dialled = tokio::time::timeout(ASKED_FOR, daemon::dial(Daemon::Cluster, runtime, node, env)).await;
        let Ok(Ok(channel)) = dialled else { return Self::default() };
        let (mut admin, mut nodes) = (AdminClient::new(channel.clone()), NodesClient::new(channel));
        let (backup, cluster) = tokio::join!(
            tokio::time::timeout(ASKED_FOR, admin.status(StatusRequest {})),
            tokio::time::timeout(ASKED_FOR, nodes.list(NodesRequest {}))
        );
        let last = |reply: wk_proto::cluster::v1::StatusReply| Last { moment_ms: reply.backup_ms, bytes: reply.backup_bytes };
        let (backup, cluster) = (backup.ok().and_then(Result::ok), cluster.ok().and_then(Result::ok));
        Self {
            backup: backup.map(|reply| last(reply.into_inner())),
            cluster: cluster.map(tonic::Response::into_inner),
            units_warning: None,
        }
    }

    /// Values for programs.
    pub(crate) fn value(&self) -> Value {
        let mut value = Map::new();
        if let Some(last) = self.backup {
            value.insert("backup_ms".into(), last.moment_ms.into());
            value.insert("backup_bytes".into(), last.bytes.into());
        }
        if let Some(reply) = self.several() {
            value.insert("cluster".into(), json!(nodes::standing(reply)));
        }
        if let Some(warning) = &self.units_warning {
            value.insert("units_warning".into(), warning.as_str().into());
        }
        value.into()
    }

    /// Lines to print below the header of the status.
    pub(crate) fn lines(&self, paint: Paint, now_ms: u64) -> String {
        let mut lines = String::new();
        let mut add =
            |text: &str, is_good: bool| lines.push_str(&format!("\n  {}", if is_good { text.to_owned() } else { paint.warn(text) }));
        if let Some(reply) = self.several() {
            add(&reply.outlook, reply.nothing_stored.is_empty() && reply.may_fail > 0);
            reply.troubles.iter().for_each(|trouble| add(&nodes::line(trouble), false));
        }
        if let Some((text, is_good)) = self.backup.map(|last| last.line(now_ms)) {
            add(&text, is_good);
        }
        self.units_warning.iter().for_each(|warning| add(warning, false));
        lines
    }

    /// Information about other nodes. `None` for a single node.
    fn several(&self) -> Option<&NodesReply> {
        self.cluster.as_ref().filter(|reply| !reply.outlook.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use wk_proto::cluster::v1::Trouble;

    use super::*;

    #[test]
    fn a_lost_node_stands_below_the_head_and_a_node_alone_says_nothing() {
        let lost = Trouble { node: 3, text: "is away".into(), ..Trouble::default() };
        let reply = NodesReply { outlook: "Messages are stored.".into(), troubles: vec![lost], ..NodesReply::default() };
        let beside = Beside { backup: Some(Last { moment_ms: 0, bytes: 7 }), cluster: Some(reply), units_warning: None };
        let text = beside.lines(Paint { on: false }, 0);
        assert!(text.starts_with("\n  Messages are stored.\n  node 3: is away\n  no backup"), "{text}");
        assert_eq!(beside.value()["cluster"]["troubles"][0]["node"], 3);
        let alone = Beside { cluster: Some(NodesReply::default()), ..Beside::default() };
        assert_eq!((alone.lines(Paint { on: false }, 0), alone.value()), (String::new(), json!({})));
    }
}
