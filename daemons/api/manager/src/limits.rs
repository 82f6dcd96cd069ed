//! Limits of pages, charts and alerts.

use std::time::Duration;

use wk_os::backoff::Backoff;

/// Timeout of one query to Prometheus for a chart.
pub const CHART_TIMEOUT: Duration = Duration::from_secs(10);
/// Largest answer of Prometheus. Unit: bytes.
pub const CHART_BYTES_MAX: usize = 4 << 20;

/// Largest request of a browser that has not signed in yet. Unit: bytes.
pub const SIGN_IN_BYTES_MAX: usize = 16 << 10;
/// Largest form of a page. Unit: bytes.
pub const FORM_BYTES_MAX: usize = 256 << 10;
/// Time limit of a substring search in user and channel names.
pub const NAME_SEARCH_TIMEOUT: Duration = Duration::from_millis(800);
/// Time limit of a search for a message by its id alone. When it is reached, the page offers to continue the search.
pub const ID_SEARCH_TIMEOUT: Duration = Duration::from_millis(1_500);
const _: () = assert!(
    ID_SEARCH_TIMEOUT.as_millis() < wk_business::limits::MANAGER_PAGE_DEADLINE.as_millis(),
    "the search must time out before the page does"
);
/// Rows of a list on one page. A link leads to the next ones.
pub const PAGE_ROWS: usize = 20;
/// Timeout of requests for the logs or events of a support bundle.
pub const BUNDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time limit for resending dead letters from a page. The operator can click again to resend the rest.
pub const DEAD_LETTER_RETRY_TIMEOUT: Duration = Duration::from_secs(15);
/// Backoff before an alert is sent again to a receiver that did not accept it.
pub const ALERT_BACKOFF: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(300));
/// Timeout of each step of sending a mail.
pub const ALERT_SMTP_TIMEOUT: Duration = Duration::from_secs(15);
/// Largest text of an alert without its last line. WeCom accepts at most 2,048 bytes. Unit: bytes.
pub const ALERT_TEXT_BYTES_MAX: usize = 1_850;
/// Largest answer of a chat service to an alert. Unit: bytes.
pub const ALERT_RESPONSE_BYTES_MAX: usize = 16 << 10;
/// A solved problem is kept this long, so that receivers that were unreachable still learn that it has ended. Unit: ms.
pub const ALERT_RETENTION_MS: i64 = 24 * 3_600_000;
/// Longest time that a recurring problem has to be gone before it counts as ended.
pub const ALERT_RESOLVE_DELAY_MAX: Duration = Duration::from_secs(3_600);
/// Interval between two rows of the node's history.
pub const HISTORY_INTERVAL: Duration = Duration::from_secs(10);
