//! Writes the file from which the other daemons of this node learn which node is the *serving node* (`home` in the code): the one that does the work
//! for the whole cluster.

use std::io;

use tokio::time::{Instant, sleep};
use wk_lifecycle::{Context, Home};
use wk_rpc::clock::monotonic_ms;
use wk_types::{Incarnation, NodeId};

use crate::limits::{AWAY_AFTER, BACK_WITHIN, OTHERS_EVERY, STATE_EVERY, WITHOUT_HOME_LEASES, WITHOUT_OTHERS_LEASES};
use crate::node::members::has_left;
use crate::node::{Steward, Takeover};
use crate::service::COMPONENTS;

/// Writes the file for the other daemons.
struct Notes {
    context: Context,
    takeover: Takeover,
    noted: Home,
    began: Instant,
    /// Gateway of this node to which the serving node delivers messages, and the last time when this was known.
    served: Option<(Incarnation, Instant)>,
}

/// Writes the file for the other daemons, and keeps it up to date in the background. Returns when it is known which node serves. Until then `waits`
/// is called with the reason.
///
/// # Errors
/// The file could not be written.
pub async fn follow(context: &Context, takeover: Option<&Takeover>, waits: impl Fn(String)) -> io::Result<()> {
    let Some(takeover) = takeover.cloned() else { return Home::note(None, context.runtime_dir()) };
    // The previous cluster daemon may have written a deadline until which clients stay connected. Keep this deadline, even while no other node is
    // reachable. Cap it, because it may come from the monotonic clock of an earlier boot.
    let before = Home::read(context.runtime_dir()).map_or(0, |home| home.until_ms);
    let until_ms = before.min(later(takeover.steward().links().lease() * WITHOUT_HOME_LEASES));
    let noted = Home { until_ms, ..Home::default() };
    let mut notes = Notes { context: context.clone(), takeover, noted, began: Instant::now(), served: None };
    let (stop, mut again) = (context.shutdown_token(), Instant::now());
    while let Err(why) = notes.renew().await? {
        if Instant::now() >= again {
            waits(format!("waits for other nodes: it {why}"));
            again = Instant::now() + OTHERS_EVERY;
        }
        if stop.run_until_cancelled(sleep(STATE_EVERY)).await.is_none() {
            return Ok(());
        }
    }
    waits(String::new());
    context.tasks().spawn(stop.run_until_cancelled_owned(async move {
        loop {
            sleep(STATE_EVERY).await;
            if let Err(err) = notes.renew().await {
                tracing::warn!(%err, "the file that names the serving node cannot be written");
            }
        }
    }));
    Ok(())
}

/// Announces the end of this process. If `stops` is true, the whole node is stopping, and another node takes over. Otherwise the other nodes and the
/// local daemons wait until this process has restarted.
pub async fn announce_stop(context: &Context, takeover: &Takeover, stops: bool) {
    if stops {
        takeover.leave();
    }
    let mut noted = Home::read(context.runtime_dir()).unwrap_or_default();
    if noted.node == context.config().cluster.node_id && noted.until_ms > monotonic_ms() && !takeover.leaves() {
        noted.until_ms = noted.until_ms.max(later(BACK_WITHIN));
        if let Err(err) = Home::note(Some(&noted), context.runtime_dir()) {
            tracing::warn!(%err, "clients may be disconnected while the cluster daemon is away");
        }
    }
    takeover.announce_stop().await;
}

fn later(time: std::time::Duration) -> u64 {
    monotonic_ms() + u64::try_from(time.as_millis()).unwrap_or(0)
}

impl Notes {
    /// Whether the serving node delivers messages to the local gateway. A short interruption is ignored, because the cluster daemon of the serving
    /// node may be restarting.
    fn is_served(&mut self, steward: &Steward) -> bool {
        if let Some(gateway) = steward.served_gateway() {
            self.served = Some((gateway, Instant::now()));
        }
        let gateway = steward.links().processes().gateway();
        self.served.is_some_and(|(served, at)| Some(served) == gateway && at.elapsed() < AWAY_AFTER)
    }

    /// Writes the file when something has changed. The inner error explains why this node should serve but cannot yet.
    async fn renew(&mut self) -> io::Result<Result<(), String>> {
        let steward = self.takeover.steward().clone();
        let (us, lease) = (NodeId(self.context.config().cluster.node_id), steward.links().lease());
        let home = Home { delivers: self.is_served(&steward) && !steward.log_is_slow(), ..steward.home() };
        let home = match self.takeover.serves().await {
            Ok(turn) => Home { turn, until_ms: self.takeover.sure_for().map_or(u64::MAX, later), delivers: true, ..home },
            // The time limit in the file stays as it was, and expires if this node does not serve again.
            Err(why) if home.node == us.0 => return Ok(Err(why)),
            // The node was removed from the cluster, so its clients must connect to another node.
            Err(_) if steward.has_left() => Home { until_ms: 0, ..home },
            // The node is cut off from the majority, so its clients must connect to another node.
            Err(_) if !steward.has_company(lease * WITHOUT_OTHERS_LEASES, self.began.elapsed()) => Home { until_ms: 0, ..home },
            // The local gateway keeps its clients and works for the serving node.
            Err(_) if steward.has_home() => Home { until_ms: later(lease * WITHOUT_HOME_LEASES), ..home },
            Err(_) => Home { until_ms: self.noted.until_ms, ..home },
        };
        if home != self.noted {
            Home::note(Some(&home), self.context.runtime_dir())?;
            steward.links().processes().go_by(&home, us);
            if steward.has_left() {
                self.context.set_trouble(COMPONENTS[1], Some(has_left(us)));
            }
            self.noted = home;
        }
        Ok(Ok(()))
    }
}
