//! Formats an error with its causes.

use std::error::Error;
use std::iter::successors;

/// Returns the error and all its causes, joined by `: `. A cause whose text is already there is left out, because some
/// errors repeat their source.
pub fn error_chain(error: &dyn Error) -> String {
    let mut text = error.to_string();
    for cause in successors(error.source(), |&cause| cause.source()).map(ToString::to_string) {
        if !text.contains(&cause) {
            text.push_str(": ");
            text.push_str(&cause);
        }
    }
    text
}

/// Whether the device or the file system has reported that it cannot read the data.
pub fn is_media_error(error: &std::io::Error) -> bool {
    const EIO: i32 = 5;
    const EBADMSG: i32 = 74;
    const EUCLEAN: i32 = 117;
    matches!(error.raw_os_error(), Some(EIO | EBADMSG | EUCLEAN))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("{text}")]
    struct Outer<E> {
        text: &'static str,
        source: E,
    }

    #[test]
    fn joins_causes_without_repeating_them() {
        let root = || std::io::Error::other("disk full");
        assert_eq!(error_chain(&root()), "disk full");
        for text in ["write", "write: disk full"] {
            let error = Outer { text: "save", source: Outer { text, source: root() } };
            assert_eq!(error_chain(&error), "save: write: disk full");
        }
    }
}
