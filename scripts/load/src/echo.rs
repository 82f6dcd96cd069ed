//! Benchmark of PING and PONG, which measures the cost of the gateway alone.

use wk_wire::encode;

use crate::Load;
use crate::client::Client;
use crate::counted::{self, Tally};
use crate::report::Report;

pub(crate) async fn run(load: &Load) -> anyhow::Result<Report> {
    let begin = |clients: Vec<Client>, tally: &Tally, tasks: &mut tokio::task::JoinSet<_>| {
        for client in clients {
            tasks.spawn_local(ping(client, tally.clone()));
        }
    };
    counted::run(load, "echo", 1, begin).await
}

async fn ping(mut client: Client, tally: Tally) -> anyhow::Result<()> {
    while !tally.is_over() {
        encode::ping(&mut client.outbox);
        client.flush().await?;
        client.read(|_, _| Ok(())).await?;
        tally.add();
    }
    Ok(())
}
