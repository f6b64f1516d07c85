//! File name patterns: `*`, `?`, `[a-z]`, `{a,b}`, and a backslash to escape a character.

use std::path::{Component, Path, PathBuf};

use base::glob::matches;

use super::files::ConfigFileSource;

const ALTERNATIVES_MAX: usize = 256;
const MATCHES_MAX: usize = 4096;

/// Why a pattern cannot be expanded.
#[derive(Debug, thiserror::Error)]
pub(super) enum PatternError {
    #[error("the pattern is not valid UTF-8")]
    NotUtf8,
    #[error("the pattern matches more than {MATCHES_MAX} files")]
    TooManyMatches,
    #[error("the braces in the pattern expand to more than {ALTERNATIVES_MAX} names")]
    TooManyAlternatives,
}

pub(super) fn is_pattern(text: &str) -> bool {
    text.contains(['*', '?', '[', '{', '\\'])
}

/// The files that match a pattern, sorted within each brace alternative. Names that begin with a dot match only a pattern that
/// begins with one.
pub(super) fn expand(pattern: &Path, files: &dyn ConfigFileSource) -> Result<Vec<PathBuf>, PatternError> {
    let text = pattern.to_str().ok_or(PatternError::NotUtf8)?;
    let mut found = Vec::new();

    for alternative in expand_braces(text)? {
        let mut paths = vec![PathBuf::new()];
        for component in Path::new(&alternative).components() {
            let Component::Normal(name) = component else {
                for p in paths.iter_mut() {
                    p.push(component);
                }
                continue;
            };

            let name = name.to_str().unwrap_or_default();
            paths = expand_component(paths, name, files);

            if paths.len() > MATCHES_MAX {
                return Err(PatternError::TooManyMatches);
            }
        }

        paths.retain(|p| !files.is_dir(p));
        paths.sort_unstable();

        for path in paths {
            if !found.contains(&path) {
                found.push(path);
            }
        }
    }

    Ok(found)
}

fn expand_component(paths: Vec<PathBuf>, name: &str, files: &dyn ConfigFileSource) -> Vec<PathBuf> {
    if !is_pattern(name) {
        let joined = paths.into_iter().map(|p| p.join(name));
        // No existence check: a later pattern lists the directory, or the read reports that the file is missing.
        return joined.collect();
    }

    let mut next = Vec::new();
    for path in paths {
        let dir = if path.as_os_str().is_empty() { Path::new(".") } else { path.as_path() };
        let Ok(names) = files.list(dir) else { continue };
        next.extend(names.iter().filter(|entry| matches(name, entry)).map(|entry| path.join(entry)));
    }
    next
}

/// Expands the braces in `text` into all alternatives.
fn expand_braces(text: &str) -> Result<Vec<String>, PatternError> {
    let mut expanded = Vec::new();
    let mut pending = vec![text.to_owned()];
    while let Some(text) = pending.pop() {
        if expanded.len() + pending.len() > ALTERNATIVES_MAX {
            return Err(PatternError::TooManyAlternatives);
        }

        let Some((before, choices, after)) = first_brace(&text) else {
            expanded.push(text);
            continue;
        };

        pending.extend(choices.iter().rev().map(|c| format!("{before}{c}{after}")));
    }

    Ok(expanded)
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

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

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
            assert!(matches(pattern, text), "{pattern} {text}");
        }

        for (pattern, text) in [("*.conf", "a.con"), ("?", ""), ("[a-c]", "d"), ("a", "ab"), ("[^a]", "a")] {
            assert!(!matches(pattern, text), "{pattern} {text}");
        }

        assert_eq!(expand_braces("a{b,c{d,e}}f").unwrap(), ["abf", "acdf", "acef"]);
        assert_eq!(expand_braces("a{b").unwrap(), ["a{b"]);
        assert!(expand_braces(&"{a,b}".repeat(30)).is_err());
    }

    proptest! {
        #[test]
        fn arbitrary_patterns_terminate(pattern in "[a\\[\\]*?\\\\{},-]{0,20}", text in "[a\\[\\]-]{0,20}") {
            let _ = matches(&pattern, &text);
            let _ = expand_braces(&pattern);
        }

        #[test]
        fn literal_matches_itself_with_or_without_wildcards(text in "[a-z]{0,20}") {
            prop_assert!(matches(&text, &text));
            let stars = format!("*{text}*");
            prop_assert!(matches(&stars, &text));
        }
    }
}
