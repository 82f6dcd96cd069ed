//! Duration and reason of a ban or mute: reads them from a form (`templates/restriction_fields.html`), and formats them
//! as a sentence. Used by the pages of users and channels.

use wk_business::infra::text::format_minute;
use wk_business::restrictions::{self, RestrictionKind};
use wk_os::clock::unix_ms;
use wk_proto::cluster::v1::RestrictionDetails;

use super::context::PostedForm;
use crate::lang::{Lang, texts};
use crate::names::inline_name;

texts! {
    restriction_duration = "Duration", "时长";
    duration_indefinite = "Indefinitely", "直至人工解除";
    duration_hour = "1 hour", "1 小时";
    duration_day = "24 hours", "24 小时";
    duration_week = "7 days", "7 天";
    duration_month = "30 days", "30 天";
    restriction_reason = "Reason, seen by operators only", "原因，仅操作员可见";
    restriction_invalid(reason) = "Nothing was done: {reason}.", "未执行操作：{reason}。";
    restricted_indefinitely(kind) = "{kind} indefinitely", "{kind}，直至人工解除";
    restricted_until(kind, time, left) = "{kind} until {time} UTC, {left} left", "{kind}至 {time} UTC，剩余 {left}";
    restricted_banned = "banned", "封禁";
    restricted_muted = "muted", "禁言";
    restricted_because(text, reason) = "{text}, reason: {reason}", "{text}，原因：{reason}";
    restricted_by(text, author) = "{text} (by {author})", "{text}（操作者：{author}）";
}

/// Reads the ban or mute from a form.
///
/// # Errors
/// A text for people that says what is wrong with the form.
pub(super) fn parse_restriction(form: &PostedForm) -> Result<RestrictionDetails, String> {
    new_restriction(form.field("hours"), form.field("reason"), &form.ctx.operator.name)
}

/// Creates a ban or mute. Without hours it has no end.
fn new_restriction(hours: &str, reason: &str, author: &str) -> Result<RestrictionDetails, String> {
    let parsed_hours = match hours {
        "" => None,
        text => Some(text.parse::<u32>().map_err(|_| format!("{text:?} is not a number of hours"))?),
    };
    restrictions::new_restriction(parsed_hours.map(|hours| u64::from(hours) * 3600), reason, author, unix_ms())
}

/// `muted until 2026-12-22 17:30 UTC, 23 h left`.
pub(super) fn describe_expiry(t: Lang, kind: RestrictionKind, restriction: &RestrictionDetails, now_ms: i64) -> String {
    let label = if kind == RestrictionKind::Ban { t.restricted_banned() } else { t.restricted_muted() };
    match restriction.until_ms {
        0 => t.restricted_indefinitely(label),
        end_ms => t.restricted_until(
            label,
            format_minute(end_ms),
            t.duration(end_ms.saturating_sub(now_ms).max(0).unsigned_abs()),
        ),
    }
}

/// Adds reason and author to [`describe_expiry`], if they are known.
pub(super) fn describe_restriction(
    t: Lang,
    kind: RestrictionKind,
    restriction: &RestrictionDetails,
    now_ms: i64,
) -> String {
    let text = describe_expiry(t, kind, restriction, now_ms);
    let text =
        if restriction.reason.is_empty() { text } else { t.restricted_because(text, inline_name(&restriction.reason)) };
    if restriction.by.is_empty() { text } else { t.restricted_by(text, inline_name(&restriction.by)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn description_has_expiry_reason_and_author() {
        let t = Lang::English;
        let one_day = RestrictionDetails {
            until_ms: 86_400_000,
            reason: "spam".into(),
            by: "ann".into(),
            ..RestrictionDetails::default()
        };
        assert_eq!(
            describe_restriction(t, RestrictionKind::Ban, &one_day, 0),
            "banned until 1970-01-02 00:00 UTC, 24 h left, reason: spam (by ann)"
        );
        assert_eq!(
            describe_restriction(t, RestrictionKind::Mute, &RestrictionDetails::default(), 0),
            "muted indefinitely"
        );
        assert!(new_restriction("24", "spam", "ann").unwrap().until_ms > unix_ms());
        assert_eq!(new_restriction("", "", "").unwrap().until_ms, 0);
        assert!(new_restriction("x", "", "").is_err());
    }
}
