//! `wkctl why`: explains the state of one instance. Without a name, it chooses one that keeps the node from being ready.

use std::fmt::Write as _;

use serde_json::json;
use wk_proto::node::v1::State;
use wk_proto::supervisor::v1 as pb;
use wk_types::Exit;

use crate::cli::Output;
use crate::failure::Failure;
use crate::json;
use crate::paint::Paint;
use crate::patient::Client;
use crate::text::age;

pub(crate) async fn run(mut client: Client, name: Option<String>, output: Output, paint: Paint) -> Result<Exit, Failure> {
    let name = match name {
        Some(name) => name,
        None => match at_fault(client.status(pb::StatusRequest::default()).await?.into_inner()) {
            Some(name) => name,
            None => return json::done(output, "all processes are ready; `wkctl status` shows more about the node"),
        },
    };
    let reply = client.why(pb::WhyRequest { name }).await?.into_inner();
    if reply.code != 0 {
        return Err(Failure::told(reply.code, reply.message));
    }
    let value = json::with(&reply, json!({ "instance": reply.instance.as_ref().map(json::instance) }));
    json::print(output, &value, reply.chain.iter().map(|l| l.name.as_str()).collect(), || text(&reply, paint))
}

/// Finds an instance that should run but is not ready. Prefers one that is not just waiting for another.
fn at_fault(snapshot: pb::Snapshot) -> Option<String> {
    let missing = snapshot.instances.into_iter().filter(|instance| instance.wanted && instance.state() != State::Ready);
    missing.min_by_key(|instance| instance.state() == State::Waiting).map(|instance| instance.name)
}

fn text(reply: &pb::WhyReply, paint: Paint) -> String {
    let mut text = String::new();
    let instance = reply.instance.clone().unwrap_or_default();
    // Writing to a string cannot fail.
    let mut add = |line: String| writeln!(text, "{line}").unwrap_or_default();
    for (depth, link) in reply.chain.iter().enumerate() {
        let arrow = if depth == 0 { String::new() } else { format!("{}└─ ", "   ".repeat(depth - 1)) };
        let why = match (depth, link.why.is_empty()) {
            (0, _) => crate::table::reason(&instance),
            (_, true) => String::new(),
            _ => link.why.clone(),
        };
        let sep = if why.is_empty() { "" } else { ": " };
        add(format!("{arrow}{} {}{sep}{why}", paint.strong(&link.name), paint.state(&link.state, &link.state)));
    }
    add(String::new());
    if instance.pid != 0 {
        add(format!("process       pid {}, generation {}, up {}", instance.pid, instance.generation, age(instance.up_ms)));
    } else {
        add(format!("process       none, last generation {}", instance.generation));
    }
    match &reply.last_exit {
        Some(exit) => {
            add(format!("last end      {}; generation {}, after {}, {} ago", exit.text, exit.generation, age(exit.up_ms), age(exit.ago_ms)))
        }
        None => add("last end      none yet".into()),
    }
    let flag = if instance.crash_loop { "; crash loop" } else { "" };
    add(format!("restarts      {}, the pause is at step {}{flag}", instance.restarts, reply.crashes));
    let pauses: Vec<String> = reply.backoff_ms.iter().map(|ms| age_exact(*ms)).collect();
    add(format!("next pauses   {} …{}", pauses.join(", "), reply_policy(reply)));
    match reply.next_attempt_ms {
        Some(ms) => add(format!("next attempt  in {}", age_exact(ms))),
        None => add("next attempt  none is due".into()),
    }
    if !reply.log_tail.is_empty() {
        add(format!("\nlast log lines of {}:", instance.name));
        for line in &reply.log_tail {
            add(format!("  | {line}"));
        }
    }
    text.trim_end().to_owned()
}

/// Jitter of the pauses, and when crashes are forgotten. Empty if the supervisor does not report them.
fn reply_policy(reply: &pb::WhyReply) -> String {
    let (Some(jitter), Some(reset)) = (reply.backoff_jitter, reply.backoff_reset_ms) else { return String::new() };
    format!(" (±{} %, forgotten after {} of ready)", (jitter * 1000.0).round() / 10.0, age_exact(reset))
}

fn age_exact(ms: u64) -> String {
    if (1..100).contains(&ms) {
        return format!("{ms} ms");
    }
    if ms < 60_000 && !ms.is_multiple_of(1000) { format!("{}.{} s", ms / 1000, ms % 1000 / 100) } else { format!("{} s", ms / 1000) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn without_a_name_it_explains_what_keeps_the_node_from_being_ready() {
        let instance = |name: &str, state: State, wanted| pb::InstanceStatus {
            name: name.into(),
            state: state.into(),
            wanted,
            ..pb::InstanceStatus::default()
        };
        let of = |instances: &[pb::InstanceStatus]| at_fault(pb::Snapshot { instances: instances.to_vec(), ..pb::Snapshot::default() });
        let (ready, waits) = (instance("cluster@0", State::Ready, true), instance("api@0", State::Waiting, true));
        let (off, crashed) = (instance("plugin-host@0", State::Down, false), instance("gateway@0", State::Backoff, true));
        assert_eq!(of(&[ready.clone(), waits.clone(), off.clone(), crashed]).as_deref(), Some("gateway@0"));
        assert_eq!(of(&[ready.clone(), waits]).as_deref(), Some("api@0"));
        assert_eq!(of(&[ready, off]), None);
    }

    #[test]
    fn tells_the_whole_story() {
        let link = |name: &str, state: &str, why: &str| pb::WhyLink { name: name.into(), state: state.into(), why: why.into() };
        let reply = pb::WhyReply {
            instance: Some(pb::InstanceStatus {
                name: "api@0".into(),
                why: "waits for gateway@0".into(),
                generation: 3,
                ..Default::default()
            }),
            chain: vec![link("api@0", "waiting", "waits for gateway@0"), link("gateway@0", "backoff", "exit 1; next try in 3.0 s")],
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
        let text = text(&reply, Paint { on: false });
        let parts = [
            "api@0 waiting: waits for gateway@0\n└─ gateway@0 backoff: exit 1; next try in 3.0 s",
            "last end      exit 1; generation 2, after 400ms, 12s ago",
            "next pauses   0.4 s, 0.8 s, 1.6 s … (±12.5 %, forgotten after 90 s of ready)",
            "next attempt  in 3.1 s",
            "  | boom",
        ];
        for part in parts {
            assert!(text.contains(part), "{part} is missing in\n{text}");
        }
    }
}
