use super::*;

const STRANGER: Listing = Listing { is_member: false, is_denied: false };
const MEMBER: Listing = Listing { is_member: true, is_denied: false };
const MUTED: Listing = Listing { is_member: true, is_denied: true };
const BANNED: Listing = Listing { is_member: false, is_denied: true };

/// Builds commands for the user `u` from words such as `+members`, `-deny` and `0deny`, which clears the list.
fn commands(kind: ChannelType, words: &str) -> Vec<pb::Command> {
    let to_command = |word: &str| {
        let list = if word.ends_with("deny") { List::Deny } else { List::Subscribers };
        let channel = Some(pb::ChannelRef { id: "u".into(), r#type: kind.0.into() });
        let key = pb::ListKey { list: list.into(), channel };
        let change = pb::ListChange { list: Some(key.clone()), members: vec!["u".into()] };
        let change = match word.as_bytes()[0] {
            b'+' => Change::Add(change),
            b'-' => Change::Remove(change),
            _ => Change::Clear(key),
        };
        pb::Command { routing_id: "u".into(), change: Some(change) }
    };
    words.split(' ').map(to_command).collect()
}

fn merge_modes(kind: ChannelType, before: Listing, words: &str, is_on: bool, level: u32) -> Vec<MergeMode> {
    let commands = commands(kind, words);
    let Some(change) = ListChange::from_commands(&commands) else { return Vec::new() };
    let updates = change.apply([("u".into(), before)], (7, 3)).pending_updates(is_on, level);
    updates.iter().map(pb::AddPendingUpdate::merge_mode).collect()
}

#[test]
fn updates_depend_only_on_the_memberships() {
    for (before, requests, expected) in [
        (STRANGER, ["+members", "0members +members"], Some(MergeMode::Enter)),
        (STRANGER, ["-members", "+deny"], None),
        (BANNED, ["-deny", "0deny"], None),
        (MEMBER, ["-members", "0members"], Some(MergeMode::Leave)),
        (MEMBER, ["+deny", "0deny +deny"], Some(MergeMode::Suspend)),
        (MEMBER, ["+members", "0members +members"], None),
        (MUTED, ["-deny", "0deny"], Some(MergeMode::IfMissing)),
        (MUTED, ["+members", "0deny +deny"], None),
    ] {
        for words in requests {
            let found = merge_modes(ChannelType::GROUP, before, words, true, LEVEL_CHAT_STATE);
            assert_eq!(found, expected.as_slice(), "{before:?} {words}");
        }
    }
}

#[test]
fn switch_and_channel_type_select_the_updates() {
    let updates = |kind, before, words, is_on| merge_modes(kind, before, words, is_on, LEVEL_CHAT_STATE);
    assert_eq!(updates(ChannelType::GROUP, STRANGER, "+members", false), []);
    assert_eq!(updates(ChannelType::GROUP, MEMBER, "-members", false), [MergeMode::Leave]);
    assert_eq!(updates(ChannelType::LIVE, STRANGER, "+members", true), []);
    assert_eq!(updates(ChannelType::PERSON, MEMBER, "+deny", true), []);
    assert_eq!(updates(ChannelType::VISITORS, MEMBER, "-members", true), [], "the id names the user");
}

#[test]
fn lower_levels_get_only_the_modes_that_they_know() {
    use MergeMode::{Enter, Join, Leave, Suspend};
    let updates = |level| merge_modes(ChannelType::GROUP, BANNED, "+members", true, level);
    assert_eq!(updates(LEVEL_CHAT_STATE), [Enter]);
    assert_eq!(updates(LEVEL_MESSAGE_CHANGES), [Leave, Enter, Suspend]);
    assert_eq!(updates(LEVEL_CONVERSATIONS), [Leave, Join, Leave]);
    assert_eq!(updates(LEVEL_CONVERSATIONS - 1), []);
}

#[test]
fn member_change_names_only_users_who_join_or_leave() {
    let commands = commands(ChannelType::GROUP, "0members +members");
    let change = ListChange::from_commands(&commands).unwrap();
    assert_eq!(change.apply([("u".into(), MEMBER)], (7, 3)).member_change(), None);
    let replaced = change.apply([("u".into(), BANNED), ("v".into(), MUTED)], (7, 3)).member_change().unwrap();
    assert_eq!(replaced.joined, ["u"]);
    assert_eq!(replaced.left, ["v"]);
}
