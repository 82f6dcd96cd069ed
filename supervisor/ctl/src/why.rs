//! `wkctl why`: explains the state of one instance. Without a name, it chooses one that keeps the node from being
//! ready.

use std::fmt::Write as _;

use serde_json::json;
use wk_proto::node::v1::State;
use wk_proto::supervisor::v1 as pb;
use wk_types::Exit;

use crate::cli::OutputFormat;
use crate::client::Client;
use crate::crash_report;
use crate::failure::Failure;
use crate::humanize::format_duration;
use crate::json;
use crate::paint::Paint;

pub(crate) async fn run(
    mut client: Client,
    name: Option<String>,
    output: OutputFormat,
    paint: Paint,
) -> Result<Exit, Failure> {
    let mut stopped = Vec::new();
    let name = match name {
        Some(name) => name,
        None => {
            let instances = client.status(pb::StatusRequest::default()).await?.into_inner().instances;
            let unwanted = instances.iter().filter(|instance| !instance.wanted && !instance.removed);
            stopped.extend(unwanted.map(|instance| instance.name.clone()));
            match find_culprit(&instances) {
                Some(name) => name,
                None if stopped.is_empty() => return json::print_success(output, &describe_ready(&instances)),
                None => return json::print_success(output, &describe_stopped(&stopped, instances.len())),
            }
        }
    };
    let reply = client.why(pb::WhyRequest { name }).await?.into_inner();
    if reply.code != 0 {
        return Err(Failure::with_code(reply.code, reply.message));
    }
    let value = json::merge(&reply, json!({ "instance": reply.instance.as_ref().map(json::instance_json) }));
    json::print(output, &value, reply.chain.iter().map(|l| l.name.as_str()).collect(), || {
        let note = if stopped.is_empty() { String::new() } else { format!("stopped: {}\n\n", stopped.join(", ")) };
        note + &render_explanation(&reply, paint)
    })
}

/// Text for a ready node. A restart is so quick that most crashes are over when somebody asks.
fn describe_ready(instances: &[pb::InstanceStatus]) -> String {
    let text = "all processes are ready; `wkctl status` shows more about the node";
    let crashed = instances.iter().filter(|instance| instance.restarts > 0);
    match crashed.min_by_key(|instance| instance.last_restart_ms_ago) {
        Some(instance) => format!("{text}, and `wkctl why {}` its last crash", instance.name),
        None => text.to_owned(),
    }
}

/// Text for a node whose other processes are ready.
fn describe_stopped(stopped: &[String], total: usize) -> String {
    if stopped.len() == total {
        return format!("the node is stopped: none of its {total} processes runs; `wkctl start` starts them");
    }
    format!(
        "{} of {total} processes were stopped: {}; `wkctl events` shows by whom, and `wkctl start` starts them",
        stopped.len(),
        stopped.join(", ")
    )
}

/// Finds an instance that should run but is not ready. Prefers one that is not just waiting for another.
fn find_culprit(instances: &[pb::InstanceStatus]) -> Option<String> {
    let not_ready = instances.iter().filter(|instance| instance.wanted && instance.state() != State::Ready);
    not_ready.min_by_key(|instance| instance.state() == State::Waiting).map(|instance| instance.name.clone())
}

fn render_explanation(reply: &pb::WhyReply, paint: Paint) -> String {
    let mut text = String::new();
    let instance = reply.instance.clone().unwrap_or_default();
    // Writing to a string cannot fail.
    let mut push_line = |line: String| writeln!(text, "{line}").unwrap_or_default();
    for (depth, link) in reply.chain.iter().enumerate() {
        let arrow = if depth == 0 { String::new() } else { format!("{}└─ ", "   ".repeat(depth - 1)) };
        let reason = match (depth, link.why.is_empty()) {
            (0, _) => crate::status_table::instance_reason(&instance),
            (_, true) => String::new(),
            _ => link.why.clone(),
        };
        let sep = if reason.is_empty() { "" } else { ": " };
        push_line(format!(
            "{arrow}{} {}{sep}{reason}",
            paint.bold(&link.name),
            paint.for_state(&link.state, &link.state)
        ));
    }
    push_line(String::new());
    if instance.pid != 0 {
        push_line(format!(
            "process       pid {}, generation {}, up {}",
            instance.pid,
            instance.generation,
            format_duration(instance.up_ms)
        ));
    } else {
        push_line(format!("process       none, last generation {}", instance.generation));
    }
    if !instance.fallback.is_empty() {
        let version = &instance.fallback;
        push_line(format!("program       {version}, until the node stops: install a working one, then `wkctl roll`"));
    }
    match &reply.last_exit {
        Some(exit) => push_line(format!(
            "last end      {}; generation {}, after {}, {} ago",
            exit.text,
            exit.generation,
            format_duration(exit.up_ms),
            format_duration(exit.ago_ms)
        )),
        None => push_line("last end      none yet".into()),
    }
    let crash_loop_note = if instance.crash_loop { "; crash loop" } else { "" };
    push_line(format!(
        "restarts      {}, the backoff is at step {}{crash_loop_note}",
        instance.restarts, reply.crashes
    ));
    if instance.lease_restarts > 0 {
        let count = instance.lease_restarts;
        push_line(format!("              and {count} after a lost lease or a failover: see `wkctl nodes`"));
    }
    let delays: Vec<String> = reply.backoff_ms.iter().map(|ms| format_delay(*ms)).collect();
    push_line(format!("next delays   {} …{}", delays.join(", "), format_backoff_policy(reply)));
    match reply.next_attempt_ms {
        Some(ms) => push_line(format!("next attempt  in {}", format_delay(ms))),
        None => push_line("next attempt  none is due".into()),
    }
    for line in crash_report::render_with_log(&instance.name, reply.last_crash.as_ref(), &reply.log_tail) {
        push_line(line);
    }
    text.trim_end().to_owned()
}

/// Jitter of the backoff, and when crashes are forgotten. Empty if the supervisor does not report them.
fn format_backoff_policy(reply: &pb::WhyReply) -> String {
    let Some(jitter) = reply.backoff_jitter else { return String::new() };
    let Some(reset) = reply.backoff_reset_ms else { return String::new() };
    format!(" (±{} %, reset after {} of being ready)", (jitter * 1000.0).round() / 10.0, format_delay(reset))
}

fn format_delay(ms: u64) -> String {
    if (1..100).contains(&ms) {
        return format!("{ms} ms");
    }
    if ms < 60_000 && !ms.is_multiple_of(1000) {
        format!("{}.{} s", ms / 1000, ms % 1000 / 100)
    } else {
        format!("{} s", ms / 1000)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_instance_is_the_root_cause() {
        let instance = |name: &str, state: State, wanted| pb::InstanceStatus {
            name: name.into(),
            state: state.into(),
            wanted,
            ..pb::InstanceStatus::default()
        };
        let ready = instance("cluster@0", State::Ready, true);
        let waiting = instance("api@0", State::Waiting, true);
        let stopped = instance("plugin-host@0", State::Down, false);
        let crashed = instance("gateway@0", State::Backoff, true);
        assert_eq!(
            find_culprit(&[ready.clone(), waiting.clone(), stopped.clone(), crashed]).as_deref(),
            Some("gateway@0")
        );
        assert_eq!(find_culprit(&[ready.clone(), waiting]).as_deref(), Some("api@0"));
        assert_eq!(find_culprit(&[ready, stopped]), None);
    }

    #[test]
    fn shows_chain_last_exit_backoff_and_log() {
        let link = |name: &str, state: &str, reason: &str| pb::WhyLink {
            name: name.into(),
            state: state.into(),
            why: reason.into(),
        };
        let reply = pb::WhyReply {
            instance: Some(pb::InstanceStatus {
                name: "api@0".into(),
                why: "waits for gateway@0".into(),
                generation: 3,
                ..Default::default()
            }),
            chain: vec![
                link("api@0", "waiting", "waits for gateway@0"),
                link("gateway@0", "backoff", "exit 1; next try in 3.0 s"),
            ],
            last_exit: Some(pb::LastExit {
                generation: 2,
                code: Some(1),
                up_ms: 400,
                ago_ms: 12_000,
                text: "exit 1".into(),
                ..Default::default()
            }),
            log_tail: vec!["boom".into()],
            backoff_ms: vec![400, 800, 1600],
            crashes: 2,
            next_attempt_ms: Some(3100),
            backoff_jitter: Some(0.125),
            backoff_reset_ms: Some(90_000),
            ..Default::default()
        };
        let text = render_explanation(&reply, Paint { enabled: false });
        let expected_parts = [
            "api@0 waiting: waits for gateway@0\n└─ gateway@0 backoff: exit 1; next try in 3.0 s",
            "last end      exit 1; generation 2, after 400ms, 12s ago",
            "next delays   0.4 s, 0.8 s, 1.6 s … (±12.5 %, reset after 90 s of being ready)",
            "next attempt  in 3.1 s",
            "  | boom",
        ];
        for part in expected_parts {
            assert!(text.contains(part), "{part} is missing in\n{text}");
        }
    }
}
