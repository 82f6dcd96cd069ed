//! Polling with a deadline, for conditions that have no notification.

use std::time::Duration;

use anyhow::anyhow;

use crate::TEST_TIMEOUT;

/// How long and how often a condition is checked.
#[derive(Debug, Clone, Copy)]
pub struct Poller {
    timeout: Duration,
    interval: Duration,
}

/// Result of one attempt.
#[derive(Debug)]
pub enum Attempt<T> {
    /// The wait is over.
    Ready(T),
    /// Try again. The text says what is missing, for the error after the last attempt.
    Pending(String),
}

impl<T> Attempt<T> {
    /// Ready if there is a value. Otherwise `missing` describes the state.
    pub fn from_option(value: Option<T>, missing: impl FnOnce() -> String) -> Self {
        value.map_or_else(|| Self::Pending(missing()), Self::Ready)
    }
}

impl<T> From<anyhow::Result<T>> for Attempt<T> {
    fn from(result: anyhow::Result<T>) -> Self {
        result.map_or_else(|err| Self::Pending(format!("{err:#}")), Self::Ready)
    }
}

impl Poller {
    /// Polls every 20 ms, for [`TEST_TIMEOUT`].
    pub const DEFAULT: Self = Self::new(TEST_TIMEOUT);

    /// Polls every 20 ms, for this time.
    pub const fn new(timeout: Duration) -> Self {
        Self { timeout, interval: Duration::from_millis(20) }
    }

    /// Sets the pause between two attempts.
    #[must_use]
    pub const fn every(self, interval: Duration) -> Self {
        Self { interval, ..self }
    }

    /// Repeats `attempt` until it is ready. An attempt that still runs at the deadline is cancelled.
    ///
    /// # Errors
    /// The first error of `attempt`, or at the deadline what was missing last.
    pub async fn poll<T>(self, mut attempt: impl AsyncFnMut() -> anyhow::Result<Attempt<T>>) -> anyhow::Result<T> {
        let mut missing = "the first attempt has not ended".to_owned();
        let polling = async {
            loop {
                match attempt().await? {
                    Attempt::Ready(value) => return Ok(value),
                    Attempt::Pending(text) => missing = text,
                }
                tokio::time::sleep(self.interval).await;
            }
        };
        let result = tokio::time::timeout(self.timeout, polling).await;
        result.unwrap_or_else(|_| Err(self.timeout_error(&missing)))
    }

    /// Like [`Poller::poll`], for a thread without a runtime. Attempts are not cancelled.
    ///
    /// # Errors
    /// See [`Poller::poll`].
    pub fn poll_blocking<T>(self, mut attempt: impl FnMut() -> anyhow::Result<Attempt<T>>) -> anyhow::Result<T> {
        let started = std::time::Instant::now();
        loop {
            match attempt()? {
                Attempt::Ready(value) => return Ok(value),
                Attempt::Pending(text) if started.elapsed() >= self.timeout => return Err(self.timeout_error(&text)),
                #[expect(clippy::disallowed_methods, reason = "this is the wait for a condition with a deadline")]
                Attempt::Pending(_) => std::thread::sleep(self.interval),
            }
        }
    }

    /// Polls until there is a value.
    ///
    /// # Errors
    /// The first error of `find`, or no value in time.
    pub async fn until<T>(
        self,
        description: &str,
        mut find: impl AsyncFnMut() -> anyhow::Result<Option<T>>,
    ) -> anyhow::Result<T> {
        self.poll(async || Ok(Attempt::from_option(find().await?, || description.to_owned()))).await
    }

    /// Polls until a condition is true.
    ///
    /// # Errors
    /// See [`Poller::until`].
    pub async fn until_true(
        self,
        description: &str,
        mut condition: impl AsyncFnMut() -> anyhow::Result<bool>,
    ) -> anyhow::Result<()> {
        self.until(description, async || Ok(condition().await?.then_some(()))).await
    }

    /// Repeats `action` until it succeeds.
    ///
    /// # Errors
    /// It still fails at the deadline. The error has the last failure.
    pub async fn retry<T>(self, mut action: impl AsyncFnMut() -> anyhow::Result<T>) -> anyhow::Result<T> {
        self.poll(async || Ok(action().await.into())).await
    }

    /// Polls until a condition is true, for tests that fail by a panic.
    ///
    /// # Panics
    /// The condition is not true in time.
    pub async fn assert(self, description: &str, mut condition: impl AsyncFnMut() -> bool) {
        self.until_true(description, async || Ok(condition().await)).await.expect("a condition of the test");
    }

    fn timeout_error(self, missing: &str) -> anyhow::Error {
        anyhow!("not within {:?}: {missing}", self.timeout)
    }
}

#[cfg(test)]
mod tests {
    use anyhow::bail;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn timeout_reports_the_last_failure_even_if_an_attempt_hangs() {
        let mut attempts = 0;
        let result: anyhow::Result<()> = Poller::DEFAULT
            .retry(async || {
                attempts += 1;
                if attempts == 3 {
                    std::future::pending::<()>().await;
                }
                bail!("failure {attempts}")
            })
            .await;
        assert_eq!(result.unwrap_err().to_string(), "not within 60s: failure 2");
    }

    #[tokio::test(start_paused = true)]
    async fn error_of_a_condition_ends_the_wait() {
        let result = Poller::DEFAULT.until_true("a file", async || bail!("no permission")).await;
        assert_eq!(result.unwrap_err().to_string(), "no permission");
    }

    #[test]
    fn blocking_poll_returns_the_value_or_what_is_missing() {
        let mut attempts = [Attempt::Pending("a file".into()), Attempt::Ready(7)].into_iter();
        assert_eq!(Poller::DEFAULT.poll_blocking(|| Ok(attempts.next().unwrap())).unwrap(), 7);
        let result = Poller::new(Duration::ZERO).poll_blocking(|| Ok(Attempt::<()>::Pending("a file".into())));
        assert_eq!(result.unwrap_err().to_string(), "not within 0ns: a file");
    }
}
