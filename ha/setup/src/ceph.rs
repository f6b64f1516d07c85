//! Checks that the nodes reach the Ceph images of their pools.
use std::time::Duration;

use crate::survey::{Finding, Severity};

/// Longer than a connection to a working cluster ever takes, so that a refusal arrives in time.
const PROBE_TIMEOUT: Duration = Duration::from_secs(8);

/// The images of the pools in a cluster.conf.
pub(crate) fn pool_images(cluster_conf: &str) -> Vec<String> {
    let resources = ha_conf::rm::read(cluster_conf).into_iter().flat_map(|parsed| parsed.rm.resources);
    let parameters = resources
        .filter(|resource| resource.agent == crate::service::POOL_AGENT)
        .flat_map(|pool| pool.parameters);

    parameters
        .filter(|(name, value)| name == "device" && remote::is_image(value))
        .map(|(_, image)| image)
        .collect()
}

/// Reports the images that this host cannot read.
pub(crate) fn check_images(images: &[String]) -> Vec<Finding> {
    const FIX: &str = "install librbd1, ceph.conf and the client's keyring, and check the network to Ceph's monitors and OSDs";

    let check = |image: &String| {
        let error = remote::probe_image(image, 0, PROBE_TIMEOUT).err()?;
        Some(Severity::Error.finding("ceph", format!("it cannot read {image}: {error}"), FIX))
    };

    crate::ports::concurrently(images, check).into_iter().flatten().collect()
}
