//! Size of a worker pool: a number, or `auto`.

use std::any::Any;

use super::{RawValue, Value};

/// Number of processes in a pool. `auto` is resolved when the configuration is read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PoolSize(pub u16);

impl PoolSize {
    /// Size for `auto`. It grows slowly, because each further worker splits the batches.
    pub(crate) fn for_cores(cores: usize) -> Self {
        Self(u16::try_from(cores / 8).unwrap_or(u16::MAX).clamp(1, 4))
    }
}

/// Number of cores that this process may use.
pub(crate) fn core_count() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

impl Value for PoolSize {
    fn set(&mut self, raw: &RawValue) -> Result<bool, String> {
        if raw.text()?.eq_ignore_ascii_case("auto") {
            *self = Self::for_cores(core_count());
            return Ok(true);
        }
        let mut size = self.0;
        let is_set = match size.set(raw) {
            Ok(is_set) if size <= 64 => is_set,
            _ => return Err("1 to 64, or auto".to_owned()),
        };
        self.0 = size;
        Ok(is_set)
    }
    fn show(&self) -> String {
        self.0.to_string()
    }
    fn blank(&self) -> Box<dyn Value> {
        Box::new(Self(1))
    }
    fn as_any(&self) -> &dyn Any {
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn auto_is_an_eighth_of_the_cores_within_limits() {
        assert_eq!([1, 15, 16, 32, 256].map(|cores| PoolSize::for_cores(cores).0), [1, 1, 2, 4, 4]);
    }

    #[test]
    fn accepts_numbers_and_auto_in_any_case() {
        let parse = |text: &str| {
            let mut size = PoolSize(9);
            size.set(&RawValue::Text(text.into())).map(|_| size.0)
        };
        assert_eq!(["64", "0", ""].map(parse), [64, 9, 9].map(Ok));
        assert!(matches!(parse(" Auto "), Ok(1..=4)));
        for text in ["65", "-1", "many"] {
            assert_eq!(parse(text), Err("1 to 64, or auto".into()));
        }
    }
}
