apiVersion: v2
name: wukongim
description: Instant-messaging server for clients and backends of WuKongIM
type: application
# Both are the version in Cargo.toml.
version: 0.8.0
appVersion: 0.8.0
kubeVersion: ">=1.25.0-0"
