//! Connects a request to the cluster daemon with the code that answers it.

/// A request that is answered from the database `Db` alone. The crate that has the database implements it, with its
/// error `E`.
pub trait DatabaseQuery<Db, E> {
    type Reply;

    /// Reads the reply.
    fn run(&self, db: &Db) -> Result<Self::Reply, E>;
}
