//! Client of the supervisor, and the timeout for its calls. For a stream, only its beginning must arrive in time.

use std::error::Error;
use std::path::Path;
use std::time::Duration;

use tonic::transport::Channel;
use tonic::{Status, TimeoutExpired};
use wk_proto::supervisor::v1::HelloRequest;
use wk_proto::supervisor::v1::supervisor_client::SupervisorClient;
use wk_types::Exit;

use crate::discovery::CONTROL_SOCKET;
use crate::failure::Failure;

pub(crate) type Client = SupervisorClient<Channel>;

/// Timeout for a response from the supervisor. The slowest calls are those in which it queries the daemons, and it
/// waits at most 2 s for them.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Connects to the supervisor that was found in this runtime folder. `timeout`: applies to each call.
pub(crate) async fn dial(dir: &Path, timeout: Duration) -> Result<Client, Failure> {
    let path = dir.join(CONTROL_SOCKET);
    let options = wk_rpc::dial::DialOptions { response_timeout: Some(timeout), ..Default::default() };
    let channel = wk_rpc::dial::dial_with(&path, options).await.map_err(|_| {
        let text = format!("no supervisor answers on {}: it is starting, or has just ended; try again", path.display());
        Failure::new(Exit::Unreachable, text)
    })?;
    Ok(Client::new(channel))
}

/// Fails if the supervisor of this folder hangs. For commands whose own timeout is long.
pub(crate) async fn ensure_responsive(dir: &Path) -> Result<(), Failure> {
    // The command reports all other errors itself.
    let Ok(mut client) = dial(dir, RESPONSE_TIMEOUT).await else { return Ok(()) };
    match client.hello(HelloRequest::default()).await {
        Err(status) if is_timeout(&status) => Err(status.into()),
        _ => Ok(()),
    }
}

/// Whether the call failed because of this timeout. This checks the source of the error, because any cancelled call has
/// the same status code.
pub(crate) fn is_timeout(status: &Status) -> bool {
    std::iter::successors(status.source(), |error: &&(dyn Error + 'static)| (*error).source())
        .any(|error| error.is::<TimeoutExpired>())
}
