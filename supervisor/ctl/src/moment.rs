//! Parses past times, as typed after `--since` and `--from`.

use std::time::Duration;

use chrono::{DateTime, Local, NaiveDate, NaiveDateTime, NaiveTime, TimeDelta, TimeZone};
use wk_rpc::clock::unix_ms;

const EXPECTED: &str = "expected an age (2h), a date (2026-05-01) or a time (2026-05-01 08:00, 2026-05-01T08:00:00Z); without a zone it is \
                        that of this machine";

/// Parses an age, or a time in the past. Returns the time in ms since 1970.
pub(crate) fn past(text: &str) -> Result<u64, String> {
    read(text.trim(), &Local, u64::try_from(unix_ms()).unwrap_or(0))
}

/// Error for the unit `M`, which can mean minutes or months.
const M: &str = "M is minutes or months: write 10m or 10months";

fn read(text: &str, zone: &impl TimeZone, now: u64) -> Result<u64, String> {
    if text.split(|char: char| !char.is_alphabetic()).any(|word| word == "M") {
        return Err(M.to_owned());
    }
    let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    if let Ok(age) = humantime::parse_duration(text.trim_end_matches("ago").trim_end()) {
        return Ok(now.saturating_sub(millis(age)));
    }
    match time(text, zone).and_then(|at| u64::try_from(at).ok()) {
        Some(at) if at <= now => Ok(at),
        Some(at) => Err(format!("this lies {} ahead", humantime::format_duration(Duration::from_secs((at - now).div_ceil(1000))))),
        None => Err(EXPECTED.to_owned()),
    }
}

/// Parses a point in time. Unit: ms since 1970.
fn time(text: &str, zone: &impl TimeZone) -> Option<i64> {
    let utc = ["Z", "z", "UTC", "GMT"].into_iter().find_map(|name| text.strip_suffix(name));
    let text = utc.unwrap_or(text).trim_end().replace('/', "-").replacen(['T', 't'], " ", 1);
    let with_offset = ["%Y-%m-%d %H:%M:%S%.f %#z", "%Y-%m-%d %H:%M %#z"];
    if let Some(time) = with_offset.into_iter().find_map(|format| DateTime::parse_from_str(&text, format).ok()) {
        return Some(time.timestamp_millis());
    }
    let day = || NaiveDate::parse_from_str(&text, "%Y-%m-%d").ok().map(|day| day.and_time(NaiveTime::MIN));
    let times = ["%Y-%m-%d %H:%M:%S%.f", "%Y-%m-%d %H:%M"];
    let typed = times.into_iter().find_map(|format| NaiveDateTime::parse_from_str(&text, format).ok()).or_else(day)?;
    if utc.is_some() {
        return Some(typed.and_utc().timestamp_millis());
    }
    // When clocks are changed, a local time can occur twice or not at all. Take the first one, or skip the missing hour.
    let here = |typed: NaiveDateTime| Some(zone.from_local_datetime(&typed).earliest()?.timestamp_millis());
    here(typed).or_else(|| Some(here(typed - TimeDelta::hours(1))? + TimeDelta::hours(1).num_milliseconds()))
}

#[cfg(test)]
mod tests {
    use chrono::FixedOffset;

    use super::*;

    /// 2026-12-21 05:12:00 UTC.
    const NOW: u64 = 1_797_829_920_000;

    fn shanghai(text: &str) -> Result<u64, String> {
        read(text, &FixedOffset::east_opt(8 * 3600).unwrap(), NOW)
    }

    #[test]
    fn a_time_without_a_zone_is_that_of_this_machine() {
        for text in [
            "2026-12-21 13:11",
            "2026-12-21 13:11:00",
            "2026-12-21T13:11:00.000",
            "2026/12/21 13:11",
            "2026-12-21T13:11:00+08:00",
            "2026-12-21 13:11:00 +0800",
            "2026-12-21T13:11+08",
            "2026-12-21T02:11:00-03:00",
            "2026-12-21T05:11:00Z",
            "2026-12-21 05:11:00.000Z",
            "2026-12-21 05:11 UTC",
            "1m",
            "60s ago",
        ] {
            assert_eq!(shanghai(text), Ok(NOW - 60_000), "{text}");
        }
        assert_eq!(shanghai("2026-12-21"), Ok(NOW - (13 * 60 + 12) * 60_000), "midnight here");
        assert_eq!((shanghai("1day 3h"), shanghai("0s")), (Ok(NOW - 27 * 3_600_000), Ok(NOW)));
    }

    #[test]
    fn what_lies_ahead_or_is_no_time_is_refused() {
        assert_eq!(shanghai("2026-12-21 13:13"), Err("this lies 1m ahead".to_owned()));
        for text in ["2030-01-01T00:00:00Z", "2026-12-22", "2026-12-21 05:13 UTC"] {
            assert!(shanghai(text).unwrap_err().ends_with("ahead"), "{text}");
        }
        assert_eq!((shanghai("10M"), shanghai("1h 5M")), (Err(M.to_owned()), Err(M.to_owned())));
        for text in ["yesterday", "", "90", "1797829860", "2026-13-01", "13:11", "1969-01-01", "05/06/20", "2026-12-21 25:00"] {
            assert_eq!(shanghai(text), Err(EXPECTED.to_owned()), "{text}");
        }
    }
}
