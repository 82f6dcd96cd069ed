//! Names of daemons and instances, and messages about unknown names.

use wk_types::{Daemon, InstanceName, Pool};

use crate::limits::SLOTS_MAX;

/// Largest distance between a typed name and a suggested one. Unit: edits.
const EDIT_DISTANCE_MAX: usize = 3;
/// Maximum number of names to suggest.
const SUGGESTIONS_MAX: usize = 3;

/// Systemd unit of an instance (`systemd/`).
pub fn unit_name(name: InstanceName) -> String {
    match name.daemon {
        Daemon::Worker(_) => format!("wk-{}@{}.service", name.daemon.file_name(), name.slot),
        daemon => format!("wk-{}.service", daemon.file_name()),
    }
}

/// Instance of a unit. `None` for other units.
pub(crate) fn instance_of_unit(unit: &str) -> Option<InstanceName> {
    let name = unit.strip_prefix("wk-")?.strip_suffix(".service")?;
    let (file, slot) = name.split_once('@').unwrap_or((name, "0"));
    let daemon = Daemon::ALL.into_iter().find(|d| d.file_name() == file)?;
    Some(InstanceName { daemon, slot: slot.parse().ok()? })
}

/// All valid names for these instances: daemons, `worker` for all pools, and the instances themselves.
#[must_use]
pub fn valid_names(instances: impl IntoIterator<Item = InstanceName>) -> Vec<String> {
    let mut daemons = Vec::new();
    let mut instance_names = Vec::new();
    for name in instances {
        let daemon = name.daemon.name().to_owned();
        if daemon.starts_with("worker.") && !daemons.iter().any(|d| d == "worker") {
            daemons.push("worker".to_owned());
        }
        if !daemons.contains(&daemon) {
            daemons.push(daemon);
        }
        instance_names.push(name.to_string());
    }
    daemons.extend(instance_names);
    daemons
}

/// Whether a name in a command includes this instance.
#[must_use]
pub fn matches_instance(name: &str, instance: &str) -> bool {
    let daemon = instance.split('@').next().unwrap_or_default();
    name == daemon || name == instance || (name == "worker" && daemon.starts_with("worker."))
}

/// Checks that all names could exist on some node. The error names the first one that could not.
pub fn validate(names: &[String]) -> Result<(), String> {
    let Some(invalid) = names.iter().find(|name| !is_valid_name(name)) else { return Ok(()) };
    let known = valid_names(Daemon::ALL.map(|daemon| InstanceName { daemon, slot: 0 }));
    Err(unknown_name_message(invalid, &known))
}

fn is_valid_name(name: &str) -> bool {
    name == "worker" || name.parse::<Daemon>().is_ok() || name.parse::<InstanceName>().is_ok()
}

/// Message about an unknown name, with similar names or, if there are none, all known ones. `known` lists daemons
/// before instances.
#[must_use]
pub fn unknown_name_message(name: &str, known: &[String]) -> String {
    let containing: Vec<&String> =
        known.iter().filter(|k| !k.contains('@') && !name.is_empty() && k.contains(name)).collect();
    let distance = |k: &String| strsim::damerau_levenshtein(k, &name.to_ascii_lowercase());
    let min_distance =
        known.iter().map(distance).min().filter(|d| *d <= EDIT_DISTANCE_MAX.min(name.chars().count() / 2));
    let suggestions = match containing.is_empty() {
        true => known.iter().filter(|k| Some(distance(k)) == min_distance).collect(),
        false => containing,
    };
    let suggestions: Vec<&str> = suggestions.into_iter().take(SUGGESTIONS_MAX).map(String::as_str).collect();
    let hint = match suggestions.split_last() {
        None => {
            let all: Vec<&str> = known.iter().filter(|k| !k.contains('@')).map(String::as_str).collect();
            format!("; there are {}", all.join(", "))
        }
        Some((only, [])) => format!(", did you mean {only}?"),
        Some((last, others)) => format!(", did you mean {} or {last}?", others.join(", ")),
    };
    format!("no daemon or instance {name:?}{hint}")
}

/// Message about a name that cannot be scaled. Only single worker pools can.
pub fn not_a_pool_message(name: &str) -> String {
    let pools = Pool::ALL.map(|pool| Daemon::Worker(pool).name().to_owned());
    if name == "worker" || name.parse::<Daemon>().is_ok() {
        return format!("{name} cannot be scaled; these pools can: {}", pools.join(", "));
    }
    unknown_name_message(name, &pools)
}

/// Message about the size of a pool.
pub fn pool_size_message(pool: Daemon, workers: u16) -> String {
    format!("{pool} has {workers} worker{}", if workers == 1 { "" } else { "s" })
}

/// Message about a size that no pool can have.
pub fn out_of_range_message(pool: Daemon) -> String {
    format!("the number is out of range: {pool} can have 1 to {SLOTS_MAX} workers")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suggests_similar_names() {
        let all = ["cluster@0", "gateway@0", "worker.user@0", "worker.channel@0", "worker.channel@1", "worker.push@0"];
        let known = valid_names(all.iter().map(|n| n.parse().unwrap()));
        let cases = [
            ("gatway", "did you mean gateway?"),
            ("wroker", "did you mean worker?"),
            ("channel", "did you mean worker.channel?"),
            ("worker-user", "did you mean worker.user?"),
            ("worker.push@3", "did you mean worker.push@0?"),
            ("nobody", "; there are cluster, gateway, worker, worker.user, worker.channel, worker.push"),
            ("", "; there are cluster"),
        ];
        for (name, expected) in cases {
            let text = unknown_name_message(name, &known);
            assert!(text.contains(expected), "{name}: {text}");
        }
        for name in ["worker", "gateway", "nobody"] {
            assert!(
                not_a_pool_message(name).ends_with("worker.user, worker.channel, worker.push"),
                "{}",
                not_a_pool_message(name)
            );
        }
        assert!(not_a_pool_message("worker.chanel").ends_with("did you mean worker.channel?"));
    }
}
