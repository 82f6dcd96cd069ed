//! Search for the highest rate of an app's load that a server sustains.

use serde_json::{Value, json};

/// Unit: ms.
const DELIVERY_P99_MS_MAX: f64 = 100.0;
/// Counts in the report of wk-load that must be 0.
const FAULT_KEYS: [&str; 6] = ["refused", "unanswered", "closed", "requests_failed", "notify_missing", "push_missing"];
/// The rates that can be tried are these, doubled again and again. Unit: messages a second.
const BASE_RATES: [u32; 8] = [100, 110, 120, 130, 140, 150, 170, 180];
/// Number of rates, from 100 to 21,760. Bisection tries six of them.
const RATE_COUNT: usize = 63;

/// Finds the rate by bisection, so it assumes that a server sustains every rate below one that it sustains. `measure`
/// returns the report of wk-load for a rate.
///
/// Returns the report of the highest rate, with that rate as `highest_per_s`: 0 if there is none. `next_per_s` and
/// `next_failure` say why the next rate failed.
pub(super) fn search(mut measure: impl FnMut(u32) -> anyhow::Result<Value>) -> anyhow::Result<Value> {
    let mut best = json!({"highest_per_s": 0});
    let mut next = None;
    let mut untried = 0..RATE_COUNT;
    while !untried.is_empty() {
        let index = untried.start.midpoint(untried.end);
        let rate = BASE_RATES[index % BASE_RATES.len()] << (index / BASE_RATES.len());
        let report = measure(rate)?;
        if let Some(failure) = find_failure(&report) {
            next = Some((rate, failure));
            untried.end = index;
        } else {
            best = report;
            best["highest_per_s"] = json!(rate);
            untried.start = index + 1;
        }
    }
    if let Some((rate, failure)) = next {
        best["next_per_s"] = json!(rate);
        best["next_failure"] = json!(failure);
    }
    Ok(best)
}

/// Describes the first condition that a report does not meet.
fn find_failure(report: &Value) -> Option<String> {
    let p99_ms = report["delivery_p99_ms"].as_f64().unwrap_or(f64::INFINITY);
    if p99_ms >= DELIVERY_P99_MS_MAX {
        return Some(format!("p99 of {p99_ms:.0} ms"));
    }
    for key in FAULT_KEYS {
        if report[key].as_f64() != Some(0.0) {
            return Some(format!("`{key}` is {}", report[key]));
        }
    }
    // Half of the messages go to online users, on average. Allow four standard deviations.
    let messages = report["messages"].as_f64().unwrap_or(0.0);
    let received = report["received"].as_f64().unwrap_or(0.0);
    if received <= messages / 2.0 - 2.0 * messages.sqrt() {
        return Some(format!("{received} deliveries for {messages} messages"));
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(p99_ms: u32) -> Value {
        let mut report = json!({"delivery_p99_ms": p99_ms, "messages": 10_000, "received": 4_900});
        for key in FAULT_KEYS {
            report[key] = json!(0.0);
        }
        report
    }

    /// Searches on a server that is slow above `capacity`.
    fn search_up_to(capacity: u32) -> Value {
        let mut probes = 0;
        let line = search(|rate| {
            probes += 1;
            Ok(report(if rate <= capacity { 99 } else { 100 }))
        });
        assert_eq!(probes, 6);
        line.unwrap()
    }

    #[test]
    fn finds_the_rates_on_both_sides_of_the_capacity() {
        for (capacity, highest, next) in [(100, 100, 110), (1_599, 1_440, 1_600), (5_000, 4_800, 5_440)] {
            let line = search_up_to(capacity);
            assert_eq!(line["highest_per_s"], highest);
            assert_eq!(line["delivery_p99_ms"], 99);
            assert_eq!(line["next_per_s"], next);
            assert_eq!(line["next_failure"], "p99 of 100 ms");
        }
    }

    #[test]
    fn capacity_may_be_outside_the_rates() {
        assert_eq!(search_up_to(99)["highest_per_s"], 0);
        let line = search_up_to(u32::MAX);
        assert_eq!(line["highest_per_s"], 21_760);
        assert!(line["next_per_s"].is_null());
    }

    #[test]
    fn failed_measurement_is_not_taken_for_a_slow_server() {
        assert!(search(|_| anyhow::bail!("no server")).is_err());
    }

    #[test]
    fn fast_server_fails_if_something_is_missing() {
        assert_eq!(find_failure(&report(5)), None);
        for key in FAULT_KEYS.into_iter().chain(["received"]) {
            for value in [json!(1), Value::Null] {
                let mut report = report(5);
                report[key] = value;
                assert!(find_failure(&report).is_some(), "{report}");
            }
        }
    }
}
