//! Tests the host with a mock plugin that sends the same bytes as the Go kit.

use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::process::{Child, Stdio};
use std::time::Duration;

use serde_json::Value;
use tokio::time::timeout;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;
use wk_proto::lifecycle::v1::ActivateRequest;
use wk_proto::lifecycle::v1::lifecycle_client::LifecycleClient;
use wk_proto::plugin::v1 as pb;
use wk_proto::plugin::v1::host_client::HostClient;

use crate::launch::spawn_supervised;

const TIMEOUT: Duration = Duration::from_secs(60);

/// A process that is killed at the end of its test.
struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

/// Returns a frame from the protocol vectors.
fn frame(name: &str) -> Vec<u8> {
    let vectors: Value = serde_json::from_str(include_str!("../../testdata/protocol/vectors.json")).unwrap();
    let found = vectors["frames"].as_array().unwrap().iter().find(|frame| frame["name"] == name).unwrap();
    let digits: Vec<u8> =
        found["frame_hex"].as_str().unwrap().chars().map(|c| u8::try_from(c.to_digit(16).unwrap()).unwrap()).collect();
    digits.chunks(2).map(|pair| pair[0] << 4 | pair[1]).collect()
}

#[tokio::test]
async fn plugin_connects_registers_and_is_listed() {
    // The path must have no capitals, because the Go kit converts it to lower case.
    let dir =
        tempfile::Builder::new().prefix(&format!("wk-host-{}", std::process::id())).rand_bytes(0).tempdir().unwrap();
    let (child, health_socket) = spawn_supervised(dir.path(), Stdio::null());
    let _child = KillOnDrop(child);
    let channel = wk_rpc::dial(&health_socket).await.unwrap();
    LifecycleClient::new(channel.clone()).activate(ActivateRequest {}).await.unwrap();
    let mut ready =
        HealthClient::new(channel).watch(HealthCheckRequest { service: "wk.ready".into() }).await.unwrap().into_inner();
    while timeout(TIMEOUT, ready.message()).await.unwrap().unwrap().unwrap().status != 1 {}

    let mut plugin = UnixStream::connect(dir.path().join("plugin.sock")).unwrap();
    plugin.set_read_timeout(Some(TIMEOUT)).unwrap();
    plugin.write_all(&frame("connect_hello")).unwrap();
    let mut connack = frame("connack_ok");
    plugin.read_exact(&mut connack).unwrap();
    assert_eq!(connack, frame("connack_ok"));
    plugin.write_all(&frame("heartbeat")).unwrap();
    let mut heartbeat = [0; 7];
    plugin.read_exact(&mut heartbeat).unwrap();
    assert_eq!(heartbeat.as_slice(), frame("heartbeat"));
    plugin.write_all(&frame("plugin_start_hello")).unwrap();
    let mut header = [0; 11 + 8 + 1];
    plugin.read_exact(&mut header).unwrap();
    assert_eq!((header[6], header[11], header[19]), (4, 2, 0), "an answer to request 2, without an error");

    let mut host = HostClient::new(wk_rpc::dial(dir.path().join("l.sock")).await.unwrap());
    let listed = host.list(pb::ListRequest::default()).await.unwrap().into_inner().plugins;
    let summary: Vec<_> = listed.iter().map(|plugin| (plugin.no.as_str(), plugin.status(), plugin.pid)).collect();
    // The status stays `Starting`: this plugin asks for stored messages, but the test has no cluster daemon that could
    // provide them.
    assert_eq!(summary, [("wk.plugin.hello", pb::Status::Starting, std::process::id())]);
    drop(plugin);
    let wait_offline = async {
        while host.list(pb::ListRequest::default()).await.unwrap().into_inner().plugins[0].status()
            != pb::Status::Offline
        {}
    };
    timeout(TIMEOUT, wait_offline).await.unwrap();
}
