//! Parses boolean words such as "yes" and "off".

/// Parses a word that turns something on or off. Returns `None` for any other word.
pub fn parse_bool(word: &str) -> Option<bool> {
    let is = |words: [&str; 4]| words.iter().any(|w| word.eq_ignore_ascii_case(w));
    match (is(["yes", "on", "true", "1"]), is(["no", "off", "false", "0"])) {
        (true, _) => Some(true),
        (_, true) => Some(false),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn booleans_are_case_insensitive_and_other_words_rejected() {
        assert_eq!(["Yes", "ON", "true", "1"].map(parse_bool), [Some(true); 4]);
        assert_eq!(["no", "Off", "FALSE", "0"].map(parse_bool), [Some(false); 4]);
        assert_eq!(["", "y", "maybe", "01"].map(parse_bool), [None; 4]);
    }
}
