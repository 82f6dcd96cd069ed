# One node: `docker compose up`. The first time it builds the image. docs/start/install.md says more.
services:
  wukongim:
    build: .
    image: wukongim-rust
    restart: unless-stopped
    # A graceful stop finishes the work in flight. It takes seconds, or up to this long with many clients and much data.
    stop_grace_period: 90s
    ports:
      - "5100:5100"               # clients, TCP
      - "5200:5200"               # clients, WebSocket
      - "127.0.0.1:5001:5001"     # HTTP API: full access for anybody who reaches it, unless WK_MANAGERTOKEN is set
      - "127.0.0.1:5300:5300"     # manager (/web/), /metrics, /healthz, /readyz
      - "127.0.0.1:5400:5400"     # client HTTP API; with the configuration of `wksupervisor init`
    environment:
      # All addresses of the container. The lines above limit them to this machine and to the other services.
      WK_HTTPADDR: 0.0.0.0:5001
      WK_MANAGER_ADDR: 0.0.0.0:5300
      # Address of this machine that /route returns to clients. Set it with
      # `WK_EXTERNAL_IP=203.0.113.7 docker compose up`, or in the file .env.
      WK_EXTERNAL_IP: ${WK_EXTERNAL_IP:-127.0.0.1}
      WK_MODE: release
      # WK_WEBHOOK_HTTPADDR: http://backend/webhook
    volumes:
      - data:/root/wukongim       # data and logs; a wk.yaml there is the configuration
volumes:
  data:
