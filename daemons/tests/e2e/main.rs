//! Tests of whole nodes: the real programs, real sockets, `kill -9`. `scripts/test` and `cargo xtask e2e` build the
//! programs and set `WK_BIN_DIR`.
//!
//! `scripts/test` finds the tests that need other programs by their names, and runs them as separate parts: functions
//! that begin with `sdk_` and the module `doc_examples` (Python, Node.js, curl), the module `plugins` (Go), the
//! modules `prometheus`, `backup::restic` and `platform::processor` (QEMU), and the modules `locks::contention` and
//! `wrong_clock` (libfaketime).

mod alerts;
mod assistant;
mod backup;
mod bad_input;
mod chat;
mod chat_list;
mod client_api;
mod cluster;
mod conversation_members;
mod conversations;
mod crash;
mod crash_report;
mod damage;
mod datasource;
mod disk_reserve;
mod doc_examples;
mod easy_sdks;
mod edits;
mod entrypoint;
mod expiry;
mod fallback;
mod hooks;
mod http_send;
mod import;
mod kicks;
mod large_responses;
mod limits;
mod locks;
mod message_ids;
mod mobile_sync;
mod openapi;
mod overload;
mod pipeline_settings;
mod platform;
mod plugins;
mod pool_load;
mod prometheus;
mod protections;
mod reexec;
mod refusals;
mod repeated_requests;
mod retention;
mod roll_connections;
mod roll_worker;
mod scale;
mod search_plugin;
mod secret_files;
mod start;
mod stop;
mod storage_failures;
mod subscriptions;
mod supervisor_restart;
mod systemd;
mod tls;
mod token_roll;
mod user_rights;
mod v3_api;
mod webhook;
mod webhook_endpoints;
mod wrong_clock;
