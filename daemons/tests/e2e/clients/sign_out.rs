//! Tests that a sign-out revokes signed tokens, and only the earlier ones.

use anyhow::ensure;
use serde_json::json;
use wk_rpc::clock::unix_ms;
use wk_testkit::client::{Client, Login};
use wk_testkit::http::Api;
use wk_testkit::until;
use wk_types::Reason;

use super::lab::{Lab, Settings, token};

async fn logs_in(lab: &Lab, token: &str, device_flag: u8) -> anyhow::Result<bool> {
    let login = Login { token: token.to_owned(), device_flag, ..Login::new("ann") };
    Ok(Client::try_connect(lab.node.tcp().await?, &login).await?.connack.reason == Reason::SUCCESS)
}

#[tokio::test]
async fn no_token_outlives_a_sign_out_and_the_next_one_is_valid() -> anyhow::Result<()> {
    let lab = Lab::start(Settings::default()).await?;
    let in_ms = || json!({"iat": unix_ms(), "exp": unix_ms() + 3600});
    let issue = || [(token("ann", &json!({})), 0), (token("ann", &in_ms()), 0), (token("ann", &json!({"flag": 7})), 7)];
    let mut tokens = issue();
    for _ in 0..2 {
        for (token, flag) in &tokens {
            ensure!(logs_in(&lab, token, *flag).await?, "{token}");
        }
        lab.api.must("/user/device_quit", &json!({"uid": "ann", "device_flag": -1})).await?;
        for (token, flag) in &std::mem::replace(&mut tokens, issue()) {
            ensure!(!logs_in(&lab, token, *flag).await?, "{token}");
        }
    }
    let early = token("ann", &json!({"nbf": unix_ms() / 1000 + 600}));
    let (status, answer) = Api::of_user(&lab.port, "ann", &early)?.post("/conversation/sync", &json!({})).await?;
    ensure!(status == 401 && answer.to_string().contains("nbf"), "{answer}");
    until("the cause in the log", async || Ok(lab.node.must_wkctl(&["logs", "worker.user"]).await?.contains("signed out").then_some(())))
        .await
}
