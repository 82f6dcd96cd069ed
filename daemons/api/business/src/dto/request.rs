//! Bodies of the requests. Flags are the integers 0 and 1.

use super::RequestedId;
use super::batch_fields::{LenientSeconds, TextOrNumber};
use super::decode::{Blob, request};

request! {
    /// `POST /user/token`.
    #[schema(example = json!({"uid": "u1", "token": "token1", "device_flag": 0, "device_level": 1}))]
    UpdateToken as "UpdateTokenReq" {
        /// User.
        #[schema(min_length = 1)]
        uid: String,
        /// Token for CONNECT.
        #[schema(min_length = 1)]
        token: String,
        /// 0 app, 1 web, 2 pc.
        device_flag: u8 as "wkproto.DeviceFlag",
        /// 0 slave, 1 master.
        device_level: u8 as "wkproto.DeviceLevel",
    }
}

request! {
    /// `POST /user/device_quit`.
    #[schema(example = json!({"uid": "u9", "device_flag": -1}))]
    DeviceQuit as "" of (r#"struct { UID string "json:\"uid\""; DeviceFlag int "json:\"device_flag\"" }"#) {
        /// User.
        #[schema(min_length = 1)]
        uid: String,
        /// 0 app, 1 web, 2 pc, -1 all three.
        device_flag: i64,
    }
}

request! {
    /// `POST /user/systemuids_{add,remove}`, and their variants with `_to_cache` and `_from_cache`.
    #[schema(example = json!({"uids": ["notice"]}))]
    SystemUids as "" of (r#"struct { UIDs []string "json:\"uids\"" }"#) {
        /// Users.
        #[schema(min_items = 1)]
        uids: Vec<String>,
    }
}

request! {
    /// `POST /tmpchannel/subscriber_set`.
    #[schema(example = json!({"channel_id": "temporary1", "uids": ["u1", "u2"]}))]
    TemporaryMembers as "tmpSubscriberSetReq" {
        /// Channel of type 8.
        #[schema(min_length = 1)]
        channel_id: String,
        /// Users.
        #[schema(min_items = 1)]
        uids: Vec<String>,
    }
}

request! {
    /// `POST /channel`.
    #[schema(example = json!({"channel_id": "group1", "channel_type": 2, "subscribers": ["u1", "u2"]}))]
    ChannelCreate as "channelCreateReq" {
        /// Channel.
        #[schema(min_length = 1)]
        channel_id: String = "channelInfoReq.channel_id",
        /// Channel type, not 0. Type 1 cannot have members.
        #[schema(minimum = 1)]
        channel_type: u8 = "channelInfoReq.channel_type",
        /// Large group.
        large: i64 = "channelInfoReq.large",
        /// 1: all messages are refused.
        ban: i64 = "channelInfoReq.ban",
        /// 1: the channel is disbanded, and all messages are refused.
        disband: i64 = "channelInfoReq.disband",
        /// For type 1: if this is 1, the user may not send.
        send_ban: i64 = "channelInfoReq.send_ban",
        /// Stored, but without effect.
        allow_stranger: i64 = "channelInfoReq.allow_stranger",
        /// 1: drop all members first.
        reset: i64,
        /// Members to add.
        subscribers: Vec<String>,
    }
}

request! {
    /// `POST /channel/info`.
    #[schema(example = json!({"channel_id": "group1", "channel_type": 2, "ban": 0}))]
    ChannelInfo as "channelInfoReq" {
        /// Channel; a uid for type 1.
        #[schema(min_length = 1)]
        channel_id: String,
        /// Channel type.
        #[schema(minimum = 1)]
        channel_type: u8,
        /// Large group.
        large: i64,
        /// 1: all messages are refused. For type 1, the user cannot log in either.
        ban: i64,
        /// 1: the channel is disbanded, and all messages are refused.
        disband: i64,
        /// For type 1: if this is 1, the user may not send.
        send_ban: i64,
        /// Stored, but without effect.
        allow_stranger: i64,
    }
}

request! {
    /// `POST /channel/delete`.
    #[schema(example = json!({"channel_id": "group9", "channel_type": 2}))]
    ChannelDelete as "channelDeleteReq" {
        /// Channel.
        #[schema(min_length = 1)]
        channel_id: String,
        /// Channel type.
        #[schema(minimum = 1)]
        channel_type: u8,
    }
}

request! {
    /// `POST /channel/subscriber_add`.
    #[schema(example = json!({"channel_id": "group1", "channel_type": 2, "subscribers": ["u3"]}))]
    SubscriberAdd as "subscriberAddReq" {
        /// Channel.
        #[schema(min_length = 1)]
        channel_id: String,
        /// Type; 0 means group.
        channel_type: u8,
        /// 1: drop all members first.
        reset: i64,
        /// Not supported: a request with the value 1 is refused.
        temp_subscriber: i64,
        /// Members to add.
        #[schema(min_items = 1)]
        subscribers: Vec<String>,
    }
}

request! {
    /// `POST /channel/subscriber_remove`.
    #[schema(example = json!({"channel_id": "group1", "channel_type": 2, "subscribers": ["u3"]}))]
    SubscriberRemove as "subscriberRemoveReq" {
        /// Channel.
        #[schema(min_length = 1)]
        channel_id: String,
        /// Channel type.
        #[schema(minimum = 1)]
        channel_type: u8,
        /// Ignored.
        temp_subscriber: i64,
        /// Members to remove.
        #[schema(min_items = 1)]
        subscribers: Vec<String>,
    }
}

request! {
    /// `POST /channel/{subscriber,blacklist,whitelist}_remove_all`.
    #[schema(example = json!({"channel_id": "group9", "channel_type": 2}))]
    #[schema(as = ListClear)]
    ClearListRequest as "channelReq" {
        /// Channel.
        #[schema(min_length = 1)]
        channel_id: String,
        /// Channel type.
        #[schema(minimum = 1)]
        channel_type: u8,
    }
}

request! {
    /// `POST /channel/blacklist_{add,set,remove}`.
    #[schema(example = json!({"channel_id": "group1", "channel_type": 2, "uids": ["u9"]}))]
    Denylist as "blacklistReq" {
        /// Channel; a uid for type 1.
        #[schema(min_length = 1)]
        channel_id: String,
        /// Channel type.
        #[schema(minimum = 1)]
        channel_type: u8,
        /// Users.
        uids: Vec<String>,
    }
}

request! {
    /// `POST /channel/whitelist_{add,set,remove}`.
    #[schema(example = json!({"channel_id": "group9", "channel_type": 2, "uids": ["u1"]}))]
    Allowlist as "whitelistReq" {
        /// Channel; a uid for type 1.
        #[schema(min_length = 1)]
        channel_id: String,
        /// Channel type.
        #[schema(minimum = 1)]
        channel_type: u8,
        /// Users.
        uids: Vec<String>,
    }
}

request! {
    /// Flags of a message.
    SendHeader as "MessageHeader" in "types" {
        /// 1: not stored.
        no_persist: i64,
        /// 1: counts as unread. Default: 1, except for commands and messages that are not stored.
        red_dot: Option<i64>,
        /// 1: command message.
        sync_once: i64,
    }
}

request! {
    /// `POST /message/send`.
    #[schema(example = json!({"from_uid": "u1", "channel_id": "group1", "channel_type": 2,
        "payload": "eyJ0eXBlIjoxLCJjb250ZW50IjoiaGkifQ==", "header": {"red_dot": 1}}))]
    MessageSend as "messageSendReq" {
        /// Flags.
        header: SendHeader,
        /// Client number of the message. If it is empty, the server generates one.
        client_msg_no: String,
        /// 1: stream message.
        is_stream: i64,
        /// Sender; the system account when empty.
        from_uid: String,
        /// Target; for type 1 the receiver's uid.
        channel_id: String,
        /// Channel type.
        channel_type: u8,
        /// Time after which the message is deleted; 0: never. Unit: s.
        expire: u32,
        /// Receivers of a command message, instead of a channel.
        subscribers: Vec<String>,
        /// Payload in base64. The client SDKs can show JSON such as `{"type":1,"content":"hi"}`.
        #[schema(value_type = String, format = Byte, min_length = 1)]
        payload: Blob,
        /// Key from `/tag`. If the message is sent to `systemcmdonline` (type 8) with `no_persist`, it goes to the
        /// receivers of this tag.
        tag_key: String,
    }
}

request! {
    /// `POST /message/sendbatch`.
    #[schema(example =
        json!({"from_uid": "u1", "subscribers": ["u2"], "payload": "eyJ0eXBlIjoxLCJjb250ZW50IjoiaGkifQ=="}))]
    MessageSendBatch as "" of (
        r#"struct { Header types.MessageHeader "json:\"header\""; FromUID string "json:\"from_uid\""; "#,
        r#"Subscribers []string "json:\"subscribers\""; Payload []uint8 "json:\"payload\"" }"#
    ) {
        /// Flags.
        header: SendHeader,
        /// Idempotency key: a request with the same number, sender and payload stores no second message for a user.
        /// A JSON number counts as its text.
        #[schema(value_type = String)]
        client_msg_no: TextOrNumber,
        /// Expiry time, as in `/message/send`. Unit: s.
        #[schema(value_type = u32)]
        expire: LenientSeconds,
        /// Sender.
        #[schema(min_length = 1)]
        from_uid: String,
        /// Receivers: each gets a one-to-one message.
        #[schema(min_items = 1)]
        subscribers: Vec<String>,
        /// Base64, as in `/message/send`.
        #[schema(value_type = String, format = Byte, min_length = 1)]
        payload: Blob,
    }
}

request! {
    /// `POST /channel/messagesync`.
    #[schema(example = json!({"login_uid": "u1", "channel_id": "group1", "channel_type": 2, "limit": 20}))]
    MessageSync as "" of (
        r#"struct { LoginUID string "json:\"login_uid\""; ChannelID string "json:\"channel_id\""; "#,
        r#"ChannelType uint8 "json:\"channel_type\""; StartMessageSeq uint64 "json:\"start_message_seq\""; "#,
        r#"EndMessageSeq uint64 "json:\"end_message_seq\""; Limit int "json:\"limit\""; "#,
        r#"PullMode api.PullMode "json:\"pull_mode\""; EventSummaryMode string "json:\"event_summary_mode\"" }"#
    ) {
        /// User who reads. For a person channel (type 1), `channel_id` is the other user.
        #[schema(min_length = 1)]
        login_uid: String,
        /// If this equals `login_uid`, all messages have the `channel_id` of this request, including those that the
        /// user has received.
        uid: String,
        /// Channel; for type 1 the other user.
        #[schema(min_length = 1)]
        channel_id: String,
        /// Channel type.
        #[schema(minimum = 1)]
        channel_type: u8,
        /// First sequence to read. If this and `end_message_seq` are 0, the newest messages are returned.
        start_message_seq: u64,
        /// Sequence at which reading stops, exclusive. 0: no bound.
        end_message_seq: u64,
        /// Maximum number of messages, at most 10,000. A negative value returns only the oldest message of the range.
        limit: i64,
        /// Direction. 0: towards older messages. 1: towards newer messages.
        pull_mode: i64 as "api.PullMode",
        /// `full` or `basic`.
        event_summary_mode: String,
        /// Leave out stream messages that have not ended, as the SDKs for phones require. Default: while the user
        /// has a connection that gets no events.
        omit_open_streams: Option<bool>,
    }
}

request! {
    /// `POST /conn/{kick,remove}`.
    #[schema(example = json!({"uid": "u1", "conn_id": 1}))]
    #[schema(as = ConnectionEnd)]
    CloseConnectionRequest as "" of (
        r#"struct { Uid string "json:\"uid\""; ConnID int64 "json:\"conn_id\""; "#,
        r#"NodeId uint64 "json:\"node_id\""; OpNodeId uint64 "json:\"op_node_id\"" }"#
    ) {
        /// User of the connection.
        uid: String,
        /// Id of the connection, as in `/connz`.
        #[schema(minimum = 1)]
        conn_id: i64 as "int64",
        /// Node to which the client is connected. 0: this node.
        node_id: u64,
        /// Node that handles the request. 0: this node.
        op_node_id: u64,
    }
}

request! {
    /// `POST /messages`.
    #[schema(example = json!({"login_uid": "u1", "channel_id": "group1", "channel_type": 2, "message_seqs": [1]}))]
    FindMessages as "" {
        /// User who reads. For a person channel (type 1), `channel_id` is the other user.
        login_uid: String,
        /// Channel; for type 1 the other user.
        #[schema(min_length = 1)]
        channel_id: String,
        /// Channel type.
        #[schema(minimum = 1)]
        channel_type: u8,
        /// Sequences.
        message_seqs: Vec<u32>,
        /// Ids, as text or as numbers. A number that may have been rounded is refused when it could mean several
        /// messages.
        message_ids: Vec<RequestedId>,
        /// More ids. The name matches `message_idstr` in responses.
        #[schema(required = false)]
        message_idstrs: Vec<RequestedId>,
        /// Client numbers of the messages.
        client_msg_nos: Vec<String>,
    }
}

request! {
    /// `POST /message`.
    #[schema(example =
        json!({"login_uid": "u1", "channel_id": "group1", "channel_type": 2, "client_msg_no": "number1"}))]
    FindMessage as "" {
        /// User who reads. For a person channel (type 1), `channel_id` is the other user.
        login_uid: String,
        /// Channel; for type 1 the other user.
        #[schema(min_length = 1)]
        channel_id: String,
        /// Channel type.
        #[schema(minimum = 1)]
        channel_type: u8,
        /// Id, as text or as a number. A number that may have been rounded is refused when it could mean several
        /// messages.
        message_id: RequestedId as "int64",
        /// The message id under the name that it has in responses. It takes precedence over `message_id`.
        message_idstr: Option<RequestedId>,
        /// Client number of the message.
        client_msg_no: String,
    }
}
