//! Merges the metrics of all daemons of the node into one page.
//!
//! The pages are read from the admin sockets of the daemons, all in parallel. Samples get the labels `daemon` and `slot`, which separate the
//! same metric of several processes. The HELP and TYPE lines of each family appear once. No label names the node, because the scraper adds it.

use std::collections::HashMap;

use axum::http::header;
use axum::response::{IntoResponse as _, Response};
use futures_util::future::join_all;
use tokio::time::timeout;
use wk_proto::lifecycle::v1::admin_client::AdminClient;
use wk_proto::lifecycle::v1::{ComponentsRequest, MetricsRequest, RefusedMessage, TraceRequest};
use wk_rpc::limits::MESSAGE_BYTES_MAX;
use wk_rpc::{Row, Table, dial};
use wk_types::{Daemon, InstanceName, MessageId};

use crate::limits::{GATHER_DEADLINE, PAGE_DEADLINE};
use crate::node::monitor::Noted;

/// Component of the cluster daemon that reports whether there is disk space for messages.
const ROOM: &str = "wk.cluster.room";

/// Reads the pages of all other instances in the table that are `wanted`. Pages that do not arrive in
/// time are left out. Also returns the number of missing pages.
pub async fn pages(table: &Table, me: InstanceName, wanted: impl Fn(Daemon) -> bool) -> (Vec<(InstanceName, String)>, u64) {
    let others = table.instances().filter(|row| row.name != me && wanted(row.name.daemon));
    let rows = others.filter(|row| row.dialable() && !row.health_socket.as_os_str().is_empty());
    let asked = rows.cloned().map(|row| async move {
        let page = timeout(GATHER_DEADLINE, page(&row)).await;
        match page {
            Ok(Ok(text)) => Ok((row.name, text)),
            Ok(Err(err)) => Err((row.name, err)),
            Err(_) => Err((row.name, "no answer in time".to_owned())),
        }
    });
    let (mut found, mut failed) = (Vec::new(), 0);
    for answer in join_all(asked).await {
        match answer {
            Ok(page) => found.push(page),
            Err((instance, err)) => {
                failed += 1;
                tracing::warn!(%instance, err, "metrics are missing");
            }
        }
    }
    (found, failed)
}

/// Problem of a cluster daemon that is ready, with its text for the operator.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Lack {
    /// A disk is full. Messages cannot be stored, everything else works.
    Room(String),
    /// Clients of this node are not served.
    Clients(String),
}

/// Returns the worst problem of this node's cluster daemon. `None`: it has no problem, or does not answer in time.
pub async fn lack(table: &Table) -> Option<Lack> {
    let row = table.instances().find(|row| row.name.daemon == Daemon::Cluster && row.dialable())?;
    let ask = async {
        let mut client = AdminClient::new(dial(&row.health_socket).await.ok()?);
        let components = client.components(ComponentsRequest {}).await.ok()?.into_inner().components;
        let mut lacks = components.into_iter().filter(|part| !part.serving && !part.why.is_empty());
        let first = lacks.next()?;
        // Any other problem is worse than a full disk.
        let worst = std::iter::once(first.clone()).chain(lacks).find(|part| part.name != ROOM).unwrap_or(first);
        Some(if worst.name == ROOM { Lack::Room(worst.why) } else { Lack::Clients(worst.why) })
    };
    timeout(GATHER_DEADLINE, ask).await.ok().flatten()
}

/// Reads the trace of a message from each process. Processes of an earlier release, and those that do not answer in time, are left out.
pub async fn trace(table: &Table, message_id: MessageId) -> Vec<Noted> {
    noted(table, |_| true, message_id).await
}

/// Reads the refused messages that gateways still remember.
pub async fn refused(table: &Table) -> Vec<RefusedMessage> {
    let knows = |daemon| matches!(daemon, Daemon::Gateway | Daemon::PluginHost | Daemon::Api);
    merged(noted(table, knows, 0).await.into_iter().flat_map(|noted| noted.reply.refused))
}

/// Combines the reports about each refused message. Gateways know its sender, other processes know the plugin or hook that refused it.
pub fn merged(refused: impl Iterator<Item = RefusedMessage>) -> Vec<RefusedMessage> {
    let (by, mut whose): (Vec<_>, Vec<_>) = refused.partition(|one| !one.by.is_empty());
    let by: HashMap<i64, String> = by.into_iter().map(|one| (one.message_id, one.by)).collect();
    for one in &mut whose {
        one.by = by.get(&one.message_id).cloned().unwrap_or_default();
    }
    whose
}

async fn noted(table: &Table, wanted: impl Fn(Daemon) -> bool, message_id: MessageId) -> Vec<Noted> {
    let rows = table.instances().filter(|row| wanted(row.name.daemon) && row.dialable() && !row.health_socket.as_os_str().is_empty());
    let asked = rows.map(|row| async move {
        let ask = async {
            let mut client = AdminClient::new(dial(&row.health_socket).await.ok()?);
            Some(client.hops(TraceRequest { message_id }).await.ok()?.into_inner())
        };
        let reply = timeout(PAGE_DEADLINE, ask).await.ok().flatten()?;
        Some(Noted { process: row.name, reply })
    });
    join_all(asked).await.into_iter().flatten().collect()
}

async fn page(row: &Row) -> Result<String, String> {
    let channel = dial(&row.health_socket).await.map_err(|e| e.to_string())?;
    let mut client = AdminClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
    Ok(client.metrics(MetricsRequest {}).await.map_err(|e| e.message().to_owned())?.into_inner().text)
}

/// The answer to `/metrics`.
pub fn answer(pages: &[(InstanceName, String)]) -> Response {
    ([(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8; escaping=values")], merge(pages)).into_response()
}

/// Merges pages into one valid page, with the labels `daemon` and `slot`.
pub fn merge(pages: &[(InstanceName, String)]) -> String {
    let labels = |instance: &InstanceName| format!("daemon=\"{}\",slot=\"{}\"", instance.daemon, instance.slot);
    wk_telemetry::merge(pages.iter().map(|(instance, page)| (labels(instance), page.as_str())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn families_of_several_daemons_are_one_page() {
        let page = "# HELP a_total A.\n# TYPE a_total counter\na_total 1\n\
                    # HELP h H.\n# TYPE h histogram\nh_bucket{le=\"1\"} 0\nh_bucket{le=\"+Inf\"} 2\nh_sum 3\nh_count 2\n";
        let user = ("worker.user@0".parse().unwrap(), page.to_owned());
        let push = ("worker.push@1".parse().unwrap(), "# HELP a_total A.\n# TYPE a_total counter\na_total{x=\"y\"} 4\n".to_owned());
        assert_eq!(
            merge(&[user, push]),
            "# HELP a_total A.\n# TYPE a_total counter\n\
             a_total{daemon=\"worker.user\",slot=\"0\"} 1\n\
             a_total{daemon=\"worker.push\",slot=\"1\",x=\"y\"} 4\n\
             # HELP h H.\n# TYPE h histogram\n\
             h_bucket{daemon=\"worker.user\",slot=\"0\",le=\"1\"} 0\n\
             h_bucket{daemon=\"worker.user\",slot=\"0\",le=\"+Inf\"} 2\n\
             h_sum{daemon=\"worker.user\",slot=\"0\"} 3\n\
             h_count{daemon=\"worker.user\",slot=\"0\"} 2\n"
        );
    }

    #[test]
    fn a_page_of_our_own_registry_survives() {
        let metrics = wk_telemetry::Metrics::new();
        let api = crate::metrics::ApiMetrics::new(&metrics);
        api.answered(crate::metrics::Class::Ok);
        let merged = merge(&[("api@0".parse().unwrap(), metrics.gather())]);
        assert!(merged.contains("wk_api_requests_total{daemon=\"api\",slot=\"0\",class=\"ok\"} 1\n"), "{merged}");
        let types = merged.lines().filter(|l| l.starts_with("# TYPE wk_api_request_seconds ")).count();
        assert_eq!(types, 1);
        for line in merged.lines().filter(|l| !l.starts_with('#')) {
            assert!(line.contains("{daemon=\"api\",slot=\"0\""), "{line}");
        }
    }
}
