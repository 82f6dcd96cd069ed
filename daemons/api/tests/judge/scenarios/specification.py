"""What no recorded answer covers: the expectations come from the specification (`docs/reference/http.md`, `docs/reference/semantics.md`)."""

from urllib.parse import quote

from steps import Step, b64, close, connect, expect, frames, get, http, message, post, send, stored

OK = {"status": 200, "body.status": 200}
NOBODY: dict[str, list[str]] = {"frames": []}


def received(name: str, text: str, sender: str, channel: str, count: int = 1) -> Step:
    """One RECV with this payload."""
    parts = {"frames.0.payload": b64(text), "frames.0.fromUid": sender, "frames.0.channelId": channel, "frames.1": None}
    return expect(frames(name, count), parts)


def answered(name: str, reason: int) -> Step:
    """The answer to a SEND."""
    return expect(frames(name), {"frames.0.reasonCode": reason, "frames.1": None})


def group(channel: str, members: list[str], **more: object) -> Step:
    return expect(post("/channel", {"channel_id": channel, "channel_type": 2, "subscribers": members, **more}), OK)


def count(query: str, number: int) -> Step:
    return expect(get(f"/channel/max_message_seq?{query}"), {"status": 200, "body.message_seq": number})


def pull(channel: str, numbers: list[int], more: int, channel_type: int = 2, **request: object) -> Step:
    """A range of a channel whose messages have their numbers as text."""
    body = {"login_uid": "range_u", "channel_id": channel, "channel_type": channel_type, **request}
    ends = {f"body.messages.{index}": number for index, number in enumerate(numbers)}
    parts = {"status": 200, "body.more": more, f"body.messages.{len(numbers)}": None, **ends}
    return expect(post("/channel/messagesync", body, pick="message_seq"), parts)


def named(channel: str, user: str) -> list[Step]:
    """A channel with this id can be made, written to and read; its id may stand in a path and in a query."""
    place = quote(channel, safe="")
    return [
        group(channel, [user]),
        expect(get(f"/cluster/channels/{place}/2/subscribers"), {"body.0": user, "body.1": None}),
        expect(message(channel, 2, "x", user), {"status": 200}),
        count(f"channel_id={place}&channel_type=2", 1),
        expect(
            get(f"/channel/last_message?channel_id={place}&channel_type=2"), {"body.channel_id": channel, "body.from_uid": user}
        ),
    ]


def talk(uid: str, shown: list[tuple[str, int, int]], **request: object) -> Step:
    """The conversations of a user: channel, unread messages, newest sequence; asked until the last one of a pair is there."""
    ends: dict[str, object] = {f"body.{len(shown)}": None, "status": 200}
    for index, (channel, unread, last) in enumerate(shown):
        place = f"body.{index}"
        ends |= {f"{place}.channel_id": channel, f"{place}.unread": unread, f"{place}.last_msg_seq": last}
    until = {"until": (f"{len(shown) - 1}.channel_id", shown[-1][0])} if shown else {}
    return expect(post("/conversation/sync", {"uid": uid, "msg_count": 3, **request}, **until), ends)


def act(name: str, uid: str, channel: str, **more: object) -> Step:
    return expect(post(f"/conversations/{name}", {"uid": uid, "channel_id": channel, "channel_type": 2, **more}), OK)


ODD = ["odd_a b", "odd_a/b", "odd_a?b", "odd_a%b", "odd_a+b", 'odd_a"b', "odd_a\\b", "odd_..", "odd_群", " odd_ "]

SCENARIOS: dict[str, list[Step]] = {
    # semantics.md §6: every connection of every receiver but the one that sent.
    "yourself": [
        connect("phone", "yourself_u"),
        connect("pad", "yourself_u", flag=1, kind="ws"),
        connect("sdk", "yourself_u", flag=2, kind="bin"),
        send("phone", "yourself_u", 1, "a note"),
        answered("phone", 1),
        received("pad", "a note", "yourself_u", "yourself_u"),
        expect(frames("sdk"), {"frames.0.payload": "a note", "frames.0.msgKeyGood": True, "frames.1": None}),
        message("yourself_u", 1, "by the backend", "yourself_u"),
        received("phone", "by the backend", "yourself_u", "yourself_u"),
        received("pad", "by the backend", "yourself_u", "yourself_u"),
        expect(frames("sdk"), {"frames.0.payload": "by the backend", "frames.1": None}),
        count("channel_id=yourself_u&channel_type=1&login_uid=yourself_u", 2),
    ],
    # semantics.md §4.2, §13: rows 5, 6 and 10 to 13.
    "robot": [
        group("robot_g", ["robot_u1"]),
        connect("robot", "robot_r"),
        connect("member", "robot_u1"),
        send("robot", "robot_g", 2, "too early"),
        answered("robot", 3),
        expect(post("/user/systemuids_add", {"uids": ["robot_r"]}), OK),
        send("robot", "robot_g", 2, "hello"),
        answered("robot", 1),
        received("member", "hello", "robot_r", "robot_g"),
        post("/channel/blacklist_add", {"channel_id": "robot_g", "channel_type": 2, "uids": ["robot_r"]}),
        post("/channel/blacklist_add", {"channel_id": "robot_u1", "channel_type": 1, "uids": ["robot_r"]}),
        send("robot", "robot_g", 2, "denied and heard"),
        answered("robot", 1),
        received("member", "denied and heard", "robot_r", "robot_g"),
        send("robot", "robot_u1", 1, "in person"),
        answered("robot", 1),
        received("member", "in person", "robot_r", "robot_r"),
        post("/channel/blacklist_add", {"channel_id": "robot_r", "channel_type": 1, "uids": ["robot_u1"]}),
        send("member", "robot_r", 1, "to a system account"),
        answered("member", 1),
        expect(post("/user/systemuids_remove", {"uids": ["robot_r"]}), OK),
        close("robot"),
        connect("again", "robot_r"),
        send("again", "robot_g", 2, "as anybody"),
        answered("again", 4),
        send("member", "robot_r", 1, "denied now"),
        answered("member", 4),
    ],
    # semantics.md §8.
    "range": [
        *(
            part
            for number in range(1, 8)
            for part in (message("range_g", 2, str(number), "range_u"), stored("range_g", 2, number))
        ),
        pull("range_g", [1], 1, limit=-1),
        pull("range_g", [3], 1, start_message_seq=3, pull_mode=1, limit=-1),
        pull("range_g", [5], 1, start_message_seq=7, end_message_seq=4, limit=-20),
        pull("range_g", [3, 4, 5], 1, start_message_seq=3, pull_mode=1, limit=3),
        pull("range_g", [5, 6, 7], 1, start_message_seq=7, limit=3),
        pull("range_g", [6, 7], 0, start_message_seq=6, pull_mode=1, limit=3),
        expect(pull("range_none", [], 0, start_message_seq=9, limit=3), {"body.start_message_seq": 9, "body.messages": []}),
        pull("range_g", [1, 2, 3, 4, 5, 6, 7], 0, limit=10**9),
    ],
    # The original's framework: the first value counts, what is not a number is 0, a name has one spelling.
    "query": [
        message("query_g", 2, "x", "query_u"),
        count("channel_id=query_g&channel_type=2", 1),
        count("channel_type=2&channel_id=query_g&channel_id=query_none&channel_type=1", 1),
        count("channel_id=query_g&channel_type=02&login_uid=&login_uid", 1),
        count("%63hannel_id=query%5Fg&channel_type=%32", 1),
        count("channel_id=query_g&channel_type=2&broken=%zz&%", 1),
        count("channel_id=query_g&channel_type=+2", 0),
        count("channel_id=query_g&channel_type=2.0", 0),
        expect(
            get("/channel/max_message_seq?Channel_ID=query_g&channel_type=2"), {"status": 400, "body.msg": "channel_id不能为空"}
        ),
        expect(get("/route?intranet=01&intranet=0"), {"status": 200, "body.ws_addr": ""}),
        expect(http("GET", "/route/?intranet=1", head=("Location",)), {"status": 301, "headers.Location": "/route?intranet=1"}),
    ],
    "odd": [step for channel in ODD for step in named(channel, "odd_u 1/2?3")]
    + [
        connect("a", "odd_u 1/2?3"),
        connect("b", "odd_v/1"),
        send("a", "odd_v/1", 1, "hello"),
        answered("a", 1),
        received("b", "hello", "odd_u 1/2?3", "odd_u 1/2?3"),
        expect(post("/user/token", {"uid": "odd_u 1/2?3", "token": "t/1 ?"}), OK),
        expect(post("/user/onlinestatus", ["odd_v/1", "odd_none/"]), {"body.0.uid": "odd_v/1", "body.1": None}),
    ],
    # Each sender's messages stay in their order, and all receivers see the same one.
    "order": [
        group("order_g", ["order_u1", "order_u2"]),
        connect("one", "order_u1"),
        connect("two", "order_u2"),
        *(send("one", "order_g", 2, str(number)) for number in range(1, 21)),
        expect(frames("one", 20), {f"frames.{index}.messageSeq": index + 1 for index in range(20)}),
        expect(frames("two", 20), {f"frames.{index}.payload": b64(str(index + 1)) for index in range(20)}),
    ],
    # semantics.md §4.2, §4.1, §2: row 7.
    "mute": [
        connect("a", "mute_a"),
        connect("b", "mute_b"),
        post("/channel/blacklist_add", {"channel_id": "mute_b", "channel_type": 1, "uids": ["mute_a"]}),
        send("a", "mute_b", 1, "denied"),
        answered("a", 4),
        message("mute_b", 1, "the backend may", "mute_a"),
        received("b", "the backend may", "mute_a", "mute_a"),
        received("a", "the backend may", "mute_a", "mute_b"),
        post("/channel/blacklist_set", {"channel_id": "mute_b", "channel_type": 1, "uids": []}),
        send("a", "mute_b", 1, "forgiven"),
        answered("a", 1),
        received("b", "forgiven", "mute_a", "mute_a"),
        post("/channel/info", {"channel_id": "mute_a", "channel_type": 1, "send_ban": 1}),
        send("a", "mute_b", 1, "muted"),
        answered("a", 25),
        expect(frames("b", 0), NOBODY),
        post("/channel/info", {"channel_id": "mute_a", "channel_type": 1, "ban": 1}),
        expect(post("/user/token", {"uid": "mute_a", "token": "t"}), {"status": 200, "body.status": 19}),
        close("a"),
        expect(connect("banned", "mute_a", sent=2), {"frames.1.code": 19}),
    ],
    # http.md §5: an allow list holds for members only while it has entries.
    "allow": [
        group("allow_g", ["allow_u1", "allow_u2"]),
        connect("one", "allow_u1"),
        connect("two", "allow_u2"),
        expect(post("/channel/whitelist_add", {"channel_id": "allow_g", "channel_type": 2, "uids": ["allow_u1"]}), OK),
        expect(get("/channel/whitelist?channel_id=allow_g&channel_type=2"), {"body.0.uid": "allow_u1", "body.1": None}),
        send("two", "allow_g", 2, "not listed"),
        answered("two", 13),
        send("one", "allow_g", 2, "listed"),
        answered("one", 1),
        received("two", "listed", "allow_u1", "allow_g"),
        expect(post("/channel/whitelist_remove", {"channel_id": "allow_g", "channel_type": 2, "uids": ["allow_u1"]}), OK),
        send("two", "allow_g", 2, "no list"),
        answered("two", 1),
        expect(get("/channel/whitelist"), {"status": 200, "body": []}),
    ],
    # semantics.md §4, §6 and §10: channels whose receivers are named by their id.
    "parties": [
        connect("user", "parties_u"),
        connect("agent", "parties_bot"),
        connect("staff", "parties_s"),
        connect("other", "parties_x"),
        send("user", "parties_bot", 11, "a question"),
        answered("user", 1),
        received("agent", "a question", "parties_u", "parties_bot"),
        message("parties_bot", 11, "by the backend", "parties_u"),
        received("agent", "by the backend", "parties_u", "parties_bot"),
        received("user", "by the backend", "parties_u", "parties_bot"),
        expect(post("/channel", {"channel_id": "parties_u|1", "channel_type": 3, "subscribers": ["parties_s"]}), OK),
        send("user", "parties_u|1", 3, "help"),
        answered("user", 1),
        received("staff", "help", "parties_u", "parties_u|1"),
        send("staff", "parties_u|1", 3, "at once"),
        answered("staff", 1),
        received("user", "at once", "parties_s", "parties_u|1"),
        expect(post("/channel", {"channel_id": "parties_u", "channel_type": 10, "subscribers": ["parties_s"]}), OK),
        send("user", "parties_u", 10, "a visit"),
        answered("user", 1),
        received("staff", "a visit", "parties_u", "parties_u"),
        send("other", "parties_u", 10, "not here"),
        answered("other", 3),
        send("staff", "parties_u", 10, "welcome"),
        answered("staff", 1),
        received("user", "welcome", "parties_s", "parties_u"),
        expect(frames("other", 0), NOBODY),
    ],
    # http.md §6, semantics.md §4.1 and §9: commands have a channel of their own.
    "orders": [
        group("orders_g", ["orders_u1", "orders_u2"]),
        connect("one", "orders_u1"),
        connect("two", "orders_u2"),
        message("orders_g", 2, "a command", "orders_u1", header={"sync_once": 1}),
        received("two", "a command", "orders_u1", "orders_g"),
        received("one", "a command", "orders_u1", "orders_g"),
        count("channel_id=orders_g&channel_type=2", 0),
        count("channel_id=orders_g____cmd&channel_type=2", 1),
        expect(post("/channel/delete", {"channel_id": "orders_g", "channel_type": 2}), OK),
        message("orders_g", 2, "nothing", "orders_u1"),
        message("orders_g", 2, "the group is gone", header={"sync_once": 1}),
        expect(frames("two"), {"frames.0.payload": b64("the group is gone"), "frames.0.channelId": "orders_g", "frames.1": None}),
        expect(frames("one"), {"frames.0.payload": b64("the group is gone"), "frames.1": None}),
        message("orders_u2", 1, "to one", "orders_u1", header={"sync_once": 1}),
        received("two", "to one", "orders_u1", "orders_u1"),
        received("one", "to one", "orders_u1", "orders_u2"),
        count("channel_id=orders_u2&channel_type=1&login_uid=orders_u1", 0),
        message("orders_u2", 1, "by the system"),
        expect(frames("two"), {"frames.0.payload": b64("by the system"), "frames.1": None}),
        expect(frames("one", 0), NOBODY),
    ],
    # http.md §5: what becomes of members.
    "roster": [
        expect(post("/channel/subscriber_add", {"channel_id": "roster_g", "subscribers": ["roster_u1", " ", "roster_u1"]}), OK),
        connect("one", "roster_u1"),
        connect("two", "roster_u2"),
        send("two", "roster_g", 2, "outside"),
        answered("two", 3),
        expect(post("/channel/subscriber_add", {"channel_id": "roster_g", "channel_type": 2, "subscribers": ["roster_u2"]}), OK),
        send("two", "roster_g", 2, "inside"),
        answered("two", 1),
        received("one", "inside", "roster_u2", "roster_g"),
        expect(
            post(
                "/channel/subscriber_add",
                {"channel_id": "roster_g", "channel_type": 2, "reset": 1, "subscribers": ["roster_u2"]},
            ),
            OK,
        ),
        send("one", "roster_g", 2, "replaced"),
        answered("one", 3),
        send("two", "roster_g", 2, "alone"),
        answered("two", 1),
        expect(frames("one", 0), NOBODY),
        group("roster_g", ["roster_u1"], reset=1),
        expect(get("/cluster/channels/roster_g/2/subscribers"), {"body.0": "roster_u1", "body.1": None}),
        expect(post("/channel/subscriber_remove_all", {"channel_id": "roster_g", "channel_type": 2}), OK),
        send("one", "roster_g", 2, "empty"),
        answered("one", 3),
        message("roster_g", 2, "for nobody", "roster_u1"),
        count("channel_id=roster_g&channel_type=2", 3),
        expect(frames("one", 0), NOBODY),
        expect(
            post("/channel", {"channel_id": "roster_u1", "channel_type": 1, "subscribers": [""]}),
            {"status": 400, "body.msg": "不支持个人频道添加订阅者！"},
        ),
        expect(
            post("/channel/subscriber_add", {"channel_id": "roster_g", "subscribers": [" ", ""]}),
            {"status": 400, "body.msg": "订阅者不能为空！"},
        ),
    ],
    # http.md §6 and client.md §11.2 OURS: the same message again is stored once.
    "twice": [
        group("twice_g", ["twice_u1", "twice_u2"]),
        connect("one", "twice_u1"),
        connect("two", "twice_u2"),
        expect(message("twice_g", 2, "once", "twice_u1", client_msg_no="twice_n"), {"body.data.message_id": "<message 1>"}),
        received("two", "once", "twice_u1", "twice_g"),
        received("one", "once", "twice_u1", "twice_g"),
        expect(message("twice_g", 2, "once", "twice_u1", client_msg_no="twice_n"), {"body.data.message_id": "<message 1>"}),
        count("channel_id=twice_g&channel_type=2", 1),
        expect(frames("two", 0), NOBODY),
        message("twice_g", 2, "another text", "twice_u1", client_msg_no="twice_n"),
        received("two", "another text", "twice_u1", "twice_g"),
        message("twice_g", 2, "once", "twice_u2", client_msg_no="twice_n"),
        count("channel_id=twice_g&channel_type=2", 3),
        frames("one", 2),
        send("one", "twice_g", 2, "by a client", clientMsgNo="twice_c"),
        expect(frames("one"), {"frames.0.messageSeq": 4}),
        send("one", "twice_g", 2, "by a client", clientMsgNo="twice_c"),
        expect(frames("one"), {"frames.0.messageSeq": 4, "frames.0.reasonCode": 1}),
        count("channel_id=twice_g&channel_type=2", 4),
    ],
    # http.md §6: one message to many, and a command to a list of users.
    "many": [
        connect("one", "many_u1"),
        connect("two", "many_u2", kind="bin"),
        expect(
            post("/message/sendbatch", {"from_uid": "many_s", "subscribers": ["many_u1", "many_u2"], "payload": b64("to all")}),
            {"status": 200, "body": {"fail_uids": [], "reason": []}},
        ),
        received("one", "to all", "many_s", "many_s"),
        expect(frames("two"), {"frames.0.payload": "to all", "frames.0.channelId": "many_s", "frames.1": None}),
        count("channel_id=many_u1&channel_type=1&login_uid=many_s", 1),
        expect(
            post(
                "/message/send",
                {
                    "subscribers": ["many_u1", "many_u2"],
                    "payload": b64("stored"),
                    "header": {"sync_once": 1},
                    "from_uid": "many_s",
                },
            ),
            {"status": 200, "body": {"status": 200}},
        ),
        expect(frames("one"), {"frames.0.payload": b64("stored"), "frames.0.fromUid": "many_s", "frames.1": None}),
        expect(frames("two"), {"frames.0.payload": "stored", "frames.1": None}),
        expect(
            post(
                "/message/send",
                {"subscribers": ["many_u2"], "payload": b64("passing"), "header": {"sync_once": 1, "no_persist": 1}},
            ),
            {"status": 200, "body": {"status": 200}},
        ),
        expect(frames("two"), {"frames.0.payload": "passing", "frames.0.messageSeq": 0, "frames.1": None}),
        expect(frames("one", 0), NOBODY),
    ],
    # semantics.md §7: what changes a conversation, and how it is counted.
    "inbox": [
        group("inbox_a", ["inbox_u", "inbox_v"]),
        *[message("inbox_a", 2, str(number), "inbox_w") for number in range(10)],
        talk("inbox_u", [("inbox_a", 10, 10)]),
        act("setUnread", "inbox_u", "inbox_a", unread=5),
        act("setUnread", "inbox_u", "inbox_a", unread=2),
        talk("inbox_u", [("inbox_a", 2, 10)]),
        act("setUnread", "inbox_u", "inbox_a", unread=7),
        talk("inbox_u", [("inbox_a", 2, 10)]),
        act("delete", "inbox_u", "inbox_a"),
        talk("inbox_u", []),
        message("inbox_a", 2, "new", "inbox_w"),
        talk("inbox_u", [("inbox_a", 1, 11)]),
        expect(
            post("/conversation/sync", {"uid": "inbox_u", "msg_count": 9}),
            {"body.0.recents.0.message_seq": 11, "body.0.recents.1": None},
        ),
        expect(post("/channel/subscriber_add", {"channel_id": "inbox_a", "subscribers": ["inbox_v"]}), OK),
        talk("inbox_v", [("inbox_a", 11, 11)]),
        message("inbox_a", 2, "by a member", "inbox_v"),
        talk("inbox_v", [("inbox_a", 0, 12)]),
        talk("inbox_v", [], only_unread=1),
        talk("inbox_u", [("inbox_a", 2, 12)]),
        expect(
            post("/channel/subscriber_remove", {"channel_id": "inbox_a", "channel_type": 2, "subscribers": ["inbox_u"]}), OK
        ),
        talk("inbox_u", []),
        act("delete", "inbox_u", "inbox_a"),
        message("inbox_a", 2, "not for everybody", "inbox_v"),
        talk("inbox_u", []),
    ],
    # semantics.md §7.2 and http.md §8: order, pages, types, single channels.
    "pages": [
        *[group(f"pages_{name}", ["pages_u"]) for name in "abc"],
        *[message(f"pages_{name}", 2, name, "pages_v") for name in "cba"],
        message("pages_u", 1, "in person", "pages_v"),
        message("pages_b", 2, "again", "pages_v"),
        talk("pages_u", [("pages_b", 2, 2), ("pages_v", 1, 1), ("pages_a", 1, 1), ("pages_c", 1, 1)]),
        talk("pages_u", [("pages_b", 2, 2), ("pages_v", 1, 1), ("pages_a", 1, 1)], page=1, page_size=3),
        message("pages_c", 2, "between the pages", "pages_v"),
        talk("pages_u", [("pages_c", 2, 2)], page=2, page_size=3),
        talk("pages_u", [], page=3, page_size=3),
        talk("pages_u", [("pages_v", 1, 1)], exclude_channel_types=[2]),
        talk("pages_u", [("pages_c", 2, 2), ("pages_v", 1, 1)], exclude_channel_types=[2], last_msg_seqs="pages_c:2:1|pages_b:2:2|x"),
        expect(
            post(
                "/conversation/syncByChannels",
                {
                    "uid": "pages_u",
                    "channels": [{"channel_id": name, "channel_type": kind} for name, kind in (("pages_none", 2), ("pages_v", 1))],
                },
            ),
            {"body.0.channel_id": "pages_none", "body.0.recents": [], "body.1.channel_id": "pages_v", "body.2": None},
        ),
        *[
            expect(
                post(
                    "/conversation/syncMessages",
                    {"uid": "pages_v", "channels": [{"channel_id": "pages_b", "channel_type": 2, "last_msg_seq": seq}], **order},
                ),
                {"body.0.messages.0.message_seq": first, "body.0.messages.1.message_seq": second, "body.0.user_last_msg_seq": 2},
            )
            for seq, order, first, second in (
                (0, {}, 1, 2),
                (0, {"order_by_last": 1}, 2, 1),
                (2, {}, 2, None),
                (2, {"order_by_last": 1}, 2, None),
            )
        ],
    ],
    # semantics.md §9: commands wait for users who were away, those to a list of users too, until an answer is
    # acknowledged.
    "waiting": [
        group("waiting_g", ["waiting_u"]),
        message("waiting_g", 2, "one", "waiting_v", header={"sync_once": 1}),
        expect(post("/message/send", {"subscribers": ["waiting_u"], "payload": b64("two"), "header": {"sync_once": 1}}), OK),
        message("waiting_g", 2, "three", "waiting_v", header={"sync_once": 1}),
        expect(
            post("/message/sync", {"uid": "waiting_u", "limit": 2}, until=("1.payload", b64("three"))),
            {"body.0.payload": b64("one"), "body.0.channel_id": "waiting_g____cmd", "body.2": None},
        ),
        expect(post("/message/syncack", {"uid": "waiting_u", "last_message_seq": 2}), OK),
        expect(post("/message/sync", {"uid": "waiting_u"}), {"body.0.payload": b64("two"), "body.0.channel_type": 8, "body.1": None}),
        expect(post("/message/sync", {"uid": "waiting_u"}), {"body.0.payload": b64("two"), "body.1": None}),
        expect(post("/message/syncack", {"uid": "waiting_u", "last_message_seq": 1}), OK),
        expect(post("/message/sync", {"uid": "waiting_u"}), {"status": 200, "body": []}),
        expect(post("/conversation/channels", {"uid": "waiting_u"}), {"body.0.channel_id": "waiting_g", "body.1": None}),
    ],
    # http.md §7: messages by sequence, id and sender's number.
    "byname": [
        message("byname_a", 2, "one", "byname_u", client_msg_no="byname_1"),
        post(
            "/message/send",
            {"channel_id": "byname_a", "channel_type": 2, "payload": b64("two"), "client_msg_no": "byname_2"},
            save={"id": "data.message_id"},
        ),
        message("byname_b", 1, "to b", "byname_a", client_msg_no="byname_3"),
        expect(
            post(
                "/messages",
                {
                    "channel_id": "byname_a",
                    "channel_type": 2,
                    "message_seqs": [2, 9],
                    "client_msg_nos": ["none", "byname_1"],
                    "message_ids": ["$id"],
                },
                pick="client_msg_no",
            ),
            {"body.more": 0, "body.messages": ["byname_2", "byname_2", "byname_1"]},
        ),
        expect(post("/messages", {}), {"status": 400, "body.msg": "channel_id不能为空！"}),
        expect(
            post("/message", {"channel_id": "byname_a", "channel_type": 2, "message_id": "$id"}),
            {"status": 200, "body.message_seq": 2, "body.payload": b64("two")},
        ),
        expect(
            post("/message", {"channel_id": "byname_b", "channel_type": 1, "login_uid": "byname_a", "client_msg_no": "byname_3"}),
            {"status": 200, "body.channel_id": "byname_b", "body.payload": b64("to b")},
        ),
        expect(
            post("/message", {"channel_id": "byname_b", "channel_type": 2, "message_id": "$id"}),
            {"status": 200, "body": {"status": 404}},
        ),
        expect(
            get("/message/byclientmsgno?channel_id=byname_a&channel_type=2&client_msg_no=byname_1"),
            {"status": 200, "body.message_seq": 1},
        ),
    ],
}
