//! An earlier release, built from the repository's own history and kept in the user's cache.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use testkit::command::Run;

use crate::kernel::image::cache;

const BUILD: Duration = Duration::from_secs(1800);

/// The binary of the commit or tag `revision`.
pub fn binary(revision: &str) -> Result<PathBuf> {
    let git = || Run::new("git").dir(Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../..")));
    let commit = git().args(["rev-parse", "--verify", &format!("{revision}^{{commit}}")]).success();
    let commit = commit.with_context(|| format!("this clone has no {revision}; `git fetch --unshallow`?"))?;
    let commit = commit.stdout.trim();
    let cache = cache()?;
    let kept = cache.join(format!("release-{commit}"));
    if !kept.is_dir() {
        eprintln!("building {revision}");
        std::fs::create_dir_all(&cache).with_context(|| format!("cannot create {}", cache.display()))?;
        let work = tempfile::Builder::new().prefix("making-").tempdir_in(&cache)?;
        let (source, made) = (work.path().join("source.tar"), work.path().join("made"));
        git().args(["archive", "--output"]).arg(&source).arg(commit).success()?;
        Run::new("tar").arg("-xf").arg(&source).dir(work.path()).success()?;
        let build = Run::new("cargo").args(["build", "--locked", "--bin", "plinth"]).dir(work.path());
        build.env("CARGO_TARGET_DIR", work.path().join("build")).limit(BUILD).success()?;
        std::fs::create_dir(&made)?;
        std::fs::rename(work.path().join("build/debug/plinth"), made.join("plinth"))?;
        std::fs::rename(made, &kept)?;
    }
    Ok(kept.join("plinth"))
}
