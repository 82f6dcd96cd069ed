//! Changes reactions, and compares the lists, the histories and the tables of phones with the model.

use std::collections::BTreeMap;

use anyhow::Context as _;
use serde_json::{Value, json};

use super::{Runner, array, integer};
use crate::mismatch::compare;
use crate::model::Reactions;
use crate::steps::{Port, Side};

/// The rows of one chat, as an SDK stores them.
#[derive(Default)]
pub(super) struct ReactionTable {
    /// Largest `seq`.
    cursor: usize,
    pub(super) rows: Reactions,
}

impl Runner<'_> {
    pub(super) async fn react(
        &mut self,
        side: Side,
        port: Port,
        emoji: &str,
        newer_count: usize,
    ) -> anyhow::Result<()> {
        let Some(&message) = self.model.log(side).messages.iter().nth_back(newer_count) else { return Ok(()) };
        let body = json!({"message_id": self.message_ids[&message.number].to_string(), "emoji": emoji});
        let body = self.names.with_side(side, "login_uid", body);
        let (status, response) = self.nodes.request(self.api(side.0, port), "/message/react", Some(&body)).await?;
        compare("status", format_args!("{body}: {response}"), status, self.model.react(side, port, &message, emoji))?;
        let sides = side.all_sides();
        let reader = sides[self.number % sides.len()];
        let mut table = self.reaction_tables.remove(&reader).unwrap_or_default();
        self.fetch_reactions(reader, Port::Backend, &mut table).await?;
        // Rows of deleted messages stay on a phone, but are not shown.
        table.rows.retain(|(seq, _), _| self.model.shows_message(reader, Port::Backend, *seq));
        compare("reactions on a phone", reader, &table.rows, &self.model.reactions(reader, Port::Backend))?;
        self.reaction_tables.insert(reader, table);
        Ok(())
    }

    /// Compares what a new device gets from the list and from the history.
    pub(super) async fn check_reactions(&self, side: Side) -> anyhow::Result<()> {
        let port =
            if self.model.may_read(side) && self.number.is_multiple_of(2) { Port::Client } else { Port::Backend };
        let expected = self.model.reactions(side, port);
        let mut listed = ReactionTable::default();
        self.fetch_reactions(side, port, &mut listed).await?;
        compare("listed reactions", side, &listed.rows, &expected)?;
        let mut in_history = ReactionTable::default();
        for message in self.read_history(side, port).await? {
            self.store_reactions(side, message["reactions"].as_array().into_iter().flatten(), &mut in_history)?;
            check_totals(side, &message, &expected)?;
        }
        compare("cursor after a history", side, in_history.cursor, 0)?;
        compare("reactions in the history", side, &in_history.rows, &expected)
    }

    /// Reads the newest 100 messages.
    pub(super) async fn read_history(&self, side: Side, port: Port) -> anyhow::Result<Vec<Value>> {
        let body = self.names.with_side(side, "login_uid", json!({"limit": 100}));
        array(&self.post(self.api(side.0, port), "/channel/messagesync", &body).await?["messages"]).cloned()
    }

    async fn fetch_reactions(&self, side: Side, port: Port, table: &mut ReactionTable) -> anyhow::Result<()> {
        loop {
            let body = self.names.with_side(side, "login_uid", json!({"seq": table.cursor, "limit": 3}));
            let page = self.post(self.api(side.0, port), "/channel/reactions", &body).await?;
            if array(&page)?.is_empty() {
                return Ok(());
            }
            self.store_reactions(side, array(&page)?.iter(), table)?;
        }
    }

    fn store_reactions<'v>(
        &self,
        side: Side,
        rows: impl Iterator<Item = &'v Value>,
        table: &mut ReactionTable,
    ) -> anyhow::Result<()> {
        for row in rows {
            compare("channel of a reaction", row, &row["channel_id"], &json!(self.names.channel_id(side.1)))?;
            let user = self.names.user(&row["uid"])?;
            let key = (integer(&row["message_seq"]), user);
            table.cursor = table.cursor.max(integer(&row["seq"]));
            if row["is_deleted"] == 1 {
                table.rows.remove(&key);
            } else {
                table.rows.insert(key, row["emoji"].as_str().context("no emoji")?.to_owned());
            }
        }
        Ok(())
    }
}

/// Compares the totals and the reader's own reaction in a message of a history.
fn check_totals(side: Side, message: &Value, reactions: &Reactions) -> anyhow::Result<()> {
    let seq = integer(&message["message_seq"]);
    let mut counts = BTreeMap::new();
    for ((message_seq, _), emoji) in reactions {
        if *message_seq == seq {
            *counts.entry(emoji.as_str()).or_insert(0) += 1;
        }
    }
    let totals = message["reaction_totals"].as_array().into_iter().flatten();
    let mut totals: Vec<_> =
        totals.map(|total| (total["emoji"].as_str().unwrap_or_default(), integer(&total["count"]))).collect();
    compare("order of totals", (side, &totals), totals.is_sorted_by(|first, second| first.1 >= second.1), true)?;
    totals.sort_unstable();
    compare("totals of reactions", (side, seq), totals, counts.into_iter().collect())?;
    let own = reactions.get(&(seq, side.0)).map(String::as_str);
    compare("own reaction", (side, seq), message["own_reaction"].as_str(), own)
}
