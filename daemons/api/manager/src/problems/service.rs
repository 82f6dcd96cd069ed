//! `wk.api.v1.Problems` (`proto/wk/api/v1/api.proto`): serves the problems of the overview to `wkctl status`.

use tonic::{Request, Response, Status};
use wk_proto::api::v1::problems_server::{Problems, ProblemsServer};
use wk_proto::api::v1::{ListProblemsReply, ListProblemsRequest, Problem};

use super::Sources;
use super::issues::Issue;
use super::problem_list::list_all;
use super::state_cache::{NodeSnapshot, StateCache};
use crate::lang::Lang;

impl Sources {
    /// Creates the service for the link socket.
    pub fn into_problems_service(self) -> ProblemsServer<Self> {
        ProblemsServer::new(self)
    }
}

#[tonic::async_trait]
impl Problems for Sources {
    async fn list(&self, _: Request<ListProblemsRequest>) -> Result<Response<ListProblemsReply>, Status> {
        // Nothing is cached, because the operator may just have fixed a problem.
        let NodeSnapshot { status, nodes, sample, .. } = StateCache::new(self.clone()).refresh().await;
        let issues = list_all(Lang::English, self.config.node.0.into(), status.as_deref(), &sample, nodes.as_deref());
        Ok(Response::new(ListProblemsReply {
            problems: issues.into_iter().map(issue_to_proto).collect(),
            incomplete: nodes.is_none() || sample.reports.is_empty(),
        }))
    }
}

fn issue_to_proto(Issue { key, node, is_urgent, title, text, .. }: Issue) -> Problem {
    Problem { key: key.to_string(), node, critical: is_urgent, title, text }
}
