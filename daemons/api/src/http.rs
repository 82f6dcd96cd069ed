//! HTTP for programs: [`routes`] decode a request, make one call and encode the answer. [`auth`] and [`readiness`] are
//! middleware for them. [`internal_api`] handles requests from other processes of the node.

pub mod auth;
mod cross_origin;
pub mod internal_api;
pub(crate) mod outage;
pub mod readiness;
pub mod routes;
