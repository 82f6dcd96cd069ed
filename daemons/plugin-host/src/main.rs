//! Entry point.

use std::process::ExitCode;

use clap::Parser;
use wk_plugin_host::programs::exec::ExecArgs;
use wk_plugin_host::service;

/// Plugin host of a WuKongIM node.
#[derive(Debug, Parser)]
#[command(name = "wk-plugin-host", version)]
struct Cli {
    #[command(flatten)]
    args: wk_lifecycle::Args,
    #[command(subcommand)]
    other: Option<InternalCommand>,
}

/// Internal subcommands, with which the host starts its own program.
#[derive(Debug, clap::Subcommand)]
enum InternalCommand {
    /// Prepares this process for a plugin, then executes the plugin.
    #[command(hide = true)]
    Plugin(ExecArgs),
}

fn main() -> ExitCode {
    wk_lifecycle::with_cli(|cli: Cli| match cli.other {
        Some(InternalCommand::Plugin(exec_args)) => exec_args.run(),
        None => wk_lifecycle::run(service::SPEC, &cli.args, service::run_when_serving),
    })
}
