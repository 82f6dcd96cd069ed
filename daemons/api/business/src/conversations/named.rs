//! The chats that a client holds, and names in `last_msg_seqs`.

use std::collections::HashMap;
use std::sync::OnceLock;

use wk_proto::cluster::v1 as pb;
use wk_types::ChannelType;
use wk_types::sync_filter::user_facing_id;

/// Newest sequence by channel id and type.
type Seqs<'a> = HashMap<(&'a str, u8), u32>;

/// The list is parsed on first use, because most syncs need it only in the cluster daemon.
#[derive(Debug)]
pub(super) struct NamedChats<'a> {
    uid: &'a str,
    text: &'a str,
    seqs: OnceLock<Seqs<'a>>,
}

impl<'a> NamedChats<'a> {
    pub(super) fn new(uid: &'a str, last_msg_seqs: &'a str) -> Self {
        Self { uid, text: last_msg_seqs, seqs: OnceLock::new() }
    }

    /// Newest sequence that the client has of this chat. `None`: the chat is not named.
    pub(super) fn seq(&self, entry: &pb::SyncEntry) -> Option<u32> {
        self.seqs().get(&self.name(entry)?).copied()
    }

    /// Ids and types of the named chats that are not among these entries.
    pub(super) fn missing_from<'e>(&'e self, entries: &'e [pb::SyncEntry]) -> impl Iterator<Item = (&'e str, u8)> {
        let mut missing: Seqs<'e> = self.seqs().clone();
        for name in entries.iter().filter_map(|entry| self.name(entry)) {
            missing.remove(&name);
        }
        missing.into_keys()
    }

    fn name<'e>(&self, entry: &'e pb::SyncEntry) -> Option<(&'e str, u8)> {
        let channel = entry.conversation.as_ref()?.channel.as_ref()?;
        let kind = u8::try_from(channel.r#type).ok()?;
        Some((user_facing_id(self.uid, &channel.id, ChannelType(kind)), kind))
    }

    fn seqs(&self) -> &Seqs<'_> {
        self.seqs.get_or_init(|| parse(self.text))
    }
}

/// Parses entries `id:type:sequence`, separated by `|`. Unlike the filter of messages, it accepts ids with `:` and `|`,
/// such as those of customer service: a cut sync progresses only if the client can name each chat.
fn parse(text: &str) -> Seqs<'_> {
    let mut seqs = Seqs::new();
    let mut entry_start = 0;
    let mut part_start = 0;
    for part in text.split('|') {
        let next_start = part_start + part.len() + 1;
        if let Some((rest, seq)) = part.rsplit_once(':')
            && let Some((id_end, kind)) = rest.rsplit_once(':')
            && let Ok(kind) = kind.parse()
            && let Some(id) = text.get(entry_start..part_start + id_end.len())
        {
            seqs.insert((id.trim_start_matches('|'), kind), seq.parse().unwrap_or(0));
            entry_start = next_start;
        }
        part_start = next_start;
    }
    seqs
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_may_contain_the_separators() {
        let expected = [(("ann", 1), 7), (("vic|shop", 3), 5), (("org:李", 2), 1), (("new", 2), 0)];
        assert_eq!(parse("|ann:1:7||vic|shop:3:5|org:李:2:1|new:2:null|rest"), Seqs::from(expected));
        assert_eq!(parse(""), Seqs::new());
    }
}
