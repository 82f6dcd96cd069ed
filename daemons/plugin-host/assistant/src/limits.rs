//! Limits of the assistant. Those that operators can change are in [`crate::settings`].

use std::time::Duration;

/// Default and maximum of the setting `concurrency`, the number of answers in progress. Further questions wait.
pub(crate) const RUNNING_MAX: usize = 32;
/// Maximum number of waiting questions. Further users are told to ask again.
pub(crate) const WAITING_MAX: usize = 256;
/// Maximum number of answers in progress for one user, in different chats. Further questions wait.
pub(crate) const USER_RUNNING_MAX: usize = 2;
/// Maximum number of unanswered messages of one user. The user is told once to ask again, and further ones are dropped.
pub(crate) const USER_PENDING_MAX: usize = 10;
/// Maximum number of refunds in a day for failures that the provider may have billed: for one user, and for all. A user
/// could provoke such failures to avoid the daily limits.
pub(crate) const BILLED_REFUNDS_MAX: (u32, u32) = (20, 500);
/// Number of failed answers in a row at which the assistant reports a problem.
pub(crate) const FAILURES_BEFORE_PROBLEM: u32 = 3;
/// After a question has waited for this time, its user is told to ask again.
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of such notices in flight. Further ones are dropped.
pub(crate) const NOTICES_MAX: usize = 2 * WAITING_MAX;
/// Maximum number of users who are counted on one day. For further users, only the limit for all users applies.
pub(crate) const COUNTED_USERS_MAX: usize = 100_000;
/// Timeout for writing the daily counts. After it, the question is answered anyway.
pub(crate) const SAVE_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay after a failed attempt to bind the user.
pub(crate) const BIND_RETRY_DELAY: Duration = Duration::from_secs(2);

/// Maximum number of texts that the model gets, including the question.
pub(crate) const MEMORY_TEXTS_MAX: usize = 20;
/// Maximum total length of these texts. Unit: characters.
pub(crate) const MEMORY_CHARS_MAX: usize = 16_000;
/// Length at which a quoted text is cut. Unit: characters.
pub(crate) const QUOTE_CHARS_MAX: usize = MEMORY_CHARS_MAX / 2;
/// Numbers of the newest messages among which a new question is searched, one after the other.
pub(crate) const LOCATE_PAGE_SIZES: [usize; 2] = [4, 200];
/// Number of messages in one request for the history.
pub(crate) const HISTORY_PAGE_SIZE: usize = 50;
/// Maximum number of pages that are searched for texts. In a group, most messages are not for the assistant.
pub(crate) const HISTORY_PAGES_MAX: usize = 10;
/// Maximum number of pages in flight. It limits the memory, because a page can have several megabytes.
pub(crate) const HISTORY_READS_MAX: usize = 4;
/// Timeout for reading a page, including the wait for other reads.
pub(crate) const HISTORY_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout for connecting to the endpoint.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay before the second attempt, if the endpoint names none.
pub(crate) const RETRY_DELAY_DEFAULT: Duration = Duration::from_secs(1);
/// Longest delay before the second attempt.
pub(crate) const RETRY_DELAY_MAX: Duration = Duration::from_secs(5);
/// If the endpoint refuses `answerTokens`, further attempts ask for fewer tokens, down to this number.
pub(crate) const ANSWER_TOKENS_MIN: u32 = 1_000;
/// An error response is read up to this size. Unit: bytes.
pub(crate) const ERROR_BYTES_MAX: usize = 16 << 10;
/// Longest error code of the endpoint that is logged. Unit: bytes.
pub(crate) const ERROR_CODE_BYTES_MAX: usize = 48;
/// Maximum size of an event, and of a response that is not a stream. Unit: bytes.
pub(crate) const LINE_BYTES_MAX: usize = 1 << 20;
/// Maximum size of a response, including comments and reasoning. A token takes about 300 bytes. Unit: bytes.
pub(crate) const RESPONSE_BYTES_MAX: usize = 16 << 20;
/// An answer ends at this size. Unit: bytes.
pub(crate) const ANSWER_BYTES_MAX: usize = 32 << 10;
/// Maximum number of pieces that wait to be written. At this limit, the response is not read further.
pub(crate) const PIECES_QUEUED_MAX: usize = 64;

/// Timeout for the first word, including all attempts. Each piece of reasoning restarts it.
pub(crate) const FIRST_WORD_TIMEOUT: Duration = Duration::from_secs(120);
/// Timeout for the first word of a model that keeps reasoning.
pub(crate) const REASONING_TIMEOUT: Duration = Duration::from_secs(900);
/// Timeout for each further word.
pub(crate) const PAUSE_TIMEOUT: Duration = Duration::from_secs(30);
/// Like [`PAUSE_TIMEOUT`], if the model reasons between two words. The node ends a stream that is silent for 60 s.
pub(crate) const REASONING_PAUSE_TIMEOUT: Duration = Duration::from_secs(55);
/// Timeout for the whole answer, from its first word.
pub(crate) const ANSWER_TIMEOUT: Duration = Duration::from_secs(300);
/// Minimum interval between two pieces of an answer.
pub(crate) const PIECE_INTERVAL: Duration = Duration::from_millis(100);

const _: () = assert!(ANSWER_BYTES_MAX < LINE_BYTES_MAX, "a whole answer must fit one line");
