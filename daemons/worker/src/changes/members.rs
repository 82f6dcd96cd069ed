//! Effect of a change of rows and lists on the members of a channel.

use wk_proto::cluster::v1 as pb;

#[derive(Debug, Clone, PartialEq, Default)]
pub enum MemberChange {
    /// No member joined or left.
    #[default]
    Unchanged,
    Known(pb::MemberChange),
    /// The list must be read again.
    Unknown,
}
