//! Tests the cached lists of receivers (*tags*): what operators see of them, and how they are updated when members change.

use std::sync::Arc;

use wk_proto::worker::v1::{Tag, TagsRequest};

use super::*;
use crate::channel::cache::TagState;

#[test]
fn a_tag_is_shown_while_it_is_in_memory() {
    let mut b = Bench::new(Rules::default());
    b.cluster.facts.extend(["member g1 u1", "member g1 u2"].map(str::to_owned));
    b.send(1, "g1", GROUP, "u1").send(2, "g1", GROUP, "u1").all();
    let tags = |b: &Bench, channel: Option<&str>| -> Vec<Tag> {
        let channel = channel.map(|id| pb::ChannelRef { id: id.to_owned(), r#type: 2 });
        b.channels.chans.tags(&TagsRequest { channel, limit: 9 }, b.now).tags
    };
    let found = tags(&b, Some("g1"));
    assert_eq!((found[0].uids.join(","), found[0].count, found[0].uses), ("u1,u2".to_owned(), 2, 2));
    assert_eq!((found[0].made_at_ms, found[0].used_at_ms), (NOW.unix_ms, NOW.unix_ms));
    assert_eq!((tags(&b, None), tags(&b, Some("g2"))), (found, Vec::new()));
    b.channels.changed("g1", GROUP, &Members::Unknown);
    assert!(tags(&b, None).is_empty());
}

#[test]
fn members_come_and_go_without_reading_all_of_them_again() {
    let mut b = Bench::new(Rules::default());
    b.cluster.facts.extend(["member g1 u1", "member g1 u2"].map(str::to_owned));
    let names = |uids: &[&str]| uids.iter().map(|uid| (*uid).to_owned()).collect::<Vec<_>>();
    for channel in ["g1", "g1____cmd"] {
        b.send(1, channel, GROUP, "api").all();
    }
    for (id, members, right) in [
        (2, Members::Joined(names(&["u2", "u3"])), ["u1", "u2", "u3"].as_slice()),
        (3, Members::Left(names(&["u1", "u9"])), &["u2", "u3"]),
        (4, Members::Same, &["u2", "u3"]),
    ] {
        b.channels.changed("g1", GROUP, &members);
        for channel in ["g1", "g1____cmd"] {
            b.out.delivers.clear();
            b.send(id, channel, GROUP, "api").flush().answer_lookups().answer_appends();
            let mut receivers = b.out.delivers[0].2.clone();
            receivers.sort_unstable();
            assert_eq!((b.out.members.len(), receivers), (0, names(right)), "{channel}: {members:?}");
        }
    }
    // Members join and leave while the list is being read.
    b.channels.changed("g1", GROUP, &Members::Unknown);
    b.send(5, "g1", GROUP, "api").flush().answer_lookups().answer_appends();
    b.out.delivers.clear();
    b.channels.changed("g1", GROUP, &Members::Left(names(&["u2"])));
    b.channels.changed("g1", GROUP, &Members::Joined(names(&["u3"])));
    b.flush();
    assert_eq!(b.out.members.len(), 1, "they are read once");
    b.answer_members().flush();
    assert_eq!(b.out.delivers[0].2, names(&["u1", "u3"]));
}

/// A long list of users is written in many parts. Each part is cheap, and the next message builds one list from all of them.
#[test]
fn many_changes_of_a_large_channel_make_one_list() {
    let mut b = Bench::new(Rules::default());
    let members: Vec<String> = (0..5_000).map(|n| format!("u{n}")).collect();
    b.cluster.facts.extend(members.iter().map(|uid| format!("member g1 {uid}")));
    b.send(1, "g1", GROUP, "api").all();
    let tag = |b: &Bench| match &b.channels.chans.get(b.channels.chans.find("g1", GROUP).unwrap()).unwrap().tag {
        TagState::Ready(tag) => Arc::clone(tag),
        other => unreachable!("{other:?}"),
    };
    let before = tag(&b);
    for part in members[1..].chunks(100) {
        b.channels.changed("g1", GROUP, &Members::Left(part.to_vec()));
        b.flush();
        assert!(Arc::ptr_eq(&before, &tag(&b)), "nothing is done about it yet");
    }
    b.out.delivers.clear();
    b.send(2, "g1", GROUP, "api").flush().answer_lookups().answer_appends();
    assert_eq!((b.out.members.len(), b.out.delivers.len()), (0, 1));
    assert_eq!(b.out.delivers[0].2, ["u0"]);
}
