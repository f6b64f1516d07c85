//! The messages of version 1 of the CSI specification, with only the fields that the driver uses. Messages with the same encoding
//! share a type, and the members of a `oneof` are optional fields.

#![allow(missing_docs, reason = "the specification describes each field")]

pub type StringMap = std::collections::BTreeMap<String, String>;

macro_rules! messages {
    ($($name:ident { $($tag:tt $field:ident: $rust:ty as [$($encoding:tt)*],)* })*) => {
        $(
            #[derive(Clone, PartialEq, Eq, prost::Message)]
            pub struct $name { $(#[prost($($encoding)*, tag = $tag)] pub $field: $rust,)* }
        )*
    };
}

messages! {
    Empty {}
    PluginInfo {
        1 name: String as [string],
        2 vendor_version: String as [string],
    }
    CapabilityType {
        1 kind: i32 as [int32],
    }
    Capability {
        1 service: Option<CapabilityType> as [message, optional],
        2 volume_expansion: Option<CapabilityType> as [message, optional],
    }
    Capabilities {
        1 capabilities: Vec<Capability> as [message, repeated],
    }
    ObjectId {
        1 id: String as [string],
    }
    CapacityRange {
        1 required_bytes: i64 as [int64],
        2 limit_bytes: i64 as [int64],
    }
    MountVolume {
        1 fs_type: String as [string],
        2 mount_flags: Vec<String> as [string, repeated],
    }
    AccessMode {
        1 mode: i32 as [int32],
    }
    VolumeCapability {
        1 block: Option<Empty> as [message, optional],
        2 mount: Option<MountVolume> as [message, optional],
        3 access_mode: Option<AccessMode> as [message, optional],
    }
    ContentSource {
        1 snapshot: Option<ObjectId> as [message, optional],
        2 volume: Option<ObjectId> as [message, optional],
    }
    CreateVolume {
        1 name: String as [string],
        2 capacity_range: Option<CapacityRange> as [message, optional],
        3 volume_capabilities: Vec<VolumeCapability> as [message, repeated],
        4 parameters: StringMap as [btree_map = "string, string"],
        6 content_source: Option<ContentSource> as [message, optional],
        8 mutable_parameters: StringMap as [btree_map = "string, string"],
    }
    Volume {
        1 capacity_bytes: i64 as [int64],
        2 volume_id: String as [string],
        4 content_source: Option<ContentSource> as [message, optional],
    }
    VolumeEntry {
        1 volume: Option<Volume> as [message, optional],
    }
    ControllerPublish {
        1 volume_id: String as [string],
        2 node_id: String as [string],
        3 volume_capability: Option<VolumeCapability> as [message, optional],
        4 readonly: bool as [bool],
        5 secrets: StringMap as [btree_map = "string, string"],
    }
    Published {
        1 publish_context: StringMap as [btree_map = "string, string"],
    }
    ControllerUnpublish {
        1 volume_id: String as [string],
        2 node_id: String as [string],
    }
    ValidateCapabilities {
        1 volume_id: String as [string],
        3 volume_capabilities: Vec<VolumeCapability> as [message, repeated],
    }
    Confirmed {
        2 volume_capabilities: Vec<VolumeCapability> as [message, repeated],
    }
    Validated {
        1 confirmed: Option<Confirmed> as [message, optional],
        2 message: String as [string],
    }
    ControllerExpand {
        1 volume_id: String as [string],
        2 capacity_range: Option<CapacityRange> as [message, optional],
    }
    Expanded {
        1 capacity_bytes: i64 as [int64],
        2 node_expansion_required: bool as [bool],
    }
    GetCapacity {
        2 parameters: StringMap as [btree_map = "string, string"],
    }
    Int64Value {
        1 value: i64 as [int64],
    }
    Capacity {
        1 available_bytes: i64 as [int64],
        2 maximum_volume_size: Option<Int64Value> as [message, optional],
    }
    VolumeStatus {
        2 condition: Option<VolumeCondition> as [message, optional],
    }
    VolumeState {
        1 volume: Option<Volume> as [message, optional],
        2 status: Option<VolumeStatus> as [message, optional],
    }
    CreateSnapshot {
        1 source_volume_id: String as [string],
        2 name: String as [string],
        4 parameters: StringMap as [btree_map = "string, string"],
    }
    Timestamp {
        1 seconds: i64 as [int64],
    }
    Snapshot {
        1 size_bytes: i64 as [int64],
        2 snapshot_id: String as [string],
        3 source_volume_id: String as [string],
        4 creation_time: Option<Timestamp> as [message, optional],
        5 ready_to_use: bool as [bool],
    }
    SnapshotEntry {
        1 snapshot: Option<Snapshot> as [message, optional],
    }
    ListSnapshots {
        1 max_entries: i32 as [int32],
        2 starting_token: String as [string],
        3 source_volume_id: String as [string],
        4 snapshot_id: String as [string],
    }
    SnapshotList {
        1 entries: Vec<SnapshotEntry> as [message, repeated],
        2 next_token: String as [string],
    }
    Topology {
        1 segments: StringMap as [btree_map = "string, string"],
    }
    NodeInfo {
        1 node_id: String as [string],
        3 topology: Option<Topology> as [message, optional],
    }
    NodeStage {
        1 volume_id: String as [string],
        2 publish_context: StringMap as [btree_map = "string, string"],
        3 staging_path: String as [string],
        4 volume_capability: Option<VolumeCapability> as [message, optional],
        5 secrets: StringMap as [btree_map = "string, string"],
    }
    NodePublish {
        1 volume_id: String as [string],
        2 publish_context: StringMap as [btree_map = "string, string"],
        3 staging_path: String as [string],
        4 target_path: String as [string],
        5 volume_capability: Option<VolumeCapability> as [message, optional],
        6 readonly: bool as [bool],
    }
    VolumePath {
        1 volume_id: String as [string],
        2 path: String as [string],
    }
    NodeExpand {
        1 volume_id: String as [string],
        2 volume_path: String as [string],
        3 capacity_range: Option<CapacityRange> as [message, optional],
        4 staging_path: String as [string],
    }
    VolumeUsage {
        1 available: i64 as [int64],
        2 total: i64 as [int64],
        3 used: i64 as [int64],
        4 unit: i32 as [int32],
    }
    VolumeCondition {
        1 abnormal: bool as [bool],
        2 message: String as [string],
    }
    VolumeStats {
        1 usage: Vec<VolumeUsage> as [message, repeated],
        2 condition: Option<VolumeCondition> as [message, optional],
    }
}

impl VolumeCondition {
    pub(crate) fn of(problems: &[String]) -> VolumeCondition {
        let message = if problems.is_empty() { "the volume is healthy".into() } else { problems.join("; ") };
        VolumeCondition { abnormal: !problems.is_empty(), message }
    }
}
