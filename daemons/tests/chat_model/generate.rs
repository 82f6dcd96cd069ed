//! Turns a seed into steps. Some users and one group are preferred, so that steps often meet in one conversation.

use wk_testkit::load::plan::Rng;

use crate::steps::{
    Badge, CLUSTER_INSTANCE, ConversationChange, FUTURE_S, Filter, Group, INSTANCES, LEVELS, List, ListRoute,
    MemberRoute, Mention, MessageChange, PAST_S, Paging, Port, Side, Source, Step, Target, USERS, User,
};

/// Kinds of steps with their weights.
const KINDS: &[(usize, MakeStep)] = &[
    (28, Generator::send),
    (9, Generator::members),
    (8, Generator::list),
    (14, Generator::conversation),
    (6, Generator::settings),
    (6, Generator::message),
    (10, |g| Step::React(g.side(), g.port(), g.pick(&["👍", "👍", "🎉", ""]), g.pick(&[0, 0, 1, 2]))),
    (1, |g| Step::SendExpiring(g.side(), g.pick(&[Badge::RedDot, Badge::Silent]), g.mention())),
    (9, |g| Step::Command(g.side())),
    (2, |g| Step::Connect(g.user(), g.pick(&LEVELS))),
    (6, |g| Step::Disconnect(g.user(), g.pick(&LEVELS))),
    (12, |g| Step::Sync(g.user(), g.pick(&LEVELS), g.port(), g.paging())),
    (3, |g| Step::InterruptedSync(g.user(), g.pick(&LEVELS), g.port())),
    (3, Generator::query),
    (3, Generator::fetch_commands),
    (1, |_| Step::CheckAll),
];

type MakeStep = fn(&mut Generator) -> Step;

struct Generator(Rng);

impl Generator {
    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.0.below(choices.len())]
    }

    fn user(&mut self) -> User {
        self.pick(&[User::Ann, User::Ann, User::Ben, User::Ben, User::Cat, User::Dan])
    }

    fn users(&mut self, counts: &[usize]) -> Vec<User> {
        let mut users = USERS.to_vec();
        self.0.shuffle(&mut users);
        users.truncate(self.pick(counts));
        users
    }

    fn group(&mut self) -> Group {
        self.pick(&[Group::Team, Group::Team, Group::Team, Group::Club])
    }

    fn side(&mut self) -> Side {
        let user = self.user();
        let peer = self.user();
        let is_group = peer == user || self.pick(&[true, false]);
        Side(user, if is_group { Target::Group(self.group()) } else { Target::Person(peer) })
    }

    fn port(&mut self) -> Port {
        self.pick(&[Port::Backend, Port::Backend, Port::Client])
    }

    fn paging(&mut self) -> Paging {
        self.pick(&[Paging::Whole, Paging::Whole, Paging::Whole, Paging::Pages])
    }

    fn send(&mut self) -> Step {
        let source = match self.0.below(10) {
            0 => Source::SyncOnce(self.pick(&LEVELS)),
            1..4 => Source::Device(self.pick(&LEVELS)),
            _ => Source::Backend,
        };
        Step::Send(self.side(), source, self.pick(&[Badge::RedDot, Badge::RedDot, Badge::Silent]), self.mention())
    }

    fn mention(&mut self) -> Mention {
        let named = Mention::Users([self.user(), self.user()]);
        self.pick(&[Mention::Nobody, Mention::Nobody, named, named, Mention::All])
    }

    fn members(&mut self) -> Step {
        use MemberRoute::{Add, AddWithReset, Channel, ChannelWithReset, Remove, RemoveAll};
        let route = self.pick(&[Add, Add, Add, AddWithReset, Channel, ChannelWithReset, Remove, Remove, RemoveAll]);
        let users = match route {
            RemoveAll => Vec::new(),
            Remove => self.users(&[1, 1, 2]),
            _ => self.users(&[1, 2, 3, 4]),
        };
        Step::Members(self.group(), route, users)
    }

    fn list(&mut self) -> Step {
        let route = self.pick(&[ListRoute::Add, ListRoute::Set, ListRoute::Remove, ListRoute::RemoveAll]);
        let users = match route {
            ListRoute::RemoveAll => Vec::new(),
            ListRoute::Set => self.users(&[0, 1, 2]),
            _ => self.users(&[1, 1, 2]),
        };
        Step::List(self.side().1, self.pick(&[List::Deny, List::Deny, List::Allow]), route, users)
    }

    fn conversation(&mut self) -> Step {
        use ConversationChange::{ClearUnread, Delete, MarkUnread, ReadAllBut, SetUnread};
        let count = self.pick(&[0, 1, 1, 2, 3, 7]);
        let change = self.pick(&[ClearUnread, SetUnread(count), MarkUnread(count), ReadAllBut(count), Delete]);
        Step::Conversation(self.side(), self.port(), change)
    }

    fn settings(&mut self) -> Step {
        let mute = Some(self.pick(&[0, 0, PAST_S, FUTURE_S, -1]));
        let pin = Some(self.pick(&[0, 0, 1, PAST_S]));
        let (muted_until, pinned_at) = self.pick(&[(mute, None), (None, pin), (mute, pin)]);
        Step::Settings(self.side(), self.port(), muted_until, pinned_at)
    }

    fn message(&mut self) -> Step {
        use MessageChange::{Clear, Delete, Edit, Recall};
        let edit = Edit(self.mention());
        Step::Message(
            self.side(),
            self.pick(&[edit, edit, Recall, Delete, Delete, Delete, Clear]),
            self.pick(&[0, 0, 1, 2, 4]),
        )
    }

    fn query(&mut self) -> Step {
        let filter = self.pick(&[Filter::All, Filter::OnlyUnread, Filter::OnlyUnread, Filter::WithoutGroups]);
        Step::Query(self.user(), filter, self.port(), self.pick(&[Paging::Whole, Paging::Pages]))
    }

    fn fetch_commands(&mut self) -> Step {
        let limit = self.pick(&[1, 2, 3, 50]);
        Step::FetchCommands { user: self.user(), port: self.port(), limit, pages: self.pick(&[1, 2, 3]) }
    }

    fn slow_step(&mut self) -> Step {
        match self.0.below(3) {
            0 => Step::Erase(self.user()),
            1 => Step::Kill { node: self.0.below(3), instance: self.pick(&INSTANCES) },
            _ => self.outage(),
        }
    }

    fn outage(&mut self) -> Step {
        let index = self.0.below(INSTANCES.len());
        let instances: &[&str] = match self.0.below(5) {
            0 => &INSTANCES[index..=index],
            1 | 2 => &INSTANCES,
            _ => &[CLUSTER_INSTANCE],
        };
        let badge = self.pick(&[Badge::RedDot, Badge::RedDot, Badge::Silent]);
        Step::ExpireDuringOutage(self.side(), badge, self.mention(), instances)
    }
}

/// Returns the endless steps of a seed. About one in `slow_every` is an erasure or a kill; with 0, none is.
pub(crate) fn generate(seed: u64, slow_every: usize) -> impl Iterator<Item = Step> {
    let mut generator = Generator(Rng::new(seed));
    // Each seed has its own mix.
    let mut mix = Vec::new();
    for (weight, make_step) in KINDS {
        mix.extend(std::iter::repeat_n(*make_step, weight * generator.pick(&[1, 2, 4])));
    }
    let first = Step::Members(Group::Team, MemberRoute::Add, vec![User::Ann, User::Ben, User::Cat]);
    std::iter::once(first).chain(std::iter::repeat_with(move || {
        let is_slow = slow_every > 0 && generator.0.below(slow_every) == 0;
        if is_slow { generator.slow_step() } else { generator.pick(&mix)(&mut generator) }
    }))
}
