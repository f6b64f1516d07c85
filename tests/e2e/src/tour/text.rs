//! The blocks of docs/tour.md: commands behind `$ `, each with what it prints.
//!
//! `...` stands for any text in its line, and alone in a line for any lines. Runs of blanks count as one, and empty lines not at all.

const ANY: &str = "...";

#[derive(Debug, PartialEq, Eq)]
pub struct Typed<'a> {
    pub command: &'a str,
    pub prints: Vec<&'a str>,
}

pub fn typed(page: &str) -> Vec<Typed<'_>> {
    let (mut all, mut is_in) = (Vec::<Typed<'_>>::new(), false);
    for line in page.lines() {
        match (line.strip_prefix("$ "), all.last_mut()) {
            _ if line.starts_with("```") => is_in = line == "```console",
            (Some(command), _) if is_in => all.push(Typed { command, prints: Vec::new() }),
            (None, Some(last)) if is_in => last.prints.push(line),
            _ => {}
        }
    }
    all
}

fn plain<'a>(lines: impl Iterator<Item = &'a str>) -> Vec<String> {
    let lines = lines.map(|line| line.split_whitespace().collect::<Vec<_>>().join(" "));
    lines.filter(|line| !line.is_empty()).collect()
}

fn line_fits(wanted: &str, line: &str) -> bool {
    let Some((first, more)) = wanted.split_once(ANY) else { return wanted == line };
    let Some(rest) = line.strip_prefix(first) else { return false };
    (0..=rest.len()).filter_map(|at| rest.get(at..)).any(|rest| line_fits(more, rest))
}

fn lines_fit(wanted: &[String], lines: &[String]) -> bool {
    match (wanted, lines) {
        ([any, more @ ..], _) if any == ANY => (0..=lines.len()).any(|at| lines_fit(more, &lines[at..])),
        ([one, more @ ..], [line, rest @ ..]) => line_fits(one, line) && lines_fit(more, rest),
        _ => wanted.is_empty() && lines.is_empty(),
    }
}

impl Typed<'_> {
    pub fn fits(&self, printed: &str) -> bool {
        lines_fit(&plain(self.prints.iter().copied()), &plain(printed.lines()))
    }
}

#[test]
fn only_what_a_block_shows_fits() {
    let all = typed("$ no\n```console\n$ ls\na ... z\n...\nend\n$ true\n```\n```sh\n$ no\n```\n");
    assert_eq!(all.iter().map(|typed| typed.command).collect::<Vec<_>>(), ["ls", "true"]);
    assert!(all[0].fits("a  b z\n\nend\n") && all[0].fits("a b z\n1\n2\nend") && all[1].fits(""));
    assert!(!all[0].fits("a b z!\nend") && !all[0].fits("a b z\nend\nmore") && !all[1].fits("more"));
}
