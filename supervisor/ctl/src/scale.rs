//! `wkctl scale`: its arguments, the sizes that follow from them, and one operation for each pool.

use std::collections::BTreeSet;
use std::str::FromStr;
use std::time::Instant;

use wk_proto::supervisor::v1 as pb;
use wk_types::Exit;

use crate::cli::{OpOptions, OutputFormat};
use crate::client::Client;
use crate::failure::Failure;
use crate::ops::{self, Operation};

/// `POOL=N`, `POOL=+N`, `POOL=-N` or `POOL=auto`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PoolResize {
    pub(crate) pool: String,
    size: Size,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Size {
    Absolute(u32),
    Relative(i32),
    /// The size or range of the configuration.
    Configured,
}

impl FromStr for PoolResize {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (pool, workers) =
            text.split_once('=').ok_or("expected POOL=N, such as worker.channel=4 or worker.channel=+1")?;
        let size = if workers.eq_ignore_ascii_case("auto") {
            Ok(Size::Configured)
        } else if workers.starts_with(['+', '-']) {
            workers.parse().map(Size::Relative)
        } else {
            workers.parse().map(Size::Absolute)
        };
        let size = size.map_err(|_| format!("{workers:?} is not a number of workers"))?;
        Ok(Self { pool: pool.to_owned(), size })
    }
}

impl PoolResize {
    /// New size of a pool that has `current` workers. Its range is not checked. `None`: the configured size.
    pub(crate) fn apply_to(&self, current: u32) -> Option<u32> {
        match self.size {
            Size::Absolute(workers) => Some(workers),
            Size::Relative(change) => Some(current.saturating_add_signed(change)),
            Size::Configured => None,
        }
    }

    async fn to_operation(&self, client: &mut Client, op_options: &OpOptions) -> Result<Operation, Failure> {
        let daemon = self.pool.clone();
        let size = self.target_size(client).await?;
        let pb::OpRequest { idempotency_key, no_wait, cancel_on_disconnect, .. } = op_options.to_request();
        Ok(Operation::Scale(pb::ScaleRequest {
            daemon,
            replicas: size.unwrap_or(0),
            configured: size.is_none(),
            idempotency_key,
            no_wait,
            cancel_on_disconnect,
        }))
    }

    /// New size of a pool of this supervisor.
    async fn target_size(&self, client: &mut Client) -> Result<Option<u32>, Failure> {
        if !matches!(self.size, Size::Relative(_)) {
            return Ok(self.apply_to(0));
        }
        let settings = client.settings(pb::SettingsRequest::default()).await?.into_inner().settings;
        let snapshot =
            client.status(pb::StatusRequest { names: vec![self.pool.clone()], deep: false }).await?.into_inner();
        // The supervisor refuses an unknown pool, whatever the size is.
        Ok(self.apply_to(requested_size(&self.pool, &snapshot, &settings).unwrap_or(1)))
    }
}

/// Scales the pools one after another, and stops at the first failure.
pub(crate) async fn run(
    mut client: Client,
    pools: &[PoolResize],
    op_options: &OpOptions,
    output: OutputFormat,
) -> Result<Exit, Failure> {
    if pools.len() > 1 {
        check_all(&mut client, pools, op_options).await?;
    }
    let started_at = Instant::now();
    for (index, resize) in pools.iter().enumerate() {
        let mut op_options = op_options.remaining_since(started_at);
        if pools.len() > 1 && !op_options.key.is_empty() {
            // With one key, the second pool would join the operation of the first.
            op_options.key += &format!("/{}", resize.pool);
        }
        let operation = resize.to_operation(&mut client, &op_options).await?;
        let result = ops::run(client.clone(), operation, &op_options, output).await;
        result.map_err(|failure| with_skipped_pools(failure, &pools[index + 1..]))?;
    }
    Ok(Exit::Success)
}

/// Has the supervisor check each argument, so that a mistake in one of them changes nothing.
async fn check_all(client: &mut Client, pools: &[PoolResize], op_options: &OpOptions) -> Result<(), Failure> {
    refuse_duplicates(pools)?;
    for resize in pools {
        // A repeated command may have applied its relative change already. So only the name can be checked.
        let may_be_applied = matches!(resize.size, Size::Relative(_)) && !op_options.key.is_empty();
        let checked =
            PoolResize { size: if may_be_applied { Size::Relative(0) } else { resize.size }, ..resize.clone() };
        let request = checked.to_operation(client, op_options).await?.into_plan_request();
        let plan = client.plan(request).await?.into_inner();
        if plan.code != 0 {
            return Err(Failure::with_code(plan.code, plan.message));
        }
    }
    Ok(())
}

pub(crate) fn refuse_duplicates(pools: &[PoolResize]) -> Result<(), Failure> {
    let mut seen = BTreeSet::new();
    match pools.iter().find(|resize| !seen.insert(&resize.pool)) {
        Some(resize) => Err(Failure::new(Exit::Usage, format!("{} is named twice; give it one number", resize.pool))),
        None => Ok(()),
    }
}

/// Adds the pools that the command has not reached to its error.
pub(crate) fn with_skipped_pools(mut failure: Failure, skipped: &[PoolResize]) -> Failure {
    if !skipped.is_empty() {
        let names: Vec<&str> = skipped.iter().map(|resize| resize.pool.as_str()).collect();
        failure.message += &format!("\nnot scaled: {}", names.join(", "));
        // A closed output is no success while work is left.
        failure.is_broken_pipe = false;
    }
    failure
}

/// Size that was last requested: by an unfinished operation, an earlier command, the load, or the configuration. The
/// number of processes can differ from it, because a roll adds temporary workers, and removed ones take time to stop.
fn requested_size(pool: &str, snapshot: &pb::Snapshot, settings: &[pb::Setting]) -> Option<u32> {
    let scale_ops = snapshot.ops.iter().filter(|op| op.kind == "scale");
    let pending = scale_ops.filter_map(|op| op_and_size(op, pool)).max().map(|(_, size)| size);
    let overridden = snapshot.overrides.iter().find(|o| o.daemon == pool).map(|o| o.slots);
    let key = pool.replacen("worker.", "workers.", 1);
    let in_range = snapshot.ranges.iter().find(|range| range.daemon == pool).map(|range| range.slots);
    pending
        .or(overridden)
        .or(in_range)
        .or_else(|| settings.iter().find(|setting| setting.key == key)?.value.parse().ok())
}

/// The number of an operation, and the size that it requests for `pool`.
fn op_and_size(op: &pb::OpSummary, pool: &str) -> Option<(u64, u32)> {
    Some((op.op, op.names.first()?.strip_prefix(pool)?.strip_prefix('=')?.parse::<u32>().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signed_number_is_relative() {
        let apply_to_four = |number: &str| {
            format!("worker.push={number}").parse::<PoolResize>().ok().and_then(|resize| resize.apply_to(4))
        };
        assert_eq!(["1", "+1", "-1", "+0", "-9"].map(apply_to_four), [1, 5, 3, 4, 0].map(Some));
        assert_eq!(["", "+", "++1", "+-1", " 1", "1.5", "+99999999999"].map(apply_to_four), [None; 7]);
    }

    #[test]
    fn auto_means_the_configured_size() {
        assert_eq!("worker.push=auto".parse::<PoolResize>().unwrap().apply_to(4), None);
    }

    #[test]
    fn relative_change_starts_from_last_requested_size() {
        let settings = [pb::Setting { key: "workers.push".into(), value: "2".into(), ..Default::default() }];
        let mut snapshot = pb::Snapshot::default();
        assert_eq!(requested_size("worker.push", &snapshot, &settings), Some(2));
        snapshot.overrides.push(pb::Override { daemon: "worker.push".into(), slots: 4, configured: 2 });
        assert_eq!(requested_size("worker.push", &snapshot, &settings), Some(4));
        let scale =
            |op, name: &str| pb::OpSummary { op, kind: "scale".into(), names: vec![name.into()], ..Default::default() };
        snapshot.ops = vec![scale(9, "worker.user=7"), scale(8, "worker.push=3"), scale(7, "worker.push=6")];
        assert_eq!(requested_size("worker.push", &snapshot, &settings), Some(3));
    }
}
