//! Reads the flags of a channel from the backend's response (`webhook-protocol.md` §6). A response that is not
//! understood counts as no answer. If it counted as "no flags", a banned channel would be open.

use serde_json::{Map, Value};
use wk_proto::cluster::v1::ChannelInfoRow;

use crate::misspelled::is_misspelled;

/// Flags that the backend decides.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct ChannelFlags {
    pub(super) large: bool,
    pub(super) ban: bool,
    pub(super) disband: bool,
    /// True if the response is not empty.
    pub(super) has_fields: bool,
}

impl ChannelFlags {
    /// Whether any flag is set. Only a set flag proves that the backend knows the channel: backends also answer
    /// `{"ban": 0}` for unknown channels.
    pub(super) fn is_any_set(self) -> bool {
        self.large || self.ban || self.disband
    }

    /// Stores the flags in the row of the channel. `has_members`: whether the backend has returned members, or `None`
    /// if it is not asked for them.
    ///
    /// Backends also answer with zeros about channels that they do not know. So a 0 clears no flag if the list of
    /// members was empty, and reopens a disbanded channel only together with members. It never ends the ban of an
    /// operator.
    pub(super) fn apply_to(self, row: &mut ChannelInfoRow, has_members: Option<bool>) {
        let may_clear = self.has_fields && has_members != Some(false);
        row.large = self.large || row.large && !may_clear;
        row.disband = self.disband || row.disband && !(may_clear && has_members.is_some());
        if self.ban {
            row.ban = true;
            row.banned = None;
        } else if may_clear && row.banned.is_none() {
            row.ban = false;
        }
    }
}

/// Error in a response.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum FlagsError {
    #[error("expected an object like {{\"ban\":0}}, found {0}")]
    WrongType(&'static str),
    #[error("{name:?} is {value}, expected 0 or 1")]
    InvalidFlag { name: String, value: String },
    #[error("unknown field {found:?}, expected {name:?}")]
    Misspelled { found: String, name: &'static str },
    #[error("the flags are nested in {0:?}, expected them at the top level")]
    Nested(String),
    #[error("{name:?} is {value}: the backend reports an error instead of the channel's flags")]
    BackendError { name: String, value: String },
}

const FLAG_NAMES: [&str; 3] = ["large", "ban", "disband"];

/// Reads a response. A missing flag is 0, and so is every value that can only mean 0. Backends in PHP and Go encode an
/// empty object as an empty list or null.
pub(super) fn parse(response: &Value) -> Result<ChannelFlags, FlagsError> {
    let fields = match response {
        Value::Null => return Ok(ChannelFlags::default()),
        Value::Array(items) if items.is_empty() => return Ok(ChannelFlags::default()),
        Value::Object(fields) => fields,
        Value::Array(_) => return Err(FlagsError::WrongType("a list")),
        Value::String(_) => return Err(FlagsError::WrongType("a text")),
        Value::Number(_) => return Err(FlagsError::WrongType("a number")),
        Value::Bool(_) => return Err(FlagsError::WrongType("true or false")),
    };
    // Many backends wrap every response in `data`.
    let data = fields.iter().find_map(|(name, value)| {
        value.as_object().filter(|inner| name.eq_ignore_ascii_case("data") && has_flag(inner))
    });
    if let Some(data) = data
        && !has_flag(fields)
        && !fields.iter().any(|(name, value)| is_error_field(name, value))
    {
        return parse(&Value::Object(data.clone()));
    }
    if !FLAG_NAMES.iter().any(|flag| fields.contains_key(*flag))
        && let Some((name, _)) = fields.iter().find(|(_, value)| value.as_object().is_some_and(has_flag))
    {
        return Err(FlagsError::Nested(name.clone()));
    }
    if !has_flag(fields)
        && let Some((name, value)) = fields.iter().find(|(name, value)| is_error_field(name, value))
    {
        return Err(FlagsError::BackendError {
            name: name.clone(),
            value: value.to_string().chars().take(40).collect(),
        });
    }
    let [large, ban, disband] = FLAG_NAMES.map(|name| parse_flag(fields, name));
    Ok(ChannelFlags { large: large?, ban: ban?, disband: disband?, has_fields: !fields.is_empty() })
}

/// Whether the response reports a failure, which many backends do with status 200. Codes from 0 to 399 do not count as
/// failures: some backends use 1 for success, and a channel may have its own `status` field.
fn is_error_field(name: &str, value: &Value) -> bool {
    let code = value.as_i64().or_else(|| value.as_str()?.parse().ok());
    match name.to_ascii_lowercase().as_str() {
        "error" | "err" => {
            !matches!(value, Value::Null | Value::Bool(false)) && value.as_str() != Some("") && code != Some(0)
        }
        "code" | "errcode" | "status" => code.is_some_and(|code| !(0..400).contains(&code)),
        _ => false,
    }
}

fn has_flag(fields: &Map<String, Value>) -> bool {
    fields.keys().any(|key| FLAG_NAMES.iter().any(|flag| flag.eq_ignore_ascii_case(key)))
}

fn parse_flag(fields: &Map<String, Value>, name: &'static str) -> Result<bool, FlagsError> {
    if !fields.keys().any(|key| key.eq_ignore_ascii_case(name))
        && let Some((found, _)) = fields.iter().find(|(key, value)| is_misspelled(key, name) && is_truthy(value))
    {
        return Err(FlagsError::Misspelled { found: found.clone(), name });
    }
    let mut is_set = false;
    for (key, value) in fields.iter().filter(|(key, _)| key.eq_ignore_ascii_case(name)) {
        match value {
            Value::Null | Value::Bool(false) => {}
            Value::Number(number) if number.as_f64() == Some(0.0) => {}
            Value::String(text) if matches!(text.as_str(), "" | "0" | "false") => {}
            _ if key != name => return Err(FlagsError::Misspelled { found: key.clone(), name }),
            value if is_truthy(value) => is_set = true,
            other => {
                return Err(FlagsError::InvalidFlag {
                    name: key.clone(),
                    value: other.to_string().chars().take(40).collect(),
                });
            }
        }
    }
    Ok(is_set)
}

fn is_truthy(value: &Value) -> bool {
    matches!(value, Value::Bool(true)) || value.as_u64() == Some(1) || matches!(value.as_str(), Some("1" | "true"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn parses_valid_flag_responses() {
        let all_unset = ChannelFlags { has_fields: true, ..ChannelFlags::default() };
        for (response, expected) in [
            (json!({"large": 0, "ban": 1, "disband": 0}), ChannelFlags { ban: true, ..all_unset }),
            (
                json!({"disband": true, "name": "team", "owner": {"uid": "ann"}}),
                ChannelFlags { disband: true, ..all_unset },
            ),
            (json!({"Ban": 0, "large": "0", "disband": null}), all_unset),
            (json!({"ban": false}), all_unset),
            (json!({"ban": "1"}), ChannelFlags { ban: true, ..all_unset }),
            (json!({"code": 0, "data": {"ban": 0}}), all_unset),
            (json!({"data": {"ban": 1}, "msg": "ok"}), ChannelFlags { ban: true, ..all_unset }),
            (json!({"code": 0, "error": null, "status": "active"}), all_unset),
            (json!({"status": 1, "name": "team"}), all_unset),
            (json!({"code": 500, "ban": 1}), ChannelFlags { ban: true, ..all_unset }),
            (json!({"ban": 0, "bann": 1, "bans": ["ann"], "can": true}), all_unset),
            (json!({"band": "Queen", "large": 0}), all_unset),
            (json!({}), ChannelFlags::default()),
            (json!([]), ChannelFlags::default()),
            (json!(null), ChannelFlags::default()),
        ] {
            assert_eq!(parse(&response), Ok(expected), "{response}");
        }
    }

    #[test]
    fn rejects_malformed_or_error_responses() {
        for response in [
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
            assert!(parse(&response).is_err(), "{response}");
        }
    }
}
