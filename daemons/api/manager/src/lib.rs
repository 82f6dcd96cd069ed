//! The manager: pages and alerts for operators. [`pages`] serves the web pages, [`history`] keeps the node's history,
//! [`prometheus_charts`] queries metrics, [`alerts`] sends messages. The accounts of operators and the audit log of
//! their actions are in `wk-business`.

pub mod alerts;
pub mod history;
pub mod limits;
pub mod pages;
pub mod prometheus_charts;
