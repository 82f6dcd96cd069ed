//! Pool of output buffers. A connection takes a buffer only while it has output, so idle connections use no buffer
//! memory.

use crate::limits::{POOLED_BUFFER_BYTES_MAX, POOLED_BUFFERS_MAX};

/// Spare buffers of one reactor.
#[derive(Debug, Default)]
pub struct BufferPool {
    spare: Vec<Vec<u8>>,
}

impl BufferPool {
    /// Returns an empty buffer. It is a spare one from the pool if there is any.
    #[must_use]
    pub fn get(&mut self) -> Vec<u8> {
        self.spare.pop().unwrap_or_default()
    }

    /// Returns a buffer to the pool. The buffer is freed if it is large or if the pool is full.
    pub fn put(&mut self, mut buffer: Vec<u8>) {
        if buffer.capacity() > 0
            && buffer.capacity() <= POOLED_BUFFER_BYTES_MAX
            && self.spare.len() < POOLED_BUFFERS_MAX
        {
            buffer.clear();
            self.spare.push(buffer);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pools_only_small_buffers() {
        let mut pool = BufferPool::default();
        pool.put(vec![1; 10]);
        pool.put(vec![1; POOLED_BUFFER_BYTES_MAX + 1]);
        pool.put(Vec::new());
        assert_eq!(pool.spare.len(), 1);
        let buffer = pool.get();
        assert!(buffer.is_empty());
        assert!(buffer.capacity() >= 10);
        assert_eq!(pool.get().capacity(), 0);
    }
}
