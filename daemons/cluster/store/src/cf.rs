//! Column families of `datadb`.

use crate::keys::{IdxKind, MetaTable, SysKind};

/// Column family of [`crate::DataDb`]. Contents: [`crate::keys`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Cf {
    /// Applied log ids, memberships, allocators, identity.
    Sys,
    /// One row for each channel: its number, its first and its last sequence number.
    Chan,
    /// One row for each message.
    Msg,
    /// Index rows of messages.
    Idx,
    /// One row for each applied entry of a channel group.
    Jrnl,
    /// Metadata tables of the slot groups.
    Meta,
}

impl Cf {
    /// All column families, in the order of their declaration.
    pub const ALL: [Self; 6] = [Self::Sys, Self::Chan, Self::Msg, Self::Idx, Self::Jrnl, Self::Meta];

    /// Name on disk. Must never change.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Sys => "sys",
            Self::Chan => "chan",
            Self::Msg => "msg",
            Self::Idx => "idx",
            Self::Jrnl => "jrnl",
            Self::Meta => "meta",
        }
    }

    /// Names all kinds of data in the family, for an operator.
    pub(crate) fn contents(self) -> String {
        let names = match self {
            Self::Sys => SysKind::CONTENTS,
            Self::Chan => &["the names and newest sequences of channels"],
            Self::Msg => &["messages"],
            Self::Idx => IdxKind::CONTENTS,
            Self::Jrnl => &["events that webhooks and plugins may not have got yet"],
            Self::Meta => MetaTable::CONTENTS,
        };
        let mut distinct = Vec::new();
        for name in names {
            if !distinct.contains(name) {
                distinct.push(*name);
            }
        }
        distinct.join(", ")
    }
}
