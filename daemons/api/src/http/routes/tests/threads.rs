//! Checks that slow requests do not block others.

use std::sync::mpsc;

use tokio::sync::oneshot;

use super::*;

/// Timeout. If the long request blocked others, the test would reach it.
const TIMEOUT: Duration = Duration::from_secs(60);

#[tokio::test]
async fn cpu_bound_request_does_not_block_others() {
    let server = test_server_with_pool(test_config(), ThreadPool::start(2).unwrap());
    let path = "/channel/last_message?channel_id=g1&channel_type=2&login_uid=u1";
    let expected = server.get(path).await;
    assert_eq!(expected.0, 200);
    let (started_tx, started_rx) = oneshot::channel();
    let (finish_tx, finish_rx) = mpsc::sync_channel(1);
    *server.node.on_next_read.lock() = Some(Box::new(move || {
        started_tx.send(()).unwrap();
        finish_rx.recv_timeout(TIMEOUT).unwrap();
    }));
    let request = Request::get(path).body(Body::empty()).unwrap();
    let slow_request = tokio::spawn(server.router.clone().oneshot(request));
    started_rx.await.unwrap();
    // One request on the thread of the sockets, one on another thread, and a page of the manager port.
    assert_eq!(server.post("/message/send", r#"{"channel_id":"g1","channel_type":2,"payload":"aGk="}"#).await.0, 200);
    assert_eq!(server.get(path).await, expected);
    let page = Request::get("/web/login").body(Body::empty()).unwrap();
    assert_eq!(
        validated_manager_router(server.api.clone(), Path::new("/nowhere")).oneshot(page).await.unwrap().status(),
        StatusCode::OK
    );
    assert!(!slow_request.is_finished());
    finish_tx.send(()).unwrap();
    assert_eq!(status_and_body(slow_request.await.unwrap().unwrap()).await, expected);
}
