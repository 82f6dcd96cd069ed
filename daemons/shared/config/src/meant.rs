//! Detects values that are probably mistakes: a number without a unit, an optional value outside its range, or an invalid address.

use std::time::Duration;

use crate::section::Check;
use crate::value::{ByteSize, Exact, Raw, Value};

/// Duration keys of the original, in lower case. COMPAT: in these keys, a number without a unit means nanoseconds.
const OF_THE_ORIGINAL: [&str; 9] = [
    "connidletime",
    "jwt.expire",
    "conversation.syncinterval",
    "messageretry.interval",
    "messageretry.scaninterval",
    "tag.expire",
    "webhook.msgnotifyeventpushinterval",
    "plugin.timeout",
    "cluster.reqtimeout",
];

/// A number without a unit means nanoseconds, as in the first releases. If the result is shorter than this, the user probably forgot the unit.
const NANOSECONDS_MIN: Duration = Duration::from_millis(100);
/// Like [`NANOSECONDS_MIN`], but for retention limits. It is higher, because a mistake there would delete messages.
const NANOSECONDS_KEPT_MIN: Duration = Duration::from_secs(3600);
/// In retention limits, a smaller size without a unit is treated as a mistake: 50 probably means 50 GB. Unit: bytes.
const BYTES_KEPT_MIN: u64 = 100_000;

/// If the value is probably a mistake, returns advice on what to write instead. `None`: the value may be intended, or is invalid in another way.
/// `slot` provides the type of the key.
pub(crate) fn instead(key: &str, raw: &Raw, slot: &dyn Value, range: Option<&dyn Check>) -> Option<String> {
    let Raw::Text(text) = raw else { return None };
    let (key, text) = (key.to_ascii_lowercase(), text.trim());
    if text.bytes().all(|byte| matches!(byte, b'0' | b'.')) {
        return None;
    }
    // `Ok(None)`: the text is valid. `Ok(Some(range))`: it is out of range. `Err`: it cannot be parsed.
    let judge = |text: &str| {
        let mut value = slot.blank();
        value.set(&Raw::Text(text.to_owned())).map(|_| range.and_then(|range| range.refuse(&*value)))
    };
    let is_time = takes::<Duration>(slot);
    let (what, units): (_, &[&str]) = match (is_time, takes::<ByteSize>(slot)) {
        (true, _) => ("a time", &["ms", "s", "m", "h", "d"]),
        (_, true) => ("a size", &["KB", "MB", "GB", "TB"]),
        _ => ("", &[]),
    };
    if !units.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.') {
        let (time_min, bytes_min) =
            if key.starts_with("retention") { (NANOSECONDS_KEPT_MIN, BYTES_KEPT_MIN) } else { (NANOSECONDS_MIN, 0) };
        let number = text.parse::<u64>();
        let may_be_meant = if is_time {
            OF_THE_ORIGINAL.contains(&key.as_str()) || number.is_ok_and(|ns| Duration::from_nanos(ns) >= time_min)
        } else {
            number.map_or(true, |bytes| bytes >= bytes_min)
        };
        let holds = may_be_meant && judge(text) == Ok(None);
        return (!holds).then(|| with_unit(what, text, units, judge));
    }
    let out_of_range = || if slot.is_optional() { judge(text).ok().flatten() } else { None };
    no_address(&key, text).map(str::to_owned).or_else(out_of_range)
}

/// Returns advice that lists the number with each unit that would make it valid.
fn with_unit(what: &str, number: &str, units: &[&str], judge: impl Fn(&str) -> Result<Option<String>, String>) -> String {
    let holding: Vec<String> = units.iter().map(|unit| format!("{number}{unit}")).filter(|text| judge(text) == Ok(None)).collect();
    match (holding.split_last(), judge(number)) {
        (Some((only, [])), _) => format!("{what} with its unit: write {only}"),
        (Some((last, others)), _) => format!("{what} with its unit: write {} or {last}", others.join(", ")),
        (None, Ok(Some(range))) => format!("{what} with its unit, {range}"),
        (None, _) => format!("{what} with its unit"),
    }
}

/// If an address that is advertised to clients is invalid, returns a description of valid ones.
fn no_address(key: &str, text: &str) -> Option<&'static str> {
    let is_ip = || text.trim_start_matches('[').trim_end_matches(']').parse::<std::net::IpAddr>().is_ok();
    let is_name = || text.chars().all(|c| c.is_alphanumeric() || matches!(c, '-' | '_' | '.'));
    match key.split_once('.') {
        Some(("external", "ip")) => (!is_ip() && !is_name()).then_some("an IP address or the name of a host, without a port"),
        Some(("external" | "intranet", _)) => text.contains(char::is_whitespace).then_some("an address without blanks"),
        _ => None,
    }
}

/// True when the slot has values of this type.
fn takes<T: 'static>(slot: &dyn Value) -> bool {
    let slot = slot.as_any();
    slot.is::<T>() || slot.is::<Exact<T>>() || slot.is::<Option<T>>() || slot.is::<Option<Exact<T>>>()
}
