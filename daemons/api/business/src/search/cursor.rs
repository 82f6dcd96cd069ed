//! The cursor of a search as text. It is only a position in the order of all messages. It has no permissions and no
//! state of a node, so it needs no signature, and is valid on every node.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use prost::Message as _;
use wk_proto::cluster::v1 as pb;

pub fn encode_cursor(position: &pb::SearchKey) -> String {
    URL_SAFE_NO_PAD.encode(position.encode_length_delimited_to_vec())
}

/// `None`: the text is not a result of [`encode_cursor`].
pub fn decode_cursor(text: &str) -> Option<pb::SearchKey> {
    let position = pb::SearchKey::decode_length_delimited(&*URL_SAFE_NO_PAD.decode(text).ok()?).ok()?;
    if encode_cursor(&position) == text { Some(position) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_whole_cursor_is_accepted() {
        let position = pb::SearchKey { time_s: 1_700_000_000, bucket: 700, channel_number: 3, seq: 41 };
        let text = encode_cursor(&position);
        assert_eq!(decode_cursor(&text), Some(position));
        assert!((0..text.len()).all(|end| decode_cursor(text.split_at(end).0).is_none()));
        assert_eq!(decode_cursor(&format!("{text}AAAA")), None);
    }
}
