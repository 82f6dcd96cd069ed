//! Periodically checks the channels of the groups that this node leads, and removes messages over a limit.

use std::time::{Duration, Instant};

use tokio_util::sync::CancellationToken;
use wk_rpc::clock::{monotonic_ms, unix_ms};
use wk_store::{Cf, DataDb};
use wk_telemetry::IntGauge;
use wk_types::Bucket;
use wk_types::features::RETENTION;

use super::plan::{self, Look};
use super::removal::{Removal, Why};
use super::{Settings, guard, temporary};
use crate::error::Refusal;
use crate::node::Steward;

/// A suspicious system clock is trusted after this time.
const BELIEVED_AFTER: Duration = Duration::from_secs(86_400);
/// If the system clock jumps ahead by more than this, its plausibility is checked again. A suspended machine also causes such a jump. Unit: ms.
const JUMP_MS: i64 = 60_000;

/// Repeated walk through all channels.
#[derive(Debug)]
pub struct Walk {
    removal: Removal,
    settings: Settings,
    /// Knows the clocks of the other nodes. `None`: this node is alone.
    steward: Option<Steward>,
    /// 1 while nothing is removed because the clock may be wrong.
    doubtful: IntGauge,
    /// Time of the last known jump of the clock. Initially the start of this process.
    set: Instant,
    /// Difference between the system clock and the monotonic one at the last check. Unit: ms.
    offset_ms: i64,
    clock: Belief,
    /// Whether the channels that were trimmed before the start have been found again.
    recalled: bool,
    /// See [`Look::pressure_s`].
    pressure_s: Option<u64>,
}

/// Trust in the system clock. A trusted clock stays trusted until it jumps.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Belief {
    Unknown,
    Doubtful,
    Believed,
}

impl Walk {
    pub fn new(removal: Removal, settings: Settings, steward: Option<Steward>, doubtful: IntGauge) -> Self {
        let (set, clock) = (Instant::now(), Belief::Unknown);
        Self { removal, settings, steward, doubtful, set, offset_ms: offset_ms(), clock, recalled: false, pressure_s: None }
    }

    /// Walks until `stop`.
    pub async fn run(mut self, stop: CancellationToken) {
        let (period, soon) = (self.settings.period(), self.settings.period() / 10);
        let mut pause = soon;
        loop {
            // Cancel-safe: both only wait.
            tokio::select! {
                () = tokio::time::sleep(pause) => {}
                () = stop.cancelled() => return,
            }
            pause = match self.round(&stop).await {
                Ok(()) if self.pressure_s.is_none() => period,
                Ok(()) => soon,
                Err(err) => {
                    tracing::warn!(%err, "messages over a limit are removed later");
                    soon
                }
            };
        }
    }

    async fn round(&mut self, stop: &CancellationToken) -> Result<(), Refusal> {
        if self.removal.shards.features() < RETENTION {
            return Ok(());
        }
        if !self.recalled {
            self.recall(stop).await?;
        }
        if self.clocks_differ() {
            return Ok(());
        }
        self.press().await?;
        let mut removed = 0;
        for group in self.removal.shards.channels().to_vec() {
            if group.group().is_none_or(|group| !group.is_leader()) {
                continue;
            }
            let (now_s, safe_s) = (self.now_s(), i64::try_from(self.settings.hour.as_secs()).unwrap_or(i64::MAX));
            let place = group.place();
            let before_s = self.read(move |db| Ok(guard::touchable_before(db, place.group, now_s, safe_s)?)).await?;
            let look = Look { settings: self.settings.clone(), pressure_s: self.pressure_s, now_s, before_s };
            for bucket in Bucket::all().filter(|bucket| bucket.index() % place.shards == place.shard) {
                let (look, unused_since_s) = (look.clone(), before_s.min(now_s.saturating_sub_unsigned(self.settings.temporary.as_secs())));
                let (due, unused) = self
                    .read(move |db| Ok((look.bucket(db, bucket)?, temporary::unused(db, bucket, &look.settings, unused_since_s)?)))
                    .await?;
                if due.is_empty() && unused.is_empty() {
                    continue;
                }
                if stop.is_cancelled() || !self.believes_clock(now_s).await? {
                    return Ok(());
                }
                removed += self.removal.trim(&group, &due, Why::Limit).await?;
                for channel in unused {
                    removed += self.removal.expire(&group, channel, unused_since_s).await?;
                }
            }
        }
        if removed > 0 {
            tracing::info!(messages = removed, "messages over a limit were removed");
        }
        Ok(())
    }

    async fn read<T: Send + 'static>(&self, read: impl FnOnce(&DataDb) -> Result<T, Refusal> + Send + 'static) -> Result<T, Refusal> {
        let db = self.removal.shards.db().clone();
        self.removal.readers.read(move || read(&db)).await
    }

    /// Finds the disk space that the previous process still had to free.
    async fn recall(&mut self, stop: &CancellationToken) -> Result<(), Refusal> {
        for bucket in Bucket::all() {
            for gap in self.read(move |db| Ok(plan::gaps(db, bucket)?)).await? {
                self.removal.shards.db().trimmed(gap.bucket, gap.channel, gap.first);
                if gap.bytes > 0 {
                    self.removal.shards.reclaim().owe(gap.bucket, gap.bytes);
                }
            }
            if stop.is_cancelled() {
                return Ok(());
            }
        }
        self.recalled = true;
        Ok(())
    }

    /// While the total size of the messages is over its limit, each walk reduces the age limit by a tenth, so that the oldest messages are removed
    /// first.
    async fn press(&mut self) -> Result<(), Refusal> {
        let (owed, total) = (self.removal.shards.reclaim().owed(), self.settings.total_bytes);
        let settings = self.settings.clone();
        let is_passed = move |db: &DataDb| {
            let all = [Cf::Msg, Cf::Idx].iter().map(|cf| db.range_bytes(*cf, &[], &[u8::MAX; 3])).sum::<u64>().saturating_sub(owed);
            Ok(all > total && all.saturating_sub(plan::kept_bytes(db, &settings)?) > total)
        };
        if total == 0 || !self.read(is_passed).await? {
            self.pressure_s = None;
            return Ok(());
        }
        let age_s = match self.pressure_s {
            Some(age_s) => age_s,
            None => {
                let oldest = self.read(|db| Ok(plan::oldest(db)?)).await?;
                let now_s = self.now_s();
                u64::try_from(now_s - oldest.unwrap_or(now_s)).unwrap_or(0)
            }
        };
        self.pressure_s = Some((age_s - age_s.div_ceil(10)).max(1));
        Ok(())
    }

    /// Current time, with a check for jumps of the clock. Unit: s since 1970.
    fn now_s(&mut self) -> i64 {
        let before_ms = std::mem::replace(&mut self.offset_ms, offset_ms());
        if self.offset_ms - before_ms > JUMP_MS {
            (self.set, self.clock) = (Instant::now(), Belief::Unknown);
        }
        unix_ms() / 1000
    }

    /// Whether retention has to wait, because the clock of another node differs from ours. Updates the gauge.
    fn clocks_differ(&self) -> bool {
        let differ = self.steward.as_ref().is_some_and(|steward| steward.clocks().are_far_apart());
        if differ && self.doubtful.get() == 0 {
            tracing::warn!("the clocks of the nodes differ: retention is paused until they agree. Run `wkctl nodes` to compare them");
        }
        self.doubtful.set(i64::from(differ || self.clock == Belief::Doubtful));
        differ
    }

    /// Whether messages may be removed that were found to be too old at `now_s`.
    async fn believes_clock(&mut self, now_s: i64) -> Result<bool, Refusal> {
        // A wrong clock may have been corrected since.
        if self.clocks_differ() || unix_ms() + JUMP_MS < now_s * 1000 {
            return Ok(false);
        }
        if self.clock == Belief::Believed {
            return Ok(true);
        }
        let believed = self.set.elapsed() >= BELIEVED_AFTER || self.read(move |db| Ok(guard::is_plausible(db, now_s)?)).await?;
        if !believed && self.clock == Belief::Unknown {
            tracing::warn!(
                "there are no messages from the last days: is the clock of this machine right? Retention is paused for a day, or until \
                 such messages exist"
            );
        }
        self.clock = if believed { Belief::Believed } else { Belief::Doubtful };
        self.doubtful.set(i64::from(!believed));
        Ok(believed)
    }
}

fn offset_ms() -> i64 {
    unix_ms().saturating_sub_unsigned(monotonic_ms())
}
