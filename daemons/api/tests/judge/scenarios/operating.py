"""What operators and their tools ask for; the expectations come from the specification (`docs/reference/http.md` §2.2, §9 to §11)."""

from steps import Step, connect, expect, frames, get, message, post

UNNAMED = "json: cannot unmarshal array into Go value of type struct { "


def refused(path: str, body: object, text: str) -> Step:
    return expect(post(path, body), {"status": 400, "body.msg": text, "body.status": 400})


SCENARIOS: dict[str, list[Step]] = {
    # http.md §9: the receivers that a node keeps in memory.
    "tagged": [
        post("/channel", {"channel_id": "tagged_g", "channel_type": 2, "subscribers": ["tagged_u"]}),
        connect("u", "tagged_u"),
        message("tagged_g", 2, "one"),
        frames("u"),
        expect(
            get("/tag?channel_id=tagged_g&channel_type=2", save={"key": "key"}),
            {"status": 200, "body.channel_id": "tagged_g", "body.nodes.0.uids": ["tagged_u"], "body.nodes.0.uid_count": None},
        ),
        expect(
            get("/tags?tag_key=${key}"),
            {"body.0.channel_id": "tagged_g", "body.0.nodes.0.uid_count": 1, "body.0.expire_at": "<moment>", "body.1": None},
        ),
        message("systemcmdonline", 8, "by its tag", header={"no_persist": 1, "sync_once": 1}, tag_key="$key"),
        expect(frames("u"), {"frames.0.channelId": "systemcmdonline", "frames.1": None}),
        expect(post("/tag/remove", {"tag_key": "$key"}), {"body.status": 200}),
        expect(get("/tag?tag_key=${key}"), {"status": 400, "body.msg": "tag not found"}),
    ],
    # http.md §11: without a type the messages of all channels with an id.
    "anytype": [
        message("anytype_g", 2, "a group"),
        message("anytype_g", 6, "news"),
        expect(get("/cluster/messages?channel_id=anytype_g"), {"body.data.0.channel_type": 6, "body.data.1.channel_type": 2}),
        expect(get("/cluster/messages?channel_id=anytype_g&limit=1"), {"body.data.0.channel_type": 6, "body.data.1": None}),
        expect(get("/cluster/messages?channel_id=anytype_g&channel_type=2"), {"body.data.0.channel_type": 2, "body.data.1": None}),
    ],
    # http.md §2.2: a request is called as the original's decoder calls it.
    "wrongkind": [
        refused("/user/systemuids_add", [], UNNAMED + 'UIDs []string "json:\\"uids\\"" }'),
        refused("/user/device_quit", [], UNNAMED + 'UID string "json:\\"uid\\""; DeviceFlag int "json:\\"device_flag\\"" }'),
        refused(
            "/tmpchannel/subscriber_set",
            {"uids": 5},
            "数据格式有误！: json: cannot unmarshal number into Go struct field tmpSubscriberSetReq.uids of type []string",
        ),
        refused("/user/token", {"uid": "wrong@kind"}, "token不能为空！"),
        refused("/manager/login", {"username": "ann", "password": " "}, "密码不能为空"),
    ],
}
