//! TLS on every port of a node: published clients over `wss://`, TCP and the API, while certificates and programs are
//! replaced.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use anyhow::Context as _;
use serde_json::json;
use wk_proto::node::v1::State;
use wk_testkit::cert_authority::CertAuthority;
use wk_testkit::client::{Client, Login};
use wk_testkit::http::Api;
use wk_testkit::load::endpoint::{Endpoint, EndpointResolver};
use wk_testkit::load::plan::LoadPlan;
use wk_testkit::load::{Duplicates, Load};
use wk_testkit::node::{Node, NodeOptions};
use wk_testkit::sdk::{Sdk, SdkUser};
use wk_testkit::tokens::token_for;

/// Replaces a file atomically, like a renewal of a certificate.
fn replace_file(file: &Path, text: &str) -> anyhow::Result<()> {
    let temp_file = file.with_extension("new");
    fs::write(&temp_file, text)?;
    Ok(fs::rename(temp_file, file)?)
}

async fn assert_chat_works(ann: &mut SdkUser, ben: &mut SdkUser, text: &str) -> anyhow::Result<()> {
    assert_eq!(ann.send("ben", 1, text).await?["reason"], 1);
    ben.wait_message(text).await?;
    assert_eq!(ben.send("ann", 1, &format!("{text}?")).await?["reason"], 1);
    ann.wait_message(&format!("{text}?")).await.map(drop)
}

#[tokio::test]
async fn sdk_users_chat_across_certificate_renewal() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let chain_file = dir.path().join("chain.pem");
    let key_file = dir.path().join("key.pem");
    let ca_file = dir.path().join("root.pem");
    let old_ca = CertAuthority::new("old")?;
    let new_ca = CertAuthority::new("new")?;
    let old_pair = old_ca.issue()?;
    let new_pair = new_ca.issue()?;
    replace_file(&chain_file, &old_pair.0)?;
    replace_file(&key_file, &old_pair.1)?;
    fs::write(&ca_file, old_ca.pem())?;
    let listeners = "wssAddr: wss://127.0.0.1:0\ntlsAddr: tcp://127.0.0.1:0\nhttpsAddr: 127.0.0.1:0";
    let extra_yaml =
        format!("{listeners}\ntls: {{certFile: {}, keyFile: {}}}", chain_file.display(), key_file.display());
    let node = Node::start(&NodeOptions { extra_yaml }).await?;
    let wss = format!("wss://{}", node.listener_addr("wss").await?);
    let tls: SocketAddr = node.listener_addr("tls").await?.parse()?;

    // The certificate is trusted through the environment of each SDK.
    let mut ann = SdkUser::start_with_env(Sdk::Js, "ann", &[("NODE_EXTRA_CA_CERTS", &ca_file)]).await?;
    let mut ben = SdkUser::start_with_env(Sdk::Python, "ben", &[("SSL_CERT_FILE", &ca_file)]).await?;
    assert_eq!(ann.login(&wss, "ann", &token_for("ann", 1), 1).await?["status"], 1, "{}", node.log_tail());
    assert_eq!(ben.login(&wss, "ben", &token_for("ben", 2), 2).await?["status"], 1);
    assert_chat_works(&mut ann, &mut ben, "before").await?;
    let mut cat = Client::connect_tls(tls, &Login::new("cat"), &old_ca.pem()).await?;
    let client_seq = cat.send("ann", 1, "c-1", b"{}").await?;
    assert!(cat.wait_ack(client_seq).await?.reason.is_success());
    let https = format!("https://{}", node.listener_addr("https").await?);
    let route = Api::with_tls(&https, &old_ca.pem())?.get("/route").await?;
    assert_eq!(route.0, 200, "{route:?}");
    assert!(route.1.contains("wss://"), "{route:?}");

    // Replace only the certificate, not its key. The old certificate stays in use, and the status shows the problem.
    replace_file(&chain_file, &new_pair.0)?;
    let refusal = node.wkctl(&["reload"]).await?;
    assert_eq!(refusal.status.code(), Some(78), "{refusal:?}");
    assert!(String::from_utf8(refusal.stderr)?.contains("key.pem does not match"));
    let status = node
        .wait_status("warned", |s| {
            ["gateway@0", "api@0"]
                .iter()
                .all(|name| s.instances.iter().any(|i| i.name == *name && i.why.contains("key.pem")))
        })
        .await?;
    assert_eq!(status.overall, "ready", "{status:?}");
    assert!(status.instances.iter().all(|i| i.state() == State::Ready), "{status:?}");
    Client::connect_tls(tls, &Login::new("dan"), &old_ca.pem()).await?;

    replace_file(&key_file, &new_pair.1)?;
    let output = node.wkctl_ok(&["reload"]).await?;
    assert!(output.contains("the certificate is read again"), "{output}");
    node.wait_status("content", |s| s.instances.iter().all(|i| i.why.is_empty())).await?;
    Client::connect_tls(tls, &Login::new("eve"), &new_ca.pem()).await?;
    assert!(
        Client::connect_tls(tls, &Login::new("fay"), &old_ca.pem()).await.is_err(),
        "new connections see the new certificate"
    );
    assert_eq!(Api::with_tls(&https, &new_ca.pem())?.get("/route").await?.0, 200);

    // Another program takes over the connections.
    for text in ["after a restart", "after another one"] {
        node.wkctl_ok(&["restart", "gateway"]).await?;
        assert_chat_works(&mut ann, &mut ben, text).await?;
    }

    // Connected clients are not affected.
    assert_chat_works(&mut ann, &mut ben, "after").await?;
    let client_seq = cat.send("ann", 1, "c-2", b"{}").await?;
    assert!(cat.wait_ack(client_seq).await?.reason.is_success());
    let sessions = node.api().await?.post_ok("/user/onlinestatus", &json!(["ann", "ben", "cat"])).await?;
    assert_eq!(sessions.as_array().map(Vec::len), Some(3), "{sessions}");
    for user in [&mut ann, &mut ben] {
        assert!(user.pending_events("status").is_empty(), "a new status means that the client has reconnected");
    }
    Ok(())
}

#[tokio::test]
async fn reexec_under_tls_load_keeps_connections() -> anyhow::Result<()> {
    let authority = CertAuthority::new("root")?;
    let dir = tempfile::tempdir()?;
    let (chain, key) = authority.issue()?;
    let file = dir.path().join("both.pem");
    fs::write(&file, chain + &key)?;
    let extra_yaml = format!("tlsAddr: tcp://127.0.0.1:0\ntls: {{certFile: {}}}", file.display());
    let node = Node::start(&NodeOptions { extra_yaml }).await?;
    let tls = node.listener_addr("tls").await?.parse()?;
    let ca_pem = authority.pem();
    let endpoint = Endpoint { ca_pem: Some(ca_pem.clone()), ..Endpoint::tcp(0, tls) };
    let load = Load::start(LoadPlan::chat(), node.api().await?, EndpointResolver::Fixed(vec![endpoint])).await?;
    // Meanwhile other clients connect and disconnect. Their handshakes are finished first, or start with the next
    // program.
    let is_done = AtomicBool::new(false);
    let connect_count = AtomicU32::new(0);
    let connect_loop = async |index: usize| -> anyhow::Result<()> {
        while !is_done.load(Ordering::Relaxed) {
            let connected = Client::connect_tls(tls, &Login::new(&format!("comer{index}")), &ca_pem).await;
            drop(connected.with_context(|| format!("after {} others", connect_count.fetch_add(1, Ordering::Relaxed)))?);
        }
        Ok(())
    };
    let run = async {
        for _ in 0..4 {
            load.wait_more_acks(200).await?;
            node.wkctl_ok(&["roll", "gateway"]).await?;
        }
        load.wait_more_acks(200).await?;
        is_done.store(true, Ordering::Relaxed);
        load.check_undisturbed(Duplicates::Forbidden).await?;
        let log = fs::read_to_string(node.dir().join("logs/gateway@0.log"))?;
        anyhow::ensure!(log.matches("clients stayed connected").count() == 4, "programs were not exchanged");
        anyhow::ensure!(!log.contains("connect again"), "clients were told to connect again");
        Ok(())
    };
    let connect_loops = async { tokio::try_join!(connect_loop(0), connect_loop(1), connect_loop(2)) };
    tokio::try_join!(run, connect_loops).map(drop).map_err(|e: anyhow::Error| e.context(node.log_tail()))
}
