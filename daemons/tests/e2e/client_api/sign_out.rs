//! Tests that a sign-out revokes signed tokens, and only the earlier ones.

use anyhow::ensure;
use serde_json::json;
use wk_os::clock::unix_ms;
use wk_testkit::client::{Client, Login};
use wk_testkit::http::Api;
use wk_testkit::wait_until;
use wk_types::Reason;

use super::fixture::{ExtraConfig, Fixture, signed_token};

async fn can_log_in(fixture: &Fixture, token: &str, device_flag: u8) -> anyhow::Result<bool> {
    let login = Login { token: token.to_owned(), device_flag, ..Login::new("ann") };
    Ok(Client::try_connect(fixture.node.tcp_addr().await?, &login).await?.connack.reason == Reason::SUCCESS)
}

#[tokio::test]
async fn sign_out_revokes_only_earlier_tokens() -> anyhow::Result<()> {
    let fixture = Fixture::start(ExtraConfig::default()).await?;
    let claims_in_ms = || json!({"iat": unix_ms(), "exp": unix_ms() + 3600});
    let issue = || {
        [
            (signed_token("ann", &json!({})), 0),
            (signed_token("ann", &claims_in_ms()), 0),
            (signed_token("ann", &json!({"flag": 7})), 7),
        ]
    };
    let mut tokens = issue();
    for _ in 0..2 {
        for (token, flag) in &tokens {
            ensure!(can_log_in(&fixture, token, *flag).await?, "{token}");
        }
        fixture.api.post_ok("/user/device_quit", &json!({"uid": "ann", "device_flag": -1})).await?;
        for (token, flag) in &std::mem::replace(&mut tokens, issue()) {
            ensure!(!can_log_in(&fixture, token, *flag).await?, "{token}");
        }
    }
    let not_yet_valid = signed_token("ann", &json!({"nbf": unix_ms() / 1000 + 600}));
    let (status, response) =
        Api::for_user(&fixture.client_api_url, "ann", &not_yet_valid)?.post("/conversation/sync", &json!({})).await?;
    ensure!(status == 401 && response.to_string().contains("nbf"), "{response}");
    wait_until("the cause in the log", async || {
        Ok(fixture.node.wkctl_ok(&["logs", "worker.user"]).await?.contains("signed out").then_some(()))
    })
    .await
}
