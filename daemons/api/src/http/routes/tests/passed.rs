//! Tests requests that another node forwards, and may retry.

use axum::Extension;

use super::*;
use crate::proxy::{Number, REPEATABLE};

#[tokio::test]
async fn a_message_without_a_number_has_that_of_its_request() {
    let server = server(config());
    let number = "00112233445566778899aabbccddeeff0";
    let router = server.router.clone().layer(Extension(Number(number.into())));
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
    let sent = server.fake.sent.lock();
    let numbers: Vec<_> = sent.iter().map(|item| ChannelSend::decode(item).unwrap().message.client_msg_no.to_owned()).collect();
    let [first, again] = [&numbers[..5], &numbers[5..]];
    assert_eq!(first, again, "retries have the same numbers, so the cluster detects them");
    assert_eq!(first[..3], [number, "mine", number]);
    assert!(first[3] != first[4] && first[3].len() == number.len(), "both messages to one user are kept");
}

#[tokio::test]
async fn only_routes_that_are_there_are_made_again() {
    let (_, document) = server(config()).get("/docs/openapi.json").await;
    let document: serde_json::Value = serde_json::from_str(&document).unwrap();
    for path in REPEATABLE {
        assert!(document["paths"][path]["post"].is_object(), "{path}");
    }
}
