//! Connections that log in and stay silent.

use std::time::Duration;

use futures_util::StreamExt;

use crate::Options;
use crate::client::Client;

/// A login that takes longer counts as refused.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(10);
/// Logins in flight.
const LOGINS_IN_FLIGHT: usize = 32;

/// Prints the number of connections, and holds them until standard input ends.
pub(crate) async fn run(options: &Options) -> anyhow::Result<()> {
    let (clients, refusal) = connect_until_refused(options).await?;
    let reason = refusal.map(|err| format!("{err:#}")).unwrap_or_default();
    crate::print_line(format!("{} {reason}", clients.len()).trim());
    let mut input = std::io::stdin();
    // This blocks the runtime, which has nothing else to do: the clients are silent, and the kernel handles their
    // connections.
    std::io::copy(&mut input, &mut std::io::sink())?;
    drop(clients);
    Ok(())
}

/// Logs in all clients, and returns them in the order of their users.
pub(crate) async fn connect_all(options: &Options) -> anyhow::Result<Vec<Client>> {
    let (clients, refusal) = connect_until_refused(options).await?;
    refusal.map_or(Ok(clients), Err)
}

/// Logs in clients until all are connected or one is refused. Returns the clients and the reason of the refusal. The
/// first login must succeed.
async fn connect_until_refused(options: &Options) -> anyhow::Result<(Vec<Client>, Option<anyhow::Error>)> {
    let mut clients = Vec::with_capacity(options.connections);
    let mut logins = futures_util::stream::iter(options.first..options.first + options.connections)
        .map(|index| async move {
            tokio::time::timeout(LOGIN_TIMEOUT, connect_with_retries(options, index))
                .await
                .unwrap_or_else(|_| Err(anyhow::anyhow!("no CONNACK in time")))
        })
        .buffered(LOGINS_IN_FLIGHT);
    while let Some(login) = logins.next().await {
        match login {
            Ok(client) => clients.push(client),
            Err(err) if !clients.is_empty() => return Ok((clients, Some(err))),
            Err(err) => return Err(err),
        }
    }
    Ok((clients, None))
}

async fn connect_with_retries(options: &Options, index: usize) -> anyhow::Result<Client> {
    for _ in 0..options.login_retries {
        if let Ok(client) = Client::connect(options, index, options.web_socket).await {
            return Ok(client);
        }
    }
    Client::connect(options, index, options.web_socket).await
}
