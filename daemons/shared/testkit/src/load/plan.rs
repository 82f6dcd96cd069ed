//! Participants of a load: users, connections, channels and their members.

use std::collections::BTreeSet;
use std::time::Duration;

use wk_types::Bucket;

use crate::TEST_TIMEOUT;

/// Random number generator (splitmix64). The same seed gives the same numbers on every machine.
#[derive(Debug, Clone)]
pub struct Rng(u64);

impl Rng {
    /// Creates a generator.
    pub fn new(seed: u64) -> Self {
        Self(seed)
    }

    /// The next number.
    pub fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// A number below `bound` (which is not 0).
    pub fn below(&mut self, bound: usize) -> usize {
        usize::try_from(self.next_u64() % bound as u64).unwrap_or(0)
    }

    /// Puts the items in a random order.
    pub fn shuffle<T>(&mut self, items: &mut [T]) {
        for index in (1..items.len()).rev() {
            items.swap(index, self.below(index + 1));
        }
    }
}

/// Protocol of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    /// Binary protocol of this version over TCP.
    Binary(u8),
    /// JSON-RPC over WebSocket.
    Json,
}

/// One connection.
#[derive(Debug, Clone)]
pub struct ConnSpec {
    /// Index of the user.
    pub user: usize,
    /// Device class of the login.
    pub device_flag: u8,
    /// Protocol and transport.
    pub protocol: Protocol,
    /// The connection logs in and then never reads. It has no guarantees, and may be closed.
    pub is_stuck: bool,
}

/// One channel.
#[derive(Debug, Clone)]
pub enum ChannelSpec {
    /// Two users.
    Person(usize, usize),
    /// A group.
    Group {
        /// Channel id.
        id: String,
        /// Users with a connection.
        members: Vec<usize>,
        /// Uids of the members without a connection.
        offline_members: Vec<String>,
    },
}

impl ChannelSpec {
    /// Whether the user with this index is a member.
    pub fn has_member(&self, user: usize) -> bool {
        match self {
            Self::Person(a, b) => *a == user || *b == user,
            Self::Group { members, .. } => members.contains(&user),
        }
    }

    /// First user of the channel.
    pub fn first_member(&self) -> usize {
        match self {
            Self::Person(a, _) => *a,
            Self::Group { members, .. } => members.first().copied().unwrap_or(0),
        }
    }
}

/// Plan of a load. A *source* is a connection, or a backend that sends through the API. Backends are numbered after
/// the connections.
#[derive(Debug, Clone)]
pub struct LoadPlan {
    /// Uids. Other fields refer to a user by its index here.
    pub users: Vec<String>,
    /// Connections. Each is a source.
    pub conns: Vec<ConnSpec>,
    /// Channels. Records refer to a channel by its index here.
    pub channels: Vec<ChannelSpec>,
    /// Number of sources that send through the API.
    pub backend_count: usize,
    /// Connections may end. Clients then reconnect, and repeat their unanswered messages.
    pub allows_reconnect: bool,
    /// After a reconnect, clients also read the history, so that no message may be missing.
    pub fetches_missed: bool,
    /// A client sends a refused message again until it is acknowledged.
    pub repeats_refused: bool,
    /// Each stored message must reach a webhook sink.
    pub expects_webhooks: bool,
    /// Token that the load stores for all users. Empty: each login has a signed token.
    pub token: String,
    /// Number of closed sets of users whose conversations a storm checks beside this load.
    pub model_workload_count: usize,
    /// Mean time between two sends of one connection.
    pub send_interval: Duration,
    /// Largest number of unanswered messages on one connection.
    pub in_flight_max: usize,
    /// Time for which a backend repeats a request without an answer.
    pub retry_timeout: Duration,
}

/// Number of participants.
struct PlanSize {
    users: usize,
    conns: usize,
    person_channels: usize,
    groups: usize,
    backends: usize,
    model_workloads: usize,
}

impl LoadPlan {
    /// 64 connections of 48 users (16 of them with two devices), 120 person channels, 80 groups, 2 backends. They send
    /// about 1,600 messages per second, which does not saturate the machine. So any pause comes from the server, not
    /// from overload.
    pub fn new(seed: u64) -> Self {
        let size = PlanSize { users: 48, conns: 64, person_channels: 120, groups: 80, backends: 2, model_workloads: 6 };
        Self::with_size(seed, &size, Duration::from_millis(40))
    }

    /// About a fifth of [`LoadPlan::new`], for a machine that runs three nodes.
    pub fn small(seed: u64) -> Self {
        let size = PlanSize { users: 15, conns: 20, person_channels: 24, groups: 12, backends: 1, model_workloads: 1 };
        Self { allows_reconnect: true, fetches_missed: true, ..Self::with_size(seed, &size, Duration::from_millis(60)) }
    }

    /// 32 connections that send about 1,000 messages per second to 36 channels, without waiting for responses.
    pub fn open_loop(seed: u64) -> Self {
        let size = PlanSize { users: 24, conns: 32, person_channels: 24, groups: 12, backends: 1, model_workloads: 0 };
        Self { in_flight_max: usize::MAX, ..Self::with_size(seed, &size, Duration::from_millis(30)) }
    }

    fn with_size(seed: u64, size: &PlanSize, send_interval: Duration) -> Self {
        let user_count = size.users;
        let mut rng = Rng::new(seed);
        let users = (0..user_count).map(|n| format!("u{n}")).collect();
        let conns = (0..size.conns)
            .map(|n| ConnSpec {
                user: n % user_count,
                device_flag: u8::from(n >= user_count),
                protocol: if n % 5 == 4 {
                    Protocol::Json
                } else {
                    Protocol::Binary(u8::try_from(2 + n % 5 + n / 5 % 2).unwrap_or(5))
                },
                is_stuck: false,
            })
            .collect();
        let mut pairs: BTreeSet<(usize, usize)> =
            (0..user_count).map(|a| (a.min((a + 1) % user_count), a.max((a + 1) % user_count))).collect();
        while pairs.len() < size.person_channels {
            let a = rng.below(user_count);
            let b = rng.below(user_count);
            if a != b {
                pairs.insert((a.min(b), a.max(b)));
            }
        }
        let mut channels: Vec<ChannelSpec> = pairs.into_iter().map(|(a, b)| ChannelSpec::Person(a, b)).collect();
        for n in 0..size.groups {
            let mut shuffled: Vec<usize> = (0..user_count).collect();
            rng.shuffle(&mut shuffled);
            let members = shuffled.into_iter().take(3 + rng.below(6)).collect();
            let offline_members = (0..rng.below(3)).map(|m| format!("away{n}x{m}")).collect();
            channels.push(ChannelSpec::Group { id: format!("g{n}"), members, offline_members });
        }
        Self {
            conns,
            backend_count: size.backends,
            expects_webhooks: true,
            model_workload_count: size.model_workloads,
            send_interval,
            in_flight_max: 2,
            ..Self::closed_loop(users, channels)
        }
    }

    /// Each user has one connection, and sends without a pause, with up to four messages in flight.
    pub fn closed_loop(users: Vec<String>, channels: Vec<ChannelSpec>) -> Self {
        let conn = |user| ConnSpec { user, device_flag: 0, protocol: Protocol::Binary(5), is_stuck: false };
        Self {
            conns: (0..users.len()).map(conn).collect(),
            users,
            channels,
            backend_count: 0,
            allows_reconnect: false,
            fetches_missed: false,
            repeats_refused: false,
            expects_webhooks: false,
            token: String::new(),
            model_workload_count: 0,
            send_interval: Duration::ZERO,
            in_flight_max: 4,
            retry_timeout: TEST_TIMEOUT,
        }
    }

    /// Senders that each write to one receiver, who is offline. Pair `n` is source `n` and channel `n`, and has the
    /// uids of [`pair_uids`].
    pub fn pairs(count: usize) -> Self {
        let (senders, receivers): (Vec<_>, Vec<_>) = (0..count).map(pair_uids).unzip();
        // The history is read as the first user of a channel.
        let channels = (0..count).map(|pair| ChannelSpec::Person(count + pair, pair)).collect();
        let mut plan = Self::closed_loop([senders, receivers].concat(), channels);
        plan.conns.truncate(count);
        plan
    }

    /// 24 users who are all online. Each writes to three others, and to the group of all.
    pub fn chat() -> Self {
        const USERS: usize = 24;
        let neighbours = (0..USERS).map(|user| ChannelSpec::Person(user, (user + 1) % USERS));
        let opposites = (0..USERS / 2).map(|user| ChannelSpec::Person(user, user + USERS / 2));
        let members = (0..USERS).collect();
        let group = ChannelSpec::Group { id: "everybody".into(), members, offline_members: Vec::new() };
        let users = (0..USERS).map(|user| format!("s{user}")).collect();
        Self::closed_loop(users, neighbours.chain(opposites).chain([group]).collect())
    }

    /// Two users in one group for each shard. Group `n` and its users are in shard `n`, so they need no other one.
    pub fn per_shard(shard_count: u16) -> Self {
        let mut users = Vec::new();
        let mut channels = Vec::new();
        for shard in 0..shard_count {
            let id = name_in_shard("g", shard, shard_count);
            let members = vec![users.len(), users.len() + 1];
            channels.push(ChannelSpec::Group { id, members, offline_members: Vec::new() });
            users.extend(["left", "right"].map(|prefix| name_in_shard(prefix, shard, shard_count)));
        }
        Self::closed_loop(users, channels)
    }

    /// Adds a user whose only connection never reads, as a member of every fourth group.
    pub fn add_stuck_user(&mut self) {
        let user = self.users.len();
        self.users.push("stuck".into());
        self.conns.push(ConnSpec { user, device_flag: 0, protocol: Protocol::Binary(5), is_stuck: true });
        let groups = self.channels.iter_mut().filter_map(|c| match c {
            ChannelSpec::Group { members, .. } => Some(members),
            ChannelSpec::Person(..) => None,
        });
        for members in groups.step_by(4) {
            members.push(user);
        }
    }

    /// Number of connections and backends.
    pub fn source_count(&self) -> usize {
        self.conns.len() + self.backend_count
    }

    /// Returns channel id and type as `user` sees them.
    pub fn channel_for_user(&self, channel: usize, user: usize) -> (String, u8) {
        match &self.channels[channel] {
            ChannelSpec::Person(a, b) => (self.users[if *a == user { *b } else { *a }].clone(), 1),
            ChannelSpec::Group { id, .. } => (id.clone(), 2),
        }
    }

    /// The channels a user can send to.
    pub fn user_channels(&self, user: usize) -> Vec<usize> {
        (0..self.channels.len()).filter(|&c| self.channels[c].has_member(user)).collect()
    }

    /// Returns the connections that must receive a message from `source` to `channel`: all connections of all members,
    /// except for the sending one.
    pub fn receivers(&self, channel: usize, source: usize) -> impl Iterator<Item = usize> + '_ {
        let channel = &self.channels[channel];
        (0..self.conns.len())
            .filter(move |&n| n != source && !self.conns[n].is_stuck && channel.has_member(self.conns[n].user))
    }

    /// Whether a channel's messages also go to a connection that never reads.
    pub fn has_stuck_member(&self, channel: usize) -> bool {
        self.conns.iter().any(|c| c.is_stuck && self.channels[channel].has_member(c.user))
    }
}

/// Uids of the sender and of the receiver of a pair.
pub fn pair_uids(pair: usize) -> (String, String) {
    (format!("left{pair}"), format!("right{pair}"))
}

/// Returns a uid or group id that begins with `prefix`, and belongs to this shard.
pub fn name_in_shard(prefix: &str, shard: u16, shard_count: u16) -> String {
    let mut names = (0_u32..).map(|number| format!("{prefix}{number}"));
    names.find(|name| Bucket::for_key(name).index() % shard_count == shard).unwrap_or_default()
}
