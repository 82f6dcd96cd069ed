//! Finds failing processes of this node, to report them to the other nodes. Pure functions.

use wk_proto::node::v1::{Instance, State, Table};
use wk_types::{Daemon, InstanceName};

/// Returns one text for each failing process. Each text begins with the name of the process. Processes that are only restarting, or that wait for
/// another process, are not listed.
pub(crate) fn of_processes(table: &Table) -> Vec<String> {
    if table.quiescing {
        return Vec::new();
    }
    let stopped = Daemon::ALL.into_iter().filter(|daemon| table.admitted && wk_node::graph::required(*daemon));
    let runs =
        |daemon: Daemon| table.instances.iter().filter_map(|row| row.name.parse::<InstanceName>().ok()).any(|name| name.daemon == daemon);
    let stopped = stopped.filter(|daemon| !runs(*daemon)).map(|daemon| format!("{daemon} was stopped"));
    table.instances.iter().filter_map(of_process).chain(stopped).collect()
}

fn of_process(row: &Instance) -> Option<String> {
    let what = match row.state() {
        _ if row.crash_loop => "keeps crashing",
        State::Failed => "does not run",
        State::Stuck => "does not end, and nothing takes its place",
        _ => return None,
    };
    Some(format!("{} {what}", row.name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_that_does_not_come_back_is_named_and_one_that_restarts_is_not() {
        let row = |name: &str, state: State| Instance { name: name.into(), state: state.into(), ..Instance::default() };
        let work = ["api@0", "cluster@0", "worker.channel@0", "worker.push@0", "worker.user@0"].map(|name| row(name, State::Ready));
        let said = |gateway: Option<Instance>| {
            let instances = work.iter().cloned().chain(gateway).collect();
            of_processes(&Table { admitted: true, instances, ..Table::default() })
        };
        for passing in [State::Ready, State::Backoff, State::Starting, State::Blocked] {
            assert_eq!(said(Some(row("gateway@0", passing))), [""; 0], "{passing:?}");
        }
        assert_eq!(said(Some(Instance { crash_loop: true, ..row("gateway@0", State::Starting) })), ["gateway@0 keeps crashing"]);
        assert_eq!(said(Some(row("gateway@0", State::Failed))), ["gateway@0 does not run"]);
        assert_eq!(said(None), ["gateway was stopped"]);
        assert_eq!(of_processes(&Table::default()), [""; 0], "the node is starting");
        assert_eq!(of_processes(&Table { admitted: true, quiescing: true, ..Table::default() }), [""; 0], "the whole node is stopping");
    }
}
