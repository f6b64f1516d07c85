//! The calls that Kubernetes makes to the CSI controller. Each baseline is the REST request that has the same effect. ListVolumes is
//! missing because the driver does not offer it.

use std::os::unix::net::UnixStream;

use anyhow::Result;
use pool_csi::messages::{
    AccessMode, CapacityRange, ControllerExpand, ControllerPublish, ControllerUnpublish, CreateSnapshot,
    CreateVolume, GetCapacity, ListSnapshots, MountVolume, ObjectId, StringMap, VolumeCapability,
};
use prost::Message;
use testkit::wait::{DEFAULT_TIMEOUT, until};

use super::cost::Cost;
use super::demo::{Demo, INITIATOR};
use super::grpc::GrpcClient;
use super::http::{CA_FILE, HttpClient, TOKEN_FILE};
use super::report::Report;
use super::rest::{self, Call};

const READ_WRITE_ONCE: i32 = 1;

/// Encodes the request for the run with this number.
type Encoder = fn(u32) -> Vec<u8>;

/// Each row's method, request and baseline. Together, the rows leave the pool as they found it.
const ROWS: [(&str, Encoder, Call); 10] = [
    ("CreateVolume", create_volume, rest::CREATE),
    ("ControllerPublishVolume", publish, rest::MAP),
    ("ControllerExpandVolume", expand, rest::RESIZE),
    ("CreateSnapshot", create_snapshot, rest::CLONE),
    ("ControllerGetVolume", volume, rest::SHOW),
    ("ListSnapshots", |_| ListSnapshots::default().encode_to_vec(), rest::SEARCH),
    ("GetCapacity", |_| GetCapacity { parameters: storage_class() }.encode_to_vec(), rest::SHOW_POOL),
    ("ControllerUnpublishVolume", unpublish, rest::UNMAP),
    ("DeleteSnapshot", snapshot, rest::DELETE_CLONE),
    ("DeleteVolume", volume, rest::DELETE),
];

fn storage_class() -> StringMap {
    [("pool".into(), "tank".into())].into()
}

fn volume_id(run: u32) -> String {
    format!("tank/csi.pvc-{run}")
}

fn node_id() -> String {
    format!("demo/{INITIATOR}")
}

fn capacity(gib: i64) -> Option<CapacityRange> {
    Some(CapacityRange { required_bytes: gib << 30, limit_bytes: 0 })
}

fn capability() -> VolumeCapability {
    let access_mode = Some(AccessMode { mode: READ_WRITE_ONCE });

    VolumeCapability { block: None, mount: Some(MountVolume::default()), access_mode }
}

fn volume(run: u32) -> Vec<u8> {
    ObjectId { id: volume_id(run) }.encode_to_vec()
}

fn snapshot(run: u32) -> Vec<u8> {
    ObjectId { id: format!("tank/csi-snapshot.s{run}") }.encode_to_vec()
}

fn create_volume(run: u32) -> Vec<u8> {
    // The Helm chart makes the provisioner name the claim, which the driver stores as a label.
    let mut parameters = storage_class();
    parameters.insert("csi.storage.k8s.io/pvc/name".into(), format!("claim-{run}"));

    let request = CreateVolume {
        name: format!("pvc-{run}"),
        capacity_range: capacity(1),
        volume_capabilities: vec![capability()],
        parameters,
        ..CreateVolume::default()
    };
    request.encode_to_vec()
}

fn publish(run: u32) -> Vec<u8> {
    let request = ControllerPublish {
        volume_id: volume_id(run),
        node_id: node_id(),
        volume_capability: Some(capability()),
        ..ControllerPublish::default()
    };
    request.encode_to_vec()
}

fn unpublish(run: u32) -> Vec<u8> {
    ControllerUnpublish { volume_id: volume_id(run), node_id: node_id() }.encode_to_vec()
}

fn expand(run: u32) -> Vec<u8> {
    ControllerExpand { volume_id: volume_id(run), capacity_range: capacity(2) }.encode_to_vec()
}

fn create_snapshot(run: u32) -> Vec<u8> {
    let name = format!("s{run}");

    CreateSnapshot { source_volume_id: volume_id(run), name, parameters: StringMap::new() }.encode_to_vec()
}

pub fn measure(demo: &Demo, api: &HttpClient, size: &str, report: &mut Report) -> Result<()> {
    let socket = demo.path("csi.sock");
    let command = demo.plinth().args(["csi", "--api", &demo.url(), "--endpoint"]).arg(&socket);
    let command = command.arg("--token-file").arg(demo.path(TOKEN_FILE));
    let _driver = command.arg("--ca-file").arg(demo.path(CA_FILE)).background(&demo.path("csi.log"))?;

    until(DEFAULT_TIMEOUT, "the CSI driver listens", || Ok(UnixStream::connect(&socket).ok()))?;
    let client = GrpcClient::connect(&socket)?;

    for (method, encode, baseline) in ROWS {
        let cost = Cost::of_runs(|run| client.call(&format!("csi.v1.Controller/{method}"), &encode(run)))?;
        report.add(&format!("CSI: {method}"), size, cost, ("REST", baseline.measure(api)?));
    }
    Ok(())
}
