//! `external.routeByUid`.

use super::*;

const ADDRS: [&str; 3] = ["a.example:5100", "b.example:5100", "c.example:5100"];
const ROUTE_BY_UID: (&str, &str) = ("WK_EXTERNAL_ROUTEBYUID", "true");
/// The serving node and one follower route by uid. The third node keeps the default.
pub(super) const ENV: [&[(&str, &str)]; 3] = [
    &[("WK_EXTERNAL_TCPADDR", ADDRS[0]), ROUTE_BY_UID],
    &[("WK_EXTERNAL_TCPADDR", ADDRS[1]), ROUTE_BY_UID],
    &[("WK_EXTERNAL_TCPADDR", ADDRS[2])],
];

async fn route(node: &Node, uid: &str) -> anyhow::Result<Value> {
    let (_, body) = node.api().await?.get(&format!("/route?uid={uid}")).await?;
    Ok(serde_json::from_str::<Value>(&body)?["tcp_addr"].take())
}

async fn route_batch(node: &Node) -> anyhow::Result<Vec<Value>> {
    let uids: Vec<String> = (0..KEY_COUNT).map(|n| format!("routed{n}")).collect();
    let (_, body) = node.api().await?.post("/route/batch", &json!(uids)).await?;
    Ok(body.as_array().cloned().unwrap_or_default())
}

pub(super) async fn check_users_are_routed_to_shard_owners(nodes: &[Node; 3]) -> anyhow::Result<()> {
    let groups = wait_until("the same three groups from two nodes", async || {
        let groups = route_batch(&nodes[0]).await?;
        Ok((groups.len() == 3 && groups == route_batch(&nodes[1]).await?).then_some(groups))
    })
    .await?;
    ensure!(route_batch(&nodes[2]).await?.len() == 1, "the default has changed");
    for (owner, addr) in nodes.iter().zip(ADDRS) {
        ensure!(route(owner, "").await? == addr, "without a uid, a node names itself");
        let group = groups.iter().find(|group| group["tcp_addr"] == addr).context(addr)?;
        let uid = group["uids"][0].as_str().context("a uid")?;
        for (node, expected) in nodes.iter().zip([addr, addr, ADDRS[2]]) {
            ensure!(route(node, uid).await? == expected, "{uid} is not routed to {expected}");
        }
        let count_logins = async || counter(owner, "wk_worker_user_logins_total", "").await;
        let before = count_logins().await?;
        let _client = Client::connect(nodes[0].tcp_addr().await?, &Login::new(uid)).await?;
        wait_until("the login on the named node", async || Ok((count_logins().await? > before).then_some(()))).await?;
    }
    Ok(())
}
