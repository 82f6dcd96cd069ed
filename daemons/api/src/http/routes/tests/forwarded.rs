//! Tests requests that another node forwards, and may retry.

use axum::Extension;

use super::*;
use crate::proxy::ClientMsgNo;

#[tokio::test]
async fn send_without_client_msg_no_uses_the_forwarded_one() {
    let server = test_server(test_config());
    let client_msg_no = "00112233445566778899aabbccddeeff0";
    let router = server.router.clone().layer(Extension(ClientMsgNo(client_msg_no.into())));
    let send = async |path: &str, body: &str| {
        let request = Request::post(path).body(Body::from(body.to_owned())).unwrap();
        assert_eq!(router.clone().oneshot(request).await.unwrap().status().as_u16(), 200);
    };
    for _ in 0..2 {
        send("/message/send", r#"{"channel_id":"g1","channel_type":2,"payload":"aGk="}"#).await;
        send("/message/send", r#"{"channel_id":"g1","channel_type":2,"payload":"aGk=","client_msg_no":"mine"}"#).await;
        send("/message/send", r#"{"header":{"sync_once":1},"subscribers":["u1"],"payload":"aGk="}"#).await;
        send("/message/sendbatch", r#"{"from_uid":"u0","subscribers":["u1","u1"],"payload":"aGk="}"#).await;
    }
    let sent = server.node.sent_items.lock();
    let client_msg_nos: Vec<_> =
        sent.iter().map(|item| ChannelSend::decode(item).unwrap().message.client_msg_no.to_owned()).collect();
    let [first, retry] = [&client_msg_nos[..5], &client_msg_nos[5..]];
    assert_eq!(first, retry, "retries have the same numbers, so the cluster detects them");
    assert_eq!(first[..3], [client_msg_no, "mine", client_msg_no]);
    assert!(first[3] != first[4], "both messages to one user are kept");
    assert_eq!(first[3].len(), client_msg_no.len(), "both messages to one user are kept");
}
