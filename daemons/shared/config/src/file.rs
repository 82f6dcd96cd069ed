//! Reads the YAML file into flat keys with their line numbers.

use std::collections::BTreeMap;
use std::fmt;

use serde::de::{Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_saphyr::{DuplicateKeyPolicy, Spanned};

use crate::load::is_secret_key;
use crate::problem::Problem;
use crate::schema::Config;
use crate::text;
use crate::typos::{self, Typo, Words};
use crate::value::Raw;

/// One key of the file.
#[derive(Debug, Clone)]
pub(crate) struct Entry {
    /// Key as written in the file.
    pub(crate) key: String,
    pub(crate) raw: Raw,
    /// Line number, from 1.
    pub(crate) line: u64,
    /// Name and line of an empty section directly above the key. The user may have forgotten to indent the key.
    pub(crate) below: Option<(String, u64)>,
}

/// Entries by key in lower case.
pub(crate) type Entries = BTreeMap<String, Entry>;

/// Content of a file.
#[derive(Debug, Default)]
pub(crate) struct Parsed {
    pub(crate) entries: Entries,
    pub(crate) problems: Vec<Problem>,
    pub(crate) warnings: Vec<String>,
    /// Typos that did not prevent parsing, by line number.
    pub(crate) typos: BTreeMap<u64, String>,
}

/// Parses the text of a file. Sections without values are ignored; `null` means "not set".
pub(crate) fn parse(name: &str, text: &str) -> Parsed {
    if text.lines().all(|l| l.trim().is_empty() || l.trim_start().starts_with('#')) {
        return Parsed::default();
    }
    let (typos, meant) = typos::find(text, || Words::of(Config::every_key()));
    let mut reader = Reader { name, text, read: Parsed::default() };
    match yaml(text) {
        // If the whole file is a single text, YAML has not recognised any keys.
        Ok(root) if typos.is_empty() || !matches!(root, Node::Text(_)) => {
            reader.root(root);
            reader.read.typos = typos.into_iter().map(|typo| (typo.line, typo.text)).collect();
        }
        Err((line, what)) if typos.is_empty() => reader.problem("", "", &what, line),
        _ => {
            reader.typos(&typos);
            // Parse the corrected text, to report the remaining problems too.
            reader.text = &meant;
            match yaml(&meant) {
                Ok(root) => reader.root(root),
                Err((line, _)) if typos.iter().any(|typo| typo.line == line) => {}
                Err((line, what)) => reader.problem("", "", &what, line),
            }
        }
    }
    reader.read
}

/// Returns the numbers (from 1) of the lines whose key or value is in an unknown encoding, each with a flag that is true if the line may contain a
/// secret. Comments in an unknown encoding are ignored.
pub(crate) fn unknown_letters(marked: &str) -> BTreeMap<usize, bool> {
    let read = parse("", marked);
    let lines = || (1..).zip(marked.lines()).filter(|(_, line)| text::is_unknown(line));
    if read.problems.is_empty() {
        let entries = read.entries.values().filter(|entry| text::is_unknown(&entry.key) || text::is_unknown(&entry.raw.show()));
        // Items of a list are in their own lines below the key.
        let first = |entry: &Entry| lines().map(|(number, _)| number).find(|number| *number as u64 >= entry.line);
        return entries.filter_map(|entry| Some((first(entry)?, is_secret_key(&entry.key)))).collect();
    }
    let typed = lines().map(|(number, line)| (number, line.trim_start())).filter(|(_, line)| !line.starts_with('#'));
    typed.map(|(number, line)| (number, may_be_secret(line))).collect()
}

/// Parses YAML. Keys may occur twice, so that both lines can be reported. An error has its line and a description.
fn yaml(text: &str) -> Result<Node, (u64, String)> {
    let options = serde_saphyr::options! { duplicate_keys: DuplicateKeyPolicy::PassThrough };
    serde_saphyr::from_str_with_options::<Spanned<Node>>(text, options).map(|root| root.value).map_err(|err| {
        let (what, number) = (err.to_string(), err.location().map_or(1, |l| l.line()));
        let what = what.lines().next().unwrap_or_default();
        let line = (1..).zip(text.lines()).find(|(at, _)| *at == number).map_or("", |(_, line)| line.trim());
        let shown = if line.is_empty() || may_be_secret(line) { String::new() } else { format!(" in `{line}`") };
        (number, format!("not valid YAML: {what}{shown}; {}", cure(line)))
    })
}

/// Returns advice that usually helps with such a line.
fn cure(line: &str) -> &'static str {
    let value = line.split_once(':').map_or("", |(_, value)| value.trim_start());
    match value.chars().next() {
        Some('"') if value.contains('\\') => "put the value in single quotes, where a backslash has no special meaning",
        Some('"' | '\'') => "end the value with the quote that it begins with",
        Some('@' | '`' | '%' | '&' | '*' | '!' | '|' | '>' | ',') => "put the value in quotes",
        _ => "begin all keys of a section in the same column, and put a value with a colon or a # in quotes",
    }
}

/// True when a line may contain a secret. A list item may be a password, because its key is in another line.
fn may_be_secret(line: &str) -> bool {
    line.split(|c: char| !c.is_ascii_alphanumeric()).next().is_none_or(|key| key.is_empty() || is_secret_key(key) || key == "users")
}

struct Reader<'a> {
    name: &'a str,
    /// The whole file, from which scalars are taken exactly as written.
    text: &'a str,
    read: Parsed,
}

impl Reader<'_> {
    fn root(&mut self, root: Node) {
        match root {
            Node::Map(pairs) => self.section("", pairs),
            Node::Null => {}
            _ => self.problem("", "", "the file must be a list of keys", 1),
        }
    }

    fn typos(&mut self, typos: &[Typo]) {
        for typo in typos {
            self.problem("", "", &typo.text, typo.line);
        }
    }

    fn section(&mut self, prefix: &str, pairs: Vec<(Spanned<Node>, Spanned<Node>)>) {
        let mut sections: BTreeMap<String, u64> = BTreeMap::new();
        // The most recent empty section with its line, and the line of the last key that directly follows it.
        let mut empty: Option<((String, u64), u64)> = None;
        for (key, node) in pairs {
            let line = key.referenced.line();
            let Some(word) = self.scalar(&key) else {
                self.problem(prefix, "a list or section", "one word as a key", line);
                continue;
            };
            let path = if prefix.is_empty() { word } else { format!("{prefix}.{word}") };
            let below = empty.take().filter(|(_, last)| last + 1 == line).map(|(section, _)| section);
            empty = below.clone().map(|section| (section, line));
            match &node.value {
                Node::Null => empty = Some(((path, line), line)),
                Node::Text(_) | Node::Typed(_) => {
                    let text = self.scalar(&node).unwrap_or_default();
                    self.entry(path, Raw::Text(text), line, below);
                }
                Node::List(nodes) if nodes.iter().any(|item| matches!(item.value, Node::Map(_))) => {
                    if let Node::List(nodes) = node.value {
                        self.items(&path, nodes);
                    }
                }
                Node::List(nodes) => match nodes.iter().map(|n| self.scalar(n)).collect() {
                    Some(items) => self.entry(path, Raw::List(items), line, below),
                    None => self.problem(&path, "a nested list", "a list of plain values", line),
                },
                Node::Map(_) => {
                    if let Some(first) = sections.insert(path.to_ascii_lowercase(), line) {
                        let text = format!("{path} occurs twice, in lines {first} and {line} of {}: both are used; merge them", self.name);
                        self.read.warnings.push(text);
                    }
                    if let Node::Map(pairs) = node.value {
                        self.section(&path, pairs);
                    }
                }
            }
        }
    }

    /// Reads a list of sections. The keys of an item have its number in their path.
    fn items(&mut self, path: &str, nodes: Vec<Spanned<Node>>) {
        for (number, node) in (1..).zip(nodes) {
            let line = node.referenced.line();
            match node.value {
                Node::Map(pairs) => self.section(&format!("{path}.{number}"), pairs),
                _ => self.problem(path, "a value among sections", "items that all have keys: `- name: …`", line),
            }
        }
    }

    /// Returns the text of a scalar as written, so that `on`, `0755` and `1e3` do not become `true`, 493 and 1000.
    fn scalar(&self, node: &Spanned<Node>) -> Option<String> {
        match &node.value {
            Node::Text(text) => Some(text.clone()),
            Node::Typed(text) => {
                let span = node.referenced.span();
                let typed = || {
                    let start = usize::try_from(span.byte_offset()?).ok()?;
                    let end = start.checked_add(usize::try_from(span.byte_len()?).ok()?)?;
                    self.text.get(start..end).map(str::trim).filter(|t| !t.is_empty())
                };
                Some(typed().unwrap_or(text).to_owned())
            }
            _ => None,
        }
    }

    fn entry(&mut self, key: String, raw: Raw, line: u64, below: Option<(String, u64)>) {
        let lower = key.to_ascii_lowercase();
        if let Some(first) = self.read.entries.get(&lower) {
            let text = match first.key == key {
                true => format!("each key once; it is in line {} as well", first.line),
                false => format!("one spelling of a key; {} is in line {}", first.key, first.line),
            };
            let value = if is_secret_key(&key) { "***".to_owned() } else { raw.show() };
            self.problem(&key, &value, &text, line);
            return;
        }
        self.read.entries.insert(lower, Entry { key, raw, line, below });
    }

    fn problem(&mut self, key: &str, value: &str, allowed: &str, line: u64) {
        self.read.problems.push(Problem {
            component: crate::problem::component_of(key),
            key: key.to_owned(),
            value: value.to_owned(),
            allowed: allowed.to_owned(),
            place: format!("{}:{line}", self.name),
        });
    }
}

/// A YAML value.
#[derive(Debug)]
enum Node {
    Null,
    Text(String),
    /// A scalar to which the parser gave a type.
    Typed(String),
    List(Vec<Spanned<Node>>),
    Map(Vec<(Spanned<Node>, Spanned<Node>)>),
}

impl<'de> Deserialize<'de> for Node {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(NodeVisitor)
    }
}

struct NodeVisitor;

macro_rules! scalars {
    ($($name:ident: $ty:ty),*) => {$(
        fn $name<E>(self, v: $ty) -> Result<Node, E> {
            Ok(Node::Typed(v.to_string()))
        }
    )*};
}

impl<'de> Visitor<'de> for NodeVisitor {
    type Value = Node;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a configuration value")
    }

    scalars!(visit_bool: bool, visit_i64: i64, visit_i128: i128, visit_u64: u64, visit_u128: u128, visit_f64: f64, visit_char: char);

    fn visit_str<E>(self, v: &str) -> Result<Node, E> {
        Ok(Node::Text(v.to_owned()))
    }

    fn visit_unit<E>(self) -> Result<Node, E> {
        Ok(Node::Null)
    }

    fn visit_none<E>(self) -> Result<Node, E> {
        Ok(Node::Null)
    }

    fn visit_some<D: Deserializer<'de>>(self, deserializer: D) -> Result<Node, D::Error> {
        Node::deserialize(deserializer)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<Node, A::Error> {
        let mut items = Vec::new();
        while let Some(item) = seq.next_element()? {
            items.push(item);
        }
        Ok(Node::List(items))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Node, A::Error> {
        let mut pairs = Vec::new();
        while let Some(pair) = map.next_entry()? {
            pairs.push(pair);
        }
        Ok(Node::Map(pairs))
    }
}
