//! The names of new pools' targets.
//!
//! A host recovers its session to any target with the old name, and its old devices then reach whatever has their LUNs. A new pool
//! therefore never gets the name of an earlier one; see [`pool_engine::claims::target_names`].

use anyhow::Result;
use pool_catalog::names;

use crate::cluster::service::ServiceSpec;

/// The name that the operator has chosen, or else a new one.
pub(crate) fn for_new_pool(service: &ServiceSpec) -> Result<String> {
    if let Some(chosen) = &service.iqn {
        return Ok(chosen.clone());
    }

    Ok(format!("{}.{}", service.iqn(), pool_api::random_text(names::TARGET_ID_CHARS)?.to_lowercase()))
}
