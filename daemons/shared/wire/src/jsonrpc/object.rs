//! Members of a JSON object, with their values as raw text. A lookup finds a key in camelCase, in any letter case, or
//! in snake_case.

use std::borrow::Cow;
use std::cell::Cell;
use std::fmt;

use serde::de::{Deserialize, Deserializer, Error as _, MapAccess, Visitor};
use serde_json::value::RawValue;

use crate::limits::JSON_MEMBERS_MAX;

/// Members in their original order.
pub(super) struct Object<'a> {
    members: Vec<(Cow<'a, str>, &'a RawValue)>,
    /// Set when a value was found only under its snake_case key.
    snake: Cell<bool>,
}

impl<'a> Object<'a> {
    /// Returns the value of `key`, which must be in camelCase. As in the original server, `null` counts as missing, and
    /// the last value is used if a key occurs twice.
    pub(super) fn get(&self, key: &str) -> Option<&'a RawValue> {
        let exact = self.find(|name| name == key);
        let found = exact.or_else(|| self.find(|name| name.eq_ignore_ascii_case(key))).or_else(|| {
            let value = self.find(|name| name.contains('_') && is_snake_of(name, key));
            self.snake.set(self.snake.get() || value.is_some());
            value
        });
        found.filter(|value| value.get() != "null")
    }

    /// Returns the value of exactly `key`, even if it is `null`.
    pub(super) fn get_exact(&self, key: &str) -> Option<&'a RawValue> {
        self.find(|name| name == key)
    }

    /// True when a value was found only under its snake_case key.
    pub(super) fn used_snake_case(&self) -> bool {
        self.snake.get()
    }

    fn find(&self, matches: impl Fn(&str) -> bool) -> Option<&'a RawValue> {
        self.members.iter().rev().find(|(name, _)| matches(name)).map(|(_, value)| *value)
    }
}

/// True when `name` is the snake_case form of the camelCase `key`.
fn is_snake_of(name: &str, key: &str) -> bool {
    name.bytes().eq(snake_case(key))
}

/// Returns the snake_case form of `key`: each capital becomes an underscore and the small letter.
pub(super) fn snake_case(key: &str) -> impl Iterator<Item = u8> {
    key.bytes().flat_map(|byte| {
        let underscore = byte.is_ascii_uppercase().then_some(b'_');
        underscore.into_iter().chain([byte.to_ascii_lowercase()])
    })
}

impl<'de> Deserialize<'de> for Object<'de> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Members)
    }
}

struct Members;

impl<'de> Visitor<'de> for Members {
    type Value = Object<'de>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        let mut members = Vec::new();
        while let Some((Key(name), value)) = map.next_entry::<Key<'de>, &'de RawValue>()? {
            if members.len() >= JSON_MEMBERS_MAX {
                return Err(A::Error::custom("too many members"));
            }
            members.push((name, value));
        }
        Ok(Object { members, snake: Cell::new(false) })
    }
}

/// Name of a member. It is borrowed unless it has escapes.
struct Key<'a>(Cow<'a, str>);

impl<'de> Deserialize<'de> for Key<'de> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Name;
        impl<'de> Visitor<'de> for Name {
            type Value = Key<'de>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a string")
            }

            fn visit_borrowed_str<E>(self, text: &'de str) -> Result<Self::Value, E> {
                Ok(Key(Cow::Borrowed(text)))
            }

            fn visit_str<E>(self, text: &str) -> Result<Self::Value, E> {
                Ok(Key(Cow::Owned(text.to_owned())))
            }
        }
        deserializer.deserialize_str(Name)
    }
}
