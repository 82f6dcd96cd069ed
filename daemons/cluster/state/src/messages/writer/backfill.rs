//! Adds the counts of data from before feature level 11.

use wk_store::{StoreError, keys};

use super::{MessageWriter, load_channel};
use crate::messages::counts::backfill::ChannelBackfill;
use crate::messages::seq_index::Layer;

impl MessageWriter<'_> {
    /// Applies a part of a backfill. It is ignored if the channel was removed since the leader read it.
    ///
    /// # Errors
    /// A read has failed, and the state machine cannot go on.
    pub(in crate::messages) fn backfill_counts(&mut self, backfill: &ChannelBackfill) -> Result<(), StoreError> {
        let Ok(bucket) = self.check_bucket(&backfill.channel_id) else { return Ok(()) };
        let key = keys::chan(bucket, backfill.channel_type, backfill.channel_id.as_bytes());
        let mut row = load_channel(self.db, self.cache, &key)?;
        if row.channel_number != backfill.channel_number || !row.needs_counts() || row.has_counts {
            return Ok(());
        }
        for (layer, ranges) in [(Layer::Missing, &backfill.missing), (Layer::MissingOrSilent, &backfill.silent)] {
            for (start, end) in ranges {
                self.overlay.counts.insert(self.db, bucket, &row, layer, *start..*end)?;
            }
        }
        for seq in backfill.reacted_seqs.iter().filter(|seq| (row.first_seq..=row.last_seq).contains(seq)) {
            self.overlay.reactions.recount(self.db, self.batch, bucket, &row, *seq)?;
        }
        if backfill.is_complete {
            row.has_counts = true;
            self.put_row(&key, row);
        }
        Ok(())
    }
}
