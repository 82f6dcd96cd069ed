//! Benchmark of what apps request when they are opened: login, conversations, commands, history. It measures the CPU
//! time of all processes of the server for one request. With `--original` or `--against`, the original server or
//! another build gets the same requests in turns.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Map, Value, json};
use xtask::steps::spinner;

use super::Bench;
use super::http::{HttpClient, READY_TIMEOUT};
use super::idle::IdleClients;
use super::node::BenchNode;
use super::original::OriginalServer;
use super::procfs::{Pids, total_cpu_ns};
use super::series::{Series, as_f64, round};
use super::startup::sleep;

/// Number of groups of each measured user.
const GROUP_COUNTS: [usize; 3] = [20, 200, 1_000];
/// Number of messages in the group whose history is read. The other groups have one message.
const HISTORY_MESSAGES: usize = 15;
/// Number of requests or logins in one measurement.
const REQUESTS: u64 = 200;
/// Groups whose history is read when an app is opened.
const HISTORY_REQUESTS: f64 = 3.0;
/// A sync repeats the changes of 5 s before its version. The caches round to seconds.
const SYNC_OVERLAP: Duration = Duration::from_secs(6);
/// Duration of the measurement of an idle server.
const IDLE_TIME: Duration = Duration::from_secs(3);

/// A server that is measured.
struct BenchTarget {
    name: &'static str,
    http: HttpClient,
    api: String,
    tcp: String,
    pids: Pids,
    /// CPU time without requests. Unit: ns per second.
    idle_ns_per_s: f64,
}

/// Path and body of each request, by its name in the results.
type Requests = BTreeMap<String, (&'static str, Value)>;

impl Bench {
    /// CPU time for each kind of request, and for one app launch with 200 groups.
    pub(super) fn app_launch(&self, original: Option<&Path>, baseline: Option<&Path>) -> anyhow::Result<()> {
        self.with_node("opening", &self.config, |node| {
            let ours = BenchTarget::for_node("opening", node)?;
            if let Some(program) = original {
                let server = OriginalServer::start(program, self.data_dir("original"), "tokenAuthOn: false")?;
                let theirs =
                    BenchTarget::new("opening-original", server.api.clone(), server.tcp.clone(), server.pids())?;
                self.measure_servers(vec![ours, theirs])
            } else if let Some(bin_dir) = baseline {
                self.with_custom_node(
                    "against",
                    |other| self.measure_servers(vec![ours, BenchTarget::for_node("opening-against", other)?]),
                    |dir| BenchNode::start(bin_dir, dir, &self.config),
                )
            } else {
                self.measure_servers(vec![ours])
            }
        })
    }

    /// Measures the servers in turns. For two servers, also prints the ratios of their medians.
    fn measure_servers(&self, targets: Vec<BenchTarget>) -> anyhow::Result<()> {
        let mut servers = Vec::new();
        for mut server in targets {
            let progress = spinner(&format!("{}: {} groups with messages", server.name, GROUP_COUNTS[2]));
            let requests = server.populate()?;
            server.idle_ns_per_s = server.cpu_ns(|_| {
                sleep(IDLE_TIME);
                Ok(())
            })? / IDLE_TIME.as_secs_f64();
            progress.finish_and_clear();
            let series = Series::new(server.name);
            servers.push((server, requests, series));
        }
        for round in 0..self.runs {
            self.run_round(round, &mut servers)?;
        }
        let medians = servers.into_iter().map(|(.., series)| series.finish()).collect::<anyhow::Result<Vec<_>>>()?;
        if let [ours, theirs] = &medians[..] {
            Series::new("opening-ratio").add(ratios(ours, theirs))?;
        }
        Ok(())
    }

    /// Measures each kind of request on all servers, one after the other.
    fn run_round(&self, round_index: u32, servers: &mut [(BenchTarget, Requests, Series)]) -> anyhow::Result<()> {
        let mut lines = vec![Map::new(); servers.len()];
        let kinds: Vec<String> =
            servers.first().map(|(_, requests, _)| requests.keys().cloned().collect()).unwrap_or_default();
        for kind in &kinds {
            for ((server, requests, _), line) in servers.iter_mut().zip(&mut lines) {
                let (path, body) = requests.get(kind).context("all servers get the same requests")?;
                let progress = spinner(&format!("{}: {kind}", server.name));
                // Servers close connections that are idle for long. The first request on a new one costs more, so it is
                // not measured.
                server.http = HttpClient::connect(&server.api)?;
                server.http.post(path, body)?;
                let cpu_ns = server.cpu_ns(|http| (0..REQUESTS).try_for_each(|_| http.post(path, body).map(drop)))?;
                progress.finish_and_clear();
                line.insert(format!("{kind}_us"), json!(round(cpu_ns / as_f64(REQUESTS) / 1e3)));
            }
        }
        for ((server, _, series), mut line) in servers.iter_mut().zip(lines) {
            let address = server.tcp.clone();
            let mut clients = IdleClients::default();
            let mut opened = 0;
            let logins = usize::try_from(REQUESTS)?;
            let cpu_ns = server.cpu_ns(|_| {
                opened = self.open_idle_conns(
                    &address,
                    "tcp",
                    usize::try_from(round_index)? * logins,
                    logins,
                    &mut clients,
                )?;
                Ok(())
            })?;
            line.insert("login_us".into(), json!(round(cpu_ns / as_f64(opened.max(1) as u64) / 1e3)));
            let us = |kind: &str| line.get(&format!("{kind}_us")).and_then(Value::as_f64).unwrap_or(0.0);
            let total_us =
                us("login") + us("conversations_200") + us("commands_200") + HISTORY_REQUESTS * us("history");
            line.insert("opening_200_us".into(), json!(round(total_us)));
            series.add(Value::Object(line))?;
        }
        Ok(())
    }
}

impl BenchTarget {
    fn new(name: &'static str, api: String, tcp: String, pids: Pids) -> anyhow::Result<Self> {
        Ok(Self { name, http: HttpClient::connect(&api)?, api, tcp, pids, idle_ns_per_s: 0.0 })
    }

    fn for_node(name: &'static str, node: &BenchNode) -> anyhow::Result<Self> {
        Self::new(name, node.address("api")?, node.address("tcp")?, node.pids())
    }

    /// CPU time that `work` costs the server, without what it needs when idle. Unit: ns.
    fn cpu_ns(&mut self, work: impl FnOnce(&mut HttpClient) -> anyhow::Result<()>) -> anyhow::Result<f64> {
        let before = total_cpu_ns(&self.pids);
        let start = Instant::now();
        work(&mut self.http)?;
        Ok(as_f64(total_cpu_ns(&self.pids).saturating_sub(before)) - self.idle_ns_per_s * start.elapsed().as_secs_f64())
    }

    /// Creates the groups and their messages. Returns the requests to measure. Except for the first syncs, they are
    /// those of apps that are already up to date.
    fn populate(&mut self) -> anyhow::Result<Requests> {
        for group in 0..GROUP_COUNTS[2] {
            let readers = GROUP_COUNTS.iter().filter(|size| group < **size).map(|size| format!("reader{size}"));
            let members: Vec<String> = readers.chain(["speaker".to_owned()]).collect();
            self.http.post_with_retry(
                "/channel",
                &json!({"channel_id": format!("g{group}"), "channel_type": 2, "subscribers": members}),
            )?;
            let message = json!({
                "header": {"red_dot": 1}, "from_uid": "speaker", "channel_id": format!("g{group}"), "channel_type": 2,
                    "payload": "eHh4".repeat(36),
            });
            let messages = if group == 0 { HISTORY_MESSAGES } else { 1 };
            (0..messages).try_for_each(|_| self.http.post_with_retry("/message/send", &message))?;
        }
        let mut requests = self.populate_new_devices()?;
        sleep(SYNC_OVERLAP);
        for size in GROUP_COUNTS {
            let uid = format!("reader{size}");
            let (version, last_seqs) = self.sync_position(&uid, size)?;
            let conversations = json!({"uid": uid, "version": version, "last_msg_seqs": last_seqs, "msg_count": 15});
            ensure!(self.http.post("/conversation/sync", &conversations)? == "[]", "{}: {uid} has news", self.name);
            requests.insert(format!("conversations_{size}"), ("/conversation/sync", conversations));
            requests.insert(format!("commands_{size}"), ("/message/sync", json!({"uid": uid, "limit": 100})));
        }
        let history =
            json!({"login_uid": "reader20", "channel_id": "g0", "channel_type": 2, "limit": 15, "pull_mode": 1});
        requests.insert("history".into(), ("/channel/messagesync", history));
        requests
            .insert("acknowledgement".into(), ("/message/syncack", json!({"uid": "reader20", "last_message_seq": 1})));
        Ok(requests)
    }

    /// Returns the first syncs of two users with 200 unread groups. Each group mentions the second user.
    fn populate_new_devices(&mut self) -> anyhow::Result<Requests> {
        let mut requests = Requests::new();
        for (uid, field) in [("plain", "ignored"), ("named", "mention")] {
            let payload = STANDARD.encode(json!({"type": 1, "content": "hello", field: {"uids": [uid]}}).to_string());
            for id in (0..GROUP_COUNTS[1]).map(|group| format!("{uid}{group}")) {
                let group = json!({"channel_id": id, "channel_type": 2, "subscribers": [uid, "speaker"]});
                self.http.post_with_retry("/channel", &group)?;
                let message = json!({"header": {"red_dot": 1}, "from_uid": "speaker", "channel_id": id,
                    "channel_type": 2, "payload": payload});
                self.http.post_with_retry("/message/send", &message)?;
            }
            self.sync_position(uid, GROUP_COUNTS[1])?;
            requests.insert(format!("first_sync_{uid}"), ("/conversation/sync", json!({"uid": uid, "msg_count": 1})));
        }
        Ok(requests)
    }

    /// Version and newest sequences, as clients send them. Conversations appear a moment after their messages.
    fn sync_position(&mut self, uid: &str, size: usize) -> anyhow::Result<(i64, String)> {
        let start = Instant::now();
        loop {
            let response: Value =
                serde_json::from_str(&self.http.post("/conversation/sync", &json!({"uid": uid, "msg_count": 1}))?)?;
            let conversations = response.as_array().context("conversations are a list")?;
            if conversations.len() == size {
                let version = conversations.iter().filter_map(|conversation| conversation["version"].as_i64()).max();
                let last_seqs = conversations.iter().filter_map(format_last_seq).collect::<Vec<_>>().join("|");
                return Ok((version.context("conversations have a version")?, last_seqs));
            }
            ensure!(start.elapsed() < READY_TIMEOUT, "{}: {uid} has {} conversations", self.name, conversations.len());
        }
    }
}

fn format_last_seq(conversation: &Value) -> Option<String> {
    Some(format!("{}:2:{}", conversation["channel_id"].as_str()?, conversation["last_msg_seq"]))
}

/// Ratio of our CPU time to that of the other server, for each kind of request.
fn ratios(ours: &Value, theirs: &Value) -> Value {
    let kinds = ours.as_object().into_iter().flatten().filter(|(kind, _)| kind.ends_with("_us"));
    let mut ratios = BTreeMap::new();
    for (kind, us) in kinds {
        if let Some(our_us) = us.as_f64()
            && let Some(their_us) = theirs.get(kind).and_then(Value::as_f64)
        {
            ratios.insert(kind.trim_end_matches("_us"), round(our_us / their_us));
        }
    }
    json!(ratios)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ratios_cover_only_cpu_fields() {
        let ours = json!({"history_us": 100.0, "runs": 3});
        let theirs = json!({"history_us": 400.0, "runs": 3});
        assert_eq!(ratios(&ours, &theirs), json!({"history": 0.25}));
    }
}
