//! Limits for stored messages.

use std::time::Duration;

use super::{SIZE_MAX, TIME_MAX, secs};
use crate::reload::{API, CLUSTER, restart};
use crate::value::{ByteSize, KeepZero};

section! {
    /// Limits for stored messages; not set, or 0: no limit. The oldest messages are deleted first.
    Retention {
        /// Messages of a channel are deleted at this age. Less than an hour needs `mode: test`.
        max_age: Option<KeepZero<Duration>> = None, "maxAge", KeepZero(secs(1))..=KeepZero(TIME_MAX)
            => restart(CLUSTER | API);
        /// Maximum number of messages in a channel.
        max_count: Option<KeepZero<u64>> = None, "maxCount" => restart(CLUSTER | API);
        /// Maximum disk space for the messages of a channel.
        max_bytes: Option<KeepZero<ByteSize>> = None, "maxBytes", KeepZero(ByteSize::kib(1))..=KeepZero(SIZE_MAX)
            => restart(CLUSTER | API);
        /// Maximum disk space for the messages of all channels.
        total_bytes: Option<KeepZero<ByteSize>> = None, "totalBytes", KeepZero(ByteSize::kib(1))..=KeepZero(SIZE_MAX)
            => restart(CLUSTER | API);
    }
    sections {
        /// Limits by channel type: `retention.types.2.maxAge`.
        types: RetentionTypes = "types";
    }
}

section! {
    /// Limits by channel type.
    RetentionTypes {}
    sections {
        /// Person channels.
        person: RetentionOfType = "1";
        /// Groups.
        group: RetentionOfType = "2";
        /// Customer service.
        customer_service: RetentionOfType = "3";
        /// Communities.
        community: RetentionOfType = "4";
        /// Topics of a community.
        topic: RetentionOfType = "5";
        /// Information.
        info: RetentionOfType = "6";
        /// Data.
        data: RetentionOfType = "7";
        /// Temporary.
        temporary: RetentionOfType = "8";
        /// Live.
        live: RetentionOfType = "9";
        /// Visitors.
        visitors: RetentionOfType = "10";
        /// Agents.
        agent: RetentionOfType = "11";
        /// Groups of agents.
        agent_group: RetentionOfType = "12";
    }
}

section! {
    /// Limits for the channels of one type, from 1 to 12; not set: the limits for all channels; 0: no limit.
    RetentionOfType {
        /// Overrides `retention.maxAge`.
        max_age: Option<KeepZero<Duration>> = None, "maxAge", KeepZero(secs(1))..=KeepZero(TIME_MAX)
            => restart(CLUSTER | API);
        /// Overrides `retention.maxCount`.
        max_count: Option<KeepZero<u64>> = None, "maxCount" => restart(CLUSTER | API);
        /// Overrides `retention.maxBytes`.
        max_bytes: Option<KeepZero<ByteSize>> = None, "maxBytes", KeepZero(ByteSize::kib(1))..=KeepZero(SIZE_MAX)
            => restart(CLUSTER | API);
    }
}

impl RetentionTypes {
    /// Returns each channel type with its limits.
    pub fn iter(&self) -> impl Iterator<Item = (u8, &RetentionOfType)> {
        let all = [
            &self.person,
            &self.group,
            &self.customer_service,
            &self.community,
            &self.topic,
            &self.info,
            &self.data,
            &self.temporary,
            &self.live,
            &self.visitors,
            &self.agent,
            &self.agent_group,
        ];
        (1..).zip(all)
    }
}
