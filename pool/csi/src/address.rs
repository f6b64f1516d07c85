//! The publish context, in which the controller tells a node how to reach a volume.

use serde::{Deserialize, Serialize};
use tonic::Status;

use crate::CsiResult;
use crate::messages::StringMap;

/// The key in the publish context, with the version of its value.
const CONTEXT_KEY: &str = "iscsi.v1";

/// Identifies a volume's disk. The WWN is not enough, because a disk of an earlier mapping may still exist.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LunId {
    pub wwn: String,
    pub lun: u16,
}

/// How a node reaches a published volume.
#[derive(Serialize, Deserialize)]
pub struct LunAddress {
    pub target: String,
    pub portal: String,
    #[serde(flatten)]
    pub id: LunId,
    pub chap_user: Option<String>,
    pub read_only: bool,
}

impl LunAddress {
    pub fn to_context(&self) -> StringMap {
        [(CONTEXT_KEY.to_owned(), serde_json::json!(self).to_string())].into()
    }

    pub fn from_context(context: &StringMap) -> CsiResult<LunAddress> {
        let address = context.get(CONTEXT_KEY).and_then(|text| serde_json::from_str::<LunAddress>(text).ok());
        let address = address.filter(|address| address.id.wwn.bytes().all(|byte| byte.is_ascii_hexdigit()));
        address.ok_or_else(|| {
            Status::invalid_argument("expected the publish context from ControllerPublishVolume")
        })
    }
}
