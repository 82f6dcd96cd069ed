//! Message ids in requests.
//!
//! An id has 63 bits. Programs whose numbers are doubles (JavaScript, Lua, many JSON libraries) round it when they read
//! a response, and send back the rounded number. Such a number stands for every id that has the same double. Other
//! programs convert the double to an integer or to a string. Such a value may also be an exact id, so it is looked up
//! first. If no message has that id, the value stands for all ids with the same double.

use utoipa::openapi::schema::{ObjectBuilder, OneOfBuilder, Type};
use utoipa::openapi::{RefOr, Schema};

use super::decode::{Decode, DecodeError, FieldPath};
use super::scan::Node;

/// A double represents every integer below this number exactly.
const EXACT_DOUBLE_LIMIT: u64 = 1 << 53;
/// Name of the expected value in error texts.
pub(super) const TYPE_NAME: &str = "a message id";
/// Maximum number of characters that an error quotes from a wrong text.
const QUOTED_CHARS_MAX: usize = 40;
/// Programs write at least this many digits for a number with an exponent. Lua, and PHP with its old `precision`, write
/// the fewest.
const DIGITS_MIN: usize = 14;

/// Message id in a request: the range from `first` to `last`. It contains one id, unless the number may have been
/// rounded.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RequestedId {
    /// Number in the request.
    pub literal: i64,
    /// Smallest possible id.
    pub first: i64,
    /// Largest possible id.
    pub last: i64,
    /// True: `literal` may be the exact id. Use the range only if no message has that id.
    pub may_be_exact: bool,
}

impl RequestedId {
    /// Creates the value for an exact id.
    pub fn exact(id: i64) -> Self {
        Self { literal: id, first: id, last: id, may_be_exact: false }
    }

    /// Returns the ids to look for first: only the written id, unless it was certainly rounded. Requests that change
    /// data use only these ids.
    #[must_use]
    pub fn primary_range(self) -> Self {
        if self.may_be_exact { Self::exact(self.literal) } else { self }
    }

    /// Returns the ids to look for if the first guess has found no message. `None`: there are no others.
    #[must_use]
    pub fn fallback_range(self) -> Option<Self> {
        self.may_be_exact.then_some(Self { may_be_exact: false, ..self })
    }

    /// Whether only one id is possible.
    pub fn is_exact(&self) -> bool {
        self.first == self.last
    }

    /// Whether this id is in the range.
    pub fn contains(&self, id: i64) -> bool {
        (self.first..=self.last).contains(&id)
    }

    /// Parses an id in a text, such as `message_idstr`. If the text has an exponent, a program has converted a rounded
    /// number to text.
    pub fn parse_text(text: &str) -> Option<Self> {
        let text = text.trim();
        text.parse().map(Self::from_integer).ok().or_else(|| Self::parse_double(text))
    }

    /// Parses a number in JSON or in a URL.
    pub fn parse_number(text: &str) -> Option<Self> {
        let Ok(literal) = text.parse::<i64>() else { return Self::parse_double(text) };
        let double = literal as f64;
        // JavaScript, Go and jq print the shortest digits that lead to this double, filled up with zeros.
        let is_rounded = literal.unsigned_abs() >= EXACT_DOUBLE_LIMIT && double.to_string() == text;
        Some(if is_rounded { Self::from_rounded(literal, double, 0) } else { Self::from_integer(literal) })
    }

    /// Handles an integer that is either the exact id, or was converted from a double. Go and Java cast the double to
    /// an integer, and JavaScript formats it as a string.
    fn from_integer(literal: i64) -> Self {
        let double = literal as f64;
        let may_be_rounded = literal.unsigned_abs() >= EXACT_DOUBLE_LIMIT
            && (double_to_int(double) == i128::from(literal) || double.to_string() == literal.to_string());
        if may_be_rounded {
            Self { may_be_exact: true, ..Self::from_rounded(literal, double, 0) }
        } else {
            Self::exact(literal)
        }
    }

    /// Parses a number with a decimal point or an exponent.
    fn parse_double(text: &str) -> Option<Self> {
        let double: f64 = text.parse().ok().filter(|double: &f64| double.fract() == 0.0)?;
        let literal = i64::try_from(double_to_int(double)).ok()?;
        if literal.unsigned_abs() < EXACT_DOUBLE_LIMIT {
            return Some(Self::exact(literal));
        }
        let mantissa = text.split(['e', 'E']).next().unwrap_or_default();
        let digits = mantissa.trim_start_matches(['-', '+', '0', '.']).bytes().filter(u8::is_ascii_digit).count();
        // Value of the last written digit. The digits after it were rounded away, so the id may differ by half of this
        // value.
        let total_digits = literal.unsigned_abs().to_string().len();
        let last_digit_value =
            10_i64.saturating_pow(u32::try_from(total_digits.saturating_sub(digits.max(DIGITS_MIN))).unwrap_or(0));
        Some(Self::from_rounded(literal, double, last_digit_value / 2))
    }

    /// Returns the range of all ids that have this double, or differ from `literal` by at most `tolerance`.
    fn from_rounded(literal: i64, double: f64, tolerance: i64) -> Self {
        let first = rounding_boundary(double, double.next_down());
        let last = rounding_boundary(double, double.next_up());
        let first = first.min(literal.saturating_sub(tolerance));
        let last = last.max(literal.saturating_add(tolerance));
        Self { literal, first, last, may_be_exact: false }
    }
}

/// Returns the id that is farthest in the direction of the neighbour `next`, and is still rounded to `double`.
fn rounding_boundary(double: f64, next: f64) -> i64 {
    let center = double_to_int(double);
    // The middle between two doubles is an integer. It is rounded to one of them.
    let midpoint = center + (double_to_int(next) - center) / 2;
    let id = if midpoint as f64 == double { midpoint } else { midpoint + (center - midpoint).signum() };
    i64::try_from(id).unwrap_or(if id < 0 { i64::MIN } else { i64::MAX })
}

/// Converts a double without a fraction to an integer. 0: it is far larger than every id.
fn double_to_int(double: f64) -> i128 {
    format!("{double:.0}").parse().unwrap_or(0)
}

impl Decode for RequestedId {
    const LIST_TYPE_NAME: &'static str = "a list of message ids";

    fn merge(&mut self, node: Node, field_path: &mut FieldPath) -> Result<(), DecodeError> {
        let requested = match &node {
            Node::Null => return Ok(()),
            Node::Number(text) => {
                Self::parse_number(text).ok_or_else(|| field_path.error_for_value("number", text, TYPE_NAME))
            }
            Node::Text(text) => Self::parse_text(text).ok_or_else(|| {
                let quoted: String = text.chars().take(QUOTED_CHARS_MAX).collect();
                field_path.error_for_value("string", &format!("{quoted:?}"), TYPE_NAME)
            }),
            _ => Err(field_path.mismatch(&node, TYPE_NAME)),
        };
        *self = requested?;
        Ok(())
    }
}

impl utoipa::PartialSchema for RequestedId {
    fn schema() -> RefOr<Schema> {
        let item = |kind| ObjectBuilder::new().schema_type(kind).build();
        OneOfBuilder::new()
            .item(item(Type::String))
            .item(item(Type::Integer))
            .description(Some("Message id. Send it as a string, because JavaScript rounds large numbers"))
            .into()
    }
}

impl utoipa::ToSchema for RequestedId {
    /// COMPAT: generated clients use this name.
    fn name() -> std::borrow::Cow<'static, str> {
        "AskedId".into()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::dto::decode;

    /// One of several consecutive ids that are all rounded to the same double.
    const ID: i64 = 2_134_882_005_774_475_265;

    fn decode_ids(body: &str) -> Vec<RequestedId> {
        decode(body.as_bytes()).unwrap()
    }

    #[test]
    fn integer_is_tried_as_exact_id_before_its_range() {
        assert_eq!(decode_ids(&format!(r#"["{ID}"," 7 ","-1"]"#)), [ID, 7, -1].map(RequestedId::exact));
        // The double as JavaScript formats it, and as Go and Java cast it to an integer.
        for body in [r#"["2134882005774475300"]"#, r#"["2134882005774475264"]"#, "[2134882005774475264]"] {
            let requested = decode_ids(body)[0];
            assert_eq!(requested.primary_range(), RequestedId::exact(requested.literal), "{body}");
            assert!(
                requested
                    .fallback_range()
                    .is_some_and(|fallback| fallback.contains(ID) && fallback.fallback_range().is_none()),
                "{body}: {requested:?}"
            );
        }
        for invalid in [
            r#"[""]"#,
            r#"["x"]"#,
            r#"["12 3"]"#,
            r#"["0x12"]"#,
            r#"["1.5"]"#,
            r#"["inf"]"#,
            r#"["NaN"]"#,
            r#"["1e30"]"#,
            "[true]",
            "[{}]",
            "[1.5]",
        ] {
            assert!(decode::<Vec<RequestedId>>(invalid.as_bytes()).is_err(), "{invalid}");
        }
        let overflow_error = decode::<Vec<RequestedId>>(b"[9223372036854775808000]").unwrap_err().to_string();
        assert_eq!(
            overflow_error,
            "json: cannot unmarshal number 9223372036854775808000 into Go value of type a message id"
        );
    }

    #[test]
    fn rounded_number_covers_all_ids_of_its_double() {
        let rounded = decode_ids("[2134882005774475300]")[0];
        assert!(rounded.contains(ID));
        assert!(rounded.contains(ID - 1));
        assert!(!rounded.is_exact());
        assert_eq!((rounded.first, rounded.last), (2_134_882_005_774_475_136, 2_134_882_005_774_475_392));
        // Digits that no double can produce are an exact id. Small numbers are always exact.
        assert_eq!(
            decode_ids(&format!("[{ID},{},9007199254740991,0,null]", ID + 1)),
            [ID, ID + 1, 9_007_199_254_740_991, 0, 0].map(RequestedId::exact)
        );
    }

    #[test]
    fn parses_exponent_notation_of_common_languages() {
        // Python, Java and C#; then Lua and older PHP, which leave digits out.
        for text in [
            "2.1348820057744753e+18",
            "2.13488200577447530e18",
            "2.1348820057744753E18",
            "2.1348820057745e+18",
            "2.1348820057745E+18",
            "2134882005774475264.0",
        ] {
            for body in [format!("[{text}]"), format!("[\"{text}\"]")] {
                let requested = decode_ids(&body)[0];
                assert!(requested.contains(ID), "{body}: {requested:?}");
                assert!(!requested.may_be_exact, "{body}: {requested:?}");
                assert!(requested.last - requested.first <= 100_000, "{body}: {requested:?}");
            }
        }
        // A number with few digits must not match a wide range of ids.
        assert!(decode_ids("[2.1e18]")[0].last - decode_ids("[2.1e18]")[0].first <= 100_000);
        assert_eq!(decode_ids("[1e2,12.0]"), [100, 12].map(RequestedId::exact));
    }

    proptest! {
        #[test]
        fn printed_double_range_contains_the_original_id(id in 0..1_i64 << 62) {
            let double = id as f64;
            let printed = decode_ids(&format!("[{double},{double:e}]"));
            prop_assert!(printed.iter().all(|requested| requested.contains(id)), "{id}: {printed:?}");
            let exact = printed[0];
            prop_assert!(exact.first as f64 == double);
            prop_assert!(exact.last as f64 == double);
            prop_assert!(exact.is_exact() || exact.first.checked_sub(1).is_none_or(|id| id as f64 != double));
            prop_assert!(exact.is_exact() || exact.last.checked_add(1).is_none_or(|id| id as f64 != double));
        }
    }
}
