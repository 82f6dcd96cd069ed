//! Entry point.

use std::process::ExitCode;

use clap::Parser;
use wk_gateway::service;

/// Gateway of a WuKongIM node: client connections.
#[derive(Debug, Parser)]
#[command(name = "wk-gateway", version)]
struct Cli {
    #[command(flatten)]
    args: wk_lifecycle::Args,
    /// Checks whether this program could serve the clients of a running gateway, and exits. The running gateway
    /// calls it before a reexec, with the configuration on standard input.
    #[arg(long = "takes-over", hide = true)]
    reexec_trial: bool,
}

fn main() -> ExitCode {
    wk_lifecycle::with_cli(|cli: Cli| match cli.reexec_trial {
        true => service::respond_to_trial(),
        false => wk_lifecycle::run(service::SPEC, &cli.args, service::run),
    })
}
