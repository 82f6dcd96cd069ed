//! Tests the cached lists of receivers (*tags*): what operators see of them, and how they are updated when members
//! change.

use std::sync::Arc;

use wk_proto::worker::v1::{Tag, TagsRequest};

use super::*;

fn change_after(seq: u32, joined: &[&str], left: &[&str]) -> pb::MemberChange {
    let [joined, left] = [joined, left].map(|uids| uids.iter().map(|uid| (*uid).to_owned()).collect());
    pb::MemberChange { channel: None, last_seq: seq, last_command_seq: seq, joined, left }
}

#[test]
fn backlog_goes_to_the_members_at_the_time_of_each_message() {
    let mut fixture = Fixture::new(Rules::default());
    for id in 1..=4 {
        fixture.send(id, "g1", GROUP, "api").flush().respond_lookups().respond_appends();
    }
    let (index, epoch, _, oldest) = fixture.out.member_loads.remove(0);
    assert_eq!(oldest.map(|message| message.seq), Some(1));
    // The read includes two changes. The worker is also told of the second, and of a third.
    let changes = vec![change_after(1, &[], &["ben"]), change_after(2, &["ben", "eve"], &[])];
    for change in [changes[1].clone(), change_after(3, &[], &["ann"])] {
        fixture.worker.invalidate("g1", GROUP, &MemberChange::Known(change));
    }
    let members = ["ann", "ben", "eve"].map(String::from).into();
    fixture.worker.on_members_loaded(index, epoch, Some(MemberHistory { members, changes }), fixture.now);
    fixture.flush();
    fixture.out.delivers.iter_mut().for_each(|deliver| deliver.2.sort_unstable());
    let receivers: Vec<_> = fixture.out.delivers.iter().map(|deliver| deliver.2.join(" ")).collect();
    assert_eq!(receivers, ["ann ben", "ann", "ann ben eve", "ben eve"]);
}

#[test]
fn cached_tag_is_listed_until_invalidated() {
    let mut fixture = Fixture::new(Rules::default());
    fixture.cluster.rows.extend(["member g1 u1", "member g1 u2"].map(str::to_owned));
    fixture.send(1, "g1", GROUP, "u1").send(2, "g1", GROUP, "u1").run_until_idle();
    let tags = |fixture: &Fixture, channel: Option<&str>| -> Vec<Tag> {
        let channel = channel.map(|id| pb::ChannelRef { id: id.to_owned(), r#type: 2 });
        fixture.worker.list_tags(&TagsRequest { channel, limit: 9 }, fixture.now).tags
    };
    let found = tags(&fixture, Some("g1"));
    assert_eq!((found[0].uids.join(","), found[0].count, found[0].uses), ("u1,u2".to_owned(), 2, 2));
    assert_eq!((found[0].created_at_ms, found[0].used_at_ms), (NOW.unix_ms, NOW.unix_ms));
    assert_eq!((tags(&fixture, None), tags(&fixture, Some("g2"))), (found, Vec::new()));
    fixture.worker.invalidate("g1", GROUP, &MemberChange::Unknown);
    assert!(tags(&fixture, None).is_empty());
}

#[test]
fn member_changes_update_tag_without_reload() {
    let mut fixture = Fixture::new(Rules::default());
    fixture.cluster.rows.extend(["member g1 u1", "member g1 u2"].map(str::to_owned));
    let to_strings = |uids: &[&str]| uids.iter().map(|uid| (*uid).to_owned()).collect::<Vec<_>>();
    for channel in ["g1", "g1____cmd"] {
        fixture.send(1, channel, GROUP, "api").run_until_idle();
    }
    for (id, change, expected) in [
        (2, MemberChange::Known(change_after(1, &["u2", "u3"], &[])), ["u1", "u2", "u3"].as_slice()),
        (3, MemberChange::Known(change_after(1, &[], &["u1", "u9"])), &["u2", "u3"]),
        (4, MemberChange::Unchanged, &["u2", "u3"]),
    ] {
        fixture.worker.invalidate("g1", GROUP, &change);
        for channel in ["g1", "g1____cmd"] {
            fixture.out.delivers.clear();
            fixture.send(id, channel, GROUP, "api").flush().respond_lookups().respond_appends();
            let mut receivers = fixture.out.delivers[0].2.clone();
            receivers.sort_unstable();
            assert_eq!((fixture.out.member_loads.len(), receivers), (0, to_strings(expected)), "{channel}: {change:?}");
        }
    }
    // Members join and leave while the list is being read.
    fixture.worker.invalidate("g1", GROUP, &MemberChange::Unknown);
    fixture.send(5, "g1", GROUP, "api").flush().respond_lookups().respond_appends();
    fixture.out.delivers.clear();
    fixture.worker.invalidate("g1", GROUP, &MemberChange::Known(change_after(1, &[], &["u2"])));
    fixture.worker.invalidate("g1", GROUP, &MemberChange::Known(change_after(1, &["u3"], &[])));
    fixture.flush();
    assert_eq!(fixture.out.member_loads.len(), 1, "they are read once");
    fixture.respond_members().flush();
    assert_eq!(fixture.out.delivers[0].2, to_strings(&["u1", "u3"]));
}

/// A long list of users is written in many parts. Each part is cheap, and the next message builds one list from all of
/// them.
#[test]
fn many_member_changes_rebuild_tag_once() {
    let mut fixture = Fixture::new(Rules::default());
    let members: Vec<String> = (0..5_000).map(|n| format!("u{n}")).collect();
    fixture.cluster.rows.extend(members.iter().map(|uid| format!("member g1 {uid}")));
    fixture.send(1, "g1", GROUP, "api").run_until_idle();
    let tag =
        |fixture: &Fixture| Arc::clone(fixture.worker.channels.find("g1", GROUP).unwrap().receivers.tag().unwrap());
    let before = tag(&fixture);
    for chunk in members[1..].chunks(100) {
        fixture.worker.invalidate(
            "g1",
            GROUP,
            &MemberChange::Known(pb::MemberChange { left: chunk.to_vec(), ..Default::default() }),
        );
        fixture.flush();
        assert!(Arc::ptr_eq(&before, &tag(&fixture)), "the tag is not rebuilt before the next message");
    }
    fixture.out.delivers.clear();
    fixture.send(2, "g1", GROUP, "api").flush().respond_lookups().respond_appends();
    assert_eq!((fixture.out.member_loads.len(), fixture.out.delivers.len()), (0, 1));
    assert_eq!(fixture.out.delivers[0].2, ["u0"]);
}
