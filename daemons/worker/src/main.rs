//! Entry point.

use std::process::ExitCode;

use clap::Parser;
use wk_types::Pool;
use wk_worker::service;

/// Worker of a WuKongIM node: one pool, or several in one process.
#[derive(Debug, Parser)]
#[command(name = "wk-worker", version)]
struct Cli {
    /// Pools of this process: user, channel, push. The first one names the process.
    #[arg(long, required = true, value_delimiter = ',', value_parser = parse_pool)]
    pool: Vec<Pool>,
    #[command(flatten)]
    args: wk_lifecycle::Args,
}

fn parse_pool(name: &str) -> Result<Pool, String> {
    name.parse().map_err(|e| format!("{e}"))
}

fn main() -> ExitCode {
    wk_lifecycle::with_cli(|cli: Cli| {
        let pools = service::dedup_pools(&cli.pool);
        wk_lifecycle::run(service::daemon_spec(&pools), &cli.args, |context| {
            wk_lifecycle::run_after_standby(context, |context| service::run(context, pools))
        })
    })
}
