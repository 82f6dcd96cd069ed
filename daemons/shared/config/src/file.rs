//! Reads the YAML file into flat keys with their line numbers.

use std::collections::BTreeMap;
use std::fmt;

use serde::de::{Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_saphyr::{DuplicateKeyPolicy, Spanned};

use crate::encoding;
use crate::load::is_secret_key;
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
    pub(crate) problems: Vec<Problem>,
    pub(crate) warnings: Vec<String>,
    /// Typos that did not prevent parsing, by line number.
    pub(crate) typos: BTreeMap<u64, String>,
}

/// Parses the text of a file. Sections without values are ignored; `null` means "not set".
pub(crate) fn parse(name: &str, text: &str) -> ParsedFile {
    if text.lines().all(|l| l.trim().is_empty() || l.trim_start().starts_with('#')) {
        return ParsedFile::default();
    }
    let (typos, corrected) = typos::find(text, || KeyWords::from_keys(Config::all_keys()));
    let mut flattener = Flattener { name, text, parsed: ParsedFile::default() };
    match parse_yaml(text) {
        // If the whole file is a single text, YAML has not recognised any keys.
        Ok(root) if typos.is_empty() || !matches!(root, YamlNode::Text(_)) => {
            flattener.visit_root(root);
            flattener.parsed.typos = typos.into_iter().map(|typo| (typo.line, typo.text)).collect();
        }
        Err((line, message)) if typos.is_empty() => flattener.add_problem("", "", &message, line),
        _ => {
            flattener.report_typos(&typos);
            // Parse the corrected text, to report the remaining problems too.
            flattener.text = &corrected;
            match parse_yaml(&corrected) {
                Ok(root) => flattener.visit_root(root),
                Err((line, _)) if typos.iter().any(|typo| typo.line == line) => {}
                Err((line, message)) => flattener.add_problem("", "", &message, line),
            }
        }
    }
    flattener.parsed
}

/// Returns the numbers (from 1) of the lines whose key or value is in an unknown encoding, each with a flag that is
/// true if the line may contain a secret. Comments in an unknown encoding are ignored.
pub(crate) fn undecodable_lines(lossy_text: &str) -> BTreeMap<usize, bool> {
    let parsed = parse("", lossy_text);
    let lines = (1_usize..).zip(lossy_text.lines()).filter(|(_, line)| encoding::has_undecodable(line));
    if parsed.problems.is_empty() {
        let mut found = BTreeMap::new();
        for entry in parsed.entries.values() {
            let is_undecodable =
                encoding::has_undecodable(&entry.key) || encoding::has_undecodable(&entry.raw.to_text());
            // Items of a list are in their own lines below the key.
            if is_undecodable
                && let Some((line_number, _)) = lines.clone().find(|(number, _)| *number as u64 >= entry.line)
            {
                found.insert(line_number, is_secret_key(&entry.key));
            }
        }
        return found;
    }
    let uncommented =
        lines.map(|(line_number, line)| (line_number, line.trim_start())).filter(|(_, line)| !line.starts_with('#'));
    uncommented.map(|(line_number, line)| (line_number, may_be_secret(line))).collect()
}

/// Parses YAML. Keys may occur twice, so that both lines can be reported. An error has its line and a description.
fn parse_yaml(text: &str) -> Result<YamlNode, (u64, String)> {
    let options = serde_saphyr::options! { duplicate_keys: DuplicateKeyPolicy::PassThrough };
    serde_saphyr::from_str_with_options::<Spanned<YamlNode>>(text, options).map(|root| root.value).map_err(|err| {
        let message = err.to_string();
        let line_number = err.location().map_or(1, |l| l.line());
        let message = message.lines().next().unwrap_or_default();
        let line =
            (1..).zip(text.lines()).find(|(number, _)| *number == line_number).map_or("", |(_, line)| line.trim());
        let excerpt = if line.is_empty() || may_be_secret(line) { String::new() } else { format!(" in `{line}`") };
        (line_number, format!("not valid YAML: {message}{excerpt}; {}", advice(line)))
    })
}

/// Returns advice that usually helps with such a line.
fn advice(line: &str) -> &'static str {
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
    line.split(|c: char| !c.is_ascii_alphanumeric())
        .next()
        .is_none_or(|key| key.is_empty() || is_secret_key(key) || key == "users")
}

struct Flattener<'a> {
    name: &'a str,
    /// The whole file, from which scalars are taken exactly as written.
    text: &'a str,
    parsed: ParsedFile,
}

impl Flattener<'_> {
    fn visit_root(&mut self, root: YamlNode) {
        match root {
            YamlNode::Map(pairs) => self.visit_section("", pairs),
            YamlNode::Null => {}
            _ => self.add_problem("", "", "the file must be a list of keys", 1),
        }
    }

    fn report_typos(&mut self, typos: &[Typo]) {
        for typo in typos {
            self.add_problem("", "", &typo.text, typo.line);
        }
    }

    fn visit_section(&mut self, prefix: &str, pairs: Vec<(Spanned<YamlNode>, Spanned<YamlNode>)>) {
        let mut sections: BTreeMap<String, u64> = BTreeMap::new();
        // The most recent empty section with its line, and the line of the last key that directly follows it.
        let mut empty_section: Option<((String, u64), u64)> = None;
        for (key, yaml_node) in pairs {
            let line = key.referenced.line();
            let Some(name) = self.scalar_text(&key) else {
                self.add_problem(prefix, "a list or section", "one word as a key", line);
                continue;
            };
            let path = if prefix.is_empty() { name } else { format!("{prefix}.{name}") };
            let empty_section_above =
                empty_section.take().filter(|(_, last_line)| last_line + 1 == line).map(|(section, _)| section);
            empty_section = empty_section_above.clone().map(|section| (section, line));
            match &yaml_node.value {
                YamlNode::Null => empty_section = Some(((path, line), line)),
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
                    Some(items) => self.add_entry(path, RawValue::List(items), line, empty_section_above),
                    None => self.add_problem(&path, "a nested list", "a list of plain values", line),
                },
                YamlNode::Map(_) => {
                    if let Some(first_line) = sections.insert(path.to_ascii_lowercase(), line) {
                        let text = format!(
                            "{path} occurs twice, in lines {first_line} and {line} of {}: both are used; merge them",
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
                _ => self.add_problem(path, "a value among sections", "items that all have keys: `- name: …`", line),
            }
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
                false => format!("one spelling of a key; {} is in line {}", first.key, first.line),
            };
            let value = if is_secret_key(&key) { "***".to_owned() } else { raw.to_text() };
            self.add_problem(&key, &value, &text, line);
            return;
        }
        self.parsed.entries.insert(lower, Entry { key, raw, line, empty_section_above });
    }

    fn add_problem(&mut self, key: &str, value: &str, allowed: &str, line: u64) {
        self.parsed.problems.push(Problem {
            component: crate::problem::component_for_key(key),
            key: key.to_owned(),
            value: value.to_owned(),
            allowed: allowed.to_owned(),
            source: Source::File(format!("{}:{line}", self.name)),
        });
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
