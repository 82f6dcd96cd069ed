//! Dependencies between the daemons (`docs/internals/start-and-stop.md` §3).

use wk_types::{Daemon, Pool};

use Daemon::{Api, Cluster, Gateway, PluginHost, Worker};

const USER: Daemon = Worker(Pool::User);
const CHANNEL: Daemon = Worker(Pool::Channel);
const PUSH: Daemon = Worker(Pool::Push);

/// Daemons that must be ready before this one is activated, and that stop after it.
pub fn dependencies(daemon: Daemon) -> &'static [Daemon] {
    match daemon {
        Cluster => &[],
        Gateway => &[Cluster],
        Api => &[Cluster, Gateway],
        Worker(Pool::User | Pool::Channel) => &[Cluster, Gateway, Api],
        Worker(Pool::Push) => &[Cluster, Gateway, Api, CHANNEL],
        PluginHost => &[Cluster, Gateway, Api, USER, CHANNEL, PUSH],
    }
}

/// True when clients are allowed only after this daemon is ready.
pub fn is_required(daemon: Daemon) -> bool {
    daemon != PluginHost
}

/// True when this daemon takes work from clients. It is told when clients are allowed, and a stop quiesces it first.
pub fn is_client_facing(daemon: Daemon) -> bool {
    matches!(daemon, Gateway | Api)
}

/// True when this daemon has links to workers. Each step of a bucket move waits for such daemons.
pub fn has_worker_links(daemon: Daemon) -> bool {
    matches!(daemon, Gateway | Api | Worker(_))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dependencies_start_earlier() {
        for (index, daemon) in Daemon::ALL.into_iter().enumerate() {
            assert!(
                dependencies(daemon).iter().all(|dependency| Daemon::ALL[..index].contains(dependency)),
                "{daemon}"
            );
        }
    }
}
