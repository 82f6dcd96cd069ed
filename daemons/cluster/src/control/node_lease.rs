//! Writes the file from which the other daemons of this node learn whether they may work, and which node is the
//! *serving node*.

use std::io;

use tokio::time::{Instant, sleep, timeout};
use wk_cluster_control::Observation;
use wk_cluster_control::lease::{ExpiryCause, ExpiryDetector, Renewal, ServingProof, is_gateway_served, renewal};
use wk_cluster_control::limits::{NO_SERVING_NODE_GRACE_LEASES, RESTART_GRACE};
use wk_cluster_peer::limits::{PEER_STATE_INTERVAL, UNREACHABLE_AFTER};
use wk_cluster_state::cluster::members::removed_message;
use wk_lifecycle::{Context, NodeLease};
use wk_os::clock::{millis, monotonic_ms, until_next_tick};
use wk_telemetry::CounterVec;
use wk_types::Incarnation;

use super::Failover;
use super::catch_up::CatchUp;
use super::reconciler::Reconciler;
use crate::components::NODE_RAFT_COMPONENT;

/// Writes the file for the other daemons.
struct LeaseWriter {
    context: Context,
    failover: Failover,
    last_written: NodeLease,
    started: Instant,
    /// Gateway of this node to which the workers of all nodes deliver messages, and the last time when this was known.
    served_gateway: Option<(Incarnation, Instant)>,
    catch_up: CatchUp,
    expiry_detector: ExpiryDetector,
    expiry_counters: CounterVec,
}

/// Writes the file for the other daemons, and keeps it up to date in the background. Never waits for other nodes. A
/// node that needs no other one returns only when it can store.
///
/// # Errors
/// The file could not be written.
pub async fn maintain_lease_file(
    context: &Context,
    failover: Option<&Failover>,
    expiry_counters: CounterVec,
) -> io::Result<()> {
    let Some(failover) = failover.cloned() else { return NodeLease::write(None, context.runtime_dir()) };
    // The previous cluster daemon may have written a deadline until which clients stay connected. Keep this deadline,
    // even while no other node is reachable.
    let previous = NodeLease::read(context.runtime_dir()).unwrap_or_else(|| failover.reconciler().node_lease());
    let latest_ms = monotonic_ms_after(failover.reconciler().links().raft_lease() * NO_SERVING_NODE_GRACE_LEASES);
    let expires_at_ms = inherited_deadline_ms(previous.expires_at_ms, latest_ms);
    let initial = NodeLease { serving_node: previous.serving_node, expires_at_ms, ..NodeLease::default() };
    let mut writer = LeaseWriter {
        context: context.clone(),
        failover,
        last_written: initial,
        started: Instant::now(),
        served_gateway: None,
        catch_up: CatchUp::default(),
        expiry_detector: ExpiryDetector::default(),
        expiry_counters,
    };
    let stop = context.shutdown_token();
    while writer.renew().await? == Renewal::Unconfirmed {
        if !is_sole_voter(writer.failover.reconciler()) {
            // Without a file, the other daemons would work as on a single node.
            writer.write(&NodeLease { expires_at_ms, is_catching_up: true, ..previous })?;
            break;
        }
        if stop.run_until_cancelled(sleep(PEER_STATE_INTERVAL)).await.is_none() {
            return Ok(());
        }
    }
    let mut members_rx = writer.failover.reconciler().subscribe_members();
    context.tasks().spawn(stop.run_until_cancelled_owned(async move {
        loop {
            // The result is ignored: the lease is renewed after a change of the members, and after each interval.
            drop(timeout(until_next_tick(PEER_STATE_INTERVAL), members_rx.changed()).await);
            if let Err(err) = writer.renew().await {
                tracing::warn!(%err, "the lease file cannot be written");
            }
        }
    }));
    Ok(())
}

/// Announces the end of this process. If `node_is_stopping` is true, the whole node is stopping, and the cluster fails
/// over to another node. Otherwise the other nodes and the local daemons wait until this process has restarted.
pub async fn announce_stop(context: &Context, failover: &Failover, node_is_stopping: bool) {
    if node_is_stopping {
        failover.begin_leaving();
    }
    let mut lease = NodeLease::read(context.runtime_dir()).unwrap_or_default();
    if lease.serving_node == failover.reconciler().links().node().0
        && lease.expires_at_ms > monotonic_ms()
        && !failover.is_leaving()
    {
        lease.expires_at_ms = lease.expires_at_ms.max(monotonic_ms_after(RESTART_GRACE));
        if let Err(err) = NodeLease::write(Some(&lease), context.runtime_dir()) {
            tracing::warn!(%err, "clients may be disconnected while the cluster daemon is down");
        }
    }
    failover.announce_stop().await;
}

/// Deadline that this process takes over from the previous one, at most `latest_ms`. A limited one that is far beyond
/// comes from the monotonic clock of an earlier boot.
fn inherited_deadline_ms(previous_ms: u64, latest_ms: u64) -> u64 {
    let is_of_earlier_boot = (latest_ms + millis(RESTART_GRACE)..u64::MAX).contains(&previous_ms);
    if is_of_earlier_boot { 0 } else { previous_ms.min(latest_ms) }
}

fn is_sole_voter(reconciler: &Reconciler) -> bool {
    let local = reconciler.local();
    local.shards.groups().list().iter().all(|group| group.voters().iter().all(|id| *id == local.node))
}

fn monotonic_ms_after(duration: std::time::Duration) -> u64 {
    monotonic_ms() + millis(duration)
}

impl LeaseWriter {
    /// Whether the workers of all nodes deliver messages to the local gateway. A short interruption is ignored, because
    /// the cluster daemon of another node may be restarting.
    fn is_gateway_served(&mut self, seen: &Observation) -> bool {
        let gateway = self.failover.reconciler().links().processes().gateway_incarnation();
        if let Some(gateway) = gateway.filter(|gateway| is_gateway_served(seen, *gateway)) {
            self.served_gateway = Some((gateway, Instant::now()));
        }

        self.served_gateway.is_some_and(|(served_gateway, last_seen)| {
            Some(served_gateway) == gateway && last_seen.elapsed() < UNREACHABLE_AFTER
        })
    }

    fn report_expiry(&self, cause: ExpiryCause) {
        let reason = cause.reason();
        tracing::warn!(
            reason = reason.text,
            "this node has lost its lease: its daemons restart, and clients reconnect"
        );
        self.expiry_counters.at(cause as usize).inc();
        self.failover.reconciler().record_lease_expiry(reason);
    }

    fn write(&mut self, lease: &NodeLease) -> io::Result<()> {
        let result = NodeLease::write(Some(lease), self.context.runtime_dir());
        if result.is_err() && self.last_written.is_valid() && !lease.is_valid() {
            self.last_written.expires_at_ms = 0;
            self.last_written.revoke(self.context.runtime_dir())?;
        }
        result
    }

    /// Writes the file when something has changed.
    async fn renew(&mut self) -> io::Result<Renewal> {
        let reconciler = self.failover.reconciler().clone();
        let local_id = reconciler.links().node();
        let serving_term = reconciler.local().cluster_state.members().serving_term();
        let proof = self.failover.confirm_serving().await;
        let seen = reconciler.observe_nodes();
        let proof = if seen.members.serving_term() == serving_term { proof } else { ServingProof::None };
        let lease = NodeLease {
            can_deliver: self.is_gateway_served(&seen) && !reconciler.is_raft_log_slow(),
            can_answer: reconciler.can_answer_requests(),
            is_catching_up: !self.catch_up.poll(&reconciler),
            ..reconciler.node_lease_for(&seen.members)
        };
        let raft_voters = self.failover.reconciler().local().node_group.voters();
        let renewal = renewal(&seen, proof, &raft_voters, self.started.elapsed());
        if let Some(cause) = self.expiry_detector.check(self.last_written.is_valid(), renewal) {
            self.report_expiry(cause);
        }
        let expires_at_ms = match renewal {
            Renewal::Extend(duration) => monotonic_ms_after(duration),
            Renewal::Unlimited => u64::MAX,
            Renewal::Keep => self.last_written.expires_at_ms,
            Renewal::Revoke(_) => 0,
            Renewal::Unconfirmed => return Ok(renewal),
        };
        let can_deliver = lease.can_deliver || (proof != ServingProof::None && !lease.is_distributed);
        let lease = NodeLease { expires_at_ms, can_deliver, ..lease };
        if lease != self.last_written {
            self.write(&lease)?;
            reconciler.links().processes().record_lease(&lease, local_id);
            if reconciler.is_removed() {
                self.context.set_problem(NODE_RAFT_COMPONENT, Some(removed_message(local_id).into()));
            }
            self.last_written = lease;
        }
        Ok(renewal)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lease_of_an_earlier_boot_has_ended() {
        let inherited = [20_000, 55_000, u64::MAX, 86_400_000].map(|ms| inherited_deadline_ms(ms, 50_000));
        assert_eq!(inherited, [20_000, 50_000, 50_000, 0]);
    }
}
