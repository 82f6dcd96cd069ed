//! Content of the overview: a chart with the processes, tiles, and recent events. Does no I/O; the history is read from
//! memory.

use std::collections::BTreeMap;

use wk_business::config::Config;
use wk_proto::cluster::v1::NodesReply;
use wk_proto::supervisor::v1::{Event, Snapshot};

use super::heading::LastHourStats;
use crate::history::History;
use crate::history::series::{Series, SeriesValues, to_u64};
use crate::lang::Lang;
use crate::pages::chart::{Axis, ChartLine, Span};
use crate::pages::commands::{self, Author};
use crate::pages::event_rows::{EventRow, cluster_event_rows};
use crate::pages::severity::Severity;
use crate::pages::{action_text, exit_reasons};
use crate::problems::other_nodes::{node_losses, node_of, outages_on};
use crate::problems::root_cause;
use crate::problems::state_cache::HealthSample;
use crate::problems::timeline::{Outage, Timeline};

/// Number of points in the large charts.
const POINTS: u32 = 180;
/// Number of points in the small charts.
const TILE_POINTS: u32 = 60;
/// Maximum number of processes in the chart. A link leads to the others.
const PROCESS_BARS_MAX: usize = 16;
/// Maximum number of recent events.
const RECENT_EVENTS_MAX: usize = 12;
/// Height of the graph of connected clients. Unit: px, as in the style sheet.
const CLIENTS_PX: usize = 96;
/// Height of the graph of sent messages. Unit: px.
const SENDS_PX: usize = 56;
/// Height of the bar of a process. Unit: px.
const PROCESS_BAR_PX: usize = 26;

/// The main chart: a graph of connected clients, and below it an uptime bar for every process.
pub(super) struct Chart {
    pub(super) axis: Axis,
    pub(super) title: &'static str,
    pub(super) clients: String,
    /// Text about the connections that the server closed.
    pub(super) dropped: String,
    /// The server has closed at least one connection.
    pub(super) has_dropped: bool,
    pub(super) sends: String,
    pub(super) clients_line: ChartLine,
    pub(super) sends_line: ChartLine,
    pub(super) process_bars: Vec<ProcessBar>,
    pub(super) hidden_bar_count: usize,
    pub(super) missing_nodes: Vec<u16>,
    /// Lower end of the bars. Unit: px.
    pub(super) bottom_px: usize,
    /// Time and text of the last crash.
    pub(super) last_crash: Option<(i64, String)>,
}

/// The bar of one process, or of all processes of another node.
pub(super) struct ProcessBar {
    pub(super) name: String,
    pub(super) href: String,
    /// Name of the current failure.
    pub(super) tag: Option<&'static str>,
    /// Upper end of the bar. Unit: px.
    pub(super) y: usize,
    /// Start of the bar. Unit: ms since 1970.
    pub(super) since_ms: i64,
    /// Red parts: a crash loop, or the times in which a node was lost. Unit: ms since 1970.
    pub(super) failures: Vec<(i64, i64)>,
    pub(super) outages: Vec<(i64, i64)>,
}

impl Chart {
    pub(super) fn new(
        t: Lang,
        span: Span,
        history: &History,
        sample: &HealthSample,
        nodes: Option<&NodesReply>,
    ) -> Self {
        let to_ms = sample.now_ms;
        let timelines = &sample.timelines;
        let axis =
            Axis::from_first_value(span, to_ms, history.window(to_ms, span.duration_ms(), u32::MAX).data_age_ms());
        let window = history.window(to_ms, axis.duration_ms(), POINTS);
        let latest = history.latest(to_ms).unwrap_or_default();
        let is_pending = LastHourStats::from_sample(sample).just_restarted.is_some();
        let [clients, sends] = [(Series::ClusterClients, Series::Clients), (Series::ClusterSends, Series::Sends)]
            .map(|pair| cluster_or_local(&latest, pair));
        let instances = sample.status.as_ref().map_or(&[][..], |status| &status.instances);
        let format_count = |value| format_or_dash(value, |count| t.count(count));
        let mut process_bars: Vec<ProcessBar> = instances
            .iter()
            .take(PROCESS_BARS_MAX)
            .enumerate()
            .map(|(index, instance)| {
                let timeline = timelines.get(&instance.name);
                let outages = timeline
                    .into_iter()
                    .flat_map(|timeline| &timeline.outages)
                    .map(|outage| (outage.from_ms, outage.to_ms.unwrap_or(to_ms)));
                ProcessBar {
                    name: instance.name.clone(),
                    href: crate::names::path(&["processes", &instance.name]),
                    tag: root_cause::is_crash_looping(instance).then(|| t.crash_loop_tag()),
                    y: bar_y(index),
                    since_ms: timeline.and_then(|timeline| timeline.since_ms).unwrap_or(axis.from_ms),
                    failures: match timeline.and_then(Timeline::crash_streak) {
                        Some((since_ms, _)) if root_cause::is_crash_looping(instance) => vec![(since_ms, to_ms)],
                        _ => Vec::new(),
                    },
                    outages: outages.filter(|(_, end)| *end > axis.from_ms).collect(),
                }
            })
            .collect();
        let hidden_bar_count = instances.len() - process_bars.len();
        let missing_nodes = history.missing_nodes();
        let first_starts = history
            .map_remote_events(|events| events.first().filter(|event| event.from == "down").map(|event| event.wall_ms));
        for (node, losses) in nodes.map(|nodes| node_losses(nodes, &sample.cluster_events, to_ms)).unwrap_or_default() {
            let outages = outages_on(timelines, node.0).map(|outage| (outage.from_ms, outage.to_ms.unwrap_or(to_ms)));
            let failures = losses.iter().map(|(from_ms, end_ms)| (*from_ms, end_ms.unwrap_or(to_ms)));
            process_bars.push(ProcessBar {
                name: t.node(node),
                href: format!("/web/processes#node-{node}"),
                tag: losses.last().filter(|(_, end_ms)| end_ms.is_none()).map(|_| t.node_lost_tag()),
                y: bar_y(process_bars.len()),
                since_ms: first_starts.get(&node).copied().flatten().unwrap_or(axis.from_ms),
                failures: failures.filter(|(_, end)| *end > axis.from_ms).collect(),
                outages: outages.filter(|(_, end)| *end > axis.from_ms).collect(),
            });
        }
        let last_crash =
            timelines.iter().flat_map(|(name, timeline)| timeline.outages.iter().map(move |outage| (name, outage)));
        let last_crash = last_crash
            .filter(|(_, outage)| outage.is_crash() && outage.from_ms > axis.from_ms)
            .max_by_key(|(_, outage)| outage.from_ms);
        Self {
            axis,
            title: match span {
                Span::Hour => t.the_last_hour(),
                Span::SixHours => t.the_last_6_hours(),
                Span::Week => t.the_last_week(),
            },
            clients: format_count(latest.get(clients)),
            dropped: match is_pending {
                true => t.dropped_pending().to_owned(),
                false => t.dropped_by_server(t.count(to_u64(window.sum(Series::DroppedConns)))),
            },
            has_dropped: !is_pending && window.sum(Series::DroppedConns) > 0.0,
            sends: format_rate(t, latest.get(sends)),
            clients_line: ChartLine::auto_scaled(&window.series(clients), format_count),
            sends_line: ChartLine::auto_scaled(&window.series(sends), |rate| format_rate(t, rate)),
            hidden_bar_count,
            missing_nodes,
            bottom_px: CLIENTS_PX + SENDS_PX + process_bars.len() * PROCESS_BAR_PX + 2,
            process_bars,
            last_crash: last_crash
                .map(|(name, outage)| (outage.from_ms, format!("{name} {}", describe_outage(t, outage)))),
        }
    }
}

fn bar_y(index: usize) -> usize {
    CLIENTS_PX + SENDS_PX + index * PROCESS_BAR_PX + 10
}

/// Returns the series for all nodes, or for this node if there is no sum. A single node does not store the sum.
fn cluster_or_local(latest: &SeriesValues, (cluster, local): (Series, Series)) -> Series {
    if latest.get(cluster).is_nan() { local } else { cluster }
}

/// Formats a value. Unknown: a dash.
fn format_or_dash(value: f32, format_value: impl Fn(u64) -> String) -> String {
    if value.is_nan() { "–".to_owned() } else { format_value(to_u64(value.round())) }
}

/// Formats a rate. One below 1 keeps its fraction, so that no scale goes from 0 to 0.
fn format_rate(t: Lang, rate: f32) -> String {
    if rate > 0.0 && rate < 1.0 {
        format!("{:.2}", rate.max(0.01))
    } else {
        format_or_dash(rate, |count| t.count(count))
    }
}

/// A value with a small chart.
pub(super) struct Tile {
    pub(super) name: String,
    pub(super) value: String,
    pub(super) caption: String,
    pub(super) line: ChartLine,
}

pub(super) fn tiles(t: Lang, axis: &Axis, history: &History, sample: &HealthSample) -> Vec<Tile> {
    let window = history.window(sample.now_ms, axis.duration_ms(), TILE_POINTS);
    let latest = history.latest(sample.now_ms).unwrap_or_default();
    let format_count = |value| format_or_dash(value, |count| t.count(count));
    let format_bytes = |value| format_or_dash(value, |bytes| t.bytes(bytes));
    let totals = |series| window.values.iter().map(|values| values.sum_over_daemons(series)).collect::<Vec<_>>();
    let [sends, deliveries] = [(Series::ClusterSends, Series::Sends), (Series::ClusterDeliveries, Series::Deliveries)]
        .map(|pair| cluster_or_local(&latest, pair));
    let is_cluster = !latest.get(Series::ClusterDiskFree).is_nan();
    let disk = if is_cluster { Series::DatabaseSize } else { Series::NodeDiskUsage };
    let known_bytes = |series| Some(latest.get(series)).filter(|bytes| !bytes.is_nan()).map(to_u64);
    let free = sample
        .free_bytes
        .map(|free| describe_disk(t, free, known_bytes(Series::DiskUsed).zip(known_bytes(Series::DiskSize))))
        .unwrap_or_default();
    vec![
        Tile {
            name: t.time_to_sendack().to_owned(),
            value: format_as_ms(latest.get(Series::AckP99)),
            caption: if latest.get(Series::AckMedian).is_nan() {
                String::new()
            } else {
                t.median_time(format_as_ms(latest.get(Series::AckMedian)))
            },
            line: ChartLine::auto_scaled(&window.series(Series::AckP99), format_as_ms),
        },
        Tile {
            name: t.deliveries_per_second().to_owned(),
            value: format_rate(t, latest.get(deliveries)),
            caption: match to_u64((latest.get(deliveries) / latest.get(sends)).round()) {
                _ if latest.get(sends) < 1.0 => String::new(),
                1 => t.one_device_per_message().to_owned(),
                devices => t.devices_per_message(t.count(devices)),
            },
            line: ChartLine::auto_scaled(&window.series(deliveries), |rate| format_rate(t, rate)),
        },
        Tile {
            name: t.refused_messages().to_owned(),
            value: format_count(window.sum(Series::RefusedSends)),
            caption: t.refused_caption(format_count(window.sum(Series::TimedOutSends))),
            line: ChartLine::auto_scaled(&window.series(Series::RefusedSends), format_count),
        },
        Tile {
            name: t.total_cpu().to_owned(),
            value: format_cpu(latest.sum_over_daemons(Series::Cpu)),
            caption: t.cpu_scale().to_owned(),
            line: ChartLine::auto_scaled(&totals(Series::Cpu), format_cpu),
        },
        Tile {
            name: t.total_memory().to_owned(),
            value: format_bytes(latest.sum_over_daemons(Series::Memory)),
            caption: String::new(),
            line: ChartLine::auto_scaled(&totals(Series::Memory), format_bytes),
        },
        Tile {
            name: if is_cluster { t.data_on_all_nodes() } else { t.disk() }.to_owned(),
            value: format_bytes(latest.get(disk)),
            caption: match sample.full_in_ms {
                _ if is_cluster => t.free_on_fullest_disk(format_bytes(latest.get(Series::ClusterDiskFree))),
                Some(full_in_ms) if full_in_ms < 365 * 86_400_000 => t.free_and_full_in(free, t.duration(full_in_ms)),
                _ => free,
            },
            line: ChartLine::auto_scaled(&window.series(disk), format_bytes),
        },
    ]
}

fn format_as_ms(seconds: f32) -> String {
    if seconds.is_nan() { "–".to_owned() } else { format!("{:.1} ms", seconds * 1000.0) }
}

fn format_cpu(cores: f32) -> String {
    format_or_dash(cores * 100.0, |percent| format!("{percent} %"))
}

/// Describes the disk like `df`: `191 GB free, 24 % of 252 GB used`. Space reserved for root counts neither as free nor
/// as used. `disk`: used bytes, and the size of the disk.
fn describe_disk(t: Lang, free: u64, disk: Option<(u64, u64)>) -> String {
    match disk.filter(|(used, _)| used + free > 0) {
        Some((used, size)) => t.free_and_used(t.bytes(free), (used * 100).div_ceil(used + free), t.bytes(size)),
        None => t.free_space(t.bytes(free)),
    }
}

/// Returns the cluster events, the commands, the crashes and the last lost lease of each node, the latest first.
pub(super) fn recent_events(t: Lang, sample: &HealthSample, nodes: Option<&NodesReply>) -> Vec<EventRow> {
    let crashes = sample.timelines.iter().flat_map(|(name, timeline)| {
        timeline.outages.iter().filter(|outage| outage.is_crash()).map(move |outage| (name, outage))
    });
    let lost_leases = nodes.iter().flat_map(|reply| &reply.nodes).filter_map(|node| {
        let expiries = node.lease_expiries.as_ref()?;
        let text = t.lost_lease(node.id, t.reason(expiries.last_cause.as_ref()?), expiries.count);
        Some(EventRow { at_ms: expiries.last_at_ms, severity: Severity::Warning, text, ..EventRow::default() })
    });
    let mut rows = cluster_event_rows(t, &sample.cluster_events);
    rows.extend(crashes.map(|(name, outage)| crash_row(t, name, outage)));
    rows.extend(lost_leases);
    rows.extend(command_rows(t, &sample.events));
    rows.sort_by_key(|row| std::cmp::Reverse(row.at_ms));
    rows.truncate(RECENT_EVENTS_MAX);
    rows
}

fn crash_row(t: Lang, name: &str, outage: &Outage) -> EventRow {
    EventRow {
        at_ms: outage.from_ms,
        severity: Severity::of_problem(outage.to_ms.is_none()),
        process: name.to_owned(),
        text: describe_outage(t, outage),
        actor: String::new(),
    }
}

/// Returns one row for each command, with its result.
fn command_rows(t: Lang, events: &[Event]) -> Vec<EventRow> {
    let mut rows: Vec<EventRow> = Vec::new();
    // Row of each running operation. `None`: the operation is not shown.
    let mut running: BTreeMap<u64, Option<usize>> = BTreeMap::new();
    for event in events.iter().filter(|event| event.kind != "state" && event.kind != "supervisor") {
        if event.kind == "operation"
            && let Some(details) = &event.details
        {
            match (details.code, running.remove(&details.op)) {
                (Some(code), Some(index)) => {
                    if let Some(command) = index.and_then(|index| rows.get_mut(index)) {
                        command.text = exit_reasons::append_result(t, &command.text, code, &details.result);
                    }
                    continue;
                }
                (Some(_), None) => {}
                // Leave out the start of everything that the supervisor issues itself at every start of the node.
                (None, _) if event.cause == "start" && details.names.is_empty() && details.caller.is_none() => {
                    running.insert(details.op, None);
                    continue;
                }
                (None, _) => {
                    running.insert(details.op, Some(rows.len()));
                }
            }
        }
        // The sentence about a command names the process.
        let (process, text) = if event.kind == "command" {
            let (action, result) = commands::action_from_event(t, event);
            let command = action_text::describe_action(&action, t);
            (String::new(), if result.is_empty() { command } else { t.command_with_result(command, result) })
        } else {
            (event.instance.clone(), exit_reasons::describe_event(t, event))
        };
        let actor = match Author::from_event(event) {
            Some(Author::Operator(actor) | Author::Program(actor)) => actor,
            None => String::new(),
        };
        let is_warning = matches!(event.kind.as_str(), "crash-loop" | "fallback");
        let severity = if is_warning { Severity::Warning } else { Severity::Info };
        rows.push(EventRow { at_ms: event.wall_ms, severity, process, text, actor });
    }
    rows
}

/// Describes an outage: `was killed by signal 9 and was ready again after 0.31 s`.
fn describe_outage(t: Lang, outage: &Outage) -> String {
    let crash_text = exit_reasons::describe_crash(t, outage);
    match outage.to_ms {
        Some(end) => t.back_after(crash_text, t.duration((end - outage.from_ms).unsigned_abs())),
        None => t.not_back_yet(crash_text),
    }
}

impl<'a> LastHourStats<'a> {
    /// Collects the events of the hour before a sample.
    pub(super) fn from_sample(sample: &'a HealthSample) -> Self {
        let since_ms = sample.now_ms - Span::Hour.duration_ms();
        // A worker that was removed by scaling never comes back.
        let still_exists = |name: &str| {
            sample.status.as_ref().is_none_or(|status| status.instances.iter().any(|instance| instance.name == name))
        };
        let timelines = sample.timelines.iter().filter(|(name, _)| node_of(name).is_some() || still_exists(name));
        let outages =
            timelines.flat_map(|(name, timeline)| timeline.outages.iter().map(move |outage| (name.as_str(), outage)));
        let outages: Vec<_> = outages.filter(|(_, outage)| outage.from_ms > since_ms).collect();
        // A lost node never reports the end of an outage.
        let mut measurable = outages.iter().filter(|(name, outage)| outage.to_ms.is_some() || node_of(name).is_none());
        let just_restarted = measurable.find(|(_, outage)| !sample.includes_impact(outage)).map(|(name, _)| *name);
        let restarts = outages.iter().map(|(name, _)| *name).collect();
        let impact_unknown =
            sample.serving_since_ms.is_some_and(|since_ms| outages.iter().any(|(_, outage)| outage.from_ms < since_ms));
        Self {
            restarts,
            dropped_conns: sample.dropped_conns,
            timed_out_sends: sample.timed_out_sends,
            never_had_clients: sample.never_had_clients,
            impact_unknown,
            just_restarted,
        }
    }
}

/// First steps with a node that no client has used yet.
pub(super) struct GettingStarted {
    /// Address of the chat demo. `None`: it is off, or only a proxy knows its address.
    pub(super) demo: Option<String>,
    pub(super) api: String,
    pub(super) tcp: String,
    pub(super) ws: String,
}

impl GettingStarted {
    /// `host`: name and port with which the reader has opened this page.
    pub(super) fn new(config: &Config, status: Option<&Snapshot>, host: Option<&str>) -> Self {
        let demo = config.demo.as_ref().zip(host).map(|(demo, host)| {
            let name = host.rsplit_once(':').map_or(host, |(name, port)| if port.ends_with(']') { host } else { name });
            format!("http://{name}:{}/chatdemo/", demo.addr.port())
        });
        let [tcp, ws, ..] = config.client_addrs();
        Self { demo, api: listen_address(status, "api").unwrap_or_default(), tcp, ws }
    }
}

fn listen_address(status: Option<&Snapshot>, label: &str) -> Option<String> {
    let addresses = status.into_iter().flat_map(|status| &status.addresses);
    addresses
        .filter_map(|address| address.split_once(' '))
        .find(|(name, _)| *name == label)
        .map(|(_, address)| address.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_and_its_result_share_one_row() {
        use wk_proto::supervisor::v1::{Caller, EventDetails};
        let event = |wall_ms, cause: &str, details| Event {
            wall_ms,
            kind: "operation".into(),
            cause: cause.into(),
            details: Some(details),
            ..Event::default()
        };
        let begin = |op, operator: &str, name: &str| EventDetails {
            op,
            caller: Some(Caller { uid: 0, program: "wkctl".into(), operator: operator.into() }),
            names: vec![name.into()],
            ..EventDetails::default()
        };
        let end = |op, code, result: &str| EventDetails {
            op,
            code: Some(code),
            result: result.into(),
            ..EventDetails::default()
        };
        let events = [
            event(0, "start", EventDetails { op: 1, ..EventDetails::default() }),
            event(0, "start", end(1, 0, "ready")),
            event(1, "scale", begin(3, "", "worker.push=2")),
            event(2, "restart", begin(4, "ann", "api")),
            event(3, "scale", end(3, 0, "worker.push has 2 slots")),
            event(4, "restart", end(4, 8, "api@0 is not ready")),
        ];
        let rows: Vec<_> =
            command_rows(Lang::English, &events).into_iter().map(|row| (row.at_ms, row.text, row.actor)).collect();
        let row = |at_ms, text: &str, actor: &str| (at_ms, text.to_owned(), actor.to_owned());
        assert_eq!(
            rows,
            [
                row(1, "scale worker.push=2: worker.push has 2 slots", "uid 0, wkctl"),
                row(2, "restart api: 8, api@0 is not ready", "ann")
            ]
        );
        let texts: Vec<_> = command_rows(Lang::Chinese, &events).into_iter().map(|row| row.text).collect();
        assert_eq!(texts, ["调整数量 worker.push=2：已完成", "重启 api：8, api@0 is not ready"]);
    }

    #[test]
    fn describes_free_space_and_disk_size() {
        let free = |disk| describe_disk(Lang::English, 192 << 30, disk);
        assert_eq!(free(Some((48 << 30, 252 << 30))), "192 GB free, 20 % of 252 GB used", "12 GB are reserved");
        assert_eq!(
            (free(None), free(Some((1, 252 << 30)))),
            ("192 GB free".into(), "192 GB free, 1 % of 252 GB used".into())
        );
    }

    #[test]
    fn restart_impact_is_pending_until_newer_metrics() {
        let outage = |to_ms| Outage { from_ms: 99_000, to_ms, cause: "restart".into(), signal: 0 };
        let sample = |to_ms, metrics_read_ms| {
            let timeline = Timeline { since_ms: None, outages: vec![outage(to_ms)] };
            HealthSample {
                now_ms: 110_000,
                metrics_read_ms,
                timelines: BTreeMap::from([("gateway@0".to_owned(), timeline)]),
                ..HealthSample::default()
            }
        };
        let is_pending = |to_ms, metrics_read_ms| {
            LastHourStats::from_sample(&sample(to_ms, metrics_read_ms)).just_restarted.is_some()
        };
        assert!(is_pending(Some(100_000), Some(100_000)));
        assert!(is_pending(Some(100_000), None));
        assert!(is_pending(None, Some(110_000)));
        assert!(!is_pending(Some(100_000), Some(110_000)));
        assert!(!is_pending(Some(9_000_000), Some(110_000)), "the clock was set back");
        let impact_unknown = |since_ms| {
            LastHourStats::from_sample(&HealthSample {
                serving_since_ms: since_ms,
                ..sample(Some(100_000), Some(110_000))
            })
            .impact_unknown
        };
        assert!(!impact_unknown(None), "another node served until then");
        assert!(!impact_unknown(Some(98_000)), "another node served until then");
        assert!(impact_unknown(Some(105_000)), "another node served until then");
    }

    #[test]
    fn demo_url_uses_the_request_host() {
        let demo = wk_business::config::DemoConfig {
            addr: "0.0.0.0:5172".parse().unwrap(),
            allow_kill: false,
            gateway: "127.0.0.1:5200".parse().unwrap(),
            needs_proxy_header: false,
        };
        let config = Config { demo: Some(demo), ..Config::default() };
        for (host, address) in [
            ("im.example:5300", "im.example"),
            ("im.example", "im.example"),
            ("[::1]:5300", "[::1]"),
            ("[::1]", "[::1]"),
        ] {
            let getting_started = GettingStarted::new(&config, None, Some(host));
            assert_eq!(getting_started.demo, Some(format!("http://{address}:5172/chatdemo/")), "{host}");
        }
        assert_eq!(GettingStarted::new(&config, None, None).demo, None);
    }
}
