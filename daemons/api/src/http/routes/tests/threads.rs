//! Checks that slow requests do not block others.

use std::sync::mpsc;

use tokio::sync::oneshot;

use super::*;

/// Timeout. If the long request blocked others, the test would reach it.
const PATIENCE: Duration = Duration::from_secs(60);

#[tokio::test]
async fn a_request_that_computes_for_long_stops_no_other() {
    let server = server_on(config(), Threads::start(2).unwrap());
    let ask = "/channel/last_message?channel_id=g1&channel_type=2&login_uid=u1";
    let expected = server.get(ask).await;
    assert_eq!(expected.0, 200);
    let ((begin, begun), (end, ended)) = (oneshot::channel(), mpsc::sync_channel(1));
    *server.fake.computes.lock() = Some(Box::new(move || {
        begin.send(()).unwrap();
        ended.recv_timeout(PATIENCE).unwrap();
    }));
    let request = Request::get(ask).body(Body::empty()).unwrap();
    let long = tokio::spawn(server.router.clone().oneshot(request));
    begun.await.unwrap();
    // One request on the thread of the sockets, one on another thread, and a page of the manager port.
    assert_eq!(server.post("/message/send", r#"{"channel_id":"g1","channel_type":2,"payload":"aGk="}"#).await.0, 200);
    assert_eq!(server.get(ask).await, expected);
    let page = Request::get("/web/login").body(Body::empty()).unwrap();
    assert_eq!(manager(server.api.clone(), Path::new("/nowhere")).oneshot(page).await.unwrap().status(), StatusCode::OK);
    assert!(!long.is_finished());
    end.send(()).unwrap();
    assert_eq!(text(long.await.unwrap().unwrap()).await, expected);
}
