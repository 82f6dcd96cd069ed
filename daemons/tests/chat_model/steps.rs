//! Steps of a run. Every step is valid in every state, so any subset of a run is a run too.

pub(crate) const USERS: [User; 4] = [User::Ann, User::Ben, User::Cat, User::Dan];
pub(crate) const GROUPS: [Group; 2] = [Group::Team, Group::Club];
pub(crate) const LEVELS: [Level; 2] = [Level::Master, Level::Slave];
pub(crate) const CLUSTER_INSTANCE: &str = "cluster@0";
pub(crate) const INSTANCES: [&str; 6] =
    ["api@0", CLUSTER_INSTANCE, "gateway@0", "worker.user@0", "worker.channel@0", "worker.push@0"];
/// Ends of mutes. Unit: s since 1970.
pub(crate) const PAST_S: i64 = 1_500_000_000;
pub(crate) const FUTURE_S: i64 = 9_000_000_000;

/// A step with its position among all steps of its seed.
pub(crate) type NumberedStep = (usize, Step);

#[derive(Debug, Clone)]
pub(crate) enum Step {
    Members(Group, MemberRoute, Vec<User>),
    List(Target, List, ListRoute, Vec<User>),
    Send(Side, Source, Badge, Mention),
    /// The backend sends a message with the shortest `expire`. The step ends when the message is gone.
    SendExpiring(Side, Badge, Mention),
    /// Like `SendExpiring`, but these instances are down on all nodes when the message expires.
    ExpireDuringOutage(Side, Badge, Mention, &'static [&'static str]),
    /// The user reacts to the message that has this many newer ones. An empty emoji clears the reaction.
    React(Side, Port, &'static str, usize),
    /// The backend sends a command in the user's name.
    Command(Side),
    /// The user changes their conversation.
    Conversation(Side, Port, ConversationChange),
    /// The user sets `muted_until`, `pinned_at`, or both.
    Settings(Side, Port, Option<i64>, Option<i64>),
    /// The backend changes the message that has this many newer ones.
    Message(Side, MessageChange, usize),
    /// The device logs in, and syncs.
    Connect(User, Level),
    Disconnect(User, Level),
    /// Incremental sync of a device.
    Sync(User, Level, Port, Paging),
    /// Like `Sync`, but the device does not continue after a cut response.
    InterruptedSync(User, Level, Port),
    /// Reads a list without the state of a device.
    Query(User, Filter, Port, Paging),
    /// Fetches and acknowledges pages of commands.
    FetchCommands {
        user: User,
        port: Port,
        limit: usize,
        pages: usize,
    },
    Erase(User),
    Kill {
        node: usize,
        instance: &'static str,
    },
    /// Compares the lists of all users and the receipts of all chats.
    CheckAll,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum User {
    Ann,
    Ben,
    Cat,
    Dan,
    /// Takes no steps. It replaces the last user on an allow list who is erased.
    System,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Group {
    Team,
    Club,
}

/// A channel as a request names it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Target {
    Group(Group),
    Person(User),
}

/// One user's side of a chat.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Side(pub(crate) User, pub(crate) Target);

/// Each user has one device of each level. The number is also its device flag.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Level {
    Slave = 0,
    Master = 1,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MemberRoute {
    Add,
    AddWithReset,
    Channel,
    ChannelWithReset,
    Remove,
    RemoveAll,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum List {
    Deny,
    Allow,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ListRoute {
    Add,
    Set,
    Remove,
    RemoveAll,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Source {
    Backend,
    Device(Level),
    /// A SEND with syncOnce, which is stored like any other message.
    SyncOnce(Level),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Badge {
    RedDot,
    Silent,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mention {
    Nobody,
    /// Both may be the same user.
    Users([User; 2]),
    All,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Port {
    Backend,
    Client,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ConversationChange {
    ClearUnread,
    SetUnread(usize),
    MarkUnread(usize),
    /// `read_to_msg_seq`, this far below the last sequence.
    ReadAllBut(usize),
    Delete,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MessageChange {
    Edit(Mention),
    Recall,
    Delete,
    /// Deletes the message and all older ones.
    Clear,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Filter {
    All,
    OnlyUnread,
    WithoutGroups,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Paging {
    Whole,
    Pages,
}

impl Step {
    pub(crate) fn is_slow(&self) -> bool {
        matches!(self, Self::Erase(_) | Self::Kill { .. } | Self::ExpireDuringOutage(..))
    }
}

impl User {
    /// The user's side of every possible chat.
    pub(crate) fn sides(self) -> impl Iterator<Item = Side> {
        Target::all().filter(move |target| *target != Target::Person(self)).map(move |target| Side(self, target))
    }
}

impl Mention {
    pub(crate) fn includes(self, user: User) -> bool {
        self == Self::All || matches!(self, Self::Users(users) if users.contains(&user))
    }
}

impl Target {
    pub(crate) fn all() -> impl Iterator<Item = Self> {
        GROUPS.map(Self::Group).into_iter().chain(USERS.map(Self::Person))
    }

    pub(crate) fn channel_type(self) -> u8 {
        match self {
            Self::Person(_) => 1,
            Self::Group(_) => 2,
        }
    }

    pub(crate) fn is_group(self) -> bool {
        matches!(self, Self::Group(_))
    }
}

impl Side {
    /// All sides of this chat. For a group, these include the users who are not members.
    pub(crate) fn all_sides(self) -> Vec<Self> {
        match self {
            Self(user, Target::Person(peer)) => vec![self, Self(peer, Target::Person(user))],
            Self(_, group) => USERS.map(|user| Self(user, group)).to_vec(),
        }
    }

    /// Identifies the chat: it is the same for all sides.
    pub(crate) fn chat(self) -> Self {
        self.all_sides().into_iter().fold(self, Self::min)
    }
}
