//! The manager: pages and alerts for operators. [`pages`] serves the web pages, [`past`] keeps the node's history, [`charts`] draws metrics,
//! [`alerts`] sends messages. The accounts of operators and the ledger (audit log) of their actions are in `wk-business`.

pub mod alerts;
pub mod charts;
pub mod limits;
pub mod pages;
pub mod past;
