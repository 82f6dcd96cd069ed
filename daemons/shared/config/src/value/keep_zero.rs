//! Wrapper for keys in which 0 is a normal value and does not mean "not set".

use std::any::Any;

use super::{RawValue, Value};

/// Value for which 0 is a normal number that the range can allow or refuse. In most keys of the original, 0 means "not
/// set".
#[derive(Debug, Clone, Copy, Default, PartialEq, PartialOrd)]
pub struct KeepZero<T>(pub T);

impl<T: Value + Default> Value for KeepZero<T> {
    fn set(&mut self, raw: &RawValue) -> Result<bool, String> {
        let mut value = T::default();
        if !value.set(raw)? && raw.text()?.is_empty() {
            return Ok(false);
        }
        // If the text is not empty, `Ok(false)` means 0, which is the default of numbers and durations.
        self.0 = value;
        Ok(true)
    }
    fn show(&self) -> String {
        self.0.show()
    }
    fn blank(&self) -> Box<dyn Value> {
        Box::<Self>::default()
    }
    fn as_any(&self) -> &dyn Any {
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn zero_is_a_value_and_empty_is_not() {
        let set = |value: &mut dyn Value, text: &str| value.set(&RawValue::Text(text.into()));
        let mut number = KeepZero(3u16);
        let mut fraction = KeepZero(0.2);
        let mut time = KeepZero(Duration::from_secs(1));
        assert_eq!((set(&mut number, ""), number.0), (Ok(false), 3));
        assert_eq!((set(&mut number, "0"), number.0), (Ok(true), 0));
        assert_eq!((set(&mut fraction, "0"), fraction.0), (Ok(true), 0.0));
        assert_eq!((set(&mut fraction, "0.35"), fraction.0, fraction.show().as_str()), (Ok(true), 0.35, "0.35"));
        assert_eq!((set(&mut time, "0"), time.0), (Ok(true), Duration::ZERO));
        for invalid in ["x", "nan", "inf", "-"] {
            assert!(set(&mut fraction, invalid).is_err(), "{invalid}");
        }
    }
}
