//! The fuzz targets.

mod agents;
mod cdb;
mod chap;
mod cluster;
mod config;
mod control;
mod drbd_conf;
mod drbd_peer;
mod drbd_wire;
mod edits;
mod gfs2;
mod import;
mod initiator;
mod ipvsadm;
mod kept;
mod kernel;
mod lvm;
mod lvs_files;
mod lvs_packet;
mod lvs_table;
mod managers;
mod mgmt;
mod nodes;
mod pcs;
mod pdu;
mod qdisk;
mod records;
mod replica;
mod services;
mod session;
mod snapshot;
mod text;
mod unit;
mod vrrp;
mod web;

use crate::Target;

/// Every target.
pub const TARGETS: &[Target] = &[
    pdu::TARGET,
    text::TARGET,
    chap::TARGET,
    cdb::TARGET,
    session::TARGET,
    config::TARGET,
    mgmt::TARGET,
    cluster::TARGET,
    services::TARGET,
    agents::TARGET,
    managers::TARGET,
    initiator::TARGET,
    unit::TARGET,
    records::TARGET,
    control::TARGET,
    edits::TARGET,
    pcs::TARGET,
    import::TARGET,
    ipvsadm::TARGET,
    qdisk::TARGET,
    vrrp::TARGET,
    web::REQUEST,
    web::REPORT,
    kept::TARGET,
    snapshot::TARGET,
    kernel::FUSE,
    kernel::NETLINK,
    kernel::NBD,
    kernel::NBD_SERVER,
    kernel::REMOTE_NAME,
    nodes::LINK,
    nodes::STREAM,
    nodes::MEMBERSHIP,
    nodes::QUORUM,
    nodes::FENCE,
    nodes::STATE,
    nodes::WITNESS,
    nodes::CONFIGURATION,
    nodes::QUESTIONS,
    nodes::LOCKS,
    nodes::UNITS,
    lvm::TARGET,
    lvm::SNAPSHOT,
    lvm::THIN,
    lvm::RAID,
    lvm::RECORD,
    lvm::BACKUP,
    lvs_files::KEEPALIVED,
    lvs_files::LDIRECTORD,
    lvs_files::ANSWERS,
    lvs_packet::TARGET,
    lvs_table::TABLE,
    lvs_table::SYNC,
    drbd_wire::PACKETS,
    drbd_wire::BITMAPS,
    drbd_peer::TARGET,
    replica::TARGET,
    drbd_conf::TARGET,
    gfs2::BLOCKS,
    gfs2::MOUNT,
    gfs2::RANGES,
];

/// A target with a planted bug that a fuzzer finds quickly only with comparison and coverage data. It verifies that the runner
/// provides both.
pub const SELF_CHECK: Target = Target {
    name: "self-check",
    about: "a planted bug, which the runner must find",
    input_bytes_max: 64,
    run: |input| {
        let [a, b, c, d, rest @ ..] = input else { return };
        let planted =
            u32::from_be_bytes([*a, *b, *c, *d]) == 0x504c_4e54 && rest.first().is_some_and(|&b| b > 0xf0);
        assert!(!planted, "found the planted bug");
    },
};
