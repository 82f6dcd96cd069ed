//! Checks a SEND before it goes to its channel (`docs/reference/semantics.md` §3, steps 2 to 4).

use wk_link::item;
use wk_types::channel::internal_id;
use wk_types::{ChannelType, Reason};
use wk_wire::crypto::SessionKeys;
use wk_wire::{Flags, SendRef, Setting};

/// Checks a SEND and writes its plaintext to `plaintext`.
///
/// # Errors
/// Reason 11 for a user of the chat demo who writes to a channel outside the demo session, 16 for an illegal channel
/// id, 9 for a payload that cannot be decrypted.
pub fn check_and_decrypt(
    send: &item::Send<'_>,
    keys: Option<&SessionKeys>,
    plaintext: &mut Vec<u8>,
) -> Result<(), Reason> {
    plaintext.clear();
    // Users of the demo may not use other channel types, because such channels would outlive the session.
    let outlives_demo = !matches!(send.channel_type, ChannelType::PERSON | ChannelType::GROUP)
        && wk_types::demo::parse_session(send.uid).is_some();
    if outlives_demo || !wk_types::demo::can_send_to(send.uid, send.channel_id) {
        return Err(Reason::NOT_ALLOW_SEND);
    }
    let send_ref = to_send_ref(send);
    wk_wire::ids::check_send(&send_ref)?;
    match keys {
        // A client may send an unencrypted payload on purpose (`docs/reference/client.md` §10.4).
        Some(keys) if !send_ref.setting.no_encrypt() => {
            keys.open_send(&send_ref, plaintext).map_err(wk_wire::crypto::PayloadError::reason)
        }
        _ => {
            plaintext.extend_from_slice(send.payload);
            Ok(())
        }
    }
}

/// Internal id of the channel, and the id as the sender wrote it if receivers cannot derive it.
pub fn channel_ids<'a>(send: &item::Send<'a>) -> (std::borrow::Cow<'a, str>, &'a str) {
    let sender_channel_id = if send.channel_type == ChannelType::AGENT { send.channel_id } else { "" };
    (internal_id(send.channel_type, send.channel_id, send.uid), sender_channel_id)
}

fn to_send_ref<'a>(send: &item::Send<'a>) -> SendRef<'a> {
    SendRef {
        flags: Flags::from_byte(send.flags),
        setting: Setting::from_byte(send.setting),
        client_seq: send.client_seq,
        client_msg_no: send.client_msg_no,
        stream_no: send.stream_no,
        channel_id: send.channel_id,
        channel_type: send.channel_type,
        expire: send.expire,
        msg_key: send.msg_key,
        topic: send.topic,
        payload: send.payload,
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use wk_types::ConnId;

    pub(crate) fn sample_send<'a>(channel_id: &'a str, payload: &'a [u8]) -> item::Send<'a> {
        item::Send {
            conn: ConnId(1),
            message_id: 7,
            accepted_ms: 0,
            flags: 2,
            setting: 0,
            client_seq: 3,
            expire: 0,
            channel_type: ChannelType::PERSON,
            uid: "u1",
            channel_id,
            client_msg_no: "no",
            stream_no: "",
            topic: "",
            msg_key: "",
            payload,
        }
    }

    fn keys() -> SessionKeys {
        SessionKeys::from_bytes(&[7; 32]).expect("32 bytes")
    }

    #[test]
    fn checks_channel_id_then_payload() {
        let mut plaintext = Vec::new();
        assert_eq!(
            check_and_decrypt(&sample_send("a@b", b"x"), Some(&keys()), &mut plaintext),
            Err(Reason::CHANNEL_ID_ERROR)
        );
        assert_eq!(
            check_and_decrypt(&sample_send("u2", b"x"), Some(&keys()), &mut plaintext),
            Err(Reason::PAYLOAD_DECODE_ERROR)
        );
        assert_eq!(check_and_decrypt(&sample_send("u2", b"x"), None, &mut plaintext), Ok(()));
        assert_eq!(plaintext, b"x");
        let visitor = |to| item::Send { uid: "demo-ann-0123456789ab", ..sample_send(to, b"x") };
        assert_eq!(check_and_decrypt(&visitor("u2"), None, &mut plaintext), Err(Reason::NOT_ALLOW_SEND));
        assert_eq!(check_and_decrypt(&visitor("demo-ben-0123456789ab"), None, &mut plaintext), Ok(()));
        let service_send =
            item::Send { channel_type: ChannelType::CUSTOMER_SERVICE, ..visitor("demo-team-0123456789ab") };
        assert_eq!(check_and_decrypt(&service_send, None, &mut plaintext), Err(Reason::NOT_ALLOW_SEND));
    }

    #[test]
    fn decrypts_payload_unless_no_encrypt_is_set() {
        let keys = keys();
        let mut plaintext = Vec::new();
        let mut ciphertext = Vec::new();
        keys.encrypt_payload(b"hello", &mut ciphertext);
        let mut send = sample_send("u2", &ciphertext);
        let key = keys.send_key(&to_send_ref(&send));
        send.msg_key = key.as_str();
        assert_eq!(check_and_decrypt(&send, Some(&keys), &mut plaintext), Ok(()));
        assert_eq!(plaintext, b"hello");
        let mut unencrypted = sample_send("u2", b"clear");
        unencrypted.setting = 0x10;
        assert_eq!(check_and_decrypt(&unencrypted, Some(&keys), &mut plaintext), Ok(()));
        assert_eq!(plaintext, b"clear");
    }

    #[test]
    fn derives_internal_channel_id() {
        assert_eq!(channel_ids(&sample_send("u2", b"")), ("u2@u1".into(), ""));
        let mut send = sample_send("bot", b"");
        send.channel_type = ChannelType::AGENT;
        assert_eq!(channel_ids(&send), ("u1@bot".into(), "bot"));
    }
}
