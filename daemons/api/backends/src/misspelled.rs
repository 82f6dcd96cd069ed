//! Finds misspelled names in responses of backends. Other unknown names are ignored, because backends may add fields.

/// Whether `candidate` is a misspelling of `name`. One letter may be added, missing, wrong, or swapped with its
/// neighbour. Case, `-` and `_` may also differ. The first letter must match: `can` is not a misspelled `ban`.
pub(super) fn is_misspelled(candidate: &str, name: &str) -> bool {
    let actual = normalize(candidate);
    let expected = normalize(name);
    candidate != name
        && actual.chars().next() == expected.chars().next()
        && strsim::osa_distance(&actual, &expected) <= 1
}

fn normalize(text: &str) -> String {
    text.chars().filter(|c| !matches!(c, '-' | '_')).flat_map(char::to_lowercase).collect::<String>()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_single_edit_typos_but_not_other_words() {
        for (candidate, name) in [
            ("alow", "allow"),
            ("Allow", "allow"),
            ("allwo", "allow"),
            ("bann", "ban"),
            ("dis-band", "disband"),
            ("pay_load", "payload"),
        ] {
            assert!(is_misspelled(candidate, name), "{candidate}");
        }
        for (candidate, name) in
            [("ban", "ban"), ("can", "ban"), ("name", "ban"), ("banned", "ban"), ("allowed", "allow"), ("", "ban")]
        {
            assert!(!is_misspelled(candidate, name), "{candidate}");
        }
    }
}
