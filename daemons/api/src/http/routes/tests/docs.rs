//! The documentation and the manager port.

use super::*;

#[tokio::test]
async fn docs_are_embedded_and_disabled_in_release_mode() {
    let debug_server = test_server(test_config());
    let (status, document) = debug_server.get("/docs/openapi.json").await;
    assert_eq!(status, 200);
    let document: serde_json::Value = serde_json::from_str(&document).unwrap();
    let paths = document["paths"].as_object().unwrap();
    for path in
        ["/user/token", "/channel/subscriber_add", "/message/send", "/channel/messagesync", "/route/batch", "/readyz"]
    {
        assert!(paths.contains_key(path), "{path}");
    }
    let fields = &document["components"]["schemas"]["MessageSend"]["properties"];
    assert_eq!(fields["payload"]["type"], "string");
    let (status, page) = debug_server.get("/docs/").await;
    assert_eq!(status, 200, "{page}");
    assert!(page.contains("swagger-ui"), "{page}");
    assert!(!page.contains("https://"), "{page}");
    for asset in ["/docs/swagger-ui-bundle.js", "/docs/swagger-ui.css", "/docs/swagger-initializer.js"] {
        assert_eq!(debug_server.get(asset).await.0, 200, "{asset}");
    }
    let release_server = test_server(Config { is_release_mode: true, ..test_config() });
    for path in ["/docs", "/docs/", "/docs/openapi.json"] {
        assert_eq!(release_server.get(path).await.0, 403);
    }
}

#[tokio::test]
async fn manager_port_serves_metrics_and_probes() {
    let server = test_server(test_config());
    let router = validated_manager_router(server.api.clone(), Path::new("/nowhere"));
    let get = |path: &str| {
        let request = Request::builder().uri(path).body(Body::empty()).unwrap();
        let router = router.clone();
        async move { status_and_body(router.oneshot(request).await.unwrap()).await }
    };
    let (status, page) = get("/metrics").await;
    assert_eq!(status, 200, "{page}");
    assert!(page.contains("app_conn_count_total{daemon=\"gateway\",slot=\"0\"} 4"), "{page}");
    assert_eq!(get("/readyz").await.0, 200);
    assert_eq!(get("/user/token").await.0, 401, "a stranger learns nothing of the routes");
}
