//! Checks that references in texts exist: a chapter of a page (`docs/protocol/client.md §8.3`), the target of a link, a path in backticks.
//!
//! A page is named by its path, or by the end of the path if it is unique. Several chapters can follow one page. Inside a page, a chapter
//! without a page belongs to this page. Chapters of an RFC are not checked.
//!
//! A file in backticks can be named by the end of its path (`rules/references.rs`). A folder needs its whole path.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use crate::rules::verdict;
use crate::workspace::Source;

/// Extensions of files that can refer to pages.
pub(crate) const KINDS: &[&str] = &["rs", "md", "proto", "toml", "yaml", "sh", "py", "txt"];
/// Sign before the number of a chapter.
const SIGN: char = '§';
/// Words that may separate two chapters of the same page.
const BETWEEN: &[&str] = &["", ",", "and", "or", "to"];
/// Extensions of files that are checked when they are in backticks.
const NAMED: &[&str] = &[".rs", ".md", ".proto", ".yaml", ".sh"];

/// Possible targets in a page.
#[derive(Default)]
struct Targets {
    /// Numbers of its chapters.
    chapters: BTreeSet<String>,
    /// Anchors of its headings, as in links.
    anchors: BTreeSet<String>,
}

/// Pages by path.
type Pages<'a> = BTreeMap<&'a str, Targets>;

/// Document that a chapter reference points to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Book<'a> {
    Named(&'a str),
    Rfc,
    /// No page is named.
    Own,
}

/// Checks all references in the tree. `files` are those of [`KINDS`].
pub(crate) fn check(root: &Path, files: &[Source]) -> anyhow::Result<()> {
    let pages: Pages<'_> = files.iter().filter(|f| f.path.ends_with(".md")).map(|f| (f.path.as_str(), Targets::of(&f.text))).collect();
    let mut problems = Vec::new();
    for file in files {
        let mut last = "";
        for (number, line) in file.text.lines().enumerate() {
            let wrong = chapters(last, line).into_iter().filter_map(|(book, chapter)| missing(&file.path, book, chapter, &pages));
            problems.extend(wrong.map(|text| format!("{}:{}: {text}", file.path, number + 1)));
            last = line;
        }
        let gone = prose(&file.text).flat_map(|(number, line)| paths(line).map(move |path| (number, path)));
        let gone = gone.filter(|(_, path)| !stands(root, path, files));
        problems.extend(gone.map(|(number, path)| format!("{}:{number}: there is no {path}", file.path)));
        if pages.contains_key(file.path.as_str()) {
            let all = prose(&file.text).flat_map(|(number, line)| links(line).into_iter().map(move |link| (number, link)));
            let broken = all.filter(|(_, link)| !leads(root, &file.path, link, &pages));
            problems.extend(broken.map(|(number, link)| format!("{}:{number}: the link {link} leads nowhere", file.path)));
        }
    }
    verdict(problems)
}

impl Targets {
    fn of(text: &str) -> Self {
        let mut page = Self::default();
        for (_, line) in prose(text).filter(|(_, line)| line.starts_with('#')) {
            let title = line.trim_start_matches('#').trim();
            let first = title.split(' ').next().unwrap_or_default().trim_end_matches('.');
            if first.starts_with(|c: char| c.is_ascii_digit()) {
                page.chapters.insert(first.to_owned());
            }
            let kept = title.to_lowercase().replace(' ', "-");
            page.anchors.insert(kept.chars().filter(|c| c.is_alphanumeric() || matches!(c, '-' | '_')).collect());
        }
        page
    }
}

/// Lines outside code blocks, with their numbers.
fn prose(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let mut code = false;
    (1..).zip(text.lines()).filter_map(move |(number, line)| {
        let fence = line.trim_start().starts_with("```");
        code ^= fence;
        (!code && !fence).then_some((number, line))
    })
}

/// Returns the chapter references in a line, each with its page. `last` is the previous line: if this line begins with a chapter sign, the
/// page is named at the end of `last`.
fn chapters<'a>(last: &'a str, line: &'a str) -> Vec<(Book<'a>, &'a str)> {
    let mut parts = line.split(SIGN);
    let mut before = parts.next().unwrap_or_default();
    if before.chars().all(|c| " /!#*".contains(c)) {
        before = last;
    }
    let mut found = Vec::new();
    for rest in parts {
        let end = rest.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(rest.len());
        let chapter = rest.get(..end).unwrap_or_default().trim_end_matches('.');
        if !chapter.is_empty() {
            let book = match (book(before), found.last()) {
                // In a list of chapters, this one belongs to the same page as the previous one.
                (Book::Own, Some((last, number))) if is_list(before.strip_prefix(number)) => *last,
                (book, _) => book,
            };
            found.push((book, chapter));
        }
        before = rest;
    }
    found
}

fn is_list(between: Option<&str>) -> bool {
    between.is_some_and(|text| text.split(' ').all(|word| BETWEEN.contains(&word)))
}

/// Finds the document that is named in the text before a chapter sign.
fn book(before: &str) -> Book<'_> {
    let mut words = before.split_whitespace().rev();
    let last = words.next().unwrap_or_default();
    let path = last.rsplit(|c: char| !c.is_ascii_alphanumeric() && !matches!(c, '/' | '.' | '-' | '_')).find(|part| !part.is_empty());
    match path {
        Some(path) if path.ends_with(".md") => Book::Named(path.trim_start_matches("../")),
        Some(number) if number.parse::<u32>().is_ok() && words.next().is_some_and(|word| word.ends_with("RFC")) => Book::Rfc,
        _ => Book::Own,
    }
}

/// Reason why a chapter cannot be found. `None`: it exists.
fn missing(file: &str, book: Book<'_>, chapter: &str, pages: &Pages<'_>) -> Option<String> {
    let (name, page) = match book {
        Book::Rfc => return None,
        Book::Own => match pages.get_key_value(file).filter(|(_, page)| !page.chapters.is_empty()) {
            Some(own) => own,
            None => return Some(format!("chapter {chapter} of which page? Write docs/PAGE.md {SIGN}{chapter}")),
        },
        Book::Named(name) => {
            let mut known =
                pages.iter().filter(|(path, _)| path.strip_suffix(name).is_some_and(|dir| dir.is_empty() || dir.ends_with('/')));
            match (known.next(), known.next()) {
                (Some(page), None) => page,
                (None, _) => return Some(format!("there is no page {name}")),
                (Some(_), Some(_)) => return Some(format!("several pages are called {name}")),
            }
        }
    };
    (!page.chapters.contains(chapter)).then(|| format!("{name} has no chapter {chapter}"))
}

/// Paths in backticks. A text with placeholders or shell characters is not a path.
fn paths(line: &str) -> impl Iterator<Item = &str> {
    let plain = |text: &&str| text.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '/' | '.' | '-' | '_'));
    let quoted = line.split('`').skip(1).step_by(2).map(|text| text.trim_start_matches("../").trim_start_matches("./"));
    quoted.filter(plain).filter(|text| text.starts_with(|c: char| c.is_ascii_alphanumeric()))
}

/// Whether the file or folder exists. Also true for a path that does not belong to this tree.
fn stands(root: &Path, path: &str, files: &[Source]) -> bool {
    let (top, inside) = path.split_once('/').unwrap_or_default();
    if NAMED.iter().any(|ending| path.ends_with(ending)) {
        // A configuration file without a folder is one that the reader creates.
        let own = inside.is_empty() && path.ends_with(".yaml");
        return own || files.iter().any(|f| f.path.strip_suffix(path).is_some_and(|dir| dir.is_empty() || dir.ends_with('/')));
    }
    let ours = files.iter().any(|f| f.path.strip_prefix(top).is_some_and(|rest| rest.starts_with('/')));
    top.is_empty() || !ours || root.join(path).exists()
}

/// Targets of the links in a line, except those to other machines.
fn links(line: &str) -> Vec<String> {
    // Text in backticks is code.
    let text: String = line.split('`').step_by(2).collect();
    let targets = text.split("](").skip(1).filter_map(|rest| rest.split(')').next());
    targets.filter(|target| !target.contains(':')).map(str::to_owned).collect()
}

/// Whether the file and the heading of a link exist.
fn leads(root: &Path, file: &str, link: &str, pages: &Pages<'_>) -> bool {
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

    fn file(path: &str, text: &str) -> Source {
        // The tests write `$` for the chapter sign and `~` for backticks. Otherwise this rule would report the examples in this file.
        Source { path: path.to_owned(), text: text.replace('$', "§").replace('~', "`") }
    }

    fn problems(files: &[Source]) -> Vec<String> {
        let root = tempfile::tempdir().unwrap();
        for file in files {
            let path = root.path().join(&file.path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, &file.text).unwrap();
        }
        check(root.path(), files).err().map(|err| err.to_string().lines().map(str::to_owned).collect()).unwrap_or_default()
    }

    fn page() -> Source {
        file("docs/protocol/client.md", "# Client\n## 3. Frame\n### 3.1 Types, all\n```\n## 4 no heading\n```\nSee $3.1.\n")
    }

    #[test]
    fn chapters_that_are_there_are_found() {
        let code = "// docs/protocol/client.md $3\n//! (`client.md` $3.1, $3), RFC 6455 $9.9\n/// client.md $3 and $3.1, client.md\n/// $3.\nlet sign = '$';\n";
        assert_eq!(problems(&[page(), file("a/x.rs", code)]), [""; 0]);
    }

    #[test]
    fn what_leads_nowhere_is_named_with_its_place() {
        let code = "// client.md $4\n// $3\n// other.md $3\n// client.md $3, see $3\n// README.md $1\n";
        let readme = |path| file(path, "# Read me\n## 1. First\n");
        assert_eq!(
            problems(&[page(), file("a/x.rs", code), readme("README.md"), readme("a/README.md")]),
            [
                "a/x.rs:1: docs/protocol/client.md has no chapter 4".to_owned(),
                "a/x.rs:2: chapter 3 of which page? Write docs/PAGE.md $3".replace('$', "§"),
                "a/x.rs:3: there is no page other.md".to_owned(),
                "a/x.rs:4: chapter 3 of which page? Write docs/PAGE.md $3".replace('$', "§"),
                "a/x.rs:5: several pages are called README.md".to_owned(),
            ]
        );
    }

    #[test]
    fn paths_in_backticks_are_there() {
        let code = "// ~a/x.rs~, ~x.rs~, ~../a/~, ~<file>/y.rs~, ~my.yaml~, ~b/y~, ~/etc/y.sh~\n// ~y.rs~ ~b/x.rs~ or ~a/y~\n";
        let problem = |path| format!("a/x.rs:2: there is no {path}");
        assert_eq!(problems(&[file("a/x.rs", code)]), ["y.rs", "b/x.rs", "a/y"].map(problem));
    }

    #[test]
    fn links_lead_to_files_and_headings() {
        let text = "[a](docs/protocol/client.md) [b](docs/protocol/client.md#31-types-all) [c](https://x.y/z) `[d](none)` [e](docs)\n\
                    [f](docs/none.md)\n```\n[g](none)\n```\n[h](docs/protocol/client.md#none) [`i`](#none)\n";
        assert_eq!(
            problems(&[page(), file("README.md", text)]),
            [
                "README.md:2: the link docs/none.md leads nowhere",
                "README.md:6: the link docs/protocol/client.md#none leads nowhere",
                "README.md:6: the link #none leads nowhere",
            ]
        );
    }
}
