//! Checks that apply to every request: address, caller, admission and size.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use super::*;

#[tokio::test]
async fn error_texts_match_the_specification() {
    let server = test_server(test_config());
    let group = r#""channel_id":"g1","channel_type":2"#;
    let person = r#""channel_id":"u1","channel_type":1"#;
    let cases: Vec<(&str, String, &str)> = vec![
        ("/user/token", "".into(), "EOF"),
        ("/user/token", "{}".into(), "uid不能为空！"),
        ("/user/token", r#"{"uid":"a@b","token":"t"}"#.into(), "uid不能包含特殊字符！"),
        ("/user/token", r#"{"uid":"a@b"}"#.into(), "token不能为空！"),
        ("/user/token", r#"{"uid":"____system","token":"t"}"#.into(), "系统账号不允许更新token！"),
        ("/channel", "".into(), "数据格式有误！: EOF"),
        ("/channel", "{}".into(), "频道ID不能为空！"),
        ("/channel", r#"{"channel_id":"g1"}"#.into(), "频道类型错误！"),
        ("/channel", r#"{"channel_id":"g#1","channel_type":2}"#.into(), "频道ID不能包含特殊字符！"),
        ("/channel", format!("{{{person},\"subscribers\":[\"u2\"]}}"), "不支持个人频道添加订阅者！"),
        (
            "/channel",
            r#"{"ban":true}"#.into(),
            "数据格式有误！: json: cannot unmarshal bool into Go struct field channelCreateReq.channelInfoReq.ban of \
             type int",
        ),
        ("/channel/info", "x".into(), "数据格式有误！"),
        ("/channel/delete", format!("{{{person}}}"), "个人频道不支持添加订阅者！"),
        ("/channel/subscriber_add", "{}".into(), "频道ID不能为空！"),
        ("/channel/subscriber_add", r#"{"channel_id":"g&"}"#.into(), "频道ID不能包含特殊字符！"),
        ("/channel/subscriber_add", format!("{{{group},\"subscribers\":[\" \",\"\"]}}"), "订阅者不能为空！"),
        ("/channel/subscriber_add", format!("{{{person},\"subscribers\":[\"u2\"]}}"), "个人频道不支持添加订阅者！"),
        (
            "/channel/subscriber_add",
            format!("{{{group},\"subscribers\":[\"u2\"],\"temp_subscriber\":1}}"),
            "新版本临时订阅者已不支持！",
        ),
        ("/channel/subscriber_remove", "{}".into(), "频道ID不能为空！"),
        ("/channel/subscriber_remove", format!("{{{group}}}"), "订阅者不能为空！"),
        ("/channel/subscriber_remove", format!("{{{person},\"subscribers\":[\"u2\"]}}"), "个人频道不支持添加订阅者！"),
        ("/channel/subscriber_remove_all", "{}".into(), "channel_id不能为空！"),
        ("/channel/subscriber_remove_all", r#"{"channel_id":"g1"}"#.into(), "频道类型不能为0！"),
        ("/channel/subscriber_remove_all", format!("{{{person}}}"), "个人频道不支持此操作！"),
        ("/tmpchannel/subscriber_set", "".into(), "数据格式有误！: EOF"),
        ("/tmpchannel/subscriber_set", "{}".into(), "channel_id不能为空！"),
        ("/tmpchannel/subscriber_set", r#"{"channel_id":"t"}"#.into(), "uids不能为空！"),
        ("/channel/blacklist_add", "{}".into(), "channel_id不能为空！"),
        ("/channel/blacklist_add", r#"{"channel_id":"g1"}"#.into(), "频道类型不能为0！"),
        ("/channel/blacklist_add", format!("{{{group}}}"), "uids不能为空！"),
        ("/channel/blacklist_set", "{}".into(), "频道ID不能为空！"),
        ("/channel/blacklist_remove", format!("{{{group}}}"), "uids不能为空！"),
        ("/channel/blacklist_remove_all", r#"{"channel_id":"g1"}"#.into(), "频道类型不能为0！"),
        ("/channel/whitelist_add", r#"{"channel_id":"g@"}"#.into(), "频道ID不能包含特殊字符！"),
        ("/channel/whitelist_add", format!("{{{group}}}"), "uids不能为空！"),
        ("/channel/whitelist_set", "{}".into(), "频道ID不能为空！"),
        ("/channel/whitelist_remove", "{}".into(), "channel_id不能为空！"),
        ("/channel/whitelist_remove_all", "{}".into(), "channel_id不能为空！"),
        ("/message/send", "".into(), "EOF"),
        ("/message/send", "{}".into(), "payload不能为空！"),
        ("/message/send", r#"{"payload":"aGk="}"#.into(), "无法处理发送消息请求！"),
        ("/message/send", r#"{"payload":"aGk=","channel_id":"a@b","channel_type":2}"#.into(), "频道ID不合法！"),
        ("/message/sendbatch", "{}".into(), "from_uid不能为空！"),
        ("/message/sendbatch", r#"{"from_uid":"u1"}"#.into(), "subscribers不能为空！"),
        ("/message/sendbatch", r#"{"from_uid":"u1","subscribers":["u2"]}"#.into(), "payload不能为空！"),
        ("/channel/messagesync", "{}".into(), "channel_id不能为空！"),
        ("/channel/messagesync", format!("{{{group}}}"), "login_uid不能为空！"),
        ("/route/batch", "{}".into(), "数据格式有误！"),
        ("/manager/login", r#"{"username":"ann","password":" "}"#.into(), "密码不能为空"),
        ("/manager/login", r#"{"username":" ","password":"pwd"}"#.into(), "用户名不能为空"),
    ];
    for (path, body, text) in cases {
        assert_eq!(server.post(path, &body).await, refusal(text), "{path} {body}");
    }
    assert_eq!(server.get("/channel/max_message_seq").await, refusal("channel_id不能为空"));
    assert_eq!(server.get("/channel/last_message?channel_id=a&channel_type=1").await, refusal("login_uid不能为空"));
    assert!(server.node.writes.lock().is_empty());
    assert!(server.node.sent_items.lock().is_empty());
}

#[tokio::test]
async fn unknown_route_and_wrong_method_both_return_404() {
    let server = test_server(test_config());
    let unknown =
        [(Method::GET, "/nothing"), (Method::POST, "/event"), (Method::GET, "/cluster/channels/g1/2/nothing")];
    for (method, path) in unknown.into_iter().chain([
        (Method::GET, "/user/token"),
        (Method::POST, "/health"),
        (Method::HEAD, "/user/token"),
    ]) {
        let body = if method == Method::HEAD { "" } else { "404 page not found" };
        let request = Request::builder().method(method).uri(path).body(Body::empty()).unwrap();
        let response = server.call(request).await;
        assert_eq!(response.headers()[header::CONTENT_TYPE], "text/plain");
        assert_eq!(status_and_body(response).await, (404, body.into()));
    }
}

#[tokio::test]
async fn get_routes_support_head() {
    let server = test_server(test_config());
    for path in [
        "/health",
        "/route",
        "/healthz",
        "/readyz",
        "/docs/",
        "/channel/max_message_seq?channel_id=g&channel_type=2",
        "/plugin/bind",
    ] {
        let get = server.get(path).await;
        let head = server.request(Method::HEAD, path, "").await;
        assert_eq!((get.0, head), (200, (200, String::new())), "{path}");
    }
}

#[tokio::test]
async fn non_utf8_body_and_query_are_rejected() {
    let server = test_server(test_config());
    let post = async |body: &[u8]| {
        let request =
            Request::builder().method(Method::POST).uri("/channel/info").body(Body::from(body.to_vec())).unwrap();
        status_and_body(server.call(request).await).await
    };
    // 李雷 in GBK, as a Chinese Windows sends it. Then in UTF-16, and in UTF-8 with a byte-order mark, as Notepad
    // writes it.
    let (status, response) = post(b"{\"channel_id\":\"\xc0\xee\xc0\xd7\",\"channel_type\":2}").await;
    assert_eq!(status, 400, "{response}");
    assert!(response.contains("not UTF-8"), "{response}");
    let utf_16: Vec<u8> = "\u{feff}{\"channel_id\":\"李雷\"}".encode_utf16().flat_map(u16::to_le_bytes).collect();
    let (status, response) = post(&utf_16).await;
    assert_eq!(status, 400, "{response}");
    assert!(response.contains("The body is UTF-16"), "{response}");
    assert!(server.node.writes.lock().is_empty());
    assert_eq!(post("\u{feff}{\"channel_id\":\"李雷\",\"channel_type\":2}".as_bytes()).await, (200, OK_BODY.into()));
    assert_eq!(server.node.writes.lock()[0].1, "李雷");
    let (status, response) = server.get("/channel/whitelist?channel_id=%C0%EE%C0%D7&channel_type=2").await;
    assert_eq!(status, 400, "{response}");
    assert!(response.contains("not UTF-8"), "{response}");
    assert_eq!(server.get("/channel/whitelist?channel_id=%E6%9D%8E%EF%BF%BD&channel_type=2").await.0, 200);
}

#[tokio::test]
async fn trailing_slash_redirects_to_the_route() {
    let server = test_server(test_config());
    let request = Request::builder().method(Method::POST).uri("/user/token/").body(Body::empty()).unwrap();
    let response = server.call(request).await;
    assert_eq!(
        (response.status().as_u16(), response.headers()[header::LOCATION].to_str().unwrap()),
        (307, "/user/token")
    );
}

#[tokio::test]
async fn token_is_required_except_for_preflight_and_probes() {
    let server = test_server(Config { manager_token: wk_config::Secret::new("secret"), ..test_config() });
    let build_request = |token: Option<&str>, method: Method, path: &str| {
        let mut request = Request::builder().method(method).uri(path);
        if let Some(token) = token {
            request = request.header("token", token);
        }
        request.body(Body::empty()).unwrap()
    };
    for path in ["/health", "/route", "/docs", "/nothing"] {
        for token in [None, Some("secreT")] {
            let (status, response) = status_and_body(server.call(build_request(token, Method::GET, path)).await).await;
            assert_eq!(status, 401, "{path}: {response}");
            assert!(response.contains("managerToken"), "{path}: {response}");
        }
    }
    assert_eq!(server.call(build_request(Some("secret"), Method::GET, "/health")).await.status(), StatusCode::OK);
    let preflight = server.call(build_request(None, Method::OPTIONS, "/message/send")).await;
    assert_eq!(preflight.status(), StatusCode::NO_CONTENT);
    assert_eq!(preflight.headers()["access-control-allow-origin"], "*");
    assert_eq!(preflight.headers()["access-control-allow-methods"], "POST, OPTIONS, GET, PUT,DELETE,PATCH");
    assert_eq!(server.get("/healthz").await, (200, r#"{"status":"ok"}"#.into()));
    assert_eq!(server.get("/readyz").await, (200, r#"{"status":"ready"}"#.into()));
}

/// Browsers cannot send the header `token`, but ask for a password when the server wants one.
#[tokio::test]
async fn docs_accept_token_as_basic_auth_password() {
    let server = test_server(Config { manager_token: wk_config::Secret::new("sec:ret"), ..test_config() });
    let get_status = async |path: &str, credentials: &str| {
        let request = Request::builder()
            .uri(path)
            .header(header::AUTHORIZATION, format!("Basic {}", STANDARD.encode(credentials)));
        let response = server.call(request.body(Body::empty()).unwrap()).await;
        (response.status().as_u16(), response.headers().contains_key(header::WWW_AUTHENTICATE))
    };
    for path in ["/docs/", "/docs/openapi.json", "/docs/swagger-ui.css"] {
        assert_eq!(
            (get_status(path, "me:sec:ret").await, get_status(path, ":sec:ret").await),
            ((200, false), (200, false)),
            "{path}"
        );
        assert_eq!(
            (get_status(path, "me:no").await, get_status(path, "sec:ret").await, get_status(path, "").await),
            ((401, true), (401, true), (401, true))
        );
    }
    assert_eq!(get_status("/route", "me:sec:ret").await, (401, false), "other sites could misuse the password");
}

#[tokio::test]
async fn gzip_body_error_names_the_encoding() {
    let server = test_server(test_config());
    let post = async |body: &'static [u8]| {
        let request =
            Request::post("/user/token").header(header::CONTENT_ENCODING, "gzip").body(Body::from(body)).unwrap();
        status_and_body(server.call(request).await).await
    };
    let (status, response) = post(b"\x1f\x8b\x08\0\0\0\0\0\0\x03").await;
    assert_eq!(status, 400, "{response}");
    assert!(response.contains("Compressed bodies are not supported"), "{response}");
    assert_eq!(
        post(br#"{"uid":"u1","token":"t"}"#).await,
        (200, OK_BODY.into()),
        "a body that is not really compressed is accepted"
    );
}

#[tokio::test]
async fn whole_copy_is_required_only_on_request() {
    let mut server = test_server(test_config());
    let dir = tempfile::tempdir().unwrap();
    server.api.runtime_dir = dir.path().into();
    server.router = validated_business_router(server.api.clone());
    let statuses = async || [server.get("/readyz").await.0, server.get("/readyz?copy=whole").await.0];
    assert_eq!(statuses().await, [200, 200], "a single node");
    for (is_catching_up, expected) in [(true, [200, 503]), (false, [200, 200])] {
        let lease = wk_lifecycle::NodeLease { is_catching_up, ..Default::default() };
        wk_lifecycle::NodeLease::write(Some(&lease), dir.path()).unwrap();
        assert_eq!(statuses().await, expected);
    }
    for unknown in ["/readyz?copy=half", "/readyz?copy=", "/readyz?copy"] {
        assert_eq!(server.get(unknown).await.0, 400, "{unknown}");
    }
}

#[tokio::test]
async fn requests_are_accepted_only_while_gate_is_open() {
    let mut server = test_server(test_config());
    server.api.request_gate = RequestGate::default();
    server.router = validated_business_router(server.api.clone());
    let get_refusal = |server: &TestServer| {
        let request = Request::builder().uri("/route").body(Body::empty()).unwrap();
        let router = server.router.clone();
        async move {
            let response = router.oneshot(request).await.unwrap();
            assert_eq!(response.headers()[header::RETRY_AFTER], "1");
            status_and_body(response).await
        }
    };
    assert_eq!(get_refusal(&server).await, (503, r#"{"msg":"server is starting","status":503}"#.into()));
    let (status, body) = server.get("/readyz").await;
    assert_eq!((status, body.contains("node table")), (503, true));
    assert_eq!(server.get("/healthz").await.0, 200);
    server.api.request_gate.open();
    assert_eq!(server.get("/route").await.0, 200);
    server.api.request_gate.quiesce();
    assert_eq!(get_refusal(&server).await, (503, r#"{"msg":"server is stopping","status":503}"#.into()));
    assert!(server.api.registry.gather().contains("wk_api_unavailable_total{reason=\"quiescing\"} 1"));
    assert_eq!(server.api.request_limits.in_flight(), 0);
}

#[tokio::test(start_paused = true)]
async fn wave_of_syncs_blocks_no_messages_and_ends_with_its_clients() {
    const SYNC: &str = r#"{"uid":"ann","msg_count":1}"#;
    const MESSAGE: &str = r#"{"from_uid":"ann","channel_id":"ben","channel_type":1,"payload":"aGk="}"#;
    let server = Arc::new(test_server(test_config()));
    let _permit = server.api.read_permits.acquire("ann").await;
    let mut syncs = tokio::task::JoinSet::new();
    for _ in 0..limits::REQUESTS_MAX {
        let server = Arc::clone(&server);
        syncs.spawn(async move { server.post("/conversation/sync", SYNC).await });
    }
    // Paused time advances only when all tasks wait.
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(server.api.request_limits.in_flight(), limits::REQUESTS_MAX);
    assert_eq!(server.post("/conversation/sync", SYNC).await.0, 503);
    assert_eq!(server.post("/message/send", MESSAGE).await.0, 200);
    syncs.shutdown().await;
    assert_eq!(server.api.request_limits.in_flight(), 0);
    assert_eq!(server.api.metrics.requests_in_flight.get(), 0);
}

#[tokio::test]
async fn route_returns_public_or_intranet_addresses() {
    let server = test_server(test_config());
    let public = r#"{"tcp_addr":"1.2.3.4:5100","ws_addr":"ws://1.2.3.4:5200","wss_addr":""}"#;
    assert_eq!(server.get("/route?uid=x").await, (200, public.into()));
    let tls_server =
        self::test_server(wk_business::config::Config { tls_addr: "im.example.com:5110".into(), ..test_config() });
    assert!(tls_server.get("/route").await.1.ends_with(r#""wss_addr":"","tls_addr":"im.example.com:5110"}"#));
    let intranet = r#"{"tcp_addr":"10.0.0.1:5100","ws_addr":"","wss_addr":""}"#;
    assert_eq!(server.get("/route?intranet=1").await, (200, intranet.into()));
    let batch = r#"[{"tcp_addr":"10.0.0.1:5100","ws_addr":"","wss_addr":"","uids":["a","b"]}]"#;
    assert_eq!(server.post("/route/batch?intranet=1", r#"["a","b"]"#).await, (200, batch.into()));
}

#[tokio::test]
async fn health_reflects_cluster_availability() {
    let server = test_server(test_config());
    assert_eq!(server.get("/health").await, (200, r#"{"status":"ok"}"#.into()));
    server.node.should_fail.store(true, Ordering::Relaxed);
    assert_eq!(server.get("/health").await, (500, r#"{"status":"error","message":"slot not ready"}"#.into()));
}

#[tokio::test]
async fn rejects_body_over_limit() {
    let server = test_server(test_config());
    let (status, body) = server.post("/message/send", &"x".repeat(limits::BODY_BYTES_MAX + 1)).await;
    assert_eq!((status, body.as_str()), (413, r#"{"msg":"request body is too large","status":413}"#));
}

#[tokio::test]
async fn large_body_parsing_does_not_block_the_runtime() {
    let server = test_server(test_config());
    let array_body = |value: &str| {
        format!(r#"{{"channel_id":"b","channel_type":1,"payload":[{}7]}}"#, format!("{value},").repeat(2_000_000))
    };
    let byte_array = array_body("7");
    let int_array = array_body("256");
    // All requests share one thread. This counter shows that it is not blocked while a large body is parsed.
    let mut ticks = 0;
    let mut tick = tokio::time::interval(Duration::from_millis(1));
    let requests =
        async { (server.post("/message/send", &byte_array).await, server.post("/message/send", &int_array).await) };
    tokio::pin!(requests);
    let (too_large, too_many) = loop {
        // Cancel-safe: at most one tick is lost.
        tokio::select! {
            responses = &mut requests => break responses,
            _ = tick.tick() => ticks += 1,
        }
    };
    assert_eq!(too_large, refusal("payload过大！"));
    assert_eq!(too_many, refusal("at most 500000 values in one request: send long lists in parts"));
    assert!(ticks > 1, "{ticks}");
}

#[tokio::test]
async fn foreign_origin_is_forbidden_without_token() {
    let get_status = async |token: &str, path: &str, origin: &str| {
        let server = test_server(Config { manager_token: wk_config::Secret::new(token), ..test_config() });
        let request = Request::builder()
            .uri(path)
            .header("host", "localhost:5001")
            .header("token", "boss")
            .header("origin", origin);
        server.call(request.body(Body::empty()).unwrap()).await.status().as_u16()
    };
    let local_origin = "http://localhost:3000";
    let foreign_origin = "https://evil.example";
    assert_eq!(
        [
            get_status("", "/user/systemuids", local_origin).await,
            get_status("", "/user/systemuids", foreign_origin).await
        ],
        [200, 403]
    );
    assert_eq!(
        [get_status("", "/route", foreign_origin).await, get_status("", "/healthz", foreign_origin).await],
        [200, 200],
        "web pages may call the client routes"
    );
    assert_eq!(get_status("boss", "/user/systemuids", foreign_origin).await, 200, "a page that has the token");
}

/// A body that sends its first bytes and then never continues.
fn stalled_body(first: &Bytes) -> Body {
    let first = futures_util::stream::iter([Ok::<_, std::io::Error>(first.clone())]);
    Body::from_stream(futures_util::StreamExt::chain(first, futures_util::stream::pending()))
}

/// Clients and proxies that stream a body do not announce its size.
#[tokio::test]
async fn body_memory_is_reserved_as_bytes_arrive() {
    let server = test_server(test_config());
    let post = |body| server.call(Request::post("/conversation/sync").body(body).unwrap());
    let small =
        || Body::from_stream(futures_util::stream::iter([Ok::<_, std::io::Error>(r#"{"uid":"u1","msg_count":1}"#)]));
    let mut pending = Vec::new();
    let mut start_stalled = |count, first: &Bytes| {
        for _ in 0..count {
            let mut request = Box::pin(post(stalled_body(first)));
            assert!(futures_util::FutureExt::now_or_never(&mut request).is_none(), "it waits for its body");
            pending.push(request);
        }
    };
    start_stalled(200, &Bytes::from_static(b"{"));
    assert_eq!(status_and_body(post(small()).await).await, (200, "[]".to_owned()));
    let largest = Bytes::from(vec![b' '; limits::BODY_BYTES_MAX]);
    start_stalled(limits::BODY_BUDGET_BYTES.get() / limits::BODY_BYTES_MAX - 1, &largest);
    assert_eq!(post(small()).await.status(), StatusCode::OK);
    assert_eq!(post(stalled_body(&largest)).await.status(), StatusCode::SERVICE_UNAVAILABLE);
    drop(pending);
    assert_eq!(post(Body::from(largest)).await.status(), StatusCode::BAD_REQUEST, "the body budget was released");
}
