//! Glob patterns for `include`.

/// Whether a name contains wildcards.
pub fn is_pattern(name: &str) -> bool {
    name.contains(['*', '?', '['])
}

/// Matches one path component by shell rules: `*`, `?`, `[a-z]`, `[!a]`. A leading dot must be matched explicitly.
pub fn matches(pattern: &str, name: &str) -> bool {
    if name.starts_with('.') && !pattern.starts_with('.') {
        return false;
    }
    let (pattern, name): (Vec<char>, Vec<char>) = (pattern.chars().collect(), name.chars().collect());
    let (mut at, mut seen) = (0, 0);
    // Backtracking point: where to resume if the last `*` consumes one more character.
    let mut again: Option<(usize, usize)> = None;
    while seen < name.len() {
        let step = match pattern.get(at) {
            Some('*') => {
                again = Some((at + 1, seen + 1));
                at += 1;
                continue;
            }
            Some('?') => Some(1),
            Some('[') => one_of(pattern.get(at + 1..).unwrap_or_default(), name.get(seen).copied()),
            letter => (letter == name.get(seen)).then_some(1),
        };
        match (step, again) {
            (Some(step), _) => (at, seen) = (at + step, seen + 1),
            (None, Some((star, next))) => {
                (at, seen) = (star, next);
                again = Some((star, next + 1));
            }
            (None, None) => return false,
        }
    }
    pattern.get(at..).unwrap_or_default().iter().all(|c| *c == '*')
}

/// If `letter` matches the set, returns the set's length in the pattern, including the brackets.
fn one_of(set: &[char], letter: Option<char>) -> Option<usize> {
    let letter = letter?;
    let (negated, set) = match set.split_first() {
        Some(('!' | '^', rest)) => (true, rest),
        _ => (false, set),
    };
    // A leading bracket is a member of the set.
    let end = 1 + set.get(1..)?.iter().position(|c| *c == ']')?;
    let inside = set.get(..end)?;
    let mut found = false;
    let mut at = 0;
    while let Some(from) = inside.get(at) {
        match (inside.get(at + 1), inside.get(at + 2)) {
            (Some('-'), Some(to)) => {
                found |= (*from..=*to).contains(&letter);
                at += 3;
            }
            _ => {
                found |= *from == letter;
                at += 1;
            }
        }
    }
    (found != negated).then_some(end + 2 + usize::from(negated))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn glob_patterns_match_file_names() {
        for (pattern, good, bad) in [
            ("*.res", &["a.res", "a.b.res"][..], &["a.res~", ".a.res", "res"][..]),
            ("r[0-9].r?s", &["r1.res", "r9.rxs"], &["ra.res", "r12.res", "r1.rs"]),
            ("[!ab]*", &["c", "cab"], &["a", "bc", ""]),
            ("[]a]", &["]", "a"], &["b"]),
            ("*a*b*", &["ab", "xaxbx", "aab"], &["ba", "a"]),
            ("[a", &[], &["a", "["]),
            ("", &[""], &["a"]),
            (".*", &[".a"], &["a"]),
        ] {
            assert!(good.iter().all(|name| matches(pattern, name)), "{pattern}");
            assert!(!bad.iter().any(|name| matches(pattern, name)), "{pattern}");
        }
        let hard = "*a".repeat(1000) + "b";
        assert!(!matches(&hard, &"a".repeat(2000)));
        assert!(is_pattern("a[b]") && !is_pattern("a.res"));
    }
}
