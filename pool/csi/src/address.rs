//! The publish context, in which the controller tells a node how to reach a volume.

use serde::{Deserialize, Serialize};
use tonic::Status;

use crate::CsiResult;
use crate::messages::StringMap;

/// The key in the publish context, with the version of its value.
const CONTEXT_KEY: &str = "iscsi.v1";
/// The key for a value with a salt. A node from release 0.3 refuses that, instead of storing the wrong secret.
const SALTED_CONTEXT_KEY: &str = "iscsi.v2";

/// Identifies a volume's disk. The WWN is not enough, because a disk of an earlier mapping may still exist.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LunId {
    pub wwn: String,
    pub lun: u16,
}

/// The CHAP credentials that a node stores. Without a user, it keeps those that it has.
#[derive(Default, Serialize, Deserialize)]
pub struct ChapLogin {
    #[serde(rename = "chap_user")]
    pub user: Option<String>,
    /// See [`crate::chap`].
    #[serde(rename = "chap_salt", default, skip_serializing_if = "Option::is_none")]
    pub salt: Option<String>,
    /// Whether the secret is derived from the driver's default secret, instead of the StorageClass's.
    #[serde(rename = "chap_default", default, skip_serializing_if = "std::ops::Not::not")]
    pub uses_default_secret: bool,
}

/// How a node reaches a published volume.
#[derive(Serialize, Deserialize)]
pub struct LunAddress {
    pub target: String,
    pub portal: String,
    #[serde(default)]
    pub other_portals: Vec<String>,
    #[serde(flatten)]
    pub id: LunId,
    #[serde(flatten)]
    pub chap: ChapLogin,
    pub read_only: bool,
}

impl LunAddress {
    pub fn to_context(&self) -> StringMap {
        let key = if self.chap.salt.is_some() { SALTED_CONTEXT_KEY } else { CONTEXT_KEY };
        [(key.to_owned(), serde_json::json!(self).to_string())].into()
    }

    pub fn from_context(context: &StringMap) -> CsiResult<LunAddress> {
        let text = context.get(SALTED_CONTEXT_KEY).or(context.get(CONTEXT_KEY));
        let address = text.and_then(|text| serde_json::from_str::<LunAddress>(text).ok());
        let address = address.filter(|address| address.id.wwn.bytes().all(|byte| byte.is_ascii_hexdigit()));
        address.ok_or_else(|| {
            Status::invalid_argument("expected the publish context from ControllerPublishVolume")
        })
    }
}
