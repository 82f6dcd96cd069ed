//! Reads the YAML file into flat keys with their line numbers.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::de::{Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_saphyr::{DuplicateKeyPolicy, Spanned};

use crate::encoding;
use crate::key_hints::printable;
use crate::problem::{Problem, Source};
use crate::schema::Config;
use crate::typos::{self, KeyWords, Typo};
use crate::value::RawValue;

/// One key of the file.
#[derive(Debug, Clone)]
pub(crate) struct Entry {
    /// Key as written in the file.
    pub(crate) key: String,
    pub(crate) raw: RawValue,
    /// Line number, from 1.
    pub(crate) line: u64,
    /// Name and line of an empty section directly above the key. The user may have forgotten to indent the key.
    pub(crate) empty_section_above: Option<(String, u64)>,
}

/// Entries by key in lower case.
pub(crate) type Entries = BTreeMap<String, Entry>;

/// Content of a file.
#[derive(Debug, Default)]
pub(crate) struct ParsedFile {
    pub(crate) entries: Entries,
    /// Keys without a value. YAML also reads `{secret:abc}` as such a key.
    pub(crate) null_entries: Vec<Entry>,
    pub(crate) problems: Vec<Problem>,
    pub(crate) warnings: Vec<String>,
    /// Typos that did not prevent parsing, by line number.
    pub(crate) typos: BTreeMap<u64, Typo>,
}

/// Parses the text of a file. Sections without values are ignored; `null` means "not set".
pub(crate) fn parse(name: &str, text: &str) -> ParsedFile {
    if text.lines().all(|l| l.trim().is_empty() || l.trim_start().starts_with('#')) {
        return ParsedFile::default();
    }
    let (typos, corrected) = typos::find(text, key_words);
    let mut flattener = Flattener { name, text, item_lines: BTreeSet::new(), parsed: ParsedFile::default() };
    match parse_yaml(text) {
        // If the whole file is a single text, YAML has not recognised any keys.
        Ok(root) if typos.is_empty() || !matches!(root, YamlNode::Text(_)) => {
            flattener.visit_root(root);
            let key_typos = typos.into_iter().filter(|typo| !flattener.item_lines.contains(&typo.line));
            flattener.parsed.typos = key_typos.map(|typo| (typo.line, typo)).collect();
        }
        Err((line, message)) if typos.is_empty() => flattener.add_problem("", &message, line),
        _ => {
            flattener.report_typos(&typos);
            // Parse the corrected text, to report the remaining problems too.
            flattener.text = &corrected;
            match parse_yaml(&corrected) {
                Ok(root) => flattener.visit_root(root),
                Err((line, _)) if typos.iter().any(|typo| typo.line == line) => {}
                Err((line, message)) => flattener.add_problem("", &message, line),
            }
        }
    }
    flattener.parsed
}

/// Returns the lines whose key or value is in an unknown encoding: their number (from 1), and a description. Comments
/// in an unknown encoding are ignored.
pub(crate) fn undecodable_lines(lossy_text: &str) -> BTreeMap<u64, String> {
    let parsed = parse("", lossy_text);
    let lines = (1_u64..).zip(lossy_text.lines()).filter(|(_, line)| encoding::has_undecodable(line));
    let describe = |(number, line): (u64, &str)| {
        (number, format!("characters that are not UTF-8{}: {}", at_key(line), encoding::ENCODING_ADVICE))
    };
    if !parsed.problems.is_empty() {
        return lines.filter(|(_, line)| !line.trim_start().starts_with('#')).map(describe).collect();
    }
    let is_undecodable =
        |entry: &&Entry| encoding::has_undecodable(&entry.key) || encoding::has_undecodable(&entry.raw.to_text());
    // Items of a list are in their own lines below the key.
    let first_line = |entry: &Entry| lines.clone().find(|(number, _)| *number >= entry.line);
    parsed.entries.values().filter(is_undecodable).filter_map(first_line).map(describe).collect()
}

/// Parses YAML. Keys may occur twice, so that both lines can be reported. An error has its line and a description.
/// The message of the parser is not used, because it may quote the file.
fn parse_yaml(text: &str) -> Result<YamlNode, (u64, String)> {
    let options = serde_saphyr::options! { duplicate_keys: DuplicateKeyPolicy::PassThrough };
    serde_saphyr::from_str_with_options::<Spanned<YamlNode>>(text, options).map(|root| root.value).map_err(|err| {
        let line_number = err.location().map_or(1, |location| location.line());
        let line =
            (1..).zip(text.lines()).find(|(number, _)| *number == line_number).map_or("", |(_, line)| line.trim());
        let advice = match err.without_snippet() {
            serde_saphyr::Error::MultipleDocuments { .. } => "remove the `---` that begins a second document",
            _ => advice(line),
        };
        (line_number, format!("not valid YAML{}: {advice}", at_key(line)))
    })
}

fn key_words() -> KeyWords {
    KeyWords::from_keys(Config::all_keys())
}

/// Names the key of a line for a message. Empty: the line does not begin with a known key.
fn at_key(line: &str) -> String {
    key_words().key_in(line).map(|key| format!(" at the key {key}")).unwrap_or_default()
}

/// Returns advice that usually helps with such a line.
fn advice(line: &str) -> &'static str {
    let value = line.split_once(':').map_or("", |(_, value)| value.trim_start());
    match value.chars().next() {
        Some('"') if value.contains('\\') => "put the value in single quotes, where a backslash has no special meaning",
        Some('"' | '\'') => "end the value with the quote that it begins with",
        Some('@' | '`' | '%' | '&' | '*' | '!' | '|' | '>' | ',') => "put the value in quotes",
        Some('{' | '[') => "close each bracket once, and put a value with a comma, a colon or a # in quotes",
        _ => "begin all keys of a section in the same column, and put a value with a colon or a # in quotes",
    }
}

struct Flattener<'a> {
    name: &'a str,
    /// The whole file, from which scalars are taken exactly as written.
    text: &'a str,
    /// Lines with items of lists. An item such as `TOKEN=abc` is no key with a typo.
    item_lines: BTreeSet<u64>,
    parsed: ParsedFile,
}

impl Flattener<'_> {
    fn visit_root(&mut self, root: YamlNode) {
        match root {
            YamlNode::Map(pairs) => self.visit_section("", pairs),
            YamlNode::Null => {}
            _ => self.add_problem("", "the file must be a list of keys", 1),
        }
    }

    fn report_typos(&mut self, typos: &[Typo]) {
        for typo in typos {
            self.add_problem("", &typo.text, typo.line);
        }
    }

    fn visit_section(&mut self, prefix: &str, pairs: Vec<(Spanned<YamlNode>, Spanned<YamlNode>)>) {
        let mut sections: BTreeMap<String, u64> = BTreeMap::new();
        // The most recent empty section with its line, and the line of the last key that directly follows it.
        let mut empty_section: Option<((String, u64), u64)> = None;
        for (key, yaml_node) in pairs {
            let line = key.referenced.line();
            let Some(name) = self.scalar_text(&key) else {
                self.add_problem(prefix, "one word as a key", line);
                continue;
            };
            let path = if prefix.is_empty() { name } else { format!("{prefix}.{name}") };
            let empty_section_above =
                empty_section.take().filter(|(_, last_line)| last_line + 1 == line).map(|(section, _)| section);
            empty_section = empty_section_above.clone().map(|section| (section, line));
            match &yaml_node.value {
                YamlNode::Null => {
                    let raw = RawValue::Text(String::new());
                    self.parsed.null_entries.push(Entry { key: path.clone(), raw, line, empty_section_above: None });
                    empty_section = Some(((path, line), line));
                }
                YamlNode::Text(_) | YamlNode::Typed(_) => {
                    let text = self.scalar_text(&yaml_node).unwrap_or_default();
                    self.add_entry(path, RawValue::Text(text), line, empty_section_above);
                }
                YamlNode::List(nodes) if nodes.iter().any(|item| matches!(item.value, YamlNode::Map(_))) => {
                    if let YamlNode::List(nodes) = yaml_node.value {
                        self.visit_items(&path, nodes);
                    }
                }
                YamlNode::List(nodes) => match nodes.iter().map(|n| self.scalar_text(n)).collect() {
                    Some(items) => {
                        self.note_item_lines(nodes);
                        self.add_entry(path, RawValue::List(items), line, empty_section_above);
                    }
                    None => self.add_problem(&path, "a list of plain values", line),
                },
                YamlNode::Map(_) => {
                    if let Some(first_line) = sections.insert(path.to_ascii_lowercase(), line) {
                        let text = format!(
                            "{} occurs twice, in lines {first_line} and {line} of {}: both are used; merge them",
                            printable(&path),
                            self.name
                        );
                        self.parsed.warnings.push(text);
                    }
                    if let YamlNode::Map(pairs) = yaml_node.value {
                        self.visit_section(&path, pairs);
                    }
                }
            }
        }
    }

    /// Reads a list of sections. The keys of an item have its number in their path.
    fn visit_items(&mut self, path: &str, nodes: Vec<Spanned<YamlNode>>) {
        for (item_number, yaml_node) in (1..).zip(nodes) {
            let line = yaml_node.referenced.line();
            match yaml_node.value {
                YamlNode::Map(pairs) => self.visit_section(&format!("{path}.{item_number}"), pairs),
                _ => self.add_problem(path, "items that all have keys: `- name: …`", line),
            }
        }
    }

    fn note_item_lines(&mut self, items: &[Spanned<YamlNode>]) {
        for item in items {
            let line_count = self.source_text(item).map_or(1, |text| text.lines().count());
            self.item_lines.extend((item.referenced.line()..).take(line_count));
        }
    }

    /// Returns the text of a scalar as written, so that `on`, `0755` and `1e3` do not become `true`, 493 and 1000.
    fn scalar_text(&self, yaml_node: &Spanned<YamlNode>) -> Option<String> {
        match &yaml_node.value {
            YamlNode::Text(text) => Some(text.clone()),
            YamlNode::Typed(text) => Some(self.source_text(yaml_node).unwrap_or(text).to_owned()),
            _ => None,
        }
    }

    fn source_text(&self, yaml_node: &Spanned<YamlNode>) -> Option<&str> {
        let span = yaml_node.referenced.span();
        let start = usize::try_from(span.byte_offset()?).ok()?;
        let end = start.checked_add(usize::try_from(span.byte_len()?).ok()?)?;
        self.text.get(start..end).map(str::trim).filter(|t| !t.is_empty())
    }

    fn add_entry(&mut self, key: String, raw: RawValue, line: u64, empty_section_above: Option<(String, u64)>) {
        let lower = key.to_ascii_lowercase();
        if let Some(first) = self.parsed.entries.get(&lower) {
            let text = match first.key == key {
                true => format!("each key once; it is in line {} as well", first.line),
                false => format!("one spelling of a key; {} is in line {}", printable(&first.key), first.line),
            };
            self.add_problem(&key, &text, line);
            return;
        }
        self.parsed.entries.insert(lower, Entry { key, raw, line, empty_section_above });
    }

    fn add_problem(&mut self, key: &str, allowed: &str, line: u64) {
        let source = Source::File(format!("{}:{line}", self.name));
        self.parsed.problems.push(Problem::new(&printable(key), allowed, source));
    }
}

/// A YAML value.
#[derive(Debug)]
enum YamlNode {
    Null,
    Text(String),
    /// A scalar to which the parser gave a type.
    Typed(String),
    List(Vec<Spanned<YamlNode>>),
    Map(Vec<(Spanned<YamlNode>, Spanned<YamlNode>)>),
}

impl<'de> Deserialize<'de> for YamlNode {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(NodeVisitor)
    }
}

struct NodeVisitor;

macro_rules! scalars {
    ($($name:ident: $ty:ty),*) => {$(
        fn $name<E>(self, v: $ty) -> Result<YamlNode, E> {
            Ok(YamlNode::Typed(v.to_string()))
        }
    )*};
}

impl<'de> Visitor<'de> for NodeVisitor {
    type Value = YamlNode;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a configuration value")
    }

    scalars!(visit_bool: bool, visit_i64: i64, visit_i128: i128, visit_u64: u64, visit_u128: u128, visit_f64: f64,
        visit_char: char);

    fn visit_str<E>(self, v: &str) -> Result<YamlNode, E> {
        Ok(YamlNode::Text(v.to_owned()))
    }

    fn visit_unit<E>(self) -> Result<YamlNode, E> {
        Ok(YamlNode::Null)
    }

    fn visit_none<E>(self) -> Result<YamlNode, E> {
        Ok(YamlNode::Null)
    }

    fn visit_some<D: Deserializer<'de>>(self, deserializer: D) -> Result<YamlNode, D::Error> {
        YamlNode::deserialize(deserializer)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<YamlNode, A::Error> {
        let mut items = Vec::new();
        while let Some(item) = seq.next_element()? {
            items.push(item);
        }
        Ok(YamlNode::List(items))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<YamlNode, A::Error> {
        let mut pairs = Vec::new();
        while let Some(pair) = map.next_entry()? {
            pairs.push(pair);
        }
        Ok(YamlNode::Map(pairs))
    }
}
