//! Builds the response of `/varz`: a summary of the node, from the metrics of its processes
//! (`docs/protocol/http.md` §9).

use crate::config::Config;
use crate::dto::VarzResponse;
use crate::infra::text::format_duration;
use crate::node::monitor::ProcessMetrics;

/// Sums metrics over all processes.
#[derive(Debug, Clone, Copy)]
struct MetricSums<'a>(&'a [ProcessMetrics]);

impl MetricSums<'_> {
    /// Values of a metric, with any labels.
    fn values(&self, name: &str) -> impl Iterator<Item = f64> {
        let lines = self.0.iter().flat_map(|(_, page)| page.lines());
        lines.filter_map(move |line| {
            let rest = line.strip_prefix(name)?;
            // Another metric may have a name that begins with this one.
            rest.starts_with([' ', '{']).then(|| rest.rsplit(' ').next()?.parse().ok())?
        })
    }

    /// Sum of a metric over all processes.
    fn sum(&self, name: &str) -> u64 {
        truncate(self.values(name).sum())
    }

    /// Time since the oldest process was started.
    fn uptime_s(&self, now_ms: i64) -> f64 {
        let started_s = self.values("process_start_time_seconds").fold(f64::INFINITY, f64::min);
        if started_s.is_finite() { (now_ms as f64 / 1000.0 - started_s).max(0.0) } else { 0.0 }
    }

    /// Sum of several metrics.
    fn sum_all(&self, names: &[&str]) -> u64 {
        names.iter().map(|name| self.sum(name)).sum()
    }
}

/// Cuts off the fraction of a metric, which is not negative.
#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a float is cut to the range of the type")]
fn truncate(value: f64) -> u64 {
    value as u64
}

/// Time since the oldest process was started: `1d2h3m4s`.
pub(crate) fn uptime(pages: &[ProcessMetrics], now_ms: i64) -> String {
    format_duration(truncate(MetricSums(pages).uptime_s(now_ms)))
}

/// `GET /varz`, without connections. `now_ms`: since 1970.
pub fn build(config: &Config, pages: &[ProcessMetrics], now_ms: i64) -> VarzResponse {
    let sums = MetricSums(pages);
    let uptime_s = sums.uptime_s(now_ms);
    let cpu_s: f64 = sums.values("process_cpu_seconds_total").sum();
    let slow_reasons = ["output_full", "output_budget", "output_stalled"];
    let [tcp_addr, ws_addr, wss_addr, _] = config.client_addrs();
    VarzResponse {
        server_id: config.node.to_string(),
        server_name: "WuKongIM",
        version: env!("CARGO_PKG_VERSION"),
        connections: sums.sum("app_conn_count_total"),
        user_handler_count: sums.sum("app_online_user_count_total"),
        user_handler_conn_count: sums.sum("app_online_device_count_total"),
        uptime: format_duration(truncate(uptime_s)),
        goroutine: sums.sum("process_threads"),
        mem: sums.sum("process_resident_memory_bytes"),
        cpu: if uptime_s > 0.0 { (cpu_s / uptime_s * 10_000.0).round() / 100.0 } else { 0.0 },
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
        tcp_addr,
        ws_addr,
        wss_addr,
        manager_addr: config.monitoring.manager_addr.clone(),
        manager_on: config.monitoring.manager_on.into(),
        api_url: config.monitoring.api_url.clone(),
        manager_uid: config.monitoring.manager_uid.clone(),
        manager_token_on: (!config.manager_token.is_empty()).into(),
        ..VarzResponse::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sums_metrics_of_all_processes() {
        let gateway = "# TYPE app_conn_count_total gauge\napp_conn_count_total 2\napp_conn_count_totals 50\n\
                       wk_gateway_conns_closed_total{reason=\"peer\"} 9\n\
                       wk_gateway_conns_closed_total{reason=\"output_full\"} 1\n\
                       process_start_time_seconds 100.5\nprocess_cpu_seconds_total 3\n";
        let other = "app_conn_count_total 3\napp_ping_count_total 4\napp_send_packet_count_total 5\n\
                     process_start_time_seconds 150\nprocess_cpu_seconds_total 7\n";
        let pages =
            [("gateway@0".parse().unwrap(), gateway.to_owned()), ("gateway@1".parse().unwrap(), other.to_owned())];
        let varz = build(&Config::default(), &pages, 200_500);
        assert_eq!((varz.connections, varz.slow_clients, varz.in_msgs), (5, 1, 9));
        assert_eq!((varz.uptime.as_str(), varz.cpu), ("1m40s", 10.0));
        assert_eq!(build(&Config::default(), &[], 5).uptime, "0s");
    }
}
