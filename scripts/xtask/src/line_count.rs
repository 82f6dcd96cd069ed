//! `cargo xtask lines`: size of each crate of a commit. Code lines do not include blank lines, comments and tests.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, ensure};
use comfy_table::{CellAlignment, Table, presets};

use crate::workspace::{SourceFile, read_files, root};

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Commit, branch or tag
    #[arg(default_value = "HEAD")]
    commit: String,
}

/// Size of a crate.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
struct CrateSize {
    code: usize,
    tests: usize,
    files: usize,
}

impl CrateSize {
    fn add(&mut self, other: Self) {
        self.code += other.code;
        self.tests += other.tests;
        self.files += other.files;
    }
}

/// Prints a line for each crate of the commit, and the total.
pub fn run(options: &Options) -> anyhow::Result<()> {
    let tree = tempfile::tempdir()?;
    unpack(&options.commit, tree.path())?;
    let sizes = crate_sizes(&read_files(tree.path(), &["rs"])?, &read_files(tree.path(), &["toml"])?);
    let mut table = Table::new();
    table.load_style(presets::ASCII_MARKDOWN);
    table.set_header(["crate", "code lines", "tests", "files"]);
    let mut total = CrateSize::default();
    for (name, size) in &sizes {
        total.add(*size);
        table.add_row([name.clone(), size.code.to_string(), size.tests.to_string(), size.files.to_string()]);
    }
    table.add_row(["all".to_owned(), total.code.to_string(), total.tests.to_string(), total.files.to_string()]);
    table.column_iter_mut().skip(1).for_each(|column| column.set_cell_alignment(CellAlignment::Right));
    writeln!(std::io::stdout(), "{table}").context("print")
}

fn unpack(commit: &str, dest: &Path) -> anyhow::Result<()> {
    let mut archive = Command::new("git")
        .current_dir(root())
        .args(["archive", commit])
        .stdout(Stdio::piped())
        .spawn()
        .context("run git")?;
    let stdout = archive.stdout.take().context("git archive says nothing")?;
    let unpacked = Command::new("tar").arg("-x").current_dir(dest).stdin(stdout).status().context("run tar")?;
    ensure!(archive.wait()?.success() && unpacked.success(), "{commit} cannot be unpacked");
    Ok(())
}

/// Sizes by crate. A file belongs to the nearest folder above it that has a `Cargo.toml`.
fn crate_sizes(sources: &[SourceFile], manifests: &[SourceFile]) -> BTreeMap<String, CrateSize> {
    let crates: BTreeSet<&str> =
        manifests.iter().filter_map(|manifest| manifest.path.strip_suffix("/Cargo.toml")).collect();
    let test_only_modules: BTreeSet<String> = sources.iter().flat_map(test_modules).collect();
    let mut sizes: BTreeMap<String, CrateSize> = BTreeMap::new();
    for source_file in sources {
        let Some(crate_dir) =
            Path::new(&source_file.path).ancestors().filter_map(Path::to_str).find(|dir| crates.contains(dir))
        else {
            continue;
        };
        let relative = source_file.path.strip_prefix(crate_dir).unwrap_or_default();
        let is_test_file = ["/tests", "/benches", "/examples", "/fuzz"].iter().any(|dir| relative.starts_with(dir))
            || crate_dir.ends_with("/tests")
            || relative.ends_with("/tests.rs")
            || relative.contains("/tests/")
            || test_only_modules.iter().any(|module| {
                source_file.path.strip_prefix(module.as_str()).is_some_and(|rest| rest.starts_with(['.', '/']))
            });
        sizes.entry(crate_dir.to_owned()).or_default().add(CrateSize {
            code: if is_test_file { 0 } else { code_lines(&source_file.text) },
            tests: source_file.text.lines().filter(|line| is_test(line.trim())).count(),
            files: 1,
        });
    }
    sizes
}

fn is_test(line: &str) -> bool {
    line == "#[test]" || line.starts_with("#[tokio::test")
}

/// Paths, without extension, of modules that a file declares only for tests.
fn test_modules(source_file: &SourceFile) -> Vec<String> {
    let stem = source_file.path.strip_suffix(".rs").unwrap_or(&source_file.path);
    let folder = ["/lib", "/main", "/mod"].iter().find_map(|root| stem.strip_suffix(root)).unwrap_or(stem);
    let lines: Vec<&str> = source_file.text.lines().map(str::trim).collect();
    let declared =
        lines.windows(2).filter(|pair| pair[0] == "#[cfg(test)]").filter_map(|pair| pair[1].strip_suffix(';'));
    declared.filter_map(|item| item.rsplit_once("mod ")).map(|(_, name)| format!("{folder}/{name}")).collect()
}

/// Number of lines that are neither blank nor comments nor test code. The text is formatted, so an item ends at the
/// first closing line with the same indentation.
fn code_lines(text: &str) -> usize {
    let (mut count, mut in_block_comment) = (0, false);
    let mut lines = text.lines();
    while let Some(line) = lines.next() {
        let trimmed = line.trim();
        if in_block_comment || trimmed.starts_with("/*") {
            in_block_comment = !trimmed.ends_with("*/");
        } else if trimmed == "#[cfg(test)]" {
            skip_item(&mut lines, line.len() - line.trim_start().len());
        } else if !trimmed.is_empty() && !trimmed.starts_with("//") {
            count += 1;
        }
    }
    count
}

fn skip_item<'a>(lines: &mut impl Iterator<Item = &'a str>, indent: usize) {
    for line in lines {
        let trimmed = line.trim();
        let same_indent = line.len() - line.trim_start().len() == indent && !trimmed.starts_with(['#', '/']);
        if same_indent && (trimmed.ends_with([';', ',']) || trimmed.starts_with('}') || trimmed.ends_with('}')) {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn code_lines_exclude_blanks_comments_and_tests() {
        let text = "//! Head.\n\nuse a::b;\n\n#[cfg(test)]\nmod late;\n/// What.\nfn f() {\n    g(); // why\n}\n\n\
            #[cfg(test)]\nmod tests {\n    fn h() {}\n}\n";
        assert_eq!(code_lines(text), 4);
        assert_eq!(code_lines("/* a\n b */\nx\n#[cfg(test)]\npub(super) fn ready() -> A {\n    b()\n}\ny\n"), 2);
    }

    #[test]
    fn file_belongs_to_nearest_crate() {
        let file = |path: &str, text: &str| SourceFile { path: path.into(), text: text.into() };
        let manifests = ["a/Cargo.toml", "a/b/Cargo.toml"].map(|path| file(path, ""));
        let sources = [
            file("a/src/lib.rs", "#[cfg(test)]\nmod late;\nx\n"),
            file("a/src/late.rs", "#[test]\nx\n"),
            file("a/b/src/lib.rs", "x\nx\n"),
            file("a/tests/it/main.rs", "#[tokio::test(start_paused = true)]\nx\n"),
        ];
        let sizes = crate_sizes(&sources, &manifests);
        assert_eq!(
            (sizes["a"], sizes["a/b"]),
            (CrateSize { code: 1, tests: 2, files: 3 }, CrateSize { code: 2, tests: 0, files: 1 })
        );
    }
}
