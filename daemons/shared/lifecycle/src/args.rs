//! Command line options that every daemon has.

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Parser;

use crate::exit::Exit;

/// Options of a daemon. None is needed under the supervisor, which passes all settings in the environment and in
/// descriptors.
#[derive(Debug, Clone, Default, clap::Args)]
pub struct Args {
    /// Configuration file (without a supervisor).
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Use the defaults if the configuration file does not exist.
    #[arg(short = 'i', long)]
    pub ignore_missing_config: bool,
    /// Data folder; overrides dataDir.
    #[arg(long, value_name = "DIR")]
    pub data: Option<PathBuf>,
    /// Runtime folder of the node; overrides the derived one.
    #[arg(long, value_name = "DIR")]
    pub runtime: Option<PathBuf>,
    /// Slot of this instance (without a supervisor).
    #[arg(long, default_value_t = 0)]
    pub slot: u16,
    /// Validate the configuration and exit.
    #[arg(long)]
    pub check_config: bool,
    /// For systemd's `ExecStopPost=`: record for the next run whether this instance was killed from outside.
    #[arg(long, hide = true)]
    pub ended: bool,
}

/// Parses the command line of this process and calls `main` with it.
/// A wrong command line exits with [`Exit::Usage`], so that the daemon is not restarted. Clap's own exit code would be
/// treated as a crash.
pub fn with_cli<C: Parser>(main: impl FnOnce(C) -> ExitCode) -> ExitCode {
    match parse_args(std::env::args_os()) {
        Ok(cli) => main(cli),
        Err(exit) => exit.into(),
    }
}

/// Parses the arguments. A request for help or the version is not an error.
fn parse_args<C: Parser>(args: impl Iterator<Item = OsString>) -> Result<C, Exit> {
    C::try_parse_from(args).map_err(|err| {
        // The output may be closed.
        drop(err.print());
        if err.use_stderr() { Exit::Usage } else { Exit::Success }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, Parser)]
    #[command(version)]
    struct Cli {
        #[command(flatten)]
        args: Args,
    }

    #[test]
    fn invalid_command_line_is_a_usage_error() {
        let parse =
            |arg: &str| parse_args::<Cli>(["wk-x", arg].map(OsString::from).into_iter()).map(|cli| cli.args.slot);
        assert_eq!([parse("--nonsense"), parse("word"), parse("--slot=x")], [Err(Exit::Usage); 3]);
        assert_eq!(
            [parse("--help"), parse("--version"), parse("--slot=3")],
            [Err(Exit::Success), Err(Exit::Success), Ok(3)]
        );
    }
}
