//! Benchmark of PING and PONG, which measures the cost of the gateway alone.

use wk_wire::encode;

use crate::Options;
use crate::client::Client;
use crate::report::Report;
use crate::runner::{self, SharedCounter};

pub(crate) async fn run(options: &Options) -> anyhow::Result<Report> {
    runner::run(options, "echo", 1, spawn_tasks).await
}

fn spawn_tasks(clients: Vec<Client>, counter: &SharedCounter, tasks: &mut tokio::task::JoinSet<anyhow::Result<()>>) {
    for client in clients {
        tasks.spawn_local(ping_loop(client, counter.clone()));
    }
}

async fn ping_loop(mut client: Client, counter: SharedCounter) -> anyhow::Result<()> {
    while !counter.is_stopped() {
        encode::ping(&mut client.write_buf);
        client.flush().await?;
        client.read_frames(|_, _| Ok(())).await?;
        counter.increment();
    }
    Ok(())
}
