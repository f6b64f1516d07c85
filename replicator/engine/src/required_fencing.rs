//! Keeps `fencing resource-and-stonith` on the replicas that are cluster services. Otherwise `drbdadm adjust` would restore the value
//! in drbd.conf, and a primary that loses its peer would write alone while the cluster can still promote that peer.

use std::borrow::Cow;

use base::lock;
use replicator_conf::options::Fencing;
use replicator_conf::request::ReplicatorRequest;

use crate::Replicator;

impl Replicator {
    /// Makes all later requests that set a resource's disk options enable `fencing resource-and-stonith`, until it is taken down.
    pub fn require_fencing(&self, resource: &str) {
        lock(&self.fenced_resources).insert(resource.to_owned());
    }

    pub(crate) fn with_required_fencing<'a>(
        &self,
        request: &'a ReplicatorRequest,
    ) -> Cow<'a, ReplicatorRequest> {
        let mut request = Cow::Borrowed(request);
        let (ReplicatorRequest::Attach { minor, .. } | ReplicatorRequest::DiskOptions { minor, .. }) =
            *request
        else {
            return request;
        };
        let names = lock(&self.fenced_resources).clone();
        if self.with_kept(|kept| names.iter().flat_map(|name| kept.volumes(name)).any(|v| v.minor == minor)) {
            tracing::info!("block drbd{minor}: a cluster service always has `fencing resource-and-stonith`");
            match request.to_mut() {
                ReplicatorRequest::Attach { options, .. } => options.fencing = Fencing::ResourceAndStonith,
                ReplicatorRequest::DiskOptions { changes, .. } => {
                    changes.settings.push(("fencing".into(), "resource-and-stonith".into()));
                }
                _ => {}
            }
        }
        request
    }
}
