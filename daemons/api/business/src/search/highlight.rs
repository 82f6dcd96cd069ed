//! Marks the matches in a payload as HTML, for the route of the original's search plugin.

use std::collections::BTreeMap;

use serde_json::value::{RawValue, to_raw_value};
use wk_message_text::{Words, json_string};

/// Returns the payload with HTML in these fields: matches are in `<mark>`, and everything else is escaped. `None`: the
/// payload is not a JSON object.
///
/// COMPAT: the web app of TangSengDaoDao inserts these fields into its page as they are.
pub(super) fn highlight_payload(payload: &[u8], fields: &BTreeMap<&str, Words>) -> Option<Box<RawValue>> {
    let json = str::from_utf8(payload).ok()?.trim_start_matches('\u{feff}');
    let mut members: BTreeMap<String, Box<RawValue>> = serde_json::from_str(json).ok()?;
    for (name, value) in &mut members {
        let Some(words) = fields.get(name.as_str()) else { continue };
        let text = match json_string(value) {
            Some(text) => text,
            // JavaScript would convert an array into the text of its strings.
            None if value.get().starts_with('[') => value.get().into(),
            None => continue,
        };
        *value = to_raw_value(&to_html(&text, words)).ok()?;
    }
    to_raw_value(&members).ok()
}

fn to_html(text: &str, words: &Words) -> String {
    let mut html = String::with_capacity(text.len());
    let mut ranges = words.find_ranges(text).into_iter().peekable();
    for (offset, c) in text.char_indices() {
        if ranges.peek().is_some_and(|range| range.start == offset) {
            html.push_str("<mark>");
        }
        match c {
            '&' => html.push_str("&amp;"),
            '<' => html.push_str("&lt;"),
            '>' => html.push_str("&gt;"),
            '"' => html.push_str("&#34;"),
            '\'' => html.push_str("&#39;"),
            c => html.push(c),
        }
        if ranges.next_if(|range| range.end == offset + c.len_utf8()).is_some() {
            html.push_str("</mark>");
        }
    }
    html
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn named_fields_become_html_without_markup_of_the_sender() {
        let fields = BTreeMap::from([("content", Words::parse("cafe <b amp").unwrap()), ("name", Words::default())]);
        let highlighted = |json: &str| highlight_payload(json.as_bytes(), &fields).map(|json| json.get().to_owned());
        for (payload, expected) in [
            (
                r#"{"content":"<b>CAFÉ</b> & 'x'","id":9007199254740993123,"url":"a&b"}"#,
                r#"{"content":"<mark>&lt;b</mark>&gt;<mark>CAFÉ</mark>&lt;/b&gt; &amp; &#39;x&#39;","id":9007199254740993123,"url":"a&b"}"#,
            ),
            (r#"{"name":"<i>","\u006eame":"\u003cu>"}"#, r#"{"name":"&lt;u&gt;"}"#),
            (r#"{"content":7,"name":["<i>"]}"#, r#"{"content":7,"name":"[&#34;&lt;i&gt;&#34;]"}"#),
        ] {
            assert_eq!(highlighted(payload).as_deref(), Some(expected));
        }
        assert_eq!(highlighted("<i>"), None);
    }
}
