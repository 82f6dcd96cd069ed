//! `bench report`: measures the tables of `docs/reference/performance.md`, and prints them as Markdown.
//!
//! Each benchmark runs as a process of its own. So the command below a table is the one that has run, and a benchmark
//! that fails leaves only its own cells empty.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Instant;

use anyhow::{Context, ensure};
use clap::{Args, ValueEnum};
use serde_json::Value;
use xtask::steps::print_status;

use super::Bench;
use super::cluster::check_sizes;
use super::series::{commit, machine};
use table::{Figures, Table};

mod sections;
mod table;

/// Stands for the path of the original's program in a command.
const ORIGINAL_PLACEHOLDER: &str = "FILE";

#[derive(Debug, Clone, Args)]
pub(super) struct ReportOptions {
    /// Program of the original server. The section `original` needs it
    #[arg(long, value_name = "FILE")]
    original: Option<PathBuf>,
    /// Tables to measure
    #[arg(long, value_enum, value_delimiter = ',', default_value = "original,users,nodes,workers,overload,wave")]
    sections: Vec<Section>,
    /// Write the JSON lines of the benchmarks into this file, instead of standard error
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Section {
    /// Comparison with the original
    Original,
    /// Daily users of one machine, and of three
    Users,
    /// Rates and pauses of 1, 3 and 5 nodes
    Nodes,
    /// Goodput of 1, 2 and 4 workers
    Workers,
    /// Three times the load that a node can store
    Overload,
    /// 15,000 logins at once
    Wave,
}

/// Runs the benchmarks of a report.
struct Runner<'a> {
    bench: &'a Bench,
    options: &'a ReportOptions,
    /// This program.
    program: PathBuf,
    json_output: Box<dyn Write>,
    /// Results by command, so that a benchmark runs once for all sections.
    results: BTreeMap<&'static str, Figures>,
    /// Commands of the current section.
    commands: Vec<&'static str>,
    failures: Vec<String>,
}

impl ReportOptions {
    /// Fails if the report cannot run.
    pub(super) fn check(&self) -> anyhow::Result<()> {
        if self.sections.contains(&Section::Original) {
            let program = self.original.as_ref().context("the section `original` needs --original FILE")?;
            ensure!(program.is_file(), "--original: {} is not a file", program.display());
        }
        if self.sections == [Section::Original] { Ok(()) } else { check_sizes(&[]) }
    }
}

impl Bench {
    pub(super) fn report(&self, options: &ReportOptions) -> anyhow::Result<()> {
        let json_output: Box<dyn Write> = match &options.json {
            Some(file) => Box::new(File::create(file).with_context(|| format!("create {}", file.display()))?),
            None => Box::new(std::io::stderr()),
        };
        let mut runner = Runner {
            bench: self,
            options,
            program: std::env::current_exe()?,
            json_output,
            results: BTreeMap::new(),
            commands: Vec::new(),
            failures: Vec::new(),
        };
        let settings = format!("`--runs {} --seconds {}`", self.runs, self.seconds);
        writeln!(std::io::stdout(), "Commit {} on {}, with {settings}.", commit(), machine())?;
        for section in &options.sections {
            let table = runner.measure(*section);
            let commands: Vec<String> = runner.commands.drain(..).map(|args| format!("`bench {args}`")).collect();
            writeln!(std::io::stdout(), "\n{table}\nFrom {}.", commands.join(", "))?;
            if !table.is_complete() {
                runner.failures.push(format!("the table \"{}\" lacks figures", table.title));
            }
        }
        ensure!(runner.failures.is_empty(), "the report is incomplete:\n{}", runner.failures.join("\n"));
        Ok(())
    }
}

impl Runner<'_> {
    fn measure(&mut self, section: Section) -> Table {
        let run = &mut |args| self.figures(args);
        match section {
            Section::Original => sections::original(run),
            Section::Users => sections::users(run),
            Section::Nodes => sections::nodes(run),
            Section::Workers => sections::workers(run),
            Section::Overload => sections::overload(run),
            Section::Wave => sections::wave(run),
        }
    }

    /// Returns the figures of `bench ARGS`. If it fails, they are those that it has printed until then.
    fn figures(&mut self, args: &'static str) -> Figures {
        self.commands.push(args);
        if let Some(figures) = self.results.get(args) {
            return figures.clone();
        }
        print_status(&format!("$ bench {args}"));
        let start = Instant::now();
        let mut figures = Figures::default();
        match self.run(args, &mut figures) {
            Ok(()) => print_status(&format!("  ok    bench {args} ({} s)", start.elapsed().as_secs())),
            Err(err) => {
                print_status(&format!("  FAIL  bench {args}: {err:#}"));
                self.failures.push(format!("bench {args}: {err:#}"));
            }
        }
        self.results.insert(args, figures.clone());
        figures
    }

    fn run(&mut self, args: &str, figures: &mut Figures) -> anyhow::Result<()> {
        let mut command = Command::new(&self.program);
        command.arg("bench");
        for arg in args.split(' ') {
            match &self.options.original {
                Some(program) if arg == ORIGINAL_PLACEHOLDER => command.arg(program),
                _ => command.arg(arg),
            };
        }
        command.args(["--no-build", "--runs", &self.bench.runs.to_string(), "--config", &self.bench.config]);
        if !args.contains("--seconds") {
            command.args(["--seconds", &self.bench.seconds.to_string()]);
        }
        let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn().context("start the benchmark")?;
        let outcome = child.stdout.take().context("the benchmark has no pipe").and_then(|output| {
            for line in BufReader::new(output).lines() {
                let line = line?;
                writeln!(self.json_output, "{line}")?;
                if let Ok(fields) = serde_json::from_str::<Value>(&line) {
                    figures.add(fields);
                }
            }
            Ok(())
        });
        let status = child.wait()?;
        outcome?;
        ensure!(status.success(), "it ended with {status}");
        Ok(())
    }
}
