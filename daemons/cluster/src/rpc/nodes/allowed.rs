//! Decides whether the list of nodes can be changed now, and explains why not.

use std::time::Duration;

use wk_types::NodeId;

use crate::limits::{AWAY_AFTER, THIN_AGAIN};
use crate::node::members::{Change, Member, Members};
use crate::node::takeover::loss;
use crate::peer::Seen;

/// Change that makes the clients of a node reconnect, because its network is too slow. `None`: node `us` does not serve, or these clients were
/// already made to reconnect recently. `last`: time since that happened.
pub(super) fn too_thin(members: &Members, us: NodeId, member: &Member, seen: &Seen, last: Option<Duration>) -> Option<Change> {
    let may = members.home() == Some(us) && member.id != us && last.is_none_or(|last| last > THIN_AGAIN);
    may.then(|| loss(member, seen)).flatten()
}

/// Voters of a group that would have no majority if only the nodes in `stays` remained.
fn too_few(votes: &[Vec<NodeId>], stays: impl Fn(NodeId) -> bool) -> Option<&[NodeId]> {
    // A new copy does not know its voters yet.
    let mut known = votes.iter().filter(|voters| !voters.is_empty());
    known.find(|voters| voters.iter().filter(|id| stays(**id)).count() <= voters.len() / 2).map(Vec::as_slice)
}

/// Explains why nothing can be changed now. `here`: whether a node is reachable.
pub(super) fn stands_still(votes: &[Vec<NodeId>], here: impl Fn(NodeId) -> bool) -> Option<String> {
    let voters = too_few(votes, &here)?;
    let away: Vec<String> = voters.iter().filter(|id| !here(**id)).map(NodeId::to_string).collect();
    Some(format!(
        "too few nodes are there to change anything: of the {} that decide these are away: {}. Bring them back. If they are lost for good: `wkctl backup` \
         on a node that is left, then `wkctl restore` on a new machine",
        voters.len(),
        away.join(", ")
    ))
}

/// Explains why a node cannot be removed now: without it, a group would have no majority. Voters that were removed but are still in a group do not
/// count. `here`: whether a node is reachable.
pub(super) fn is_needed(members: &Members, id: NodeId, votes: &[Vec<NodeId>], here: impl Fn(NodeId) -> bool) -> Option<String> {
    let stays = |other: NodeId| other != id && members.get(other).is_some() && here(other);
    let voters = too_few(votes, stays)?;
    let away = voters.iter().find(|other| members.get(**other).is_some() && !here(**other));
    Some(match away {
        Some(away) => format!(
            "nothing would be stored any more without node {id}, because node {away} is away: bring that one back, or take it out first with `wkctl nodes \
             remove {away}`"
        ),
        None => {
            format!("node {id} is still needed, because the previous node is still being removed: try again in some seconds")
        }
    })
}

/// Explains why no other node can serve now. `here`: whether a node is reachable.
pub(super) fn no_other_serves(members: &Members, here: impl Fn(NodeId) -> bool) -> Option<String> {
    let mut why = Vec::new();
    for other in members.voters().into_iter().filter(|id| Some(*id) != members.home()).filter_map(|id| members.get(id)) {
        let id = other.id;
        match (here(id), other.drained) {
            (true, false) => return None,
            (true, true) => why.push(format!("node {id} is not to, until `wkctl nodes resume {id}`")),
            (false, _) => why.push(format!("node {id} is away")),
        }
    }
    Some(if why.is_empty() { "it takes three nodes with whole copies".to_owned() } else { why.join("; ") })
}

/// First member that is not reachable. The program version of such a member is unknown.
pub(super) fn away(members: &Members, seen: impl Fn(NodeId) -> Seen) -> Option<&Member> {
    members.list().iter().find(|member| seen(member.id).silent.is_none_or(|silent| silent > AWAY_AFTER))
}

#[cfg(test)]
mod tests {
    use wk_proto::peer::v1::State;

    use super::*;

    #[test]
    fn clients_behind_a_thin_line_are_given_up_by_the_node_that_serves_and_not_again_at_once() {
        let [one, two] = [1, 2].map(NodeId);
        let of = |id| Member { id, address: "a:1".into(), born: 1, whole: false, drained: false, losses: 0 };
        let mut members = Members::default();
        assert!(members.apply(Change::Join { first: of(one), new: of(two) }));
        let ask = |members: &Members, us, id, losses, last: Option<u64>| {
            let seen = Seen { said: Some(State { losses, ..State::default() }), ..Seen::default() };
            too_thin(members, us, members.get(id).unwrap(), &seen, last.map(Duration::from_secs))
        };
        let lose = |losses| Some(Change::Lose { node: two, losses });
        assert_eq!(
            [ask(&members, one, one, 0, None), ask(&members, two, one, 0, None), ask(&members, two, two, 0, None)],
            [const { None }; 3]
        );
        assert_eq!(ask(&members, one, two, 0, None), lose(1));
        assert!(members.apply(lose(1).unwrap()) && !members.apply(lose(1).unwrap()), "a repeated change is ignored");
        assert_eq!(ask(&members, one, two, 0, None), None, "its new clients are not there yet");
        assert_eq!([59, 61].map(|last| ask(&members, one, two, 1, Some(last))), [None, lose(2)]);
    }

    #[test]
    fn a_node_is_taken_out_when_the_others_can_do_without() {
        let [one, two, three, four, five] = [1, 2, 3, 4, 5].map(NodeId);
        let mut members = Members::sample(5);
        let (all, few) = (vec![vec![one, two, three, four, five]], vec![vec![], vec![one], vec![one, two, three]]);
        assert_eq!(is_needed(&members, five, &all, |_| true), None);
        assert_eq!(is_needed(&members, five, &all, |id| id != five && id != four), None, "it is away itself");
        assert!(is_needed(&members, three, &all, |id| id != five && id != four).unwrap().contains("wkctl nodes remove 4"));
        assert_eq!(is_needed(&members, four, &few, |id| id != two), None, "it has no vote");
        assert_eq!(no_other_serves(&members, |id| id == five), None);
        assert!(members.apply(Change::Drain { node: five, drained: true }));
        let why = no_other_serves(&members, |id| id == five).unwrap();
        assert_eq!(why, "node 2 is away; node 3 is away; node 4 is away; node 5 is not to, until `wkctl nodes resume 5`");
        assert_eq!(no_other_serves(&Members::default(), |_| true).unwrap(), "it takes three nodes with whole copies");
        assert!(members.apply(Change::Leave(five)) && members.apply(Change::Leave(four)));
        assert!(is_needed(&members, three, &all, |_| true).unwrap().contains("try again"));
        assert_eq!(stands_still(&few, |id| id != two), None);
        assert!(stands_still(&few, |id| id == one).unwrap().contains("away: 2, 3."));
    }
}
