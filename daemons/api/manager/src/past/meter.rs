//! Calculates the values of a sample from the metrics of processes. Does no I/O: the caller passes metrics and time.
//!
//! Counters start at 0 with each start of a process. When a process is gone, its connections count as dropped.

use std::collections::HashMap;

use wk_business::node::monitor::ProcessMetrics;
use wk_proto::gateway::v1::{ConnectionsReply, Traffic};
use wk_proto::supervisor::v1::Snapshot;
use wk_types::{Daemon, InstanceName};

use super::series::{DAEMONS, Series, Values};

/// Counters whose increase is stored: name, series, and whether it is stored as a rate per second.
const COUNTERS: [(&str, Series, bool); 11] = [
    ("wk_gateway_send_packets_total", Series::Sends, true),
    ("wk_gateway_recv_packets_total", Series::Deliveries, true),
    ("wk_gateway_conns_accepted_total", Series::Accepted, true),
    ("wk_gateway_sends_late_total", Series::Late, false),
    ("system_extranet_incoming_bytes_total", Series::BytesIn, true),
    ("system_extranet_outgoing_bytes_total", Series::BytesOut, true),
    ("wk_cluster_messages_stored_total", Series::Stored, true),
    ("wk_api_requests_total{class=\"ok\"}", Series::Requests, true),
    ("wk_api_requests_total{class=\"refused\"}", Series::Requests, true),
    ("wk_api_requests_total{class=\"failed\"}", Series::Failed, true),
    ("wk_api_requests_total{class=\"unavailable\"}", Series::Failed, true),
];
/// Connections that the node closed although their clients wanted to keep them. Not included: those closed by the client, by an operator, by a new
/// login, or because the client had no right to connect.
pub(crate) const DROPPED: [&str; 6] = [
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
    ("db_disk_space_usage", Series::Disk),
    ("wk_cluster_disk_free_bytes", Series::DiskFree),
    ("wk_api_webhook_pending", Series::Webhooks),
];
const STARTED: &str = "process_start_time_seconds";
const SYNCS: &str = "wk_cluster_log_syncs_total";
const SYNC_TIME: &str = "wk_cluster_log_sync_microseconds_total";
const ACK: &str = "wk_gateway_sendack_seconds_bucket{le=\"";

/// Metrics of one process.
#[derive(Debug, Clone, Default)]
struct Said {
    at_s: f64,
    started: f64,
    counters: [f64; COUNTERS.len()],
    gauges: [Option<f64>; GAUGES.len()],
    dropped: f64,
    syncs: f64,
    sync_us: f64,
    /// Cumulative histogram of SENDACK latency, as pairs of upper bound and count.
    acks: Vec<(f64, f64)>,
}

impl Said {
    fn read(page: &str, at_s: f64) -> Self {
        let mut said = Self { at_s, ..Self::default() };
        for line in page.lines().filter(|line| !line.starts_with('#')) {
            let Some((name, value)) = line.rsplit_once(' ') else { continue };
            let Ok(value) = value.parse::<f64>() else { continue };
            if let Some(bound) = name.strip_prefix(ACK) {
                said.acks.push((bound.trim_end_matches("\"}").parse().unwrap_or(f64::INFINITY), value));
            } else if let Some(at) = COUNTERS.iter().position(|(counter, ..)| *counter == name) {
                said.counters.iter_mut().skip(at).take(1).for_each(|place| *place = value);
            } else if let Some(at) = GAUGES.iter().position(|(gauge, _)| *gauge == name) {
                said.gauges.iter_mut().skip(at).take(1).for_each(|place| *place = Some(value));
            } else if DROPPED.contains(&name) {
                said.dropped += value;
            } else {
                match name {
                    STARTED => said.started = value,
                    SYNCS => said.syncs = value,
                    SYNC_TIME => said.sync_us = value,
                    _ => {}
                }
            }
        }
        said
    }

    fn clients(&self) -> f64 {
        self.gauges.first().copied().flatten().unwrap_or(0.0)
    }
}

/// Returns the increase of a counter within one run of a process.
fn growth(now: f64, before: f64) -> f64 {
    (now - before).max(0.0)
}

/// Last metrics of the processes.
#[derive(Debug, Default)]
pub(crate) struct Meter {
    /// Last client count that the previous api process recorded, and its time in s since 1970. If the gateway started after that time, these clients
    /// count as dropped.
    pub before: Option<(f64, f64)>,
    last: HashMap<InstanceName, Said>,
    /// Generation and processor time of each process. Unit: ms.
    cpu: HashMap<String, (u64, u64)>,
    cpu_at_s: f64,
    /// Last counters of the gateways of all nodes, and the time.
    traffic: (Vec<Traffic>, f64),
}

impl Meter {
    /// Calculates the values of this sample. `alive`: running processes, including those that did not answer. `at_s`: time of a monotonic clock.
    pub(super) fn read(&mut self, pages: &[ProcessMetrics], alive: &[InstanceName], status: Option<&Snapshot>, at_s: f64) -> Values {
        let mut values = Values::default();
        let mut acks: Vec<(f64, f64)> = Vec::new();
        // The first metrics are only stored for comparison.
        let before = if self.last.is_empty() { None } else { self.before.take() };
        for (name, page) in pages {
            let now = Said::read(page, at_s);
            for ((_, series), value) in GAUGES.iter().zip(now.gauges) {
                add(&mut values, *series, value);
            }
            if let Some(before) = self.last.get(name) {
                // After a restart a counter starts at 0, and the connections from before are gone.
                let same = (now.started - before.started).abs() < 1.0;
                let zero = Said { at_s: before.at_s, ..Said::default() };
                let before = if same {
                    before
                } else {
                    add(&mut values, Series::Dropped, Some(before.clients()));
                    &zero
                };
                grown(&mut values, &now, before, &mut acks);
            }
            self.last.insert(*name, now);
        }
        if let Some((clients, at)) = before
            && self.last.iter().any(|(name, said)| name.daemon == Daemon::Gateway && said.started > at)
        {
            add(&mut values, Series::Dropped, Some(clients));
        }
        let gone = |name: &InstanceName| !alive.contains(name) && !pages.iter().any(|(other, _)| other == name);
        for (_, last) in self.last.extract_if(|name, _| gone(name)) {
            add(&mut values, Series::Dropped, Some(last.clients()));
        }
        // Without this, clients of a gateway that does not answer would seem to have left.
        if alive.iter().any(|name| name.daemon == Daemon::Gateway && !pages.iter().any(|(other, _)| other == name)) {
            values.set(Series::Clients, f64::NAN);
        }
        for (series, part) in [(Series::AckMedian, 0.5), (Series::AckP99, 0.99)] {
            values.set(series, quantile(&acks, part).unwrap_or(f64::NAN));
        }
        if let Some(status) = status {
            self.processes(&mut values, status, at_s);
        }
        values
    }

    /// Calculates the messages per second on all nodes. A new gateway is included from its second sample on.
    pub(super) fn traffic(&mut self, values: &mut Values, gateways: &[ConnectionsReply], at_s: f64) {
        let now: Vec<Traffic> = gateways.iter().filter_map(|one| one.traffic).collect();
        let is_known = !now.is_empty() && now.len() == gateways.len();
        let (before, before_s) = std::mem::replace(&mut self.traffic, (now, at_s));
        if before.is_empty() || !is_known {
            return;
        }
        let both = self.traffic.0.iter().filter_map(|now| Some((now, before.iter().find(|one| one.incarnation == now.incarnation)?)));
        let (sends, deliveries) = both.fold((0, 0), |(sends, deliveries), (now, before)| {
            (sends + now.sends.saturating_sub(before.sends), deliveries + now.deliveries.saturating_sub(before.deliveries))
        });
        values.set(Series::SendsOfAll, sends as f64 / (at_s - before_s));
        values.set(Series::DeliveriesOfAll, deliveries as f64 / (at_s - before_s));
    }

    fn processes(&mut self, values: &mut Values, status: &Snapshot, at_s: f64) {
        let time = at_s - std::mem::replace(&mut self.cpu_at_s, at_s);
        let before = std::mem::take(&mut self.cpu);
        for one in &status.instances {
            let Some(at) = one.name.parse::<InstanceName>().ok().and_then(|name| DAEMONS.iter().position(|d| *d == name.daemon)) else {
                continue;
            };
            add_at(values, Series::Memory as usize + at, one.memory_bytes as f64);
            if let Some((_, cpu_ms)) = before.get(&one.name).filter(|(generation, _)| *generation == one.generation) {
                add_at(values, Series::Cpu as usize + at, one.cpu_ms.saturating_sub(*cpu_ms) as f64 / 1000.0 / time);
            }
            self.cpu.insert(one.name.clone(), (one.generation, one.cpu_ms));
        }
    }
}

fn grown(values: &mut Values, now: &Said, before: &Said, acks: &mut Vec<(f64, f64)>) {
    let time = now.at_s - before.at_s;
    for ((_, series, a_second), (now, before)) in COUNTERS.iter().zip(now.counters.iter().zip(before.counters)) {
        // Each process has only some of the counters. The others are 0 and add nothing.
        add(values, *series, Some(growth(*now, before) / if *a_second { time } else { 1.0 }));
    }
    add(values, Series::Dropped, Some(growth(now.dropped, before.dropped)));
    let syncs = growth(now.syncs, before.syncs);
    if syncs > 0.0 {
        values.set(Series::Sync, growth(now.sync_us, before.sync_us) / syncs / 1e6);
    }
    for (at, (bound, count)) in now.acks.iter().enumerate() {
        let grown = growth(*count, before.acks.get(at).map_or(0.0, |(_, count)| *count));
        match acks.get_mut(at) {
            Some((_, sum)) => *sum += grown,
            None => acks.push((*bound, grown)),
        }
    }
}

/// Adds a value to the sum of a series over all processes.
fn add(values: &mut Values, series: Series, value: Option<f64>) {
    if let Some(value) = value {
        add_at(values, series as usize, value);
    }
}

fn add_at(values: &mut Values, column: usize, value: f64) {
    let sum = values.0.get(column).copied().filter(|sum| !sum.is_nan()).map_or(0.0, f64::from);
    values.set_at(column, sum + value);
}

/// Returns a quantile of the time from SEND to SENDACK, interpolated within its bucket. `part`: 0.99 for the 99th percentile. `None`: there
/// were no SENDACKs.
fn quantile(buckets: &[(f64, f64)], part: f64) -> Option<f64> {
    let total = buckets.last().map(|(_, count)| *count).filter(|count| *count > 0.0)?;
    let wanted = total * part;
    let (mut low, mut below) = (0.0, 0.0);
    for (bound, count) in buckets {
        if *count >= wanted {
            // The last bucket has no upper bound, so return its lower one.
            return Some(if bound.is_finite() { low + (bound - low) * (wanted - below) / (count - below) } else { low });
        }
        (low, below) = (*bound, *count);
    }
    None
}

#[cfg(test)]
mod tests {
    use wk_proto::supervisor::v1::InstanceStatus;

    use super::*;

    fn gateway(slot: u16, started: u32, clients: u32, sends: u32) -> ProcessMetrics {
        let page = format!(
            "# TYPE x counter\n{STARTED} {started}.5\napp_conn_count_total {clients}\nwk_gateway_send_packets_total {sends}\n\
             wk_gateway_conns_closed_total{{reason=\"peer\"}} 50\nwk_gateway_conns_closed_total{{reason=\"output_full\"}} {slot}\n"
        );
        (format!("gateway@{slot}").parse().unwrap(), page)
    }

    fn names(pages: &[ProcessMetrics]) -> Vec<InstanceName> {
        pages.iter().map(|(name, _)| *name).collect()
    }

    fn read(meter: &mut Meter, pages: &[ProcessMetrics], at_s: f64) -> [f32; 3] {
        let values = meter.read(pages, &names(pages), None, at_s);
        [Series::Clients, Series::Sends, Series::Dropped].map(|series| values.get(series))
    }

    #[test]
    fn a_restarted_process_is_no_negative_rate() {
        let mut meter = Meter::default();
        let first = read(&mut meter, &[gateway(0, 1, 100, 5_000), gateway(1, 1, 50, 900)], 0.0);
        assert!(first[0] == 150.0 && first[1].is_nan() && first[2].is_nan());
        assert_eq!(read(&mut meter, &[gateway(0, 1, 100, 5_100), gateway(1, 1, 50, 900)], 10.0), [150.0, 10.0, 0.0]);
        // The first gateway was killed and has new clients. Messages since its restart count.
        assert_eq!(read(&mut meter, &[gateway(0, 15, 40, 30), gateway(1, 1, 50, 910)], 20.0), [90.0, 4.0, 100.0]);
        // The other gateway is gone for good.
        assert_eq!(read(&mut meter, &[gateway(0, 15, 90, 30)], 30.0), [90.0, 0.0, 50.0]);
    }

    #[test]
    fn a_silent_gateway_is_unknown_and_has_lost_nobody() {
        let mut meter = Meter::default();
        let pages = [gateway(0, 1, 100, 0)];
        read(&mut meter, &pages, 0.0);
        let values = meter.read(&[], &names(&pages), None, 10.0);
        assert!(values.get(Series::Clients).is_nan() && values.get(Series::Dropped).is_nan());
        assert_eq!(read(&mut meter, &[gateway(0, 1, 100, 400)], 20.0), [100.0, 20.0, 0.0]);
    }

    #[test]
    fn a_whole_node_that_was_away_has_lost_its_clients() {
        for (started, lost) in [(1_000, 70.0), (10, 0.0)] {
            let mut meter = Meter { before: Some((70.0, 500.0)), ..Meter::default() };
            let dropped = [0.0, 10.0, 20.0].map(|at_s| read(&mut meter, &[gateway(0, started, 5, 0)], at_s)[2]);
            assert!(dropped[0].is_nan() && dropped[1..] == [lost, 0.0], "{dropped:?}");
        }
    }

    #[test]
    fn messages_of_all_nodes_are_summed() {
        let gateway = |incarnation, sends| ConnectionsReply {
            traffic: Some(Traffic { incarnation, sends, deliveries: sends * 2 }),
            ..ConnectionsReply::default()
        };
        let mut meter = Meter::default();
        let mut read = |gateways: &[ConnectionsReply], at_s| {
            let mut values = Values::default();
            meter.traffic(&mut values, gateways, at_s);
            [Series::SendsOfAll, Series::DeliveriesOfAll].map(|series| values.get(series))
        };
        assert!(read(&[gateway(1, 500), gateway(2, 70)], 0.0)[0].is_nan());
        assert_eq!(read(&[gateway(1, 600), gateway(2, 80)], 10.0), [11.0, 22.0]);
        // The second node now has another gateway. A third gateway is back, with its earlier counters.
        assert_eq!(read(&[gateway(1, 650), gateway(3, 5), gateway(4, 9_000)], 20.0), [5.0, 10.0]);
        let old = ConnectionsReply::default();
        assert!(read(&[gateway(1, 700), old], 30.0)[0].is_nan(), "one gateway reports no traffic counters");
    }

    #[test]
    fn times_to_sendack_are_those_of_the_beat() {
        let page = |fast: u32, slow: u32| {
            let text = format!("{ACK}0.001\"}} {fast}\n{ACK}0.01\"}} {slow}\n{ACK}+Inf\"}} {slow}\n");
            [("gateway@0".parse().unwrap(), text)]
        };
        let mut meter = Meter::default();
        meter.read(&page(1_000_000, 1_000_000), &[], None, 0.0);
        let values = meter.read(&page(1_000_050, 1_000_100), &[], None, 10.0);
        assert!((values.get(Series::AckMedian) - 0.001).abs() < 1e-6 && (values.get(Series::AckP99) - 0.00982).abs() < 1e-6);
        assert!(meter.read(&page(1_000_050, 1_000_100), &[], None, 20.0).get(Series::AckP99).is_nan(), "nothing was sent");
    }

    #[test]
    fn processes_have_memory_and_processor_time() {
        let status = |generation, cpu_ms| {
            let one = |name: &str| InstanceStatus { name: name.into(), generation, cpu_ms, memory_bytes: 1 << 20, ..Default::default() };
            Snapshot { instances: vec![one("worker.push@0"), one("worker.push@1")], ..Default::default() }
        };
        let mut meter = Meter::default();
        meter.read(&[], &[], Some(&status(1, 500)), 0.0);
        let values = meter.read(&[], &[], Some(&status(1, 1_500)), 10.0);
        assert_eq!((values.total(Series::Memory), values.total(Series::Cpu)), (2_097_152.0, 0.2));
        assert!(meter.read(&[], &[], Some(&status(2, 10)), 20.0).total(Series::Cpu).is_nan());
    }
}
