//! The preprocessor: strips comments, and expands includes, conditions, variables and loops.

use std::collections::BTreeMap;

use base::Entropy;
use base::random::SeededRandom;

use crate::conf::diagnostics::{Notices, Result, SourceLocation, quoted};
use crate::conf::host_access::HostAccess;
use crate::conf::{glob, source_text};

/// Maximum nesting depth of includes, loops and multi-line variables.
const DEPTH_MAX: usize = 32;
/// Maximum number of files that `include` lines may request, whether or not they exist.
const FILES_MAX: usize = 8192;
/// Maximum number of substitutions in one line.
const SUBSTITUTIONS_MAX: usize = 512;
/// Maximum total number of bytes processed. Each line counts as [`LINE_COST`] additional bytes.
const PROCESSED_BYTES_MAX: usize = 32 << 20;
const LINE_COST: usize = 32;
const LOOP_ITERATIONS_MAX: i64 = 65_536;

pub(super) struct Preprocessor<'a> {
    files: &'a mut dyn HostAccess,
    notices: &'a mut Notices,
    /// The host name that `@` conditions are compared with, unless the file sets `$_INSTANCE`.
    host: String,
    /// The location of the first `@` condition, and whether any condition has named this host.
    conditions: Option<(SourceLocation, bool)>,
    variables: BTreeMap<String, String>,
    random: SeededRandom,
    /// The files that are being read, the innermost last.
    include_stack: Vec<String>,
    files_requested: usize,
    processed_bytes: usize,
    /// `include_check wildcard_match`
    requires_wildcard_match: bool,
    output: Vec<(String, SourceLocation)>,
}

impl Preprocessor<'_> {
    pub fn read(
        path: &str,
        text: &str,
        config_id: Option<String>,
        files: &mut dyn HostAccess,
        notices: &mut Notices,
    ) -> Result<Vec<(String, SourceLocation)>> {
        let host =
            config_id.unwrap_or_else(|| files.hostname().split('.').next().unwrap_or_default().to_owned());

        // `${_RANDOM}` differs between hosts, but is stable across reloads.
        let random =
            SeededRandom::new(host.bytes().fold(0, |all: u64, byte| all.wrapping_mul(257) ^ u64::from(byte)));
        let (conditions, variables, include_stack, output) = Default::default();

        let mut preprocessor = Preprocessor {
            files,
            notices,
            host,
            conditions,
            variables,
            random,
            include_stack,
            files_requested: 0,
            processed_bytes: 0,
            requires_wildcard_match: false,
            output,
        };

        preprocessor.process_file(path, text, 0)?;
        if let Some((location, false)) = &preprocessor.conditions {
            let host = preprocessor.variables.get("_INSTANCE").unwrap_or(&preprocessor.host);
            preprocessor.notices.record(
                location,
                format!(
                    "no @ condition names this host ({host}); to use another name, run `keepalived -i NAME` or set $_INSTANCE=NAME first"
                ),
            );
        }

        Ok(preprocessor.output)
    }

    fn process_file(&mut self, path: &str, text: &str, depth: usize) -> Result {
        self.include_stack.push(path.into());
        self.notices.warn_if_non_root_writable(path, self.files);

        let file_location = SourceLocation::whole_file(path);
        let outer_requires_match = self.requires_wildcard_match;
        self.charge_bytes(text.len(), &file_location)?;

        let mut lines = text.lines().zip(1..);
        while let Some((first, number)) = lines.next() {
            let location = file_location.at(number, 1);
            let mut line = without_comment(first);
            source_text::check(&line, &location)?;

            let is_definition = line.split_whitespace().any(|word| definition(word).is_some());
            while line.ends_with('\\') {
                line.pop();
                let Some((next, number)) = lines.next() else { break };
                let next = without_comment(next);
                source_text::check(&next, &file_location.at(number, 1))?;
                line.extend([if is_definition { "\n" } else { " " }, next.trim_start()]);
            }

            self.process_line(&line, location, depth)?;
        }

        self.include_stack.pop();
        self.requires_wildcard_match = outer_requires_match;
        Ok(())
    }

    /// Counts `bytes` against [`PROCESSED_BYTES_MAX`].
    fn charge_bytes(&mut self, bytes: usize, location: &SourceLocation) -> Result {
        self.processed_bytes += bytes + LINE_COST;
        if self.processed_bytes > PROCESSED_BYTES_MAX {
            return Err(location.error(format!(
                "includes, loops and variables expand to more than {} MiB of text",
                PROCESSED_BYTES_MAX >> 20
            )));
        }

        Ok(())
    }

    fn process_line(&mut self, text: &str, mut location: SourceLocation, depth: usize) -> Result {
        if depth > DEPTH_MAX {
            return Err(location.error(format!(
                "includes, loops and variables are nested more than {DEPTH_MAX} levels deep"
            )));
        }

        let mut text = text.to_owned();
        for _ in 0..SUBSTITUTIONS_MAX {
            self.charge_bytes(text.len(), &location)?;
            let line = text.trim_start();
            location = location.after(&text[..text.len() - line.len()]);

            let (first, rest) = line.split_once(char::is_whitespace).unwrap_or((line, ""));
            if let Some(name) = first.strip_prefix('@').filter(|name| !name.contains('$')) {
                if !self.evaluate_condition(name, &location) {
                    return Ok(());
                }

                location = location.after(&line[..line.len() - rest.len()]);
                text = rest.into();
            } else if let Some((name, value)) = definition(line) {
                self.variables.insert(name.into(), value.trim().into());
                return Ok(());
            } else if line.starts_with('~') {
                return self.expand_loop(line, &location, depth);
            } else if line.len() > source_text::LINE_BYTES_MAX {
                return source_text::check(line, &location);
            } else if let Some(replaced) = self.substitute_first_variable(line, &location)? {
                if replaced.contains('\n') {
                    return replaced
                        .split('\n')
                        .try_for_each(|part| self.process_line(part, location.clone(), depth + 1));
                }
                text = replaced;
            } else {
                return self.process_statement(first, rest.trim(), line, location, depth);
            }
        }

        Err(location.error("recursive variable definition"))
    }

    /// Evaluates `@NAME` or `@^NAME`.
    fn evaluate_condition(&mut self, condition: &str, location: &SourceLocation) -> bool {
        let name = condition.trim_start_matches('^');
        let names_this_host = name == self.variables.get("_INSTANCE").unwrap_or(&self.host);
        self.conditions.get_or_insert_with(|| (location.clone(), false)).1 |= names_this_host;
        names_this_host == (name == condition)
    }

    fn process_statement(
        &mut self,
        first: &str,
        rest: &str,
        line: &str,
        location: SourceLocation,
        depth: usize,
    ) -> Result {
        source_text::check(line, &location)?;
        if first == "include_check" && (rest.is_empty() || rest.contains("wildcard_match")) {
            self.requires_wildcard_match = !rest.contains("-wildcard_match");
        }

        if let Some(kind @ ("" | "r" | "m" | "w" | "b" | "a")) = first.strip_prefix("include") {
            return self.include(kind, rest.trim_matches('"'), &location, depth);
        }

        if !line.is_empty() {
            self.output.push((line.into(), location));
        }
        Ok(())
    }

    fn current_directory(&self) -> &str {
        self.include_stack
            .last()
            .and_then(|path| path.rsplit_once('/'))
            .map_or(".", |(directory, _)| directory)
    }

    fn include(&mut self, kind: &str, name: &str, location: &SourceLocation, depth: usize) -> Result {
        let refuse = |reason: String| location.error(format!("include {}: {reason}", quoted(name)));
        let glob_failed = |error: glob::GlobError| refuse(error.to_string());
        if name.is_empty() {
            return Err(location.error("include requires a file name"));
        }

        let patterns = glob::alternatives(name).map_err(glob_failed)?;
        let mut found = 0;

        for pattern in &patterns {
            let is_pattern = glob::is_pattern(pattern);
            let relative = pattern.trim_start_matches("./");
            let path = if pattern.starts_with('/') {
                pattern.clone()
            } else {
                format!("{}/{relative}", self.current_directory())
            };

            let paths =
                if is_pattern { glob::find(&path, self.files).map_err(glob_failed)? } else { vec![path] };
            self.files_requested += paths.len() + 1;

            if self.files_requested > FILES_MAX {
                return Err(refuse(format!("more than {FILES_MAX} files are included")));
            }

            let before = found;
            for path in paths {
                if self.include_stack.contains(&path) {
                    return Err(refuse(format!("{path} includes itself")));
                }
                if let Some(text) = source_text::read(&path, self.files)
                    .map_err(|reason| refuse(format!("{path}: {reason}")))?
                {
                    found += 1;
                    self.process_file(&path, &text, depth + 1)?;
                }
            }

            if found == before && matches!(kind, "b" | "a") {
                return Err(refuse(format!("no file matches {pattern}")));
            }
        }

        if found == 0 {
            let is_optional = kind == "r" || (kind != "w" && (patterns.len() > 1 || glob::is_pattern(name)));
            if self.requires_wildcard_match || !is_optional {
                return Err(refuse("no such file (use includer for an optional file)".into()));
            }

            self.notices.record(location, format!("include {} matches no file", quoted(name)));
        }

        Ok(())
    }

    /// Returns the line with its first known variable substituted.
    fn substitute_first_variable(&mut self, line: &str, location: &SourceLocation) -> Result<Option<String>> {
        for (at, _) in line.match_indices('$') {
            let after = &line[at + 1..];
            let (name, rest) = match after.strip_prefix('{') {
                Some(inside) => inside.split_once('}').unwrap_or(("", "")),
                None => after.split_at(after.find(char::is_whitespace).unwrap_or(after.len())),
            };

            self.charge_bytes(name.len(), location)?;
            if let Some(value) = self.variable_value(name, location)? {
                return Ok(Some(format!("{}{value}{rest}", &line[..at])));
            }
        }
        Ok(None)
    }

    fn variable_value(&mut self, name: &str, location: &SourceLocation) -> Result<Option<String>> {
        if let Some(value) = self.variables.get(name) {
            return Ok(Some(value.clone()));
        }

        let mut random = |min: &str, max: &str| match (min.parse::<u32>(), max.parse::<u32>()) {
            (Ok(min), Ok(max)) if min <= max => {
                Ok((u64::from(min) + self.random.below(u64::from(max - min) + 1)).to_string())
            }
            _ => Err(location.error("invalid range: expected ${_RANDOM MIN MAX}")),
        };

        Ok(Some(match name.split_whitespace().collect::<Vec<_>>()[..] {
            _ if name.contains('$') => return Ok(None),
            ["_RANDOM"] => random("0", "32767")?,
            ["_RANDOM", min] => random(min, "32767")?,
            ["_RANDOM", min, max] => random(min, max)?,
            ["_PWD"] => self.current_directory().into(),
            ["_INSTANCE"] => self.host.clone(),
            ["_HASH"] => "#".into(),
            ["_BANG"] => "!".into(),
            ["_ENV", name] => self
                .files
                .variable(name)
                .ok_or_else(|| location.error(format!("environment variable {name} is not set")))?,
            _ => return Ok(None),
        }))
    }

    /// Expands `~SEQ(..) LINE`, `~SEQx(..) LINE` or `~LST(..) LINE`.
    fn expand_loop(&mut self, line: &str, location: &SourceLocation, depth: usize) -> Result {
        let syntax_error = || {
            location
                .error("invalid loop: expected ~SEQ(NAME, [FIRST, [STEP,]] LAST) or ~LST(NAME, VALUE, ...), followed by the line to repeat")
        };

        let (head, rest) = line.split_once(')').ok_or_else(syntax_error)?;
        let (kind, inside) = head.split_once('(').ok_or_else(syntax_error)?;
        let mut inside = inside.to_owned();
        while let Some(replaced) = self.substitute_first_variable(&inside, location)? {
            self.charge_bytes(replaced.len(), location)?;
            inside = replaced;
        }

        let rows = match kind {
            "~SEQ" | "~SEQx" => sequence(&inside, kind == "~SEQx"),
            "~LST" => Some(list(&inside)),
            _ => None,
        };

        let rows = rows
            .filter(|rows| rows.len() > 1 && rows.iter().all(|row| row.len() <= rows[0].len()))
            .ok_or_else(syntax_error)?;
        let names =
            rows.first().filter(|names| names.iter().all(|name| is_name(name))).ok_or_else(syntax_error)?;
        let before: Vec<_> = names.iter().map(|name| self.variables.remove(name)).collect();

        for row in &rows[1..] {
            self.charge_bytes(names.len() * LINE_COST, location)?;
            for (at, name) in names.iter().enumerate() {
                self.variables.insert(name.clone(), row.get(at).cloned().unwrap_or_default());
            }

            self.process_line(rest, location.after(&line[..=head.len()]), depth + 1)?;
        }

        for (name, value) in names.iter().zip(before) {
            self.variables.remove(name);
            self.variables.extend(value.map(|value| (name.clone(), value)));
        }
        Ok(())
    }
}

fn without_comment(line: &str) -> String {
    let mut output = String::new();
    let mut is_quoted = false;
    let mut chars = line.chars();
    while let Some(c) = chars.next() {
        match c {
            '#' | '!' if !is_quoted => break,
            '\\' => match chars.next() {
                Some(next @ ('#' | '!')) if !is_quoted => output.push(next),
                next => output.extend([c].into_iter().chain(next)),
            },
            c => {
                is_quoted ^= c == '"';
                output.push(c);
            }
        }
    }

    output.truncate(output.trim_end().len());
    output
}

fn is_name(name: &str) -> bool {
    name.starts_with(|c: char| !c.is_ascii_digit())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
}

/// Parses `$NAME=VALUE`.
fn definition(line: &str) -> Option<(&str, &str)> {
    line.strip_prefix('$')?.split_once('=').filter(|(name, _)| is_name(name))
}

/// Parses the arguments of `~SEQ`. Returns a row with the variable's name, followed by a row for each value.
fn sequence(inside: &str, is_hex: bool) -> Option<Vec<Vec<String>>> {
    let mut parts = inside.split(',').map(str::trim);
    let name = parts.next()?;
    let number = |text: &str| {
        text.strip_prefix("0x").map_or(text.parse(), |hex| i32::from_str_radix(hex, 16)).ok().map(i64::from)
    };
    let (first, step, last) = match parts.map(number).collect::<Option<Vec<_>>>()?[..] {
        [last] => (if last < 0 { -1 } else { 1 }, None, last),
        [first, last] => (first, None, last),
        [first, step, last] => (first, Some(step), last),
        _ => return None,
    };

    let step = step.unwrap_or(if last < first { -1 } else { 1 });
    let steps = (last - first).checked_div(step).filter(|steps| (0..LOOP_ITERATIONS_MAX).contains(steps))?;
    let values = (0..=steps)
        .map(|index| first + index * step)
        .map(|n| if is_hex { format!("{n:x}") } else { n.to_string() });

    Some([name.to_owned()].into_iter().chain(values).map(|cell| vec![cell]).collect())
}

/// Parses the arguments of `~LST`. Returns a row of variable names, followed by the rows of their values.
fn list(inside: &str) -> Vec<Vec<String>> {
    let cells = |row: &str| row.split(',').map(|cell| cell.trim().to_owned()).collect::<Vec<_>>();
    if inside.trim_start().starts_with('{') {
        inside.split('{').skip(1).map(|row| cells(row.split('}').next().unwrap_or_default())).collect()
    } else {
        cells(inside).into_iter().map(|cell| vec![cell]).collect()
    }
}
