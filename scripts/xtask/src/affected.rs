//! Finds the packages whose tests the changes since a commit can affect, for `scripts/test changed`.
//!
//! A changed source affects its package and all packages that depend on it. If one of these is a program of the node,
//! it also affects the tests of whole nodes. A changed test affects only its package. Other files, such as pages of the
//! manual, also affect the packages whose code has their path in a string.

use std::collections::BTreeSet;
use std::path::{Component, Path, PathBuf};
use std::process::Command;

use crate::build::NODE_PACKAGES;
use crate::steps::stdout_of;
use crate::workspace::{Metadata, SourceFile, read_rust_sources, root};

/// Files and folders that affect every build or every test.
const GLOBAL_PATHS: [&str; 5] = ["Cargo.toml", "Cargo.lock", ".cargo", ".config/nextest.toml", "scripts/rocksdb"];
/// Names of the files and folders that only tests use.
const TEST_NAMES: [&str; 4] = ["tests", "tests.rs", "testdata", "fuzz"];
/// Package with the tests that run the programs of a node. Cargo does not know this dependency.
const NODE_TESTS: &str = "wk-node-tests";

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Compare the working tree with this commit
    #[arg(default_value = "HEAD")]
    commit: String,
}

/// A package of the workspace.
#[derive(Debug)]
struct Member {
    name: String,
    /// Relative to the root.
    dir: PathBuf,
    dependencies: Vec<String>,
    dev_dependencies: Vec<String>,
}

/// What a changed file changes in a package.
#[derive(Debug, Clone, Copy)]
enum Impact {
    /// Its library or program, and so its dependents too.
    Code,
    Tests,
}

#[derive(Debug)]
struct Workspace {
    members: Vec<Member>,
    sources: Vec<SourceFile>,
}

/// Prints the names of the affected packages, one on each line.
#[expect(clippy::print_stdout, reason = "`scripts/test` reads the result")]
pub fn run(options: &Options) -> anyhow::Result<()> {
    let root = root();
    let files = changed_files(&root, &options.commit)?;
    for package in Workspace::load(&root)?.affected_by(&files) {
        println!("{package}");
    }
    Ok(())
}

/// Files that differ from the commit, including new and deleted ones. A renamed file counts under both names.
fn changed_files(root: &Path, commit: &str) -> anyhow::Result<Vec<PathBuf>> {
    let tracked = git(root, &["diff", "-z", "--name-only", "--no-renames", commit, "--"])?;
    let untracked = git(root, &["ls-files", "-z", "--others", "--exclude-standard"])?;
    Ok((tracked + &untracked).split_terminator('\0').map(PathBuf::from).collect())
}

fn git(root: &Path, args: &[&str]) -> anyhow::Result<String> {
    stdout_of(Command::new("git").current_dir(root).args(args))
}

impl Workspace {
    fn load(root: &Path) -> anyhow::Result<Self> {
        let mut members = Vec::new();
        for package in Metadata::load(root)?.members() {
            let mut member = Member {
                name: package.name.clone(),
                dir: package.dir().strip_prefix(root)?.to_owned(),
                dependencies: Vec::new(),
                dev_dependencies: Vec::new(),
            };
            for dependency in &package.dependencies {
                match dependency.kind.as_deref() {
                    Some("dev") => member.dev_dependencies.push(dependency.name.clone()),
                    _ => member.dependencies.push(dependency.name.clone()),
                }
            }
            members.push(member);
        }
        Ok(Self { members, sources: read_rust_sources(root)? })
    }

    fn affected_by(&self, files: &[PathBuf]) -> BTreeSet<&str> {
        let mut changed_code = BTreeSet::new();
        let mut affected = BTreeSet::new();
        for file in files {
            if GLOBAL_PATHS.iter().any(|path| file.starts_with(path)) {
                return self.members.iter().map(|member| member.name.as_str()).collect();
            }
            for (package, impact) in self.direct_impacts(file) {
                match impact {
                    Impact::Code => changed_code.insert(package),
                    Impact::Tests => affected.insert(package),
                };
            }
        }
        let rebuilt = self.with_dependents(changed_code);
        for member in &self.members {
            if member.dev_dependencies.iter().any(|name| rebuilt.contains(name.as_str())) {
                affected.insert(&member.name);
            }
        }
        if NODE_PACKAGES.iter().any(|name| rebuilt.contains(name)) {
            affected.insert(NODE_TESTS);
        }
        affected.extend(rebuilt);
        affected
    }

    /// The packages that contain or read the file.
    fn direct_impacts(&self, file: &Path) -> Vec<(&str, Impact)> {
        let mut impacts = Vec::new();
        if let Some(member) = self.owner(file) {
            impacts.push((member.name.as_str(), if is_test(file) { Impact::Tests } else { Impact::Code }));
        }
        if file.extension().is_some_and(|extension| extension == "rs") {
            return impacts;
        }
        for source in &self.sources {
            let source_path = Path::new(&source.path);
            let Some(member) = self.owner(source_path) else { continue };
            for line in source.text.lines().filter(|line| names_file(line, source_path, &member.dir, file)) {
                let is_embedded = line.contains("include_") && !is_test(source_path);
                impacts.push((member.name.as_str(), if is_embedded { Impact::Code } else { Impact::Tests }));
            }
        }
        impacts
    }

    /// The innermost package that contains the file.
    fn owner(&self, file: &Path) -> Option<&Member> {
        let candidates = self.members.iter().filter(|member| file.starts_with(&member.dir));
        candidates.max_by_key(|member| member.dir.as_os_str().len())
    }

    /// Adds all packages that depend on these, directly or indirectly.
    fn with_dependents<'a>(&'a self, mut packages: BTreeSet<&'a str>) -> BTreeSet<&'a str> {
        let mut pending: Vec<&str> = packages.iter().copied().collect();
        while let Some(package) = pending.pop() {
            for member in &self.members {
                if member.dependencies.iter().any(|name| name == package) && packages.insert(&member.name) {
                    pending.push(&member.name);
                }
            }
        }
        packages
    }
}

fn is_test(file: &Path) -> bool {
    file.iter().any(|name| TEST_NAMES.iter().any(|test_name| name == *test_name))
}

/// Whether a string in a line of `source` is the path of `file` or of a folder above it. The path may be relative to
/// the source, to its package or to the root.
fn names_file(line: &str, source: &Path, package: &Path, file: &Path) -> bool {
    if !line.contains('"') || line.trim_start().starts_with("//") {
        return false;
    }
    for literal in line.split('"').skip(1).step_by(2) {
        // In a format string, a leading placeholder is the base, and a later one is part of a file name.
        let path = literal.trim_start_matches("{}").split('{').next().unwrap_or_default();
        if !path.contains(['/', '.']) {
            continue;
        }
        for base in [source.parent().unwrap_or(package), package, Path::new("")] {
            let named = resolve(base, path);
            // A folder above the source is only the base of other paths.
            if file.starts_with(&named) && !source.starts_with(&named) {
                return true;
            }
        }
    }
    false
}

/// Joins the paths and removes `..`. A leading slash is ignored, because `concat!` needs one after its base.
fn resolve(base: &Path, path: &str) -> PathBuf {
    let mut resolved = base.to_owned();
    for component in Path::new(path).components() {
        match component {
            Component::Normal(name) => resolved.push(name),
            Component::ParentDir => drop(resolved.pop()),
            Component::RootDir | Component::CurDir | Component::Prefix(_) => {}
        }
    }
    resolved
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Uses the real workspace, so that the tests notice if its code names files in a new way.
    fn affected_by(file: &str) -> Vec<String> {
        let workspace = Workspace::load(&root()).unwrap();
        workspace.affected_by(&[file.into()]).into_iter().map(str::to_owned).collect()
    }

    #[test]
    fn source_affects_its_dependents_and_whole_nodes() {
        assert_eq!(affected_by("daemons/worker/src/lib.rs"), ["wk-node-tests", "wk-send-sim", "wk-worker"]);
        assert_eq!(
            affected_by("daemons/api/business/src/lib.rs"),
            ["wk-api", "wk-backends", "wk-business", "wk-import", "wk-manager", "wk-node-tests"]
        );
    }

    #[test]
    fn test_or_tool_affects_only_its_package() {
        assert_eq!(affected_by("daemons/cluster/store/tests/it/main.rs"), ["wk-store"]);
        assert_eq!(affected_by("daemons/cluster/store/src/keys/tests.rs"), ["wk-store"]);
        assert_eq!(affected_by("daemons/cluster/sim/src/lib.rs"), ["wk-cluster-sim"]);
    }

    #[test]
    fn test_kit_affects_only_the_packages_that_use_it() {
        let affected = affected_by("daemons/shared/testkit/src/lib.rs");
        assert!(affected.contains(&"wk-store".into()), "{affected:?}");
        assert!(!affected.contains(&"wk-cluster-state".into()), "{affected:?}");
    }

    #[test]
    fn other_file_affects_the_packages_that_read_it() {
        for (file, reader) in [
            ("docs/reference/wkctl.md", "wk-supervisor"),
            ("docs/reference/configuration.md", "wk-config"),
            ("docs/operate/restic.md", "wk-node-tests"),
            ("scripts/entrypoint", "wk-node-tests"),
            ("systemd/wukongim-254.conf", "wk-node-tests"),
            ("daemons/cluster/testdata/folder/v2/cluster/data/000008.sst", "wk-store"),
        ] {
            let affected = affected_by(file);
            assert!(affected.contains(&reader.into()), "{file}: {affected:?}");
            assert!(!affected.contains(&"wk-worker".into()), "{file}: {affected:?}");
        }
    }

    #[test]
    fn lock_file_affects_all_packages() {
        assert_eq!(affected_by("Cargo.lock").len(), Workspace::load(&root()).unwrap().members.len());
    }

    #[test]
    fn changes_include_new_renamed_and_committed_files() {
        let dir = tempfile::tempdir().unwrap();
        let script = "git init -q && echo a > old && echo b > same && echo c > edited && git add . && \
            git -c user.name=t -c user.email=t@example.com commit -qm first && git mv old renamed && \
            git -c user.name=t -c user.email=t@example.com commit -qm second && echo d > edited && touch 'néw file'";
        stdout_of(Command::new("sh").args(["-c", script]).current_dir(dir.path())).unwrap();
        assert_eq!(changed_files(dir.path(), "HEAD").unwrap(), ["edited", "néw file"].map(Path::new));
        let since_first = changed_files(dir.path(), "HEAD~").unwrap();
        assert_eq!(since_first, ["edited", "old", "renamed", "néw file"].map(Path::new));
        assert!(changed_files(dir.path(), "no-such-commit").is_err());
    }
}
