//! File name patterns: `*`, `?`, `[a-z]`, `{a,b}`, and a backslash to escape a character.

use std::path::{Component, Path, PathBuf};

use super::ConfigFileSource;

const ALTERNATIVES_MAX: usize = 256;
const MATCHES_MAX: usize = 4096;

/// Whether a path is a pattern.
pub(super) fn is_pattern(text: &str) -> bool {
    text.contains(['*', '?', '[', '{', '\\'])
}

/// The files that match a pattern, sorted within each brace alternative. Names that begin with a dot match only a pattern that
/// begins with one.
pub(super) fn expand(pattern: &Path, files: &dyn ConfigFileSource) -> Result<Vec<PathBuf>, String> {
    let text = pattern.to_str().ok_or("the pattern is not UTF-8 text")?;
    let mut found = Vec::new();
    for alternative in expand_braces(text)? {
        let mut places = vec![PathBuf::new()];
        for component in Path::new(&alternative).components() {
            let Component::Normal(name) = component else {
                places.iter_mut().for_each(|p| p.push(component));
                continue;
            };
            let name = name.to_str().unwrap_or_default();
            places = step(places, name, files);
            if places.len() > MATCHES_MAX {
                return Err(format!("it finds more than {MATCHES_MAX} files"));
            }
        }
        places.retain(|p| !files.is_dir(p));
        places.sort_unstable();
        for place in places {
            if !found.contains(&place) {
                found.push(place);
            }
        }
    }
    Ok(found)
}

fn step(places: Vec<PathBuf>, name: &str, files: &dyn ConfigFileSource) -> Vec<PathBuf> {
    if !is_pattern(name) {
        let joined = places.into_iter().map(|p| p.join(name));
        // No existence check: a later pattern lists the directory, or the read reports that the file is missing.
        return joined.collect();
    }
    let pattern: Vec<char> = name.chars().collect();
    let mut next = Vec::new();
    for place in places {
        let dir = if place.as_os_str().is_empty() { Path::new(".") } else { place.as_path() };
        let Ok(names) = files.list(dir) else { continue };
        for entry in names {
            let hidden = entry.starts_with('.') && !name.starts_with('.');
            let text: Vec<char> = entry.chars().collect();
            if !hidden && matches(&pattern, &text) {
                next.push(place.join(&entry));
            }
        }
    }
    next
}

/// Expands the braces in `text` into all alternatives.
fn expand_braces(text: &str) -> Result<Vec<String>, String> {
    let mut done = Vec::new();
    let mut left = vec![text.to_owned()];
    while let Some(text) = left.pop() {
        if done.len() + left.len() > ALTERNATIVES_MAX {
            return Err(format!("its braces mean more than {ALTERNATIVES_MAX} names"));
        }
        let Some((before, choices, after)) = first_brace(&text) else {
            done.push(text);
            continue;
        };
        left.extend(choices.iter().rev().map(|c| format!("{before}{c}{after}")));
    }
    Ok(done)
}

fn first_brace(text: &str) -> Option<(&str, Vec<&str>, &str)> {
    let open = text.find('{')?;
    let mut depth = 0usize;
    let mut begin = open + 1;
    let mut choices = Vec::new();
    for (i, c) in text.char_indices().skip_while(|(i, _)| *i < open) {
        match c {
            '{' => depth += 1,
            '}' if depth == 1 => {
                choices.push(text.get(begin..i)?);
                return Some((text.get(..open)?, choices, text.get(i + 1..)?));
            }
            '}' => depth -= 1,
            ',' if depth == 1 => {
                choices.push(text.get(begin..i)?);
                begin = i + 1;
            }
            _ => {}
        }
    }
    None
}

/// Whether `pattern` matches all of `text`. The time is at most the product of their lengths, because only the last star needs
/// backtracking.
fn matches(pattern: &[char], text: &[char]) -> bool {
    let (mut p, mut t) = (0, 0);
    let mut star: Option<(usize, usize)> = None;
    while t < text.len() {
        let one = text.get(t).and_then(|c| match_one(pattern.get(p..)?, *c));
        if pattern.get(p) == Some(&'*') {
            star = Some((p, t));
            p += 1;
        } else if let Some(used) = one {
            p += used;
            t += 1;
        } else if let Some((at, from)) = star {
            star = Some((at, from + 1));
            p = at + 1;
            t = from + 1;
        } else {
            return false;
        }
    }
    pattern.get(p..).is_some_and(|rest| rest.iter().all(|c| *c == '*'))
}

/// If `c` matches the start of `pattern`, returns the number of pattern characters consumed.
fn match_one(pattern: &[char], c: char) -> Option<usize> {
    match pattern.first()? {
        '?' => Some(1),
        '\\' => (pattern.get(1) == Some(&c)).then_some(2),
        '[' => set(pattern, c).or_else(|| (c == '[' && !pattern.contains(&']')).then_some(1)),
        first => (*first == c).then_some(1),
    }
}

fn set(pattern: &[char], c: char) -> Option<usize> {
    let negated = matches!(pattern.get(1), Some('!' | '^'));
    let begin = if negated { 2 } else { 1 };
    // A leading ] is a member of the set.
    let end = begin + 1 + pattern.get(begin + 1..)?.iter().position(|c| *c == ']')?;
    let mut members = pattern.get(begin..end)?;
    let mut found = false;
    while let Some(first) = members.first() {
        match (members.get(1), members.get(2)) {
            (Some('-'), Some(last)) => {
                found |= (*first..=*last).contains(&c);
                members = members.get(3..)?;
            }
            _ => {
                found |= *first == c;
                members = members.get(1..)?;
            }
        }
    }
    (found != negated).then_some(end + 1)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn is(pattern: &str, text: &str) -> bool {
        matches(&pattern.chars().collect::<Vec<_>>(), &text.chars().collect::<Vec<_>>())
    }

    #[test]
    fn glob_patterns_match_and_braces_expand() {
        for (pattern, text) in [
            ("*.conf", "a.conf"),
            ("*", ""),
            ("a?c", "abc"),
            ("[a-c]x", "bx"),
            ("[!a]x", "bx"),
            ("\\*", "*"),
            ("*a*b*", "xaybz"),
            ("[]]", "]"),
            ("[-a]", "-"),
            ("a[", "a["),
        ] {
            assert!(is(pattern, text), "{pattern} {text}");
        }
        for (pattern, text) in [("*.conf", "a.con"), ("?", ""), ("[a-c]", "d"), ("a", "ab"), ("[^a]", "a")] {
            assert!(!is(pattern, text), "{pattern} {text}");
        }
        assert_eq!(expand_braces("a{b,c{d,e}}f").unwrap(), ["abf", "acdf", "acef"]);
        assert_eq!(expand_braces("a{b").unwrap(), ["a{b"]);
        assert!(expand_braces(&"{a,b}".repeat(30)).is_err());
    }

    proptest! {
        #[test]
        fn arbitrary_patterns_terminate(pattern in "[a\\[\\]*?\\\\{},-]{0,20}", text in "[a\\[\\]-]{0,20}") {
            let _ = is(&pattern, &text);
            let _ = expand_braces(&pattern);
        }

        #[test]
        fn literal_matches_itself_with_or_without_wildcards(text in "[a-z]{0,20}") {
            prop_assert!(is(&text, &text));
            let stars = format!("*{text}*");
            prop_assert!(is(&stars, &text));
        }
    }
}
