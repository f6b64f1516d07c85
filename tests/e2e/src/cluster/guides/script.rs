//! Parses the text files of the tutorials.
//!
//! | Line | Meaning |
//! |---|---|
//! | `# TEXT` | A comment. |
//! | `HOSTS# COMMAND` | Runs a command that must succeed. HOSTS is a list of names, `all` for the nodes, or an address that a node has. |
//! | `> TEXT` | The next line of the command. |
//! | `= TEXT` | The output must contain this text, apart from spacing. |
//! | `HOSTS# watch COMMAND` | Repeats the command until it succeeds with the expected output. |
//! | `HOSTS# (install PACKAGES)` | Copies the files of Debian packages to the host. `(install DIR of PACKAGES)` copies one directory. |
//! | `HOSTS# (crash)`, `(power on)`, `(reboot)` | Cuts the host's power, boots it, or shuts it down and boots it. |
//! | `HOSTS# (earlier release)` | Mounts the program of `--release` over /usr/bin/plinth, until it is unmounted or the host boots. |
//! | `(include FILE)` | The steps of another file. |

use anyhow::{Context, Result, bail};

use crate::cluster::tutorials::hosts::source;

/// One command or event.
pub struct Step {
    /// The file and line, for messages.
    pub location: String,
    pub hosts: String,
    pub command: String,
    pub expected: Vec<String>,
}

impl Step {
    /// Whether `output` contains all expected texts.
    pub fn accepts(&self, output: &str) -> bool {
        let squeeze = |text: &str| text.split_whitespace().collect::<Vec<_>>().join(" ");
        let output = squeeze(output);
        self.expected.iter().all(|text| output.contains(&squeeze(text)))
    }
}

/// Reads the steps of `file`, which is relative to the directory `tutorials`.
pub fn read(file: &str) -> Result<Vec<Step>> {
    let path = source("tests/e2e/src/cluster/guides/tutorials").join(file);
    let text = std::fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;
    let mut steps: Vec<Step> = Vec::new();

    for (number, line) in
        (1..).zip(text.lines()).filter(|(_, line)| !line.is_empty() && !line.starts_with('#'))
    {
        let location = format!("{file}:{number}");
        if let (Some(more), Some(step)) = (line.strip_prefix("> "), steps.last_mut()) {
            step.command += &format!("\n{more}");
        } else if let (Some(expected), Some(step)) = (line.strip_prefix("= "), steps.last_mut()) {
            step.expected.push(expected.into());
        } else if let Some(other) = line.strip_prefix("(include ").and_then(|rest| rest.strip_suffix(')')) {
            steps.extend(read(other)?);
        } else if let Some((hosts, command)) = line.split_once("# ") {
            steps.push(Step { location, hosts: hosts.into(), command: command.into(), expected: Vec::new() });
        } else {
            bail!("{location}: expected a command with a prompt, but found {line:?}");
        }
    }

    Ok(steps)
}
