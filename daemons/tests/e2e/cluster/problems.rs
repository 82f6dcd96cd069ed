//! `wkctl status` on every node lists the problems that the overview of the manager shows.

use std::collections::BTreeSet;

use wk_testkit::manager::ManagerSession;

use super::*;

const WEBHOOK_TITLE: &str = "Webhook default: events have waited";
const PLUGIN_TITLE: &str = "Plugin broken.wkp is failing";
const SETTING_TITLE: &str = "Node 1002: Changed settings require a restart of the supervisor";
/// A setting that a reload cannot apply.
const PENDING_SETTING: &str = "workers: {oneProcess: true}\n";

/// Leaves out waiting times, which change between two requests, and the disk of the test machine.
fn stable_titles<'a>(titles: impl Iterator<Item = &'a str>) -> BTreeSet<String> {
    titles
        .filter(|title| !title.contains("disk"))
        .filter_map(|title| title.split(" for ").next())
        .map(str::to_owned)
        .collect()
}

async fn status_text(node: &Node) -> anyhow::Result<String> {
    Ok(String::from_utf8(node.wkctl(&["status"]).await?.stdout)?)
}

fn status_titles(text: &str) -> impl Iterator<Item = &str> {
    text.lines().filter_map(|line| line.strip_prefix("  warning: ").or(line.strip_prefix("  critical: ")))
}

/// The titles under "Needs attention", and the heading if it has a link to a cause.
fn page_titles(page: &str) -> impl Iterator<Item = &str> {
    let between = |start, end| Some(page.split_once(start)?.1.split_once(end)?.0);
    let has_cause = between("<h1>", "\n</div>").is_some_and(|head| head.contains("See why"));
    let items = between("id=\"needs\"", "</section>").unwrap_or_default().split("<strong>");
    items.filter_map(|item| Some(item.split_once("</strong>")?.0)).chain(between("<h1>", "</h1>").filter(|_| has_cause))
}

/// Waits until the manager and the status of each node list exactly these problems.
async fn wait_listed(manager: &ManagerSession, nodes: &[&Node], titles: &[&str]) -> anyhow::Result<()> {
    let expected = stable_titles(titles.iter().copied());
    let mut last = String::new();
    for node in nodes {
        let listed = POLL.until_true("the problems in the status", async || {
            last = status_text(node).await?;
            let is_empty = status_titles(&last).count() == 0;
            let is_well = last.contains("All is well");
            ensure!(is_empty || !is_well, "all is well beside a problem");
            Ok(stable_titles(status_titles(&last)) == expected && is_empty == is_well)
        });
        listed.await.with_context(|| last.clone())?;
    }
    let listed = POLL.until_true("the problems in the manager", async || {
        last = manager.get("/web/").await?;
        Ok(stable_titles(page_titles(&last)) == expected)
    });
    listed.await.context(last)
}

async fn wait_shown(manager: &ManagerSession, language: &str, path: &str, text: &str) -> anyhow::Result<()> {
    POLL.until_true(text, async || Ok(manager.get_in(language, path).await?.contains(text))).await
}

#[tokio::test]
async fn status_and_manager_list_the_same_problems() -> anyhow::Result<()> {
    let backend = ReservedPort::new()?;
    let config =
        format!("auth: {{users: ['root:eight-letters:*']}}\nwebhook: {{httpAddr: 'http://{}'}}\n", backend.addr());
    let [first, second, mut third] = start_three_nodes_with(&config).await?;
    let manager = ManagerSession::sign_in(&second, "root", "eight-letters").await?.context("root")?;
    wait_listed(&manager, &[&first, &second, &third], &[]).await?;

    first.api().await?.create_group("g", &["ann", "bob"]).await?;
    send(&first, "b25l").await?;
    std::fs::create_dir_all(first.dir().join("plugins"))?;
    std::fs::write(first.dir().join("plugins/broken.wkp"), "not executable")?;
    edit_config(&second, "webhook: {", &format!("{PENDING_SETTING}webhook: {{"))?;
    second.wkctl_ok(&["reload"]).await?;
    wait_listed(&manager, &[&first, &second, &third], &[WEBHOOK_TITLE, PLUGIN_TITLE, SETTING_TITLE]).await?;
    POLL.until_true("the setting in the JSON", async || {
        let output = second.wkctl_ok(&["status", "-o", "json"]).await.context("warnings keep the exit code 0")?;
        let status: Value = serde_json::from_str(&output)?;
        let mut problems = status["problems"].as_array().into_iter().flatten();
        Ok(problems.any(|problem| problem["key"] == "settings" && problem["node"] == 1002))
    })
    .await?;
    for (path, text) in [("/web/", "没有执行权限"), ("/web/", "已更改的设置等待"), ("/web/extensions", "连接被拒绝")]
    {
        wait_shown(&manager, "zh-CN", path, text).await?;
    }

    third.wkctl_ok(&["stop", "gateway", "--force-alone"]).await?;
    wait_shown(&manager, "zh-CN", "/web/", "节点 1003：gateway 已被停止").await?;
    wait_shown(&manager, "en", "/web/", "run wkctl why gateway on 127.0.0.1.").await?;
    third.kill_all().await?;
    let titles = ["Node 1003 is unreachable", WEBHOOK_TITLE, PLUGIN_TITLE, SETTING_TITLE];
    wait_listed(&manager, &[&first, &second], &titles).await?;
    wait_shown(&manager, "zh-CN", "/web/", "节点 1003 无法连接").await
}

#[tokio::test]
async fn status_says_when_it_cannot_get_the_problems() -> anyhow::Result<()> {
    let node = Node::start(&NodeOptions { extra_yaml: "mode: release\ntokenAuthOn: false\n".into() }).await?;
    let warning = "warning: Anybody can sign in as anybody\n    tokenAuthOn is off";
    POLL.until_true(warning, async || Ok(node.wkctl_ok(&["status"]).await?.contains(warning))).await?;
    node.wkctl_ok(&["stop", "api", "--force-alone"]).await?;
    let text = status_text(&node).await?;
    ensure!(text.contains("Problems may be missing here: the api of the serving node does not answer."), "{text}");
    Ok(())
}
