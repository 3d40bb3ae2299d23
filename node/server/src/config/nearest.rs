//! Suggests a known name for a misspelled name.

/// Input longer than 40 bytes gets no suggestion, because no key is that long.
const LENGTH_MAX: usize = 40;

/// Returns the known name with the smallest edit distance, if the distance is at most a third of that name's
/// length.
pub fn nearest<'a>(written: &str, known: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    if written.len() > LENGTH_MAX {
        return None;
    }
    let candidates = known.map(|name| (edit_distance(written, name), name));
    candidates.min().filter(|(edit_distance, name)| *edit_distance <= name.len() / 3).map(|(_, name)| name)
}

/// Returns the Levenshtein distance between two strings.
fn edit_distance(from: &str, to: &str) -> usize {
    let to: Vec<char> = to.chars().collect();
    let mut row: Vec<usize> = (0..=to.len()).collect();
    for (number, character) in (1..).zip(from.chars()) {
        let mut next = vec![number];
        for ((other, pair), deleted) in to.iter().zip(row.windows(2)).zip(row.iter().skip(1)) {
            let replaced = pair.first().copied().unwrap_or_default() + usize::from(*other != character);
            let inserted = next.last().copied().unwrap_or_default() + 1;
            next.push(replaced.min(inserted).min(deleted + 1));
        }
        row = next;
    }
    row.last().copied().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::{edit_distance, nearest};

    #[test]
    fn edit_distance_counts_insertions_deletions_and_replacements() {
        for (from, to, expected) in [("", "", 0), ("a", "", 1), ("", "ab", 2), ("kitten", "sitting", 3)] {
            assert_eq!(edit_distance(from, to), expected, "{from} → {to}");
        }
    }

    #[test]
    fn typo_gets_a_suggestion_and_unrelated_name_gets_none() {
        let known = || ["network.listen", "network.peers", "log.level"].into_iter();
        assert_eq!(nearest("network.listne", known()), Some("network.listen"));
        assert_eq!(nearest("log.levle", known()), Some("log.level"));
        assert_eq!(nearest("database.url", known()), None);
        assert_eq!(nearest(&"x".repeat(1000), known()), None);
    }
}
