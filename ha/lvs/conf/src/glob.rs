//! Glob patterns for `include`: `*`, `?`, `[a-z]`, `{a,b}`.

use regex_lite::Regex;

use crate::host_access::HostAccess;

const ALTERNATIVES_MAX: usize = 256;
const MATCHES_MAX: usize = 4096;

pub(crate) fn is_pattern(text: &str) -> bool {
    text.contains(['*', '?', '['])
}

/// Expands the braces in a pattern, in order.
pub(crate) fn alternatives(pattern: &str) -> Result<Vec<String>, String> {
    let (mut open, mut done) = (vec![pattern.to_owned()], Vec::new());
    while let Some(text) = open.pop() {
        let innermost =
            text.split_once('}').and_then(|(before, after)| Some((before.rsplit_once('{')?, after)));
        match innermost {
            Some(((head, choices), tail)) => {
                open.extend(choices.rsplit(',').map(|one| format!("{head}{one}{tail}")));
            }
            None => done.push(text),
        }
        if open.len() + done.len() > ALTERNATIVES_MAX {
            return Err(format!("its braces stand for more than {ALTERNATIVES_MAX} names"));
        }
    }
    let mut seen = std::collections::BTreeSet::new();
    done.retain(|one| seen.insert(one.clone()));
    Ok(done)
}

/// Returns the files that match a pattern without braces, sorted. A leading dot in a name must be matched explicitly.
pub(crate) fn find(pattern: &str, files: &mut dyn HostAccess) -> Result<Vec<String>, String> {
    let parts: Vec<&str> = pattern.split('/').collect();
    let mut found = vec![String::new()];
    for (at, part) in parts.iter().enumerate() {
        let is_last = at + 1 == parts.len();
        let end = if is_last { "" } else { "/" };
        if !is_pattern(part) && !is_last {
            found.iter_mut().for_each(|path| *path += &format!("{part}/"));
            continue;
        }
        let fits = regex(part)?;
        for folder in std::mem::take(&mut found) {
            let names = files.list(if folder.is_empty() { "." } else { &folder });
            for (name, is_folder) in names.map_err(|why| format!("{folder}: {why}"))? {
                if is_folder != is_last
                    && fits.is_match(&name)
                    && (part.starts_with('.') || !name.starts_with('.'))
                {
                    found.push(format!("{folder}{name}{end}"));
                }
            }
            if found.len() > MATCHES_MAX {
                return Err(format!("it finds more than {MATCHES_MAX} files"));
            }
        }
    }
    found.sort();
    Ok(found)
}

fn regex(part: &str) -> Result<Regex, String> {
    let (mut text, mut in_set) = (String::from("(?s)^"), false);
    for c in part.chars() {
        match c {
            '*' if !in_set => text += ".*",
            '?' if !in_set => text.push('.'),
            '!' | '^' if in_set && text.ends_with('[') => text.push('^'),
            '-' if in_set => text.push(c),
            '[' | ']' if in_set == (c == ']') => {
                in_set = !in_set;
                text.push(c);
            }
            c => text += &regex_lite::escape(c.encode_utf8(&mut [0; 4])),
        }
    }
    Regex::new(&(text + "$")).map_err(|_| "its brackets are no set of characters".into())
}
