//! Entry point of `wk-cluster`.

use std::io::Write;
use std::process::ExitCode;

use clap::Parser;

/// Cluster daemon: message log, metadata, message ids.
#[derive(Debug, Parser)]
#[command(name = "wk-cluster", version)]
struct Cli {
    #[command(flatten)]
    args: wk_lifecycle::Args,
    /// Print the newest feature level of the data that this program supports, and exit.
    #[arg(long, hide = true)]
    features: bool,
}

fn main() -> ExitCode {
    wk_lifecycle::with_cli(|cli: Cli| {
        if cli.features {
            // The error is ignored: it means that stdout is closed.
            writeln!(std::io::stdout(), "{}", wk_types::features::LEVEL_NEWEST).ok();
            return ExitCode::SUCCESS;
        }
        let config_file = cli.args.config.clone();
        wk_lifecycle::run(wk_cluster::service::SPEC, &cli.args, |context| {
            wk_cluster::service::run(context, config_file)
        })
    })
}
