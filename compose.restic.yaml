# Adds daily backups with restic to compose.yaml. docs/operate/restic.md has the steps.
services:
  wukongim:
    environment:
      XDG_RUNTIME_DIR: /run/sockets
    volumes:
      - sockets:/run/sockets
  backup:
    image: wukongim-rust
    pull_policy: never            # the service wukongim builds it
    restart: unless-stopped
    command: [wkctl, backup, --restic, --daily, "03:00", --keep, "7"]     # the time is in UTC
    user: wukongim                # must be the user of the node
    env_file: restic.env
    environment:
      XDG_RUNTIME_DIR: /run/sockets
      XDG_CACHE_HOME: /tmp
    volumes:
      - sockets:/run/sockets
    healthcheck: {disable: true}  # that of the image is for a node
  # Only for `docker compose run`. It has the data and settings of the node, and the credentials of the repository.
  restore:
    extends: {file: compose.yaml, service: wukongim}
    profiles: [restore]
    restart: "no"
    command: [restic, snapshots, --no-lock]
    env_file: restic.env
volumes:
  sockets:
    driver_opts: {type: tmpfs, device: tmpfs, o: mode=1777}
