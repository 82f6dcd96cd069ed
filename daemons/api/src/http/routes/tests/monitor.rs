//! Monitoring routes, on both ports.

use wk_business::node::monitor::{Noted, ProcessMetrics};
use wk_proto::gateway::v1 as gateway;
use wk_proto::lifecycle::v1::{RefusedMessage, TraceReply};
use wk_types::NodeId;

use super::*;

/// A fake node with two gateways.
#[derive(Default)]
pub(super) struct Node {
    asked: Mutex<Vec<gateway::ConnectionsRequest>>,
    kicks: Mutex<Vec<worker::KickRequest>>,
    /// Simulates an older release: gateways cannot list their connections, and the cluster daemon cannot sort rows by age.
    pub(super) is_old: AtomicBool,
    /// Channels whose tags were dropped.
    pub(super) dropped: Mutex<Vec<String>>,
}

impl Node {
    /// Whether no user was kicked and no tag dropped.
    pub(super) fn is_untouched(&self) -> bool {
        self.kicks.lock().is_empty() && self.dropped.lock().is_empty()
    }
}

#[tonic::async_trait]
impl Monitor for Node {
    async fn connections(&self, request: gateway::ConnectionsRequest) -> Result<Vec<gateway::ConnectionsReply>, NodeError> {
        if request.uid == "nobody answers" || self.is_old.load(Ordering::Relaxed) {
            return Err(NodeError::NoId);
        }
        if request.uid == "many" {
            let connections = vec![gateway::Connection::default(); request.limit as usize];
            return Ok(vec![gateway::ConnectionsReply { total: 20_000, connections, traffic: None }]);
        }
        let prefix = request.prefix.clone();
        self.asked.lock().push(request);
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
        Ok(vec![reply(3, vec![conn(5, "u1")]), reply(1, vec![conn(2, "u2")])])
    }

    async fn logins(&self, request: worker::LoginsRequest) -> (Vec<worker::LoginsReply>, Vec<InstanceName>) {
        let wrong = |uid: &str| worker::RefusedLogin {
            uid: uid.into(),
            device_flag: 2,
            reason: 2,
            cause: worker::Cause::WrongToken.into(),
            last_ms: wk_business::text::unix_ms(),
            count: 28,
            ..Default::default()
        };
        let refused = ["u3", "<b>"].into_iter().filter(|uid| request.uid.is_empty() || request.uid == *uid).map(wrong).collect();
        (vec![worker::LoginsReply { online: 2, refused, ..Default::default() }], vec!["worker.user@1".parse().unwrap()])
    }

    async fn kick(&self, request: worker::KickRequest) -> Result<(), NodeError> {
        self.kicks.lock().push(request);
        Ok(())
    }

    async fn tags(&self, request: worker::TagsRequest) -> Result<Vec<worker::Tag>, NodeError> {
        Ok(tags::tags(&request))
    }

    async fn drop_tag(&self, channel: pb::ChannelRef) -> Result<(), NodeError> {
        self.dropped.lock().push(channel.id);
        Ok(())
    }

    async fn nodes(&self) -> Result<pb::NodesReply, NodeError> {
        Ok(pb::NodesReply {
            node: 1,
            home: 1,
            nodes: vec![pb::NodeState { id: 1, whole: true, ..Default::default() }],
            ..Default::default()
        })
    }

    async fn groups(&self) -> Result<pb::StatusReply, NodeError> {
        Ok(cluster::groups())
    }

    async fn log(&self, request: pb::LogRequest) -> Result<pb::LogReply, NodeError> {
        Ok(cluster::log(&request))
    }

    async fn rows(&self, request: pb::RowsRequest) -> Result<pb::RowsReply, NodeError> {
        Ok(cluster::rows(&request))
    }

    async fn channels(&self, request: pb::ChannelsRequest) -> Result<pb::ChannelsReply, NodeError> {
        Ok(cluster::channels(&request))
    }

    async fn newest(&self, request: pb::NewestRequest) -> Result<pb::NewestReply, NodeError> {
        if self.is_old.load(Ordering::Relaxed) { Err(NodeError::OlderCluster) } else { Ok(cluster::newest(&request)) }
    }

    async fn extent(&self, _: pb::ChannelRef) -> Result<pb::ExtentReply, NodeError> {
        Ok(pb::ExtentReply { bytes: 340, limits: Some(pb::RetentionRow::default()) })
    }

    async fn search(&self, request: pb::SearchRequest) -> Result<pb::SearchReply, NodeError> {
        Ok(cluster::search(&request))
    }

    async fn noted(&self, message_id: i64) -> Vec<Noted> {
        let refused = self.refused().await.into_iter().filter(|one| one.message_id == message_id).collect();
        vec![Noted { process: "gateway@0".parse().unwrap(), reply: TraceReply { on: true, refused, ..TraceReply::default() } }]
    }

    async fn refused(&self) -> Vec<RefusedMessage> {
        let reason = Reason::SUBSCRIBER_NOT_EXIST.0.into();
        let from_uid = "carla".into();
        let channel_id = "g1".into();
        let client_msg_no = "no-1".into();
        vec![RefusedMessage { message_id: 1 << 60, from_uid, channel_id, channel_type: 2, client_msg_no, reason, by: String::new() }]
    }

    async fn metrics(&self) -> Vec<ProcessMetrics> {
        vec![("gateway@0".parse().unwrap(), "app_conn_count_total 4\n".to_owned())]
    }
}

pub(super) fn watched(token: &str) -> (Server, Arc<Node>) {
    let mut server = server(Config { node: NodeId(23), manager_token: wk_config::Secret::new(token), ..config() });
    let node = Arc::new(Node::default());
    server.api.monitor = Arc::clone(&node) as Arc<dyn Monitor>;
    server.router = business(server.api.clone());
    (server, node)
}

#[tokio::test]
async fn connections_of_all_gateways_are_one_list() {
    let (server, node) = watched("");
    let (status, body) = server.get("/connz?uid=u&sort=idDesc&limit=1&offset=1").await;
    let list: serde_json::Value = serde_json::from_str(&body).unwrap();
    assert_eq!((status, &list["total"], &list["offset"], &list["limit"]), (200, &4.into(), &1.into(), &1.into()));
    let conn = &list["connections"][0];
    assert_eq!((&conn["id"], &conn["uid"], &conn["port"], &conn["device"]), (&2.into(), &"u2".into(), &99.into(), &"Web(从)".into()));
    assert_eq!(list["connections"].as_array().unwrap().len(), 1);
    let asked = node.asked.lock().remove(0);
    assert_eq!((asked.uid.as_str(), asked.sort(), asked.descending, asked.limit), ("u", gateway::SortBy::Id, true, 2));
    let (_, body) = server.get("/connz?limit=-1&offset=x").await;
    assert!(body.contains(r#""offset":0,"limit":20}"#), "{body}");
    assert_eq!(server.get("/connz?node_id=77").await, refusal("节点不存在！"));
    assert_eq!(server.get("/connz?uid=nobody%20answers").await, refusal("获取连接失败！"));
    let (_, body) = server.get("/connz?offset=4294967295&limit=99999999999").await;
    assert!(body.starts_with(r#"{"connections":[],"#) && body.ends_with(r#""offset":4294967295,"limit":1000}"#), "{body}");
    let deep = "offset + limit is at most 10000: narrow the list with uid";
    assert_eq!(server.get("/connz?uid=many&offset=9990").await, refusal(deep));
}

#[tokio::test]
async fn one_connection_is_ended() {
    let (server, node) = watched("");
    assert_eq!(server.post("/conn/kick", r#"{"uid":"u1","conn_id":5}"#).await, (200, OK.into()));
    assert_eq!(server.post("/conn/remove", r#"{"uid":"u1","conn_id":5,"node_id":23,"op_node_id":23}"#).await, (200, OK.into()));
    let conn = 23 << 54 | 5;
    let kick = |silent| worker::KickRequest { uid: "u1".into(), conn, silent };
    assert_eq!(std::mem::take(&mut *node.kicks.lock()), [kick(false), kick(true)]);
    assert_eq!(server.post("/conn/kick", r#"{"uid":"u1","conn_id":5,"node_id":77}"#).await, (200, OK.into()));
    let elsewhere = worker::KickRequest { conn: 77 << 54 | 5, ..kick(false) };
    assert_eq!(std::mem::take(&mut *node.kicks.lock()), [elsewhere], "its user worker knows connections of all nodes");
    for path in ["/conn/kick", "/conn/remove"] {
        for nobody in [1024, 1024 + 23, 65_536, 65_536 + 23] {
            let request = format!(r#"{{"uid":"u1","conn_id":5,"node_id":{nobody}}}"#);
            assert_eq!(server.post(path, &request).await, (200, OK.into()), "as for any connection that is not there");
        }
        assert_eq!(server.post(path, r#"{"uid":"u1"}"#).await, refusal("conn_id is 0"));
        assert_eq!(server.post(path, r#"{"conn_id":9,"op_node_id":77}"#).await, refusal("node not found"));
        let text = "json: cannot unmarshal string into Go struct field .conn_id of type int64";
        assert_eq!(server.post(path, r#"{"conn_id":"9"}"#).await, refusal(text));
    }
    assert!(node.kicks.lock().is_empty());
}

#[tokio::test]
async fn the_state_of_the_node_in_numbers() {
    let (server, _) = watched("secret");
    let ask = |path: &str| {
        let request = Request::builder().uri(path).header("token", "secret").body(Body::empty()).unwrap();
        let router = server.router.clone();
        async move {
            let (status, body) = text(router.oneshot(request).await.unwrap()).await;
            (status, serde_json::from_str::<serde_json::Value>(&body).unwrap())
        }
    };
    let (status, found) = ask("/varz").await;
    assert_eq!((status, &found["server_id"], &found["connections"], &found["manager_token_on"]), (200, &"23".into(), &4.into(), &1.into()));
    assert!(found.get("conns").is_none(), "{found}");
    let (_, found) = ask("/varz?show=conn&conn_limit=1").await;
    assert_eq!(found["conns"].as_array().unwrap().len(), 1);
    assert_eq!(ask("/varz?node_id=77").await.1["msg"], "node not found");
    let setting = serde_json::json!({"logger": {"trace_on": 0, "loki_on": 0}, "prometheus_on": 0, "stress_on": 0});
    assert_eq!(ask("/varz/setting").await, (200, setting));
}

#[tokio::test]
async fn the_manager_port_is_closed_without_the_token() {
    for (configured, given, status) in [("", "", 401), ("", "x", 401), ("boss", "", 401), ("boss", "bos", 401), ("boss", "boss", 200)] {
        let (server, _) = watched(configured);
        let router = manager(server.api.clone(), Path::new("/nowhere"));
        let ask = |method: Method, path: &str| {
            let request = Request::builder().method(method).uri(path).header("token", given).body(Body::empty()).unwrap();
            let router = router.clone();
            async move { router.oneshot(request).await.unwrap() }
        };
        for path in ["/varz", "/connz", "/varz/setting"] {
            assert_eq!(ask(Method::GET, path).await.status(), status, "{path} {configured:?} {given:?}");
        }
        let refused = text(ask(Method::POST, "/conn/kick").await).await;
        let error = r#"{"error":"Authorization header is required"}"#;
        assert_eq!(refused, if status == 401 { (401, error.into()) } else { refusal("EOF") });
        assert_eq!(ask(Method::OPTIONS, "/varz").await.status(), 204);
        assert_eq!(ask(Method::GET, "/metrics").await.status(), 200);
        assert_eq!(ask(Method::POST, "/user/token").await.status(), if status == 200 { 404 } else { 401 });
    }
}

#[tokio::test]
async fn what_nodes_of_the_original_tell_each_other() {
    let server = server(config());
    for path in ["/user/systemuids_add_to_cache", "/user/systemuids_remove_from_cache"] {
        assert_eq!(server.post(path, r#"{"uids":["a"]}"#).await, (200, OK.into()));
        assert_eq!(server.post(path, "").await, refusal("EOF"));
    }
    assert_eq!(server.fake.reloads.load(Ordering::Relaxed), 2);
    assert!(server.fake.commands.lock().is_empty(), "nothing is stored");
    let path = "/tmpchannel/subscriber_set";
    assert_eq!(server.post(path, r#"{"channel_id":"t1____cmd","uids":["a","b","a"]}"#).await, (200, OK.into()));
    let (_, id, commands) = server.fake.commands.lock().remove(0);
    assert_eq!((id.as_str(), commands.len()), ("t1", 2));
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
