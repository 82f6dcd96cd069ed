//! Charts drawn by the server. Positions on the time axis are percentages of the width, and lines are drawn in an SVG
//! that stretches. So charts fit any window without a script or an inline style.

use std::fmt::Write as _;

use wk_business::infra::text::rfc3339;

/// Time span of a chart: `?span=1h`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum Span {
    #[default]
    Hour,
    SixHours,
    Week,
}

impl Span {
    pub(crate) const ALL: [Self; 3] = [Self::Hour, Self::SixHours, Self::Week];

    /// Reads the span from a query. Default: one hour.
    pub(crate) fn from_query(query: &str) -> Self {
        let key = query.split('&').find_map(|pair| pair.strip_prefix("span=")).unwrap_or_default();
        Self::ALL.into_iter().find(|span| span.key() == key).unwrap_or_default()
    }

    /// Returns the value of `span` in a URL.
    pub(crate) fn key(self) -> &'static str {
        match self {
            Self::Hour => "1h",
            Self::SixHours => "6h",
            Self::Week => "7d",
        }
    }

    /// Unit: ms.
    pub(crate) fn duration_ms(self) -> i64 {
        match self {
            Self::Hour => 3_600_000,
            Self::SixHours => 6 * 3_600_000,
            Self::Week => 7 * 86_400_000,
        }
    }
}

/// Possible distances between two grid lines. Unit: ms.
const TICK_INTERVALS_MS: [i64; 6] = [60_000, 300_000, 600_000, 3_600_000, 4 * 3_600_000, DAY_MS];
const DAY_MS: i64 = 86_400_000;
/// Maximum number of grid intervals. With more, the labels of the grid lines would not fit.
const TICKS_MAX: i64 = 7;
/// Minimum time span of a chart. Unit: ms.
const SPAN_MS_MIN: i64 = 120_000;

/// Time axis of a chart.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Axis {
    /// Start and end. Unit: ms since 1970.
    pub(crate) from_ms: i64,
    pub(crate) to_ms: i64,
}

impl Axis {
    /// Creates an axis that ends at `to_ms`.
    pub(crate) fn new(span: Span, to_ms: i64) -> Self {
        Self { from_ms: to_ms - span.duration_ms(), to_ms }
    }

    /// Creates an axis that ends at `to_ms` and begins with the first value. `data_age_ms` is the age of that value at
    /// `to_ms`.
    pub(crate) fn from_first_value(span: Span, to_ms: i64, data_age_ms: i64) -> Self {
        Self { from_ms: to_ms - data_age_ms.clamp(SPAN_MS_MIN, span.duration_ms()), to_ms }
    }

    /// Returns the length. Unit: ms.
    pub(crate) fn duration_ms(&self) -> i64 {
        self.to_ms - self.from_ms
    }

    /// Returns the position of a time: `61.67%`. A time outside of the axis gets the position of the nearer end.
    pub(crate) fn position(&self, ms: &i64) -> String {
        percent(ms - self.from_ms, self.duration_ms())
    }

    /// Returns the width of the time between two moments.
    pub(crate) fn width(&self, from_ms: &i64, to_ms: &i64) -> String {
        percent((*to_ms).min(self.to_ms) - (*from_ms).max(self.from_ms), self.duration_ms())
    }

    /// Returns whether a time is in the right half. Then a text has more room on its left.
    pub(crate) fn is_in_right_half(&self, ms: &i64) -> bool {
        *ms > self.to_ms - self.duration_ms() / 2
    }

    /// Returns whether a time is so near to the end that its label does not fit on a phone: `07:50 PM` is wider than
    /// `19:50`.
    pub(crate) fn is_near_end(&self, ms: &i64) -> bool {
        *ms > self.to_ms - self.duration_ms() / 5
    }

    fn tick_interval_ms(&self) -> i64 {
        TICK_INTERVALS_MS
            .into_iter()
            .find(|interval_ms| self.duration_ms() <= TICKS_MAX * interval_ms)
            .unwrap_or(DAY_MS)
    }

    /// Returns a time as markup for the script: the day if grid lines are days apart, else the time of day. There is no
    /// room for both.
    pub(crate) fn label(&self, ms: &i64) -> String {
        let timestamp = rfc3339(*ms);
        let (granularity, text) = if self.tick_interval_ms() == DAY_MS {
            ("days", timestamp.get(5..10))
        } else {
            ("hour", timestamp.get(11..16))
        };
        format!("<time datetime=\"{timestamp}\" data-of=\"{granularity}\">{} UTC</time>", text.unwrap_or_default())
    }

    /// Returns the times of the grid lines, such as full hours or days.
    pub(crate) fn ticks(&self) -> impl Iterator<Item = i64> + use<> {
        let interval_ms = self.tick_interval_ms();
        let to = self.to_ms;
        let first = (self.from_ms.div_euclid(interval_ms) + 1) * interval_ms;
        // A label at the very end would not fit into the chart.
        std::iter::successors(Some(first), move |tick_ms| Some(tick_ms + interval_ms))
            .take_while(move |tick_ms| *tick_ms < to - interval_ms / 2)
    }
}

fn percent(part: i64, total: i64) -> String {
    let hundredths = part.clamp(0, total) * 10_000 / total;
    format!("{}.{:02}%", hundredths / 100, hundredths % 100)
}

/// SVG paths of a line and the area below it, for `<svg viewBox="{{ line.view_box }}" preserveAspectRatio="none">`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ChartLine {
    pub view_box: String,
    pub stroke: String,
    pub(crate) area: String,
    /// Text for each value, separated by `|`. A script shows the one under the pointer.
    pub tooltips: String,
    /// Text for the highest value. Empty: all are 0.
    pub max_label: String,
}

impl ChartLine {
    /// Draws values from left to right, with 0 at the bottom and `top` at the top. `NaN` is unknown, and leaves a gap.
    pub fn new(values: &[f32], top: f32) -> Self {
        let mut stroke = String::new();
        let mut area = String::new();
        let heights: Vec<f32> = values.iter().map(|value| y_coordinate(*value, top)).collect();
        let height_at = |x: usize| heights.get(x).copied().filter(|height| !height.is_nan());
        // Errors are ignored: writing to a string cannot fail.
        for (x, y) in heights.iter().enumerate().filter(|(_, height)| !height.is_nan()) {
            let previous = x.checked_sub(1).and_then(height_at);
            match (previous, height_at(x + 1)) {
                (None, next) => {
                    write!(stroke, "M{x} {y}").ok();
                    write!(area, "M{x} 100V{y}").ok();
                    if next.is_none() {
                        // Draw a single value as a dash.
                        stroke.push_str("h.5");
                        area.push_str("h.5V100Z");
                    }
                }
                // Skip points in the middle of a horizontal part.
                (Some(previous), Some(next)) if is_same_height(previous, *y) && is_same_height(next, *y) => {}
                (_, next) => {
                    write!(stroke, "L{x} {y}").ok();
                    write!(area, "L{x} {y}").ok();
                    if next.is_none() {
                        area.push_str("V100Z");
                    }
                }
            }
        }
        Self { view_box: format!("0 0 {} 100", values.len().saturating_sub(1).max(1)), stroke, area, ..Self::default() }
    }

    /// Draws values with room for a line of text above the highest one. `format_value` creates the text for each value.
    pub(crate) fn auto_scaled(values: &[f32], format_value: impl Fn(f32) -> String) -> Self {
        let labels: Vec<String> =
            values.iter().map(|value| if value.is_nan() { String::new() } else { format_value(*value) }).collect();
        let max = values.iter().copied().fold(0.0, f32::max);
        Self {
            tooltips: labels.join("|"),
            max_label: if max > 0.0 { format_value(max) } else { String::new() },
            ..Self::new(values, max * 1.25)
        }
    }
}

fn y_coordinate(value: f32, top: f32) -> f32 {
    // If `top` is 0, draw all values at the bottom.
    let fraction = if top > 0.0 || value.is_nan() { value / top } else { 0.0 };
    (1000.0 - 1000.0 * fraction.clamp(0.0, 1.0)).round() / 10.0
}

/// Compares two heights, which were rounded to 0.1.
fn is_same_height(a: f32, b: f32) -> bool {
    (a - b).abs() < 0.05
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_span_from_query() {
        for (query, span) in
            [("", Span::Hour), ("parts=past&span=7d", Span::Week), ("span=6h", Span::SixHours), ("span=9y", Span::Hour)]
        {
            assert_eq!(Span::from_query(query), span, "{query}");
        }
    }

    #[test]
    fn axis_positions_and_ticks() {
        let axis = Axis::new(Span::Hour, 10 * 3_600_000 + 60_000);
        assert_eq!(axis.position(&(axis.to_ms - 900_000)), "75.00%");
        assert_eq!((axis.position(&0).as_str(), axis.position(&i64::MAX).as_str()), ("0.00%", "100.00%"));
        assert_eq!(axis.width(&0, &(axis.from_ms + 36_000)), "1.00%");
        let ticks: Vec<_> = axis.ticks().map(|tick_ms| tick_ms / 60_000).collect();
        assert_eq!(ticks, [550, 560, 570, 580, 590]);
        let labelled: Vec<_> =
            axis.ticks().filter(|tick_ms| !axis.is_near_end(tick_ms)).map(|tick_ms| tick_ms / 60_000).collect();
        assert_eq!(labelled, [550, 560, 570, 580], "the label of the last one would begin 11 minutes before the end");
        assert!(axis.label(&0).contains(">00:00 UTC<"));
        assert!(Axis::new(Span::Week, 0).label(&0).contains("\"days\">01-01 UTC<"));
    }

    #[test]
    fn axis_shrinks_to_the_available_history() {
        let axis = |data_age_ms| Axis::from_first_value(Span::Week, 8 * DAY_MS, data_age_ms);
        assert_eq!(
            [0, 3_600_000, i64::MAX].map(|age_ms| axis(age_ms).duration_ms()),
            [SPAN_MS_MIN, 3_600_000, 7 * DAY_MS]
        );
        assert_eq!([0, 3_600_000, 20 * 3_600_000].map(|age_ms| axis(age_ms).ticks().count()), [1, 5, 4]);
        assert!(axis(3_600_000).label(&0).contains("hour"));
    }

    #[test]
    fn line_has_gaps_for_unknown_values() {
        let line = ChartLine::new(&[5.0, 5.0, 5.0, 10.0, f32::NAN, 0.0], 10.0);
        assert_eq!((line.view_box.as_str(), line.stroke.as_str()), ("0 0 5 100", "M0 50L2 50L3 0M5 100h.5"));
        assert_eq!(line.area, "M0 100V50L2 50L3 0V100ZM5 100V100h.5V100Z");
        assert_eq!(ChartLine::new(&[], 0.0), ChartLine { view_box: "0 0 1 100".into(), ..ChartLine::default() });
        let flat = ChartLine::auto_scaled(&[0.0, f32::NAN, 0.0], |value| format!("{value} clients"));
        assert_eq!((flat.stroke.as_str(), flat.tooltips.as_str()), ("M0 100h.5M2 100h.5", "0 clients||0 clients"));
        assert_eq!(ChartLine::new(&[f32::NAN], f32::NAN).stroke, "");
    }
}
