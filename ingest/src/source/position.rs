//! How far a partition is done: what the state keeps of a source, in the write of a block.

use cybermesh_proto::wire::Wire;
use cybermesh_proto::{Count, Digest};
use serde_tuple::{Deserialize_tuple, Serialize_tuple};

/// The end of what is final.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize_tuple, Deserialize_tuple)]
pub struct Position {
    /// Offset of the last record that is final, with all before it.
    pub offset: Count,
    /// Its mark. It is read again at each beginning: another record there means another log.
    pub hash: Digest,
}

impl Wire for Position {
    const NAME: &'static str = "position of a source";
    /// 64 bytes: a number and a hash.
    const BYTES_MAX: usize = 64;
}
