//! Sends, fetches and acknowledges commands.

use std::time::Duration;

use anyhow::Context as _;
use serde_json::json;
use wk_testkit::poll::{Attempt, Poller};

use super::connections::Delivery;
use super::{DELIVERY_TIMEOUT, Runner, array, integer};
use crate::mismatch::{Mismatch, compare};
use crate::steps::{Port, Side, Source, User};

const LIMIT_MAX: usize = 10_000;

struct Page {
    numbers: Vec<usize>,
    last_seq: Option<usize>,
}

impl Runner<'_> {
    pub(super) async fn send_command(&mut self, side: Side) -> anyhow::Result<()> {
        self.send_from_backend(side, &json!({"sync_once": 1}), b"{}", 0).await?;
        let receivers = self.model.receivers(side);
        self.model.commands.store(self.number, side.0, &receivers);
        self.expect_deliveries(side, Source::Backend, Delivery::Command);
        Ok(())
    }

    pub(super) async fn fetch_commands(
        &mut self,
        user: User,
        port: Port,
        limit: usize,
        pages: usize,
    ) -> anyhow::Result<()> {
        for _ in 0..pages {
            let page = self.check_command_page(user, port, limit).await?;
            let Some(last_seq) = page.last_seq else { break };
            let body = json!({"uid": self.names.uid(user), "last_message_seq": last_seq});
            self.post(self.api(user, port), "/message/syncack", &body).await?;
            self.model.commands.syncack(user, &page.numbers);
        }
        Ok(())
    }

    /// Waits until the RECVACKs have removed their commands, and no others. Only for the end of a run: a later syncack
    /// could mean one of these responses.
    pub(super) async fn check_remaining_commands(&self, user: User) -> anyhow::Result<()> {
        let attempt = async || {
            let page = self.check_command_page(user, Port::Backend, LIMIT_MAX).await?;
            let received = self.model.commands.received(user, &page.numbers);
            Ok(Attempt::from(compare("commands after their RECVACK", user, received, Vec::new())))
        };
        let poller = Poller::new(DELIVERY_TIMEOUT).every(Duration::from_millis(200));
        poller.poll(attempt).await.context(Mismatch("commands"))
    }

    async fn check_command_page(&self, user: User, port: Port, limit: usize) -> anyhow::Result<Page> {
        let body = json!({"uid": self.names.uid(user), "limit": limit});
        let response = self.post(self.api(user, port), "/message/sync", &body).await?;
        let commands = array(&response)?;
        let numbers: Vec<_> = commands.iter().map(|command| integer(&command["client_msg_no"])).collect();
        compare("commands", user, &numbers, &self.model.commands.expected_page(user, &numbers, limit))?;
        Ok(Page { numbers, last_seq: commands.last().map(|command| integer(&command["message_seq"])) })
    }
}
