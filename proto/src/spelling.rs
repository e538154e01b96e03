//! Suggests corrections for misspelled names.

/// Maximum length in characters of a word for which [`nearest`] suggests a correction.
const WORD_CHARS_MAX: usize = 64;

/// Returns the candidate that is closest to a misspelled word, provided that at most a third of the longer word's letters differ.
/// Swapping two adjacent letters counts as one difference. Case is ignored.
pub fn nearest<'a>(word: &str, candidates: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let word_chars = word.chars().count();
    if word_chars > WORD_CHARS_MAX {
        return None;
    }

    let word = word.to_ascii_lowercase();
    let rated = candidates.into_iter().filter_map(|candidate| {
        let candidate_chars = candidate.chars().count();
        let distance_max = word_chars.max(candidate_chars) / 3;
        // The distance is at least the difference in length. This check bounds the work for long candidates.
        if word_chars.abs_diff(candidate_chars) > distance_max {
            return None;
        }

        let distance = strsim::osa_distance(&word, &candidate.to_ascii_lowercase());
        (distance <= distance_max).then_some((distance, candidate))
    });
    rated.min_by_key(|(distance, _)| *distance).map(|(_, candidate)| candidate)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_is_near_is_suggested() {
        let names = ["network", "run", "rm", "ps", "logs", "container1", "web"];
        for (word, expected) in [
            ("netwrok", Some("network")),
            ("nwtork", Some("network")),
            ("rnu", Some("run")),
            ("lgos", Some("logs")),
            ("pss", Some("ps")),
            ("lo", None),
            ("we", Some("web")),
            ("WEB", Some("web")),
            ("container2", Some("container1")),
            ("cont", None),
            ("db", None),
            ("sp", None),
            ("nett", None),
            ("", None),
        ] {
            assert_eq!(nearest(word, names), expected, "{word}");
        }
        assert_eq!(nearest(&"a".repeat(1000), [&*"a".repeat(999)]), None, "the work has a bound");
        assert_eq!(nearest("webb", ["wxbc", "web"]), Some("web"), "the nearest one");
    }
}
