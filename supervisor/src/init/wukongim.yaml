# Written by `wksupervisor init`. This file contains secrets: keep a copy in a safe place.
# docs/operate/production.md explains these keys under "Recommended keys". docs/reference/configuration.md has all keys.

mode: release                     # logs less, and has neither the demo nor the description of the API

# Your backend sends this secret in the header `token`.
managerToken: {manager_token}

addr: tcp://0.0.0.0:5100          # clients, TCP
wsAddr: ws://0.0.0.0:5200         # clients, WebSocket
httpAddr: 127.0.0.1:5001          # backend API; keep it away from clients
manager:
  addr: 127.0.0.1:5300            # pages for operators, and metrics
clients:
  addr: 127.0.0.1:5400            # client HTTP API; other machines should reach it only with TLS
  idleTimeout: 75s                # longer than the idle timeout of a proxy in front of this port
  # Your backend can sign the tokens of users with this secret.
  secret: {clients_secret}

conversation:
  exact: true                     # all devices show the same chats; only messages with red_dot are unread
retention:
  enforceExpire: true             # a message is deleted when its field expire has passed
webhook:                          # add httpAddr to get the events
  offlineAfter: 10s               # a phone that acknowledges nothing for this time is offline
  mutedUids: true                 # msg.offline names the receivers who have muted the chat
limits:
  messagesPerSecond: 20           # for each user
  connectionsPerUser: 20          # for each user and device flag
workers:                          # processes of each pool; within a range, they follow the load
  user: auto
  channel: auto
  push: auto

# Some SDKs need these keys; see docs/build/phones.md.
# channel: {omitOpenStreams: true}
# gateway: {jsonRpcDialect: v3}
# messageRetry: {interval: 1h}
