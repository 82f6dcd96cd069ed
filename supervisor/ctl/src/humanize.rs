//! Short forms of numbers and times.

/// Formats a duration: `3d4h`, `5m3s`, `12s`, `340ms`.
pub(crate) fn format_duration(ms: u64) -> String {
    let secs = ms / 1000;
    match secs {
        0 => format!("{ms}ms"),
        1..60 => format!("{secs}s"),
        60..3600 => format!("{}m{}s", secs / 60, secs % 60),
        3600..86400 => format!("{}h{}m", secs / 3600, secs % 3600 / 60),
        _ => format!("{}d{}h", secs / 86400, secs % 86400 / 3600),
    }
}

/// Formats a number with thousands separators: `1,062`.
pub(crate) fn format_thousands(n: u64) -> String {
    let digits = n.to_string();
    let mut text = String::new();
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

/// Formats a size: `38M`.
pub(crate) fn format_bytes(n: u64) -> String {
    match n {
        0..1_048_576 => format!("{}K", n >> 10),
        1_048_576..10_737_418_240 => format!("{}M", n >> 20),
        _ => format!("{}G", n >> 30),
    }
}

/// Formats a count and its limit: `211/1M`.
pub(crate) fn format_usage(count: u32, max: u64) -> String {
    let limit = match max {
        0 => return count.to_string(),
        1..10_000 => max.to_string(),
        10_000..1_000_000 => format!("{}k", max / 1000),
        _ => format!("{}M", max / 1_000_000),
    };
    format!("{count}/{limit}")
}

/// Formats a time as UTC: `2026-11-23 14:05:09.123Z`.
pub(crate) fn format_utc(ms: i64) -> String {
    let time = std::time::UNIX_EPOCH + std::time::Duration::from_millis(u64::try_from(ms).unwrap_or(0));
    humantime::format_rfc3339_millis(time).to_string().replace('T', " ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_durations_sizes_and_times() {
        assert_eq!(
            [format_duration(5), format_duration(12_000), format_duration(303_000), format_duration(273_600_000)],
            ["5ms", "12s", "5m3s", "3d4h"]
        );
        assert_eq!(
            [format_thousands(7), format_thousands(999), format_thousands(1_062), format_thousands(1_234_567)],
            ["7", "999", "1,062", "1,234,567"]
        );
        assert_eq!([format_bytes(2048), format_bytes(40 << 20), format_bytes(20 << 30)], ["2K", "40M", "20G"]);
        assert_eq!(
            [format_usage(7, 0), format_usage(7, 1024), format_usage(7, 65_536), format_usage(7, 1 << 20)],
            ["7", "7/1024", "7/65k", "7/1M"]
        );
        assert_eq!(format_utc(1_700_000_000_123), "2023-11-14 22:13:20.123Z");
    }
}
