//! Checks that references in texts exist: a section of a page (`docs/reference/client.md §8.3`), the target of a link,
//! a path in backticks.
//!
//! A page is named by its path, or by the end of the path if it is unique. Several sections can follow one page.
//! Sections of an RFC are not checked.
//!
//! A file in backticks can be named by the end of its path (`rules/references.rs`). A folder needs its whole path.
//!
//! Messages and templates name pages without backticks, so every path to a page of the manual is checked too. Pages
//! must not use the section sign at all, because a reader cannot click on it. They link to the heading.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use crate::rules::ensure_no_problems;
use crate::workspace::SourceFile;

/// Extensions of files that can refer to pages.
pub(crate) const EXTENSIONS: &[&str] = &["rs", "md", "proto", "toml", "yaml", "sh", "py", "txt", "html", "mjs"];
/// Sign before the number of a section.
const SECTION_SIGN: char = '§';
/// Words that may separate two sections of the same page.
const LIST_SEPARATORS: &[&str] = &["", ",", "and", "or", "to"];
/// Extensions of files that are checked when they are in backticks.
const CHECKED_SUFFIXES: &[&str] = &[".rs", ".md", ".proto", ".yaml", ".sh"];

/// Possible targets in a page.
#[derive(Default)]
struct LinkTargets {
    /// Numbers of its sections.
    sections: BTreeSet<String>,
    /// Anchors of its headings, as in links.
    anchors: BTreeSet<String>,
}

/// Pages by path.
type Pages<'a> = BTreeMap<&'a str, LinkTargets>;

/// Document that a section reference points to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Document<'a> {
    Named(&'a str),
    Rfc,
    /// No page is named.
    Unnamed,
}

/// Checks all references in the tree. `files` are those of [`EXTENSIONS`].
pub(crate) fn check(root: &Path, files: &[SourceFile]) -> anyhow::Result<()> {
    let pages: Pages<'_> = files
        .iter()
        .filter(|f| f.path.ends_with(".md"))
        .map(|f| (f.path.as_str(), LinkTargets::parse(&f.text)))
        .collect();
    let mut problems = Vec::new();
    for file in files {
        let mut previous_line = "";
        for (line_no, line) in file.text.lines().enumerate() {
            let bad_sections = section_refs(previous_line, line)
                .into_iter()
                .filter_map(|(document, section)| section_problem(&file.path, document, section, &pages));
            problems.extend(bad_sections.map(|text| format!("{}:{}: {text}", file.path, line_no + 1)));
            let missing_pages = manual_pages(line).filter(|page| !pages.contains_key(page));
            problems.extend(missing_pages.map(|page| format!("{}:{}: there is no {page}", file.path, line_no + 1)));
            previous_line = line;
        }
        let missing_paths =
            prose_lines(&file.text).flat_map(|(line_no, line)| quoted_paths(line).map(move |path| (line_no, path)));
        let missing_paths = missing_paths.filter(|(_, path)| !path_exists(root, path, files));
        problems.extend(missing_paths.map(|(line_no, path)| format!("{}:{line_no}: there is no {path}", file.path)));
        if pages.contains_key(file.path.as_str()) {
            let all_links = prose_lines(&file.text)
                .flat_map(|(line_no, line)| links(line).into_iter().map(move |link| (line_no, link)));
            let broken = all_links.filter(|(_, link)| !link_resolves(root, &file.path, link, &pages));
            problems.extend(
                broken.map(|(line_no, link)| format!("{}:{line_no}: the link {link} leads nowhere", file.path)),
            );
        }
    }
    problems.dedup();
    ensure_no_problems(problems)
}

impl LinkTargets {
    fn parse(text: &str) -> Self {
        let mut page = Self::default();
        for (_, line) in prose_lines(text).filter(|(_, line)| line.starts_with('#')) {
            let title = line.trim_start_matches('#').trim();
            let first = title.split(' ').next().unwrap_or_default().trim_end_matches('.');
            if first.starts_with(|c: char| c.is_ascii_digit()) {
                page.sections.insert(first.to_owned());
            }
            let slug = title.to_lowercase().replace(' ', "-");
            page.anchors.insert(slug.chars().filter(|c| c.is_alphanumeric() || matches!(c, '-' | '_')).collect());
        }
        page
    }
}

/// Lines outside code blocks, with their numbers.
fn prose_lines(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let mut in_code_block = false;
    (1..).zip(text.lines()).filter_map(move |(line_no, line)| {
        let fence = line.trim_start().starts_with("```");
        in_code_block ^= fence;
        if in_code_block || fence { None } else { Some((line_no, line)) }
    })
}

/// Returns the section references in a line, each with its page. If this line begins
/// with a section sign, the page is named at the end of `previous_line`.
fn section_refs<'a>(previous_line: &'a str, line: &'a str) -> Vec<(Document<'a>, &'a str)> {
    let mut parts = line.split(SECTION_SIGN);
    let mut before = parts.next().unwrap_or_default();
    if before.chars().all(|c| " /!#*".contains(c)) {
        before = previous_line;
    }
    let mut found = Vec::new();
    for rest in parts {
        let end = rest.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(rest.len());
        let section = rest.get(..end).unwrap_or_default().trim_end_matches('.');
        if !section.is_empty() {
            let document = match (parse_document(before), found.last()) {
                // In a list of sections, this one belongs to the same page as the previous one.
                (Document::Unnamed, Some((last_document, last_section)))
                    if is_list(before.strip_prefix(last_section)) =>
                {
                    *last_document
                }
                (document, _) => document,
            };
            found.push((document, section));
        }
        before = rest;
    }
    found
}

fn is_list(between: Option<&str>) -> bool {
    between.is_some_and(|text| text.split(' ').all(|word| LIST_SEPARATORS.contains(&word)))
}

/// Finds the document that is named in the text before a section sign.
fn parse_document(before: &str) -> Document<'_> {
    let mut words = before.split_whitespace().rev();
    let last = words.next().unwrap_or_default();
    let path = last
        .rsplit(|c: char| !c.is_ascii_alphanumeric() && !matches!(c, '/' | '.' | '-' | '_'))
        .find(|part| !part.is_empty());
    match path {
        Some(path) if path.ends_with(".md") => Document::Named(path.trim_start_matches("../")),
        Some(number) if number.parse::<u32>().is_ok() && words.next().is_some_and(|word| word.ends_with("RFC")) => {
            Document::Rfc
        }
        _ => Document::Unnamed,
    }
}

/// Reason why a section cannot be found. `None`: it exists.
fn section_problem(file: &str, document: Document<'_>, section: &str, pages: &Pages<'_>) -> Option<String> {
    let (name, page) = match document {
        Document::Rfc => return None,
        _ if file.ends_with(".md") => return Some(format!("link to the heading of chapter {section} instead")),
        Document::Unnamed => {
            return Some(format!("chapter {section} of which page? Write PAGE.md {SECTION_SIGN}{section}"));
        }
        Document::Named(name) => {
            let mut candidates = pages
                .iter()
                .filter(|(path, _)| path.strip_suffix(name).is_some_and(|dir| dir.is_empty() || dir.ends_with('/')));
            match (candidates.next(), candidates.next()) {
                (Some(page), None) => page,
                (None, _) => return Some(format!("there is no page {name}")),
                (Some(_), Some(_)) => return Some(format!("several pages are called {name}")),
            }
        }
    };
    if page.sections.contains(section) { None } else { Some(format!("{name} has no chapter {section}")) }
}

/// Paths in a line that begin with the folder of the manual and name a page.
fn manual_pages(line: &str) -> impl Iterator<Item = &str> {
    let words = line.split(|c: char| !c.is_ascii_alphanumeric() && !matches!(c, '/' | '.' | '-' | '_'));
    let paths = words.map(|word| word.trim_start_matches("../").trim_end_matches('.'));
    paths.filter(|path| path.starts_with("docs/") && path.ends_with(".md"))
}

/// Paths in backticks. A text with placeholders or shell characters is not a path.
fn quoted_paths(line: &str) -> impl Iterator<Item = &str> {
    let quoted = line.split('`').skip(1).step_by(2).map(|text| text.trim_start_matches("../").trim_start_matches("./"));
    quoted.filter(|text| is_path_like(text)).filter(|text| text.starts_with(|c: char| c.is_ascii_alphanumeric()))
}

fn is_path_like(text: &str) -> bool {
    text.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '/' | '.' | '-' | '_'))
}

/// Whether the file or folder exists. Also true for a path that does not belong to this tree.
fn path_exists(root: &Path, path: &str, files: &[SourceFile]) -> bool {
    let (top, rest) = path.split_once('/').unwrap_or_default();
    if CHECKED_SUFFIXES.iter().any(|ending| path.ends_with(ending)) {
        // A configuration file without a folder is one that the reader creates.
        let is_user_config = rest.is_empty() && path.ends_with(".yaml");
        return is_user_config
            || files.iter().any(|f| f.path.strip_suffix(path).is_some_and(|dir| dir.is_empty() || dir.ends_with('/')));
    }
    let is_in_tree = files.iter().any(|f| f.path.strip_prefix(top).is_some_and(|rest| rest.starts_with('/')));
    top.is_empty() || !is_in_tree || root.join(path).exists()
}

/// Targets of the links in a line, except those to other machines.
fn links(line: &str) -> Vec<String> {
    // Text in backticks is code.
    let text: String = line.split('`').step_by(2).collect();
    let targets = text.split("](").skip(1).filter_map(|rest| rest.split(')').next());
    targets.filter(|target| !target.contains(':')).map(str::to_owned).collect()
}

/// Whether the file and the heading of a link exist.
fn link_resolves(root: &Path, file: &str, link: &str, pages: &Pages<'_>) -> bool {
    let (path, anchor) = link.split_once('#').unwrap_or((link, ""));
    let dir = Path::new(file).parent().unwrap_or(Path::new(""));
    let target = if path.is_empty() { root.join(file) } else { root.join(dir).join(path) };
    let Ok(target) = target.canonicalize() else { return false };
    let page = root.canonicalize().ok().and_then(|root| pages.get(target.strip_prefix(root).ok()?.to_str()?));
    anchor.is_empty() || page.is_none_or(|page| page.anchors.contains(anchor))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(path: &str, text: &str) -> SourceFile {
        // The tests write `$` for the section sign and `~` for backticks. Otherwise this rule would report the examples
        // in this file.
        SourceFile { path: path.to_owned(), text: text.replace('$', "§").replace('~', "`") }
    }

    fn problems(files: &[SourceFile]) -> Vec<String> {
        let root = tempfile::tempdir().unwrap();
        for file in files {
            let path = root.path().join(&file.path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, &file.text).unwrap();
        }
        check(root.path(), files)
            .err()
            .map(|err| err.to_string().lines().map(str::to_owned).collect())
            .unwrap_or_default()
    }

    fn page() -> SourceFile {
        file("manual/client.md", "# Client\n## 3. Frame\n### 3.1 Types, all\n```\n## 4 no heading\n```\n")
    }

    #[test]
    fn valid_section_references_pass() {
        let code = "// manual/client.md $3\n//! (`client.md` $3.1, $3), RFC 6455 $9.9\n\
            /// client.md $3 and $3.1, client.md\n/// $3.\nlet sign = '$';\n";
        assert_eq!(problems(&[page(), file("a/x.rs", code)]), [""; 0]);
    }

    #[test]
    fn broken_references_are_reported_with_line() {
        let code = "// client.md $4\n// $3\n// other.md $3\n// client.md $3, see $3\n// README.md $1\n";
        let readme = |path| file(path, "# Read me\n## 1. First\n");
        assert_eq!(
            problems(&[page(), file("a/x.rs", code), readme("README.md"), readme("a/README.md")]),
            [
                "a/x.rs:1: manual/client.md has no chapter 4".to_owned(),
                "a/x.rs:2: chapter 3 of which page? Write PAGE.md $3".replace('$', "§"),
                "a/x.rs:3: there is no page other.md".to_owned(),
                "a/x.rs:4: chapter 3 of which page? Write PAGE.md $3".replace('$', "§"),
                "a/x.rs:5: several pages are called README.md".to_owned(),
            ]
        );
    }

    #[test]
    fn pages_in_messages_must_exist() {
        // The path is put together here. Otherwise this rule would report it.
        let path = ["docs", "a.md"].join("/");
        let missing = ["docs", "b.md"].join("/");
        let code = file("x.html", &format!("See {path}.\n方法见 {missing}。"));
        assert_eq!(problems(&[file(&path, ""), code]), [format!("x.html:2: there is no {missing}")]);
    }

    #[test]
    fn pages_must_link_to_headings() {
        let readme = file("README.md", "[client](manual/client.md) $3.1, RFC 6455 $9.9");
        assert_eq!(problems(&[page(), readme]), ["README.md:1: link to the heading of chapter 3.1 instead"]);
    }

    #[test]
    fn quoted_paths_must_exist() {
        let code =
            "// ~a/x.rs~, ~x.rs~, ~../a/~, ~<file>/y.rs~, ~my.yaml~, ~b/y~, ~/etc/y.sh~\n// ~y.rs~ ~b/x.rs~ or ~a/y~\n";
        let problem = |path| format!("a/x.rs:2: there is no {path}");
        assert_eq!(problems(&[file("a/x.rs", code)]), ["y.rs", "b/x.rs", "a/y"].map(problem));
    }

    #[test]
    fn links_must_resolve_to_files_and_headings() {
        let text = "[a](manual/client.md) [b](manual/client.md#31-types-all) [c](https://x.y/z) \
                    `[d](none)` [e](manual)\n\
                    [f](manual/none.md)\n```\n[g](none)\n```\n[h](manual/client.md#none) [`i`](#none)\n";
        assert_eq!(
            problems(&[page(), file("README.md", text)]),
            [
                "README.md:2: the link manual/none.md leads nowhere",
                "README.md:6: the link manual/client.md#none leads nowhere",
                "README.md:6: the link #none leads nowhere",
            ]
        );
    }
}
