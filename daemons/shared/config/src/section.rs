//! Macro that declares a section once, with its struct, defaults and keys.

/// Declares a section. Each field has a comment, type, default and key (camelCase, relative to the section),
/// optionally a range, and after `=>` its readers and the effect of a reload ([`crate::reload`]).
macro_rules! section {
    (
        $(#[doc = $doc:literal])*
        $name:ident {
            $(
                $(#[doc = $fdoc:literal])*
                $field:ident : $ty:ty = $default:expr, $key:literal $(, $range:expr)? => $reload:expr;
            )*
        }
        $( sections { $( $(#[$smeta:meta])* $sub:ident : $subty:ty = $subkey:literal ; )* } )?
    ) => {
        $(#[doc = $doc])*
        #[derive(Debug, Clone, PartialEq)]
        pub struct $name {
            $( $(#[doc = $fdoc])* pub $field: $ty, )*
            $( $( $(#[$smeta])* pub $sub: $subty, )* )?
        }

        impl Default for $name {
            fn default() -> Self {
                Self {
                    $( $field: $default, )*
                    $( $( $sub: <$subty>::default(), )* )?
                }
            }
        }

        impl $crate::section::Section for $name {
            fn walk(&mut self, visitor: &mut dyn $crate::section::KeyVisitor) {
                #[cfg(test)]
                visitor.comments(concat!($($doc),*), &[$( concat!($($fdoc),*) ),*]);
                $( section!(@field visitor, $key, $reload, &mut self.$field $(, $range)?); )*
                $( $(
                    visitor.enter($subkey);
                    $crate::section::Section::walk(&mut self.$sub, visitor);
                    visitor.leave();
                )* )?
            }
        }
    };
    (@field $visitor:ident, $key:literal, $reload:expr, $target:expr) => {
        $visitor.field($key, $reload, $target, None);
    };
    (@field $visitor:ident, $key:literal, $reload:expr, $target:expr, $range:expr) => {
        {
            let range = $crate::section::Bounds::new($range);
            $crate::section::visit_with_range($visitor, $key, $reload, $target, &range);
        }
    };
}

use std::any::Any;
use std::ops::RangeInclusive;

use crate::reload::Reload;
use crate::value::{Value, format_human};

/// Part of the configuration with keys.
pub(crate) trait Section {
    /// Visits all keys in the order of their declaration.
    fn walk(&mut self, visitor: &mut dyn KeyVisitor);
}

/// Visitor of keys, which sets them, shows them, or collects their names.
pub(crate) trait KeyVisitor {
    /// Visits one key of the current section. `constraint` is the range check of the key, if it has one.
    fn field(&mut self, key: &'static str, reload: Reload, target: &mut dyn Value, constraint: Option<&dyn Constraint>);
    /// Enters a section. Its name may contain dots.
    fn enter(&mut self, section: &str);
    /// Leaves the section.
    fn leave(&mut self);
    /// Returns the length to which the current list is resized before its items are visited. `len` is its present
    /// length.
    fn list_len(&mut self, len: usize) -> usize;
    /// Gets the comments of the current section and of its keys, before the keys are visited.
    #[cfg(test)]
    fn comments(&mut self, _section: &'static str, _keys: &[&'static str]) {}
}

/// Maximum number of items in a list of sections. Keys of further items are unknown keys.
pub(crate) const ITEMS_MAX: usize = 99;

/// The keys of an item have its number in their path, from 1: `webhook.endpoints.1.name`.
impl<T: Section + Default> Section for Vec<T> {
    fn walk(&mut self, visitor: &mut dyn KeyVisitor) {
        let len = visitor.list_len(self.len());
        self.resize_with(len, T::default);
        for (number, item) in (1..).zip(self) {
            visitor.enter(&i32::to_string(&number));
            item.walk(visitor);
            visitor.leave();
        }
    }
}

/// Parses the number of an item from the text after the name of its list: `1.name`, `1_NAME`.
pub(crate) fn item_number(rest: &str, separator: char) -> Option<usize> {
    rest.split_once(separator)?.0.parse().ok().filter(|number| (1..=ITEMS_MAX).contains(number))
}

/// Condition for one value.
pub(crate) trait Constraint {
    /// Describes the allowed values.
    fn allowed(&self) -> String;
    /// Returns the allowed values, if the present value is not allowed.
    fn violation(&self, target: &dyn Value) -> Option<String>;
    /// Sets the value to 0, if that is allowed. Returns whether it did.
    fn set_zero(&self, target: &mut dyn Value) -> bool;
}

/// Inclusive range. For an optional key, 0 is always allowed and means that there is no limit.
pub(crate) struct Bounds<T>(RangeInclusive<T>);

impl<T> Bounds<T> {
    pub(crate) fn new(range: RangeInclusive<T>) -> Self {
        Self(range)
    }
}

impl<T: Value + PartialOrd + Default> Constraint for Bounds<T> {
    fn allowed(&self) -> String {
        let start = format_human(self.0.start());
        let end = format_human(self.0.end());
        if end == u64::MAX.to_string() { format!("at least {start}") } else { format!("{start} to {end}") }
    }

    fn violation(&self, target: &dyn Value) -> Option<String> {
        let target = target.as_any();
        let value = match target.downcast_ref::<Option<T>>() {
            Some(value) => value.as_ref().filter(|value| **value != T::default())?,
            None => target.downcast_ref::<T>()?,
        };
        if self.0.contains(value) { None } else { Some(self.allowed()) }
    }

    fn set_zero(&self, target: &mut dyn Value) -> bool {
        match (target as &mut dyn Any).downcast_mut::<T>() {
            Some(value) if self.0.contains(&T::default()) => {
                *value = T::default();
                true
            }
            _ => false,
        }
    }
}

/// Field that can be checked against a range of `T`: either `T` or `Option<T>`.
pub(crate) trait Ranged<T>: Value {}

impl<T: Value> Ranged<T> for T {}
impl<T: Value + Default + Clone> Ranged<T> for Option<T> {}

/// Visits a key with a range.
pub(crate) fn visit_with_range<T: Value + PartialOrd + Default, S: Ranged<T>>(
    visitor: &mut dyn KeyVisitor,
    key: &'static str,
    reload: Reload,
    target: &mut S,
    range: &Bounds<T>,
) {
    visitor.field(key, reload, target, Some(range));
}
