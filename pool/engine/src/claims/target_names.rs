//! The target names that a new pool must not get.
//!
//! A host recovers its session to any target with the old name, and its old devices then reach whatever has their LUNs. A node therefore
//! records each name that may outlive its pool. Only `plinth pool delete` frees one, because it waits for the hosts.

use std::collections::BTreeSet;
use std::io;

use base::Root;
use pool_catalog::{ErrorKind, PoolResult, names};
use runtime::state;

const DIRECTORY: &str = "/var/lib/plinth/pool-targets";

/// The file whose existence records a valid name.
pub fn path(target: &str) -> String {
    format!("{DIRECTORY}/{}", target.to_lowercase())
}

/// Records a valid name, unless it is a generated one, which no new pool gets anyway.
pub fn record(root: &Root, target: &str) -> io::Result<()> {
    let file = root.join(path(target));
    if is_generated(target) || file.exists() {
        return Ok(());
    }

    state::make_dir(&root.join(DIRECTORY))?;
    state::write_durably(&file, b"1\n", 0o644)
}

/// Frees the name of a deleted pool.
pub fn release(root: &Root, target: &str) -> io::Result<()> {
    match std::fs::remove_file(root.join(path(target))) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

/// The recorded names.
pub fn recorded(root: &Root) -> io::Result<BTreeSet<String>> {
    match std::fs::read_dir(root.join(DIRECTORY)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(BTreeSet::new()),
        entries => entries?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect(),
    }
}

/// Whether the name was generated, for a pool of any name.
fn is_generated(target: &str) -> bool {
    let target = target.to_lowercase();
    let pool = target.split_once(':').and_then(|(_, rest)| rest.split('.').next());

    pool.is_some_and(|pool| names::is_generated_target(pool, &target))
}

/// Fails if the operator has chosen a generated name for a new pool, or one of the `earlier` ones.
pub fn check_unused<'a>(target: &str, earlier: impl IntoIterator<Item = &'a String>) -> PoolResult {
    if is_generated(target) || earlier.into_iter().any(|name| name.eq_ignore_ascii_case(target)) {
        return Err(ErrorKind::Refused.error(format!(
            "invalid --iqn: {target} is the target of an earlier pool, whose hosts could overwrite the new volumes; choose another \
             name, or import that pool and delete it"
        )));
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_is_refused_until_it_is_released() {
        let dir = world::TestDir::new();
        let root = Root::new(dir.path("/"));
        let is_free = |target| check_unused(target, &recorded(&root).unwrap()).is_ok();
        assert!(is_free("iqn.2001-04.com.example:tank"));
        assert!(!is_free("iqn.2026-01.dev.plinth:other.AB12cd34"));

        record(&root, "iqn.2001-04.com.example:Tank").unwrap();
        assert!(!is_free("iqn.2001-04.com.example:TANK"));

        release(&root, "iqn.2001-04.com.example:tank").unwrap();
        assert!(is_free("iqn.2001-04.com.example:tank"));
    }
}
