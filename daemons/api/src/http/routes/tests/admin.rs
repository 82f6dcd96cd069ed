//! Monitoring routes, on both ports.

use wk_business::locks::LockClient;
use wk_business::node::admin::ProcessMetrics;
use wk_business::node::owners::NodeReplies;
use wk_proto::api::v1::{NodeReport, ProcessReport, ReportRequest};
use wk_proto::gateway::v1 as gateway;
use wk_proto::lifecycle::v1::{RefusedMessage, TraceReply};
use wk_types::NodeId;

use super::*;

/// A fake node with two gateways.
#[derive(Default)]
pub(super) struct FakeNodeAdmin {
    connection_requests: Mutex<Vec<gateway::ConnectionsRequest>>,
    kicks: Mutex<Vec<worker::KickRequest>>,
    /// Simulates gateways that do not list their connections.
    pub(super) is_old_release: AtomicBool,
    /// Channels whose tags were dropped.
    pub(super) dropped_tags: Mutex<Vec<String>>,
}

impl FakeNodeAdmin {
    /// Whether no user was kicked and no tag dropped.
    pub(super) fn is_untouched(&self) -> bool {
        self.kicks.lock().is_empty() && self.dropped_tags.lock().is_empty()
    }
}

fn local_replies<T: Default>(replies: impl IntoIterator<Item = T>) -> NodeReplies<T> {
    NodeReplies { replies: replies.into_iter().map(|reply| (NodeId(23), reply)).collect(), ..NodeReplies::default() }
}

#[tonic::async_trait]
impl NodeAdmin for FakeNodeAdmin {
    fn locks(&self) -> &dyn LockClient {
        &super::locks::FakeLocks
    }

    async fn connections(
        &self,
        request: gateway::ConnectionsRequest,
        _: std::time::Duration,
    ) -> NodeReplies<gateway::ConnectionsReply> {
        if request.uid == "nobody answers" || self.is_old_release.load(Ordering::Relaxed) {
            return NodeReplies { unresponsive: [NodeId(23)].into(), ..NodeReplies::default() };
        }
        if request.uid == "many" {
            let connections = vec![gateway::Connection::default(); request.limit as usize];
            return local_replies([gateway::ConnectionsReply { total: 20_000, connections, traffic: None }]);
        }
        let prefix = request.prefix.clone();
        self.connection_requests.lock().push(request);
        let conn = |conn: u64, uid: &str| gateway::Connection {
            conn: 23 << 54 | conn,
            rank: conn,
            uid: uid.into(),
            device_id: "d".into(),
            device_flag: 1,
            version: 5,
            peer: "10.0.0.1:99".into(),
            out_packets: 1,
            ..Default::default()
        };
        let reply = |total, mut connections: Vec<gateway::Connection>| {
            connections.retain(|conn| conn.uid.starts_with(&prefix));
            gateway::ConnectionsReply { total, connections, traffic: None }
        };
        local_replies([reply(3, vec![conn(5, "u1")]), reply(1, vec![conn(2, "u2")])])
    }

    async fn login_reports(&self, request: worker::LoginsRequest) -> (Vec<worker::LoginsReply>, Vec<InstanceName>) {
        let wrong_token = |uid: &str| worker::RefusedLogin {
            uid: uid.into(),
            device_flag: 2,
            reason: 2,
            cause: worker::Cause::WrongToken.into(),
            last_ms: wk_os::clock::unix_ms(),
            count: 28,
            ..Default::default()
        };
        let refused = ["u3", "<b>"]
            .into_iter()
            .filter(|uid| request.uid.is_empty() || request.uid == *uid)
            .map(wrong_token)
            .collect();
        (vec![worker::LoginsReply { online: 2, refused, ..Default::default() }], vec!["worker.user@1".parse().unwrap()])
    }

    async fn kick(&self, request: worker::KickRequest) -> Result<(), NodeError> {
        self.kicks.lock().push(request);
        Ok(())
    }

    async fn tags(&self, request: worker::TagsRequest) -> Result<Vec<worker::Tag>, NodeError> {
        Ok(tags::fake_tags(&request))
    }

    async fn drop_tag(&self, channel: pb::ChannelRef) -> Result<(), NodeError> {
        self.dropped_tags.lock().push(channel.id);
        Ok(())
    }

    async fn remove_node(&self, _: String) -> Result<(), tonic::Status> {
        Ok(())
    }

    async fn cluster_events(&self, _: u32) -> Result<pb::ClusterEventsReply, NodeError> {
        Ok(pb::ClusterEventsReply::default())
    }

    async fn nodes(&self) -> Result<pb::NodesReply, NodeError> {
        Ok(pb::NodesReply {
            node: 1,
            serving_node: 1,
            nodes: vec![pb::NodeState { id: 1, has_all_replicas: true, ..Default::default() }],
            ..Default::default()
        })
    }

    async fn raft_groups(&self) -> Result<pb::StatusReply, NodeError> {
        Ok(cluster::fake_groups())
    }

    async fn raft_log(&self, request: pb::LogRequest) -> Result<pb::LogReply, NodeError> {
        Ok(cluster::fake_log(&request))
    }

    async fn drain_node(&self, _: pb::DrainRequest) -> Result<(), tonic::Status> {
        Err(tonic::Status::failed_precondition("this is the only node"))
    }

    async fn reports(&self, request: ReportRequest) -> NodeReplies<NodeReport> {
        let refusal = RefusedMessage {
            message_id: 1 << 60,
            from_uid: "carla".into(),
            channel_id: "g1".into(),
            channel_type: 2,
            client_msg_no: "no-1".into(),
            reason: Reason::SUBSCRIBER_NOT_EXIST.0.into(),
            by: String::new(),
        };
        let trace = request.trace.map(|request| {
            let refused = [0, refusal.message_id].contains(&request.message_id).then_some(refusal);
            TraceReply { on: true, refused: Vec::from_iter(refused), ..TraceReply::default() }
        });
        let process = ProcessReport { name: "gateway@0".into(), metrics: "app_conn_count_total 4\n".into(), trace };
        local_replies([NodeReport { processes: vec![process], ..NodeReport::default() }])
    }

    async fn metrics(&self) -> Vec<ProcessMetrics> {
        vec![("gateway@0".parse().unwrap(), "app_conn_count_total 4\n".to_owned())]
    }
}

pub(super) fn server_with_admin(token: &str) -> (TestServer, Arc<FakeNodeAdmin>) {
    let mut server =
        test_server(Config { node: NodeId(23), manager_token: wk_config::Secret::new(token), ..test_config() });
    let admin = Arc::new(FakeNodeAdmin::default());
    server.api.admin = Arc::clone(&admin) as Arc<dyn NodeAdmin>;
    server.router = validated_business_router(server.api.clone());
    (server, admin)
}

#[tokio::test]
async fn connz_merges_all_gateways() {
    let (server, admin) = server_with_admin("");
    let (status, body) = server.get("/connz?uid=u&sort=idDesc&limit=1&offset=1").await;
    let list: serde_json::Value = serde_json::from_str(&body).unwrap();
    assert_eq!((status, &list["total"], &list["offset"], &list["limit"]), (200, &4.into(), &1.into(), &1.into()));
    let conn = &list["connections"][0];
    assert_eq!(
        (&conn["id"], &conn["uid"], &conn["port"], &conn["device"]),
        (&2.into(), &"u2".into(), &99.into(), &"Web(从)".into())
    );
    assert_eq!(list["connections"].as_array().unwrap().len(), 1);
    let request = admin.connection_requests.lock().remove(0);
    assert_eq!(
        (request.uid.as_str(), request.sort(), request.descending, request.limit),
        ("u", gateway::SortBy::Id, true, 2)
    );
    let (_, body) = server.get("/connz?limit=-1&offset=x").await;
    assert!(body.contains(r#""offset":0,"limit":20}"#), "{body}");
    assert_eq!(server.get("/connz?node_id=77").await, refusal("节点不存在！"));
    assert_eq!(server.get("/connz?uid=nobody%20answers").await, refusal("获取连接失败！"));
    let (_, body) = server.get("/connz?offset=4294967295&limit=99999999999").await;
    assert!(body.starts_with(r#"{"connections":[],"#), "{body}");
    assert!(body.ends_with(r#""offset":4294967295,"limit":1000}"#), "{body}");
    let too_deep = "offset + limit must be at most 10000: narrow the list with uid";
    assert_eq!(server.get("/connz?uid=many&offset=9990").await, refusal(too_deep));
}

#[tokio::test]
async fn kick_and_remove_close_one_connection() {
    let (server, admin) = server_with_admin("");
    assert_eq!(server.post("/conn/kick", r#"{"uid":"u1","conn_id":5}"#).await, (200, OK_BODY.into()));
    assert_eq!(
        server.post("/conn/remove", r#"{"uid":"u1","conn_id":5,"node_id":23,"op_node_id":23}"#).await,
        (200, OK_BODY.into())
    );
    let conn = 23 << 54 | 5;
    let kick = |silent| worker::KickRequest { uid: "u1".into(), conn, silent };
    assert_eq!(std::mem::take(&mut *admin.kicks.lock()), [kick(false), kick(true)]);
    assert_eq!(server.post("/conn/kick", r#"{"uid":"u1","conn_id":5,"node_id":77}"#).await, (200, OK_BODY.into()));
    let remote_kick = worker::KickRequest { conn: 77 << 54 | 5, ..kick(false) };
    assert_eq!(
        std::mem::take(&mut *admin.kicks.lock()),
        [remote_kick],
        "its user worker knows connections of all nodes"
    );
    for path in ["/conn/kick", "/conn/remove"] {
        for unknown_node in [1024, 1024 + 23, 65_536, 65_536 + 23] {
            let request = format!(r#"{{"uid":"u1","conn_id":5,"node_id":{unknown_node}}}"#);
            assert_eq!(
                server.post(path, &request).await,
                (200, OK_BODY.into()),
                "as for any connection that is not there"
            );
        }
        assert_eq!(server.post(path, r#"{"uid":"u1"}"#).await, refusal("conn_id is 0"));
        assert_eq!(server.post(path, r#"{"conn_id":9,"op_node_id":77}"#).await, refusal("node not found"));
        let text = "json: cannot unmarshal string into Go struct field .conn_id of type int64";
        assert_eq!(server.post(path, r#"{"conn_id":"9"}"#).await, refusal(text));
    }
    assert!(admin.kicks.lock().is_empty());
}

#[tokio::test]
async fn varz_reports_node_statistics() {
    let (server, _) = server_with_admin("secret");
    let send = |path: &str| {
        let request = Request::builder().uri(path).header("token", "secret").body(Body::empty()).unwrap();
        let router = server.router.clone();
        async move {
            let (status, body) = status_and_body(router.oneshot(request).await.unwrap()).await;
            (status, serde_json::from_str::<serde_json::Value>(&body).unwrap())
        }
    };
    let (status, varz) = send("/varz").await;
    assert_eq!(
        (status, &varz["server_id"], &varz["connections"], &varz["manager_token_on"]),
        (200, &"23".into(), &4.into(), &1.into())
    );
    assert!(varz.get("conns").is_none(), "{varz}");
    let (_, varz) = send("/varz?show=conn&conn_limit=1").await;
    assert_eq!(varz["conns"].as_array().unwrap().len(), 1);
    assert_eq!(send("/varz?node_id=77").await.1["msg"], "node not found");
    let setting = serde_json::json!({"logger": {"trace_on": 0, "loki_on": 0}, "prometheus_on": 0, "stress_on": 0});
    assert_eq!(send("/varz/setting").await, (200, setting));
}

#[tokio::test]
async fn manager_port_requires_the_token() {
    for (configured, presented, status) in
        [("", "", 401), ("", "x", 401), ("boss", "", 401), ("boss", "bos", 401), ("boss", "boss", 200)]
    {
        let (server, _) = server_with_admin(configured);
        let router = validated_manager_router(server.api.clone(), Path::new("/nowhere"));
        let send = |method: Method, path: &str| {
            let request =
                Request::builder().method(method).uri(path).header("token", presented).body(Body::empty()).unwrap();
            let router = router.clone();
            async move { router.oneshot(request).await.unwrap() }
        };
        for path in ["/varz", "/connz", "/varz/setting"] {
            assert_eq!(send(Method::GET, path).await.status(), status, "{path} {configured:?} {presented:?}");
        }
        let refused = status_and_body(send(Method::POST, "/conn/kick").await).await;
        let error = r#"{"error":"Authorization header is required"}"#;
        assert_eq!(refused, if status == 401 { (401, error.into()) } else { refusal("EOF") });
        assert_eq!(send(Method::OPTIONS, "/varz").await.status(), 204);
        assert_eq!(send(Method::GET, "/metrics").await.status(), 200);
        assert_eq!(send(Method::POST, "/user/token").await.status(), if status == 200 { 404 } else { 401 });
    }
}

#[tokio::test]
async fn inter_node_routes_of_the_original_are_served() {
    let server = test_server(test_config());
    for path in ["/user/systemuids_add_to_cache", "/user/systemuids_remove_from_cache"] {
        assert_eq!(server.post(path, r#"{"uids":["a"]}"#).await, (200, OK_BODY.into()));
        assert_eq!(server.post(path, "").await, refusal("EOF"));
    }
    assert_eq!(server.node.system_uid_reloads.load(Ordering::Relaxed), 2);
    assert!(server.node.writes.lock().is_empty(), "nothing is stored");
    let path = "/tmpchannel/subscriber_set";
    assert_eq!(server.post(path, r#"{"channel_id":"t1____cmd","uids":["a","b","a"]}"#).await, (200, OK_BODY.into()));
    let (_, id, commands) = server.node.writes.lock().remove(0);
    assert_eq!((id.as_str(), commands.len()), ("t1", 2), "clear, add");
    for (body, text) in [
        (r#"{"uids":["a"]}"#, "channel_id不能为空！"),
        (r#"{"channel_id":"t@","uids":["a"]}"#, "频道ID不能包含特殊字符！"),
        (r#"{"channel_id":"t","uids":[""]}"#, "uids不能为空！"),
    ] {
        assert_eq!(server.post(path, body).await, refusal(text));
    }
    let result = r#"{"status":"running","step":"","last_err":null,"try_count":0}"#;
    assert_eq!(server.get("/migrate/result").await, (200, result.into()));
}
