//! Prints the plan of a dry run.

use wk_proto::supervisor::v1 as pb;
use wk_types::Exit;

use crate::cli::OutputFormat;
use crate::failure::Failure;
use crate::json;
use crate::report;

/// Prints a plan. If the operation would be refused, returns the refusal.
pub(crate) fn print(reply: &pb::PlanReply, output: OutputFormat) -> Result<Exit, Failure> {
    if reply.code != 0 {
        return Err(Failure::with_code(reply.code, reply.message.clone()));
    }
    let names = reply.steps.iter().map(|s| s.action.as_str()).collect();
    json::print(output, &json::to_value(reply), names, || report::plan_table(reply))
}
