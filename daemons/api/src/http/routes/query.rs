//! Reads query parameters like the original: names are case-sensitive, the first of several values counts, and a pair
//! that cannot be decoded is ignored. A query is refused only if it is not UTF-8, because decoding would corrupt the
//! ids in it.

use axum::extract::FromRequestParts;
use axum::http::Uri;
use axum::http::request::Parts;
use wk_business::dto::RequestedId;
use wk_business::dto::strict::{closest_name, unknown_field_error};
use wk_business::error::ApiError;
use wk_business::infra::text;

use super::MALFORMED;

/// The decoded parameters of a request, in their order.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Query(Vec<(String, String)>);

impl<S: Sync> FromRequestParts<S> for Query {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, ApiError> {
        Self::from_uri(&parts.uri)
    }
}

impl Query {
    /// Reads the query of a URL.
    pub(super) fn from_uri(uri: &Uri) -> Result<Self, ApiError> {
        let query = Self::parse(uri.query().unwrap_or_default());
        let is_invalid_utf8 =
            query.0.iter().any(|(name, value)| text::has_invalid_utf8(uri.query().unwrap_or_default(), &[name, value]));
        if is_invalid_utf8 {
            Err(ApiError::bad_request(
                "参数不是UTF-8编码！ The URL is not UTF-8, perhaps it is GBK: encode it as UTF-8",
            ))
        } else {
            Ok(query)
        }
    }

    /// Reads a query without a check of its encoding.
    pub(super) fn parse(text: &str) -> Self {
        let pairs = text.split('&').filter(|pair| !pair.contains(';') && has_valid_escapes(pair));
        Self(pairs.flat_map(|pair| form_urlencoded::parse(pair.as_bytes()).into_owned()).collect())
    }

    /// Returns the name of each parameter.
    pub(super) fn names(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(|(name, _)| name.as_str())
    }

    /// Refuses parameters that are misspelled or given twice. For routes that the original does not have. Other unknown
    /// ones are ignored, because gateways and browsers add their own.
    pub(super) fn check_names(&self, known: &[&'static str]) -> Result<(), ApiError> {
        let is_misspelled = |name: &&str| !known.contains(name) && closest_name(name, known.iter().copied()).is_some();
        if let Some(name) = self.names().find(is_misspelled) {
            return Err(malformed_query(unknown_field_error(name, known.iter().copied())));
        }
        match known.iter().find(|name| self.0.iter().filter(|(key, _)| key == *name).count() > 1) {
            Some(name) => Err(malformed_query(format_args!("{name} is given twice"))),
            None => Ok(()),
        }
    }

    /// Reads a number, and refuses invalid ones. Use it for routes that the original does not have, and for filters,
    /// because ignoring an invalid filter would return too much. 0: the parameter is missing.
    pub(super) fn strict_number<T: std::str::FromStr + Default>(&self, name: &str) -> Result<T, ApiError> {
        self.strict_optional_number(name).map(Option::unwrap_or_default)
    }

    /// Like [`Self::strict_number`], for parameters where 0 and a missing value differ.
    pub(super) fn strict_optional_number<T: std::str::FromStr>(&self, name: &str) -> Result<Option<T>, ApiError> {
        let text = self.first(name).trim();
        if text.is_empty() { Ok(None) } else { text.parse().map(Some).map_err(|_| invalid_number(name, text)) }
    }

    /// Reads a message id, or another number that programs may have rounded. 0: it is missing.
    pub(super) fn maybe_rounded_id(&self, name: &str) -> Result<RequestedId, ApiError> {
        // An unescaped `+` in a query is decoded as a space.
        let text = self.first(name).trim().replace(' ', "+");
        if text.is_empty() {
            Ok(RequestedId::default())
        } else {
            RequestedId::parse_number(&text).ok_or_else(|| invalid_number(name, &text))
        }
    }

    /// Returns all parameters.
    pub(super) fn into_pairs(self) -> Vec<(String, String)> {
        self.0
    }

    /// Returns the first value of a parameter. Empty: it is missing.
    pub(super) fn first(&self, name: &str) -> &str {
        self.0.iter().find(|(key, _)| key == name).map_or("", |(_, value)| value)
    }
}

fn malformed_query(reason: impl std::fmt::Display) -> ApiError {
    ApiError::Refused(format!("{MALFORMED}: {reason}").into())
}

fn invalid_number(name: &str, text: &str) -> ApiError {
    ApiError::Refused(format!("{MALFORMED}: {name}: expected a whole number, found {text:?}").into())
}

/// Whether every `%` is followed by two hexadecimal digits.
fn has_valid_escapes(text: &str) -> bool {
    text.split('%')
        .skip(1)
        .all(|rest| matches!(rest.as_bytes(), [a, b, ..] if a.is_ascii_hexdigit() && b.is_ascii_hexdigit()))
}

/// Reads a number in a query. COMPAT: an invalid one is 0.
pub(super) fn lenient_number<T: std::str::FromStr + Default>(text: &str) -> T {
    text.trim().parse().unwrap_or_default()
}

/// Reads a number of entries in a query. COMPAT: a number that is too large becomes `u32::MAX`.
pub(super) fn lenient_count(text: &str) -> u32 {
    u32::try_from(lenient_number::<u64>(text)).unwrap_or(u32::MAX)
}

/// Reads a channel type in a path or query. COMPAT: anything except digits is 0, and a number that is too large is 255.
pub(super) fn lenient_channel_type(text: &str) -> u8 {
    if text.is_empty() || !text.bytes().all(|byte| byte.is_ascii_digit()) {
        return 0;
    }
    text.parse().unwrap_or(u8::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_of_repeated_values_wins() {
        let query = Query::parse("channel_id=a&channel_id=b&Channel_ID=c&&=x&empty&login_uid=");
        assert_eq!((query.first("channel_id"), query.first("Channel_ID")), ("a", "c"));
        assert_eq!((query.first("empty"), query.first("login_uid"), query.first("absent")), ("", "", ""));
    }

    #[test]
    fn undecodable_pairs_are_ignored() {
        let id = |text: &str| Query::parse(text).first("id").to_owned();
        assert_eq!(id("id=a%20b+c%2Fd%3f%E7%BE%A4"), "a b c/d?群");
        assert_eq!(id("%69d=a=b?c"), "a=b?c");
        for broken in ["id=%", "id=a%2", "id=%zz", "id=a;b"] {
            assert_eq!(id(broken), "", "{broken}");
            assert_eq!(id(&format!("{broken}&id=whole")), "whole", "{broken}");
        }
    }

    #[test]
    fn channel_type_saturates_or_defaults_to_0() {
        for (text, expected) in [
            ("2", 2),
            ("02", 2),
            ("255", 255),
            ("256", 255),
            ("99999999999999999999", 255),
            ("", 0),
            ("x", 0),
            ("+2", 0),
            ("-1", 0),
            (" 2", 0),
            ("2.0", 0),
        ] {
            assert_eq!(lenient_channel_type(text), expected, "{text}");
        }
    }
}
