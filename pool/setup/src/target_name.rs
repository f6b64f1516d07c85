//! The names of new pools' targets.
//!
//! A host recovers its session to any target with the old name, and its old devices then reach whatever has their LUNs. A new pool
//! therefore never gets the generated name of an earlier one.

use anyhow::{Result, ensure};
use ha_setup::service::ServiceSpec;
use pool_catalog::{ErrorKind, names};

/// The name that the operator has chosen, or else a new one.
pub(crate) fn for_new_pool(service: &ServiceSpec) -> Result<String> {
    if let Some(chosen) = &service.iqn {
        return Ok(chosen.clone());
    }

    Ok(format!("{}.{}", service.iqn(), pool_client::random_text(names::TARGET_ID_CHARS)?.to_lowercase()))
}

/// Refuses a name that was generated for another pool, because that pool was deleted without waiting for its hosts.
pub(crate) fn check_chosen(pool: &str, chosen: Option<&str>) -> Result<()> {
    ensure!(
        !chosen.is_some_and(|name| names::is_generated_target(pool, &name.to_lowercase())),
        ErrorKind::Invalid.error(
            "invalid --iqn: the name was generated for an earlier pool, whose hosts could overwrite the new volumes; choose another one"
        )
    );
    Ok(())
}
