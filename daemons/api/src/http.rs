//! HTTP for programs: [`routes`] decode a request, make one call and encode the answer. [`auth`] and [`status`] are middleware for them. [`inside`]
//! handles requests from other processes of the node.

pub mod auth;
mod foreign;
pub mod inside;
pub mod routes;
pub mod status;
