//! Collects the licences of all code that is linked into the programs of a node, because published files must contain
//! them.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, ensure};

use crate::build::NODE_PACKAGES;
use crate::steps::print_status;
use crate::workspace::{Metadata, Package};

/// File with all licence texts.
pub const LICENSE_FILE: &str = "LICENSE-THIRD-PARTY";
/// Licences of Rust's standard library, as an HTML page of the toolchain.
const STD_LICENSE_PATH: &str = "share/doc/rust/COPYRIGHT-library.html";
/// HTML entities, and the characters that they stand for.
const HTML_ENTITIES: [(&str, &str); 5] =
    [("&#34;", "\""), ("&#39;", "'"), ("&#60;", "<"), ("&#62;", ">"), ("&#38;", "&")];
/// Prefixes of the names of licence files, in lower case.
const LICENSE_PREFIXES: [&str; 6] = ["license", "licence", "copying", "copyright", "notice", "unlicense"];
/// Crates that contain sources of other projects, and the licence files that apply to them.
const VENDORED_LICENSES: [(&str, &[&str]); 4] = [
    ("librocksdb-sys", &["rocksdb/LICENSE.Apache", "rocksdb/LICENSE.leveldb"]),
    ("lz4-sys", &["liblz4/lib/LICENSE"]),
    ("ring", &["third_party/fiat/LICENSE"]),
    ("zstd-sys", &["zstd/LICENSE"]),
];
/// Separator between two texts.
const SEPARATOR: &str = "\n================================================================================\n";

/// Writes these licences and the project's own into a folder, which is created anew.
pub fn write(root: &Path, dir: &Path) -> anyhow::Result<()> {
    if dir.exists() {
        fs::remove_dir_all(dir)?;
    }
    fs::create_dir_all(dir)?;
    fs::copy(root.join("LICENSE"), dir.join("LICENSE"))?;
    let mut contents = render_licenses(root, &Metadata::load(root)?)?;
    let sysroot =
        Command::new("rustc").args(["--print", "sysroot"]).current_dir(root).output().context("run rustc")?.stdout;
    let std_license = Path::new(String::from_utf8_lossy(&sysroot).trim()).join(STD_LICENSE_PATH);
    match fs::read_to_string(&std_license) {
        Ok(page) => contents += &format!("{SEPARATOR}{}\n", html_to_text(&page)),
        Err(_) => print_status(&format!(
            "  warn  the licences of Rust's standard library are left out: there is no {}",
            std_license.display()
        )),
    }
    Ok(fs::write(dir.join(LICENSE_FILE), contents)?)
}

/// Text of an HTML page.
fn html_to_text(page: &str) -> String {
    let text: String = page.split('<').map(|part| part.split_once('>').map_or(part, |(_, text)| text)).collect();
    let text = HTML_ENTITIES.iter().fold(text, |text, (name, character)| text.replace(name, character));
    let mut lines: Vec<&str> = text.lines().map(str::trim_end).collect();
    lines.dedup();
    lines.join("\n").trim().to_owned()
}

/// A list of the crates, then each licence text once, with the names of its crates.
fn render_licenses(root: &Path, metadata: &Metadata) -> anyhow::Result<String> {
    let linked = metadata.linked_into(&NODE_PACKAGES);
    let mut packages: Vec<&Package> =
        metadata.packages.iter().filter(|package| linked.contains(package.id.as_str())).collect();
    packages.retain(|package| !metadata.workspace_members.contains(&package.id));
    packages.sort_by(|a, b| (&a.name, &a.version).cmp(&(&b.name, &b.version)));
    let mut list = String::from(
        "The programs of WuKongIM in Rust contain the following. The texts of the licences come after the list.\n\n",
    );
    // Compare texts by their words, because line ends and indentation differ.
    let mut texts: BTreeMap<String, (String, Vec<String>)> = BTreeMap::new();
    for package in &packages {
        let name = format!("{} {}", package.name, package.version);
        list += &format!(
            "{name}: {}, {}\n",
            package.license.as_deref().unwrap_or("see below"),
            package.repository.as_deref().unwrap_or("-")
        );
        for text in license_texts(root, package, &packages).with_context(|| name.clone())? {
            let words = text.split_whitespace().collect::<Vec<_>>().join(" ");
            texts.entry(words).or_insert_with(|| (text, Vec::new())).1.push(name.clone());
        }
    }
    for (text, names) in texts.values() {
        list += &format!("{SEPARATOR}{}\n\n{}\n", names.join(", "), text.trim_end());
    }
    Ok(list)
}

/// Licence texts in the folder of a crate. If it has none, those of another crate from the same repository.
fn license_texts(root: &Path, package: &Package, packages: &[&Package]) -> anyhow::Result<Vec<String>> {
    let mut paths = license_files(package)?;
    let siblings = packages.iter().filter(|other| other.repository.is_some() && other.repository == package.repository);
    for sibling in siblings {
        if paths.is_empty() {
            paths = license_files(sibling)?;
        }
    }
    if paths.is_empty() {
        let expression = package.license.as_deref().unwrap_or_default();
        ensure!(expression.contains("Apache-2.0"), "no text of its licence is known ({expression})");
        paths.push(root.join("LICENSE"));
    }
    let vendored = VENDORED_LICENSES.iter().filter(|(name, _)| *name == package.name).flat_map(|(_, files)| *files);
    paths.extend(vendored.map(|file| package.dir().join(file)));
    paths.iter().map(|path| read_lossy(path)).collect()
}

fn read_lossy(path: &Path) -> anyhow::Result<String> {
    Ok(String::from_utf8_lossy(&fs::read(path).with_context(|| path.display().to_string())?).into_owned())
}

/// Licence files in the folder of a crate, sorted.
fn license_files(package: &Package) -> anyhow::Result<Vec<PathBuf>> {
    let mut files: Vec<PathBuf> =
        fs::read_dir(package.dir())?.flatten().map(|entry| entry.path()).filter(|path| is_license(path)).collect();
    files.sort();
    Ok(files)
}

fn is_license(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
    path.is_file() && LICENSE_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workspace::root;

    #[test]
    fn html_is_converted_to_text() {
        assert_eq!(html_to_text("<p>\n<b>A</b> &#60;a@b&#62;</p>\n\n \n<p>B</p>"), "A <a@b>\n\nB");
    }

    #[test]
    fn every_linked_crate_has_a_license_text() {
        let text = render_licenses(&root(), &Metadata::load(&root()).unwrap()).unwrap();
        let (list, texts) = text.split_once(SEPARATOR).unwrap();
        for part in ["tokio 1.", "librocksdb-sys 0.", "lz4-sys 1.", "zstd-sys 2.", "openraft 0."] {
            let line =
                list.lines().find(|line| line.starts_with(part)).unwrap_or_else(|| panic!("{part} is not in the list"));
            let name = line.split(": ").next().unwrap();
            assert!(
                texts.split(SEPARATOR).any(|text| text
                    .lines()
                    .next()
                    .unwrap()
                    .split(", ")
                    .any(|listed| listed == name)),
                "{name} has no text"
            );
        }
        for words in ["The LevelDB Authors", "Yann Collet", "Meta Platforms, Inc."] {
            assert!(texts.contains(words), "{words}");
        }
        assert!(!list.contains("wk-api"), "our own crates are not listed");
        assert!(!list.contains("indicatif"), "crates that are not linked are not listed");
    }
}
