# Written by `wksupervisor init`. This file contains secrets: keep a copy in a safe place.
# docs/reference/configuration.md has all keys.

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
  # Your backend can sign the tokens of users with this secret.
  secret: {clients_secret}

limits:
  messagesPerSecond: 20           # for each user
  connectionsPerUser: 20          # for each user and device flag

# Some SDKs need these keys; see docs/build/phones.md.
# gateway: {jsonRpcDialect: v3}
# messageRetry: {interval: 1h}
