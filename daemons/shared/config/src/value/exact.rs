//! Wrapper for keys in which 0 is a normal value and does not mean "not set".

use std::any::Any;

use super::{Raw, Value};

/// Value for which 0 is a normal number that the range can allow or refuse. In most keys of the original, 0 means "not set".
#[derive(Debug, Clone, Copy, Default, PartialEq, PartialOrd)]
pub struct Exact<T>(pub T);

impl<T: Value + Default> Value for Exact<T> {
    fn set(&mut self, raw: &Raw) -> Result<bool, String> {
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
    fn is_secret(&self) -> bool {
        self.0.is_secret()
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
        let set = |value: &mut dyn Value, text: &str| value.set(&Raw::Text(text.into()));
        let mut number = Exact(3u16);
        let mut share = Exact(0.2);
        let mut time = Exact(Duration::from_secs(1));
        assert_eq!((set(&mut number, ""), number.0), (Ok(false), 3));
        assert_eq!((set(&mut number, "0"), number.0), (Ok(true), 0));
        assert_eq!((set(&mut share, "0"), share.0), (Ok(true), 0.0));
        assert_eq!((set(&mut share, "0.35"), share.0, share.show().as_str()), (Ok(true), 0.35, "0.35"));
        assert_eq!((set(&mut time, "0"), time.0), (Ok(true), Duration::ZERO));
        for nonsense in ["x", "nan", "inf", "-"] {
            assert!(set(&mut share, nonsense).is_err(), "{nonsense}");
        }
    }
}
