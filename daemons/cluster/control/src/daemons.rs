//! Which daemons a node has, according to its state.

use wk_proto::node::v1::{Instance, State as InstanceState, Table};
use wk_proto::peer::v1::State;
use wk_types::{Daemon, Pool};

/// Whether each pool has a worker that is ready, and does not stand by.
pub(crate) fn has_working_workers(state: &State) -> bool {
    let works = |row: &Instance| row.state() == InstanceState::Ready && !row.link_socket.is_empty();
    state.table.as_ref().is_some_and(|table| Pool::ALL.into_iter().all(|pool| has(table, Daemon::Worker(pool), works)))
}

/// Whether each pool has a worker. It may stand by, as all do while their node is down.
pub(crate) fn runs_workers(state: &State) -> bool {
    Pool::ALL.into_iter().all(|pool| runs(state, Daemon::Worker(pool)))
}

pub(crate) fn runs_api(state: &State) -> bool {
    runs(state, Daemon::Api)
}

/// Whether the node or its cluster daemon is still starting, and no daemon has failed.
pub(crate) fn is_booting(state: &State) -> bool {
    (state.starting || state.table.as_ref().is_none_or(|table| !table.admitted)) && state.process_problems.is_empty()
}

/// A roll is no fault. So a daemon counts while it drains, and while it is degraded because another one does.
fn runs(state: &State, daemon: Daemon) -> bool {
    let Some(table) = &state.table else { return false };
    let is_rolling = table.instances.iter().any(|row| row.state() == InstanceState::Draining);
    has(table, daemon, |row| match row.state() {
        InstanceState::Ready | InstanceState::Draining => true,
        InstanceState::Degraded => is_rolling,
        _ => false,
    })
}

/// A cluster daemon that runs alone needs no other daemons.
fn has(table: &Table, daemon: Daemon, counts: impl Fn(&Instance) -> bool) -> bool {
    table.instances.is_empty() || table.instances.iter().any(|row| counts(row) && is_instance_of(row, daemon))
}

fn is_instance_of(row: &Instance, daemon: Daemon) -> bool {
    let name = daemon.name();
    row.name.as_bytes().get(name.len()) == Some(&b'@') && row.name.starts_with(name)
}

#[cfg(test)]
mod tests {
    use InstanceState::{Backoff, Degraded, Draining, Ready};

    use super::*;

    fn node_with(rows: &[(&str, InstanceState)]) -> State {
        let row = |(name, state): &(&str, InstanceState)| Instance {
            name: (*name).into(),
            state: (*state).into(),
            ..Instance::default()
        };
        State {
            table: Some(Table { instances: rows.iter().map(row).collect(), ..Table::default() }),
            ..State::default()
        }
    }

    #[test]
    fn api_counts_during_a_roll_but_not_after_a_crash_or_stop() {
        assert!(runs_api(&node_with(&[("gateway@0", Ready), ("api@0", Draining)])));
        assert!(runs_api(&node_with(&[("gateway@0", Draining), ("api@0", Degraded)])));
        assert!(!runs_api(&node_with(&[("gateway@0", Backoff), ("api@0", Degraded)])));
        assert!(!runs_api(&node_with(&[("gateway@0", Ready), ("api@0", Backoff)])));
        assert!(!runs_api(&node_with(&[("gateway@0", Ready)])));
    }
}
