//! `wkctl locks`: lists the named locks. The cluster daemon answers.

use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::timeout;
use wk_proto::cluster::v1::locks_client::LocksClient;
use wk_proto::cluster::v1::{ListLocksRequest, Lock, LockTable};
use wk_types::{Daemon, Exit};

use crate::cli::OutputFormat;
use crate::discovery::NodeSelector;
use crate::failure::Failure;
use crate::humanize::format_duration;
use crate::nodes::{no_answer, status_failure};
use crate::report::{plain_table, table_to_string};
use crate::webhooks::sanitize;
use crate::{daemon_client, json};

/// Longer than the cluster daemon waits for an election, so that its reason arrives.
const CALL_TIMEOUT: Duration = Duration::from_secs(15);

pub(crate) async fn list(node: NodeSelector<'_>, output: OutputFormat) -> Result<Exit, Failure> {
    let mut client = LocksClient::new(daemon_client::dial(Daemon::Cluster, node).await?);
    let result = timeout(CALL_TIMEOUT, client.list(ListLocksRequest {})).await.map_err(|_| no_answer())?;
    let locks = result.map_err(|status| status_failure(&status))?.into_inner().locks;
    let names: Vec<String> = locks.iter().map(|lock| sanitize(&lock.name)).collect();
    let value = locks.iter().map(lock_json).collect();
    json::print(output, &value, names.iter().map(String::as_str).collect(), || render_table(&locks))
}

/// The fields of `GET /locks`.
fn lock_json(lock: &Lock) -> Value {
    let Lock { name, holder, number, seconds, renewals, .. } = lock;
    json!({ "name": name, "holder": holder, "number": number, "seconds": seconds, "renewals": renewals })
}

fn render_table(locks: &[Lock]) -> String {
    let mut table = plain_table(&["NAME", "HOLDER", "NUMBER", "DURATION", "RENEWALS"], 2);
    for lock in locks {
        table.add_row([
            sanitize(&lock.name),
            sanitize(&lock.holder),
            lock.number.to_string(),
            if lock.seconds == 0 { "-".to_owned() } else { format_duration(lock.seconds.saturating_mul(1000)) },
            lock.renewals.to_string(),
        ]);
    }
    // Only the server's own lock has no duration.
    let held = locks.iter().filter(|lock| lock.seconds > 0).count();
    let warning = if held >= LockTable::LOCKS_WARNING { "\nwarning: at the limit, new locks are refused" } else { "" };
    format!(
        "{}\n\n{held} of {} locks in use, besides wk.serving{warning}",
        table_to_string(&table),
        LockTable::LOCKS_MAX
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_has_no_control_characters_of_callers() {
        let lock = Lock { name: "a\nb".into(), holder: "\x1b[2J".into(), seconds: 60, ..Lock::default() };
        let text = render_table(&[lock, Lock { name: "wk.serving".into(), ..Lock::default() }]);
        assert!(text.contains("a b"), "{text}");
        assert!(!text.contains('\x1b'), "{text}");
        assert!(text.ends_with("1 of 256 locks in use, besides wk.serving"), "{text}");
    }
}
