//! A large tree that changes in place. It has the same hashes as a [trie](cybermesh_model::trie) of the same
//! leaves.
//!
//! A trie follows and copies a path of pointers for each change, and each step misses the
//! processor's cache. A table keeps the upper levels in one
//! [array with versions](super::versioned), so a key's bucket follows from its first bits:
//!
//! ```text
//!              1            With n buckets, the nodes below n are inner nodes,
//!          ┌───┴───┐        and the nodes from n to 2n − 1 are the buckets.
//!          2       3
//!        ┌─┴─┐   ┌─┴─┐      Here n is 5. The table grows by splitting bucket 5
//!        4  [5] [6] [7]     into the buckets 10 and 11, so no block pays for
//!       ┌┴┐                 doubling it.
//!     [8] [9]
//! ```
//!
//! Each bucket is a trie. An ordinary bucket is a single array, and a bucket that an attacker has
//! crowded costs what a trie costs. A table never shrinks while it has leaves; a restart builds it
//! at its present size.

use std::hint::black_box;
use std::sync::Arc;

use cybermesh_model::parallel;
use cybermesh_model::trie::{self, Leaf, Summary, Trie, Value, split};
use cybermesh_proto::Digest;

use super::branch::{Branch, Numbered};
use super::versioned::{Cells, Editor, Versioned};

/// A table has a bucket for every 4 leaves. Its array then takes 36 bytes for a leaf, and few
/// buckets outgrow one array.
const LEAVES_PER_BUCKET: u64 = 4;
/// A lookup of many keys takes 128 at a time, whose buckets and rows fit into the processor's
/// second cache.
const LOOKUP_STEP: usize = 128;
/// The number of the root node. Cell 0 of the array is unused.
const ROOT: usize = 1;
/// The size of a line of the processor's cache.
const LINE_BYTES: usize = 64;
/// A lookup loads the first 4 lines of a row in advance, which is all of an ordinary row.
const LINES_AHEAD: usize = 4;

/// One version of a table. Clones share the version.
#[derive(Clone)]
pub(super) struct Table<V> {
    pub(super) summary: Summary,
    buckets: usize,
    nodes: Arc<Versioned<TableNode<V>>>,
}

enum TableNode<V> {
    Inner(Summary),
    Bucket(Trie<V>),
}

impl<V: Value> Table<V> {
    /// Builds a table from leaves that ascend strictly by key.
    pub(super) fn build(leaves: &[Leaf<V>]) -> Self {
        let buckets = buckets_for(leaves.len() as u64);
        let mut nodes = Vec::with_capacity(buckets.saturating_mul(2));
        nodes.resize_with(buckets, || TableNode::Inner(Summary::EMPTY));
        nodes.resize_with(buckets.saturating_mul(2), || {
            TableNode::Bucket(Trie::default())
        });

        for (number, leaves) in by_bucket(buckets, leaves) {
            if let Some(node) = nodes.get_mut(number) {
                *node = TableNode::Bucket(Trie::build(depth_of(number), leaves));
            }
        }

        // Both halves of a node have higher numbers, so going backwards computes them first.
        for number in (ROOT..buckets).rev() {
            let [left, right] = halves_of(&nodes, number);
            if let Some(node) = nodes.get_mut(number) {
                *node = TableNode::Inner(Summary::of_halves(&left, &right));
            }
        }
        Self {
            summary: summary_of(&nodes, ROOT),
            buckets,
            nodes: Arc::new(Versioned::new(nodes)),
        }
    }

    /// Lends the root to `read`, which must not use another version of this table.
    pub(super) fn read<T>(&self, read: impl FnOnce(Branch<'_, V>) -> T) -> T {
        self.nodes.read(|cells| read(cells.branch(ROOT)))
    }

    /// Returns the content of a leaf.
    pub(super) fn get(&self, key: &Digest) -> Option<V> {
        let number = bucket_of(self.buckets, key);
        self.nodes.read(|cells| {
            cells
                .get(number)?
                .bucket()?
                .get_at(depth_of(number), key)
                .cloned()
        })
    }

    /// Works like [`Self::get`] for many keys. The loads of a pass are independent, so their cache
    /// misses overlap.
    pub(super) fn get_many(&self, keys: &[Digest]) -> Vec<Option<V>> {
        self.nodes.read(|cells| {
            let mut values = Vec::with_capacity(keys.len());
            let mut buckets = Vec::with_capacity(LOOKUP_STEP);
            let mut found = Vec::with_capacity(LOOKUP_STEP);
            for keys in keys.chunks(LOOKUP_STEP) {
                // The first pass finds the bucket of each key, and loads its leaves into the cache.
                let numbers = keys.iter().map(|key| bucket_of(self.buckets, key));
                buckets.extend(numbers.map(|number| {
                    (
                        depth_of(number),
                        cells.get(number).and_then(TableNode::bucket),
                    )
                }));
                preload_leaves(buckets.iter().filter_map(|(_, bucket)| *bucket));

                // The second pass finds each leaf and loads its row, and the third one clones the
                // rows.
                let lookups = buckets.drain(..).zip(keys);
                found.extend(lookups.map(|((depth, bucket), key)| bucket?.get_at(depth, key)));
                preload_rows(found.iter().flatten().copied(), LINES_AHEAD);
                values.extend(found.drain(..).map(Option::<&V>::cloned));
            }
            values
        })
    }

    /// Returns the version after the changes, which must ascend strictly by key and leave `len`
    /// leaves.
    pub(super) fn update(&self, changes: &[Leaf<Option<V>>], len: u64, threads: usize) -> Self {
        let buckets = self.buckets.max(buckets_for(len));
        let mut summary = Summary::EMPTY;
        let nodes = self.nodes.update(|nodes| {
            for number in self.buckets..buckets {
                split_bucket(nodes, number);
            }
            let changed = change_buckets(nodes, buckets, changes, threads);
            hash_upwards(nodes, changed, threads);
            summary = summary_of(nodes.cells(), ROOT);
        });
        Self {
            summary,
            buckets,
            nodes: Arc::new(nodes),
        }
    }
}

impl<V> TableNode<V> {
    const fn bucket(&self) -> Option<&Trie<V>> {
        match self {
            Self::Inner(_) => None,
            Self::Bucket(trie) => Some(trie),
        }
    }
}

impl<V> Numbered<V> for Cells<'_, TableNode<V>> {
    fn branch(&self, number: usize) -> Branch<'_, V> {
        match self.get(number) {
            Some(TableNode::Inner(summary)) => Branch::Numbered(self, number, summary),
            Some(TableNode::Bucket(trie)) => Branch::Trie(trie),
            None => Branch::Leaves(&[]),
        }
    }
}

/// Turns the first bucket into an inner node. No hash above it changes.
fn split_bucket<V: Value>(nodes: &mut Editor<'_, TableNode<V>>, number: usize) {
    let summary = summary_of(nodes.cells(), number);
    let leaves = bucket_at(nodes.cells(), number)
        .map(Trie::to_leaves)
        .unwrap_or_default();
    let depth = depth_of(number);
    for (half, leaves) in (number.saturating_mul(2)..).zip(split(&leaves, depth)) {
        nodes.set(
            half,
            TableNode::Bucket(Trie::build(depth.saturating_add(1), leaves)),
        );
    }
    nodes.set(number, TableNode::Inner(summary));
}

/// Applies the changes to their buckets, and returns the numbers of these buckets, descending.
fn change_buckets<V: Value>(
    nodes: &mut Editor<'_, TableNode<V>>,
    buckets: usize,
    changes: &[Leaf<Option<V>>],
    threads: usize,
) -> Vec<usize> {
    // Descending numbers are the cheapest order for the editor, and `hash_upwards` needs them.
    let mut groups: Vec<_> = by_bucket(buckets, changes).collect();
    groups.sort_by_key(|(number, _)| *number);
    groups.reverse();

    let cells = nodes.cells();
    let tries = parallel::map(threads, &groups, &|groups| {
        let mut tries = Vec::with_capacity(groups.len());
        for groups in groups.chunks(LOOKUP_STEP) {
            // A new bucket shares the unchanged rows with the old one. Cloning a row writes its
            // reference count, which lies in its first cache line.
            let leaves = groups
                .iter()
                .filter_map(|(number, _)| bucket_at(cells, *number))
                .flat_map(leaves_of);
            preload_rows(leaves.map(|(_, value)| value), 1);

            for (number, changes) in groups {
                tries.push(
                    bucket_at(cells, *number)
                        .map(|trie| trie.update_at(depth_of(*number), changes, 1)),
                );
            }
        }
        tries
    });

    for ((number, _), trie) in groups.iter().zip(tries) {
        nodes.set(*number, TableNode::Bucket(trie.unwrap_or_default()));
    }
    groups.into_iter().map(|(number, _)| number).collect()
}

/// Renews the inner nodes above the changed nodes, whose numbers descend.
fn hash_upwards<V>(nodes: &mut Editor<'_, TableNode<V>>, mut changed: Vec<usize>, threads: usize) {
    // Each round takes the changed nodes of the deepest level, and replaces them with their
    // parents.
    while let Some(&deepest) = changed.first()
        && deepest > ROOT
    {
        // Buckets lie on two levels, so some changed nodes may have to wait for the next round.
        // They have higher numbers than the inner nodes of their level, so they go before the
        // parents.
        let depth = depth_of(deepest);
        let upper = changed.split_off(changed.partition_point(|number| depth_of(*number) == depth));
        let mut parents: Vec<_> = changed.iter().map(|number| number / 2).collect();
        parents.dedup();

        // The halves are copied first, because a hash between two loads would keep their cache
        // misses apart.
        let halves: Vec<_> = parents
            .iter()
            .map(|number| halves_of(nodes.cells(), *number))
            .collect();
        let summaries = parallel::map(threads, &halves, &|halves| {
            halves
                .iter()
                .map(|[left, right]| Summary::of_halves(left, right))
                .collect()
        });
        for (number, summary) in parents.iter().zip(summaries) {
            nodes.set(*number, TableNode::Inner(summary));
        }
        changed = [upper, parents].concat();
    }
}

fn bucket_at<V>(nodes: &[TableNode<V>], number: usize) -> Option<&Trie<V>> {
    nodes.get(number)?.bucket()
}

fn summary_of<V>(nodes: &[TableNode<V>], number: usize) -> Summary {
    match nodes.get(number) {
        Some(TableNode::Inner(summary) | TableNode::Bucket(Trie { summary, .. })) => *summary,
        None => Summary::EMPTY,
    }
}

fn halves_of<V>(nodes: &[TableNode<V>], number: usize) -> [Summary; 2] {
    let left = number.saturating_mul(2);
    [summary_of(nodes, left), summary_of(nodes, left | 1)]
}

/// Returns the leaves of an ordinary bucket, and none of a crowded one.
fn leaves_of<V>(bucket: &Trie<V>) -> &[Leaf<V>] {
    match &bucket.node {
        trie::Node::Bucket(leaves) => leaves,
        trie::Node::Inner(_) => &[],
    }
}

/// Brings the leaves of buckets into the processor's cache.
fn preload_leaves<'a, V: Value + 'a>(buckets: impl Iterator<Item = &'a Trie<V>>) {
    // The checksum has no meaning. It only keeps the compiler from removing the loads.
    let mut checksum = 0;
    for bucket in buckets {
        for (key, value) in leaves_of(bucket) {
            checksum ^= first_bits(key) ^ value.stamp();
        }
    }
    black_box(checksum);
}

/// Brings the first lines of rows into the processor's cache.
fn preload_rows<'a, V: Value + 'a>(values: impl Iterator<Item = &'a V>, lines: usize) {
    // The checksum has no meaning. It only keeps the compiler from removing the loads.
    let mut checksum = 0;
    for value in values {
        for byte in value.memory().iter().step_by(LINE_BYTES).take(lines) {
            checksum ^= byte;
        }
    }
    black_box(checksum);
}

fn buckets_for(leaves: u64) -> usize {
    usize::try_from(leaves.div_ceil(LEAVES_PER_BUCKET))
        .unwrap_or(usize::MAX)
        .max(1)
}

/// Groups sorted leaves by the numbers of their buckets.
fn by_bucket<T>(buckets: usize, leaves: &[Leaf<T>]) -> impl Iterator<Item = (usize, &[Leaf<T>])> {
    let groups = leaves
        .chunk_by(move |left, right| bucket_of(buckets, &left.0) == bucket_of(buckets, &right.0));
    groups.filter_map(move |group| Some((bucket_of(buckets, &group.first()?.0), group)))
}

/// Returns the number of a key's bucket. The number of a node is a 1, followed by the steps of its
/// path.
fn bucket_of(buckets: usize, key: &Digest) -> usize {
    let last_node = (buckets as u64).saturating_mul(2).saturating_sub(1);

    // The key's path is cut to the depth of the last node.
    let path = (1 << 63) | (first_bits(key) >> 1);
    let deepest = path >> last_node.leading_zeros();

    // The deepest level may be incomplete. Where it has no node, the bucket is the parent.
    let number = if deepest > last_node {
        deepest / 2
    } else {
        deepest
    };
    usize::try_from(number).unwrap_or(usize::MAX)
}

fn depth_of(number: usize) -> usize {
    number.checked_ilog2().unwrap_or_default() as usize
}

fn first_bits(key: &Digest) -> u64 {
    key.as_bytes()
        .first_chunk()
        .map_or(0, |first| u64::from_be_bytes(*first))
}
