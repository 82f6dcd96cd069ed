//! Runs a benchmark in which all clients increment one shared counter.

use std::cell::Cell;
use std::rc::Rc;

use tokio::task::{JoinSet, LocalSet};

use crate::Options;
use crate::client::Client;
use crate::cpu::available_cpu_share;
use crate::idle::connect_all;
use crate::report::{Measurement, Report, RunCounts};

/// State that the clients of a run share.
#[derive(Debug, Clone, Default)]
pub(crate) struct SharedCounter {
    count: Rc<Cell<u64>>,
    stop: Rc<Cell<bool>>,
}

impl SharedCounter {
    /// Adds one to the counter.
    pub(crate) fn increment(&self) {
        self.count.set(self.count.get() + 1);
    }

    /// Count since the start, including the warm-up.
    pub(crate) fn total(&self) -> u64 {
        self.count.get()
    }

    /// Whether the run is over.
    pub(crate) fn is_stopped(&self) -> bool {
        self.stop.get()
    }
}

/// Connects all clients and lets `spawn_tasks` start their tasks. The measurement begins after a warm-up, which takes a
/// quarter of the measured time.
pub(crate) async fn run(
    options: &Options,
    bench: &'static str,
    in_flight: usize,
    spawn_tasks: impl FnOnce(Vec<Client>, &SharedCounter, &mut JoinSet<anyhow::Result<()>>),
) -> anyhow::Result<Report> {
    let cpu_share = available_cpu_share();
    let counter = SharedCounter::default();
    let clients = connect_all(options).await?;
    let local = LocalSet::new();
    let run_clients = local.run_until(async {
        let mut tasks = JoinSet::new();
        spawn_tasks(clients, &counter, &mut tasks);
        tokio::time::sleep(options.duration() / 4).await;
        let warm_up_count = counter.total();
        let count_messages = async {
            tokio::time::sleep(options.duration()).await;
            counter.total() - warm_up_count
        };
        let result = Measurement::run(options, cpu_share, count_messages).await;
        counter.stop.set(true);
        while let Some(task) = tasks.try_join_next() {
            task??;
        }
        anyhow::Ok(result)
    });
    let (measurement, messages) = run_clients.await?;
    Ok(Report::new(bench, options.connections, in_flight, RunCounts { messages, ..RunCounts::default() }, &measurement))
}
