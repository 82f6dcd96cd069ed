//! TLS on every port of a node: published clients over `wss://`, TCP and the API, while certificates and programs are replaced.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use anyhow::Context as _;
use serde_json::json;
use wk_proto::node::v1::State;
use wk_testkit::authority::Authority;
use wk_testkit::client::{Client, Login};
use wk_testkit::http::Api;
use wk_testkit::node::{Node, Options};
use wk_testkit::sdk::{Sdk, User};

use crate::talk::{Load, judge};

/// Replaces a file atomically, like a renewal of a certificate.
fn replace(file: &Path, text: &str) -> anyhow::Result<()> {
    let new = file.with_extension("new");
    fs::write(&new, text)?;
    Ok(fs::rename(new, file)?)
}

async fn chat(ann: &mut User, ben: &mut User, text: &str) -> anyhow::Result<()> {
    assert_eq!(ann.send("ben", 1, text).await?["reason"], 1);
    ben.message(text).await?;
    assert_eq!(ben.send("ann", 1, &format!("{text}?")).await?["reason"], 1);
    ann.message(&format!("{text}?")).await.map(drop)
}

#[tokio::test]
async fn sdk_users_chat_through_a_change_of_certificates() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let chain = dir.path().join("chain.pem");
    let key = dir.path().join("key.pem");
    let trusted = dir.path().join("root.pem");
    let (old, new) = (Authority::new("old")?, Authority::new("new")?);
    let (old_pair, new_pair) = (old.issue()?, new.issue()?);
    replace(&chain, &old_pair.0)?;
    replace(&key, &old_pair.1)?;
    fs::write(&trusted, old.pem())?;
    let listeners = "wssAddr: wss://127.0.0.1:0\ntlsAddr: tcp://127.0.0.1:0\nhttpsAddr: 127.0.0.1:0";
    let extra = format!("{listeners}\ntls: {{certFile: {}, keyFile: {}}}", chain.display(), key.display());
    let node = Node::start(&Options { extra }).await?;
    let wss = format!("wss://{}", node.address("wss").await?);
    let tls: SocketAddr = node.address("tls").await?.parse()?;

    // The certificate is trusted through the environment of each SDK.
    let mut ann = User::start_with_env(Sdk::Js, "ann", &[("NODE_EXTRA_CA_CERTS", &trusted)]).await?;
    let mut ben = User::start_with_env(Sdk::Python, "ben", &[("SSL_CERT_FILE", &trusted)]).await?;
    assert_eq!(ann.login(&wss, "ann", "", 1).await?["status"], 1, "{}", node.story());
    assert_eq!(ben.login(&wss, "ben", "t", 2).await?["status"], 1);
    chat(&mut ann, &mut ben, "before").await?;
    let mut cat = Client::sealed(tls, &Login::new("cat"), &old.pem()).await?;
    let sent = cat.send("ann", 1, "c-1", b"{}").await?;
    assert!(cat.ack(sent).await?.reason.is_success());
    let https = format!("https://{}", node.address("https").await?);
    let route = Api::sealed(&https, &old.pem())?.get("/route").await?;
    assert!(route.0 == 200 && route.1.contains("wss://"), "{route:?}");

    // Replace only the certificate, not its key. The old certificate stays in use, and the status shows the problem.
    replace(&chain, &new_pair.0)?;
    let said = node.must_wkctl(&["reload"]).await?;
    assert!(said.contains("the certificate is read again") && said.contains("is refused, the one before is used on: the key in"), "{said}");
    let status = node
        .wait_status("warned", |s| {
            ["gateway@0", "api@0"].iter().all(|name| s.instances.iter().any(|i| i.name == *name && i.why.contains("key.pem")))
        })
        .await?;
    assert!(status.overall == "ready" && status.instances.iter().all(|i| i.state() == State::Ready), "{status:?}");
    Client::sealed(tls, &Login::new("dan"), &old.pem()).await?;

    replace(&key, &new_pair.1)?;
    node.must_wkctl(&["reload"]).await?;
    node.wait_status("content", |s| s.instances.iter().all(|i| i.why.is_empty())).await?;
    Client::sealed(tls, &Login::new("eve"), &new.pem()).await?;
    assert!(Client::sealed(tls, &Login::new("fay"), &old.pem()).await.is_err(), "new connections see the new certificate");
    assert_eq!(Api::sealed(&https, &new.pem())?.get("/route").await?.0, 200);

    // Another program takes over the connections.
    for text in ["after a restart", "after another one"] {
        node.must_wkctl(&["restart", "gateway"]).await?;
        chat(&mut ann, &mut ben, text).await?;
    }

    // Connected clients are not affected.
    chat(&mut ann, &mut ben, "after").await?;
    let sent = cat.send("ann", 1, "c-2", b"{}").await?;
    assert!(cat.ack(sent).await?.reason.is_success());
    let sessions = node.api().await?.must("/user/onlinestatus", &json!(["ann", "ben", "cat"])).await?;
    assert_eq!(sessions.as_array().map(Vec::len), Some(3), "{sessions}");
    for user in [&mut ann, &mut ben] {
        assert!(user.seen("status").is_empty(), "a new status means that the client has reconnected");
    }
    Ok(())
}

#[tokio::test]
async fn programs_are_exchanged_under_a_load_over_tls() -> anyhow::Result<()> {
    let (authority, dir) = (Authority::new("root")?, tempfile::tempdir()?);
    let (chain, key) = authority.issue()?;
    let file = dir.path().join("both.pem");
    fs::write(&file, chain + &key)?;
    let extra = format!("tlsAddr: tcp://127.0.0.1:0\ntls: {{certFile: {}}}", file.display());
    let node = Node::start(&Options { extra }).await?;
    let (tls, trusted) = (node.address("tls").await?.parse()?, authority.pem());
    let mut load = Load::sealed(node.api().await?, tls, &trusted).await?;
    // Meanwhile other clients connect and disconnect. Their handshakes are finished first, or start with the next program.
    let (over, comers) = (AtomicBool::new(false), AtomicU32::new(0));
    let coming = async |number: usize| -> anyhow::Result<()> {
        while !over.load(Ordering::Relaxed) {
            let came = Client::sealed(tls, &Login::new(&format!("comer{number}")), &trusted).await;
            drop(came.with_context(|| format!("after {} others", comers.fetch_add(1, Ordering::Relaxed)))?);
        }
        Ok(())
    };
    let run = async {
        for _ in 0..4 {
            load.flow(200).await?;
            node.must_wkctl(&["roll", "gateway"]).await?;
        }
        load.flow(200).await?;
        over.store(true, Ordering::Relaxed);
        judge(&load.finish().await?, true)?;
        let log = fs::read_to_string(node.dir().join("logs/gateway@0.log"))?;
        anyhow::ensure!(log.matches("clients stayed connected").count() == 4, "programs were not exchanged");
        anyhow::ensure!(!log.contains("connect again"), "clients were told to connect again");
        Ok(())
    };
    let come = async { tokio::try_join!(coming(0), coming(1), coming(2)) };
    tokio::try_join!(run, come).map(drop).map_err(|e: anyhow::Error| e.context(node.story()))
}
