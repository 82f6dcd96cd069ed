//! Tests of the cluster daemon at three levels: the state machines alone, a node in the test process, and the real binary.

mod backend_outage;
mod backup_restore;
mod browse;
mod changed_conversations;
mod client;
mod clock;
mod clustering;
mod conversations;
mod crash;
mod determinism;
mod disk_full;
mod disk_rollback;
mod edits;
mod import;
mod log_loss;
mod model_based;
mod node;
mod node_replacement;
mod peers;
mod read_counts;
mod retention;
mod rewritten_payloads;
mod startup;
mod threads;
mod unhealthy;
mod upgrade;
