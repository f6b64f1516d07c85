//! Converts between tgtadm's settings and the types of the SCSI and session state machines.

use base::text::escape_unprintable;
use block::BlockDevice;
use iscsi::params::{DigestKind, NegotiationSettings};
use target_config::backend::{
    ConnectionStats, ConnectionView, DeviceType, LunChange, LunSpec, ModePage, SessionView,
};
use target_config::target_params::{DIGEST_CRC32C, DIGEST_NONE, Key, TargetParams};
use target_core::scsi::{self, LuChange, LuConfig, LuKind};
use target_core::session::SessionInfo;

/// A target's negotiation settings. Keys that the administrator did not set get the most capable values that this target
/// supports, rather than tgt's lower defaults.
pub(super) fn negotiation(params: &TargetParams) -> NegotiationSettings {
    let mut settings = NegotiationSettings::default();
    settings.session.error_recovery_level = 2;

    let clamp_u16 = |n: u32| u16::try_from(n).unwrap_or(u16::MAX);
    let s = &mut settings.session;

    for (key, value) in params.explicit_values() {
        match key {
            Key::MaxRecvDataSegmentLength => settings.max_recv_len = value,
            Key::MaxBurstLength => s.max_burst_len = value,
            Key::FirstBurstLength => s.first_burst_len = value,
            Key::MaxOutstandingR2T => s.max_outstanding_r2t = clamp_u16(value),
            Key::MaxConnections => s.max_connections = clamp_u16(value),
            Key::InitialR2T => s.initial_r2t = value != 0,
            Key::ImmediateData => s.immediate_data = value != 0,
            Key::ErrorRecoveryLevel => s.error_recovery_level = value.min(2) as u8,
            Key::DefaultTime2Wait => s.time2wait = clamp_u16(value),
            Key::DefaultTime2Retain => s.time2retain = clamp_u16(value),
            Key::HeaderDigest => settings.header_digest = digests(value),
            Key::DataDigest => settings.data_digest = digests(value),
            // See [`max_queue_cmd`].
            Key::MaxQueueCmd => {}
            // Accepted for compatibility with tgt, but ignored.
            Key::DataPDUInOrder
            | Key::DataSequenceInOrder
            | Key::IFMarker
            | Key::OFMarker
            | Key::OFMarkInt
            | Key::IFMarkInt
            | Key::RDMAExtensions
            | Key::TargetRecvDataSegmentLength
            | Key::InitiatorRecvDataSegmentLength
            | Key::MaxOutstandingUnexpectedPDUs
            | Key::MaxXmitDataSegmentLength => {}
        }
    }

    settings
}

fn digests(bits: u32) -> Vec<DigestKind> {
    let named = [(DIGEST_NONE, DigestKind::None), (DIGEST_CRC32C, DigestKind::Crc32c)];
    named.into_iter().filter(|(bit, _)| bits & bit != 0).map(|(_, kind)| kind).collect()
}

/// Maximum number of commands in flight per session.
pub(super) fn max_queue_cmd(params: &TargetParams) -> u32 {
    let limit = base::limits::COMMANDS_PER_SESSION_MAX;
    if params.is_explicitly_set(Key::MaxQueueCmd) {
        params.get(Key::MaxQueueCmd).clamp(1, limit)
    } else {
        limit
    }
}

/// A LUN's configuration for the SCSI layer.
pub(super) fn lu_config(spec: &LunSpec) -> LuConfig {
    LuConfig {
        kind: match spec.device_type {
            DeviceType::Disk => LuKind::Disk,
            DeviceType::Controller => LuKind::Controller,
        },
        vendor: spec.vendor_id.clone(),
        product: spec.product_id.clone(),
        revision: spec.product_rev.clone(),
        serial: spec.scsi_sn.clone(),
        scsi_id: spec.scsi_id.clone(),
        naa: naa(spec),
        omits_naa_name_string: spec.naa.is_some(),
        eui64: None,
        block_bytes: spec.block_size,
        lbppbe: spec.lbppbe,
        la_lba: spec.la_lba,
        optimal_transfer_granularity: spec.optimal_xfer_gran,
        optimal_transfer_len: spec.optimal_xfer_len,
        rotation_rate: (spec.rotation_rate != 0).then_some(spec.rotation_rate),
        thin: spec.thin_provisioning,
        removable: spec.removable,
        online: spec.online,
        is_standby: spec.is_standby,
        read_only: spec.readonly,
        swp: false,
        descriptor_sense: spec.sense_format,
        write_cache: write_cache(spec),
        mode_pages: spec.mode_pages.iter().map(mode_page).collect(),
        is_protected: false,
        is_shared: false,
        forbids_erasure: spec.is_pool_volume,
        is_cluster_managed: false,
        node_index: 0,
    }
}

/// The LUN settings that depend on its device, which may be shared with other nodes or temporarily read-only.
pub(super) fn device_settings(device: &dyn BlockDevice) -> LuChange {
    let common = device.common();
    let (is_concurrent, node_index) =
        common.map_or((false, 0), |common| (common.is_concurrent, common.node_index));
    let is_protected = Some(device.features().read_only);

    LuChange {
        is_shared: Some(is_concurrent),
        node_index: Some(node_index),
        is_protected,
        ..LuChange::default()
    }
}

/// The configured NAA designator, or else one generated as tgt does it: the IEEE extended format without a company ID, filled
/// with as many bits of the identity as fit (SPC-4 7.8.6.6.5).
pub(super) fn naa(spec: &LunSpec) -> [u8; 16] {
    if let Some(configured) = spec.naa.as_deref().and_then(target_config::initiator_access::naa) {
        return configured;
    }

    let mut naa = spec.identity;
    naa[0] = 0x60;
    naa[1] = 0;
    naa[2] = 0;
    naa[3] &= 0x0f;
    naa
}

/// The WCE bit of the configured caching page. Without such a page, the write cache is on.
pub(super) fn write_cache(spec: &LunSpec) -> bool {
    let configured = spec.mode_pages.iter().rev().find(|p| p.page == 8 && p.subpage == 0);
    configured.and_then(|p| p.data.first()).is_none_or(|b| b & 0x04 != 0)
}

fn mode_page(page: &ModePage) -> scsi::ModePage {
    scsi::ModePage { page: page.page, subpage: page.subpage, data: page.data.clone() }
}

/// Converts a tgtadm change for the SCSI layer. `None` if the change does not affect that layer.
pub(super) fn lu_change(change: &LunChange, spec: &LunSpec) -> Option<LuChange> {
    let unchanged = LuChange::default();
    Some(match change {
        // The other identifiers may be derived from the one that was set.
        LunChange::ScsiId(_) | LunChange::ScsiSn(_) | LunChange::Naa(_) => LuChange {
            scsi_id: Some(spec.scsi_id.clone()),
            serial: Some(spec.scsi_sn.clone()),
            naa: Some(naa(spec)),
            omits_naa_name_string: Some(spec.naa.is_some()),
            ..unchanged
        },
        LunChange::VendorId(v) => LuChange { vendor: Some(v.clone()), ..unchanged },
        LunChange::ProductId(v) => LuChange { product: Some(v.clone()), ..unchanged },
        LunChange::ProductRev(v) => LuChange { revision: Some(v.clone()), ..unchanged },
        LunChange::SenseFormat(v) => LuChange { descriptor_sense: Some(*v), ..unchanged },
        LunChange::Lbppbe(v) => LuChange { lbppbe: Some(*v), ..unchanged },
        LunChange::LaLba(v) => LuChange { la_lba: Some(*v), ..unchanged },
        LunChange::OptimalXferGran(v) => LuChange { optimal_transfer_granularity: Some(*v), ..unchanged },
        LunChange::OptimalXferLen(v) => LuChange { optimal_transfer_len: Some(*v), ..unchanged },
        LunChange::Removable(v) => LuChange { removable: Some(*v), ..unchanged },
        LunChange::Readonly(v) => LuChange { read_only: Some(*v), ..unchanged },
        LunChange::Online(v) => LuChange { online: Some(*v), ..unchanged },
        LunChange::ThinProvisioning(v) => LuChange { thin: Some(*v), ..unchanged },
        LunChange::RotationRate(v) => LuChange { rotation_rate: Some(*v), ..unchanged },
        LunChange::ModePage(p) => {
            let write_cache = (p.page == 8 && p.subpage == 0).then(|| write_cache(spec));
            LuChange { mode_page: Some(mode_page(p)), write_cache, ..unchanged }
        }
        LunChange::Path(_) => LuChange { online: Some(true), ..unchanged },
        LunChange::IopsLimit(_) | LunChange::BpsLimit(_) | LunChange::Initiators(_) => {
            return None;
        }
    })
}

/// A session as tgtadm shows it.
pub(super) fn session_view(info: &SessionInfo) -> SessionView {
    let stats = ConnectionStats {
        rx_bytes: info.stats.bytes_in,
        tx_bytes: info.stats.bytes_out,
        command_pdus: info.stats.commands as u32,
        response_pdus: info.stats.responses as u32,
        ..ConnectionStats::default()
    };

    let mut connections: Vec<ConnectionView> = info
        .connections
        .iter()
        .enumerate()
        .map(|(i, c)| ConnectionView {
            cid: u32::from(c.cid),
            address: c.peer.peer.ip().to_canonical(),
            local: c.peer.local,
            account: c.account.as_ref().map(|account| target_config::backend::Account {
                user: account.user.clone(),
                password: target_config::backend::Secret(
                    String::from_utf8_lossy(&account.secret).into_owned(),
                ),
            }),
            // Counters are kept per session, and shown on the first connection.
            stats: if i == 0 { stats } else { ConnectionStats::default() },
        })
        .collect();

    connections.sort_by_key(|c| c.cid);
    SessionView {
        sid: u64::from(info.tsih),
        initiator: info.key.initiator.to_string(),
        alias: info.initiator_alias.as_deref().map(|alias| escape_unprintable(alias).into_owned()),
        cluster: info.incarnation.as_ref().map(|incarnation| incarnation.cluster.clone()),
        connections,
        negotiated: negotiated(info),
    }
}

fn negotiated(info: &SessionInfo) -> Vec<(&'static str, String)> {
    let yes_no = |b: bool| if b { "Yes" } else { "No" }.to_owned();
    let digest = |kind: Option<DigestKind>| {
        if kind == Some(DigestKind::Crc32c) { "CRC32C" } else { "None" }.to_owned()
    };
    let p = &info.params;
    let first = info.connections.first().map(|c| &c.params);

    vec![
        ("MaxRecvDataSegmentLength", first.map_or(8192, |c| c.max_recv_len).to_string()),
        ("HeaderDigest", digest(first.map(|c| c.header_digest))),
        ("DataDigest", digest(first.map(|c| c.data_digest))),
        ("InitialR2T", yes_no(p.initial_r2t)),
        ("MaxOutstandingR2T", p.max_outstanding_r2t.to_string()),
        ("ImmediateData", yes_no(p.immediate_data)),
        ("FirstBurstLength", p.first_burst_len.to_string()),
        ("MaxBurstLength", p.max_burst_len.to_string()),
        ("DataPDUInOrder", yes_no(p.data_pdu_in_order)),
        ("DataSequenceInOrder", yes_no(p.data_sequence_in_order)),
        ("ErrorRecoveryLevel", p.error_recovery_level.to_string()),
        ("DefaultTime2Wait", p.time2wait.to_string()),
        ("DefaultTime2Retain", p.time2retain.to_string()),
        ("MaxConnections", p.max_connections.to_string()),
        ("MaxXmitDataSegmentLength", first.map_or(8192, |c| c.max_send_len).to_string()),
    ]
}

#[cfg(test)]
mod tests {
    use target_config::ControlState;
    use target_config::fake_backend::FakeBackend;
    use target_config::mgmt::{MgmtRequest, Mode, Op};

    use super::*;

    #[test]
    fn all_designators_are_derived_from_serial_number() {
        let mut control = ControlState::new([1; 16]);
        let mut backend = FakeBackend::default();

        for (mode, op, payload) in [
            (Mode::Target, Op::New, "targetname=iqn.a"),
            (Mode::Device, Op::New, "path=/a"),
            (Mode::Device, Op::Update, "targetOps scsi_sn=SAME1,"),
        ] {
            let request =
                MgmtRequest { tid: 1, lun: 1, payload: payload.into(), ..MgmtRequest::new(mode, op) };
            control.apply(&request, &mut backend).response.unwrap();
        }

        let spec = control.saved().targets[0].luns[1].0.clone();
        let change = lu_change(&LunChange::ScsiSn("SAME1".into()), &spec).unwrap();
        assert_eq!(change.scsi_id.as_deref(), Some("IET     5b010719b0733a9c"));
        assert_eq!(change.serial.as_deref(), Some("SAME1"));
        assert_eq!(change.naa.unwrap()[5..9], [0x3d, 0x6b, 0x33, 0x92]);
    }
}
