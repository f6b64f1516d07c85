//! The format of LIO's saveconfig.json.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The files that hold LIO's configuration: Debian's, and that of other distributions.
pub const DEFAULT_PATHS: [&str; 2] = ["/etc/rtslib-fb-target/saveconfig.json", "/etc/target/saveconfig.json"];
/// The top-level field with the format version of a file that Plinth's `targetcli` has written. rtslib ignores it.
pub const VERSION_FIELD: &str = "plinth_version";

/// Named values.
pub type Map = BTreeMap<String, Value>;

/// The whole file.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct SaveConfig {
    /// Each fabric's settings for discovery.
    pub fabric_modules: Vec<Map>,
    /// The backstores.
    pub storage_objects: Vec<StorageObject>,
    /// The targets of all fabrics.
    pub targets: Vec<FabricTarget>,
    /// All other fields.
    #[serde(flatten)]
    pub other_fields: Map,
}

/// A backstore.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct StorageObject {
    /// Its name, which is unique for its plugin.
    pub name: String,
    /// Its kind, such as `fileio` or `block`.
    pub plugin: String,
    /// The backing file or device.
    pub dev: String,
    /// For a `user` object: its handler, and what the handler opens.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub config: String,
    /// The serial number.
    pub wwn: String,
    /// The size in bytes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub size: Option<u64>,
    /// Whether writes go through the page cache.
    #[serde(skip_serializing_if = "Value::is_null")]
    pub write_back: Value,
    /// Whether writes are refused.
    #[serde(skip_serializing_if = "Value::is_null")]
    pub readonly: Value,
    /// The group `attribute`.
    pub attributes: Map,
    /// The ALUA port groups.
    pub alua_tpgs: Vec<Map>,
    /// All other fields.
    #[serde(flatten)]
    pub other_fields: Map,
}

impl StorageObject {
    /// The path by which LUNs refer to the object.
    pub fn path(&self) -> String {
        format!("/backstores/{}/{}", self.plugin, self.name)
    }
}

/// A target.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct FabricTarget {
    /// Its name.
    pub wwn: String,
    /// Its transport, such as `iscsi`.
    pub fabric: String,
    /// Its portal groups.
    pub tpgs: Vec<PortalGroup>,
    /// All other fields.
    #[serde(flatten)]
    pub other_fields: Map,
}

/// A target portal group, which has its own LUNs and access rules.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct PortalGroup {
    /// Its number. The default is 1.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tag: Option<u16>,
    /// Whether it accepts logins.
    #[serde(skip_serializing_if = "Value::is_null")]
    pub enable: Value,
    /// The group `attribute`.
    pub attributes: Map,
    /// The iSCSI keys.
    pub parameters: Map,
    /// The LUNs.
    pub luns: Vec<Lun>,
    /// The initiators that may log in.
    pub node_acls: Vec<Acl>,
    /// The addresses, each with `ip_address` and `port`.
    pub portals: Vec<Map>,
    /// All other fields, including the CHAP accounts.
    #[serde(flatten)]
    pub other_fields: Map,
}

impl PortalGroup {
    /// Whether the group accepts logins.
    pub fn is_enabled(&self) -> bool {
        flag(Some(&self.enable)) != Some(false)
    }

    /// The value of a boolean attribute.
    pub fn is_set(&self, attribute: &str, default: bool) -> bool {
        flag(self.attributes.get(attribute)).unwrap_or(default)
    }
}

/// A LUN of a portal group.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub struct Lun {
    /// Its number.
    pub index: u64,
    /// The [path](StorageObject::path) of its backstore.
    pub storage_object: String,
    /// The name of its ALUA group.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub alua_tg_pt_gp_name: Option<String>,
}

/// An initiator that may log in.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Acl {
    /// The initiator's name.
    pub node_wwn: String,
    /// The group `attribute`.
    pub attributes: Map,
    /// The LUNs that the initiator sees.
    pub mapped_luns: Vec<MappedLun>,
    /// All other fields, including the CHAP accounts.
    #[serde(flatten)]
    pub other_fields: Map,
}

/// How an initiator sees a LUN.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub struct MappedLun {
    /// The number that the initiator sees.
    pub index: u64,
    /// The LUN's number in the portal group.
    pub tpg_lun: u64,
    /// Whether the initiator is denied writes.
    #[serde(default, skip_serializing_if = "Value::is_null")]
    pub write_protect: Value,
}

/// Returns a value as text, because rtslib has written numbers both as strings and as numbers.
pub fn text(map: &Map, name: &str) -> Option<String> {
    match map.get(name)? {
        Value::Null => None,
        Value::String(text) => Some(text.clone()).filter(|text| !text.is_empty()),
        other => Some(other.to_string()),
    }
}

/// Returns a value as a boolean, in any of the forms that rtslib has written.
pub fn flag(value: Option<&Value>) -> Option<bool> {
    match value? {
        Value::Bool(on) => Some(*on),
        Value::Number(number) => number.as_u64().map(|number| number != 0),
        Value::String(text) => base::parse_bool(text),
        _ => None,
    }
}
