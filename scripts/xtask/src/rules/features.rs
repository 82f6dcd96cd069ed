//! Features of external crates must be set in the root `Cargo.toml`. If a member sets one, it is active only for some
//! selections of packages. Then this crate and all that depend on it are built twice, once for the tests and once for
//! the programs.

use crate::rules::ensure_no_problems;
use crate::workspace::SourceFile;

/// Extensions of the files to check.
pub(crate) const EXTENSIONS: &[&str] = &["toml"];

pub(crate) fn check(files: &[SourceFile]) -> anyhow::Result<()> {
    let mut problems = Vec::new();
    for file in files.iter().filter(|file| file.path.ends_with("/Cargo.toml")) {
        let offending = (1..).zip(file.text.lines()).filter(|(_, line)| adds_features(line));
        problems.extend(
            offending.map(|(line_no, _)| format!("{}:{line_no}: name the features in the root Cargo.toml", file.path)),
        );
    }
    ensure_no_problems(problems)
}

/// Whether a line of a manifest adds features to an external crate.
fn adds_features(line: &str) -> bool {
    !line.starts_with("wk-") && line.contains("workspace = true") && line.contains("features")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn features_are_allowed_only_in_root_manifest() {
        let problem = |path: &str, text: &str| {
            check(&[SourceFile { path: path.into(), text: text.into() }]).map_err(|err| err.to_string())
        };
        let manifest = "[dependencies]\nnix.workspace = true\nrustix = { workspace = true, features = [\"pty\"] }\n";
        assert_eq!(
            problem("a/Cargo.toml", manifest),
            Err("a/Cargo.toml:3: name the features in the root Cargo.toml".to_owned())
        );
        assert_eq!(problem("Cargo.toml", "rustix = { version = \"1\", features = [\"pty\"] }"), Ok(()));
        assert_eq!(problem("a/Cargo.toml", "nix.workspace = true\n[features]\ne2e = []"), Ok(()));
    }
}
