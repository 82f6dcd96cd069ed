//! `wkctl alerts` and `wkctl alert test`: lists and tests the receivers that the api notifies when an operator has to act.

use std::path::Path;

use serde_json::{Value, json};
use tonic::transport::Channel;
use wk_config::Env;
use wk_proto::api::v1 as pb;
use wk_proto::api::v1::alerts_client::AlertsClient;
use wk_types::{Daemon, Exit};

use crate::cli::{AlertCommand, Output};
use crate::failure::Failure;
use crate::report::{plain_table, render};
use crate::text::wall;
use crate::webhooks::{answer, printable, tested};
use crate::{daemon, json};

pub(crate) async fn api(runtime: Option<&Path>, node: Option<u16>, env: &Env) -> Result<AlertsClient<Channel>, Failure> {
    Ok(AlertsClient::new(daemon::dial(Daemon::Api, runtime, node, env).await?))
}

/// Names and kinds, for completion. Empty if the api does not answer.
pub(crate) async fn names(runtime: Option<&Path>, node: Option<u16>, env: &Env) -> Vec<(String, String)> {
    let Ok(mut api) = api(runtime, node, env).await else { return Vec::new() };
    let receivers = api.list(pb::ListAlertsRequest {}).await.map(|reply| reply.into_inner().receivers).unwrap_or_default();
    receivers.into_iter().map(|receiver| (receiver.name, receiver.kind)).collect()
}

/// `wkctl alerts`.
pub(crate) async fn list(mut api: AlertsClient<Channel>, output: Output) -> Result<Exit, Failure> {
    let receivers = answer(api.list(pb::ListAlertsRequest {})).await?.receivers;
    let value = receivers.iter().map(value).collect();
    let names = receivers.iter().map(|receiver| receiver.name.as_str()).collect();
    json::print(output, &value, names, || table(&receivers))
}

/// `wkctl alert …`.
pub(crate) async fn run(mut api: AlertsClient<Channel>, command: &AlertCommand, output: Output) -> Result<Exit, Failure> {
    let AlertCommand::Test { receiver } = command;
    let reply = answer(api.test(pb::TestRequest { name: receiver.clone() })).await?;
    tested(receiver, &reply, output)
}

fn value(receiver: &pb::AlertReceiver) -> Value {
    json!({ "name": receiver.name, "kind": receiver.kind, "told_ms": receiver.told_ms, "error": receiver.error })
}

fn table(receivers: &[pb::AlertReceiver]) -> String {
    if receivers.is_empty() {
        return "no receiver of alerts is configured: set alerts.receivers".to_owned();
    }
    let mut table = plain_table(&["RECEIVER", "KIND", "LAST TOLD", "ERROR"], 4);
    for receiver in receivers {
        let told = i64::try_from(receiver.told_ms).ok().filter(|ms| *ms > 0).map_or_else(|| "-".to_owned(), wall);
        table.add_row(vec![receiver.name.clone(), receiver.kind.clone(), told, printable(&receiver.error)]);
    }
    render(&table)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn receivers_are_shown_with_what_keeps_them_from_hearing() {
        let receiver =
            |name: &str, told_ms, error: &str| pb::AlertReceiver { name: name.into(), kind: "mail".into(), told_ms, error: error.into() };
        let shown = table(&[receiver("ops", 1_797_854_400_000, ""), receiver("boss", 0, "mail: 550")]);
        let rows: Vec<Vec<&str>> = shown.lines().map(|line| line.split_whitespace().collect()).collect();
        assert_eq!(rows[2], ["boss", "mail", "-", "mail:", "550"]);
        assert!(shown.contains("2026-12-21 12:00:00") && table(&[]).contains("alerts.receivers"), "{shown}");
    }
}
