//! The macro behind the table of requests, and the trait that connects a request with its reply.

use wk_proto::cluster::v1::reply::Result as ReplyResult;
use wk_proto::cluster::v1::request::Op;

/// A request to the cluster daemon.
pub trait ClusterRequest {
    /// Its reply.
    type Reply;

    /// Wraps the request for the stream.
    fn into_op(self) -> Op;

    /// Unwraps the reply. `None`: it is the reply to another kind of request.
    fn unwrap_reply(result: ReplyResult) -> Option<Self::Reply>;
}

/// Expands the table: all rows are requests, and those under `queries` are also run by `run_query`.
macro_rules! requests {
    (|$request:ident, $shards:ident| queries { $($queries:tt)* } others { $($others:tt)* }) => {
        declare_requests! { |$request, $shards| $($queries)* $($others)* }
        declare_queries! { $($queries)* }
    };
}

macro_rules! declare_requests {
    (|$request:ident, $shards:ident| $(
        $(#[$doc:meta])*
        $name:ident($request_type:ty) -> $reply_type:ty {
            class: $class:expr, metric: $metric:literal, retry: $retry:expr, timeout: $timeout:expr,
            route: $route:expr,
        }
    )*) => {
        /// Kind of a request.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum RequestKind {
            $($(#[$doc])* $name,)*
        }

        impl RequestKind {
            /// The label `kind` of `wk_cluster_requests_total`, in the order of the variants. Kinds can share a label.
            pub const METRIC_LABELS: &[&str] = &[$($metric),*];

            /// Returns the kind of `op`.
            pub fn of(op: &Op) -> Self {
                match op {
                    $(Op::$name(_) => Self::$name,)*
                }
            }
        }

        impl Policy {
            /// Returns the class, retry and timeout of a request.
            #[expect(unused_variables, reason = "few timeouts depend on the request")]
            pub fn of(op: &Op) -> Self {
                match op {
                    $(Op::$name($request) => Self { class: $class, retry: $retry, timeout: $timeout },)*
                }
            }
        }

        impl Route {
            /// Returns the route of a request.
            #[expect(unused_variables, reason = "not every route depends on the request")]
            pub fn of(op: &Op, $shards: Sharding<'_>) -> Self {
                match op {
                    $(Op::$name($request) => $route,)*
                }
            }
        }

        $(impl ClusterRequest for $request_type {
            type Reply = $reply_type;

            fn into_op(self) -> Op {
                Op::$name(self.into())
            }

            fn unwrap_reply(result: ReplyResult) -> Option<Self::Reply> {
                match result {
                    ReplyResult::$name(reply) => Some(reply),
                    _ => None,
                }
            }
        })*
    };
}

macro_rules! declare_queries {
    ($($(#[$doc:meta])* $name:ident($request_type:ty) -> $reply_type:ty { $($fields:tt)* })*) => {
        /// Runs a [`DatabaseQuery`]. `None`: the request is not one.
        pub fn run_query<Db, E>(db: &Db, op: &Op) -> Option<Result<ReplyResult, E>>
        where
            $($request_type: DatabaseQuery<Db, E, Reply = $reply_type>,)*
        {
            match op {
                $(Op::$name(query) => Some(query.run(db).map(ReplyResult::$name)),)*
                _ => None,
            }
        }
    };
}

pub(super) use {declare_queries, declare_requests, requests};
