//! Suggestions for mistyped words.

/// Maximum length of a compared word, in characters. Longer ones are no typing errors.
const WORD_LEN_MAX: usize = 256;

/// Returns the candidate that is nearest to a word, if the difference may be a typing error. At
/// most a third of the letters may differ, but always one. In a path only the letters of the last
/// name count.
pub(super) fn nearest<'a>(
    word: &str,
    candidates: impl IntoIterator<Item = &'a str>,
) -> Option<&'a str> {
    let word: Vec<char> = word.chars().take(WORD_LEN_MAX + 1).collect();
    if word.len() > WORD_LEN_MAX {
        return None;
    }

    let near = candidates.into_iter().filter_map(|candidate| {
        let letters: Vec<char> = candidate.chars().collect();
        // The parents in a path are mostly correct, and their length would hide that the name is a
        // different one.
        let name = letters.rsplit(|letter| *letter == '/').next().unwrap_or_default();
        let distance_max = (name.len() / 3).max(1);
        let distance = distance(&word, &letters);
        (distance <= distance_max).then_some((distance, candidate))
    });
    near.min_by_key(|(distance, _)| *distance).map(|(_, candidate)| candidate)
}

/// Returns the number of insertions, deletions, substitutions and swaps of neighbouring letters:
/// the restricted Damerau-Levenshtein distance.
fn distance(a: &[char], b: &[char]) -> usize {
    // A row has the distances of one prefix of `a` to all prefixes of `b`. `above` is the last row, and `before` the one
    // before that, which a swap needs.
    let mut before: Vec<usize> = Vec::new();
    let mut above: Vec<usize> = (0..=b.len()).collect();
    let mut last_a = None;
    for (row, &letter_a) in a.iter().enumerate() {
        let mut current = vec![row + 1];
        let mut last_b = None;
        for (column, &letter_b) in b.iter().enumerate() {
            let at = |line: &[usize], index: usize| line.get(index).copied().unwrap_or(usize::MAX);
            let replaced = at(&above, column) + usize::from(letter_a != letter_b);
            let inserted = at(&current, column) + 1;
            let deleted = at(&above, column + 1) + 1;
            let mut least = replaced.min(inserted).min(deleted);
            if column > 0 && last_a == Some(letter_b) && last_b == Some(letter_a) {
                least = least.min(at(&before, column - 1).saturating_add(1));
            }
            current.push(least);
            last_b = Some(letter_b);
        }
        before = std::mem::replace(&mut above, current);
        last_a = Some(letter_a);
    }
    above.last().copied().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::{distance, nearest};

    fn apart(a: &str, b: &str) -> usize {
        distance(&a.chars().collect::<Vec<_>>(), &b.chars().collect::<Vec<_>>())
    }

    #[test]
    fn edit_distance_counts_typing_errors() {
        assert_eq!(apart("intensity", "intensity"), 0);
        assert_eq!(apart("intensty", "intensity"), 1);
        assert_eq!(apart("intesnity", "intensity"), 1);
        assert_eq!(apart("", "abc"), 3);
        assert_eq!(apart("abc", ""), 3);
        assert_eq!(apart("kitten", "sitting"), 3);
    }

    #[test]
    fn nearest_returns_first_of_equally_similar_names() {
        assert_eq!(nearest("nmae", ["shutdown", "name"]), Some("name"));
        assert_eq!(nearest("colour", ["shutdown", "name"]), None);
        assert_eq!(nearest("workload/nobody", ["workload/rooms"]), None);
        assert_eq!(nearest("wrkload/rooms", ["workload/rooms"]), Some("workload/rooms"));
        assert_eq!(nearest("ac", ["ab", "ad"]), Some("ab"));
        assert_eq!(nearest(&"n".repeat(1 << 20), ["name"]), None);
    }
}
