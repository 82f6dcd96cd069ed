//! Calculates the values of a sample from the metrics of processes. Does no I/O: the caller passes metrics and time.
//!
//! Counters start at 0 with each start of a process. When a process is gone, its connections count as dropped.

use std::collections::HashMap;

use wk_business::node::admin::ProcessMetrics;
use wk_proto::api::v1::NodeReport;
use wk_proto::gateway::v1::{ConnectionsReply, Traffic};
use wk_proto::supervisor::v1::Snapshot;
use wk_types::{Daemon, InstanceName};

use super::series::{DAEMONS, Series, SeriesValues};

/// Counters whose increase is stored: name, series, and whether it is stored as a rate per second.
const COUNTERS: [(&str, Series, bool); 12] = [
    ("wk_gateway_send_packets_total", Series::Sends, true),
    ("wk_gateway_recv_packets_total", Series::Deliveries, true),
    ("wk_gateway_conns_accepted_total", Series::AcceptedConns, true),
    ("wk_gateway_sends_late_total", Series::TimedOutSends, false),
    ("wk_gateway_sends_refused_total", Series::RefusedSends, false),
    ("system_extranet_incoming_bytes_total", Series::BytesIn, true),
    ("system_extranet_outgoing_bytes_total", Series::BytesOut, true),
    ("wk_cluster_messages_stored_total", Series::StoredMessages, true),
    ("wk_api_requests_total{class=\"ok\"}", Series::Requests, true),
    ("wk_api_requests_total{class=\"refused\"}", Series::Requests, true),
    ("wk_api_requests_total{class=\"failed\"}", Series::FailedRequests, true),
    ("wk_api_requests_total{class=\"unavailable\"}", Series::FailedRequests, true),
];
/// Connections that the node closed although their clients wanted to keep them. Not included: those closed by the
/// client, by an operator, by a new login, or because the client had no right to connect.
pub(crate) const DROPPED_CONN_METRICS: [&str; 6] = [
    "wk_gateway_conns_closed_total{reason=\"input_budget\"}",
    "wk_gateway_conns_closed_total{reason=\"output_full\"}",
    "wk_gateway_conns_closed_total{reason=\"output_budget\"}",
    "wk_gateway_conns_closed_total{reason=\"output_stalled\"}",
    "wk_gateway_conns_closed_total{reason=\"panicked\"}",
    "wk_gateway_conns_closed_total{reason=\"stopping\"}",
];
/// Gauges that are stored as they are.
const GAUGES: [(&str, Series); 4] = [
    ("app_conn_count_total", Series::Clients),
    ("db_disk_space_usage", Series::DatabaseSize),
    ("wk_cluster_disk_free_bytes", Series::DiskFree),
    ("wk_api_webhook_pending", Series::WebhookBacklog),
];
const START_TIME_METRIC: &str = "process_start_time_seconds";
const SYNCS_METRIC: &str = "wk_cluster_log_syncs_total";
const SYNC_TIME_METRIC: &str = "wk_cluster_log_sync_microseconds_total";
const ACK_BUCKET_PREFIX: &str = "wk_gateway_sendack_seconds_bucket{le=\"";

/// Returns the beginnings of all lines that a sample needs.
pub(super) fn metric_names() -> Vec<String> {
    let stored = COUNTERS.iter().map(|(name, ..)| *name).chain(GAUGES.map(|(name, _)| name));
    let others = [START_TIME_METRIC, SYNCS_METRIC, SYNC_TIME_METRIC, ACK_BUCKET_PREFIX];
    stored.chain(DROPPED_CONN_METRICS).chain(others).map(String::from).collect()
}

/// Metrics of one process.
#[derive(Debug, Clone, Default)]
struct Scrape {
    at_s: f64,
    started_s: f64,
    counters: [f64; COUNTERS.len()],
    gauges: [Option<f64>; GAUGES.len()],
    dropped_conns: f64,
    syncs: f64,
    sync_us: f64,
    /// Cumulative histogram of SENDACK latency, as pairs of upper bound and count.
    ack_buckets: Vec<(f64, f64)>,
}

impl Scrape {
    fn parse(text: &str, at_s: f64) -> Self {
        let mut scrape = Self { at_s, ..Self::default() };
        for line in text.lines().filter(|line| !line.starts_with('#')) {
            let Some((name, value)) = line.rsplit_once(' ') else { continue };
            let Ok(value) = value.parse::<f64>() else { continue };
            if let Some(bound) = name.strip_prefix(ACK_BUCKET_PREFIX) {
                scrape.ack_buckets.push((bound.trim_end_matches("\"}").parse().unwrap_or(f64::INFINITY), value));
            } else if let Some(index) = COUNTERS.iter().position(|(counter, ..)| *counter == name) {
                scrape.counters.iter_mut().skip(index).take(1).for_each(|entry| *entry = value);
            } else if let Some(index) = GAUGES.iter().position(|(gauge, _)| *gauge == name) {
                scrape.gauges.iter_mut().skip(index).take(1).for_each(|entry| *entry = Some(value));
            } else if DROPPED_CONN_METRICS.contains(&name) {
                scrape.dropped_conns += value;
            } else {
                match name {
                    START_TIME_METRIC => scrape.started_s = value,
                    SYNCS_METRIC => scrape.syncs = value,
                    SYNC_TIME_METRIC => scrape.sync_us = value,
                    _ => {}
                }
            }
        }
        scrape
    }

    fn clients(&self) -> f64 {
        self.gauges.first().copied().flatten().unwrap_or(0.0)
    }
}

/// Returns the increase of a counter within one run of a process.
fn increase(current: f64, previous: f64) -> f64 {
    (current - previous).max(0.0)
}

/// Calculates the samples of one node. Keeps the last metrics of each process for comparison.
#[derive(Debug, Default)]
pub(crate) struct Sampler {
    /// Last client count that the previous api process recorded, and its time in s since 1970. If the gateway started
    /// after that time, these clients count as dropped.
    pub previous_clients: Option<(f64, f64)>,
    last_scrapes: HashMap<InstanceName, Scrape>,
    /// Generation and processor time of each process. Unit: ms.
    last_cpu: HashMap<String, (u64, u64)>,
    cpu_at_s: f64,
    /// Last counters of the gateways of all nodes, and the time.
    last_traffic: (Vec<Traffic>, f64),
}

impl Sampler {
    /// Calculates the values of this sample. `running`: running processes, including those that did not answer. `at_s`:
    /// time of a monotonic clock.
    pub(super) fn sample_report(
        &mut self,
        report: Option<&NodeReport>,
        running: &[InstanceName],
        at_s: f64,
    ) -> SeriesValues {
        let processes = report.iter().flat_map(|report| &report.processes);
        let metrics: Vec<_> =
            processes.filter_map(|process| Some((process.name.parse().ok()?, process.metrics.clone()))).collect();
        self.sample(&metrics, running, report.and_then(|report| report.status.as_ref()), at_s)
    }

    fn sample(
        &mut self,
        metrics: &[ProcessMetrics],
        running: &[InstanceName],
        status: Option<&Snapshot>,
        at_s: f64,
    ) -> SeriesValues {
        let mut values = SeriesValues::default();
        let mut ack_buckets: Vec<(f64, f64)> = Vec::new();
        // The first metrics are only stored for comparison.
        let previous_clients = if self.last_scrapes.is_empty() { None } else { self.previous_clients.take() };
        for (name, text) in metrics {
            let current = Scrape::parse(text, at_s);
            for ((_, series), value) in GAUGES.iter().zip(current.gauges) {
                add(&mut values, *series, value);
            }
            if let Some(previous) = self.last_scrapes.get(name) {
                // After a restart a counter starts at 0, and the connections from before are gone.
                let is_same_process = (current.started_s - previous.started_s).abs() < 1.0;
                let zero = Scrape { at_s: previous.at_s, ..Scrape::default() };
                let previous = if is_same_process {
                    previous
                } else {
                    add(&mut values, Series::DroppedConns, Some(previous.clients()));
                    &zero
                };
                add_increases(&mut values, &current, previous, &mut ack_buckets);
            }
            self.last_scrapes.insert(*name, current);
        }
        if let Some((clients, counted_at_s)) = previous_clients
            && self
                .last_scrapes
                .iter()
                .any(|(name, scrape)| name.daemon == Daemon::Gateway && scrape.started_s > counted_at_s)
        {
            add(&mut values, Series::DroppedConns, Some(clients));
        }
        let is_gone = |name: &InstanceName| !running.contains(name) && !metrics.iter().any(|(other, _)| other == name);
        for (_, last) in self.last_scrapes.extract_if(|name, _| is_gone(name)) {
            add(&mut values, Series::DroppedConns, Some(last.clients()));
        }
        // Without this, clients of a gateway that does not answer would seem to have left.
        if running.iter().any(|name| name.daemon == Daemon::Gateway && !metrics.iter().any(|(other, _)| other == name))
        {
            values.set(Series::Clients, f64::NAN);
        }
        for (series, fraction) in [(Series::AckMedian, 0.5), (Series::AckP99, 0.99)] {
            values.set(series, quantile(&ack_buckets, fraction).unwrap_or(f64::NAN));
        }
        if let Some(status) = status {
            self.add_process_usage(&mut values, status, at_s);
        }
        values
    }

    /// Calculates the messages per second on all nodes. A new gateway is included from its second sample on.
    pub(super) fn add_cluster_traffic(&mut self, values: &mut SeriesValues, gateways: &[ConnectionsReply], at_s: f64) {
        let current: Vec<Traffic> = gateways.iter().filter_map(|entry| entry.traffic).collect();
        let is_complete = !current.is_empty() && current.len() == gateways.len();
        let (previous, previous_s) = std::mem::replace(&mut self.last_traffic, (current, at_s));
        if previous.is_empty() || !is_complete {
            return;
        }
        let pairs = self.last_traffic.0.iter().filter_map(|current| {
            Some((current, previous.iter().find(|entry| entry.incarnation == current.incarnation)?))
        });
        let (sends, deliveries) = pairs.fold((0, 0), |(sends, deliveries), (current, previous)| {
            (
                sends + current.sends.saturating_sub(previous.sends),
                deliveries + current.deliveries.saturating_sub(previous.deliveries),
            )
        });
        values.set(Series::ClusterSends, sends as f64 / (at_s - previous_s));
        values.set(Series::ClusterDeliveries, deliveries as f64 / (at_s - previous_s));
    }

    fn add_process_usage(&mut self, values: &mut SeriesValues, status: &Snapshot, at_s: f64) {
        let elapsed_s = at_s - std::mem::replace(&mut self.cpu_at_s, at_s);
        let previous = std::mem::take(&mut self.last_cpu);
        for entry in &status.instances {
            let Some(index) = entry
                .name
                .parse::<InstanceName>()
                .ok()
                .and_then(|name| DAEMONS.iter().position(|daemon| *daemon == name.daemon))
            else {
                continue;
            };
            add_at(values, Series::Memory as usize + index, entry.memory_bytes as f64);
            if let Some((_, cpu_ms)) =
                previous.get(&entry.name).filter(|(generation, _)| *generation == entry.generation)
            {
                add_at(
                    values,
                    Series::Cpu as usize + index,
                    entry.cpu_ms.saturating_sub(*cpu_ms) as f64 / 1000.0 / elapsed_s,
                );
            }
            self.last_cpu.insert(entry.name.clone(), (entry.generation, entry.cpu_ms));
        }
    }
}

fn add_increases(values: &mut SeriesValues, current: &Scrape, previous: &Scrape, ack_buckets: &mut Vec<(f64, f64)>) {
    let elapsed_s = current.at_s - previous.at_s;
    for ((_, series, is_rate), (current, previous)) in
        COUNTERS.iter().zip(current.counters.iter().zip(previous.counters))
    {
        // Each process has only some of the counters. The others are 0 and add nothing.
        add(values, *series, Some(increase(*current, previous) / if *is_rate { elapsed_s } else { 1.0 }));
    }
    add(values, Series::DroppedConns, Some(increase(current.dropped_conns, previous.dropped_conns)));
    let syncs = increase(current.syncs, previous.syncs);
    if syncs > 0.0 {
        values.set(Series::SyncTime, increase(current.sync_us, previous.sync_us) / syncs / 1e6);
    }
    for (index, (bound, count)) in current.ack_buckets.iter().enumerate() {
        let added = increase(*count, previous.ack_buckets.get(index).map_or(0.0, |(_, count)| *count));
        match ack_buckets.get_mut(index) {
            Some((_, sum)) => *sum += added,
            None => ack_buckets.push((*bound, added)),
        }
    }
}

/// Adds a value to the sum of a series over all processes.
fn add(values: &mut SeriesValues, series: Series, value: Option<f64>) {
    if let Some(value) = value {
        add_at(values, series as usize, value);
    }
}

fn add_at(values: &mut SeriesValues, column: usize, value: f64) {
    let sum = values.0.get(column).copied().filter(|sum| !sum.is_nan()).map_or(0.0, f64::from);
    values.set_at(column, sum + value);
}

/// Returns a quantile of the time from SEND to SENDACK, interpolated within its bucket. `fraction`: 0.99 for the 99th
/// percentile. `None`: there were no SENDACKs.
fn quantile(buckets: &[(f64, f64)], fraction: f64) -> Option<f64> {
    let total = buckets.last().map(|(_, count)| *count).filter(|count| *count > 0.0)?;
    let rank = total * fraction;
    let mut lower_bound = 0.0;
    let mut count_below = 0.0;
    for (bound, count) in buckets {
        if *count >= rank {
            // The last bucket has no upper bound, so return its lower one.
            return Some(if bound.is_finite() {
                lower_bound + (bound - lower_bound) * (rank - count_below) / (count - count_below)
            } else {
                lower_bound
            });
        }
        (lower_bound, count_below) = (*bound, *count);
    }
    None
}

#[cfg(test)]
mod tests {
    use wk_proto::supervisor::v1::InstanceStatus;

    use super::*;

    fn gateway(slot: u16, started: u32, clients: u32, sends: u32) -> ProcessMetrics {
        let text = format!(
            "# TYPE x counter\n{START_TIME_METRIC} {started}.5\napp_conn_count_total {clients}\n\
             wk_gateway_send_packets_total {sends}\n\
             wk_gateway_conns_closed_total{{reason=\"peer\"}} 50\n\
             wk_gateway_conns_closed_total{{reason=\"output_full\"}} {slot}\n"
        );
        (format!("gateway@{slot}").parse().unwrap(), text)
    }

    fn names(metrics: &[ProcessMetrics]) -> Vec<InstanceName> {
        metrics.iter().map(|(name, _)| *name).collect()
    }

    fn sample(sampler: &mut Sampler, metrics: &[ProcessMetrics], at_s: f64) -> [f32; 3] {
        let values = sampler.sample(metrics, &names(metrics), None, at_s);
        [Series::Clients, Series::Sends, Series::DroppedConns].map(|series| values.get(series))
    }

    #[test]
    fn counter_reset_gives_no_negative_rate() {
        let mut sampler = Sampler::default();
        let first = sample(&mut sampler, &[gateway(0, 1, 100, 5_000), gateway(1, 1, 50, 900)], 0.0);
        assert_eq!(first[0], 150.0);
        assert!(first[1].is_nan());
        assert!(first[2].is_nan());
        assert_eq!(
            sample(&mut sampler, &[gateway(0, 1, 100, 5_100), gateway(1, 1, 50, 900)], 10.0),
            [150.0, 10.0, 0.0]
        );
        // The first gateway was killed and has new clients. Messages since its restart count.
        assert_eq!(sample(&mut sampler, &[gateway(0, 15, 40, 30), gateway(1, 1, 50, 910)], 20.0), [90.0, 4.0, 100.0]);
        // The other gateway is gone for good.
        assert_eq!(sample(&mut sampler, &[gateway(0, 15, 90, 30)], 30.0), [90.0, 0.0, 50.0]);
    }

    #[test]
    fn unresponsive_gateway_is_unknown_not_dropped() {
        let mut sampler = Sampler::default();
        let metrics = [gateway(0, 1, 100, 0)];
        sample(&mut sampler, &metrics, 0.0);
        let values = sampler.sample(&[], &names(&metrics), None, 10.0);
        assert!(values.get(Series::Clients).is_nan());
        assert!(values.get(Series::DroppedConns).is_nan());
        assert_eq!(sample(&mut sampler, &[gateway(0, 1, 100, 400)], 20.0), [100.0, 20.0, 0.0]);
    }

    #[test]
    fn node_restart_counts_previous_clients_as_dropped() {
        for (started, lost) in [(1_000, 70.0), (10, 0.0)] {
            let mut sampler = Sampler { previous_clients: Some((70.0, 500.0)), ..Sampler::default() };
            let dropped = [0.0, 10.0, 20.0].map(|at_s| sample(&mut sampler, &[gateway(0, started, 5, 0)], at_s)[2]);
            assert!(dropped[0].is_nan(), "{dropped:?}");
            assert!(dropped[1..] == [lost, 0.0], "{dropped:?}");
        }
    }

    #[test]
    fn traffic_is_summed_over_all_nodes() {
        let gateway = |incarnation, sends| ConnectionsReply {
            traffic: Some(Traffic { incarnation, sends, deliveries: sends * 2 }),
            ..ConnectionsReply::default()
        };
        let mut sampler = Sampler::default();
        let mut read = |gateways: &[ConnectionsReply], at_s| {
            let mut values = SeriesValues::default();
            sampler.add_cluster_traffic(&mut values, gateways, at_s);
            [Series::ClusterSends, Series::ClusterDeliveries].map(|series| values.get(series))
        };
        assert!(read(&[gateway(1, 500), gateway(2, 70)], 0.0)[0].is_nan());
        assert_eq!(read(&[gateway(1, 600), gateway(2, 80)], 10.0), [11.0, 22.0]);
        // The second node now has another gateway. A third gateway is back, with its earlier counters.
        assert_eq!(read(&[gateway(1, 650), gateway(3, 5), gateway(4, 9_000)], 20.0), [5.0, 10.0]);
        let old = ConnectionsReply::default();
        assert!(read(&[gateway(1, 700), old], 30.0)[0].is_nan(), "one gateway reports no traffic counters");
    }

    #[test]
    fn sendack_quantiles_cover_only_the_last_interval() {
        let metrics = |fast: u32, slow: u32| {
            let text = format!(
                "{ACK_BUCKET_PREFIX}0.001\"}} {fast}\n{ACK_BUCKET_PREFIX}0.01\"}} {slow}\n\
                 {ACK_BUCKET_PREFIX}+Inf\"}} {slow}\n"
            );
            [("gateway@0".parse().unwrap(), text)]
        };
        let mut sampler = Sampler::default();
        sampler.sample(&metrics(1_000_000, 1_000_000), &[], None, 0.0);
        let values = sampler.sample(&metrics(1_000_050, 1_000_100), &[], None, 10.0);
        assert!((values.get(Series::AckMedian) - 0.001).abs() < 1e-6);
        assert!((values.get(Series::AckP99) - 0.00982).abs() < 1e-6);
        assert!(
            sampler.sample(&metrics(1_000_050, 1_000_100), &[], None, 20.0).get(Series::AckP99).is_nan(),
            "nothing was sent"
        );
    }

    #[test]
    fn sums_memory_and_cpu_of_processes() {
        let status = |generation, cpu_ms| {
            let entry = |name: &str| InstanceStatus {
                name: name.into(),
                generation,
                cpu_ms,
                memory_bytes: 1 << 20,
                ..Default::default()
            };
            Snapshot { instances: vec![entry("worker.push@0"), entry("worker.push@1")], ..Default::default() }
        };
        let mut sampler = Sampler::default();
        sampler.sample(&[], &[], Some(&status(1, 500)), 0.0);
        let values = sampler.sample(&[], &[], Some(&status(1, 1_500)), 10.0);
        assert_eq!((values.sum_over_daemons(Series::Memory), values.sum_over_daemons(Series::Cpu)), (2_097_152.0, 0.2));
        assert!(sampler.sample(&[], &[], Some(&status(2, 10)), 20.0).sum_over_daemons(Series::Cpu).is_nan());
    }
}
