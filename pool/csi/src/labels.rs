//! Labels that tell a storage administrator which claim or VolumeSnapshot a volume belongs to.

use pool_api::rest::Method;
use serde::de::IgnoredAny;
use tonic::Code;

use crate::CsiResult;
use crate::controller::Controller;
use crate::ids::VolumeId;
use crate::messages::StringMap;

/// The parameters that the sidecars add with `--extra-create-metadata`, each with its label.
const LABELS: [(&str, &str); 4] = [
    ("csi.storage.k8s.io/pvc/name", "k8s.claim"),
    ("csi.storage.k8s.io/pvc/namespace", "k8s.namespace"),
    ("csi.storage.k8s.io/volumesnapshot/name", "k8s.snapshot"),
    ("csi.storage.k8s.io/volumesnapshot/namespace", "k8s.namespace"),
];

impl Controller {
    /// This is separate from the creation, because pools of format 1 refuse labels but must keep providing volumes.
    pub fn label(&self, id: &VolumeId, parameters: &StringMap) -> CsiResult<()> {
        let label = |(parameter, label): &(&str, &str)| {
            Some(((*label).to_owned(), parameters.get(*parameter)?.clone()))
        };
        let labels: StringMap = LABELS.iter().filter_map(label).collect();
        if labels.is_empty() {
            return Ok(());
        }

        let update = serde_json::json!({ "labels": labels });
        match self.api.send::<IgnoredAny>(&Method::PATCH, &id.api_path(), &update) {
            Err(status) if status.code() == Code::FailedPrecondition => {
                tracing::warn!(volume = %id, error = status.message(), "cannot label a volume; see `plinth pool upgrade`");
                Ok(())
            }
            result => result.map(drop),
        }
    }
}
