//! Derives the `client_msg_no` of each message of `/message/sendbatch`. A repeated request gets the same numbers, so
//! its messages are duplicates (`docs/reference/client.md` §11.2).

use std::collections::HashMap;

use ring::digest::{Context, Digest, SHA256};

use crate::dto::MessageSendBatch;
use crate::infra::text::hex;

/// Source of the numbers. Each message has its own, because SDKs identify messages by it, across all chats.
pub(super) enum BatchMsgNos<'a> {
    /// The request has no number: the node's random one is combined with the position in the list.
    Generated { base_msg_no: &'a str, next_index: usize },
    /// The caller's number is combined with the uid, so that a retry may list only the users who have failed.
    /// `occurrences` counts each uid, because a user who is listed twice gets two messages.
    Hashed { request_hash: Digest, occurrences: HashMap<String, u32> },
}

impl<'a> BatchMsgNos<'a> {
    pub(super) fn new(request: &MessageSendBatch, base_msg_no: &'a str) -> Self {
        if request.client_msg_no.0.trim().is_empty() {
            return Self::Generated { base_msg_no, next_index: 0 };
        }
        let request_hash = hash(&[request.client_msg_no.0.as_bytes(), request.from_uid.as_bytes(), &request.payload.0]);
        Self::Hashed { request_hash, occurrences: HashMap::new() }
    }

    /// Returns the number for the next entry of the list, in the format of [`super::new_client_msg_no`].
    pub(super) fn next_for(&mut self, uid: &str) -> String {
        match self {
            Self::Generated { base_msg_no, next_index } => {
                let client_msg_no = format!("{base_msg_no:.24}{:08x}0", *next_index);
                *next_index += 1;
                client_msg_no
            }
            Self::Hashed { request_hash, occurrences } => {
                let occurrence = occurrences.entry(uid.to_owned()).or_default();
                *occurrence += 1;
                let message_hash = hash(&[request_hash.as_ref(), uid.as_bytes(), &occurrence.to_be_bytes()]);
                format!("{:.32}0", hex(message_hash.as_ref()))
            }
        }
    }
}

fn hash(parts: &[&[u8]]) -> Digest {
    let mut context = Context::new(&SHA256);
    for part in parts {
        context.update(&(part.len() as u64).to_be_bytes());
        context.update(part);
    }
    context.finish()
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;
    use crate::dto::Blob;

    fn numbers([client_msg_no, from_uid, payload]: [&str; 3]) -> [String; 3] {
        let mut request =
            MessageSendBatch { from_uid: from_uid.into(), payload: Blob(payload.into()), ..Default::default() };
        request.client_msg_no.0 = client_msg_no.into();
        let mut msg_nos = BatchMsgNos::new(&request, "00112233445566778899aabbccddeeff0");
        ["ann", "ben", "ann"].map(|uid| msg_nos.next_for(uid))
    }

    /// A retry may reach a node of another release.
    #[test]
    fn numbers_are_stable() {
        assert_eq!(numbers([" ", "news", "hi"])[2], "00112233445566778899aabb000000020");
        assert_eq!(numbers(["n1", "news", "hi"])[0], "c8a1d6f208915e3f26b41c357c65a0e20");
    }

    #[test]
    fn different_messages_have_different_numbers() {
        let requests = [["", "a", "x"], ["n", "a", "x"], ["n", "a", "y"], ["n", "1a", "x"], ["n1", "a", "x"]];
        let distinct: HashSet<String> = requests.into_iter().flat_map(numbers).collect();
        assert_eq!(distinct.len(), 3 * requests.len());
    }
}
