//! Glob patterns for `include`: `*`, `?`, `[a-z]`, `{a,b}`.

use base::SharedSort;

use crate::conf::host_access::{FileError, HostAccess};

const ALTERNATIVES_MAX: usize = 256;
const MATCHES_MAX: usize = 4096;

#[derive(Debug, thiserror::Error)]
pub(crate) enum GlobError {
    #[error("braces expand to more than {ALTERNATIVES_MAX} names")]
    TooManyAlternatives,
    #[error("pattern matches more than {MATCHES_MAX} files")]
    TooManyMatches,
    #[error("invalid character set in brackets")]
    InvalidSet,
    #[error("{directory}: {error}")]
    List { directory: String, error: FileError },
}

pub(crate) fn is_pattern(text: &str) -> bool {
    text.contains(['*', '?', '['])
}

/// Expands the braces in a pattern, in order.
pub(crate) fn alternatives(pattern: &str) -> Result<Vec<String>, GlobError> {
    let mut pending = vec![pattern.to_owned()];
    let mut done = Vec::new();

    while let Some(text) = pending.pop() {
        let innermost =
            text.split_once('}').and_then(|(before, after)| Some((before.rsplit_once('{')?, after)));
        match innermost {
            Some(((head, choices), tail)) => {
                pending.extend(choices.rsplit(',').map(|alternative| format!("{head}{alternative}{tail}")));
            }
            None => done.push(text),
        }

        if pending.len() + done.len() > ALTERNATIVES_MAX {
            return Err(GlobError::TooManyAlternatives);
        }
    }

    let mut seen = std::collections::BTreeSet::new();
    done.retain(|alternative| seen.insert(alternative.clone()));
    Ok(done)
}

/// Returns the files that match a pattern without braces, sorted. A leading dot in a name must be matched explicitly.
pub(crate) fn find(pattern: &str, files: &mut dyn HostAccess) -> Result<Vec<String>, GlobError> {
    let parts: Vec<&str> = pattern.split('/').collect();
    let mut found = vec![String::new()];

    for (at, part) in parts.iter().enumerate() {
        let is_last = at + 1 == parts.len();
        let end = if is_last { "" } else { "/" };
        if !is_pattern(part) && !is_last {
            for path in found.iter_mut() {
                *path += &format!("{part}/");
            }
            continue;
        }

        let component = checked_component(part)?;
        for directory in std::mem::take(&mut found) {
            let names = files.list(if directory.is_empty() { "." } else { &directory });
            for (name, is_directory) in
                names.map_err(|error| GlobError::List { directory: directory.clone(), error })?
            {
                if is_directory != is_last && base::glob::matches(&component, &name) {
                    found.push(format!("{directory}{name}{end}"));
                }
            }

            if found.len() > MATCHES_MAX {
                return Err(GlobError::TooManyMatches);
            }
        }
    }

    found.shared_sort();
    Ok(found)
}

/// Prepares a path component for [`base::glob::matches`]. Here, a backslash is an ordinary character, and a malformed set is an
/// error instead of a pattern that silently matches nothing.
fn checked_component(mut rest: &str) -> Result<String, GlobError> {
    let escaped = |text: &str| text.replace('\\', r"\\");
    let mut pattern = String::new();

    while let Some((before, opened)) = rest.split_once('[') {
        let (set, after) = opened.split_once(']').ok_or(GlobError::InvalidSet)?;
        let members: Vec<char> = set.strip_prefix(['!', '^']).unwrap_or(set).chars().collect();
        if members.is_empty() || has_reversed_range(&members) {
            return Err(GlobError::InvalidSet);
        }

        pattern += &format!("{}[{set}]", escaped(before));
        rest = after;
    }

    Ok(pattern + &escaped(rest))
}

fn has_reversed_range(mut members: &[char]) -> bool {
    loop {
        members = match members {
            [first, '-', last, ..] if first > last => return true,
            [_, '-', _, rest @ ..] | [_, rest @ ..] => rest,
            [] => return false,
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::conf::InMemoryHost;

    #[test]
    fn backslash_is_literal_and_malformed_sets_are_rejected() {
        let files = ["/d/a1", "/d/b2", r"/d/c\3", "/d/.a"].map(|path| (path.into(), Vec::new())).into();
        let mut host = InMemoryHost { files, ..InMemoryHost::default() };
        assert_eq!(find("/d/*", &mut host).unwrap(), ["/d/a1", "/d/b2", r"/d/c\3"]);
        assert_eq!(find("/d/[!b-c]?", &mut host).unwrap(), ["/d/a1"]);
        assert_eq!(find(r"/d/c\*", &mut host).unwrap(), [r"/d/c\3"]);

        for pattern in ["/d/[a", "/d/[]", "/d/[!]", "/d/[z-a]"] {
            assert!(matches!(find(pattern, &mut host), Err(GlobError::InvalidSet)), "{pattern}");
        }
    }
}
