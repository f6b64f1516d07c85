//! The publish context, in which the controller tells a node how to reach a volume.

use pool_catalog::Transport;
use serde::{Deserialize, Serialize};
use tonic::Status;

use crate::CsiResult;
use crate::messages::StringMap;

/// The key in the publish context, with the version of its value.
const CONTEXT_KEY: &str = "iscsi.v1";
/// The key for a value with a salt. A node from release 0.3 refuses that, instead of storing the wrong secret.
const SALTED_CONTEXT_KEY: &str = "iscsi.v2";
/// The key for NVMe/TCP. The target is then a subsystem, and the LUN a namespace ID.
const NVME_CONTEXT_KEY: &str = "nvme.v1";

/// Identifies a volume's disk. The WWN is not enough, because a disk of an earlier mapping may still exist.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LunId {
    pub wwn: String,
    pub lun: u16,
    /// It follows from the key in the publish context.
    #[serde(skip)]
    pub transport: Transport,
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
        let key = match self.id.transport {
            Transport::Nvme => NVME_CONTEXT_KEY,
            Transport::Iscsi if self.chap.salt.is_some() => SALTED_CONTEXT_KEY,
            Transport::Iscsi => CONTEXT_KEY,
        };

        [(key.to_owned(), serde_json::json!(self).to_string())].into()
    }

    pub fn from_context(context: &StringMap) -> CsiResult<LunAddress> {
        let nvme = context.get(NVME_CONTEXT_KEY);
        let text = nvme.or(context.get(SALTED_CONTEXT_KEY)).or(context.get(CONTEXT_KEY));
        let address = text.and_then(|text| serde_json::from_str::<LunAddress>(text).ok());
        let address = address.filter(|address| address.id.wwn.bytes().all(|byte| byte.is_ascii_hexdigit()));
        let mut address = address.ok_or_else(|| {
            Status::invalid_argument("expected the publish context from ControllerPublishVolume")
        })?;

        address.id.transport = if nvme.is_some() { Transport::Nvme } else { Transport::Iscsi };
        Ok(address)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn context_keeps_the_transport_of_its_attachment() {
        let text =
            r#"{"target":"a","portal":"192.0.2.1:1","wwn":"60","lun":1,"chap_user":null,"read_only":false}"#;

        for (key, transport) in [(CONTEXT_KEY, Transport::Iscsi), (NVME_CONTEXT_KEY, Transport::Nvme)] {
            let address = LunAddress::from_context(&[(key.to_owned(), text.to_owned())].into()).unwrap();

            assert_eq!(address.id.transport, transport);
            assert!(address.to_context().contains_key(key));
        }
    }
}
