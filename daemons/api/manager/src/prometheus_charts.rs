//! Charts of the manager (`original-metrics.md` §6), made from this server's own metrics, which Prometheus has
//! collected.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use reqwest::Client;
use serde::Deserialize;
use serde_json::{Map, Value, json};
use wk_backends::webhook::sender::build_client;

use crate::limits::{CHART_BYTES_MAX, CHART_TIMEOUT};

/// Approximate number of values in a chart.
const POINTS: u64 = 30;
/// Default time span of a chart. Unit: s.
const DEFAULT_SPAN_S: u64 = 300;
/// Maximum time span. Unit: s.
const SPAN_S_MAX: u64 = 366 * 86_400;

/// Value type of a field.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ValueKind {
    /// An integer.
    Integer,
    Float,
    /// One number for each node: `[{"label":"1001","value":1.5}]`. Null if there is none.
    ByNode,
}

/// One field of a chart's JSON points, with the Prometheus query for its values.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChartField {
    name: String,
    promql: String,
    kind: ValueKind,
}

/// Returns the fields of `/metrics/app`, for one node or for all together (0).
pub fn app_fields(node_id: u64) -> Vec<ChartField> {
    let node = if node_id == 0 { String::new() } else { format!("{{id=\"{node_id}\"}}") };
    let counts = ["conn", "online_user", "online_device"].map(|name| ChartField {
        name: format!("{name}_count"),
        promql: format!("sum(app_{name}_count_total{node})"),
        kind: ValueKind::Integer,
    });
    let rate = |name: String, metric: String| ChartField {
        name,
        promql: format!("sum(rate({metric}{node}[1m]))"),
        kind: ValueKind::Float,
    };
    let frames = ["send", "sendack", "recv", "recvack", "conn", "connack"];
    let packets = frames.iter().flat_map(|frame| {
        ["count", "bytes"]
            .map(|unit| rate(format!("{frame}_packet_{unit}_rate"), format!("app_{frame}_packet_{unit}_total")))
    });
    let heartbeats = ["ping", "pong"].iter().flat_map(|frame| {
        ["count", "bytes"].map(|unit| rate(format!("{frame}_packet_{unit}_rate"), format!("app_{frame}_{unit}_total")))
    });
    counts.into_iter().chain(packets).chain(heartbeats).collect()
}

/// Returns the fields of `/metrics/cluster`. The fields for traffic between nodes are null on a single node.
pub fn cluster_fields() -> Vec<ChartField> {
    let traffic = ["msg_ping", "msg", "channel_msg", "sendpacket", "msg_sync"].iter().flat_map(|traffic_kind| {
        ["incoming_count", "incoming_bytes", "outgoing_count", "outgoing_bytes"]
            .map(|suffix| format!("{traffic_kind}_{suffix}"))
    });
    let proposals = ["count", "failed_count", "latency_over_500ms", "latency_under_500ms"]
        .map(|suffix| format!("channel_propose_{suffix}"));
    let rate = |name: String| by_node(&format!("{name}_rate"), &format!("rate(cluster_{name}_total[1m])"));
    let active = by_node("channel_active_count", "cluster_channel_active_count");
    proposals.into_iter().chain(traffic).map(rate).chain([active]).collect()
}

/// Returns the fields of `/metrics/system`, for all processes of a node together.
pub fn system_fields() -> Vec<ChartField> {
    let mut fields: Vec<_> = ["intranet_incoming", "intranet_outgoing", "extranet_incoming", "extranet_outgoing"]
        .map(|direction| {
            by_node(&format!("{direction}_bytes_rate"), &format!("rate(system_{direction}_bytes_total[1m])"))
        })
        .into();
    fields.push(by_node("memstats_alloc_bytes", "process_resident_memory_bytes"));
    fields.push(by_node("goroutines", "process_threads"));
    // Always null: there is no garbage collector.
    fields.push(by_node("gc_duration_seconds_count", "increase(go_gc_duration_seconds_count[1m])"));
    fields.push(by_node("cpu_percent", "100 * rate(process_cpu_seconds_total[1m])"));
    fields.push(ChartField {
        name: "filefd_allocated".to_owned(),
        promql: "sum(process_open_fds)".to_owned(),
        kind: ValueKind::Float,
    });
    fields
}

fn by_node(name: &str, series: &str) -> ChartField {
    ChartField { name: name.to_owned(), promql: format!("sum by (id) ({series})"), kind: ValueKind::ByNode }
}

/// Returns a chart of the last `span_s` seconds (0: 300), sorted by time. If Prometheus does not answer a query, its
/// values are missing and the log says why.
pub async fn query_chart(url: &str, fields: Vec<ChartField>, span_s: u64, now_s: u64) -> Vec<Value> {
    if url.is_empty() {
        return Vec::new();
    }
    let client = match build_client(&[url], || Client::builder().timeout(CHART_TIMEOUT).no_proxy()) {
        Ok(client) => client,
        Err(err) => {
            tracing::warn!(%err, "no HTTP client for charts");
            return Vec::new();
        }
    };
    let span_s = if span_s == 0 { DEFAULT_SPAN_S } else { span_s.min(SPAN_S_MAX) };
    let responses = join_all(fields.iter().map(|field| query_range(&client, url, &field.promql, span_s, now_s))).await;
    let mut last_error = None;
    let responses = responses
        .into_iter()
        .map(|response| response.map_err(|err| last_error = Some(err)).unwrap_or_default())
        .collect();
    if let Some(err) = last_error {
        let cause = std::error::Error::source(&err).map(ToString::to_string);
        tracing::warn!(%err, cause, "trace.prometheusApiUrl does not answer");
    }
    merge_series(&fields, responses)
}

/// Answer of Prometheus to a range query.
#[derive(Debug, Default, Deserialize)]
struct RangeResponse {
    data: RangeData,
}

#[derive(Debug, Default, Deserialize)]
struct RangeData {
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
    TooLarge,
}

impl From<reqwest::Error> for ChartError {
    /// Removes the URL, which may contain a key.
    fn from(err: reqwest::Error) -> Self {
        Self::Http(err.without_url())
    }
}

async fn query_range(
    client: &Client,
    url: &str,
    promql: &str,
    span_s: u64,
    now_s: u64,
) -> Result<Vec<Series>, ChartError> {
    let step = Duration::from_secs((span_s / POINTS).max(1)).as_secs().to_string();
    let query = form_urlencoded::Serializer::new(String::new())
        .append_pair("query", promql)
        .append_pair("start", &now_s.saturating_sub(span_s).to_string())
        .append_pair("end", &now_s.to_string())
        .append_pair("step", &step)
        .finish();
    let request = client.get(format!("{}/api/v1/query_range?{query}", url.trim_end_matches('/')));
    let mut response = request.send().await?.error_for_status()?;
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await? {
        body.extend_from_slice(&chunk);
        if body.len() > CHART_BYTES_MAX {
            return Err(ChartError::TooLarge);
        }
    }
    Ok(serde_json::from_slice::<RangeResponse>(&body)?.data.result)
}

/// Creates one object for each time that occurs in any series.
fn merge_series(fields: &[ChartField], responses: Vec<Vec<Series>>) -> Vec<Value> {
    let mut points: BTreeMap<u64, Map<String, Value>> = BTreeMap::new();
    for (field, series) in fields.iter().zip(responses) {
        for Series { metric, values } in series {
            let node = metric.get("id");
            if node.is_none() && field.kind == ValueKind::ByNode {
                continue;
            }
            for (timestamp, value) in values {
                let Some(value) = value.parse::<f64>().ok().filter(|value| value.is_finite()) else { continue };
                let point = points.entry(to_u64(timestamp)).or_insert_with(|| fields.iter().map(blank_entry).collect());
                let Some(entry) = point.get_mut(&field.name) else { continue };
                match (field.kind, entry) {
                    (ValueKind::Integer, entry) => *entry = json!(to_u64(value)),
                    (ValueKind::Float, entry) => *entry = json!(value),
                    (ValueKind::ByNode, Value::Array(nodes)) => nodes.push(json!({"label": node, "value": value})),
                    (ValueKind::ByNode, entry) => *entry = json!([{"label": node, "value": value}]),
                }
            }
        }
    }
    points.into_iter().map(with_timestamp).collect()
}

fn with_timestamp((timestamp, mut point): (u64, Map<String, Value>)) -> Value {
    point.insert("timestamp".to_owned(), json!(timestamp));
    Value::Object(point)
}

fn blank_entry(field: &ChartField) -> (String, Value) {
    let value = match field.kind {
        ValueKind::Integer => json!(0),
        ValueKind::Float => json!(0.0),
        ValueKind::ByNode => Value::Null,
    };
    (field.name.clone(), value)
}

#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a float is cut to the range of the type")]
fn to_u64(value: f64) -> u64 {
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
    async fn fake_prometheus(queries: Arc<Mutex<Vec<String>>>) -> String {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let handler = move |RawQuery(query): RawQuery| {
            let query = query.unwrap();
            let result = if query.contains("go_gc") {
                json!([])
            } else if query.contains("by+%28id%29") {
                json!([{"metric": {"id": "1"}, "values": [[20, "2"], [10, "1.5"]]},
                    {"metric": {}, "values": [[10, "9"]]},
                       {"metric": {"id": "2"}, "values": [[10, "NaN"], [20, "3"]]}])
            } else {
                json!([{"metric": {}, "values": [[10, "4.0"]]}])
            };
            queries.lock().push(query);
            async move { json!({"status": "success", "data": {"resultType": "matrix", "result": result}}).to_string() }
        };
        tokio::spawn(
            async move { axum::serve(listener, Router::new().route("/api/v1/query_range", get(handler))).await },
        );
        url
    }

    #[tokio::test]
    async fn series_are_merged_by_timestamp() {
        let queries = Arc::default();
        let url = fake_prometheus(Arc::clone(&queries)).await;
        let system = query_chart(&url, system_fields(), 600, 1000).await;
        assert_eq!((system.len(), &system[0]["timestamp"]), (2, &json!(10)));
        assert_eq!(system[0]["goroutines"], json!([{"label": "1", "value": 1.5}]));
        assert_eq!(system[1]["cpu_percent"], json!([{"label": "1", "value": 2.0}, {"label": "2", "value": 3.0}]));
        assert_eq!(
            (&system[0]["filefd_allocated"], &system[0]["gc_duration_seconds_count"]),
            (&json!(4.0), &Value::Null)
        );
        assert!(queries.lock().iter().all(|query| query.ends_with("start=400&end=1000&step=20")));
        let app = query_chart(&url, app_fields(23), 0, 1000).await;
        assert_eq!((&app[0]["conn_count"], &app[0]["pong_packet_bytes_rate"]), (&json!(4), &json!(4.0)));
        assert!(queries.lock().iter().any(|query| query.contains("app_conn_count_total%7Bid%3D%2223%22%7D")));
    }

    #[tokio::test]
    async fn chart_is_empty_without_prometheus() {
        assert!(query_chart("", app_fields(0), 0, 1000).await.is_empty());
        assert!(query_chart("http://127.0.0.1:1", cluster_fields(), 0, 1000).await.is_empty());
    }
}
