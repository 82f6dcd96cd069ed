"""Sends a message and reads it back with the client that was made from the description."""

import base64
import json
import sys

from made import Client
from made.api.message import find_one, send, sync
from made.api.user import onlinestatus
from made.models import FindMessage, MessageSend, MessageSync, Sent, Status, SyncedMessages

client = Client(base_url=sys.argv[1])
group = {"channel_id": "g1", "channel_type": 2}

payload = base64.b64encode(json.dumps({"type": 1, "content": "from Python"}).encode()).decode()
sent = send.sync(client=client, body=MessageSend(from_uid="ben", payload=payload, **group))
assert isinstance(sent, Sent), sent

read = sync.sync(client=client, body=MessageSync(login_uid="ann", limit=1, **group))
assert isinstance(read, SyncedMessages), read
message = read.messages[0]
print(message.from_uid, json.loads(base64.b64decode(message.payload))["content"])

assert isinstance(onlinestatus.sync(client=client, body=[]), Status)
assert onlinestatus.sync(client=client, body=["ann"]) == []

missing = find_one.sync(client=client, body=FindMessage(login_uid="ann", client_msg_no="none", **group))
print(missing.status if isinstance(missing, Status) else "a message")
