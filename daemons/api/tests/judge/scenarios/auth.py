"""For a server that checks tokens, admits visitors, and has the manager token "boss"."""

from steps import Step, connect, frames, get, hooks, http, message, post, send

PROFILE = "auth"
BOSS = {"token": "boss"}


def bossed(step: Step) -> Step:
    return {**step, "headers": BOSS}


SCENARIOS: dict[str, list[Step]] = {
    "guard": [
        get("/health"),
        get("/route"),
        get("/docs/health"),
        post("/user/token", {"uid": "guard_a", "token": "t"}),
        {**get("/health"), "headers": {"token": "no"}},
        bossed(get("/health")),
        get("/health?token=boss"),
        http("OPTIONS", "/user/token"),
        bossed(get("/varz", shape=True)),
        {**get("/varz", shape=True), "port": "manager", "headers": BOSS},
        {**get("/varz"), "port": "manager"},
        {**post("/plugin/bind", {"plugin_no": "x", "uid": "guard_a"}), "port": "manager", "headers": BOSS},
        bossed(post("/plugin/bind", {"plugin_no": "x", "uid": "guard_a"})),
        bossed(get("/nothing")),
        get("/nothing"),
    ],
    "master": [
        bossed(post("/user/token", {"uid": "master_a", "token": "t0", "device_flag": 0, "device_level": 1})),
        bossed(post("/user/token", {"uid": "master_a", "token": "t1", "device_flag": 1, "device_level": 0})),
        connect("bad", "master_a", token="wrong"),
        connect("bad2", "master_a", token="wrong", kind="bin"),
        connect("none", "master_none", token="x"),
        connect("m", "master_a", token="t0", device="one"),
        connect("m2", "master_a", token="t0", device="two", kind="bin"),
        frames("m", 2),
        connect("m3", "master_a", token="t0", device="two"),
        frames("m2"),
        connect("s", "master_a", token="t1", flag=1, device="one"),
        connect("s2", "master_a", token="t1", flag=1, device="two"),
        frames("s", 0),
        connect("s3", "master_a", token="t1", flag=1, device="two"),
        frames("s2"),
        connect("wrongflag", "master_a", token="t0", flag=1),
        connect("visitor", "master___vstr"),
        connect("visitor4", "master____vstr"),
        connect("manager", "____manager", token="boss"),
        hooks(9),
    ],
    "offline": [
        bossed(post("/user/token", {"uid": "offline_m", "token": "t", "device_level": 1})),
        bossed(post("/user/token", {"uid": "offline_s", "token": "t", "device_level": 0})),
        connect("m", "offline_m", token="t"),
        connect("s", "offline_s", token="t"),
        bossed(
            post(
                "/channel", {"channel_id": "offline_g", "channel_type": 2, "subscribers": ["offline_m", "offline_s", "offline_x"]}
            )
        ),
        hooks(2),
        bossed(message("offline_g", 2, "to all", "offline_x", header={"red_dot": 1})),
        frames("m"),
        frames("s"),
        hooks(2),
        bossed(message("offline_m", 1, "to the master", "offline_x")),
        frames("m"),
        hooks(2, sent=1),
        bossed(message("offline_g", 2, "a command", "offline_x", header={"sync_once": 1})),
        frames("m"),
        frames("s"),
        bossed(post("/message/sync", {"uid": "offline_m"}, until=("", []))),
        bossed(post("/message/sync", {"uid": "offline_s"})),
        hooks(2),
        send("m", "offline_s", 1, "client"),
        frames("m"),
        frames("s"),
        hooks(2),
        bossed(post("/user/device_quit", {"uid": "offline_m", "device_flag": 0})),
        frames("m", 2),
        connect("again", "offline_m", token="t"),
        bossed(post("/user/token", {"uid": "offline_s", "token": "new", "device_level": 1})),
        frames("s"),
        connect("new", "offline_s", token="new"),
        hooks(4, sent=3),
    ],
}
