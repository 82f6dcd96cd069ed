//! Converts between units and instances, and parses the output of `systemctl show`. It does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use wk_proto::node::v1::State;
use wk_proto::supervisor::v1 as pb;
use wk_types::unit_status::{BLOCKED_PREFIX, PROBLEM_PREFIX, READY, WAITING_PREFIX};
use wk_types::{Daemon, Exit, InstanceName, Pool};

use crate::failure::Failure;
use crate::names::{self, instance_of_unit, unit_name};

/// Properties to query for each unit.
pub(crate) const PROPERTIES: [&str; 8] =
    ["Id", "ActiveState", "SubState", "Result", "MainPID", "NRestarts", "StatusText", "ActiveEnterTimestampMonotonic"];

/// Known units: those in `list` (from `systemctl list-units` or `Wants=`), those of `configured` slots, and those of a
/// default node.
pub(crate) fn known_units(list: &str, configured: &[(Pool, u16)]) -> Vec<String> {
    let listed = list.split_whitespace().filter_map(instance_of_unit);
    let default = Daemon::ALL.into_iter().map(|daemon| InstanceName { daemon, slot: 0 });
    let slots = configured
        .iter()
        .flat_map(|(pool, slots)| (0..*slots).map(|slot| InstanceName { daemon: Daemon::Worker(*pool), slot }));
    let all: BTreeSet<InstanceName> = listed.chain(default).chain(slots).collect();
    all.into_iter().map(unit_name).collect()
}

/// Units for names of daemons, `worker` for all pools, or instances. Without names, all known units.
pub(crate) fn select(names: &[String], known: &[String]) -> Result<Vec<String>, Failure> {
    if names.is_empty() {
        return Ok(known.to_vec());
    }
    let mut found = Vec::new();
    for name in names {
        let matching: Vec<String> = known
            .iter()
            .filter(|u| instance_of_unit(u).is_some_and(|i| names::matches_instance(name, &i.to_string())))
            .cloned()
            .collect();
        if matching.is_empty() {
            return Err(Failure::new(
                Exit::NotFound,
                names::unknown_name_message(
                    name,
                    &names::valid_names(known.iter().filter_map(|u| instance_of_unit(u))),
                ),
            ));
        }
        found.extend(matching.into_iter().filter(|u| !found.contains(u)).collect::<Vec<_>>());
    }
    Ok(found)
}

/// Size of a pool with these units.
pub(crate) fn pool_size(pool: Pool, units: &[String]) -> u32 {
    let slots =
        units.iter().filter_map(|unit| instance_of_unit(unit)).filter(|name| name.daemon == Daemon::Worker(pool));
    slots.map(|name| u32::from(name.slot) + 1).max().unwrap_or(1)
}

/// Units to start and units to stop, so that a pool has `slots`.
pub(crate) fn plan_scale(pool: Pool, slots: u16, known: &[String]) -> (Vec<String>, Vec<String>) {
    let daemon = Daemon::Worker(pool);
    let to_start = (0..slots).map(|slot| unit_name(InstanceName { daemon, slot })).collect();
    let is_surplus = |u: &&String| instance_of_unit(u).is_some_and(|i| i.daemon == daemon && i.slot >= slots);
    (to_start, known.iter().filter(is_surplus).cloned().collect())
}

/// Parses the output of `systemctl show`: blocks of `Key=value`, one per unit. `now_us`: CLOCK_MONOTONIC, µs.
pub(crate) fn parse_show_output(text: &str, now_us: u64) -> Vec<pb::InstanceStatus> {
    text.split("\n\n")
        .filter_map(|block| to_instance_status(&block.lines().filter_map(|l| l.split_once('=')).collect(), now_us))
        .collect()
}

fn to_instance_status(properties: &BTreeMap<&str, &str>, now_us: u64) -> Option<pb::InstanceStatus> {
    let text = |key: &str| properties.get(key).copied().unwrap_or_default();
    let number = |key: &str| text(key).parse::<u64>().unwrap_or(0);
    let name = instance_of_unit(text("Id"))?;
    let status_text = text("StatusText");
    let backoff_state = || (State::Backoff, format!("ended ({}), about to be started again", text("Result")));
    let (state, reason) = match (text("ActiveState"), text("SubState")) {
        ("active" | "reloading", _) if status_text.starts_with(PROBLEM_PREFIX) => {
            (State::Degraded, status_text.to_owned())
        }
        ("active", _) if status_text.starts_with(BLOCKED_PREFIX) => (State::Starting, status_text.to_owned()),
        // The daemon that serves the node table names missing daemons in its status text.
        ("active" | "reloading", _) => {
            (State::Ready, if status_text == READY { String::new() } else { status_text.to_owned() })
        }
        ("activating", "auto-restart") => backoff_state(),
        // The backoff after repeated crashes is a stop command of the unit.
        ("deactivating", "stop-post") if text("Result") != "success" => backoff_state(),
        ("activating", _) if status_text.starts_with(WAITING_PREFIX) => (State::Waiting, status_text.to_owned()),
        ("activating", _) => {
            (State::Starting, if status_text.is_empty() { "not ready yet".to_owned() } else { status_text.to_owned() })
        }
        ("deactivating", _) => (State::Draining, "stopping".to_owned()),
        ("failed", _) => (
            State::Failed,
            format!("{}; systemd no longer restarts it: systemctl status {}", text("Result"), text("Id")),
        ),
        _ => (State::Down, "not running".to_owned()),
    };
    let pid = u32::try_from(number("MainPID")).unwrap_or(0);
    let active_since_us = number("ActiveEnterTimestampMonotonic");
    let up_ms = if pid == 0 || active_since_us == 0 { 0 } else { now_us.saturating_sub(active_since_us) / 1000 };
    Some(pb::InstanceStatus {
        name: name.to_string(),
        state: state.into(),
        pid,
        up_ms,
        // The running process was started by the last restart.
        last_restart_ms_ago: up_ms,
        restarts: u32::try_from(number("NRestarts")).unwrap_or(u32::MAX),
        why: reason,
        wanted: state != State::Down,
        ..Default::default()
    })
}

/// State of the whole node in one word.
pub(crate) fn overall_state(instances: &[pb::InstanceStatus]) -> &'static str {
    let all = |state: State| instances.iter().all(|r| r.state() == state);
    let any = |state: State| instances.iter().any(|r| r.state() == state);
    match () {
        () if all(State::Down) => "down",
        () if all(State::Ready) => "ready",
        () if any(State::Draining) => "stopping",
        () if any(State::Starting) || any(State::Waiting) => "starting",
        () => "degraded",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn strings(list: &[&str]) -> Vec<String> {
        list.iter().map(|n| (*n).to_owned()).collect()
    }

    #[test]
    fn unit_name_round_trips() {
        for (text, expected) in [
            ("cluster@0", "wk-cluster.service"),
            ("worker.channel@3", "wk-worker-channel@3.service"),
            ("plugin-host@0", "wk-plugin-host.service"),
        ] {
            let name: InstanceName = text.parse().unwrap();
            assert_eq!(unit_name(name), expected);
            assert_eq!(instance_of_unit(expected), Some(name));
        }
        assert!(instance_of_unit("wk-boot.service").is_none());
        assert!(instance_of_unit("ssh.service").is_none());
    }

    #[test]
    fn selects_units_by_name_and_rejects_unknown() {
        let known = known_units(
            "wk-worker-push@1.service loaded active running x\nwk-boot.service loaded active running x\n",
            &[(Pool::User, 1)],
        );
        assert_eq!(known.len(), 8);
        assert_eq!(
            select(&strings(&["worker.push"]), &known).unwrap(),
            strings(&["wk-worker-push@0.service", "wk-worker-push@1.service"])
        );
        assert_eq!(select(&strings(&["worker"]), &known).unwrap().len(), 4);
        assert_eq!(
            select(&strings(&["worker.push@1", "worker.push@1"]), &known).unwrap(),
            strings(&["wk-worker-push@1.service"])
        );
        for (name, expected) in [
            ("worker.user@5", "did you mean worker.user@0?"),
            ("nobody", "there are cluster"),
            ("gatewy", "did you mean gateway?"),
        ] {
            let failure = select(&strings(&[name]), &known).unwrap_err();
            assert_eq!(failure.code, 4, "{failure}");
            assert!(failure.message.contains(expected), "{failure}");
        }
    }

    #[test]
    fn known_units_include_configured_slots() {
        let known = known_units("Wants=wk-api.service wk-worker-user@1.service", &[(Pool::Channel, 2)]);
        assert!(
            ["wk-worker-user@1.service", "wk-worker-channel@1.service"]
                .iter()
                .all(|u| known.contains(&(*u).to_owned())),
            "{known:?}"
        );
        assert_eq!(known.len(), 9);
    }

    #[test]
    fn scale_plan_lists_units_to_start_and_stop() {
        let known = known_units("wk-worker-push@1.service l\nwk-worker-push@4.service l\n", &[]);
        assert_eq!([pool_size(Pool::Push, &known), pool_size(Pool::User, &known)], [5, 1]);
        assert_eq!(
            plan_scale(Pool::Push, 2, &known),
            (
                strings(&["wk-worker-push@0.service", "wk-worker-push@1.service"]),
                strings(&["wk-worker-push@4.service"])
            )
        );
    }

    #[test]
    fn maps_systemd_states_to_instance_states() {
        let block = |id: &str, active: &str, sub: &str, status: &str| {
            format!(
                "Id={id}\nActiveState={active}\nSubState={sub}\nResult=signal\nMainPID=7\nNRestarts=2\n\
                 StatusText={status}\nActiveEnterTimestampMonotonic=1000000\n"
            )
        };
        let text = [
            block("wk-cluster.service", "active", "running", "ready"),
            block("wk-api.service", "activating", "start", "waiting for the daemons it requires"),
            block("wk-gateway.service", "activating", "auto-restart", ""),
            block("wk-worker-user@0.service", "failed", "failed", ""),
            block("wk-plugin-host.service", "inactive", "dead", ""),
        ]
        .join("\n");
        let instances = parse_show_output(&text, 3_000_000);
        let states: Vec<State> = instances.iter().map(pb::InstanceStatus::state).collect();
        assert_eq!(states, [State::Ready, State::Waiting, State::Backoff, State::Failed, State::Down]);
        assert_eq!((instances[0].up_ms, instances[0].restarts, instances[0].why.as_str()), (2000, 2, ""));
        assert!(instances[1..].iter().all(|r| !r.why.is_empty()), "a state that is not ready has a reason");
        assert_eq!(overall_state(&instances), "starting");
        assert_eq!(overall_state(&instances[..1]), "ready");
        assert_eq!(overall_state(&instances[4..]), "down");
        let restored = block("wk-cluster.service", "active", "running", "waits, because another cluster has answered");
        assert_eq!(overall_state(&parse_show_output(&restored, 3_000_000)), "starting");
    }
}
