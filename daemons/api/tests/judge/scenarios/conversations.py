"""Recent conversations and their unread messages."""

from typing import Any

from steps import Step, expect, get, message, post, stored


def sync(uid: str, **more: Any) -> Step:
    return post("/conversation/sync", {"uid": uid, "msg_count": 2, **more})


def act(name: str, uid: str, channel: str, channel_type: int, **more: Any) -> Step:
    return post(f"/conversations/{name}", {"uid": uid, "channel_id": channel, "channel_type": channel_type, **more})


def fill(channel: str, channel_type: int, sender: str, count: int, login: str = "") -> list[Step]:
    return [
        part
        for number in range(1, count + 1)
        for part in (
            message(channel, channel_type, f"m{number}", sender, client_msg_no=f"{channel}-{number}"),
            stored(channel, channel_type, number, login),
        )
    ]


SCENARIOS: dict[str, list[Step]] = {
    "talk": [
        sync("talk_a"),
        *fill("talk_b", 1, "talk_a", 3, "talk_a"),
        sync("talk_a"),
        sync("talk_b"),
        sync("talk_b", version=1),
        sync("talk_b", only_unread=1),
        sync("talk_b", msg_count=0),
        sync("talk_b", last_msg_seqs="talk_a:1:2"),
        sync("talk_b", last_msg_seqs="talk_a:1:3"),
        sync("talk_b", exclude_channel_types=[1]),
        post("/conversation/channels", {"uid": "talk_b"}),
        act("clearUnread", "talk_b", "talk_a", 1),
        sync("talk_b"),
        sync("talk_b", version=1),
        sync("talk_b", only_unread=1),
        message("talk_a", 1, "answer", "talk_b"),
        stored("talk_a", 1, 4, "talk_b"),
        sync("talk_a"),
        sync("talk_b"),
        act("delete", "talk_a", "talk_b", 1),
        sync("talk_a"),
        post("/conversation/channels", {"uid": "talk_a"}),
        message("talk_a", 1, "new one", "talk_b"),
        stored("talk_a", 1, 5, "talk_b"),
        sync("talk_a", msg_count=10),
        sync("talk_b", msg_count=10),
        message("talk_a", 1, "system"),
        stored("talk_a", 1, 1, "____system"),
        sync("talk_a"),
        get("/cluster/conversations?uid=talk_a"),
        get("/cluster/conversations?uid=talk_b"),
    ],
    "unread": [
        post("/channel", {"channel_id": "unread_a", "channel_type": 2, "subscribers": ["unread_u1"]}),
        act("setUnread", "unread_u1", "unread_a", 2, unread=3),
        *fill("unread_a", 2, "unread_u2", 3),
        sync("unread_u1"),
        act("setUnread", "unread_u1", "unread_a", 2, unread=-1),
        sync("unread_u1"),
        act("clearUnread", "unread_x", "unread_a", 2),
        sync("unread_x"),
        act("clearUnread", "unread_x", "unread_none", 2),
        act("delete", "unread_x", "unread_none", 2),
        act("setUnread", "unread_x", "unread_none", 2, unread=0),
        post("/conversation/channels", {"uid": "unread_x"}),
        *[
            post(f"/conversations/{name}", body)
            for name in ("clearUnread", "setUnread", "delete")
            for body in (
                {},
                {"uid": "unread_u1"},
                {"uid": "unread_u1", "channel_id": "unread_a"},
                {"channel_id": "unread_a", "channel_type": 2},
                {"uid": "unread_u1", "channel_id": "unread_a", "channel_type": "2"},
            )
        ],
        *[post(f"/conversations/{name}", "", raw=True) for name in ("clearUnread", "setUnread", "delete")],
        post("/conversations/clearUnread", {"UID": "unread_u1", "Channel_Id": "unread_a", "CHANNEL_TYPE": 2, "message_seq": 1}),
        sync("unread_u1"),
    ],
    # semantics.md §7.1: a channel that the user has left.
    "leaver": [
        post("/channel", {"channel_id": "leaver_g", "channel_type": 2, "subscribers": ["leaver_u"]}),
        *fill("leaver_g", 2, "leaver_v", 2),
        expect(sync("leaver_u"), {"body.0.unread": 2, "body.1": None}),
        post("/channel/subscriber_remove", {"channel_id": "leaver_g", "channel_type": 2, "subscribers": ["leaver_u"]}),
        expect(sync("leaver_u"), {"status": 200, "body": []}),
        expect(post("/conversation/channels", {"uid": "leaver_u"}), {"status": 200, "body": []}),
        expect(
            post("/conversation/syncByChannels", {"uid": "leaver_u", "channels": [{"channel_id": "leaver_g", "channel_type": 2}]}),
            {"body.0.last_msg_seq": 2, "body.0.recents.1.message_seq": 1, "body.1": None},
        ),
        act("clearUnread", "leaver_u", "leaver_g", 2),
        expect(sync("leaver_u"), {"status": 200, "body": []}),
        post("/channel/subscriber_add", {"channel_id": "leaver_g", "channel_type": 2, "subscribers": ["leaver_u"]}),
        message("leaver_g", 2, "welcome back", "leaver_v"),
        expect(sync("leaver_u", only_unread=1), {"body.0.unread": 1, "body.0.recents.0.message_seq": 3, "body.0.recents.1": None}),
        post("/channel/subscriber_remove_all", {"channel_id": "leaver_g", "channel_type": 2}),
        expect(sync("leaver_u"), {"status": 200, "body": []}),
        post("/channel", {"channel_id": "leaver_g", "channel_type": 2, "reset": 1, "subscribers": ["leaver_u", "leaver_w"]}),
        message("leaver_g", 2, "to both", "leaver_w"),
        post("/channel", {"channel_id": "leaver_g", "channel_type": 2, "reset": 1, "subscribers": ["leaver_w"]}),
        expect(sync("leaver_u"), {"status": 200, "body": []}),
        expect(sync("leaver_w"), {"body.0.last_msg_seq": 4, "body.1": None}),
    ],
}
