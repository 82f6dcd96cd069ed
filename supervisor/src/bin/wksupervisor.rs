//! Supervisor of a node.

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{CommandFactory, Parser, Subcommand};
use wk_config::Env;
use wk_ctl::installation::UNIT_DIRS;
use wk_ctl::paint::Paint;
use wk_ctl::{GraphFormat, graph, report};
use wk_os::error::error_chain;
use wk_supervisor::config::{ConfigSource, LoadError};
use wk_supervisor::service::{self, Options};
use wk_supervisor::systemd::generate::{self, GenerateError};
use wk_supervisor::takeover::drain;
use wk_supervisor::takeover::reap::{self, ReapResult};
use wk_supervisor::{check, early_stop, init};
use wk_types::Exit;

// Cargo would take a file beside this one for a program.
#[cfg(test)]
#[path = "wksupervisor/reference.rs"]
mod reference;

const EXIT_CODES: &str = "Exit codes:
  0    clean stop; check: no errors were found
  1    init: a file cannot be read or written
  64   wrong command line
  70   internal error, or processes that could not be killed
  75   another supervisor runs this node; init: the node runs
  77   not permitted
  78   configuration refused; check: errors were found; init: the node has data or its own file
  100  the first start failed and was rolled back
  101  a crash loop lasted for supervisor.daemons.<name>.escalateAfter";

/// Runs a WuKongIM node: starts, watches, restarts and stops its daemons.
#[derive(Debug, Parser)]
#[command(name = "wksupervisor", version, about = "Runs a WuKongIM node", max_term_width = 100,
    after_help = EXIT_CODES)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Writes a safe first configuration, and prints the next commands
    ///
    /// The file has new secrets, addresses and limits, and others cannot read it. Refuses a node that
    /// runs or has data, and replaces only an empty file or the unchanged one of the package.
    Init(init::Options),
    /// Starts the node and stays in the foreground
    Run(Options),
    /// Lists all problems that would keep the node from running, each with a fix; starts and creates nothing
    ///
    /// If the installed systemd unit uses this configuration, the check uses the user, limits, sandbox and cgroup
    /// delegation of that unit. The output begins with the dependencies between the daemons.
    Check {
        #[command(flatten)]
        source: ConfigSource,
        /// Treat unknown configuration keys as errors
        #[arg(long)]
        strict: bool,
        /// Has no effect: every check refuses settings that are unsafe in production
        #[arg(long, hide = true)]
        production: bool,
        /// The node runs as wukongim.target, so the ports of those units are its own
        #[arg(long, hide = true)]
        units: bool,
    },
    /// Prints the dependencies between the daemons
    Graph {
        #[command(flatten)]
        source: ConfigSource,
        /// Output format
        #[arg(long, value_enum, default_value = "tree")]
        format: GraphFormat,
    },
    /// Prints the steps of a start, with times estimated from earlier starts
    Plan {
        #[command(flatten)]
        source: ConfigSource,
    },
    /// Prints the folders that the node writes, one per line
    #[command(hide = true)]
    Folders {
        #[command(flatten)]
        source: ConfigSource,
    },
    /// Writes manual pages into a folder
    Man {
        /// Folder
        dir: PathBuf,
    },
    /// Prints a completion script
    Completion {
        /// Shell
        #[arg(value_enum)]
        shell: clap_complete::Shell,
    },
    /// Generates systemd drop-ins from the configuration; see systemd.generator(7)
    #[command(hide = true)]
    Generator {
        /// Output folders that systemd passes; only the first is used
        #[arg(required = true)]
        dirs: Vec<PathBuf>,
    },
    /// Checks that this binary can use the configuration, and the supervisor state on standard input; exit code 0 if it
    /// can
    #[command(hide = true)]
    ReexecTrial {
        /// Ignored, because the state has these paths. UNTIL 0.9: a supervisor of 0.7 passes them
        #[command(flatten)]
        source: ConfigSource,
    },
    /// Stops the daemons that a supervisor left running. As ExecStopPost= of a systemd unit, it leaves them if the unit
    /// will restart
    Reap {
        #[command(flatten)]
        source: ConfigSource,
    },
    /// Drains and stops the daemons in a runtime folder that has no supervisor; called by `wkctl stop`
    #[command(hide = true)]
    Drain(drain::Options),
}

/// Prints a text. A write error is ignored, because it means that the reader has gone.
fn print_line(text: &str) -> Exit {
    writeln!(io::stdout(), "{text}").ok();
    Exit::Success
}

fn main() -> ExitCode {
    let env = Env::from_process();
    // Do this before parsing the command line, because a stop signal is lost until then.
    if std::env::args_os().nth(1).is_some_and(|command| command == "run")
        && let Err(err) = early_stop::arm(&env)
    {
        // The error is ignored: it means that standard error is closed.
        writeln!(io::stderr(), "wksupervisor: install signal handlers: {err}").ok();
        return Exit::Bug.into();
    }
    let command = match Cli::try_parse() {
        Ok(cli) => cli.command,
        Err(message) => {
            // The error is ignored: it means that the stream is closed.
            message.print().ok();
            // Requested help or version text is not a usage error.
            return (if message.use_stderr() { Exit::Usage } else { Exit::Success }).into();
        }
    };
    let found = |source: ConfigSource| source.with_found_file(&env).map_err(|err| LoadError::from(err).into());
    let result = match command {
        Command::Init(options) => return run_init(&options, &env).into(),
        Command::Run(options) => service::run(options, &env),
        Command::Check { source, strict, units, .. } => {
            found(source).map(|source| run_check(&ConfigSource { strict, ..source }, units, &env))
        }
        Command::Graph { source, format } => found(source)
            .and_then(|source| service::graph(&source, &env))
            .map(|g| print_line(&graph::draw(&g, format, false, Paint { enabled: false }))),
        Command::Plan { source } => found(source)
            .and_then(|source| service::plan(&source, &env))
            .map(|plan| print_line(&report::plan_table(&plan))),
        Command::Folders { source } => {
            found(source).and_then(|source| service::dirs(&source, &env)).map(|dirs| print_line(&dirs))
        }
        Command::Man { dir } => service::write_man(Cli::command(), &dir),
        Command::Completion { shell } => {
            clap_complete::generate(shell, &mut Cli::command(), "wksupervisor", &mut io::stdout());
            Ok(Exit::Success)
        }
        Command::Generator { dirs } => {
            return generator_exit_code(generate::run(dirs.first().map_or(Path::new(""), PathBuf::as_path)));
        }
        Command::ReexecTrial { .. } => service::reexec_trial(&env),
        Command::Drain(options) => drain::run(options),
        Command::Reap { source } => {
            found(source).and_then(|source| reap::run(&source, &env)).map(|reaped| report_reaped(&reaped))
        }
    };
    match result {
        Ok(exit) => exit.into(),
        Err(error) => {
            // The error is ignored: it means that standard error is closed.
            writeln!(io::stderr(), "wksupervisor: {}", error_chain(&error)).ok();
            error.exit().into()
        }
    }
}

/// `units`: the daemons run as systemd units.
fn run_check(source: &ConfigSource, units: bool, env: &Env) -> Exit {
    let (mut findings, config) = check::run(source, env, &UNIT_DIRS.map(Path::new));
    if units {
        findings.retain(|finding| !check::is_port_of_units(finding));
    }
    let (text, code) = check::render_report(&findings);
    if let Some(config) = config {
        let graph = service::graph_for_config(&config);
        print_line(&format!("{}\n", graph::draw(&graph, GraphFormat::Tree, false, Paint { enabled: false })));
    }
    if let Some(file) = &source.file {
        print_line(&format!("configuration file {}", file.display()));
    }
    print_line(text.trim_end());
    code
}

fn run_init(options: &init::Options, env: &Env) -> Exit {
    let program = PathBuf::from(std::env::args_os().next().unwrap_or_default());
    match init::run(options, &program, env, &UNIT_DIRS.map(Path::new)) {
        Ok(next_steps) => print_line(&next_steps),
        Err(error) => {
            // The error is ignored: it means that standard error is closed.
            writeln!(io::stderr(), "wksupervisor: {}", error_chain(&error)).ok();
            error.exit()
        }
    }
}

/// Exit code of the generator. systemd goes on without the units of a generator that failed; the reason is in the
/// kernel's log or the journal.
fn generator_exit_code(result: Result<(), GenerateError>) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            // The error is ignored: it means that standard error is closed.
            writeln!(io::stderr(), "wukongim-generator: {}", error_chain(&error)).ok();
            Exit::BadConfig.into()
        }
    }
}

/// Reports the result of `reap`. All leftover processes have ended.
fn report_reaped(ReapResult { terminated, cgroup_error }: &ReapResult) -> Exit {
    // Write errors are ignored: they mean that the stream is closed.
    if let Some(err) = cgroup_error {
        writeln!(io::stderr(), "wksupervisor: controllers of the delegated group not released: {err}").ok();
    }
    if !terminated.is_empty() {
        writeln!(io::stdout(), "ended what the supervisor left: {}", terminated.join(", ")).ok();
    }
    Exit::Success
}
