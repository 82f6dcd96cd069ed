//! Number of clients and messages per second, from the metrics of the daemons.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use wk_proto::supervisor::v1 as pb;

use crate::client::Client;
use crate::humanize::format_thousands;

/// Short timeout, so that a daemon that hangs does not delay the status.
const METRICS_TIMEOUT: Duration = Duration::from_millis(700);
/// Shortest time over which a rate is measured.
const RATE_WINDOW_MIN: Duration = Duration::from_millis(250);
const CLIENTS_METRIC: &str = "app_conn_count_total";
/// Counters of messages, with their labels in the output. The charts of the manager show the same ones.
const MESSAGE_COUNTERS: [(&str, &str); 3] = [
    ("wk_gateway_send_packets_total", "from clients"),
    ("wk_cluster_messages_stored_total", "stored"),
    ("wk_gateway_recv_packets_total", "delivered"),
];

/// Values of the metrics at one time.
#[derive(Debug)]
struct Sample {
    taken_at: Instant,
    values: BTreeMap<String, u64>,
}

impl Sample {
    /// Reads Prometheus text, and adds up the values of all instances.
    fn parse(page: &str, taken_at: Instant) -> Self {
        let mut values = BTreeMap::new();
        for line in page.lines() {
            let name = line
                .split(['{', ' '])
                .next()
                .filter(|name| *name == CLIENTS_METRIC || MESSAGE_COUNTERS.iter().any(|(counter, _)| counter == name));
            if let Some((name, value)) = name.zip(line.rsplit(' ').next().and_then(|value| value.parse::<u64>().ok())) {
                *values.entry(name.to_owned()).or_default() += value;
            }
        }
        Self { taken_at, values }
    }

    /// Increase of a counter per second. `None` if its daemon did not answer both times, or has restarted.
    fn rate(&self, before: &Self, counter: &str) -> Option<u64> {
        let increase = self.values.get(counter)?.checked_sub(*before.values.get(counter)?)?;
        let elapsed_ms = u64::try_from(self.taken_at.duration_since(before.taken_at).as_millis()).ok()?;
        increase.saturating_mul(1000).saturating_add(elapsed_ms / 2).checked_div(elapsed_ms)
    }

    fn format_line(&self, before: &Self) -> String {
        let rates =
            MESSAGE_COUNTERS.map(|(counter, label)| format!("{} {label}", format_or_dash(self.rate(before, counter))));
        format!(
            "clients {}   messages/s: {}",
            format_or_dash(self.values.get(CLIENTS_METRIC).copied()),
            rates.join(", ")
        )
    }
}

fn format_or_dash(number: Option<u64>) -> String {
    number.map_or_else(|| "–".to_owned(), format_thousands)
}

/// Measures the traffic between its calls.
#[derive(Debug)]
pub(crate) struct TrafficMeter {
    client: Client,
    last_sample: Sample,
}

impl TrafficMeter {
    pub(crate) async fn start(mut client: Client) -> Self {
        Self { last_sample: take_sample(&mut client).await, client }
    }

    /// Line with the clients, and with the rates since the last call. A value that is not known is a dash.
    pub(crate) async fn next_line(&mut self) -> String {
        if !self.last_sample.values.is_empty() {
            tokio::time::sleep(RATE_WINDOW_MIN.saturating_sub(self.last_sample.taken_at.elapsed())).await;
        }
        let before = std::mem::replace(&mut self.last_sample, take_sample(&mut self.client).await);
        self.last_sample.format_line(&before)
    }
}

async fn take_sample(client: &mut Client) -> Sample {
    let reply = tokio::time::timeout(METRICS_TIMEOUT, client.metrics(pb::MetricsRequest::default())).await;
    // An error is not reported here, because the status call reports it.
    Sample::parse(
        &reply.ok().and_then(Result::ok).map(|reply| reply.into_inner().text).unwrap_or_default(),
        Instant::now(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_are_per_second_and_unknown_after_a_restart() {
        let page = |sent: u64, stored: u64| {
            format!(
                "# TYPE {CLIENTS_METRIC} gauge\n{CLIENTS_METRIC}{{instance=\"gateway@0\"}} 1200\n\
                 {CLIENTS_METRIC}_other 9\n\
                 wk_gateway_send_packets_total{{instance=\"gateway@0\"}} {sent}\n\
                 wk_cluster_messages_stored_total {stored}\n"
            )
        };
        let start = Instant::now();
        let before = Sample::parse(&page(100, 500), start);
        let now = Sample::parse(&page(5100, 20), start + Duration::from_secs(2));
        assert_eq!(now.format_line(&before), "clients 1,200   messages/s: 2,500 from clients, – stored, – delivered");
    }
}
