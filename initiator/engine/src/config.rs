//! Converts a record's parameters into the configuration of a session state machine.

use std::time::Duration;

use initiator_core::session::{ChapCredentials, SessionConfig, SessionPurpose, SessionTimeouts};
use iscsi::address::{Host, TargetAddress};
use iscsi::chap::{self, Algorithm};
use iscsi::isid::Isid;
use iscsi::name::IscsiName;
use iscsi::params::{DigestKind, NegotiationSettings};
use sha2::{Digest, Sha256};

use crate::api::{Account, ConnectParams, InitiatorError, InitiatorErrorKind, SessionLimits};

fn invalid(message: impl Into<String>) -> InitiatorError {
    InitiatorError { kind: InitiatorErrorKind::Invalid, message: message.into() }
}

/// Returns the configuration for `connect`. Without a target, it is a discovery session.
pub(crate) fn session_config(connect: &ConnectParams, isid: Isid) -> Result<SessionConfig, InitiatorError> {
    let purpose = match &connect.target {
        Some(target) => {
            // A record may contain an invalid name. No target can have that name, so iscsiadm reports a fatal login error.
            IscsiName::parse(target).map_err(|e| InitiatorError {
                kind: InitiatorErrorKind::FatalLogin,
                message: format!("invalid target name {target}: {e}"),
            })?;
            SessionPurpose::Normal { target: target.clone() }
        }
        None => SessionPurpose::Discovery,
    };

    IscsiName::parse(&connect.initiator)
        .map_err(|e| invalid(format!("invalid initiator name {}: {e}", connect.initiator)))?;
    Ok(SessionConfig {
        initiator: connect.initiator.clone(),
        alias: connect.alias.clone(),
        purpose,
        incarnation: None,
        isid,
        portal: portal(connect)?,
        credentials: credentials(connect)?,
        settings: settings(&connect.keys)?,
        connections: connect.connections.max(1),
        commands_max: connect.limits.cmds_max.max(1),
        initial_attempts: connect.limits.initial_login_retry_max.max(1),
        timeouts: timeouts(&connect.limits),
    })
}

fn portal(connect: &ConnectParams) -> Result<TargetAddress, InitiatorError> {
    if connect.host.is_empty() || connect.host.contains(|c: char| c.is_whitespace() || c.is_control()) {
        return Err(invalid(format!(
            "invalid portal host {:?}: expected an IP address or a host name",
            connect.host
        )));
    }

    if connect.port == 0 {
        return Err(invalid(format!(
            "invalid port 0 for portal {}; the standard iSCSI port is 3260",
            connect.host
        )));
    }

    let host = match connect.host.parse() {
        Ok(ip) => Host::Ip(ip),
        Err(_) => Host::Domain(connect.host.clone()),
    };

    Ok(TargetAddress { host, port: connect.port, group: u16::try_from(connect.group).ok() })
}

pub fn credentials(connect: &ConnectParams) -> Result<ChapCredentials, InitiatorError> {
    let account = |a: &Account| chap::Account { user: a.user.clone(), secret: a.secret.clone().into_bytes() };
    if connect.target_account.is_some() && connect.account.is_none() {
        return Err(invalid(
            "mutual CHAP needs an account for both sides, but the initiator has none (username, password)",
        ));
    }

    let algorithm = |name: &String| {
        Algorithm::from_name(name).ok_or_else(|| {
            invalid(format!("unknown CHAP algorithm {name}: expected {}", Algorithm::valid_names()))
        })
    };

    Ok(ChapCredentials {
        initiator: connect.account.as_ref().map(account),
        target: connect.target_account.as_ref().map(account),
        algorithms: connect.chap_algs.iter().map(algorithm).collect::<Result<_, _>>()?,
    })
}

fn settings(keys: &[(String, String)]) -> Result<NegotiationSettings, InitiatorError> {
    // open-iscsi's defaults, which a record can override.
    let mut settings = NegotiationSettings {
        header_digest: vec![DigestKind::None],
        data_digest: vec![DigestKind::None],
        ..NegotiationSettings::default()
    };

    settings.session.max_outstanding_r2t = 1;
    settings.session.max_connections = 1;

    for (key, value) in keys {
        match key.as_str() {
            // RFC 7143 removed markers, but records still set them to No.
            "IFMarker" | "OFMarker" if value == "No" => {}
            // 0 means the target's own limit, which is always used.
            "MaxXmitDataSegmentLength" if value == "0" => {}
            "MaxXmitDataSegmentLength" => {
                tracing::warn!(%value, "ignoring MaxXmitDataSegmentLength; using the target's limit");
            }
            _ => settings.set(key, value).map_err(|e| invalid(e.to_string()))?,
        }
    }

    if settings.session.error_recovery_level > 0 {
        tracing::warn!(
            "ignoring the record's ErrorRecoveryLevel and proposing 0; a lost session is replaced by a new one"
        );
        settings.session.error_recovery_level = 0;
    }
    Ok(settings)
}

fn timeouts(limits: &SessionLimits) -> SessionTimeouts {
    let seconds = |n: u32| Duration::from_secs(n.into());
    let at_least_one = |n: u32| seconds(n.max(1));
    SessionTimeouts {
        login: at_least_one(limits.login_timeout),
        logout: at_least_one(limits.logout_timeout),
        ping_interval: seconds(limits.noop_out_interval),
        ping: at_least_one(limits.noop_out_timeout),
        abort: at_least_one(limits.abort_timeout),
        lun_reset: at_least_one(limits.lu_reset_timeout),
        target_reset: at_least_one(limits.tgt_reset_timeout),
        replacement: u32::try_from(limits.replacement_timeout).map_or(Duration::MAX, seconds),
        ..SessionTimeouts::default()
    }
}

/// If this file exists, ISIDs depend on the host. The package creates it on a host that has no earlier ISIDs to keep.
const PER_HOST_ISID_PATH: &str = "/var/lib/plinth/initiator/isid-per-host";

/// Returns what distinguishes this host's ISIDs from those of another host with the same initiator name. It may be empty.
pub(crate) fn host_id(root: &base::Root) -> std::io::Result<Vec<u8>> {
    if !root.join(PER_HOST_ISID_PATH).try_exists()? {
        return Ok(Vec::new());
    }

    match std::fs::read(root.join("/etc/machine-id")) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(Vec::new()),
        read => Ok(read?.trim_ascii().to_vec()),
    }
}

/// Returns the ISID of the session that `connect` describes.
///
/// The ISID must be the same after a restart. Together with the initiator name, it identifies this initiator to the target, so that a
/// login replaces the previous session, and persistent reservations are kept (RFC 7143 4.4.3.1, SPC-4 5.13.2). Two sessions with the
/// same portal group must have different ISIDs, or the login of one would terminate the other (6.3.5). A portal's group is known only
/// after the login, so the ISID is derived from the configured portal instead.
pub(crate) fn isid(connect: &ConnectParams, host_id: &[u8]) -> Isid {
    let mut hash = Sha256::new();
    let port = connect.port.to_string();
    let qualifier = connect.qualifier.to_string();
    let target = connect.target.as_deref().unwrap_or_default();
    for part in [&connect.initiator, &connect.iface, target, &connect.host, &port, &qualifier] {
        hash.update(part.as_bytes());
        hash.update([0]);
    }
    hash.update(host_id);

    let digest = hash.finalize();

    // The "random" type (10b) has 24 random bits and a 16-bit qualifier. Both are taken from the hash.
    Isid([0x80, digest[0], digest[1], digest[2], digest[3], digest[4]])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn connect() -> ConnectParams {
        ConnectParams {
            group: 1,
            target: Some("iqn.2001-04.com.example:disk".into()),
            ..ConnectParams::new("10.0.0.1", 3260, "iqn.1993-08.org.debian:01:abc")
        }
    }

    #[test]
    fn machine_id_counts_only_on_a_host_that_asks_for_it() {
        let dir = world::TestDir::new();
        dir.write_file("etc/machine-id", "5f3a\n");
        assert_eq!(host_id(dir.root()).unwrap(), b"");

        dir.write_file(PER_HOST_ISID_PATH, "");
        assert_eq!(host_id(dir.root()).unwrap(), b"5f3a");
    }

    #[test]
    fn session_ids_are_stable_and_distinct() {
        let one = connect();
        assert_ne!(isid(&one, b"host a"), isid(&one, b"host b"));

        let isid = |connect: &ConnectParams| isid(connect, &[]);
        assert_eq!(
            isid(&one).to_string(),
            "808abddba5ce",
            "the ISID must not change, because targets store it in reservations"
        );
        assert_eq!(
            isid(&ConnectParams { group: -1, ..one.clone() }),
            isid(&one),
            "the ISID must not depend on the portal group tag"
        );

        let others = [
            ConnectParams { host: "10.0.0.2".into(), ..one.clone() },
            ConnectParams { port: 3261, ..one.clone() },
            ConnectParams { qualifier: 1, ..one.clone() },
            ConnectParams { iface: "eth1".into(), ..one.clone() },
            ConnectParams { target: Some("iqn.2001-04.com.example:other".into()), ..one.clone() },
            ConnectParams { initiator: "iqn.1993-08.org.debian:01:abd".into(), ..one.clone() },
        ];

        let mut ids: Vec<Isid> = others.iter().chain([&one]).map(isid).collect();
        ids.sort();
        ids.dedup();
        assert_eq!(ids.len(), 7);
    }

    #[test]
    fn open_iscsi_record_settings_are_accepted() {
        let keys = [
            ("InitialR2T", "No"),
            ("ImmediateData", "Yes"),
            ("FirstBurstLength", "262144"),
            ("MaxBurstLength", "16776192"),
            ("DefaultTime2Retain", "0"),
            ("DefaultTime2Wait", "2"),
            ("MaxConnections", "1"),
            ("MaxOutstandingR2T", "1"),
            ("ErrorRecoveryLevel", "0"),
            ("MaxRecvDataSegmentLength", "262144"),
            ("MaxXmitDataSegmentLength", "0"),
            ("HeaderDigest", "CRC32C,None"),
            ("DataDigest", "None"),
            ("IFMarker", "No"),
            ("OFMarker", "No"),
        ];

        let keys = keys.map(|(k, v)| (k.to_owned(), v.to_owned())).to_vec();
        let config = session_config(&ConnectParams { keys, ..connect() }, Isid::default()).unwrap();
        assert_eq!(config.settings.header_digest, [DigestKind::Crc32c, DigestKind::None]);
        assert_eq!(config.timeouts.replacement, Duration::from_secs(120));

        let limits = SessionLimits { replacement_timeout: -1, ..SessionLimits::default() };
        let config = session_config(&ConnectParams { limits, ..connect() }, Isid::default()).unwrap();
        assert_eq!(config.timeouts.replacement, Duration::MAX);
    }

    #[test]
    fn invalid_parameters_are_rejected_with_a_reason() {
        let key = |k: &str, v: &str| ConnectParams { keys: vec![(k.into(), v.into())], ..connect() };
        for (bad, expected) in [
            (ConnectParams { host: String::new(), ..connect() }, "host"),
            (ConnectParams { port: 0, ..connect() }, "port"),
            (ConnectParams { initiator: "me\n".into(), ..connect() }, "RFC 3722"),
            (ConnectParams { chap_algs: vec!["MD4".into()], ..connect() }, "MD5"),
            (
                ConnectParams {
                    target_account: Some(Account { user: "t".into(), secret: "s".into() }),
                    ..connect()
                },
                "mutual",
            ),
            (key("HeaderDigest", "MD5"), "CRC32C"),
            (key("Nonsense", "1"), "Nonsense"),
        ] {
            let error = session_config(&bad, Isid::default()).unwrap_err();
            assert_eq!(error.kind, InitiatorErrorKind::Invalid);
            assert!(error.message.contains(expected), "{error}");
        }

        let no_name = ConnectParams { target: Some("disk\u{1b}1".into()), ..connect() };
        let error = session_config(&no_name, Isid::default()).unwrap_err();
        assert!(
            error.kind == InitiatorErrorKind::FatalLogin && error.message.contains("RFC 3722"),
            "{error}"
        );
    }
}
