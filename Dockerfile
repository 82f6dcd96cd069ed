# `docker compose up` builds and runs it; docs/start/install.md says more.

# Manifests, and empty programs in the place of ours: all that the dependencies need, so that their layer lasts until one of them changes.
FROM debian:bookworm-slim AS manifests
COPY . /src
RUN find /src -type f ! -name Cargo.toml ! -name Cargo.lock \
    ! -path /src/scripts/rocksdb ! -path /src/scripts/prerequisites ! -path '/src/.cargo/*' \
    \( -name '*.rs' -exec sh -c 'echo "fn main() { }" > "$1"' - {} \; -o -delete \)

FROM rust:1.100-slim-bookworm AS build
RUN apt-get update && apt-get install -y --no-install-recommends g++ make libclang-dev clang
WORKDIR /src
COPY --from=manifests /src .
# dist: the programs of a release. dev: the quick build, whose programs are slower.
ARG PROFILE=dist
ENV CARGO_INCREMENTAL=0
RUN if [ "$PROFILE" = dev ]; then echo scripts/rocksdb --quick; else echo scripts/rocksdb; fi > /rocksdb && sh /rocksdb
ENV BUILD="cargo build --profile $PROFILE --locked --bins -p wk-supervisor -p wk-cluster -p wk-gateway -p wk-api -p wk-worker -p wk-plugin-host -p wk-assistant"
RUN eval "$(sh /rocksdb)" && $BUILD
COPY . .
# Newer than the empty ones, or cargo would take those. What lies in target/ keeps its time, or the dependencies would be compiled again.
# The symbols stay, because backtraces and profiles take the names of functions from them.
RUN find . -name '*.rs' ! -path './target/*' -exec touch {} + && eval "$(sh /rocksdb)" && $BUILD \
 && mkdir -p /out/bin /out/doc /out/plugins && cp LICENSE /out/doc \
 && if [ "$PROFILE" = dev ]; then cd target/debug; else cd "target/$PROFILE"; fi \
 && cp wksupervisor wkctl wk-cluster wk-gateway wk-api wk-worker wk-plugin-host /out/bin \
 && cp wk-assistant /out/plugins/assistant.wkp && strip --strip-debug /out/bin/* /out/plugins/*

FROM debian:bookworm-slim
LABEL org.opencontainers.image.title="WuKongIM in Rust" \
      org.opencontainers.image.description="Instant-messaging server for clients, backends and compose files of WuKongIM" \
      org.opencontainers.image.licenses="Apache-2.0"
# BusyBox is the wget of the original's image: health checks use options that only it has, and `localhost` has to be 127.0.0.1 for it, where the
# API answers. A new volume takes its mode from this folder: any `user:` may write it.
RUN apt-get update \
 && apt-get install -y --no-install-recommends busybox ca-certificates restic \
 && rm -rf /var/lib/apt/lists/* /var/cache/apt/* /var/log/*.log /var/log/apt \
 && ln -s /usr/local/bin/entrypoint /home/app \
 && useradd --uid 5100 --home-dir /root --no-create-home --shell /usr/sbin/nologin wukongim \
 && chmod 0711 /root \
 && echo 'precedence ::ffff:0:0/96 100' >> /etc/gai.conf \
 && install -d -m 1777 /root/wukongim
COPY scripts/entrypoint scripts/wget /usr/local/bin/
COPY --from=build /out/bin/ /usr/local/bin/
COPY --from=build /out/plugins/ /usr/lib/wukongim/plugins/
COPY --from=build /out/doc/ /usr/share/doc/wukongim/
# HOME also for `user:`; sockets lie in memory, so that the root file system may be read-only.
# WK_CONTAINER: the node refuses to start without managerToken or httpAddr, because no backend could reach its API.
ENV HOME=/root XDG_RUNTIME_DIR=/dev/shm WK_CONTAINER=1
WORKDIR /home
VOLUME /root/wukongim
# Clients: TCP, WebSocket. Backends and operators: HTTP API, metrics.
EXPOSE 5100 5200 5001 5172 5300
# Drains; give it time: `stop_grace_period: 90s`, `docker stop -t 90`.
STOPSIGNAL SIGTERM
HEALTHCHECK --interval=10s --timeout=10s --start-period=60s CMD ["wkctl", "status", "--alive"]
ENTRYPOINT ["/home/app", "--config=/root/wukongim/wk.yaml", "--ignoreMissingConfig=true"]
