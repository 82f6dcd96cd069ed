//! Notifications to clients (client.md §14.5). Each function appends one JSON object, which never has an `id`.

use super::results::header;
use super::write::{self, Writer};
use super::{Dialect, payload_object};
use crate::{Disconnect, Event, RecvRef, Setting};

/// Appends a `recv` notification with a message. `x.payload` must be unencrypted, and `x.msg_key` is not used. The
/// member `header` is always written, because some SDKs require it.
pub fn recv(out: &mut Vec<u8>, x: &RecvRef<'_>, dialect: Dialect) {
    write_recv(out, x, dialect, None);
}

/// Like [`recv`], but a payload that is a [JSON object](payload_object) is written as it is, and not in base64.
pub fn recv_with_object(out: &mut Vec<u8>, x: &RecvRef<'_>, dialect: Dialect) {
    write_recv(out, x, dialect, payload_object(x.payload));
}

fn write_recv(out: &mut Vec<u8>, x: &RecvRef<'_>, dialect: Dialect, object: Option<&str>) {
    out.reserve(x.payload.len() / 3 * 4 + 512);
    notice(out, "recv", dialect, |w| {
        header(w, x.flags);
        setting_if(w, x.setting);
        w.int_if("expire", x.expire);
        w.id("messageId", x.message_id);
        w.int("messageSeq", x.message_seq);
        w.str_if("clientMsgNo", x.client_msg_no);
        w.str_if("streamNo", x.stream.no);
        if x.stream.id != 0 {
            w.id("streamId", x.stream.id);
        }
        w.int_if("streamFlag", x.stream.flag);
        w.int("timestamp", x.timestamp);
        w.str("channelId", x.channel_id);
        w.int("channelType", x.channel_type.0);
        w.str_if("topic", x.topic);
        w.str("fromUid", x.from_uid);
        match object {
            Some(object) => w.member("payload", |out| out.extend_from_slice(object.as_bytes())),
            None => w.b64("payload", x.payload),
        }
    });
}

/// Appends an `event` notification. `x.data` is written as a JSON string. The caller must check that neither id nor
/// type is empty (client.md §6.9).
pub fn event(out: &mut Vec<u8>, x: &Event<'_>, dialect: Dialect) {
    let data = String::from_utf8_lossy(x.data);
    notice(out, "event", dialect, |w| {
        w.str("id", x.id);
        w.str("type", x.kind);
        w.int("timestamp", x.timestamp);
        w.str("data", &data);
    });
}

/// Appends a `disconnect` notification. The caller must then close the connection, after the delay that client.md §8.4
/// specifies.
pub fn disconnect(out: &mut Vec<u8>, x: &Disconnect, dialect: Dialect) {
    notice(out, "disconnect", dialect, |w| {
        w.int("reasonCode", x.reason.0);
        w.str_if("reason", &x.text);
    });
}

fn notice(out: &mut Vec<u8>, method: &str, dialect: Dialect, params: impl Fn(&mut Writer<'_>)) {
    write::object(out, dialect, |w| {
        w.str("jsonrpc", "2.0");
        w.str("method", method);
        w.object("params", params);
    });
}

fn setting_if(w: &mut Writer<'_>, setting: Setting) {
    let shown = [
        ("receipt", setting.receipt()),
        ("signal", setting.signal()),
        ("stream", setting.stream()),
        ("topic", setting.topic()),
    ];
    if shown.iter().any(|(_, on)| *on) {
        w.object("setting", |w| {
            for (key, on) in shown {
                w.bool_if(key, on);
            }
        });
    }
}
