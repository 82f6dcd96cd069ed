//! Runs a benchmark in which all clients increment one shared counter.

use std::cell::Cell;
use std::rc::Rc;

use tokio::task::{JoinSet, LocalSet};

use crate::Load;
use crate::client::Client;
use crate::cpu::share;
use crate::report::{Borders, Counts, Report};

/// State that the clients of a run share.
#[derive(Debug, Clone, Default)]
pub(crate) struct Tally {
    count: Rc<Cell<u64>>,
    stop: Rc<Cell<bool>>,
}

impl Tally {
    /// Adds one to the counter.
    pub(crate) fn add(&self) {
        self.count.set(self.count.get() + 1);
    }

    /// Whether the run is over.
    pub(crate) fn is_over(&self) -> bool {
        self.stop.get()
    }
}

/// Connects all clients and lets `begin` start their tasks. The measurement begins after a warm-up, which takes a quarter of the measured time.
pub(crate) async fn run(
    load: &Load,
    bench: &'static str,
    in_flight: usize,
    begin: impl FnOnce(Vec<Client>, &Tally, &mut JoinSet<anyhow::Result<()>>),
) -> anyhow::Result<Report> {
    let (cpu_share, tally) = (share(), Tally::default());
    let mut clients = Vec::with_capacity(load.connections);
    for index in 0..load.connections {
        clients.push(Client::connect(load, index, false).await?);
    }
    let local = LocalSet::new();
    let measured = local.run_until(async {
        let mut tasks = JoinSet::new();
        begin(clients, &tally, &mut tasks);
        tokio::time::sleep(load.time() / 4).await;
        tally.count.set(0);
        let measured = async {
            tokio::time::sleep(load.time()).await;
            tally.count.get()
        };
        let measured = Borders::around(load, cpu_share, measured).await;
        tally.stop.set(true);
        measured
    });
    let (borders, messages) = measured.await;
    Ok(Report::new(bench, load.connections, in_flight, Counts { messages, ..Counts::default() }, &borders))
}
