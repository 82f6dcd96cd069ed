//! Parses past times, as typed after `--since` and `--from`.

use std::time::Duration;

use chrono::{DateTime, Local, NaiveDate, NaiveDateTime, NaiveTime, TimeDelta, TimeZone};
use wk_os::clock::{millis, unix_ms_u64};

const FORMAT_ERROR: &str = "expected an age (2h), a date (2026-05-01) or a time (2026-05-01 08:00, \
    2026-05-01T08:00:00Z); the default time zone is that of this machine";

/// Parses an age, or a time in the past. Returns the time in ms since 1970.
pub(crate) fn parse_past_time(text: &str) -> Result<u64, String> {
    parse_with_clock(text.trim(), &Local, unix_ms_u64())
}

/// Error for the unit `M`, which can mean minutes or months.
const AMBIGUOUS_UNIT_ERROR: &str = "M could mean minutes or months: write 10m or 10months";

fn parse_with_clock(text: &str, zone: &impl TimeZone, now_ms: u64) -> Result<u64, String> {
    if text.split(|c: char| !c.is_alphabetic()).any(|word| word == "M") {
        return Err(AMBIGUOUS_UNIT_ERROR.to_owned());
    }
    if let Ok(age) = humantime::parse_duration(text.trim_end_matches("ago").trim_end()) {
        return Ok(now_ms.saturating_sub(millis(age)));
    }
    match parse_timestamp(text, zone).and_then(|time_ms| u64::try_from(time_ms).ok()) {
        Some(time_ms) if time_ms <= now_ms => Ok(time_ms),
        Some(time_ms) => Err(format!(
            "this lies {} ahead",
            humantime::format_duration(Duration::from_secs((time_ms - now_ms).div_ceil(1000)))
        )),
        None => Err(FORMAT_ERROR.to_owned()),
    }
}

/// Parses a point in time. Unit: ms since 1970.
fn parse_timestamp(text: &str, zone: &impl TimeZone) -> Option<i64> {
    let without_utc_suffix = ["Z", "z", "UTC", "GMT"].into_iter().find_map(|name| text.strip_suffix(name));
    let text = without_utc_suffix.unwrap_or(text).trim_end().replace('/', "-").replacen(['T', 't'], " ", 1);
    let offset_formats = ["%Y-%m-%d %H:%M:%S%.f %#z", "%Y-%m-%d %H:%M %#z"];
    if let Some(time) = offset_formats.into_iter().find_map(|format| DateTime::parse_from_str(&text, format).ok()) {
        return Some(time.timestamp_millis());
    }
    let local_formats = ["%Y-%m-%d %H:%M:%S%.f", "%Y-%m-%d %H:%M"];
    let naive = local_formats
        .into_iter()
        .find_map(|format| NaiveDateTime::parse_from_str(&text, format).ok())
        .or_else(|| parse_day(&text))?;
    if without_utc_suffix.is_some() {
        return Some(naive.and_utc().timestamp_millis());
    }
    // When clocks are changed, a local time can occur twice or not at all. Take the first one, or skip the missing
    // hour.
    let local_millis = |naive: NaiveDateTime| Some(zone.from_local_datetime(&naive).earliest()?.timestamp_millis());
    local_millis(naive)
        .or_else(|| Some(local_millis(naive - TimeDelta::hours(1))? + TimeDelta::hours(1).num_milliseconds()))
}

fn parse_day(text: &str) -> Option<NaiveDateTime> {
    NaiveDate::parse_from_str(text, "%Y-%m-%d").ok().map(|day| day.and_time(NaiveTime::MIN))
}

#[cfg(test)]
mod tests {
    use chrono::FixedOffset;

    use super::*;

    /// 2026-12-21 05:12:00 UTC.
    const NOW_MS: u64 = 1_797_829_920_000;

    fn parse_in_utc8(text: &str) -> Result<u64, String> {
        parse_with_clock(text, &FixedOffset::east_opt(8 * 3600).unwrap(), NOW_MS)
    }

    #[test]
    fn time_without_zone_is_local() {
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
            assert_eq!(parse_in_utc8(text), Ok(NOW_MS - 60_000), "{text}");
        }
        assert_eq!(parse_in_utc8("2026-12-21"), Ok(NOW_MS - (13 * 60 + 12) * 60_000), "a date means local midnight");
        assert_eq!((parse_in_utc8("1day 3h"), parse_in_utc8("0s")), (Ok(NOW_MS - 27 * 3_600_000), Ok(NOW_MS)));
    }

    #[test]
    fn rejects_future_and_invalid_times() {
        assert_eq!(parse_in_utc8("2026-12-21 13:13"), Err("this lies 1m ahead".to_owned()));
        for text in ["2030-01-01T00:00:00Z", "2026-12-22", "2026-12-21 05:13 UTC"] {
            assert!(parse_in_utc8(text).unwrap_err().ends_with("ahead"), "{text}");
        }
        assert_eq!(
            (parse_in_utc8("10M"), parse_in_utc8("1h 5M")),
            (Err(AMBIGUOUS_UNIT_ERROR.to_owned()), Err(AMBIGUOUS_UNIT_ERROR.to_owned()))
        );
        for text in
            ["yesterday", "", "90", "1797829860", "2026-13-01", "13:11", "1969-01-01", "05/06/20", "2026-12-21 25:00"]
        {
            assert_eq!(parse_in_utc8(text), Err(FORMAT_ERROR.to_owned()), "{text}");
        }
    }
}
