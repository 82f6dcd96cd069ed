//! Tests a link to a receiver that answers late.

use tokio::net::UnixListener;

use super::old_release::serve;
use super::*;

#[tokio::test]
async fn late_welcome_opens_the_first_connection() {
    let dir = tempfile::tempdir().expect("temporary folder");
    let socket = dir.path().join("s");
    let listener = UnixListener::bind(&socket).expect("bind");
    let sender = TestSender::start(Window::default());
    sender.push(1, RetainUntil::Settled);
    sender.publish(&pb::Instance {
        name: format!("{RECEIVER}@0"),
        generation: 1,
        incarnation: 1,
        state: pb::State::Ready.into(),
        link_socket: socket.display().to_string(),
        ..pb::Instance::default()
    });
    tokio::time::pause();
    tokio::time::sleep(Duration::from_secs(60)).await;
    tokio::time::resume();
    tokio::spawn(serve(listener, Arc::default()));
    sender.wait_until(|sender| sender.done.lock().len() == 1).await;
}
