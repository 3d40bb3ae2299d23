//! Which known name somebody meant who wrote another one.

/// 40 letters: no key is longer; what is longer resembles none.
const LETTERS_MAX: usize = 40;

/// The known name that takes the fewest changes of a letter, if they are few enough to mean it.
pub(crate) fn nearest<'a>(written: &str, known: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    if written.len() > LETTERS_MAX {
        return None;
    }
    let judged = known.map(|name| (changes(written, name), name));
    judged.min().filter(|(changes, name)| *changes <= name.len() / 3).map(|(_, name)| name)
}

/// How many letters are to be put in, left out or exchanged to make one text the other.
fn changes(from: &str, to: &str) -> usize {
    let to: Vec<char> = to.chars().collect();
    let mut row: Vec<usize> = (0..=to.len()).collect();
    for (number, letter) in (1..).zip(from.chars()) {
        let mut next = vec![number];
        for ((other, pair), left_out) in to.iter().zip(row.windows(2)).zip(row.iter().skip(1)) {
            let exchanged = pair.first().copied().unwrap_or_default() + usize::from(*other != letter);
            let put_in = next.last().copied().unwrap_or_default() + 1;
            next.push(exchanged.min(put_in).min(left_out + 1));
        }
        row = next;
    }
    row.last().copied().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::{changes, nearest};

    #[test]
    fn changes_are_letters_put_in_left_out_or_exchanged() {
        for (from, to, expected) in [("", "", 0), ("a", "", 1), ("", "ab", 2), ("kitten", "sitting", 3)] {
            assert_eq!(changes(from, to), expected, "{from} → {to}");
        }
    }

    #[test]
    fn a_slip_is_understood_and_nonsense_is_not() {
        let known = || ["network.listen", "network.peers", "log.level"].into_iter();
        assert_eq!(nearest("network.listne", known()), Some("network.listen"));
        assert_eq!(nearest("log.levle", known()), Some("log.level"));
        assert_eq!(nearest("database.url", known()), None);
        assert_eq!(nearest(&"x".repeat(1000), known()), None);
    }
}
