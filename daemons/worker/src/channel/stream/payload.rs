//! Parses the JSON payloads of events, as a backend sent them.

use serde::Deserialize;
use serde_json::Value;
use serde_json::value::RawValue;

/// Text that a delta appends; `None` if the payload is not text, or is empty.
pub(super) fn delta_text(payload: &str) -> Option<String> {
    #[derive(Deserialize)]
    struct Text {
        kind: String,
        delta: String,
    }
    serde_json::from_str::<Text>(payload)
        .ok()
        .filter(|parsed| parsed.kind == "text" && !parsed.delta.is_empty())
        .map(|parsed| parsed.delta)
}

/// Text of a snapshot `{"kind":"text","text":"…"}`. `None`: the snapshot has another form, or its text is empty.
pub(super) fn snapshot_text(snapshot: &str) -> Option<String> {
    #[derive(Deserialize)]
    struct Text {
        kind: String,
        text: String,
    }
    serde_json::from_str::<Text>(snapshot)
        .ok()
        .filter(|parsed| parsed.kind == "text" && !parsed.text.is_empty())
        .map(|parsed| parsed.text)
}

/// Fields in the payload of an event that ends one part (*key*) of a stream.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct EndFields {
    /// `snapshot`, as JSON.
    pub snapshot: Option<String>,
    /// `end_reason`: a number, or a string that contains a number.
    pub reason: u8,
    /// `error`, if it is text.
    pub error: String,
}

/// Reads the payload of a terminal event. Fields that are missing or have the wrong type stay empty.
pub(super) fn parse_end(payload: &str) -> EndFields {
    #[derive(Deserialize)]
    struct RawFields<'a> {
        #[serde(borrow)]
        snapshot: Option<&'a RawValue>,
        end_reason: Option<Value>,
        error: Option<Value>,
    }
    let Ok(fields) = serde_json::from_str::<RawFields<'_>>(payload) else { return EndFields::default() };
    EndFields {
        snapshot: fields.snapshot.map(|snapshot| normalize_json(snapshot.get())),
        reason: fields.end_reason.as_ref().map_or(0, parse_reason),
        error: fields.error.as_ref().and_then(Value::as_str).unwrap_or_default().to_owned(),
    }
}

/// COMPAT: a JSON number is taken modulo 256. A number in a string is capped at 255.
fn parse_reason(value: &Value) -> u8 {
    match value {
        Value::Number(number) => {
            let text = number.to_string();
            let integer = text.split(['.', 'e']).next().and_then(|digits| digits.parse::<i64>().ok()).unwrap_or(0);
            u8::try_from(integer.rem_euclid(256)).unwrap_or(0)
        }
        Value::String(text) => text.parse::<u64>().map_or(0, |number| u8::try_from(number).unwrap_or(u8::MAX)),
        _ => 0,
    }
}

/// COMPAT: normalises the snapshot of an ended key: removes white space, and sorts the fields by name.
pub(super) fn normalize_json(json: &str) -> String {
    serde_json::from_str::<Value>(json).map_or_else(|_| json.to_owned(), |value| value.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_non_empty_text_deltas_are_appended() {
        assert_eq!(delta_text(r#"{"kind":"text","delta":"a\n","more":1}"#).as_deref(), Some("a\n"));
        for other in [
            r#"{"kind":"text","delta":""}"#,
            r#"{"kind":"card","delta":"a"}"#,
            r#"{"kind":"text","delta":1}"#,
            r#""text""#,
            "7",
            "null",
            "",
        ] {
            assert_eq!(delta_text(other), None, "{other}");
        }
    }

    #[test]
    fn parses_end_reason_error_and_snapshot() {
        let parsed = parse_end(r#"{"snapshot":{"b": 1, "a": [ ]},"end_reason":3,"error":"gone"}"#);
        assert_eq!(parsed, EndFields { snapshot: Some(r#"{"a":[],"b":1}"#.into()), reason: 3, error: "gone".into() });
        let reason = |json: &str| parse_end(&format!(r#"{{"end_reason":{json}}}"#)).reason;
        assert_eq!(
            [
                reason("\"3\""),
                reason("\"300\""),
                reason("\"x\""),
                reason("300"),
                reason("3.9"),
                reason("-1"),
                reason("true")
            ],
            [3, 255, 0, 44, 3, 255, 0]
        );
        assert_eq!(parse_end(r#"{"error":5}"#), EndFields::default());
        assert_eq!(parse_end("\"plain\""), EndFields::default());
        assert_eq!(parse_end(""), EndFields::default());
    }
}
