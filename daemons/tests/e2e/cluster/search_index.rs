//! The index of the search plugin stays behind when another node becomes the serving node.

use super::{send_during_failover, start_three_nodes_with, wait_serving_node};
use crate::search_plugin::{NO_WARMUP, expect_fallback, wait_plugin_answers, with_plugin};

#[tokio::test]
async fn node_answers_for_the_search_plugin_after_a_drain() -> anyhow::Result<()> {
    let [first, second, third] = start_three_nodes_with(NO_WARMUP).await?;
    let before = async {
        send_during_failover(&first, "b25l").await?;
        wait_plugin_answers(&first).await
    };
    Box::pin(with_plugin(&first, before)).await?;
    first.wkctl_ok(&["nodes", "drain", "1001"]).await?;
    let serving = wait_serving_node([(&second, 1002), (&third, 1003)]).await?;
    Box::pin(with_plugin(serving, expect_fallback(serving, "a failover"))).await
}
