//! Entry point of `wk-cluster`.

use std::io::Write;
use std::process::ExitCode;

use clap::Parser;

/// Cluster daemon: message log, metadata, message ids.
#[derive(Debug, Parser)]
#[command(name = "wk-cluster", version, disable_help_subcommand = true)]
struct Cli {
    #[command(flatten)]
    args: wk_lifecycle::Args,
    /// Print the newest feature level of the data that this program supports, and exit.
    #[arg(long, hide = true)]
    features: bool,
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// For `wkctl salvage`. Prints lines of JSON: the bytes read so far, and at the end the report.
    #[command(hide = true)]
    Salvage(wk_cluster::salvage::SalvageArgs),
}

fn main() -> ExitCode {
    wk_lifecycle::with_cli(|cli: Cli| {
        if cli.features {
            // The error is ignored: it means that stdout is closed.
            writeln!(std::io::stdout(), "{}", wk_types::features::LEVEL_NEWEST).ok();
            return ExitCode::SUCCESS;
        }
        if let Some(Command::Salvage(args)) = &cli.command {
            return wk_cluster::salvage::run(args);
        }
        let config_file = cli.args.config.clone();
        wk_lifecycle::run(wk_cluster::service::SPEC, &cli.args, |context| {
            wk_cluster::service::run(context, config_file)
        })
    })
}
