//! The outbound topics of a chain, and their partitions.

use cybermesh_proto::consensus::OutboxHeads;
use cybermesh_proto::genesis::{COMMITS, EPOCHS, TrustedGenesis};

/// A partition of an outbound topic.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Partition {
    /// The topic's index in the genesis.
    pub topic: u16,
    /// The partition.
    pub number: u32,
}

impl Partition {
    /// Returns the partition's newest sequence number, or 0 for an empty partition.
    #[must_use]
    pub fn head(self, heads: &OutboxHeads) -> u64 {
        let topic = heads.0.iter().find(|one| one.topic == self.topic);
        let index = usize::try_from(self.number).ok();
        topic.zip(index).and_then(|(topic, index)| topic.seqs.get(index)).map_or(0, |seq| seq.get())
    }
}

/// The outbound topics of a chain.
#[derive(Clone, Debug)]
pub struct Topics {
    names: Vec<(String, u32)>,
}

impl Topics {
    /// Returns the topics of a genesis.
    #[must_use]
    pub fn new(genesis: &TrustedGenesis) -> Self {
        let topics = genesis.genesis().topics.iter();
        Self { names: topics.map(|one| (one.topic.as_str().to_owned(), one.partitions)).collect() }
    }

    /// Returns the index of a topic in the genesis.
    #[must_use]
    pub fn index_of(&self, name: &str) -> Option<u16> {
        self.names.iter().position(|(one, _)| one == name).and_then(|index| u16::try_from(index).ok())
    }

    /// The name of a topic.
    #[must_use]
    pub fn name(&self, topic: u16) -> &str {
        self.names.get(usize::from(topic)).map_or("", |(name, _)| name)
    }

    /// Returns all partitions of all topics.
    pub fn partitions(&self) -> impl Iterator<Item = Partition> {
        (0_u16..)
            .zip(&self.names)
            .flat_map(|(topic, (_, count))| (0..*count).map(move |number| Partition { topic, number }))
    }

    /// The partition of `control.commits.v1`.
    #[must_use]
    pub const fn commits(&self) -> Partition {
        Partition { topic: COMMITS, number: 0 }
    }

    /// The partition of `control.epochs.v1`.
    #[must_use]
    pub const fn epochs(&self) -> Partition {
        Partition { topic: EPOCHS, number: 0 }
    }
}
