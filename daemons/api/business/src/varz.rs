//! Builds the response of `/varz`: sums of the metrics of all processes (`docs/reference/http.md` §9).

use wk_proto::api::v1::{NodeReport, ReportRequest};

use crate::config::Config;
use crate::dto::VarzResponse;
use crate::error::ApiError;
use crate::infra::text::format_duration;
use crate::node::admin::NodeAdmin;
use crate::node::owners::NodeReplies;
use crate::node::report::{metric_sum, metric_values};

pub(crate) const START_TIME_METRIC: &str = "process_start_time_seconds";
const METRIC_PREFIXES: [&str; 4] =
    ["app_", "process_", "wk_gateway_conns_closed_total", "wk_worker_push_unacked_frames"];

/// Sums metrics over all processes of all nodes.
#[derive(Debug, Clone, Copy)]
struct MetricSums<'a>(&'a NodeReplies<NodeReport>);

impl MetricSums<'_> {
    fn sum(&self, name: &str) -> u64 {
        self.0.values().filter_map(|report| metric_sum(report, name)).sum()
    }

    /// Sum of several metrics.
    fn sum_all(&self, names: &[&str]) -> u64 {
        names.iter().map(|name| self.sum(name)).sum()
    }
}

fn uptime_s(report: &NodeReport) -> f64 {
    let started_s = metric_values(report, START_TIME_METRIC).fold(f64::INFINITY, f64::min);
    (report.now_ms as f64 / 1000.0 - started_s).max(0.0)
}

/// Time since the oldest process of a node was started: `1d2h3m4s`.
#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a float is cut to the range of the type")]
pub(crate) fn uptime(report: &NodeReport) -> String {
    format_duration(uptime_s(report) as u64)
}

/// Average number of cores that a node has used since its start.
fn cores_used(report: &NodeReport) -> f64 {
    let cpu_s = metric_values(report, "process_cpu_seconds_total").sum::<f64>();
    let uptime_s = uptime_s(report);
    if uptime_s > 0.0 { cpu_s / uptime_s } else { 0.0 }
}

/// `GET /varz`, without connections. `node_id` 0: all nodes.
pub async fn fetch(admin: &dyn NodeAdmin, config: &Config, node_id: u64) -> Result<VarzResponse, ApiError> {
    let request = ReportRequest { metrics: METRIC_PREFIXES.map(String::from).into(), ..ReportRequest::default() };
    let mut reports = admin.reports(request).await;
    if !reports.select(node_id) {
        return Err(ApiError::bad_request("node not found"));
    }
    build(config, &reports).ok_or(ApiError::Unavailable("the node did not answer"))
}

/// Id, addresses and uptime are those of the first node. `None`: there is no report.
fn build(config: &Config, reports: &NodeReplies<NodeReport>) -> Option<VarzResponse> {
    let sums = MetricSums(reports);
    let (node, first) = reports.replies.first()?;
    let slow_reasons = ["output_full", "output_budget", "output_stalled"];
    let addrs = first.client_addrs.clone().unwrap_or_default();
    Some(VarzResponse {
        server_id: node.to_string(),
        server_name: "WuKongIM",
        version: first.version.clone(),
        connections: sums.sum("app_conn_count_total"),
        user_handler_count: sums.sum("app_online_user_count_total"),
        user_handler_conn_count: sums.sum("app_online_device_count_total"),
        uptime: uptime(first),
        goroutine: sums.sum("process_threads"),
        mem: sums.sum("process_resident_memory_bytes"),
        cpu: (reports.values().map(cores_used).sum::<f64>() * 10_000.0).round() / 100.0,
        in_msgs: sums.sum_all(&[
            "app_conn_packet_count_total",
            "app_send_packet_count_total",
            "app_recvack_packet_count_total",
            "app_ping_count_total",
        ]),
        out_msgs: sums.sum_all(&[
            "app_connack_packet_count_total",
            "app_sendack_packet_count_total",
            "app_recv_packet_count_total",
            "app_pong_count_total",
        ]),
        in_bytes: sums.sum_all(&[
            "app_conn_packet_bytes_total",
            "app_send_packet_bytes_total",
            "app_recvack_packet_bytes_total",
            "app_ping_bytes_total",
        ]),
        out_bytes: sums.sum_all(&[
            "app_connack_packet_bytes_total",
            "app_sendack_packet_bytes_total",
            "app_recv_packet_bytes_total",
            "app_pong_bytes_total",
        ]),
        slow_clients: slow_reasons
            .iter()
            .map(|reason| sums.sum(&format!("wk_gateway_conns_closed_total{{reason=\"{reason}\"}}")))
            .sum(),
        retry_queue: sums.sum("wk_worker_push_unacked_frames"),
        tcp_addr: addrs.tcp,
        ws_addr: addrs.ws,
        wss_addr: addrs.wss,
        manager_addr: first.manager_addr.clone(),
        manager_on: config.monitoring.manager_on.into(),
        api_url: first.api_url.clone(),
        manager_uid: config.monitoring.manager_uid.clone(),
        manager_token_on: (!config.manager_token.is_empty()).into(),
        missing_nodes: reports.missing(),
        ..VarzResponse::default()
    })
}

#[cfg(test)]
mod tests {
    use wk_proto::api::v1::ProcessReport;
    use wk_types::NodeId;

    use super::*;

    #[test]
    fn sums_metrics_of_all_processes_and_nodes() {
        let gateway = "# TYPE app_conn_count_total gauge\napp_conn_count_total 2\napp_conn_count_totals 50\n\
                       wk_gateway_conns_closed_total{reason=\"peer\"} 9\n\
                       wk_gateway_conns_closed_total{reason=\"output_full\"} 1\n\
                       process_start_time_seconds 100.5\nprocess_cpu_seconds_total 3\n";
        let other = "app_conn_count_total 3\napp_ping_count_total 4\napp_send_packet_count_total 5\n\
                     process_start_time_seconds 150\nprocess_cpu_seconds_total 7\n";
        let process = |metrics: &str| ProcessReport { metrics: metrics.into(), ..ProcessReport::default() };
        let processes = vec![process(gateway), process(other)];
        let report = NodeReport { now_ms: 200_500, processes, ..NodeReport::default() };
        let replies = vec![(NodeId(1), report.clone()), (NodeId(2), report)];
        let mut reports = NodeReplies { replies, down: [NodeId(3)].into(), ..NodeReplies::default() };
        let varz = build(&Config::default(), &reports).unwrap();
        assert_eq!((varz.connections, varz.slow_clients, varz.in_msgs), (10, 2, 18));
        assert_eq!((varz.uptime.as_str(), varz.cpu, varz.missing_nodes), ("1m40s", 20.0, vec![3]));
        assert!(reports.select(2));
        let varz = build(&Config::default(), &reports).unwrap();
        assert_eq!((varz.server_id.as_str(), varz.connections, varz.missing_nodes), ("2", 5, vec![]));
        assert_eq!(uptime(&NodeReport::default()), "0s");
    }
}
