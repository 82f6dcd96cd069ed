//! Exit codes and errors of a daemon.

use std::error::Error;
use std::fmt;

use wk_os::error::error_chain;
pub use wk_types::Exit;

/// Error that ends a daemon, with its exit code. The `?` operator converts any error into one with [`Exit::Failed`].
pub struct Failure {
    /// Exit code.
    pub exit: Exit,
    /// Cause. It is logged once with its chain of causes, when the process ends.
    pub source: Box<dyn Error + Send + Sync>,
}

impl Failure {
    /// Creates a failure with this exit code and cause.
    pub fn new(exit: Exit, source: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        Self { exit, source: source.into() }
    }

    /// Returns the cause and all causes below it, joined by `: `.
    #[must_use]
    pub fn error_chain(&self) -> String {
        error_chain(&*self.source)
    }
}

impl fmt::Debug for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {}", self.exit, self.error_chain())
    }
}

impl<E: Error + Send + Sync + 'static> From<E> for Failure {
    fn from(error: E) -> Self {
        Self::new(Exit::Failed, error)
    }
}

/// Adds an exit code to an error.
pub trait OrExit<T> {
    /// Returns the value, or a [`Failure`] with the code `exit`.
    ///
    /// # Errors
    /// [`Failure`] with the original error as its cause.
    fn or_exit(self, exit: Exit) -> Result<T, Failure>;
}

impl<T, E: Error + Send + Sync + 'static> OrExit<T> for Result<T, E> {
    fn or_exit(self, exit: Exit) -> Result<T, Failure> {
        self.map_err(|e| Failure::new(exit, e))
    }
}
