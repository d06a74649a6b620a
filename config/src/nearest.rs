//! Spelling suggestions.

use strsim::osa_distance;

/// Returns the candidate with the smallest edit distance to `word`, if it is close enough to be a typo.
///
/// An insertion, deletion, substitution or adjacent transposition counts as 1. The distance may be up to 1/3
/// of the longer word's length, and 1 is always allowed. A word that equals a component of a candidate
/// (`depth` for `queue_depth`) also matches. The first candidate wins a tie.
pub fn nearest<'a>(word: &str, candidates: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    // A longer key is not a typo, and computing the distance takes quadratic time.
    const WORD_LEN_MAX: usize = 64;
    if word.len() > WORD_LEN_MAX {
        return None;
    }
    let word = word.to_ascii_lowercase();
    candidates
        .into_iter()
        .filter_map(|candidate| {
            let allowed = (word.chars().count().max(candidate.chars().count()) / 3).max(1);
            let distance = osa_distance(&word, candidate);
            let part = candidate.split('_').any(|part| part == word);
            (distance <= allowed || part).then_some((distance, candidate))
        })
        .min_by_key(|(distance, _)| *distance)
        .map(|(_, candidate)| candidate)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_edits() {
        assert_eq!(osa_distance("listen", "listen"), 0);
        assert_eq!(osa_distance("lisen", "listen"), 1);
        assert_eq!(osa_distance("lsiten", "listen"), 1);
        assert_eq!(osa_distance("", "abc"), 3);
        assert_eq!(osa_distance("kitten", "sitting"), 3);
    }

    #[test]
    fn suggests_only_close_candidates() {
        let keys = ["listen", "discovery", "advertise", "queue_depth"];
        assert_eq!(nearest("lisen", keys), Some("listen"));
        assert_eq!(nearest("LISTEN", keys), Some("listen"));
        assert_eq!(nearest("discover", keys), Some("discovery"));
        assert_eq!(nearest("depth", keys), Some("queue_depth"));
        assert_eq!(nearest("colour", keys), None);
        assert_eq!(nearest("", keys), None);
    }
}
