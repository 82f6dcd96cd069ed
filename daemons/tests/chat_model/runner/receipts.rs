//! Reads members and read receipts, and compares them with the model.

use std::collections::BTreeMap;

use serde_json::json;

use super::{Runner, array, integer};
use crate::mismatch::compare;
use crate::model::Receipt;
use crate::steps::Side;

/// Number of newest messages whose readers are counted.
const COUNTED_MESSAGES_MAX: usize = 10;

impl Runner<'_> {
    pub(super) async fn check_receipts(&self, side: Side) -> anyhow::Result<()> {
        let members = self.model.receivers(side).into_iter();
        let expected = members.map(|member| (self.names.uid(member.0), self.model.receipt(member))).collect();
        compare("receipts", side, self.read_receipts(side).await?, expected)
    }

    /// Returns the members by uid. Those without a conversation have no receipt.
    pub(super) async fn read_receipts(&self, side: Side) -> anyhow::Result<BTreeMap<String, Option<Receipt>>> {
        let path = format!(
            "/channel/readers?login_uid={}&channel_id={}&channel_type={}",
            self.names.uid(side.0),
            self.names.channel_id(side.1),
            side.1.channel_type()
        );
        let (status, response) = self.nodes.request(self.backend(), &path, None).await?;
        compare("status", (&path, &response), status, 200)?;
        let mut receipts = BTreeMap::new();
        for member in array(&response["members"])? {
            let joined_seq = integer(&member["joined_after_msg_seq"]);
            let receipt = member.get("read_to_msg_seq").map(|seq| Receipt { read_seq: integer(seq), joined_seq });
            receipts.insert(member["uid"].as_str().unwrap_or_default().to_owned(), receipt);
        }
        Ok(receipts)
    }

    pub(super) async fn check_reader_counts(&self, side: Side) -> anyhow::Result<()> {
        let newest = self.model.log(side).messages.iter().rev().take(COUNTED_MESSAGES_MAX);
        let seqs: Vec<_> = newest.map(|message| message.seq).collect();
        if seqs.is_empty() {
            return Ok(());
        }
        let body = self.names.with_side(side, "login_uid", json!({"message_seqs": seqs}));
        let response = self.post(self.backend(), "/message/readers", &body).await?;
        let mut counts = BTreeMap::new();
        for message in array(&response["messages"])? {
            let count = (integer(&message["readed_count"]), integer(&message["unread_count"]));
            counts.insert(integer(&message["message_seq"]), count);
        }
        let expected = seqs.iter().map(|seq| (*seq, self.model.reader_counts(side, *seq))).collect();
        compare("reader counts", side, counts, expected)
    }
}
