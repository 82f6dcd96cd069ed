//! The manager: pages and alerts for operators. [`pages`] serves the web pages, and [`alerts`] sends messages. Both use
//! [`problems`], which finds what needs an operator. [`history`] keeps the node's history, and [`prometheus_charts`]
//! queries metrics. The accounts of operators and the audit log of their actions are in `wk-business`.

pub mod alerts;
pub mod history;
pub mod lang;
pub mod limits;
pub mod names;
pub mod pages;
pub mod problems;
pub mod prometheus_charts;
pub mod supervisor_client;
