//! Finds misspelled names in answers of backends. Other unknown names are ignored, because backends may add fields.

/// Whether `given` is a misspelling of `name`. One letter may be added, missing, wrong, or swapped with its neighbour. Case, `-` and `_` may also
/// differ. The first letter must match: `can` is not a misspelled `ban`.
pub(super) fn is_misspelled(given: &str, name: &str) -> bool {
    let plain = |text: &str| text.chars().filter(|c| !matches!(c, '-' | '_')).flat_map(char::to_lowercase).collect::<String>();
    let (typed, meant) = (plain(given), plain(name));
    given != name && typed.chars().next() == meant.chars().next() && strsim::osa_distance(&typed, &meant) <= 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_slip_is_a_misspelling_and_a_word_is_none() {
        for (given, name) in
            [("alow", "allow"), ("Allow", "allow"), ("allwo", "allow"), ("bann", "ban"), ("dis-band", "disband"), ("pay_load", "payload")]
        {
            assert!(is_misspelled(given, name), "{given}");
        }
        for (given, name) in [("ban", "ban"), ("can", "ban"), ("name", "ban"), ("banned", "ban"), ("allowed", "allow"), ("", "ban")] {
            assert!(!is_misspelled(given, name), "{given}");
        }
    }
}
