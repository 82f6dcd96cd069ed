//! Duration and reason of a ban or mute: reads them from a form (`templates/bar_fields.html`), and formats them as a sentence. Used by the pages of
//! users and channels.

use wk_business::bars::{self, Kind};
use wk_business::text::{minute, unix_ms};
use wk_proto::cluster::v1::Bar;

use super::lang::{Lang, texts};
use super::names::name;
use super::visit::Order;

texts! {
    bar_time = "For how long", "时长";
    bar_for_good = "Until somebody lifts it", "直至人工解除";
    bar_hour = "1 hour", "1 小时";
    bar_day = "24 hours", "24 小时";
    bar_week = "7 days", "7 天";
    bar_month = "30 days", "30 天";
    bar_reason = "Reason, seen by operators only", "原因，仅操作员可见";
    bar_odd(why) = "Nothing was done: {why}.", "未执行操作：{why}。";
    barred_for_good(what) = "{what} until somebody lifts it", "{what}，直至人工解除";
    barred_until(what, time, left) = "{what} until {time} UTC, {left} left", "{what}至 {time} UTC，剩余 {left}";
    barred_ban = "banned", "封禁";
    barred_mute = "muted", "禁言";
    barred_because(text, why) = "{text}, because: {why}", "{text}，原因：{why}";
    barred_by(text, who) = "{text} (by {who})", "{text}（操作者：{who}）";
}

/// Reads the ban or mute from a form.
///
/// # Errors
/// A text for people that says what is wrong with the form.
pub(super) fn of(order: &Order) -> Result<Bar, String> {
    bar(order.field("hours"), order.field("reason"), &order.visit.operator.name)
}

/// Creates a ban or mute. Without hours it has no end.
fn bar(hours: &str, reason: &str, by: &str) -> Result<Bar, String> {
    let seconds = match hours {
        "" => None,
        text => Some(text.parse::<u32>().map_err(|_| format!("{text:?} is not a number of hours"))?),
    };
    bars::bar(seconds.map(|hours| u64::from(hours) * 3600), reason, by, unix_ms())
}

/// `muted until 2026-12-22 17:30 UTC, 23 h left`.
pub(super) fn until(t: Lang, kind: Kind, bar: &Bar, now_ms: i64) -> String {
    let what = if kind == Kind::Ban { t.barred_ban() } else { t.barred_mute() };
    match bar.until_ms {
        0 => t.barred_for_good(what),
        end => t.barred_until(what, minute(end), t.span(end.saturating_sub(now_ms).max(0).unsigned_abs())),
    }
}

/// Adds reason and author to [`until`], if they are known.
pub(super) fn told(t: Lang, kind: Kind, bar: &Bar, now_ms: i64) -> String {
    let text = until(t, kind, bar, now_ms);
    let text = if bar.reason.is_empty() { text } else { t.barred_because(text, name(&bar.reason)) };
    if bar.by.is_empty() { text } else { t.barred_by(text, name(&bar.by)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_end_is_told_with_its_reason() {
        let t = Lang::English;
        let day = Bar { until_ms: 86_400_000, reason: "spam".into(), by: "ann".into(), ..Bar::default() };
        assert_eq!(told(t, Kind::Ban, &day, 0), "banned until 1970-01-02 00:00 UTC, 24 h left, because: spam (by ann)");
        assert_eq!(told(t, Kind::Mute, &Bar::default(), 0), "muted until somebody lifts it");
        assert!(
            bar("24", "spam", "ann").unwrap().until_ms > unix_ms() && bar("", "", "").unwrap().until_ms == 0 && bar("x", "", "").is_err()
        );
    }
}
