//! Requests of other processes of the node.

use wk_proto::api::v1 as pb;
use wk_proto::api::v1::http_server::Http as _;

use super::*;
use crate::http::internal_api::InternalApi;

fn request(method: &str, target: &str, body: &str) -> pb::Request {
    pb::Request {
        method: method.into(),
        target: target.into(),
        headers: Vec::new(),
        body: body.as_bytes().to_vec().into(),
    }
}

#[tokio::test]
async fn internal_requests_need_no_token() {
    let server = test_server(Config { manager_token: wk_config::Secret::new("secret"), ..test_config() });
    assert_eq!(server.get("/route").await.0, 401);
    let internal_api = InternalApi::new(server.router.clone());
    let call = async |request: pb::Request| {
        let response = internal_api.call(tonic::Request::new(request)).await.unwrap().into_inner();
        (response.status, String::from_utf8(response.body.to_vec()).unwrap())
    };
    assert_eq!(call(request("POST", "/user/token", r#"{"uid":"a b","token":"t"}"#)).await, (200, OK_BODY.into()));
    assert_eq!(server.node.tokens.lock()[0].uid, "a b");
    assert_eq!(call(request("POST", "/message/send", "{}")).await, (400, refusal("payload不能为空！").1));
    assert_eq!(call(request("GET", "/nothing", "")).await, (404, "404 page not found".into()));
    assert!(internal_api.call(tonic::Request::new(request("GET", "no address", ""))).await.is_err());
}
