//! Pages and forms of the manager show a failure of storage.

use anyhow::{Context, ensure};
use wk_testkit::manager::ManagerSession;
use wk_testkit::poll::Poller;

use super::{Fixture, READS, WRITES};

/// Parts of the texts with which pages say that they are incomplete.
const WARNINGS: [&str; 2] = ["not responding", "unavailable"];

fn has_warning(page: &str) -> bool {
    page.split_once("<h1").is_some_and(|(_, content)| WARNINGS.iter().any(|warning| content.contains(warning)))
}

#[tokio::test]
async fn pages_and_forms_report_failures() -> anyhow::Result<()> {
    let fixture = Fixture::start().await?;
    let session = ManagerSession::sign_in(&fixture.node, "admin", "secret").await?.context("a session")?;
    let message_page = format!("/web/messages/{}?channel=group1&type=2", fixture.message_id);
    let mut wrong = Vec::new();
    for (path, kinds) in [
        ("/web/channels", "Channels Lookup"),
        ("/web/channels/2/group1?list=denied", "Lookup Scan Read Events"),
        ("/web/users?all=1", "Rows"),
        ("/web/users/u1", "Lookup Rows Conversations Recent"),
        ("/web/messages?from=u2", "Search"),
        (&message_page, "Find Scan Lookup"),
        ("/web/find?q=roup", "Rows Channels"),
    ] {
        fixture.fail("")?;
        Poller::DEFAULT.until_true(path, async || Ok(!has_warning(&session.get(path).await?))).await?;
        for kind in kinds.split_whitespace() {
            fixture.fail(kind)?;
            let page = session.get(path).await?;
            if !has_warning(&page) || page.contains("No name contains") {
                wrong.push(format!("{path} without {kind}"));
            }
        }
    }
    let message = format!("id=group1&message={}", fixture.message_id);
    for kinds in [WRITES, &format!("{READS} {WRITES}")] {
        fixture.fail(kinds)?;
        for (path, fields) in [
            ("/web/channels/make", "id=new"),
            ("/web/channels/members", "id=group1&users=u3"),
            ("/web/channels/send", "id=group1&text=hi"),
            ("/web/channels/ban", "id=group1"),
            ("/web/channels/delete", "id=group1&word=group1&days=all"),
            ("/web/messages/delete", &message),
            ("/web/messages/recall", &message),
            ("/web/users/u1/kick", "tokens=on"),
            ("/web/users/u1/ban", "rule=ban"),
            ("/web/users/u1/send", "text=hi"),
            ("/web/extensions/plugins/bot/bind", "uid=u1"),
            ("/web/extensions/plugins/bot/unbind", "uid=u1"),
        ] {
            let notice = session.submit_for_notice(path, &format!("kind=2&{fields}")).await?;
            if !notice.contains("damaged") && !notice.contains("unavailable") {
                wrong.push(format!("{path}: {notice}"));
            }
        }
    }
    ensure!(wrong.is_empty(), "{wrong:#?}");
    Ok(())
}
