//! Argument of `wkctl scale`, and the size of the pool that follows from it.

use std::str::FromStr;

use wk_proto::supervisor::v1 as pb;

use crate::client::Client;
use crate::failure::Failure;

/// `POOL=N`, `POOL=+N` or `POOL=-N`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PoolResize {
    pub(crate) pool: String,
    workers: i32,
    is_relative: bool,
}

impl FromStr for PoolResize {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (pool, workers) =
            text.split_once('=').ok_or("expected POOL=N, such as worker.channel=4 or worker.channel=+1")?;
        let is_relative = workers.starts_with(['+', '-']);
        let workers = workers.parse().map_err(|_| format!("{workers:?} is not a number of workers"))?;
        Ok(Self { pool: pool.to_owned(), workers, is_relative })
    }
}

impl PoolResize {
    /// New size of a pool that has `current` workers. Its range is not checked.
    pub(crate) fn apply_to(&self, current: u32) -> u32 {
        (if self.is_relative { current } else { 0 }).saturating_add_signed(self.workers)
    }

    /// New size of a pool of this supervisor.
    pub(crate) async fn target_size(&self, client: &mut Client) -> Result<u32, Failure> {
        if !self.is_relative {
            return Ok(self.apply_to(0));
        }
        let settings = client.settings(pb::SettingsRequest {}).await?.into_inner().settings;
        let snapshot =
            client.status(pb::StatusRequest { names: vec![self.pool.clone()], deep: false }).await?.into_inner();
        // The supervisor refuses an unknown pool, whatever the size is.
        Ok(self.apply_to(requested_size(&self.pool, &snapshot, &settings).unwrap_or(1)))
    }
}

/// Size that was last requested: by an unfinished operation, an earlier command, or the configuration. The number of
/// processes can differ from it, because a roll adds temporary workers, and removed workers take time to stop.
fn requested_size(pool: &str, snapshot: &pb::Snapshot, settings: &[pb::Setting]) -> Option<u32> {
    let size = |op: &pb::OpSummary| {
        Some((op.op, op.names.first()?.strip_prefix(pool)?.strip_prefix('=')?.parse::<u32>().ok()?))
    };
    let pending = snapshot.ops.iter().filter(|op| op.kind == "scale").filter_map(size).max().map(|(_, size)| size);
    let overridden = snapshot.overrides.iter().find(|o| o.daemon == pool).map(|o| o.slots);
    let key = pool.replacen("worker.", "workers.", 1);
    pending.or(overridden).or_else(|| settings.iter().find(|setting| setting.key == key)?.value.parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signed_number_is_relative() {
        let apply_to_four =
            |number: &str| format!("worker.push={number}").parse::<PoolResize>().ok().map(|resize| resize.apply_to(4));
        assert_eq!(["1", "+1", "-1", "+0", "-9"].map(apply_to_four), [1, 5, 3, 4, 0].map(Some));
        assert_eq!(["", "+", "++1", "+-1", " 1", "1.5", "+99999999999"].map(apply_to_four), [None; 7]);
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
