//! Reads the flags of a channel from the backend's answer (`docs/protocol/webhooks.md` §6). An answer that is not understood counts as no
//! answer. If it counted as "no flags", a banned channel would be open.

use serde_json::{Map, Value};
use wk_proto::cluster::v1::ChannelInfoRow;

use crate::misspelled::is_misspelled;

/// Flags that the backend decides.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Info {
    pub(super) large: bool,
    pub(super) ban: bool,
    pub(super) disband: bool,
    /// True if the answer is not empty.
    pub(super) known: bool,
}

impl Info {
    /// Whether any flag is set. Only a set flag proves that the backend knows the channel: backends also answer `{"ban": 0}` for unknown channels.
    pub(super) fn is_set(self) -> bool {
        self.large || self.ban || self.disband
    }

    /// Stores the flags in the row of the channel. `has_members`: whether the backend has returned members, or `None` if it is not asked for them.
    ///
    /// Backends also answer with zeros about channels that they do not know. So a 0 clears no flag if the list of members was empty, and reopens a
    /// disbanded channel only together with members. It never ends the ban of an operator.
    pub(super) fn apply(self, row: &mut ChannelInfoRow, has_members: Option<bool>) {
        let clears = self.known && has_members != Some(false);
        row.large = self.large || row.large && !clears;
        row.disband = self.disband || row.disband && !(clears && has_members.is_some());
        if self.ban {
            row.ban = true;
            row.banned = None;
        } else if clears && row.banned.is_none() {
            row.ban = false;
        }
    }
}

/// Error in an answer.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum InfoError {
    #[error("expected an object like {{\"ban\":0}}, found {0}")]
    Kind(&'static str),
    #[error("{name:?} is {value}, expected 0 or 1")]
    Flag { name: String, value: String },
    #[error("unknown field {given:?}, expected {name:?}")]
    Name { given: String, name: &'static str },
    #[error("the flags are nested in {0:?}, expected them at the top level")]
    Below(String),
    #[error("{name:?} is {value}: the backend reports an error instead of the channel's flags")]
    Failure { name: String, value: String },
}

const FLAGS: [&str; 3] = ["large", "ban", "disband"];

/// Reads an answer. A missing flag is 0, and so is every value that can only mean 0. Backends in PHP and Go encode an empty object as an empty list
/// or null.
pub(super) fn read(answer: &Value) -> Result<Info, InfoError> {
    let members = match answer {
        Value::Null => return Ok(Info::default()),
        Value::Array(items) if items.is_empty() => return Ok(Info::default()),
        Value::Object(members) => members,
        Value::Array(_) => return Err(InfoError::Kind("a list")),
        Value::String(_) => return Err(InfoError::Kind("a text")),
        Value::Number(_) => return Err(InfoError::Kind("a number")),
        Value::Bool(_) => return Err(InfoError::Kind("true or false")),
    };
    // Many backends wrap every answer in `data`.
    let data =
        members.iter().find_map(|(name, value)| value.as_object().filter(|inner| name.eq_ignore_ascii_case("data") && has_flag(inner)));
    if let Some(data) = data.filter(|_| !has_flag(members) && !members.iter().any(|(name, value)| is_failure(name, value))) {
        return read(&Value::Object(data.clone()));
    }
    if !FLAGS.iter().any(|flag| members.contains_key(*flag))
        && let Some((name, _)) = members.iter().find(|(_, value)| value.as_object().is_some_and(has_flag))
    {
        return Err(InfoError::Below(name.clone()));
    }
    if !has_flag(members)
        && let Some((name, value)) = members.iter().find(|(name, value)| is_failure(name, value))
    {
        return Err(InfoError::Failure { name: name.clone(), value: value.to_string().chars().take(40).collect() });
    }
    let [large, ban, disband] = FLAGS.map(|name| flag(members, name));
    Ok(Info { large: large?, ban: ban?, disband: disband?, known: !members.is_empty() })
}

/// Whether the answer reports a failure, which many backends do with status 200. Codes from 0 to 399 do not count as failures: some backends use 1
/// for success, and a channel may have its own `status` field.
fn is_failure(name: &str, value: &Value) -> bool {
    let code = value.as_i64().or_else(|| value.as_str()?.parse().ok());
    match name.to_ascii_lowercase().as_str() {
        "error" | "err" => !matches!(value, Value::Null | Value::Bool(false)) && value.as_str() != Some("") && code != Some(0),
        "code" | "errcode" | "status" => code.is_some_and(|code| !(0..400).contains(&code)),
        _ => false,
    }
}

fn has_flag(members: &Map<String, Value>) -> bool {
    members.keys().any(|key| FLAGS.iter().any(|flag| flag.eq_ignore_ascii_case(key)))
}

fn flag(members: &Map<String, Value>, name: &'static str) -> Result<bool, InfoError> {
    if !members.keys().any(|key| key.eq_ignore_ascii_case(name))
        && let Some((given, _)) = members.iter().find(|(key, value)| is_misspelled(key, name) && says_yes(value))
    {
        return Err(InfoError::Name { given: given.clone(), name });
    }
    let mut set = false;
    for (key, value) in members.iter().filter(|(key, _)| key.eq_ignore_ascii_case(name)) {
        match value {
            Value::Null | Value::Bool(false) => {}
            Value::Number(number) if number.as_f64() == Some(0.0) => {}
            Value::String(text) if matches!(text.as_str(), "" | "0" | "false") => {}
            _ if key != name => return Err(InfoError::Name { given: key.clone(), name }),
            value if says_yes(value) => set = true,
            other => return Err(InfoError::Flag { name: key.clone(), value: other.to_string().chars().take(40).collect() }),
        }
    }
    Ok(set)
}

fn says_yes(value: &Value) -> bool {
    matches!(value, Value::Bool(true)) || value.as_u64() == Some(1) || matches!(value.as_str(), Some("1" | "true"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn flags_are_0_or_1() {
        let open = Info { known: true, ..Info::default() };
        for (answer, info) in [
            (json!({"large": 0, "ban": 1, "disband": 0}), Info { ban: true, ..open }),
            (json!({"disband": true, "name": "team", "owner": {"uid": "ann"}}), Info { disband: true, ..open }),
            (json!({"Ban": 0, "large": "0", "disband": null}), open),
            (json!({"ban": false}), open),
            (json!({"ban": "1"}), Info { ban: true, ..open }),
            (json!({"code": 0, "data": {"ban": 0}}), open),
            (json!({"data": {"ban": 1}, "msg": "ok"}), Info { ban: true, ..open }),
            (json!({"code": 0, "error": null, "status": "active"}), open),
            (json!({"status": 1, "name": "team"}), open),
            (json!({"code": 500, "ban": 1}), Info { ban: true, ..open }),
            (json!({"ban": 0, "bann": 1, "bans": ["ann"], "can": true}), open),
            (json!({"band": "Queen", "large": 0}), open),
            (json!({}), Info::default()),
            (json!([]), Info::default()),
            (json!(null), Info::default()),
        ] {
            assert_eq!(read(&answer), Ok(info), "{answer}");
        }
    }

    #[test]
    fn what_cannot_be_understood_is_no_answer() {
        for answer in [
            json!({"ban": 1.0}),
            json!({"ban": 2}),
            json!({"ban": "yes"}),
            json!({"ban": [1]}),
            json!({"Ban": 1}),
            json!({"DISBAND": true}),
            json!({"bann": 1}),
            json!({"dis-band": "1", "large": 0}),
            json!({"result": {"ban": 1}}),
            json!({"code": 500, "data": {"ban": 0}}),
            json!({"code": 0, "data": {"Ban": 1}}),
            json!({"code": 500, "msg": "database away"}),
            json!({"status": "503"}),
            json!({"error": "away"}),
            json!({"errcode": -1}),
            json!([1]),
            json!([{"ban": 1}]),
            json!("x"),
            json!(1),
            json!(true),
        ] {
            assert!(read(&answer).is_err(), "{answer}");
        }
    }
}
