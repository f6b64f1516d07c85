//! The format of LIO's saveconfig.json.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::Value;

pub(super) type Map = BTreeMap<String, Value>;

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct SaveConfig {
    pub fabric_modules: Vec<Map>,
    pub storage_objects: Vec<StorageObject>,
    pub targets: Vec<FabricTarget>,
    #[serde(flatten)]
    pub other_fields: Map,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct StorageObject {
    pub name: String,
    pub plugin: String,
    pub dev: String,
    /// For a `user` object: its handler, and what the handler opens.
    pub config: String,
    pub wwn: String,
    pub size: Option<u64>,
    pub write_back: Value,
    pub readonly: Value,
    pub attributes: Map,
    pub alua_tpgs: Vec<Map>,
    #[serde(flatten)]
    pub other_fields: Map,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct FabricTarget {
    pub wwn: String,
    pub fabric: String,
    pub tpgs: Vec<PortalGroup>,
    #[serde(flatten)]
    pub other_fields: Map,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct PortalGroup {
    pub tag: Option<u16>,
    pub enable: Value,
    pub attributes: Map,
    pub parameters: Map,
    pub luns: Vec<Lun>,
    pub node_acls: Vec<Acl>,
    pub portals: Vec<Map>,
    /// All other fields, including the CHAP accounts.
    #[serde(flatten)]
    pub other_fields: Map,
}

#[derive(Deserialize)]
pub(super) struct Lun {
    pub index: u64,
    pub storage_object: String,
    #[serde(default)]
    pub alua_tg_pt_gp_name: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Acl {
    pub node_wwn: String,
    pub attributes: Map,
    pub mapped_luns: Vec<MappedLun>,
    #[serde(flatten)]
    pub other_fields: Map,
}

#[derive(Deserialize)]
pub(super) struct MappedLun {
    pub index: u64,
    pub tpg_lun: u64,
    #[serde(default)]
    pub write_protect: Value,
}

/// Returns a value as text, because rtslib has written numbers both as strings and as numbers.
pub(super) fn text(map: &Map, name: &str) -> Option<String> {
    match map.get(name)? {
        Value::Null => None,
        Value::String(text) => Some(text.clone()).filter(|text| !text.is_empty()),
        other => Some(other.to_string()),
    }
}

pub(super) fn flag(value: Option<&Value>) -> Option<bool> {
    match value? {
        Value::Bool(on) => Some(*on),
        Value::Number(number) => number.as_u64().map(|number| number != 0),
        Value::String(text) => base::parse_bool(text),
        _ => None,
    }
}
