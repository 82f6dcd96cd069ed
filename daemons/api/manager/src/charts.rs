//! Charts of the manager (`docs/protocol/metrics.md` §6), made from this server's own metrics, which Prometheus has collected.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use reqwest::Client;
use serde::Deserialize;
use serde_json::{Map, Value, json};
use wk_backends::webhook::sender::build;

use crate::limits::{CHART_BYTES_MAX, CHART_DEADLINE};

/// Approximate number of values in a chart.
const POINTS: u64 = 30;
/// Default time span of a chart. Unit: s.
const LATEST_S: u64 = 300;
/// Maximum time span. Unit: s.
const LATEST_MAX_S: u64 = 366 * 86_400;

/// Value type of a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// An integer.
    Whole,
    Number,
    /// One number for each node: `[{"label":"1001","value":1.5}]`. Null if there is none.
    ByNode,
}

/// One field of a chart's JSON points, with the Prometheus query for its values.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    name: String,
    question: String,
    kind: Kind,
}

/// Returns the members of `/metrics/app`, for one node or for all together (0).
pub fn app(node_id: u64) -> Vec<Member> {
    let node = if node_id == 0 { String::new() } else { format!("{{id=\"{node_id}\"}}") };
    let counts = ["conn", "online_user", "online_device"].map(|name| Member {
        name: format!("{name}_count"),
        question: format!("sum(app_{name}_count_total{node})"),
        kind: Kind::Whole,
    });
    let rate = |name: String, metric: String| Member { name, question: format!("sum(rate({metric}{node}[1m]))"), kind: Kind::Number };
    let frames = ["send", "sendack", "recv", "recvack", "conn", "connack"];
    let packets = frames.iter().flat_map(|frame| {
        ["count", "bytes"].map(|unit| rate(format!("{frame}_packet_{unit}_rate"), format!("app_{frame}_packet_{unit}_total")))
    });
    let beats = ["ping", "pong"]
        .iter()
        .flat_map(|frame| ["count", "bytes"].map(|unit| rate(format!("{frame}_packet_{unit}_rate"), format!("app_{frame}_{unit}_total"))));
    counts.into_iter().chain(packets).chain(beats).collect()
}

/// Returns the members of `/metrics/cluster`. The members for traffic between nodes are null on a single node.
pub fn cluster() -> Vec<Member> {
    let traffic = ["msg_ping", "msg", "channel_msg", "sendpacket", "msg_sync"]
        .iter()
        .flat_map(|what| ["incoming_count", "incoming_bytes", "outgoing_count", "outgoing_bytes"].map(|which| format!("{what}_{which}")));
    let proposals = ["count", "failed_count", "latency_over_500ms", "latency_under_500ms"].map(|which| format!("channel_propose_{which}"));
    let rate = |name: String| by_node(&format!("{name}_rate"), &format!("rate(cluster_{name}_total[1m])"));
    let active = by_node("channel_active_count", "cluster_channel_active_count");
    proposals.into_iter().chain(traffic).map(rate).chain([active]).collect()
}

/// Returns the members of `/metrics/system`, for all processes of a node together.
pub fn system() -> Vec<Member> {
    let mut members: Vec<_> = ["intranet_incoming", "intranet_outgoing", "extranet_incoming", "extranet_outgoing"]
        .map(|way| by_node(&format!("{way}_bytes_rate"), &format!("rate(system_{way}_bytes_total[1m])")))
        .into();
    members.push(by_node("memstats_alloc_bytes", "process_resident_memory_bytes"));
    members.push(by_node("goroutines", "process_threads"));
    // Always null: there is no garbage collector.
    members.push(by_node("gc_duration_seconds_count", "increase(go_gc_duration_seconds_count[1m])"));
    members.push(by_node("cpu_percent", "100 * rate(process_cpu_seconds_total[1m])"));
    members.push(Member { name: "filefd_allocated".to_owned(), question: "sum(process_open_fds)".to_owned(), kind: Kind::Number });
    members
}

fn by_node(name: &str, series: &str) -> Member {
    Member { name: name.to_owned(), question: format!("sum by (id) ({series})"), kind: Kind::ByNode }
}

/// Returns a chart of the last `latest` seconds (0: 300), sorted by time. If Prometheus does not answer a query, its values are missing and the log
/// says why.
pub async fn chart(url: &str, members: Vec<Member>, latest: u64, now_s: u64) -> Vec<Value> {
    if url.is_empty() {
        return Vec::new();
    }
    let client = match build(&[url], || Client::builder().timeout(CHART_DEADLINE).no_proxy()) {
        Ok(client) => client,
        Err(err) => {
            tracing::warn!(%err, "no HTTP client for charts");
            return Vec::new();
        }
    };
    let latest = if latest == 0 { LATEST_S } else { latest.min(LATEST_MAX_S) };
    let answers = join_all(members.iter().map(|member| ask(&client, url, &member.question, latest, now_s))).await;
    let mut failed = None;
    let answers = answers.into_iter().map(|answer| answer.map_err(|err| failed = Some(err)).unwrap_or_default()).collect();
    if let Some(err) = failed {
        let cause = std::error::Error::source(&err).map(ToString::to_string);
        tracing::warn!(%err, cause, "trace.prometheusApiUrl does not answer");
    }
    draw(&members, answers)
}

/// Answer of Prometheus to a range query.
#[derive(Debug, Default, Deserialize)]
struct Answer {
    data: Data,
}

#[derive(Debug, Default, Deserialize)]
struct Data {
    #[serde(default)]
    result: Vec<Series>,
}

/// Values of one combination of labels.
#[derive(Debug, Default, Deserialize)]
struct Series {
    #[serde(default)]
    metric: BTreeMap<String, String>,
    /// Pairs of seconds since 1970 and the value as text.
    #[serde(default)]
    values: Vec<(f64, String)>,
}

/// Error of a query.
#[derive(Debug, thiserror::Error)]
enum ChartError {
    #[error("http")]
    Http(#[source] reqwest::Error),
    #[error("it is not an answer of Prometheus")]
    Json(#[from] serde_json::Error),
    #[error("more than {CHART_BYTES_MAX} bytes")]
    Long,
}

impl From<reqwest::Error> for ChartError {
    /// Removes the URL, which may contain a key.
    fn from(err: reqwest::Error) -> Self {
        Self::Http(err.without_url())
    }
}

async fn ask(client: &Client, url: &str, question: &str, latest: u64, now_s: u64) -> Result<Vec<Series>, ChartError> {
    let step = Duration::from_secs((latest / POINTS).max(1)).as_secs().to_string();
    let query = form_urlencoded::Serializer::new(String::new())
        .append_pair("query", question)
        .append_pair("start", &now_s.saturating_sub(latest).to_string())
        .append_pair("end", &now_s.to_string())
        .append_pair("step", &step)
        .finish();
    let request = client.get(format!("{}/api/v1/query_range?{query}", url.trim_end_matches('/')));
    let mut response = request.send().await?.error_for_status()?;
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await? {
        body.extend_from_slice(&chunk);
        if body.len() > CHART_BYTES_MAX {
            return Err(ChartError::Long);
        }
    }
    Ok(serde_json::from_slice::<Answer>(&body)?.data.result)
}

/// Creates one object for each time that occurs in any series.
fn draw(members: &[Member], answers: Vec<Vec<Series>>) -> Vec<Value> {
    let blank = |member: &Member| {
        let value = match member.kind {
            Kind::Whole => json!(0),
            Kind::Number => json!(0.0),
            Kind::ByNode => Value::Null,
        };
        (member.name.clone(), value)
    };
    let mut points: BTreeMap<u64, Map<String, Value>> = BTreeMap::new();
    for (member, series) in members.iter().zip(answers) {
        for Series { metric, values } in series {
            let node = metric.get("id");
            if node.is_none() && member.kind == Kind::ByNode {
                continue;
            }
            for (at, value) in values {
                let Some(value) = value.parse::<f64>().ok().filter(|value| value.is_finite()) else { continue };
                let point = points.entry(whole(at)).or_insert_with(|| members.iter().map(blank).collect());
                let Some(place) = point.get_mut(&member.name) else { continue };
                match (member.kind, place) {
                    (Kind::Whole, place) => *place = json!(whole(value)),
                    (Kind::Number, place) => *place = json!(value),
                    (Kind::ByNode, Value::Array(nodes)) => nodes.push(json!({"label": node, "value": value})),
                    (Kind::ByNode, place) => *place = json!([{"label": node, "value": value}]),
                }
            }
        }
    }
    let stamped = |(at, mut point): (u64, Map<String, Value>)| {
        point.insert("timestamp".to_owned(), json!(at));
        Value::Object(point)
    };
    points.into_iter().map(stamped).collect()
}

#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a float is cut to the range of the type")]
fn whole(value: f64) -> u64 {
    value as u64
}

#[cfg(test)]
mod tests {
    use axum::Router;
    use axum::extract::RawQuery;
    use axum::routing::get;
    use parking_lot::Mutex;
    use std::sync::Arc;

    use super::*;

    /// A Prometheus that has values of two nodes, at two times, and none of a garbage collector.
    async fn prometheus(asked: Arc<Mutex<Vec<String>>>) -> String {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let answer = move |RawQuery(query): RawQuery| {
            let query = query.unwrap();
            let result = if query.contains("go_gc") {
                json!([])
            } else if query.contains("by+%28id%29") {
                json!([{"metric": {"id": "1"}, "values": [[20, "2"], [10, "1.5"]]}, {"metric": {}, "values": [[10, "9"]]},
                       {"metric": {"id": "2"}, "values": [[10, "NaN"], [20, "3"]]}])
            } else {
                json!([{"metric": {}, "values": [[10, "4.0"]]}])
            };
            asked.lock().push(query);
            async move { json!({"status": "success", "data": {"resultType": "matrix", "result": result}}).to_string() }
        };
        tokio::spawn(async move { axum::serve(listener, Router::new().route("/api/v1/query_range", get(answer))).await });
        url
    }

    #[tokio::test]
    async fn values_of_all_series_meet_at_their_times() {
        let asked = Arc::default();
        let url = prometheus(Arc::clone(&asked)).await;
        let system = chart(&url, system(), 600, 1000).await;
        assert_eq!((system.len(), &system[0]["timestamp"]), (2, &json!(10)));
        assert_eq!(system[0]["goroutines"], json!([{"label": "1", "value": 1.5}]));
        assert_eq!(system[1]["cpu_percent"], json!([{"label": "1", "value": 2.0}, {"label": "2", "value": 3.0}]));
        assert_eq!((&system[0]["filefd_allocated"], &system[0]["gc_duration_seconds_count"]), (&json!(4.0), &Value::Null));
        assert!(asked.lock().iter().all(|query| query.ends_with("start=400&end=1000&step=20")));
        let app = chart(&url, app(23), 0, 1000).await;
        assert_eq!((&app[0]["conn_count"], &app[0]["pong_packet_bytes_rate"]), (&json!(4), &json!(4.0)));
        assert!(asked.lock().iter().any(|query| query.contains("app_conn_count_total%7Bid%3D%2223%22%7D")));
    }

    #[tokio::test]
    async fn there_is_no_chart_without_prometheus() {
        assert!(chart("", app(0), 0, 1000).await.is_empty());
        assert!(chart("http://127.0.0.1:1", cluster(), 0, 1000).await.is_empty());
    }
}
