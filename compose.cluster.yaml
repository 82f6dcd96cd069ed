# Three nodes on this machine, to try a failover:
#   echo WK_CLUSTER_TOKEN=$(openssl rand -hex 16) >> .env
#   docker compose --file compose.cluster.yaml up
# For separate machines, see docs/operate/cluster.md.
x-node: &node
  image: wukongim-rust
  restart: unless-stopped
  stop_grace_period: 90s
x-settings: &settings
  WK_MODE: release
  WK_CLUSTER_INITNODES: 1001@node1 1002@node2 1003@node3
  # Shared secret with which the nodes authenticate each other. Their port 11110 is not published.
  WK_CLUSTER_TOKEN: ${WK_CLUSTER_TOKEN:?write a random text of at least 16 characters into the file .env}
  # All addresses of a container. The lines below publish the HTTP API only on 127.0.0.1, and the manager not at all.
  WK_HTTPADDR: 0.0.0.0:5001
  WK_MANAGER_ADDR: 0.0.0.0:5300
services:
  node1:
    <<: *node
    build: .                      # only here: parallel builds of the same image conflict
    ports:
      - "5100:5100"               # clients, TCP
      - "5200:5200"               # clients, WebSocket
      - "127.0.0.1:5001:5001"     # HTTP API
    environment:
      <<: *settings
      WK_CLUSTER_NODEID: "1001"
      # Addresses that /route of this node returns to clients.
      WK_EXTERNAL_TCPADDR: ${WK_EXTERNAL_IP:-127.0.0.1}:5100
      WK_EXTERNAL_WSADDR: ws://${WK_EXTERNAL_IP:-127.0.0.1}:5200
    volumes:
      - node1:/root/wukongim
  node2:
    <<: *node
    pull_policy: never            # node1 builds it
    ports:
      - "5102:5100"
      - "5202:5200"
      - "127.0.0.1:5002:5001"
    environment:
      <<: *settings
      WK_CLUSTER_NODEID: "1002"
      WK_EXTERNAL_TCPADDR: ${WK_EXTERNAL_IP:-127.0.0.1}:5102
      WK_EXTERNAL_WSADDR: ws://${WK_EXTERNAL_IP:-127.0.0.1}:5202
    volumes:
      - node2:/root/wukongim
  node3:
    <<: *node
    pull_policy: never            # node1 builds it
    ports:
      - "5103:5100"
      - "5203:5200"
      - "127.0.0.1:5003:5001"
    environment:
      <<: *settings
      WK_CLUSTER_NODEID: "1003"
      WK_EXTERNAL_TCPADDR: ${WK_EXTERNAL_IP:-127.0.0.1}:5103
      WK_EXTERNAL_WSADDR: ws://${WK_EXTERNAL_IP:-127.0.0.1}:5203
    volumes:
      - node3:/root/wukongim
volumes:
  node1:
  node2:
  node3:
