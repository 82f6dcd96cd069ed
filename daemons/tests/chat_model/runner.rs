//! Applies steps to the nodes and to the model. After a step, it compares a part of what the step affects.
//!
//! A read must be right at once. Only live messages, the effect of RECVACKs and new personal chats are waited for.

mod changes;
mod commands;
mod connections;
mod expiry;
mod lists;
mod notices;
mod reactions;
mod receipts;
mod settings;
mod syncs;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use anyhow::Context as _;
use serde_json::Value;
use wk_testkit::http::Api;

use self::connections::{Connection, Delivery};
use self::reactions::ReactionTable;
use crate::device::Device;
use crate::mismatch::compare;
use crate::model::Model;
use crate::names::Names;
use crate::nodes::Nodes;
use crate::steps::{
    Filter, GROUPS, LEVELS, Level, MemberRoute, NumberedStep, Paging, Port, Side, Step, Target, USERS, User,
};

const TOKEN: &str = "secret";
/// Deadline for a live message, and for the effect of a RECVACK.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) struct Failure {
    /// The steps up to the one that failed.
    pub(crate) steps: Vec<NumberedStep>,
    pub(crate) error: anyhow::Error,
}

struct Runner<'a> {
    nodes: &'a Nodes,
    names: Names,
    model: Model,
    /// Number of the current step. It also selects the node to ask, and the user to check.
    number: usize,
    client_apis: BTreeMap<User, Api>,
    devices: BTreeMap<(User, Level), Device>,
    connections: BTreeMap<(User, Level), Connection>,
    /// Reactions that each user's phone has fetched.
    reaction_tables: BTreeMap<Side, ReactionTable>,
    /// Messages and commands that a user may get, by the number of their step.
    deliveries: BTreeMap<(User, usize), Delivery>,
    /// Ids of messages, by the number of their step.
    message_ids: BTreeMap<usize, i64>,
    /// Personal chats that are known to exist, as owner and other user.
    personal_chats: BTreeSet<(User, User)>,
    /// Time at which the newest message was acknowledged. Unit: ms since 1970.
    last_message_ms: i64,
    /// Number of kills that the model knows of, including those of other runs.
    kill_count: usize,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:#}", self.error)?;
        self.steps.iter().try_for_each(|(number, step)| write!(f, "\n{number:5} {step:?}"))
    }
}

impl<'a> Runner<'a> {
    async fn start(nodes: &'a Nodes) -> anyhow::Result<Self> {
        let _guard = nodes.delay_kills().await;
        let mut runner = Self {
            nodes,
            names: Names::unique(),
            model: Model::new(),
            number: 0,
            client_apis: BTreeMap::new(),
            devices: BTreeMap::new(),
            connections: BTreeMap::new(),
            reaction_tables: BTreeMap::new(),
            deliveries: BTreeMap::new(),
            message_ids: BTreeMap::new(),
            personal_chats: BTreeSet::new(),
            last_message_ms: 0,
            kill_count: nodes.kill_count(),
        };
        for user in USERS {
            let url = &nodes.endpoint(user as usize).client_api_url;
            runner.client_apis.insert(user, Api::for_user(url, &runner.names.uid(user), TOKEN)?);
            runner.register(user).await?;
        }
        // An erasure finds only the lists of stored channels.
        for group in GROUPS {
            runner.change_members(group, MemberRoute::Channel, &[]).await?;
        }
        Ok(runner)
    }

    async fn step(&mut self, step: &Step) -> anyhow::Result<()> {
        match *step {
            Step::Kill { node, instance } => self.nodes.kill(node, instance).await?,
            Step::ExpireDuringOutage(side, badge, mention, instances) => {
                Box::pin(self.expire_during_outage(side, badge, mention, instances)).await?;
            }
            _ => {}
        }
        let _guard = self.nodes.delay_kills().await;
        self.record_kills();
        match *step {
            Step::Members(group, route, ref users) => self.change_members(group, route, users).await?,
            Step::List(owner, list, route, ref users) => self.change_list(owner, list, route, users).await?,
            Step::Send(side, source, badge, mention) => self.send(side, source, badge, mention).await?,
            Step::SendExpiring(side, badge, mention) => self.send_expiring(side, badge, mention).await?,
            Step::React(side, port, emoji, newer_count) => self.react(side, port, emoji, newer_count).await?,
            Step::Command(side) => self.send_command(side).await?,
            Step::Conversation(side, port, change) => self.change_conversation(side, port, change).await?,
            Step::Settings(side, port, mute, pin) => self.change_settings(side, port, mute, pin).await?,
            Step::Message(side, change, newer_count) => self.change_message(side, change, newer_count).await?,
            Step::Connect(user, level) => self.connect(user, level).await?,
            Step::Disconnect(user, level) => self.disconnect(user, level).await?,
            Step::Sync(user, level, port, paging) => self.sync_device(user, level, port, paging).await?,
            Step::InterruptedSync(user, level, port) => self.sync_device_once(user, level, port).await?,
            Step::Query(user, filter, port, paging) => self.check_list(user, filter, port, paging).await?,
            Step::FetchCommands { user, port, limit, pages } => self.fetch_commands(user, port, limit, pages).await?,
            Step::Erase(user) => self.erase(user).await?,
            Step::Kill { .. } | Step::ExpireDuringOutage(..) | Step::CheckAll => {}
        }
        self.model.permit_notices();
        self.check_after(step).await
    }

    async fn check_after(&self, step: &Step) -> anyhow::Result<()> {
        let users = match *step {
            Step::Members(_, _, ref users) | Step::List(Target::Group(_), _, _, ref users) => {
                if users.is_empty() {
                    USERS.to_vec()
                } else {
                    users.clone()
                }
            }
            Step::Send(side, ..) => side.all_sides().iter().map(|side| side.0).collect(),
            Step::SendExpiring(side, ..) | Step::React(side, ..) | Step::Message(side, ..) => {
                self.check_reactions(side).await?;
                side.all_sides().iter().map(|side| side.0).collect()
            }
            Step::Conversation(side @ Side(user, _), ..) => {
                self.check_receipts(side).await?;
                vec![user]
            }
            Step::Erase(_) | Step::Kill { .. } | Step::ExpireDuringOutage(..) | Step::CheckAll => {
                return self.check_all().await;
            }
            Step::Settings(Side(user, _), ..) => vec![user],
            _ => return Ok(()),
        };
        let user = users[self.number % users.len()];
        // Only this route shows messages to a removed member.
        if matches!(step, Step::Message(..)) {
            self.check_named_chats(user).await?;
        }
        self.check_unread_totals().await?;
        self.check_list(user, Filter::All, Port::Backend, Paging::Whole).await
    }

    async fn check_all(&self) -> anyhow::Result<()> {
        for user in USERS {
            self.check_list(user, Filter::All, Port::Backend, Paging::Whole).await?;
            self.read_settings(user, Port::Backend).await?;
            self.check_channels(user).await?;
            self.check_named_chats(user).await?;
            for side in user.sides().filter(|side| *side == side.chat()) {
                self.check_receipts(side).await?;
                self.check_reader_counts(side).await?;
                self.check_reactions(side).await?;
            }
        }
        self.check_unread_totals().await
    }

    /// Syncs every device, and compares everything.
    async fn finish(&mut self) -> anyhow::Result<()> {
        let _guard = self.nodes.delay_kills().await;
        self.record_kills();
        for user in USERS {
            for level in LEVELS {
                self.sync_device(user, level, Port::Backend, Paging::Whole).await?;
            }
        }
        for user in USERS {
            self.check_remaining_commands(user).await?;
            self.check_idle_sync(user).await?;
        }
        self.check_all().await
    }

    fn record_kills(&mut self) {
        if self.kill_count != self.nodes.kill_count() {
            self.kill_count = self.nodes.kill_count();
            self.model.commands.record_kill();
        }
    }

    fn backend(&self) -> &Api {
        &self.nodes.endpoint(self.number).api
    }

    fn api(&self, user: User, port: Port) -> &Api {
        match port {
            Port::Backend => self.backend(),
            Port::Client => &self.client_apis[&user],
        }
    }

    /// Sends a request that must succeed.
    async fn post(&self, api: &Api, path: &str, body: &Value) -> anyhow::Result<Value> {
        let (status, response) = self.nodes.request(api, path, Some(body)).await?;
        compare("status", format_args!("{path} {body}: {response}"), status, 200)?;
        Ok(response)
    }
}

/// Runs the steps with new users and groups.
pub(crate) async fn run(nodes: &Nodes, steps: &[NumberedStep]) -> Result<(), Failure> {
    let failure = |count: usize, error| Failure { steps: steps[..count].to_vec(), error };
    let mut runner = Runner::start(nodes).await.map_err(|error| failure(steps.len(), error))?;
    for (index, (number, step)) in steps.iter().enumerate() {
        runner.number = *number;
        Box::pin(runner.step(step)).await.map_err(|error| failure(index + 1, error))?;
    }
    runner.finish().await.context("at the end").map_err(|error| failure(steps.len(), error))
}

fn array(value: &Value) -> anyhow::Result<&Vec<Value>> {
    value.as_array().with_context(|| format!("{value} is not an array"))
}

/// Reads a number, which may be written as text. A missing one is 0.
fn integer(value: &Value) -> usize {
    let number = value.as_u64().and_then(|number| number.try_into().ok());
    number.or_else(|| value.as_str()?.parse().ok()).unwrap_or(0)
}
