//! `cybermesh cluster`: sets up a cluster.

pub(crate) mod card;
pub(crate) mod compose;
pub(crate) mod init;
pub(crate) mod recover;
