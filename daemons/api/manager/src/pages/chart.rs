//! Charts drawn by the server. Positions on the time axis are percentages of the width, and lines are drawn in an SVG that stretches. So charts fit
//! any window without a script or an inline style.

use std::fmt::Write as _;

use wk_business::text::rfc3339;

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
    pub(crate) fn of(query: &str) -> Self {
        let wanted = query.split('&').find_map(|pair| pair.strip_prefix("span=")).unwrap_or_default();
        Self::ALL.into_iter().find(|span| span.key() == wanted).unwrap_or_default()
    }

    /// Returns the value of `span` in an address.
    pub(crate) fn key(self) -> &'static str {
        match self {
            Self::Hour => "1h",
            Self::SixHours => "6h",
            Self::Week => "7d",
        }
    }

    /// Unit: ms.
    pub(crate) fn ms(self) -> i64 {
        match self {
            Self::Hour => 3_600_000,
            Self::SixHours => 6 * 3_600_000,
            Self::Week => 7 * 86_400_000,
        }
    }
}

/// Possible distances between two grid lines. Unit: ms.
const TICKS_MS: [i64; 6] = [60_000, 300_000, 600_000, 3_600_000, 4 * 3_600_000, DAY_MS];
const DAY_MS: i64 = 86_400_000;
/// Maximum number of grid intervals. With more, the labels of the grid lines would not fit.
const TICKS: i64 = 7;
/// Minimum time span of a chart. Unit: ms.
const SHORTEST_MS: i64 = 120_000;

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
        Self { from_ms: to_ms - span.ms(), to_ms }
    }

    /// Creates an axis that ends at `to_ms` and begins with the first value. `known_ms` is the age of that value at `to_ms`.
    pub(crate) fn since(span: Span, to_ms: i64, known_ms: i64) -> Self {
        Self { from_ms: to_ms - known_ms.clamp(SHORTEST_MS, span.ms()), to_ms }
    }

    /// Returns the length. Unit: ms.
    pub(crate) fn ms(&self) -> i64 {
        self.to_ms - self.from_ms
    }

    /// Returns the position of a time: `61.67%`. A time outside of the axis gets the position of the nearer end.
    pub(crate) fn at(&self, ms: &i64) -> String {
        percent(ms - self.from_ms, self.ms())
    }

    /// Returns the width of the time between two moments.
    pub(crate) fn width(&self, from_ms: &i64, to_ms: &i64) -> String {
        percent((*to_ms).min(self.to_ms) - (*from_ms).max(self.from_ms), self.ms())
    }

    /// Returns whether a time is in the right half. Then a text has more room on its left.
    pub(crate) fn is_late(&self, ms: &i64) -> bool {
        *ms > self.to_ms - self.ms() / 2
    }

    /// Returns whether a time is so near to the end that its label does not fit on a phone: `07:50 PM` is wider than `19:50`.
    pub(crate) fn is_at_end(&self, ms: &i64) -> bool {
        *ms > self.to_ms - self.ms() / 5
    }

    fn tick_ms(&self) -> i64 {
        TICKS_MS.into_iter().find(|tick| self.ms() <= TICKS * tick).unwrap_or(DAY_MS)
    }

    /// Returns a time as markup for the script: the day if grid lines are days apart, else the time of day. There is no room for both.
    pub(crate) fn label(&self, ms: &i64) -> String {
        let full = rfc3339(*ms);
        let (of, part) = if self.tick_ms() == DAY_MS { ("days", full.get(5..10)) } else { ("hour", full.get(11..16)) };
        format!("<time datetime=\"{full}\" data-of=\"{of}\">{} UTC</time>", part.unwrap_or_default())
    }

    /// Returns the times of the grid lines, such as full hours or days.
    pub(crate) fn ticks(&self) -> impl Iterator<Item = i64> + use<> {
        let (tick, to) = (self.tick_ms(), self.to_ms);
        let first = (self.from_ms.div_euclid(tick) + 1) * tick;
        // A label at the very end would not fit into the chart.
        std::iter::successors(Some(first), move |at| Some(at + tick)).take_while(move |at| *at < to - tick / 2)
    }
}

fn percent(part: i64, whole: i64) -> String {
    let hundredths = part.clamp(0, whole) * 10_000 / whole;
    format!("{}.{:02}%", hundredths / 100, hundredths % 100)
}

/// SVG paths of a line and the area below it, for `<svg viewBox="{{ line.view }}" preserveAspectRatio="none">`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ChartLine {
    pub view: String,
    pub stroke: String,
    pub(crate) area: String,
    /// Text for each value, separated by `|`. A script shows the one under the pointer.
    pub values: String,
    /// Text for the highest value. Empty: all are 0.
    pub most: String,
}

impl ChartLine {
    /// Draws values from left to right, with 0 at the bottom and `top` at the top. `NaN` is unknown, and leaves a gap.
    pub fn new(values: &[f32], top: f32) -> Self {
        let (mut stroke, mut area) = (String::new(), String::new());
        let height = |value: f32| {
            // If `top` is 0, draw all values at the bottom.
            let part = if top > 0.0 || value.is_nan() { value / top } else { 0.0 };
            (1000.0 - 1000.0 * part.clamp(0.0, 1.0)).round() / 10.0
        };
        let heights: Vec<f32> = values.iter().map(|value| height(*value)).collect();
        let known = |at: usize| heights.get(at).copied().filter(|height| !height.is_nan());
        for (at, y) in heights.iter().enumerate().filter(|(_, height)| !height.is_nan()) {
            let before = at.checked_sub(1).and_then(known);
            match (before, known(at + 1)) {
                (None, after) => {
                    write!(stroke, "M{at} {y}").unwrap_or_default();
                    write!(area, "M{at} 100V{y}").unwrap_or_default();
                    if after.is_none() {
                        // Draw a single value as a dash.
                        stroke.push_str("h.5");
                        area.push_str("h.5V100Z");
                    }
                }
                // Skip points in the middle of a horizontal part.
                (Some(before), Some(after)) if same(before, *y) && same(after, *y) => {}
                (_, after) => {
                    write!(stroke, "L{at} {y}").unwrap_or_default();
                    write!(area, "L{at} {y}").unwrap_or_default();
                    if after.is_none() {
                        area.push_str("V100Z");
                    }
                }
            }
        }
        Self { view: format!("0 0 {} 100", values.len().saturating_sub(1).max(1)), stroke, area, ..Self::default() }
    }

    /// Draws values with room for a line of text above the highest one. `write` creates the text for each value.
    pub(crate) fn fitting(values: &[f32], write: impl Fn(f32) -> String) -> Self {
        let words: Vec<String> = values.iter().map(|value| if value.is_nan() { String::new() } else { write(*value) }).collect();
        let most = values.iter().copied().fold(0.0, f32::max);
        Self { values: words.join("|"), most: if most > 0.0 { write(most) } else { String::new() }, ..Self::new(values, most * 1.25) }
    }
}

/// Compares two heights, which were rounded to 0.1.
fn same(a: f32, b: f32) -> bool {
    (a - b).abs() < 0.05
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_names_a_span() {
        for (query, span) in [("", Span::Hour), ("parts=past&span=7d", Span::Week), ("span=6h", Span::SixHours), ("span=9y", Span::Hour)] {
            assert_eq!(Span::of(query), span, "{query}");
        }
    }

    #[test]
    fn moments_have_their_place() {
        let axis = Axis::new(Span::Hour, 10 * 3_600_000 + 60_000);
        assert_eq!(axis.at(&(axis.to_ms - 900_000)), "75.00%");
        assert_eq!((axis.at(&0).as_str(), axis.at(&i64::MAX).as_str()), ("0.00%", "100.00%"));
        assert_eq!(axis.width(&0, &(axis.from_ms + 36_000)), "1.00%");
        let ticks: Vec<_> = axis.ticks().map(|at| at / 60_000).collect();
        assert_eq!(ticks, [550, 560, 570, 580, 590]);
        let fits: Vec<_> = axis.ticks().filter(|at| !axis.is_at_end(at)).map(|at| at / 60_000).collect();
        assert_eq!(fits, [550, 560, 570, 580], "the label of the last one would begin 11 minutes before the end");
        assert!(axis.label(&0).contains(">00:00 UTC<") && Axis::new(Span::Week, 0).label(&0).contains("\"days\">01-01 UTC<"));
    }

    #[test]
    fn a_young_node_has_a_short_axis() {
        let axis = |known_ms| Axis::since(Span::Week, 8 * DAY_MS, known_ms);
        assert_eq!([0, 3_600_000, i64::MAX].map(|known| axis(known).ms()), [SHORTEST_MS, 3_600_000, 7 * DAY_MS]);
        assert_eq!([0, 3_600_000, 20 * 3_600_000].map(|known| axis(known).ticks().count()), [1, 5, 4]);
        assert!(axis(3_600_000).label(&0).contains("hour"));
    }

    #[test]
    fn a_line_has_gaps_where_nothing_is_known() {
        let line = ChartLine::new(&[5.0, 5.0, 5.0, 10.0, f32::NAN, 0.0], 10.0);
        assert_eq!((line.view.as_str(), line.stroke.as_str()), ("0 0 5 100", "M0 50L2 50L3 0M5 100h.5"));
        assert_eq!(line.area, "M0 100V50L2 50L3 0V100ZM5 100V100h.5V100Z");
        assert_eq!(ChartLine::new(&[], 0.0), ChartLine { view: "0 0 1 100".into(), ..ChartLine::default() });
        let level = ChartLine::fitting(&[0.0, f32::NAN, 0.0], |value| format!("{value} clients"));
        assert_eq!((level.stroke.as_str(), level.values.as_str()), ("M0 100h.5M2 100h.5", "0 clients||0 clients"));
        assert_eq!(ChartLine::new(&[f32::NAN], f32::NAN).stroke, "");
    }
}
