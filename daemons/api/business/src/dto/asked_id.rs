//! Message ids in requests.
//!
//! An id has 63 bits. Programs whose numbers are doubles (JavaScript, Lua, many JSON libraries) round it when they read an answer, and send back the
//! rounded number. Such a number stands for every id that has the same double. Other programs convert the double to an integer or to a string. Such a
//! value may also be an exact id, so it is looked up first. If no message has that id, the value stands for all ids with the same double.

use utoipa::openapi::schema::{ObjectBuilder, OneOfBuilder, Type};
use utoipa::openapi::{RefOr, Schema};

use super::decode::{Decode, DecodeError, FieldPath};
use super::scan::Node;

/// A double represents every integer below this number exactly.
const ROUNDED_FROM: u64 = 1 << 53;
/// Name of the expected value in error texts.
const KIND: &str = "a message id";
/// Maximum number of characters that an error quotes from a wrong text.
const QUOTED_MAX: usize = 40;
/// Programs write at least this many digits for a number with an exponent. Lua, and PHP with its old `precision`, write the fewest.
const DIGITS_MIN: usize = 14;

/// Message id in a request: the range from `first` to `last`. It contains one id, unless the number may have been rounded.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct AskedId {
    /// Number in the request.
    pub written: i64,
    /// Smallest possible id.
    pub first: i64,
    /// Largest possible id.
    pub last: i64,
    /// True: `written` may be the exact id. Use the range only if no message has that id.
    pub is_second: bool,
}

impl AskedId {
    /// Creates the value for an exact id.
    pub fn exact(id: i64) -> Self {
        Self { written: id, first: id, last: id, is_second: false }
    }

    /// Returns the ids to look for first: only the written id, unless it was certainly rounded. Requests that change data use only these ids.
    #[must_use]
    pub fn first_guess(self) -> Self {
        if self.is_second { Self::exact(self.written) } else { self }
    }

    /// Returns the ids to look for if the first guess has found no message. `None`: there are no others.
    #[must_use]
    pub fn second_guess(self) -> Option<Self> {
        self.is_second.then_some(Self { is_second: false, ..self })
    }

    /// Whether only one id is possible.
    pub fn is_exact(&self) -> bool {
        self.first == self.last
    }

    /// Whether this id is in the range.
    pub fn may_be(&self, id: i64) -> bool {
        (self.first..=self.last).contains(&id)
    }

    /// Parses an id in a text, such as `message_idstr`. If the text has an exponent, a program has converted a rounded number to text.
    pub fn of_text(text: &str) -> Option<Self> {
        let text = text.trim();
        text.parse().map(Self::digits).ok().or_else(|| Self::of_double(text))
    }

    /// Parses a number in JSON or in a URL.
    pub fn of_number(text: &str) -> Option<Self> {
        let Ok(written) = text.parse::<i64>() else { return Self::of_double(text) };
        let double = written as f64;
        // JavaScript, Go and jq print the shortest digits that lead to this double, filled up with zeros.
        let is_rounded = written.unsigned_abs() >= ROUNDED_FROM && double.to_string() == text;
        Some(if is_rounded { Self::rounded(written, double, 0) } else { Self::digits(written) })
    }

    /// Handles an integer that is either the exact id, or was converted from a double. Go and Java cast the double to an integer, and JavaScript
    /// formats it as a string.
    fn digits(written: i64) -> Self {
        let double = written as f64;
        let may_be_rounded =
            written.unsigned_abs() >= ROUNDED_FROM && (whole(double) == i128::from(written) || double.to_string() == written.to_string());
        if may_be_rounded { Self { is_second: true, ..Self::rounded(written, double, 0) } } else { Self::exact(written) }
    }

    /// Parses a number with a decimal point or an exponent.
    fn of_double(text: &str) -> Option<Self> {
        let double: f64 = text.parse().ok().filter(|double: &f64| double.fract() == 0.0)?;
        let written = i64::try_from(whole(double)).ok()?;
        if written.unsigned_abs() < ROUNDED_FROM {
            return Some(Self::exact(written));
        }
        let mantissa = text.split(['e', 'E']).next().unwrap_or_default();
        let digits = mantissa.trim_start_matches(['-', '+', '0', '.']).bytes().filter(u8::is_ascii_digit).count();
        // Value of the last written digit. The digits after it were rounded away, so the id may differ by half of this value.
        let places = written.unsigned_abs().to_string().len();
        let unit = 10_i64.saturating_pow(u32::try_from(places.saturating_sub(digits.max(DIGITS_MIN))).unwrap_or(0));
        Some(Self::rounded(written, double, unit / 2))
    }

    /// Returns the range of all ids that have this double, or differ from `written` by at most `around`.
    fn rounded(written: i64, double: f64, around: i64) -> Self {
        let at = whole(double);
        // The middle between two doubles is an integer. It is rounded to one of them.
        let end = |next: f64| {
            let half = at + (whole(next) - at) / 2;
            let id = if half as f64 == double { half } else { half + (at - half).signum() };
            i64::try_from(id).unwrap_or(if id < 0 { i64::MIN } else { i64::MAX })
        };
        let (first, last) = (end(double.next_down()), end(double.next_up()));
        let (first, last) = (first.min(written.saturating_sub(around)), last.max(written.saturating_add(around)));
        Self { written, first, last, is_second: false }
    }
}

/// Converts a double without a fraction to an integer. 0: it is far larger than every id.
fn whole(double: f64) -> i128 {
    format!("{double:.0}").parse().unwrap_or(0)
}

impl Decode for AskedId {
    const LIST: &'static str = "a list of message ids";

    fn merge(&mut self, node: Node, place: &mut FieldPath) -> Result<(), DecodeError> {
        let asked = match &node {
            Node::Null => return Ok(()),
            Node::Number(text) => Self::of_number(text).ok_or_else(|| place.refuse(format!("number {text}"), KIND)),
            Node::Text(text) => Self::of_text(text).ok_or_else(|| {
                let quoted: String = text.chars().take(QUOTED_MAX).collect();
                place.refuse(format!("string {quoted:?}"), KIND)
            }),
            _ => Err(place.mismatch(&node, KIND)),
        };
        *self = asked?;
        Ok(())
    }
}

impl utoipa::PartialSchema for AskedId {
    fn schema() -> RefOr<Schema> {
        let item = |kind| ObjectBuilder::new().schema_type(kind).build();
        OneOfBuilder::new().item(item(Type::String)).item(item(Type::Integer)).description(Some("Message id, best as text")).into()
    }
}

impl utoipa::ToSchema for AskedId {}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::dto::decode;

    /// One of several consecutive ids that are all rounded to the same double.
    const ID: i64 = 2_134_882_005_774_475_265;

    fn ids(body: &str) -> Vec<AskedId> {
        decode(body.as_bytes()).unwrap()
    }

    #[test]
    fn digits_are_one_id_before_they_are_others() {
        assert_eq!(ids(&format!(r#"["{ID}"," 7 ","-1"]"#)), [ID, 7, -1].map(AskedId::exact));
        // The double as JavaScript formats it, and as Go and Java cast it to an integer.
        for body in [r#"["2134882005774475300"]"#, r#"["2134882005774475264"]"#, "[2134882005774475264]"] {
            let asked = ids(body)[0];
            assert_eq!(asked.first_guess(), AskedId::exact(asked.written), "{body}");
            assert!(asked.second_guess().is_some_and(|other| other.may_be(ID) && other.second_guess().is_none()), "{body}: {asked:?}");
        }
        for wrong in [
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
            assert!(decode::<Vec<AskedId>>(wrong.as_bytes()).is_err(), "{wrong}");
        }
        let large = decode::<Vec<AskedId>>(b"[9223372036854775808000]").unwrap_err().to_string();
        assert_eq!(large, "json: cannot unmarshal number 9223372036854775808000 into Go value of type a message id");
    }

    #[test]
    fn a_number_that_a_double_prints_stands_for_all_that_become_it() {
        let rounded = ids("[2134882005774475300]")[0];
        assert!(rounded.may_be(ID) && rounded.may_be(ID - 1) && !rounded.is_exact());
        assert_eq!((rounded.first, rounded.last), (2_134_882_005_774_475_136, 2_134_882_005_774_475_392));
        // Digits that no double can produce are an exact id. Small numbers are always exact.
        assert_eq!(
            ids(&format!("[{ID},{},9007199254740991,0,null]", ID + 1)),
            [ID, ID + 1, 9_007_199_254_740_991, 0, 0].map(AskedId::exact)
        );
    }

    #[test]
    fn exponents_are_read_as_programs_write_them() {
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
                let asked = ids(&body)[0];
                assert!(asked.may_be(ID) && !asked.is_second && asked.last - asked.first <= 100_000, "{body}: {asked:?}");
            }
        }
        // A number with few digits must not match a wide range of ids.
        assert!(ids("[2.1e18]")[0].last - ids("[2.1e18]")[0].first <= 100_000);
        assert_eq!(ids("[1e2,12.0]"), [100, 12].map(AskedId::exact));
    }

    proptest! {
        #[test]
        fn an_id_is_found_by_what_its_double_prints(id in 0..1_i64 << 62) {
            let double = id as f64;
            let printed = ids(&format!("[{double},{double:e}]"));
            prop_assert!(printed.iter().all(|asked| asked.may_be(id)), "{id}: {printed:?}");
            let exact = printed[0];
            prop_assert!(exact.first as f64 == double && exact.last as f64 == double);
            prop_assert!(exact.is_exact() || exact.first.checked_sub(1).is_none_or(|id| id as f64 != double));
            prop_assert!(exact.is_exact() || exact.last.checked_add(1).is_none_or(|id| id as f64 != double));
        }
    }
}
