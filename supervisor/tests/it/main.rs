//! Tests the real supervisor and `wkctl` with daemons that misbehave on request (`tests/fault-child`).

mod adopt;
mod chaos;
mod commands;
mod control;
mod crash;
mod early_stop;
mod faults;
mod forms;
mod journal;
mod limits;
mod metrics;
mod names;
mod node;
mod numbers;
mod pending;
mod places;
mod policies;
mod process;
mod reexec;
mod refused;
mod releases;
mod roll;
mod start;
mod stop;
mod systemd;
mod terminal;
