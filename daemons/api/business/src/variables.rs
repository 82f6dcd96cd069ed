//! Builds the answer of `/varz`: a summary of the node, from the metrics of its processes (`docs/protocol/http.md` §9).

use crate::config::Config;
use crate::dto::Variables;
use crate::node::monitor::ProcessMetrics;
use crate::text::span;

/// Sums metrics over all processes.
#[derive(Debug, Clone, Copy)]
struct Sums<'a>(&'a [ProcessMetrics]);

impl Sums<'_> {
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
    fn count(&self, name: &str) -> u64 {
        whole(self.values(name).sum())
    }

    /// Time since the oldest process was started.
    fn up_s(&self, now_ms: i64) -> f64 {
        let started_s = self.values("process_start_time_seconds").fold(f64::INFINITY, f64::min);
        if started_s.is_finite() { (now_ms as f64 / 1000.0 - started_s).max(0.0) } else { 0.0 }
    }

    /// Sum of several metrics.
    fn counts(&self, names: &[&str]) -> u64 {
        names.iter().map(|name| self.count(name)).sum()
    }
}

/// Cuts off the fraction of a metric, which is not negative.
#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a float is cut to the range of the type")]
fn whole(value: f64) -> u64 {
    value as u64
}

/// Time since the oldest process was started: `1d2h3m4s`.
pub(crate) fn uptime(pages: &[ProcessMetrics], now_ms: i64) -> String {
    span(whole(Sums(pages).up_s(now_ms)))
}

/// `GET /varz`, without connections. `now_ms`: since 1970.
pub fn variables(config: &Config, pages: &[ProcessMetrics], now_ms: i64) -> Variables {
    let sums = Sums(pages);
    let up_s = sums.up_s(now_ms);
    let cpu_s: f64 = sums.values("process_cpu_seconds_total").sum();
    let slow = ["output_full", "output_budget", "output_stalled"];
    let [tcp_addr, ws_addr, wss_addr, _] = config.for_clients();
    Variables {
        server_id: config.node.to_string(),
        server_name: "WuKongIM",
        version: env!("CARGO_PKG_VERSION"),
        connections: sums.count("app_conn_count_total"),
        user_handler_count: sums.count("app_online_user_count_total"),
        user_handler_conn_count: sums.count("app_online_device_count_total"),
        uptime: span(whole(up_s)),
        goroutine: sums.count("process_threads"),
        mem: sums.count("process_resident_memory_bytes"),
        cpu: if up_s > 0.0 { (cpu_s / up_s * 10_000.0).round() / 100.0 } else { 0.0 },
        in_msgs: sums.counts(&[
            "app_conn_packet_count_total",
            "app_send_packet_count_total",
            "app_recvack_packet_count_total",
            "app_ping_count_total",
        ]),
        out_msgs: sums.counts(&[
            "app_connack_packet_count_total",
            "app_sendack_packet_count_total",
            "app_recv_packet_count_total",
            "app_pong_count_total",
        ]),
        in_bytes: sums.counts(&[
            "app_conn_packet_bytes_total",
            "app_send_packet_bytes_total",
            "app_recvack_packet_bytes_total",
            "app_ping_bytes_total",
        ]),
        out_bytes: sums.counts(&[
            "app_connack_packet_bytes_total",
            "app_sendack_packet_bytes_total",
            "app_recv_packet_bytes_total",
            "app_pong_bytes_total",
        ]),
        slow_clients: slow.iter().map(|reason| sums.count(&format!("wk_gateway_conns_closed_total{{reason=\"{reason}\"}}"))).sum(),
        retry_queue: sums.count("wk_worker_push_unacked_frames"),
        tcp_addr,
        ws_addr,
        wss_addr,
        manager_addr: config.shown.manager_addr.clone(),
        manager_on: config.shown.manager_on.into(),
        api_url: config.shown.api_url.clone(),
        manager_uid: config.shown.manager_uid.clone(),
        manager_token_on: (!config.manager_token.is_empty()).into(),
        ..Variables::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_of_all_processes_are_added() {
        let gateway = "# TYPE app_conn_count_total gauge\napp_conn_count_total 2\napp_conn_count_totals 50\n\
                       wk_gateway_conns_closed_total{reason=\"peer\"} 9\nwk_gateway_conns_closed_total{reason=\"output_full\"} 1\n\
                       process_start_time_seconds 100.5\nprocess_cpu_seconds_total 3\n";
        let other = "app_conn_count_total 3\napp_ping_count_total 4\napp_send_packet_count_total 5\n\
                     process_start_time_seconds 150\nprocess_cpu_seconds_total 7\n";
        let pages = [("gateway@0".parse().unwrap(), gateway.to_owned()), ("gateway@1".parse().unwrap(), other.to_owned())];
        let found = variables(&Config::default(), &pages, 200_500);
        assert_eq!((found.connections, found.slow_clients, found.in_msgs), (5, 1, 9));
        assert_eq!((found.uptime.as_str(), found.cpu), ("1m40s", 10.0));
        assert_eq!(variables(&Config::default(), &[], 5).uptime, "0s");
    }
}
