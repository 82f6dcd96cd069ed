//! Client of the supervisor, and the timeout for its calls. For a stream, only its beginning must arrive in time.

use std::error::Error;
use std::time::Duration;

use tonic::transport::Channel;
use tonic::{Status, TimeoutExpired};
use wk_proto::supervisor::v1::supervisor_client::SupervisorClient;

pub(crate) type Client = SupervisorClient<Channel>;

/// Timeout for a response from the supervisor. The slowest calls are those in which it queries the daemons, and it
/// waits at most 2 s for them.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Whether the call failed because of this timeout. This checks the source of the error, because any cancelled call has
/// the same status code.
pub(crate) fn is_timeout(status: &Status) -> bool {
    std::iter::successors(status.source(), |error: &&(dyn Error + 'static)| (*error).source())
        .any(|error| error.is::<TimeoutExpired>())
}
