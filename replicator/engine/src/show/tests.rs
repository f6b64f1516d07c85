//! Compares the output with what stock DRBD 8.4.11 printed for the same states.

use replicator_core::peer::state_rules::UNCONFIGURED_STATE;
use replicator_formats::conf::options::{AfterSb0Pri, DiskOptions, NetOptions, ResourceOptions};
use replicator_formats::conf::request::{OptionChanges, ReplicatorRequest};
use replicator_formats::conf::{HostAddress, MetaDisk, TransportFamily};
use replicator_formats::wire::{DiskState, Role};

use super::*;
use crate::PersistedConfig;
use crate::api::{
    ConnectionStatus, LastPeerState, PendingCounts, ResourceStatus, SyncProgress, VolumeCounters,
    VolumeStatus,
};

fn volume(number: u16, state: ReplicaState) -> VolumeStatus {
    VolumeStatus {
        integrity: None,
        number,
        minor: number.into(),
        device: format!("/dev/drbd{number}"),
        disk: Some("/dev/vda".into()),
        size_bytes: 16_344 << 10,
        state,
        write_ordering: "flush".into(),
        last_peer_state: LastPeerState::Connected,
        out_of_sync_bytes: Some(0),
        done: VolumeCounters::default(),
        pending: PendingCounts::default(),
        progress: None,
        suspensions: Vec::new(),
        is_unverified: false,
        lacks_disk_caches: false,
        disk_stalled_seconds: None,
        stopped_by: None,
        is_resuming_primary: false,
    }
}

fn resource(volumes: Vec<VolumeStatus>, state: Option<Conn>) -> ResourceStatus {
    let connection = state.map(|state| ConnectionStatus {
        local: "10.9.0.1:7789".into(),
        peer: "10.9.0.2:7789".into(),
        protocol: "C".into(),
        state,
        last_error: None,
        disconnect_kind: None,
        encryption: None,
        congested: false,
        epochs: 1,
        dual_primary_grant_status: None,
    });
    ResourceStatus { name: "r0".into(), volumes, connection, has_fenced: false, lacks_quorum: false }
}

fn state(role: Role, peer: Role, connection: Conn, disk: DiskState, peer_disk: DiskState) -> ReplicaState {
    ReplicaState { role, peer, connection, disk, peer_disk, ..UNCONFIGURED_STATE }
}

fn syncing() -> ResourceStatus {
    let state =
        state(Role::Primary, Role::Secondary, Conn::SyncSource, DiskState::UpToDate, DiskState::Inconsistent);
    let mut volume = volume(0, state);
    volume.out_of_sync_bytes = Some(16_344 << 10);

    volume.progress = Some(SyncProgress {
        total_bytes: 16_344 << 10,
        remaining_bytes: 12_258 << 10,
        seconds: 4.0,
        bytes_per_second: 3_188.0 * 1024.0,
        mean_bytes_per_second: 1_021.0 * 1024.0,
    });

    volume.done.read_bytes = 4 << 10;
    volume.done.log_writes = 8;
    resource(vec![volume], Some(Conn::Connected))
}

#[test]
fn status_output_matches_drbd_format() {
    let up_to_date = DiskState::UpToDate;
    let connected = state(Role::Primary, Role::Secondary, Conn::Connected, up_to_date, up_to_date);
    let r0 = resource(vec![volume(0, connected)], Some(Conn::Connected));
    let output = "r0 role:Primary\n  disk:UpToDate\n  peer role:Secondary\n    replication:Established peer-disk:UpToDate\n\n";

    assert_eq!(status(&r0, StatusStyle::default()), output);
    let verbose = "r0 role:Primary suspended:no
    write-ordering:flush
  volume:0 minor:0 disk:UpToDate
      size:16344 read:0 written:0 al-writes:0 bm-writes:0 upper-pending:0 lower-pending:0 al-suspended:no blocked:no
  peer connection:Connected role:Secondary congested:no
    volume:0 replication:Established peer-disk:UpToDate resync-suspended:no
        received:0 sent:0 out-of-sync:0 pending:0 unacked:0

";

    assert_eq!(status(&r0, StatusStyle { verbose: true, statistics: true }), verbose);
    let disconnected =
        state(Role::Secondary, Role::Unknown, Conn::WFConnection, up_to_date, DiskState::DUnknown);
    let r2 = resource(vec![volume(0, disconnected), volume(1, disconnected)], Some(Conn::WFConnection));
    let output = "r0 role:Secondary\n  volume:0 disk:UpToDate\n  volume:1 disk:UpToDate\n  peer connection:Connecting\n\n";

    assert_eq!(status(&r2, StatusStyle::default()), output);
    let alone = ReplicaState { connection: Conn::StandAlone, role: Role::Primary, ..disconnected };
    let r0 = resource(vec![volume(0, alone)], None);
    assert_eq!(status(&r0, StatusStyle::default()), "r0 role:Primary\n  disk:UpToDate\n\n");

    let output = status(&syncing(), StatusStyle::default());
    assert!(output.ends_with("    replication:SyncSource peer-disk:Inconsistent done:25.00\n\n"), "{output}");
}

#[test]
fn proc_drbd_shows_resync_verify_and_standalone_states() {
    let output = "version: 8.4.11 (api:1/proto:86-101)
 0: cs:SyncSource ro:Primary/Secondary ds:UpToDate/Inconsistent C r-----
    ns:0 nr:0 dw:0 dr:4 al:8 bm:0 lo:0 pe:0 ua:0 ap:0 ep:1 wo:f oos:16344
\t[====>...............] sync'ed: 25.0% (12258/16344)K
\tfinish: 0:00:03 speed: 3,188 (1,021) K/sec
";

    assert_eq!(proc(&[syncing()]), output);
    let mut verify = syncing();
    verify.volumes[0].state.connection = Conn::VerifyS;
    assert!(proc(&[verify]).contains("] verified: 25.0% ("));

    let mut alone =
        resource(vec![volume(0, ReplicaState { connection: Conn::StandAlone, ..UNCONFIGURED_STATE })], None);
    alone.volumes[0].minor = 12;

    let output = "12: cs:StandAlone ro:Secondary/Unknown ds:Diskless/DUnknown   r-----\n";
    assert!(proc(&[syncing(), alone]).contains(output));
}

/// Parsers depend on the format: node_exporter splits at spaces, and collectd counts the fields.
#[test]
fn proc_drbd_format_is_stable_for_parsers() {
    let text = proc(&[syncing()]);
    assert!(text.lines().all(|line| !line.trim().is_empty()), "collectd breaks on empty lines");

    let counters = text.lines().find(|line| line.trim().starts_with("ns:")).unwrap();
    let fields: Vec<&str> = counters.split_whitespace().collect();
    assert_eq!(fields.len(), 13);

    for field in fields.iter().filter(|field| !field.starts_with("wo:")) {
        let (_, value) = field.split_once(':').unwrap();
        assert!(value.parse::<u64>().is_ok(), "{field}");
    }
}

#[test]
fn sh_status_output_is_valid_shell() {
    let r0 = syncing();
    let script = format!(
        "_sh_status_process() {{ echo $_minor $_res_name $_volume $_known $_cstate $_role $_peer $_disk $_pdsk \
         \"<$_flags_susp>\" $_resynced_percent; }}\n{}{}",
        shell("it's", &r0.volumes[0]),
        shell_unconfigured(7)
    );

    let output = std::process::Command::new("sh").args(["-euc", &script]).output().unwrap();
    let lines = "0 it's 0 Configured SyncSource Primary Secondary UpToDate Inconsistent <> 25.00\n7 -1 NA Unconfigured <>\n";
    assert_eq!(String::from_utf8_lossy(&output.stdout), lines);
}

fn texts(old: Option<&ResourceStatus>, new: Option<&ResourceStatus>) -> Vec<String> {
    changes(old, new, 0).into_iter().map(|event| event.text).collect()
}

#[test]
fn events_cover_the_resource_lifecycle() {
    let one = |state| vec![volume(0, state)];
    let created = resource(Vec::new(), None);
    let diskless = resource(one(UNCONFIGURED_STATE), None);
    assert_eq!(texts(None, Some(&created)), ["create resource name:r0 role:Secondary suspended:no"]);
    assert_eq!(
        texts(Some(&created), Some(&diskless)),
        ["create device name:r0 volume:0 minor:0 disk:Diskless"]
    );

    let attached = ReplicaState { disk: DiskState::Inconsistent, ..UNCONFIGURED_STATE };
    let connecting = ReplicaState { connection: Conn::WFConnection, ..attached };
    let attached = resource(one(attached), None);
    let connecting = resource(one(connecting), Some(Conn::WFConnection));

    assert_eq!(
        texts(Some(&attached), Some(&connecting)),
        [
            "create connection name:r0 peer-node-id:0 conn-name:peer connection:Connecting role:Unknown",
            "create peer-device name:r0 peer-node-id:0 conn-name:peer volume:0 replication:Off peer-disk:DUnknown resync-suspended:no",
        ]
    );

    let inconsistent = DiskState::Inconsistent;
    let connected = state(Role::Secondary, Role::Secondary, Conn::Connected, inconsistent, inconsistent);
    let connected = resource(one(connected), Some(Conn::Connected));
    assert_eq!(
        texts(Some(&connecting), Some(&connected)),
        [
            "change connection name:r0 peer-node-id:0 conn-name:peer connection:Connected role:Secondary",
            "change peer-device name:r0 peer-node-id:0 conn-name:peer volume:0 replication:Established peer-disk:Inconsistent",
        ]
    );
    assert_eq!(texts(Some(&connected), Some(&connected)), Vec::<String>::new());
    assert_eq!(
        texts(Some(&connected), None),
        [
            "destroy peer-device name:r0 peer-node-id:0 conn-name:peer volume:0",
            "destroy connection name:r0 peer-node-id:0 conn-name:peer",
            "destroy device name:r0 volume:0 minor:0",
            "destroy resource name:r0",
        ]
    );
    assert_eq!(exists(&connected, 0)[0].text, "exists resource name:r0 role:Secondary suspended:no");
    assert_eq!(
        handler_call_event("r0", (0, 0), "fence-peer", 0).text,
        "call helper name:r0 peer-node-id:0 conn-name:peer volume:0 minor:0 helper:fence-peer"
    );
}

fn address(host: u8) -> HostAddress {
    HostAddress { family: TransportFamily::Ipv4, ip: format!("192.0.2.{host}"), port: 11_000 }
}

/// Uses the configuration from one of Ganeti's tests, and checks the output that Ganeti parses.
#[test]
fn show_prints_the_configuration_that_ganeti_parses() {
    let mut config = PersistedConfig::default();
    let options = NetOptions {
        cram_hmac_alg: "md5".into(),
        shared_secret: "shared_\"secret".into(),
        after_sb_0pri: AfterSb0Pri::DiscardZeroChanges,
        ..NetOptions::default()
    };

    let meta_disk = MetaDisk::Indexed("/dev/xenvg/test.meta".into(), 0);
    let disk = DiskOptions { size_sectors: 2_097_152, ..DiskOptions::default() };
    let resource = || "resource0".to_owned();
    let changes =
        OptionChanges { set_defaults: false, settings: vec![("resync-rate".into(), "61440".into())] };

    for request in [
        ReplicatorRequest::NewResource { resource: resource(), options: ResourceOptions::default() },
        ReplicatorRequest::NewMinor { resource: resource(), minor: 0, volume: 0 },
        ReplicatorRequest::Attach { minor: 0, disk: "/dev/xenvg/test.data".into(), meta_disk, options: disk },
        ReplicatorRequest::Connect {
            resource: resource(),
            local: address(1),
            peer: address(2),
            options,
            discard_my_data: true,
            tentative: false,
        },
        ReplicatorRequest::DiskOptions { minor: 0, changes },
    ] {
        config.record_request(&request);
    }

    let output = "resource resource0 {
    options {
    }
    net {
        cram-hmac-alg           \"md5\";
        shared-secret           \"shared_\\\"secret\";
        after-sb-0pri           discard-zero-changes;
    }
    _remote_host {
        address                 ipv4 192.0.2.2:11000;
    }
    _this_host {
        address                 ipv4 192.0.2.1:11000;
        volume 0 {
            device                      minor 0;
            disk                        \"/dev/xenvg/test.data\";
            meta-disk                   \"/dev/xenvg/test.meta\" [ 0 ];
            disk {
                size                    2097152s; # bytes
                resync-rate             61440k; # bytes/second
            }
        }
    }
}
";

    assert_eq!(without_tabs(&configuration(&config, None, false).unwrap()), output);
    assert_eq!(configuration(&config, Some("resource1"), false), None);

    let all = configuration(&config, Some("resource0"), true).unwrap();
    assert!(
        all.contains("timeout         \t60; # 1/10 seconds") && all.contains("resync-after    \t-1;"),
        "{all}"
    );

    config.record_request(&ReplicatorRequest::Down { resource: resource() });
    assert_eq!(config, PersistedConfig::default());
}

fn without_tabs(text: &str) -> String {
    let mut out = String::new();
    for line in text.lines() {
        let begin = out.len();
        for c in line.chars() {
            out.push(if c == '\t' { ' ' } else { c });
            while c == '\t' && !(out.len() - begin).is_multiple_of(8) {
                out.push(' ');
            }
        }

        out.push('\n');
    }

    out
}
