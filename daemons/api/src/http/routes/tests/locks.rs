//! Routes for named locks.

use serde_json::json;
use wk_business::locks::LockClient;

use super::*;

/// A fake lock service, in which the name of a lock selects the reply.
pub(super) struct FakeLocks;

fn fake_lock(name: &str, holder: &str) -> pb::Lock {
    pb::Lock { name: name.into(), holder: holder.into(), number: 8, seconds: 60, renewals: 1, elapsed_ms: 0 }
}

#[tonic::async_trait]
impl LockClient for FakeLocks {
    async fn acquire(&self, request: pb::AcquireLockRequest) -> Result<pb::AcquireLockReply, tonic::Status> {
        match request.name.as_str() {
            "held" => Ok(pb::AcquireLockReply { lock: Some(fake_lock("held", "bob")) }),
            "old level" => Err(tonic::Status::failed_precondition("locks are not enabled yet")),
            "no leader" => Err(tonic::Status::unavailable("no leader")),
            name => Ok(pb::AcquireLockReply { lock: Some(fake_lock(name, &request.holder)) }),
        }
    }

    async fn release(&self, _: pb::ReleaseLockRequest) -> Result<pb::ReleaseLockReply, tonic::Status> {
        Ok(pb::ReleaseLockReply {})
    }

    async fn list(&self) -> Result<pb::ListLocksReply, tonic::Status> {
        Ok(pb::ListLocksReply { locks: vec![fake_lock("held", "bob")] })
    }
}

fn acquire_body(name: &str, holder: &str, seconds: u64) -> String {
    json!({"name": name, "holder": holder, "seconds": seconds}).to_string()
}

#[tokio::test]
async fn replies_of_the_lock_service_become_responses() {
    let (server, _) = admin::server_with_admin("");
    for (name, status, body) in [
        ("free", 200, r#"{"status":200,"number":8}"#),
        ("held", 409, r#"{"msg":"the lock has another holder","status":409,"holder":"bob"}"#),
        ("old level", 400, r#"{"msg":"locks are not enabled yet","status":400}"#),
    ] {
        assert_eq!(server.post("/lock/acquire", &acquire_body(name, "ann", 60)).await, (status, body.into()));
    }
    assert_eq!(server.post("/lock/acquire", &acquire_body("no leader", "ann", 60)).await.0, 503);
    assert_eq!(server.post("/lock/release", r#"{"name":"free","number":8}"#).await, (200, OK_BODY.into()));
    let list = r#"{"status":200,"locks":[{"name":"held","holder":"bob","number":8,"seconds":60,"renewals":1}]}"#;
    assert_eq!(server.get("/locks").await, (200, list.into()));
}

#[tokio::test]
async fn lock_requests_have_limits() {
    let (server, _) = admin::server_with_admin("");
    let longest = "a".repeat(128);
    let too_long = "é".repeat(65);
    for seconds in [5, 86_400] {
        assert_eq!(server.post("/lock/acquire", &acquire_body(&longest, &longest, seconds)).await.0, 200);
    }
    for (path, body, reason) in [
        ("/lock/acquire", acquire_body(&too_long, "ann", 5), "name must"),
        ("/lock/acquire", acquire_body("job", &too_long, 5), "holder must"),
        ("/lock/acquire", acquire_body("job", "ann", 4), "seconds must"),
        ("/lock/acquire", acquire_body("job", "ann", 86_401), "seconds must"),
        ("/lock/acquire", acquire_body("wk.serving", "ann", 5), "belong to the server"),
        ("/lock/release", json!({"name": "wk.serving", "number": 1}).to_string(), "belong to the server"),
        ("/lock/release", json!({"name": "job"}).to_string(), "number must"),
        ("/lock/release", json!({"name": "job", "holder": "ann"}).to_string(), "unknown name"),
        ("/lock/acquire", json!({"seconds": "60"}).to_string(), "seconds: expected"),
        ("/lock/acquire", String::new(), "EOF"),
        ("/lock/acquire?name=job", acquire_body("job", "ann", 5), "the body"),
    ] {
        let (status, text) = server.post(path, &body).await;
        assert_eq!(status, 400, "{body}: {status} {text}");
        assert!(text.contains(reason), "{body}: {status} {text}");
        assert!(text.is_ascii(), "{body}: {status} {text}");
    }
}

#[tokio::test]
async fn locks_need_the_manager_token_and_the_business_port() {
    let (server, _) = admin::server_with_admin("boss");
    let manager_port = validated_manager_router(server.api.clone(), Path::new("/nowhere"));
    for (method, path) in [(Method::POST, "/lock/acquire"), (Method::POST, "/lock/release"), (Method::GET, "/locks")] {
        let request = |token: &str| {
            Request::builder().method(method.clone()).uri(path).header("token", token).body(Body::empty()).unwrap()
        };
        assert_eq!(server.call(request("wrong")).await.status().as_u16(), 401, "{path}");
        assert_eq!(manager_port.clone().oneshot(request("boss")).await.unwrap().status().as_u16(), 404, "{path}");
    }
}
