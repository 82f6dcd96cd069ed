//! Logins, messages and control calls without crashes.

use prost::Message as _;
use wk_link::outbox::Window;
use wk_proto::cluster::v1 as pb;
use wk_proto::worker::v1::channel_admin_client::ChannelAdminClient;
use wk_proto::worker::v1::user_admin_client::UserAdminClient;
use wk_proto::worker::v1::{ChangeRequest, OnlineRequest, QuitRequest, ReloadSystemUidsRequest, SetTokenRequest};
use wk_testkit::eventually;
use wk_types::{ChannelType, Pool, Reason};

use crate::fake_gateway::Ack;
use crate::node::TestNode;

const GROUP: ChannelType = ChannelType::GROUP;
const PERSON: ChannelType = ChannelType::PERSON;
const GROUP_TYPE_CODE: u32 = 2;

fn success_ack(id: i64, seq: u64) -> Ack {
    Ack { stored_id: id, seq, reason: Reason::SUCCESS }
}

fn add_members(list: pb::List, id: &str, channel_type: u32, members: &[&str]) -> ChangeRequest {
    let channel = Some(pb::ChannelRef { id: id.to_owned(), r#type: channel_type });
    let list = Some(pb::ListKey { list: list.into(), channel });
    let change = pb::command::Change::Add(pb::ListChange {
        list,
        members: members.iter().map(|member| (*member).to_owned()).collect(),
    });
    ChangeRequest { commands: vec![pb::Command { routing_id: id.to_owned(), change: Some(change) }] }
}

async fn wait_until_settled(node: &TestNode) {
    eventually(|| {
        let workers = Pool::ALL.iter().map(|pool| node.unsettled(*pool)).sum::<u64>();
        (workers + node.gateway.unsettled() == 0).then_some(())
    })
    .await;
}

async fn run_chat_scenario(window: Window) {
    let node = TestNode::start(window, |_| {}).await;
    let gateway = &node.gateway;
    let u1 = gateway.login(1, "u1", "phone").await.unwrap();
    let u1_pc = gateway.login(2, "u1", "pc").await.unwrap();
    let u2 = gateway.login(3, "u2", "phone").await.unwrap();
    for id in 1..=20 {
        gateway.send(&u1, id, ("u2", PERSON), 2, format!("hello {id}").as_bytes());
    }
    for id in 1..=20 {
        assert_eq!(gateway.wait_ack(id).await, success_ack(id, u64::try_from(id).unwrap()));
    }
    let received = gateway.wait_recvs(&u2, 20).await;
    for (id, (recv, plain)) in (1..).zip(&received) {
        assert_eq!((recv.message_id, recv.channel_id.as_str(), recv.from_uid.as_str()), (id, "u1", "u1"));
        assert_eq!(*plain, format!("hello {id}").into_bytes());
        gateway.recvack(&u2, recv);
    }
    // The sender's other device gets them too, under the id of the peer. The sending connection gets none.
    let own_copies = gateway.wait_recvs(&u1_pc, 20).await;
    assert_eq!(
        (own_copies.len(), own_copies[0].0.channel_id.as_str(), own_copies[0].0.flags.red_dot()),
        (20, "u2", false)
    );
    assert_eq!(gateway.received(&u1).len(), 0);
    // A message to a group without and with membership, and an unstored message.
    gateway.send(&u1, 101, ("g1", GROUP), 2, b"nobody");
    assert_eq!(gateway.wait_ack(101).await.reason, Reason::SUBSCRIBER_NOT_EXIST);
    let channel = wk_rpc::dial(node.socket(Pool::Channel)).await.unwrap();
    let mut admin = ChannelAdminClient::new(channel);
    admin.change(add_members(pb::List::Subscribers, "g1", GROUP_TYPE_CODE, &["u1", "u2", "u3"])).await.unwrap();
    gateway.send(&u1, 102, ("g1", GROUP), 2, b"all");
    gateway.send(&u1, 103, ("g1", GROUP), 3, b"fleeting");
    assert_eq!((gateway.wait_ack(102).await, gateway.wait_ack(103).await), (success_ack(102, 1), success_ack(103, 0)));
    let received = gateway.wait_recvs(&u2, 22).await;
    let tail: Vec<_> =
        received[20..].iter().map(|(recv, payload)| (recv.message_id, recv.message_seq, payload.as_slice())).collect();
    assert_eq!(tail, [(102, 1, b"all".as_slice()), (103, 0, b"fleeting")]);
    assert_eq!(node.cluster.message_ids("u2@u1", 1), (1..=20).collect::<Vec<_>>());
    assert_eq!(node.cluster.message_ids("g1", 2), [102]);
    wait_until_settled(&node).await;
    assert_eq!(gateway.received(&u2).len(), 22);
}

#[tokio::test]
async fn person_and_group_messages_are_delivered() {
    run_chat_scenario(Window::default()).await;
}

#[tokio::test]
async fn messages_are_delivered_with_window_of_one() {
    run_chat_scenario(Window { batches: 1, items: 1 }).await;
}

#[tokio::test]
async fn tokens_kicks_and_presence() {
    let node = TestNode::start(Window::default(), |config| config.clients.secret.clear()).await;
    let gateway = &node.gateway;
    assert_eq!(gateway.login_with_token(1, "u1", "old", "t1").await.err(), Some(Reason::AUTH_FAIL));
    let mut admin = UserAdminClient::new(wk_rpc::dial(node.socket(Pool::User)).await.unwrap());
    let token =
        |token: &str| SetTokenRequest { uid: "u1".into(), token: token.into(), device_flag: 1, device_level: 1 };
    assert_eq!(admin.set_token(token("t1")).await.unwrap().into_inner().status, 200);
    let old = gateway.login_with_token(2, "u1", "old", "t1").await.unwrap();
    assert_eq!(gateway.login_with_token(3, "u1", "new", "x").await.err(), Some(Reason::AUTH_FAIL));
    gateway.login_with_token(4, "u1", "new", "t1").await.unwrap();
    let kicks = eventually(|| Some(gateway.state.lock().kicks.clone()).filter(|kicks| !kicks.is_empty())).await;
    assert_eq!(kicks, [(old.conn, "login in other device".to_owned())]);
    let online = admin.online(OnlineRequest { uids: vec!["u1".into(), "u9".into()] }).await.unwrap().into_inner().conns;
    assert_eq!(
        online.iter().map(|conn| (conn.uid.as_str(), conn.device_flag, conn.device_level)).collect::<Vec<_>>(),
        [("u1", 1, 1)],
        "the kicked connection is offline at once"
    );
    // A new token kicks the connections of the user. A quit clears the token.
    admin.set_token(token("t2")).await.unwrap();
    eventually(|| (gateway.state.lock().kicks.len() >= 2).then_some(())).await;
    admin.quit(QuitRequest { uid: "u1".into(), device_flag: -1 }).await.unwrap();
    assert_eq!(gateway.login_with_token(5, "u1", "new", "t2").await.err(), Some(Reason::AUTH_FAIL));
    // A banned user gets neither token nor connection.
    let key = Some(pb::RowKey { table: pb::Table::ChannelInfo.into(), id: "u1".into(), sub: 1 });
    let row = pb::ChannelInfoRow { ban: true, ..pb::ChannelInfoRow::default() };
    let put = pb::command::Change::Put(pb::PutRow { key, value: row.encode_to_vec() });
    let command = pb::Command { routing_id: "u1".into(), change: Some(put) };
    admin.change(ChangeRequest { commands: vec![command] }).await.unwrap();
    assert_eq!(admin.set_token(token("t3")).await.unwrap().into_inner().status, 19);
}

#[tokio::test]
async fn deny_list_applies_once_change_returns() {
    let node = TestNode::start(Window::default(), |_| {}).await;
    let gateway = &node.gateway;
    let u1 = gateway.login(1, "u1", "d").await.unwrap();
    gateway.send(&u1, 1, ("u2", PERSON), 2, b"one");
    assert_eq!(gateway.wait_ack(1).await, success_ack(1, 1));
    let mut admin = UserAdminClient::new(wk_rpc::dial(node.socket(Pool::User)).await.unwrap());
    admin.change(add_members(pb::List::Deny, "u2", 1, &["u1"])).await.unwrap();
    gateway.send(&u1, 2, ("u2", PERSON), 2, b"two");
    assert_eq!(gateway.wait_ack(2).await.reason, Reason::IN_BLACKLIST);
    wait_until_settled(&node).await;
}

#[tokio::test]
async fn system_uid_can_send_to_any_group_after_reload() {
    let node = TestNode::start(Window::default(), |_| {}).await;
    let gateway = &node.gateway;
    let robot = gateway.login(1, "robot", "d").await.unwrap();
    let mut admin = ChannelAdminClient::new(wk_rpc::dial(node.socket(Pool::Channel)).await.unwrap());
    admin.change(add_members(pb::List::Subscribers, "g1", GROUP_TYPE_CODE, &["u1"])).await.unwrap();
    gateway.send(&robot, 1, ("g1", GROUP), 2, b"one");
    assert_eq!(gateway.wait_ack(1).await.reason, Reason::SUBSCRIBER_NOT_EXIST);
    admin.change(add_members(pb::List::SystemUids, "", 0, &["robot"])).await.unwrap();
    admin.reload_system_uids(ReloadSystemUidsRequest {}).await.unwrap();
    gateway.send(&robot, 2, ("g1", GROUP), 2, b"two");
    assert_eq!(gateway.wait_ack(2).await, success_ack(2, 1));
    wait_until_settled(&node).await;
}

#[tokio::test]
async fn online_query_accepts_100k_uids() {
    let node = TestNode::start(Window::default(), |_| {}).await;
    node.gateway.login(1, "u1", "d").await.unwrap();
    let mut admin = UserAdminClient::new(wk_rpc::dial(node.socket(Pool::User)).await.unwrap());
    let offline_uids = (0..100_000).map(|n| format!("{n:0>64}"));
    let uids = offline_uids.chain(["u1".to_owned()]).collect();
    let online = admin.online(OnlineRequest { uids }).await.unwrap().into_inner().conns;
    assert_eq!(online.iter().map(|conn| conn.uid.as_str()).collect::<Vec<_>>(), ["u1"]);
}
