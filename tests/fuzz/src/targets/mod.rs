//! The fuzz targets.

mod agent_metadata;
mod ccs_edits;
mod cdb;
mod chap;
mod cluster_conf;
mod cluster_messages;
mod control_socket;
mod divergence_snapshot;
mod drbd_conf;
mod drbd_metadata;
mod drbd_peer;
mod drbd_wire;
mod gfs2;
mod import;
mod initiator;
mod ipvsadm;
mod iscsi_text;
mod kernel;
mod lvm;
mod lvs_config;
mod lvs_packet;
mod lvs_table;
mod mgmt;
mod node_records;
mod nvme;
mod pcs;
mod pdu;
mod qdisk;
mod scsi_replies;
mod service_config;
mod service_managers;
mod target_sessions;
mod target_state;
mod targets_conf;
mod vrrp;
mod web;

use crate::FuzzTarget;

/// Every target.
pub const TARGETS: &[FuzzTarget] = &[
    pdu::TARGET,
    iscsi_text::TARGET,
    chap::TARGET,
    cdb::TARGET,
    target_sessions::TARGET,
    nvme::TARGET,
    targets_conf::TARGET,
    mgmt::TARGET,
    cluster_conf::TARGET,
    service_config::TARGET,
    agent_metadata::TARGET,
    service_managers::TARGET,
    initiator::TARGET,
    scsi_replies::TARGET,
    node_records::TARGET,
    control_socket::TARGET,
    ccs_edits::TARGET,
    pcs::TARGET,
    import::TARGET,
    ipvsadm::TARGET,
    qdisk::TARGET,
    vrrp::TARGET,
    web::REQUEST,
    web::REPORT,
    target_state::TARGET,
    divergence_snapshot::TARGET,
    kernel::FUSE,
    kernel::NETLINK,
    kernel::NBD,
    kernel::NBD_SERVER,
    kernel::REMOTE_NAME,
    cluster_messages::LINK,
    cluster_messages::STREAM,
    cluster_messages::MEMBERSHIP,
    cluster_messages::QUORUM,
    cluster_messages::FENCE,
    cluster_messages::STATE,
    cluster_messages::WITNESS,
    cluster_messages::CONFIGURATION,
    cluster_messages::CONTROL_REQUESTS,
    cluster_messages::LOCKS,
    cluster_messages::CLUSTERED_LUNS,
    cluster_messages::REPLICATED_STATE,
    lvm::TARGET,
    lvm::SNAPSHOT,
    lvm::THIN,
    lvm::WRITE_LOG,
    lvm::POOL_CATALOG,
    lvm::POOL_LABEL,
    lvm::MIRROR_STREAM,
    lvm::CHECKSUM_STORE,
    lvm::RAID,
    lvm::RECORD,
    lvm::BACKUP,
    lvs_config::KEEPALIVED,
    lvs_config::LDIRECTORD,
    lvs_config::CHECK_REPLIES,
    lvs_packet::TARGET,
    lvs_table::TABLE,
    lvs_table::SYNC,
    drbd_wire::PACKETS,
    drbd_wire::BITMAPS,
    drbd_peer::TARGET,
    drbd_metadata::TARGET,
    drbd_conf::TARGET,
    gfs2::BLOCKS,
    gfs2::MOUNT,
    gfs2::RANGES,
    gfs2::METADATA_FILE,
];

/// A target with a planted bug. A fuzzer finds the bug quickly only if it gets both comparison and coverage data, so this target
/// verifies that the runner provides them.
pub const SELF_CHECK: FuzzTarget = FuzzTarget {
    name: "self-check",
    description: "a planted bug, which the runner must find",
    input_bytes_max: 64,
    run: |input| {
        let [a, b, c, d, rest @ ..] = input else { return };
        let planted =
            u32::from_be_bytes([*a, *b, *c, *d]) == 0x504c_4e54 && rest.first().is_some_and(|&b| b > 0xf0);
        assert!(!planted, "found the planted bug");
    },
};
