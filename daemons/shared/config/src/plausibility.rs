//! Detects values that parse, but are mistakes: a number without a unit, or an invalid address.

use std::time::Duration;

use crate::section::Constraint;
use crate::value::{ByteSize, KeepZero, RawValue, Value};

/// Duration keys of the original, in lower case. COMPAT: in these keys, a number without a unit means nanoseconds.
const ORIGINAL_DURATION_KEYS: [&str; 7] = [
    "connidletime",
    "jwt.expire",
    "messageretry.interval",
    "messageretry.scaninterval",
    "tag.expire",
    "webhook.msgnotifyeventpushinterval",
    "plugin.timeout",
];

/// A number without a unit means nanoseconds, as in the first releases. If the result is shorter than this, the user
/// probably forgot the unit.
const UNITLESS_TIME_MIN: Duration = Duration::from_millis(100);
/// Like [`UNITLESS_TIME_MIN`], but for retention limits. It is higher, because a mistake there would delete messages.
const RETENTION_TIME_MIN: Duration = Duration::from_secs(3600);
/// In retention limits, a smaller size without a unit is treated as a mistake: 50 probably means 50 GB. Unit: bytes.
const RETENTION_BYTES_MIN: u64 = 100_000;

/// If the value is probably a mistake, returns advice on what to write instead. `None`: the value may be intended, or
/// is invalid in another way. `target` provides the type of the key.
pub(crate) fn mistake_advice(
    key: &str,
    raw: &RawValue,
    target: &dyn Value,
    range: Option<&dyn Constraint>,
) -> Option<String> {
    let RawValue::Text(text) = raw else { return None };
    let key = key.to_ascii_lowercase();
    let text = text.trim();
    if text.bytes().all(|byte| matches!(byte, b'0' | b'.')) {
        return None;
    }
    // `Ok(None)`: the text is valid. `Ok(Some(range))`: it is out of range. `Err`: it cannot be parsed.
    let validate = |text: &str| {
        let mut value = target.blank();
        value.set(&RawValue::Text(text.to_owned())).map(|_| range.and_then(|range| range.violation(&*value)))
    };
    let is_time = has_type::<Duration>(target);
    let (kind, units): (_, &[&str]) = match (is_time, has_type::<ByteSize>(target)) {
        (true, _) => ("a time", &["ms", "s", "m", "h", "d"]),
        (_, true) => ("a size", &["KB", "MB", "GB", "TB"]),
        _ => ("", &[]),
    };
    if !units.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.') {
        let (time_min, bytes_min) = if key.starts_with("retention") {
            (RETENTION_TIME_MIN, RETENTION_BYTES_MIN)
        } else {
            (UNITLESS_TIME_MIN, 0)
        };
        let number = text.parse::<u64>();
        let is_plausible = if is_time {
            ORIGINAL_DURATION_KEYS.contains(&key.as_str())
                || number.is_ok_and(|ns| Duration::from_nanos(ns) >= time_min)
        } else {
            number.map_or(true, |bytes| bytes >= bytes_min)
        };
        if is_plausible && validate(text) == Ok(None) {
            return None;
        }
        return Some(unit_advice(kind, text, units, validate));
    }
    check_advertised_addr(&key, text).map(str::to_owned)
}

/// Returns advice that lists the number with each unit that would make it valid.
fn unit_advice(
    kind: &str,
    number: &str,
    units: &[&str],
    validate: impl Fn(&str) -> Result<Option<String>, String>,
) -> String {
    let valid_forms: Vec<String> =
        units.iter().map(|unit| format!("{number}{unit}")).filter(|text| validate(text) == Ok(None)).collect();
    match (valid_forms.split_last(), validate(number)) {
        (Some((only, [])), _) => format!("{kind} with its unit: write {only}"),
        (Some((last, others)), _) => format!("{kind} with its unit: write {} or {last}", others.join(", ")),
        (None, Ok(Some(range))) => format!("{kind} with its unit, {range}"),
        (None, _) => format!("{kind} with its unit"),
    }
}

/// If an address that is advertised to clients is invalid, returns a description of valid ones.
fn check_advertised_addr(key: &str, text: &str) -> Option<&'static str> {
    match key.split_once('.') {
        Some(("external", "ip")) if is_ip_or_host_name(text) => None,
        Some(("external", "ip")) => Some("an IP address or the name of a host, without a port"),
        Some(("external" | "intranet", _)) if text.contains(char::is_whitespace) => Some("an address without blanks"),
        _ => None,
    }
}

fn is_ip_or_host_name(text: &str) -> bool {
    text.trim_start_matches('[').trim_end_matches(']').parse::<std::net::IpAddr>().is_ok()
        || text.chars().all(|c| c.is_alphanumeric() || matches!(c, '-' | '_' | '.'))
}

/// True when the key has values of this type.
fn has_type<T: 'static>(target: &dyn Value) -> bool {
    let target = target.as_any();
    target.is::<T>() || target.is::<KeepZero<T>>() || target.is::<Option<T>>() || target.is::<Option<KeepZero<T>>>()
}
