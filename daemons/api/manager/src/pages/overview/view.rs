//! Content of the overview: a chart with the processes, figures, and recent events. Does no I/O; the history is read from memory.

use std::collections::BTreeMap;

use wk_business::config::Config;
use wk_proto::supervisor::v1::{Event, Snapshot};

use super::heading::Hour;
use super::seen::Sample;
use crate::pages::chart::{Axis, ChartLine, Span};
use crate::pages::commands::{self, Author};
use crate::pages::lang::Lang;
use crate::pages::lives::{Life, Pause};
use crate::pages::{cause, reasons, sentences};
use crate::past::Past;
use crate::past::series::{Series, Values, whole};

/// Number of points in the large charts.
const POINTS: u32 = 180;
/// Number of points in the small charts.
const MINI_POINTS: u32 = 60;
/// Maximum number of processes in the chart. A link leads to the others.
const LANES_MAX: usize = 16;
/// Maximum number of recent events.
const HAPPENINGS: usize = 8;
/// Height of the graph of connected clients. Unit: px, as in the style sheet.
const CLIENTS_PX: usize = 96;
/// Height of the graph of sent messages. Unit: px.
const SENDS_PX: usize = 56;
/// Height of the bar of a process. Unit: px.
const LANE_PX: usize = 26;

/// The main chart: a graph of connected clients, and below it an uptime bar for every process.
pub(super) struct Chart {
    pub(super) axis: Axis,
    pub(super) title: &'static str,
    pub(super) clients: String,
    /// Text about the connections that this node closed.
    pub(super) dropped: String,
    /// This node has closed at least one connection.
    pub(super) hurt: bool,
    pub(super) sends: String,
    pub(super) clients_line: ChartLine,
    pub(super) sends_line: ChartLine,
    pub(super) lanes: Vec<Lane>,
    pub(super) more: usize,
    /// Lower end of the bars. Unit: px.
    pub(super) bottom: usize,
    /// Time and text of the last crash.
    pub(super) mark: Option<(i64, String)>,
}

/// The bar of one process.
pub(super) struct Lane {
    pub(super) name: String,
    pub(super) href: String,
    pub(super) in_loop: bool,
    /// Upper end of the bar. Unit: px.
    pub(super) y: usize,
    /// Start of the bar. Unit: ms since 1970.
    pub(super) since_ms: i64,
    /// Start of the red part, which shows a crash loop. Unit: ms since 1970.
    pub(super) bad_ms: Option<i64>,
    pub(super) pauses: Vec<(i64, i64)>,
}

impl Chart {
    pub(super) fn new(t: Lang, span: Span, past: &Past, sample: &Sample) -> Self {
        let (to_ms, lives) = (sample.now_ms, &sample.lives);
        let axis = Axis::since(span, to_ms, past.stretch(to_ms, span.ms(), u32::MAX).known_ms());
        let stretch = past.stretch(to_ms, axis.ms(), POINTS);
        let (now, counting) = (past.now(to_ms).unwrap_or_default(), Hour::of(sample).counting.is_some());
        let [clients, sends] =
            [(Series::ClientsOfAll, Series::Clients), (Series::SendsOfAll, Series::Sends)].map(|both| summed(&now, both));
        let all = sample.status.as_ref().map_or(&[][..], |status| &status.instances);
        let counted = |value| figure(value, |count| t.count(count));
        let lanes: Vec<Lane> = all
            .iter()
            .take(LANES_MAX)
            .enumerate()
            .map(|(at, one)| {
                let life = lives.get(&one.name);
                let pauses = life.into_iter().flat_map(|life| &life.pauses).map(|pause| (pause.from_ms, pause.to_ms.unwrap_or(to_ms)));
                Lane {
                    name: one.name.clone(),
                    href: crate::pages::path(&["processes", &one.name]),
                    in_loop: cause::is_looping(one),
                    y: CLIENTS_PX + SENDS_PX + at * LANE_PX + 10,
                    since_ms: life.and_then(|life| life.since_ms).unwrap_or(axis.from_ms),
                    bad_ms: life.filter(|_| cause::is_looping(one)).and_then(Life::crashes).map(|(since, _)| since),
                    pauses: pauses.filter(|(_, end)| *end > axis.from_ms).collect(),
                }
            })
            .collect();
        let mark = lives.iter().flat_map(|(name, life)| life.pauses.iter().map(move |pause| (name, pause)));
        let mark = mark.filter(|(_, pause)| pause.is_crash() && pause.from_ms > axis.from_ms).max_by_key(|(_, pause)| pause.from_ms);
        Self {
            axis,
            title: match span {
                Span::Hour => t.the_last_hour(),
                Span::SixHours => t.the_last_6_hours(),
                Span::Week => t.the_last_week(),
            },
            clients: counted(now.get(clients)),
            dropped: match counting {
                true => t.dropped_is_counted().to_owned(),
                false => t.dropped_by_us(t.count(whole(stretch.sum(Series::Dropped)))),
            },
            hurt: !counting && stretch.sum(Series::Dropped) > 0.0,
            sends: counted(now.get(sends)),
            clients_line: ChartLine::fitting(&stretch.line(clients), counted),
            sends_line: ChartLine::fitting(&stretch.line(sends), counted),
            more: all.len() - lanes.len(),
            bottom: CLIENTS_PX + SENDS_PX + lanes.len() * LANE_PX + 2,
            lanes,
            mark: mark.map(|(name, pause)| (pause.from_ms, format!("{name} {}", what(t, pause)))),
        }
    }
}

/// Returns the series for all nodes, or for this node if there is no sum. A single node does not store the sum.
fn summed(now: &Values, (all, own): (Series, Series)) -> Series {
    if now.get(all).is_nan() { own } else { all }
}

/// Formats a figure. Unknown: a dash.
fn figure(value: f32, write: impl Fn(u64) -> String) -> String {
    if value.is_nan() { "–".to_owned() } else { write(whole(value.round())) }
}

/// A figure with a small chart.
pub(super) struct Mini {
    pub(super) name: String,
    pub(super) value: String,
    pub(super) below: String,
    pub(super) line: ChartLine,
}

/// Creates the figures. `node` is this node; in a cluster it is added to the labels of per-node figures.
pub(super) fn minis(t: Lang, axis: &Axis, past: &Past, sample: &Sample, node: u16) -> Vec<Mini> {
    let stretch = past.stretch(sample.now_ms, axis.ms(), MINI_POINTS);
    let now = past.now(sample.now_ms).unwrap_or_default();
    let ms = |seconds: f32| if seconds.is_nan() { "–".to_owned() } else { format!("{:.1} ms", seconds * 1000.0) };
    let counted = |value| figure(value, |count| t.count(count));
    let sized = |value| figure(value, |bytes| t.bytes(bytes));
    let memory: Vec<f32> = stretch.values.iter().map(|values| values.total(Series::Memory)).collect();
    let cores = now.total(Series::Cpu);
    let [sends, deliveries] =
        [(Series::SendsOfAll, Series::Sends), (Series::DeliveriesOfAll, Series::Deliveries)].map(|both| summed(&now, both));
    // These figures are of this node only: a sum would not show which node is slow or full.
    let is_alone = now.get(Series::ClientsOfAll).is_nan();
    let of_node = |name: &str| if is_alone { name.to_owned() } else { t.of_node(name, node) };
    let below = |known: bool, text: String| if known { text } else { String::new() };
    let known = |series| Some(now.get(series)).filter(|bytes| !bytes.is_nan()).map(whole);
    let free = sample.free_bytes.map(|free| free_of(t, free, known(Series::DiskUsed).zip(known(Series::DiskSize)))).unwrap_or_default();
    vec![
        Mini {
            name: of_node(t.time_to_sendack()),
            value: ms(now.get(Series::AckP99)),
            below: below(!now.get(Series::AckMedian).is_nan(), t.half_take(ms(now.get(Series::AckMedian)))),
            line: ChartLine::fitting(&stretch.line(Series::AckP99), ms),
        },
        Mini {
            name: t.deliveries_a_second().to_owned(),
            value: counted(now.get(deliveries)),
            below: match whole((now.get(deliveries) / now.get(sends)).round()) {
                _ if now.get(sends) < 1.0 => String::new(),
                1 => t.one_device_a_message().to_owned(),
                devices => t.devices_a_message(t.count(devices)),
            },
            line: ChartLine::fitting(&stretch.line(deliveries), counted),
        },
        Mini {
            name: of_node(t.memory_of_all()),
            value: sized(now.total(Series::Memory)),
            below: below(!cores.is_nan(), t.processor_use(format!("{:.0}", cores * 100.0))),
            line: ChartLine::fitting(&memory, sized),
        },
        Mini {
            name: of_node(t.disk()),
            value: sized(now.get(Series::Taken)),
            below: match sample.full_in_ms {
                Some(time) if time < 365 * 86_400_000 => t.free_and_full_in(free, t.span(time)),
                _ => free,
            },
            line: ChartLine::fitting(&stretch.line(Series::Taken), sized),
        },
    ]
}

/// Describes the disk like `df`: `191 GB free, 24 % of 252 GB used`. Space reserved for root counts neither as free nor as used. `disk`: used bytes,
/// and the size of the disk.
fn free_of(t: Lang, free: u64, disk: Option<(u64, u64)>) -> String {
    match disk.filter(|(used, _)| used + free > 0) {
        Some((used, size)) => t.free_and_used(t.bytes(free), (used * 100).div_ceil(used + free), t.bytes(size)),
        None => t.free_space(t.bytes(free)),
    }
}

/// A row of the recent events.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Happening {
    pub(super) at_ms: i64,
    /// Name of the process. May be empty.
    pub(super) who: String,
    pub(super) text: String,
    pub(super) by: String,
}

/// Returns the commands to the supervisor (*orders*) and the crashes, the latest first.
pub(super) fn happened(t: Lang, sample: &Sample) -> Vec<Happening> {
    let crashes =
        sample.lives.iter().flat_map(|(name, life)| life.pauses.iter().filter(|pause| pause.is_crash()).map(move |pause| (name, pause)));
    let crash =
        |(name, pause): (&String, &Pause)| Happening { at_ms: pause.from_ms, who: name.clone(), text: what(t, pause), by: String::new() };
    let mut all: Vec<Happening> = crashes.map(crash).chain(orders(t, &sample.events)).collect();
    all.sort_by_key(|one| std::cmp::Reverse(one.at_ms));
    all.truncate(HAPPENINGS);
    all
}

/// Returns one row for each order, with its result.
fn orders(t: Lang, events: &[Event]) -> Vec<Happening> {
    let mut orders: Vec<Happening> = Vec::new();
    let mut open: BTreeMap<&str, usize> = BTreeMap::new();
    for event in events.iter().filter(|event| event.kind != "state" && event.kind != "supervisor") {
        let operation = event.text.strip_prefix("operation ").and_then(|rest| rest.split_once(": "));
        let (number, text) = operation.unwrap_or(("", &event.text));
        let end = text.split_once(" ended with ").and_then(|(_, end)| end.split_once(": "));
        if let (Some((code, result)), Some(order)) = (end, open.remove(number).and_then(|at| orders.get_mut(at))) {
            order.text = reasons::ended(t, &order.text, code, result);
            continue;
        }
        if !number.is_empty() {
            open.insert(number, orders.len());
        }
        // The sentence about a command names the process.
        let (who, text) = if event.kind == "command" {
            let (action, result) = commands::action(t, event);
            let order = sentences::told(&action, t);
            (String::new(), if result.is_empty() { order } else { t.order_and(order, result) })
        } else {
            (event.instance.clone(), reasons::event(t, event, text))
        };
        let by = match Author::of(&event.actor) {
            Some(Author::Operator(by) | Author::Program(by)) => by,
            None => event.actor.clone(),
        };
        orders.push(Happening { at_ms: event.wall_ms, who, text, by });
    }
    // Leave out the "start everything" that the supervisor issues itself at every start of the node.
    orders.retain(|order| !order.by.is_empty() || !order.text.starts_with(&t.order_start(t.everything())));
    orders
}

/// Describes a pause: `was killed by signal 9 and was ready again after 0.31 s`.
fn what(t: Lang, pause: &Pause) -> String {
    let begin = reasons::crash(t, pause);
    match pause.to_ms {
        Some(end) => t.back_after(begin, t.span((end - pause.from_ms).unsigned_abs())),
        None => t.not_back_yet(begin),
    }
}

impl<'a> Hour<'a> {
    /// Collects the events of the hour before a sample.
    pub(super) fn of(sample: &'a Sample) -> Self {
        let since = sample.now_ms - Span::Hour.ms();
        // A worker that was removed by scaling never comes back.
        let is_there = |name: &str| sample.status.as_ref().is_none_or(|status| status.instances.iter().any(|one| one.name == name));
        let lives = sample.lives.iter().filter(|(name, _)| is_there(name));
        let pauses = lives.flat_map(|(name, life)| life.pauses.iter().map(move |pause| (name.as_str(), pause)));
        let pauses: Vec<_> = pauses.filter(|(_, pause)| pause.from_ms > since).collect();
        let counting = pauses.iter().find(|(_, pause)| !sample.counts(pause)).map(|(name, _)| *name);
        let restarts = pauses.iter().map(|(name, _)| *name).collect();
        let uncounted = sample.counted_since_ms.is_some_and(|since_ms| pauses.iter().any(|(_, pause)| pause.from_ms < since_ms));
        Self { restarts, dropped: sample.dropped, late: sample.late, unused: sample.unused, uncounted, counting }
    }
}

/// First steps with a node that no client has used yet.
pub(super) struct Steps {
    /// Address of the chat demo. `None`: it is off, or only a proxy knows its address.
    pub(super) demo: Option<String>,
    pub(super) api: String,
    pub(super) tcp: String,
    pub(super) ws: String,
}

impl Steps {
    /// `host`: name and port with which the reader has opened this page.
    pub(super) fn new(config: &Config, status: Option<&Snapshot>, host: Option<&str>) -> Self {
        let address = |label: &str| {
            let all = status.into_iter().flat_map(|status| &status.addresses);
            all.filter_map(|address| address.split_once(' ')).find(|(name, _)| *name == label).map(|(_, address)| address.to_owned())
        };
        let demo = config.demo.as_ref().zip(host).map(|(demo, host)| {
            let name = host.rsplit_once(':').map_or(host, |(name, port)| if port.ends_with(']') { host } else { name });
            format!("http://{name}:{}/chatdemo/", demo.addr.port())
        });
        let [tcp, ws, ..] = config.for_clients();
        Self { demo, api: address("api").unwrap_or_default(), tcp, ws }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_order_is_one_row_with_what_came_of_it() {
        let event = |wall_ms, actor: &str, text: &str| Event {
            wall_ms,
            kind: "operation".into(),
            actor: actor.into(),
            cause: if text.contains("scale") { "scale" } else { "restart" }.into(),
            text: text.into(),
            ..Event::default()
        };
        let events = [
            event(1, "uid 0 pid 27 wkctl", "operation 3: scale worker.push=2"),
            event(2, "ann, uid 0 pid 31 wk-api", "operation 4: restart api"),
            event(3, "", "operation 3: scale ended with 0: worker.push has 2 slots"),
            event(4, "", "operation 4: restart ended with 8: api@0 is not ready"),
        ];
        let rows: Vec<_> = orders(Lang::English, &events).into_iter().map(|row| (row.at_ms, row.text, row.by)).collect();
        let row = |at_ms, text: &str, by: &str| (at_ms, text.to_owned(), by.to_owned());
        assert_eq!(
            rows,
            [row(1, "scale worker.push=2: worker.push has 2 slots", "uid 0, wkctl"), row(2, "restart api: 8, api@0 is not ready", "ann")]
        );
        let texts: Vec<_> = orders(Lang::Chinese, &events).into_iter().map(|row| row.text).collect();
        assert_eq!(texts, ["调整数量 worker.push=2：已完成", "重启 api：8, api@0 is not ready"]);
    }

    #[test]
    fn a_disk_is_told_with_its_size() {
        let free = |disk| free_of(Lang::English, 192 << 30, disk);
        assert_eq!(free(Some((48 << 30, 252 << 30))), "192 GB free, 20 % of 252 GB used", "12 GB are reserved");
        assert_eq!((free(None), free(Some((1, 252 << 30)))), ("192 GB free".into(), "192 GB free, 1 % of 252 GB used".into()));
    }

    #[test]
    fn figures_count_a_restart_when_they_are_younger() {
        let pause = |to_ms| Pause { from_ms: 99_000, to_ms, cause: "restart".into(), text: String::new() };
        let sample = |to_ms, read_ms| {
            let life = Life { since_ms: None, pauses: vec![pause(to_ms)] };
            Sample { now_ms: 110_000, read_ms, lives: BTreeMap::from([("gateway@0".to_owned(), life)]), ..Sample::default() }
        };
        let counting = |to_ms, read_ms| Hour::of(&sample(to_ms, read_ms)).counting.is_some();
        assert!(counting(Some(100_000), Some(100_000)) && counting(Some(100_000), None) && counting(None, Some(110_000)));
        assert!(!counting(Some(100_000), Some(110_000)));
        assert!(!counting(Some(9_000_000), Some(110_000)), "the clock was set back");
        let uncounted = |since_ms| Hour::of(&Sample { counted_since_ms: since_ms, ..sample(Some(100_000), Some(110_000)) }).uncounted;
        assert!(!uncounted(None) && !uncounted(Some(98_000)) && uncounted(Some(105_000)), "another node served until then");
    }

    #[test]
    fn the_demo_is_where_the_reader_came_to() {
        let demo = wk_business::config::Demo {
            addr: "0.0.0.0:5172".parse().unwrap(),
            kill: false,
            gateway: "127.0.0.1:5200".parse().unwrap(),
            proxied: false,
        };
        let config = Config { demo: Some(demo), ..Config::default() };
        for (host, address) in
            [("im.example:5300", "im.example"), ("im.example", "im.example"), ("[::1]:5300", "[::1]"), ("[::1]", "[::1]")]
        {
            let steps = Steps::new(&config, None, Some(host));
            assert_eq!(steps.demo, Some(format!("http://{address}:5172/chatdemo/")), "{host}");
        }
        assert_eq!(Steps::new(&config, None, None).demo, None);
    }
}
