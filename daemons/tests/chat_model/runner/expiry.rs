//! Steps in which a message expires, while the nodes run or while daemons are down.

use std::time::{Duration, Instant};

use futures_util::future::try_join_all;
use serde_json::json;
use wk_os::clock::unix_ms;
use wk_testkit::poll::Poller;

use super::Runner;
use super::connections::Delivery;
use crate::mismatch::compare;
use crate::model::Notice;
use crate::steps::{Badge, CLUSTER_INSTANCE, Filter, Mention, MessageChange, Paging, Port, Side, Source};

const EXPIRE_S: u32 = 1;
/// A new leader holds reads for this long while it deletes overdue messages. Later it may serve them.
const OVERDUE_WAIT: Duration = Duration::from_secs(5);

impl Runner<'_> {
    pub(super) async fn send_expiring(&mut self, side: Side, badge: Badge, mention: Mention) -> anyhow::Result<()> {
        let seq = self.model.log(side).last_seq + 1;
        for receiver in self.model.receivers(side) {
            self.expect_notice(receiver, &Notice::Expired { seq });
        }
        self.store_expiring(side, badge, mention).await?;
        self.wait_for_expiry(side, seq).await
    }

    /// Stops these daemons on all nodes until the message is overdue, and then kills them.
    pub(super) async fn expire_during_outage(
        &mut self,
        side: Side,
        badge: Badge,
        mention: Mention,
        instances: &[&str],
    ) -> anyhow::Result<()> {
        let nodes = self.nodes;
        let _guard = nodes.delay_steps().await;
        self.record_kills();
        let deadline_ms = self.store_expiring(side, badge, mention).await?;
        let seq = self.model.log(side).last_seq;
        let outage = nodes.freeze(instances).await?;
        wk_testkit::eventually(|| (unix_ms() > deadline_ms).then_some(())).await;
        // Each new leadership begins after this time.
        let killed_at = Instant::now();
        outage.kill()?;
        self.record_kills();
        // A leader that has kept running deletes the message soon after its deadline, but holds no reads.
        if instances.contains(&CLUSTER_INSTANCE) {
            match self.check_first_reads(side, seq).await {
                Ok(()) => nodes.count("starts with an overdue message"),
                Err(error) if killed_at.elapsed() < OVERDUE_WAIT => return Err(error.context("just after a start")),
                // The check after this step still finds every other fault.
                Err(_) => nodes.count("starts that were too slow to check"),
            }
        }
        outage.wait_for_end().await?;
        self.wait_for_expiry(side, seq).await
    }

    /// Sends the message, lets the devices receive it, and deletes it in the model. Returns a time that is not before
    /// its deadline. Unit: ms since 1970.
    async fn store_expiring(&mut self, side: Side, badge: Badge, mention: Mention) -> anyhow::Result<i64> {
        let header = json!({"red_dot": u8::from(badge == Badge::RedDot)});
        self.send_from_backend(side, &header, &self.payload(mention), EXPIRE_S).await?;
        let deadline_ms = unix_ms() + i64::from(EXPIRE_S) * 1000;
        self.model.store_message(side, self.number, badge, mention);
        let seq = self.model.log(side).last_seq;
        self.model.change_message(side, MessageChange::Delete, seq);
        self.model.announce(side, &Notice::Expired { seq });
        self.expect_deliveries(side, Source::Backend, Delivery::Message);
        self.receive_on_all_devices().await?;
        self.wait_for_chats(side).await?;
        Ok(deadline_ms)
    }

    /// Sends all reads at once, so that each is among the first that the new daemons get.
    async fn check_first_reads(&self, side: Side, seq: usize) -> anyhow::Result<()> {
        let history = async { compare("overdue message", (side, seq), self.is_in_history(side, seq).await?, false) };
        let receivers = self.model.receivers(side).into_iter();
        let lists = receivers.map(|Side(user, _)| self.check_list(user, Filter::All, Port::Backend, Paging::Whole));
        tokio::try_join!(history, try_join_all(lists), self.check_unread_totals(), self.check_named_chats(side.0))?;
        Ok(())
    }

    async fn wait_for_expiry(&self, side: Side, seq: usize) -> anyhow::Result<()> {
        Poller::DEFAULT.until_true("the expiry", async || Ok(!self.is_in_history(side, seq).await?)).await
    }

    async fn is_in_history(&self, side: Side, seq: usize) -> anyhow::Result<bool> {
        Ok(self.read_history(side, Port::Backend).await?.iter().any(|message| message["message_seq"] == seq))
    }
}
