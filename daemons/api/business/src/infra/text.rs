//! Pure functions on texts and times that several routes need.

use std::hint::black_box;

pub use wk_types::hash::fnv1a64;

/// RFC 3339 in UTC with as many fraction digits as needed: `2026-11-23T08:39:12.5Z`.
pub fn rfc3339(ms_since_1970: i64) -> String {
    let seconds = ms_since_1970.div_euclid(1000);
    let ms = ms_since_1970.rem_euclid(1000);
    let days = seconds.div_euclid(86_400);
    let rest = seconds.rem_euclid(86_400);
    let (year, month, day) = civil_from_days(days);
    let hour = rest / 3600;
    let minute = rest / 60 % 60;
    let second = rest % 60;
    let fraction = if ms == 0 { String::new() } else { format!(".{ms:03}").trim_end_matches('0').to_owned() };
    format!("{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}{fraction}Z")
}

/// Formats a time to the minute, for people: `2026-11-23 08:39`. Empty for 0.
pub fn format_minute(ms_since_1970: i64) -> String {
    if ms_since_1970 == 0 {
        return String::new();
    }
    rfc3339(ms_since_1970).chars().take(16).map(|char| if char == 'T' { ' ' } else { char }).collect()
}

/// Parses a time from a form field, in UTC: `2026-11-23T08:39`. Unit: ms since 1970.
pub fn parse_form_time(text: &str) -> Option<i64> {
    let mut numbers =
        text.split(['-', 'T', ':']).map(|part| part.parse::<i64>().ok().filter(|number| (0..10_000).contains(number)));
    let year = numbers.next()??;
    let month = numbers.next()??;
    let day = numbers.next()??;
    let hour = numbers.next()??;
    let minute = numbers.next()??;
    // The inverse of `civil_from_days`.
    let (year, month_from_march) = if month > 2 { (year, month - 3) } else { (year - 1, month + 9) };
    let era = year.div_euclid(400);
    let year_of_era = year.rem_euclid(400);
    let day_of_era =
        year_of_era * 365 + year_of_era / 4 - year_of_era / 100 + (153 * month_from_march + 2) / 5 + day - 1;
    let ms = ((era * 146_097 + day_of_era - 719_468) * 1440 + hour * 60 + minute) * 60_000;
    // Refuse dates that do not exist, such as the 30th of February.
    rfc3339(ms).strip_suffix(":00Z").filter(|formatted| text.starts_with(formatted)).map(|_| ms)
}

/// Year, month, day of a day counted from 1970-01-01 in the Gregorian calendar (eras of 400 years that begin on the
/// first of March).
fn civil_from_days(days: i64) -> (i64, i64, i64) {
    let shifted = days + 719_468;
    let era = shifted.div_euclid(146_097);
    let day_of_era = shifted.rem_euclid(146_097);
    let year_of_era = (day_of_era - day_of_era / 1460 + day_of_era / 36_524 - day_of_era / 146_096) / 365;
    let day_of_year = day_of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);
    let month_from_march = (5 * day_of_year + 2) / 153;
    let day = day_of_year - (153 * month_from_march + 2) / 5 + 1;
    let month = if month_from_march < 10 { month_from_march + 3 } else { month_from_march - 9 };
    let year = year_of_era + era * 400 + i64::from(month <= 2);
    (year, month, day)
}

/// Formats a duration like the original: `1d2h3m4s`, without large units that are 0.
pub fn format_duration(seconds: u64) -> String {
    let minutes = seconds / 60;
    let hours = seconds / 3600;
    let days = seconds / 86_400;
    let parts = [(days / 365, 'y'), (days % 365, 'd'), (hours % 24, 'h'), (minutes % 60, 'm'), (seconds % 60, 's')];
    let first = parts.iter().position(|(count, _)| *count > 0).unwrap_or(parts.len() - 1);
    parts.iter().skip(first).map(|(count, unit)| format!("{count}{unit}")).collect()
}

/// Whether a URL or form had invalid UTF-8: `decoded` contains a replacement character that was not in `raw`.
pub fn has_invalid_utf8(raw: &str, decoded: &[&String]) -> bool {
    let replaced = decoded.iter().any(|text| text.contains(char::REPLACEMENT_CHARACTER));
    replaced && !raw.contains(char::REPLACEMENT_CHARACTER) && !raw.to_ascii_uppercase().contains("%EF%BF%BD")
}

/// `bytes` as lower-case hexadecimal.
pub fn hex(bytes: &[u8]) -> String {
    bytes
        .iter()
        .flat_map(|b| [b >> 4, b & 15])
        .map(|digit| char::from_digit(u32::from(digit), 16).unwrap_or('0'))
        .collect()
}

/// Compares in a time that depends only on the length of `provided`.
pub fn constant_time_eq(expected: &[u8], provided: &[u8]) -> bool {
    let mut differs = u8::from(expected.len() != provided.len());
    for (i, byte) in provided.iter().enumerate() {
        // An index past the end compares with the first byte, so that every given byte costs the same.
        let other = expected.get(i).or(expected.first()).copied().unwrap_or(0);
        differs = black_box(differs | (byte ^ other));
    }
    differs == 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fnv_hash_matches_the_original() {
        assert_eq!(fnv1a64(b"u1,u2"), 17_922_244_540_036_557_902);
        assert_eq!(fnv1a64(b"u1"), 631_765_120_777_144_307);
    }

    #[test]
    fn formats_times_as_rfc3339() {
        assert_eq!(rfc3339(0), "1970-01-01T00:00:00Z");
        assert_eq!(rfc3339(951_782_400_000), "2000-02-29T00:00:00Z");
        assert_eq!(rfc3339(1_795_423_152_500), "2026-11-23T08:39:12.5Z");
        assert_eq!(rfc3339(-1), "1969-12-31T23:59:59.999Z");
        assert_eq!((format_minute(1_795_423_152_500).as_str(), format_minute(0).as_str()), ("2026-11-23 08:39", ""));
    }

    #[test]
    fn duration_starts_with_its_largest_unit() {
        for (seconds, text) in
            [(0, "0s"), (61, "1m1s"), (3_600, "1h0m0s"), (93_784, "1d2h3m4s"), (31_536_000, "1y0d0h0m0s")]
        {
            assert_eq!(format_duration(seconds), text);
        }
    }

    #[test]
    fn parses_form_times_to_the_minute() {
        for (text, formatted) in [
            ("2026-11-23T08:39", "2026-11-23T08:39:00Z"),
            ("2000-02-29T23:59:30", "2000-02-29T23:59:00Z"),
            ("1970-01-01T00:00", "1970-01-01T00:00:00Z"),
        ] {
            assert_eq!(parse_form_time(text).map(rfc3339).as_deref(), Some(formatted));
        }
        for invalid in [
            "",
            "2026-02-30T00:00",
            "2026-13-01T00:00",
            "2026-00-10T00:00",
            "2026-11-23",
            "x",
            "-1-1-1T0:0",
            "2026-11-23T24:00",
        ] {
            assert_eq!(parse_form_time(invalid), None, "{invalid}");
        }
    }

    #[test]
    fn hex_has_two_digits_per_byte() {
        assert_eq!(hex(&[0, 0x0f, 0xa5]), "000fa5");
    }

    #[test]
    fn constant_time_eq_requires_an_exact_match() {
        assert!(constant_time_eq(b"secret", b"secret"));
        for provided in [&b""[..], b"s", b"secre", b"secrets", b"Secret", b"secreu"] {
            assert!(!constant_time_eq(b"secret", provided));
        }
    }
}
