//! A guest that does what it is told, one line of shell after the other, for rounds whose steps depend on each other.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};

use super::guest::{Guest, Machine};
use super::image::Image;

/// Emulated, a guest needs some ten seconds to here; twenty times that on a busy machine.
const BOOT: Duration = Duration::from_secs(400);
/// How long a line may take.
const LINE: Duration = Duration::from_secs(90);

/// See the module.
pub struct Shell(Guest);

impl Shell {
    /// Boots a guest, runs `script` in it, and then what [`Self::run`] is given. Its console goes to `logs`.
    pub fn boot(
        image: &Image,
        logs: &Path,
        values: &[(&str, String)],
        script: &str,
        machine: &Machine,
    ) -> Result<Self> {
        Self::boot_with(image, &[], logs, values, script, machine)
    }

    /// The same with `programs`, each under its name in the guest.
    pub fn boot_with(
        image: &Image,
        programs: &[(&str, &Path)],
        logs: &Path,
        values: &[(&str, String)],
        script: &str,
        machine: &Machine,
    ) -> Result<Self> {
        let script = format!("{script}\n{}", include_str!("../../guest/shell.sh"));
        let mut guest = Guest::boot_with(image, programs, logs, values, &script, machine)?;
        guest.mark("ready", BOOT)?;
        Ok(Self(guest))
    }

    /// Runs a line; what it printed. It has to end with status 0.
    pub fn run(&mut self, line: &str) -> Result<String> {
        self.run_for(line, LINE)
    }

    /// The same for one that may take that long.
    pub fn run_for(&mut self, line: &str, limit: Duration) -> Result<String> {
        ensure!(!line.contains('\n'), "one line at a time: {line:?}");
        self.0.say(line)?;
        let until = Instant::now() + limit;
        let mut said = String::new();
        while let Some(heard) = self.0.next(until).with_context(|| format!("in the guest: {line}"))? {
            if let Some((_, text)) = heard.split_once("peer-said: ") {
                said.push_str(text);
                said.push('\n');
            }
            if let Some((_, code)) = heard.split_once("peer-mark: over ") {
                ensure!(code.trim() == "0", "in the guest: {line}: status {code}: {said}");
                return Ok(said);
            }
        }
        bail!("the guest ended during: {line}\n{}", self.0.tail())
    }
}
