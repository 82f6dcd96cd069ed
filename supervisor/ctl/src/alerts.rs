//! `wkctl alerts` and `wkctl alert test`: lists and tests the receivers that the api notifies when an operator has to
//! act.

use serde_json::{Value, json};
use wk_proto::api::v1 as pb;
use wk_proto::api::v1::alerts_client::AlertsClient;
use wk_types::{Daemon, Exit};

use crate::cli::OutputFormat;
use crate::daemon_client::DaemonChannel;
use crate::discovery::NodeSelector;
use crate::failure::Failure;
use crate::humanize::format_utc;
use crate::report::{plain_table, table_to_string};
use crate::webhooks::{await_response, print_test_result, sanitize};
use crate::{daemon_client, json};

pub(crate) async fn connect(node: NodeSelector<'_>) -> Result<AlertsClient<DaemonChannel>, Failure> {
    Ok(AlertsClient::new(daemon_client::dial(Daemon::Api, node).await?))
}

/// Names and kinds, for completion. Empty if the api does not answer.
pub(crate) async fn completion_names(node: NodeSelector<'_>) -> Vec<(String, String)> {
    let Ok(mut api) = connect(node).await else { return Vec::new() };
    let receivers =
        api.list(pb::ListAlertsRequest {}).await.map(|reply| reply.into_inner().receivers).unwrap_or_default();
    receivers.into_iter().map(|receiver| (receiver.name, receiver.kind)).collect()
}

/// `wkctl alerts`.
pub(crate) async fn list(mut api: AlertsClient<DaemonChannel>, output: OutputFormat) -> Result<Exit, Failure> {
    let receivers = await_response(api.list(pb::ListAlertsRequest {})).await?.receivers;
    let value = receivers.iter().map(receiver_json).collect();
    let names = receivers.iter().map(|receiver| receiver.name.as_str()).collect();
    json::print(output, &value, names, || render_table(&receivers))
}

/// `wkctl alert test`.
pub(crate) async fn test(
    mut api: AlertsClient<DaemonChannel>,
    receiver: &str,
    output: OutputFormat,
) -> Result<Exit, Failure> {
    let reply = await_response(api.test(pb::TestRequest { name: receiver.to_owned() })).await?;
    print_test_result(receiver, &reply, output)
}

fn receiver_json(receiver: &pb::AlertReceiver) -> Value {
    json!({ "name": receiver.name, "kind": receiver.kind, "told_ms": receiver.last_accepted_ms, "error": receiver.error })
}

fn render_table(receivers: &[pb::AlertReceiver]) -> String {
    if receivers.is_empty() {
        return "no receiver of alerts is configured: set alerts.receivers".to_owned();
    }
    let mut table = plain_table(&["RECEIVER", "KIND", "LAST SENT", "ERROR"], 4);
    for receiver in receivers {
        let last_notified = i64::try_from(receiver.last_accepted_ms)
            .ok()
            .filter(|ms| *ms > 0)
            .map_or_else(|| "-".to_owned(), format_utc);
        table.add_row(vec![receiver.name.clone(), receiver.kind.clone(), last_notified, sanitize(&receiver.error)]);
    }
    table_to_string(&table)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_shows_last_delivery_and_error() {
        let receiver = |name: &str, told_ms, error: &str| pb::AlertReceiver {
            name: name.into(),
            kind: "mail".into(),
            last_accepted_ms: told_ms,
            error: error.into(),
        };
        let text = render_table(&[receiver("ops", 1_797_854_400_000, ""), receiver("boss", 0, "mail: 550")]);
        let rows: Vec<Vec<&str>> = text.lines().map(|line| line.split_whitespace().collect()).collect();
        assert_eq!(rows[2], ["boss", "mail", "-", "mail:", "550"]);
        assert!(text.contains("2026-12-21 12:00:00"), "{text}");
        assert!(render_table(&[]).contains("alerts.receivers"), "{text}");
    }
}
