//! Users that are bound to plugins, and answers of a node without a plugin host.

use std::collections::BTreeSet;

use wk_proto::Binding;

use super::*;

/// Fake scan: applies the commands, and returns the resulting bindings in pages of two.
pub(super) fn fake_scan(
    commands: &[(&'static str, String, Vec<pb::Command>)],
    request: &pb::ScanRequest,
) -> pb::ScanReply {
    let mut members = BTreeSet::new();
    for command in commands.iter().flat_map(|(_, _, commands)| commands) {
        match &command.change {
            Some(pb::command::Change::Add(change)) => members.extend(change.members.clone()),
            Some(pb::command::Change::Remove(change)) => members.retain(|member| !change.members.contains(member)),
            _ => {}
        }
    }
    let remaining: Vec<_> = members.into_iter().filter(|member| *member > request.after).collect();
    let member = |uid: &String| pb::Member {
        uid: uid.clone(),
        created_at_ms: 1,
        updated_at_ms: i64::from(uid.starts_with("ab")),
    };
    pb::ScanReply {
        members: remaining.iter().take(2).map(member).collect(),
        more: remaining.len() > 2,
        changes: Vec::new(),
    }
}

async fn call_with_token(router: &Router, method: Method, path: &str, body: &str) -> (u16, String) {
    let request =
        Request::builder().method(method).uri(path).header("token", "boss").body(Body::from(body.to_owned())).unwrap();
    status_and_body(router.clone().oneshot(request).await.unwrap()).await
}

#[tokio::test]
async fn bindings_change_on_manager_port_and_list_on_both() {
    let server = test_server(Config { manager_token: wk_config::Secret::new("boss"), ..test_config() });
    let manager = validated_manager_router(server.api.clone(), Path::new("/nowhere"));
    let forbidden = (400, problem_json("没有权限", 403));
    for path in ["/plugin/bind", "/plugin/unbind", "/plugin/uninstall", "/pluginconfig/x"] {
        assert_eq!(call_with_token(&server.router, Method::POST, path, "{}").await, forbidden, "{path}");
    }
    assert_eq!(
        call_with_token(&manager, Method::POST, "/plugin/bind", r#"{"uid":"a"}"#).await,
        refusal("plugin_no and uid is required")
    );
    for (uid, plugin_no) in [("a", "p1"), ("a", "p2"), ("a", "p3"), ("ab", "p1"), ("b", "p1")] {
        let body = serde_json::json!({"uid": uid, "plugin_no": plugin_no}).to_string();
        assert_eq!(call_with_token(&manager, Method::POST, "/plugin/bind", &body).await, (200, OK_BODY.into()));
    }
    let bindings = async |query: &str| {
        let (status, body) = call_with_token(&server.router, Method::GET, &format!("/plugin/bind{query}"), "").await;
        assert_eq!(status, 200);
        let list: Vec<serde_json::Value> = serde_json::from_str(&body).unwrap();
        list.iter()
            .map(|binding| format!("{}-{}", binding["uid"].as_str().unwrap(), binding["plugin_no"].as_str().unwrap()))
            .collect::<Vec<_>>()
    };
    assert_eq!(bindings("?uid=a").await, ["a-p1", "a-p2", "a-p3"]);
    assert_eq!(bindings("?plugin_no=p1").await, ["a-p1", "ab-p1", "b-p1"]);
    assert_eq!(bindings("?plugin_no=p2&uid=b").await, Vec::<String>::new());
    assert_eq!(
        call_with_token(&manager, Method::POST, "/plugin/unbind", r#"{"uid":"a","plugin_no":"p1"}"#).await,
        (200, OK_BODY.into())
    );
    assert_eq!(bindings("").await, ["a-p2", "a-p3", "ab-p1", "b-p1"]);
    assert_eq!(
        call_with_token(&server.router, Method::POST, "/user/update_plugin_no", r#"{"uid":"c","plugin_no":"p1"}"#)
            .await,
        (200, OK_BODY.into())
    );
    assert_eq!(
        call_with_token(&server.router, Method::POST, "/user/update_plugin_no", "{}").await,
        (200, OK_BODY.into())
    );
    assert_eq!(bindings("?uid=c").await, ["c-p1"]);
    let binding = Binding { uid: "c".into(), plugin_no: "p1".into() };
    assert_eq!(server.node.writes.lock().last().unwrap().2, [binding.to_command(true)]);
}

#[tokio::test(start_paused = true)]
async fn routes_report_missing_plugin_host() {
    let server = test_server(test_config());
    assert_eq!(server.get("/plugins").await, refusal("the plugin host does not run"));
    let no_host = (400, r#"{"msg":"the plugin host does not run","status":503}"#.to_owned());
    assert_eq!(server.get("/plugins/wk.x/").await, no_host);
    assert_eq!(server.request(Method::DELETE, "/plugins/wk.x/a%20b/c?d=1", "").await, no_host);
    assert_eq!(server.get("/plugins?node_id=7").await, refusal("node not found"));
    let request = Request::builder().uri("/plugins/wk.x?a=1").body(Body::empty()).unwrap();
    assert_eq!(server.call(request).await.headers()[header::LOCATION], "/plugins/wk.x/?a=1");
}

/// JSON libraries of Java and C# write null for unset fields, and wrappers of backends add fields of their own.
#[tokio::test(start_paused = true)]
async fn plugin_routes_accept_null_and_unknown_fields() {
    let server = test_server(Config { manager_token: wk_config::Secret::new("boss"), ..test_config() });
    let manager = validated_manager_router(server.api.clone(), Path::new("/nowhere"));
    // This error means that the request itself was accepted.
    let no_host = refusal("the plugin host does not run");
    let plugin_body = r#"{"plugin_no":"wk.x","node_id":null,"trace":1}"#;
    assert_eq!(
        call_with_token(&manager, Method::POST, "/plugin/install", r#"{"url":"http://host/a.wkp","trace":1}"#).await,
        no_host
    );
    for path in ["/plugin/restart", "/plugin/enable", "/plugin/disable"] {
        assert_eq!(call_with_token(&manager, Method::POST, path, plugin_body).await, no_host, "{path}");
    }
    assert_eq!(call_with_token(&manager, Method::GET, "/plugin/log?plugin_no=wk.x&trace=1", "").await, no_host);
}
