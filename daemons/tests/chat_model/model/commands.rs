//! Commands that wait for their receivers. A command is named by the number of the step that sent it.

use crate::steps::{Side, User};

/// A RECVACK may be lost above this number of gaps.
const GAPS_MAX: usize = 8;

/// One element for each command and receiver, oldest first, until a syncack covers it.
#[derive(Default)]
pub(crate) struct Commands(Vec<Command>);

struct Command {
    number: usize,
    sender: User,
    receiver: Side,
    state: State,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Waiting,
    /// Waiting, and the node may have forgotten the delivery to which a RECVACK would refer.
    WaitingAfterKill,
    /// A master device has sent a RECVACK, which takes effect soon.
    Received,
    /// The RECVACK may be lost.
    Unknown,
}

impl Commands {
    pub(crate) fn store(&mut self, number: usize, sender: User, receivers: &[Side]) {
        self.0.extend(receivers.iter().map(|&receiver| Command { number, sender, receiver, state: State::Waiting }));
    }

    /// Records the RECVACK of a master device. The number of an ordinary message changes nothing.
    pub(crate) fn recvack(&mut self, receiver: Side, number: usize) {
        // Each gap has at least one command.
        let gaps = self.0.iter().filter(|other| other.receiver == receiver && other.state != State::Received).count();
        for command in self.0.iter_mut().filter(|command| command.receiver == receiver && command.number == number) {
            command.state = match command.state {
                State::Waiting if gaps <= GAPS_MAX => State::Received,
                State::Received => State::Received,
                _ => State::Unknown,
            };
        }
    }

    pub(crate) fn syncack(&mut self, user: User, page: &[usize]) {
        self.0.retain(|command| command.receiver.0 != user || !page.contains(&command.number));
    }

    pub(crate) fn record_kill(&mut self) {
        for command in &mut self.0 {
            command.state = if command.is_waiting() { State::WaitingAfterKill } else { State::Unknown };
        }
    }

    pub(super) fn erase(&mut self, user: User) {
        self.0.retain(|command| command.sender != user && command.receiver.0 != user);
    }

    /// Returns the correct response of `/message/sync` that is closest to `page`. The node may choose the order of the
    /// chats, and whether a RECVACK has taken effect.
    pub(crate) fn expected_page(&self, user: User, page: &[usize], limit: usize) -> Vec<usize> {
        let mut commands: Vec<_> =
            self.for_user(user).filter(|command| command.is_waiting() || page.contains(&command.number)).collect();
        let returned = page.iter().filter_map(|number| commands.iter().find(|command| command.number == *number));
        let chats: Vec<_> = returned.map(|command| command.receiver).collect();
        commands.sort_by_key(|command| chats.iter().position(|side| *side == command.receiver).unwrap_or(usize::MAX));
        commands.iter().take(limit).map(|command| command.number).collect()
    }

    /// Returns the commands in `page` that a RECVACK must remove.
    pub(crate) fn received(&self, user: User, page: &[usize]) -> Vec<usize> {
        let received = self.for_user(user).filter(|command| command.state == State::Received);
        received.map(|command| command.number).filter(|number| page.contains(number)).collect()
    }

    fn for_user(&self, user: User) -> impl Iterator<Item = &Command> {
        self.0.iter().filter(move |command| command.receiver.0 == user)
    }
}

impl Command {
    fn is_waiting(&self) -> bool {
        matches!(self.state, State::Waiting | State::WaitingAfterKill)
    }
}
