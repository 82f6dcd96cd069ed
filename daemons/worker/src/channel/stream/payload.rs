//! Parses the JSON payloads of events, as a backend sent them.

use serde::Deserialize;
use serde_json::Value;
use serde_json::value::RawValue;

/// Text that a delta appends; `None` if the payload is not text, or is empty.
pub(super) fn text(payload: &str) -> Option<String> {
    #[derive(Deserialize)]
    struct Text {
        kind: String,
        delta: String,
    }
    serde_json::from_str::<Text>(payload).ok().filter(|text| text.kind == "text" && !text.delta.is_empty()).map(|text| text.delta)
}

/// Text of a snapshot `{"kind":"text","text":"…"}`. `None`: the snapshot has another form, or its text is empty.
pub(super) fn snapshot_text(snapshot: &str) -> Option<String> {
    #[derive(Deserialize)]
    struct Text {
        kind: String,
        text: String,
    }
    serde_json::from_str::<Text>(snapshot).ok().filter(|text| text.kind == "text" && !text.text.is_empty()).map(|text| text.text)
}

/// Fields in the payload of an event that ends one part (*key*) of a stream.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct End {
    /// `snapshot`, as JSON.
    pub snapshot: Option<String>,
    /// `end_reason`: a number, or a string that contains a number.
    pub reason: u8,
    /// `error`, if it is text.
    pub error: String,
}

/// Reads the payload of a terminal event. Fields that are missing or have the wrong type stay empty.
pub(super) fn end(payload: &str) -> End {
    #[derive(Deserialize)]
    struct Members<'a> {
        #[serde(borrow)]
        snapshot: Option<&'a RawValue>,
        end_reason: Option<Value>,
        error: Option<Value>,
    }
    let Ok(members) = serde_json::from_str::<Members<'_>>(payload) else { return End::default() };
    End {
        snapshot: members.snapshot.map(|snapshot| plain(snapshot.get())),
        reason: members.end_reason.as_ref().map_or(0, reason),
        error: members.error.as_ref().and_then(Value::as_str).unwrap_or_default().to_owned(),
    }
}

/// COMPAT: a JSON number is taken modulo 256. A number in a string is capped at 255.
fn reason(value: &Value) -> u8 {
    match value {
        Value::Number(number) => {
            let text = number.to_string();
            let whole = text.split(['.', 'e']).next().and_then(|digits| digits.parse::<i64>().ok()).unwrap_or(0);
            u8::try_from(whole.rem_euclid(256)).unwrap_or(0)
        }
        Value::String(text) => text.parse::<u64>().map_or(0, |number| u8::try_from(number).unwrap_or(u8::MAX)),
        _ => 0,
    }
}

/// COMPAT: normalises the snapshot of an ended key: removes white space, and sorts the fields by name.
pub(super) fn plain(json: &str) -> String {
    serde_json::from_str::<Value>(json).map_or_else(|_| json.to_owned(), |value| value.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_texts_with_something_in_them_grow() {
        assert_eq!(text(r#"{"kind":"text","delta":"a\n","more":1}"#).as_deref(), Some("a\n"));
        for other in [
            r#"{"kind":"text","delta":""}"#,
            r#"{"kind":"card","delta":"a"}"#,
            r#"{"kind":"text","delta":1}"#,
            r#""text""#,
            "7",
            "null",
            "",
        ] {
            assert_eq!(text(other), None, "{other}");
        }
    }

    #[test]
    fn ends_have_a_reason_an_error_and_a_snapshot() {
        let all = end(r#"{"snapshot":{"b": 1, "a": [ ]},"end_reason":3,"error":"gone"}"#);
        assert_eq!(all, End { snapshot: Some(r#"{"a":[],"b":1}"#.into()), reason: 3, error: "gone".into() });
        let reason = |json: &str| end(&format!(r#"{{"end_reason":{json}}}"#)).reason;
        assert_eq!(
            [reason("\"3\""), reason("\"300\""), reason("\"x\""), reason("300"), reason("3.9"), reason("-1"), reason("true")],
            [3, 255, 0, 44, 3, 255, 0]
        );
        assert_eq!(end(r#"{"error":5}"#), End::default());
        assert_eq!(end("\"plain\""), End::default());
        assert_eq!(end(""), End::default());
    }
}
