//! A round is a group of cases that test against the same tool or peer.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use testkit::suite::{Case, Suite};

use crate::apt::{self, RequiredPackage};

/// The default timeout of a case. On a new machine, it includes the wait for packages that this and other cases install.
pub const TIMEOUT: Duration = Duration::from_secs(600);
/// The timeout of a case that boots a guest or starts a Ceph cluster. The first such case also downloads and builds the image.
pub const LONG_TIMEOUT: Duration = Duration::from_secs(1800);

/// Registers cases as `interop::ROUND::name`.
pub struct CaseGroup<'s, 'a> {
    suite: &'s mut Suite<'a>,
    name: &'static str,
    needs: &'static [RequiredPackage<'static>],
}

impl<'s, 'a> CaseGroup<'s, 'a> {
    /// Each case of the round first installs the packages in `needs` that are missing.
    pub fn new(
        suite: &'s mut Suite<'a>,
        name: &'static str,
        needs: &'static [RequiredPackage<'static>],
    ) -> Self {
        Self { suite, name, needs }
    }

    /// Adds a case. If it boots a guest kernel, its name starts with `qemu_`.
    pub fn add(&mut self, name: &str, body: impl FnOnce() -> Result<()> + 'a) -> &mut Case<'a> {
        let needs = self.needs;
        let case = move || apt::require(needs).and_then(|()| body());
        self.suite.add(format!("interop::{}::{name}", self.name), case).timeout(TIMEOUT)
    }
}

/// Runs one step of a case whose steps share a fixture. Prints the step's duration, or adds its name to the error.
pub fn step(name: &str, body: impl FnOnce() -> Result<()>) -> Result<()> {
    let start = Instant::now();
    body().with_context(|| format!("step \"{name}\""))?;
    println!("passed: {name} ({:.1} s)", start.elapsed().as_secs_f32());
    Ok(())
}
