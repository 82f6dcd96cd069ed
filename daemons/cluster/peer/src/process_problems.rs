//! Finds failing processes of this node, to report them to the other nodes. Pure functions.

use wk_proto::node::v1::{Instance, State, Table};
use wk_proto::{Reason, reasons};
use wk_types::{Daemon, InstanceName};

/// Returns the name of each failing process, and its problem. Processes that are only restarting, or
/// that wait for another process, are not listed.
pub(crate) fn process_problems(table: &Table) -> Vec<(String, Reason)> {
    if table.quiescing {
        return Vec::new();
    }
    let required =
        Daemon::ALL.into_iter().filter(|daemon| table.admitted && wk_topology::dependencies::is_required(*daemon));
    let stopped = required
        .filter(|daemon| !is_running(table, *daemon))
        .map(|daemon| (daemon.to_string(), reasons::process_stopped(daemon.to_string())));
    table.instances.iter().filter_map(process_problem).chain(stopped).collect()
}

fn is_running(table: &Table, daemon: Daemon) -> bool {
    let mut names = table.instances.iter().filter_map(|instance| instance.name.parse::<InstanceName>().ok());
    names.any(|name| name.daemon == daemon)
}

fn process_problem(instance: &Instance) -> Option<(String, Reason)> {
    let problem = match instance.state() {
        _ if instance.crash_loop => reasons::process_crashing(&instance.name),
        State::Failed => reasons::process_failed(&instance.name),
        State::Stuck => reasons::process_stuck(&instance.name),
        _ => return None,
    };
    Some((instance.name.clone(), problem))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_failed_processes_but_not_restarting_ones() {
        let instance =
            |name: &str, state: State| Instance { name: name.into(), state: state.into(), ..Instance::default() };
        let healthy = ["api@0", "cluster@0", "worker.channel@0", "worker.push@0", "worker.user@0"]
            .map(|name| instance(name, State::Ready));
        let problem_texts =
            |table: &Table| process_problems(table).into_iter().map(|(_, text)| text).collect::<Vec<_>>();
        let problems_with = |gateway: Option<Instance>| {
            let instances = healthy.iter().cloned().chain(gateway).collect();
            problem_texts(&Table { admitted: true, instances, ..Table::default() })
        };
        for transient in [State::Ready, State::Backoff, State::Starting, State::Blocked] {
            assert_eq!(problems_with(Some(instance("gateway@0", transient))), [""; 0], "{transient:?}");
        }
        assert_eq!(
            problems_with(Some(Instance { crash_loop: true, ..instance("gateway@0", State::Starting) })),
            ["gateway@0 keeps crashing"]
        );
        assert_eq!(problems_with(Some(instance("gateway@0", State::Failed))), ["gateway@0 does not run"]);
        assert_eq!(problems_with(None), ["gateway was stopped"]);
        assert_eq!(problem_texts(&Table::default()), [""; 0], "the node is starting");
        assert_eq!(
            problem_texts(&Table { admitted: true, quiescing: true, ..Table::default() }),
            [""; 0],
            "the whole node is stopping"
        );
    }
}
