//! Encodes bytes as their difference from a base.
//!
//! A delta is a list of steps. Each step is `new length ‖ base offset ‖ base length ‖ new bytes`, with little-endian
//! numbers of 4 bytes. The step appends its new bytes, and then that range of the base.

/// The encoder looks for the base's chunks of 32 bytes. A copy therefore always saves more than its step costs.
const CHUNK_BYTES: usize = 32;
/// The table of chunks has an entry for each value of two bytes, which are evenly spread in hashes and signatures.
/// A collision can only lengthen the delta.
const TABLE_ENTRIES: usize = 1 << 16;

/// Returns a delta that is at most 12 bytes longer than `target`. The time is linear in both inputs.
pub(super) fn encode(base: &[u8], target: &[u8]) -> Vec<u8> {
    let mut table = vec![0_u16; TABLE_ENTRIES];
    for (number, chunk) in (0..=u16::MAX).zip(base.as_chunks().0) {
        if let Some(entry) = table.get_mut(key(chunk)) {
            *entry = number;
        }
    }

    let mut delta = Vec::new();
    let mut rest = target;
    while let Some((position, offset)) = find_chunk(&table, base, rest) {
        let (before, after) = rest.split_at(position);
        let (base_before, base_after) = base.split_at(offset);
        let back = before.iter().rev().zip(base_before.iter().rev()).take_while(|(a, b)| a == b).count();
        let ahead = after.iter().zip(base_after).take_while(|(a, b)| a == b).count();

        let new = before.split_at(position.saturating_sub(back)).0;
        push_step(&mut delta, new, offset.saturating_sub(back), back.saturating_add(ahead));
        rest = after.split_at(ahead).1;
    }
    push_step(&mut delta, rest, 0, 0);
    delta
}

fn key(chunk: &[u8; CHUNK_BYTES]) -> usize {
    u16::from_le_bytes([chunk[0], chunk[1]]).into()
}

/// Returns the first position in `target` of a chunk of the base, and the offset of that chunk.
fn find_chunk(table: &[u16], base: &[u8], target: &[u8]) -> Option<(usize, usize)> {
    target.windows(CHUNK_BYTES).enumerate().find_map(|(position, window)| {
        let number = table.get(key(window.first_chunk()?))?;
        let offset = usize::from(*number).checked_mul(CHUNK_BYTES)?;
        base.get(offset..)?.starts_with(window).then_some((position, offset))
    })
}

fn push_step(delta: &mut Vec<u8>, new: &[u8], offset: usize, length: usize) {
    for number in [new.len(), offset, length] {
        delta.extend(number.to_le_bytes().iter().take(4));
    }
    delta.extend(new);
}

/// Returns the target of a delta, or `None` if the delta is malformed or its target exceeds `bytes_max`.
pub(super) fn apply(base: &[u8], mut delta: &[u8], bytes_max: usize) -> Option<Vec<u8>> {
    let mut target = Vec::new();
    while !delta.is_empty() {
        let new = take_number(&mut delta)?;
        let offset = take_number(&mut delta)?;
        let length = take_number(&mut delta)?;
        target.extend(delta.split_off(..new)?);
        target.extend(base.get(offset..)?.get(..length)?);
        if target.len() > bytes_max {
            return None;
        }
    }
    Some(target)
}

fn take_number(bytes: &mut &[u8]) -> Option<usize> {
    u32::from_le_bytes(*bytes.split_off(..4)?.first_chunk()?).try_into().ok()
}

#[cfg(test)]
mod tests {
    use cybermesh_proto::hash::sha256;

    use super::*;

    #[test]
    fn every_splice_of_random_or_uniform_bytes_is_restored() {
        let random: Vec<u8> = (0..5).flat_map(|seed| *sha256(&[&[seed]]).as_bytes()).collect();
        for base in [random, vec![0; 100], Vec::new()] {
            for end in 0..=base.len() {
                for start in 0..=base.len() {
                    let target = [&base[..end], &[7], &base[start..]].concat();
                    let delta = encode(&base, &target);
                    assert!(delta.len() <= target.len() + 12);
                    assert_eq!(apply(&base, &delta, target.len() - 1), None);
                    assert_eq!(apply(&base, &delta, target.len()), Some(target));
                }
            }
        }
    }
}
