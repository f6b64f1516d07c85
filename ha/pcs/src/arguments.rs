//! Command-line parsing shared by both tools.

use ha_conf::draft::Element;
use ha_conf::rm::Score;

use crate::error::{Error, Result, refuse};

pub type NameValuePairs = Vec<(String, String)>;

/// Parses `name=value` words.
pub fn pairs(words: &[String]) -> Result<NameValuePairs> {
    let mut all = NameValuePairs::new();
    for word in words {
        match word.split_once('=') {
            None => return refuse(format!("missing value of '{word}' option")),
            Some(("", _)) => return refuse(format!("missing key in '{word}' option")),
            Some((name, value)) => match value_of(&all, name) {
                None => all.push((name.into(), value.into())),
                Some(other) if other == value => {}
                Some(other) => {
                    return refuse(format!(
                        "duplicate option '{name}' with different values '{other}' and '{value}'"
                    ));
                }
            },
        }
    }

    Ok(all)
}

pub fn value_of<'a>(pairs: &'a NameValuePairs, name: &str) -> Option<&'a str> {
    pairs.iter().find(|(key, _)| key == name).map(|(_, value)| value.as_str())
}

/// Removes the pair with this name, and returns its value.
pub fn take_pair(pairs: &mut NameValuePairs, name: &str) -> Option<String> {
    Some(pairs.remove(pairs.iter().position(|(key, _)| key == name)?).1)
}

/// Sets attributes on `element`. An empty value removes an attribute. The attributes named in `reserved` identify the element and
/// cannot be set.
pub fn assign(element: &mut Element, pairs: &NameValuePairs, reserved: &[&str]) -> Result {
    if let Some((name, _)) = pairs.iter().find(|(name, _)| reserved.contains(&name.as_str())) {
        return refuse(format!("'{name}' cannot be given as an option"));
    }

    for (name, value) in pairs.iter() {
        element.assign(name, value);
    }
    Ok(())
}

/// Like `assign`, for the meta attributes of a resource.
pub fn assign_meta(resource: &mut Element, pairs: &NameValuePairs) -> Result {
    assign(resource, pairs, &["id", "agent"])
}

/// The attributes of `element`, except those in `excluded`.
pub fn attributes(element: &Element, excluded: &[&str]) -> NameValuePairs {
    element
        .attributes()
        .filter(|(name, _)| !excluded.contains(name))
        .map(|(name, value)| (name.into(), value.into()))
        .collect()
}

pub fn meta(resource: &Element) -> NameValuePairs {
    attributes(resource, &["id", "agent", "description"])
}

/// Whether `name` is a numbered parameter of a Heartbeat script. cluster.conf stores it with a leading `_`, because an XML name
/// cannot start with a digit.
fn is_numbered(primitive: &Element, name: &str) -> bool {
    primitive.text("agent").starts_with("heartbeat:") && name.parse::<u8>().is_ok()
}

pub fn parameters(primitive: &Element) -> NameValuePairs {
    let stored = primitive.children_named("params").flat_map(|params| attributes(params, &[]));
    let as_typed = |name: String| match name.strip_prefix('_') {
        Some(number) if is_numbered(primitive, number) => number.to_owned(),
        _ => name,
    };

    stored.map(|(name, value)| (as_typed(name), value)).collect()
}

/// Changes the parameters of a primitive.
pub fn assign_parameters(primitive: &mut Element, pairs: &NameValuePairs) -> Result {
    let as_stored =
        |name: &str| if is_numbered(primitive, name) { format!("_{name}") } else { name.to_owned() };
    let pairs: &NameValuePairs =
        &pairs.iter().map(|(name, value)| (as_stored(name), value.clone())).collect();
    if primitive.children_named("params").next().is_none() && pairs.iter().any(|(_, value)| !value.is_empty())
    {
        primitive.insert(0, Element::new("params"));
    }

    primitive
        .children_mut()
        .filter(|child| child.tag() == "params")
        .try_for_each(|params| assign(params, pairs, &[]))?;

    primitive.remove_children(|child| child.tag() == "params" && child.attributes().next().is_none());
    Ok(())
}

/// Returns the words before the first of `keywords`, and each keyword with the words that follow it.
pub fn sections<'a>(words: &'a [String], keywords: &[&str]) -> (&'a [String], Vec<(&'a str, &'a [String])>) {
    let end = |words: &[String]| {
        words.iter().position(|word| keywords.contains(&word.as_str())).unwrap_or(words.len())
    };
    let (first, mut rest) = words.split_at(end(words));
    let mut all = Vec::new();

    while let Some((keyword, after)) = rest.split_first() {
        let section;
        (section, rest) = after.split_at(end(after));
        all.push((keyword.as_str(), section));
    }
    (first, all)
}

pub fn strs(words: &[String]) -> Vec<&str> {
    words.iter().map(String::as_str).collect()
}

/// Strips an agent's name from the front of `words`. Guides repeat it in an update, which cannot change the agent.
pub fn without_agent<'a>(words: &'a [String], agent: &str) -> Result<&'a [String]> {
    let Some((first, rest)) = words.split_first().filter(|(first, _)| !first.contains('=')) else {
        return Ok(words);
    };

    let name = first.strip_prefix("stonith:").unwrap_or(first);
    if name == agent || agent.rsplit(':').next().is_some_and(|short| short.eq_ignore_ascii_case(name)) {
        Ok(rest)
    } else if first.contains(':') {
        refuse(format!(
            "cannot change the agent from '{agent}' to '{first}'; delete the resource and create it again"
        ))
    } else {
        Ok(words)
    }
}

/// Returns the only argument, if there is one.
pub fn optional_arg(words: &[String]) -> Result<Option<&str>> {
    if words.len() > 1 { Err(Error::Usage) } else { Ok(words.first().map(String::as_str)) }
}

/// Checks that `id` is a valid identifier. `label` names the kind of identifier in error messages.
pub fn check_id(id: &str, label: &str) -> Result {
    let is_valid_first = |c: char| c.is_ascii_alphabetic() || c == '_';
    let is_valid_char = |c: &char| is_valid_first(*c) || c.is_ascii_digit() || "-.".contains(*c);
    match (id.chars().next(), id.chars().find(|c| !is_valid_char(c))) {
        (None, _) => refuse(format!("{label} cannot be empty")),
        (Some(c), _) if !is_valid_first(c) => {
            refuse(format!("invalid {label} '{id}', '{c}' is not a valid first character for a {label}"))
        }
        (_, Some(c)) => {
            refuse(format!("invalid {label} '{id}', '{c}' is not a valid character for a {label}"))
        }
        _ => Ok(()),
    }
}

pub fn score(word: &str) -> Result<Score> {
    Score::parse(word)
        .ok_or_else(|| format!("invalid score '{word}', use integer or INFINITY or -INFINITY").into())
}

/// Returns a role's name in current Pacemaker releases, such as `Promoted` for `master`.
pub fn role(word: &str) -> Option<&'static str> {
    match word.to_ascii_lowercase().as_str() {
        "started" => Some("Started"),
        "stopped" => Some("Stopped"),
        "promoted" | "master" => Some("Promoted"),
        "unpromoted" | "slave" => Some("Unpromoted"),
        _ => None,
    }
}

/// Parses an ISO 8601 duration (`PT1H30M`) or a cluster.conf duration (`90min`) into seconds.
pub fn lifetime(word: &str) -> Result<u64> {
    const DAY: u64 = 86_400;

    let sum = |mut rest: &str, units: &[(char, u64)]| {
        let mut seconds = 0;
        for (letter, unit) in units {
            if let Some((number, after)) = rest.split_once(*letter) {
                seconds += u64::from(number.parse::<u32>().ok()?) * unit;
                rest = after;
            }
        }

        rest.is_empty().then_some(seconds)
    };

    let seconds = match word.strip_prefix('P').map(|rest| rest.split_once('T').unwrap_or((rest, ""))) {
        Some((days, time)) => sum(days, &[('Y', 365 * DAY), ('M', 30 * DAY), ('W', 7 * DAY), ('D', DAY)])
            .zip(sum(time, &[('H', 3600), ('M', 60), ('S', 1)]))
            .map(|(days, time)| days + time),
        None => ha_conf::rm::duration_ms(word).map(|ms| ms.div_ceil(1000)),
    };

    let invalid =
        || format!("'{word}' is not a valid lifetime; expected a duration such as PT30M, P1D or 90s").into();
    seconds.filter(|seconds| *seconds > 0).ok_or_else(invalid)
}

/// Strips blanks after a line-continuation `\`. Text copied from a web page often has them.
pub fn without_padding(line: &str) -> &str {
    Some(line.trim_end()).filter(|line| line.ends_with('\\')).unwrap_or(line)
}

/// Splits a script into commands, each with its line number. Words are quoted as in a shell, `\` continues a line, and `#` at the
/// start of a line makes it a comment.
pub fn script(text: &str) -> Result<Vec<(usize, Vec<String>)>> {
    let mut all = Vec::new();
    let mut words = Vec::new();
    let mut word = None::<String>;
    let mut quote = None;
    let mut line = 1;
    let mut first = 1;

    let lines = text.split('\n').flat_map(|line| line.strip_suffix('\r').unwrap_or(line).split('\r'));
    let mut chars = lines.flat_map(|line| without_padding(line).chars().chain(['\n'])).peekable();
    while let Some(c) = chars.next() {
        match (quote, c) {
            (None | Some('"'), '\\') if chars.next_if_eq(&'\n').is_some() => line += 1,
            (None, '\\') => word.get_or_insert_default().extend(chars.next()),
            (Some('"'), '\\') => {
                word.get_or_insert_default().push(chars.next_if(|c| "\"\\".contains(*c)).unwrap_or(c));
            }
            (Some(_), '\n') => return refuse(format!("line {line}: unterminated quote")),
            (Some(open), _) if c == open => quote = None,
            (None, '"' | '\'') => (quote, word) = (Some(c), word.or(Some(String::new()))),
            (None, '#') if words.is_empty() && word.is_none() => {
                while chars.next_if(|c| *c != '\n').is_some() {}
            }
            (None, ' ' | '\t' | '\u{a0}') => words.extend(word.take()),
            (None, '\n') => {
                words.extend(word.take());
                if !words.is_empty() {
                    all.push((first, std::mem::take(&mut words)));
                }

                line += 1;
                first = line;
            }
            _ => word.get_or_insert_default().push(c),
        }
    }

    if quote.is_some() || word.is_some() || !words.is_empty() {
        return refuse(format!("line {first}: unexpected end of input after a line continuation"));
    }

    Ok(all)
}

/// Quotes `value` so that [`script`] reads it back unchanged.
pub fn quote(value: &str) -> String {
    if !value.is_empty() && value.chars().all(|c| c.is_ascii_alphanumeric() || "_-.".contains(c)) {
        return value.into();
    }
    format!("\"{}\"", value.replace('\\', "\\\\").replace('"', "\\\""))
}
