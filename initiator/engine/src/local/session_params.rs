//! Converts a record into the parameters from which the node daemon creates its sessions.

use std::net::IpAddr;
use std::path::Path;

use initiator_api::{Account, ConnectParams, SessionLimits};
use initiator_core::records::iface::TRANSPORT;
use initiator_core::records::node::AuthSettings;
use initiator_core::records::value::{AuthMethod, RecordValue};
use initiator_core::records::{DiscoveryRecord, IfaceRecord, InitiatorName, NodeRecord};

use crate::local::exit_code::{AdmError, AdmExitCode};

/// The maximum number of sessions per record.
const SESSIONS_MAX: i32 = 64;

/// One [`ConnectParams`] for each session that `node.session.nr_sessions` asks for.
pub fn sessions(node: &NodeRecord, names: &InitiatorName) -> Result<Vec<ConnectParams>, AdmError> {
    let count = node.session.nr_sessions;
    if !(1..=SESSIONS_MAX).contains(&count) {
        let text = format!("node.session.nr_sessions is {count}; expected 1 to {SESSIONS_MAX}");
        return Err(AdmError::invalid(text));
    }

    (0..count).map(|n| session(node, names, u16::try_from(n).unwrap_or(0))).collect()
}

/// Returns the parameters of one session of `node`. `qualifier` distinguishes sessions with the same initiator, target and
/// portal.
pub fn session(node: &NodeRecord, names: &InitiatorName, qualifier: u16) -> Result<ConnectParams, AdmError> {
    let session = &node.session;
    let conn = &node.conn;
    let text = |key: &str, value: &dyn RecordValue| (key.to_owned(), value.text());
    let keys = vec![
        text("HeaderDigest", &conn.header_digest),
        text("DataDigest", &conn.data_digest),
        text("InitialR2T", &session.initial_r2t),
        text("ImmediateData", &session.immediate_data),
        text("MaxRecvDataSegmentLength", &conn.max_recv_data_segment_length),
        text("FirstBurstLength", &session.first_burst_length),
        text("MaxBurstLength", &session.max_burst_length),
        text("DefaultTime2Wait", &session.default_time2wait),
        text("DefaultTime2Retain", &session.default_time2retain),
        text("MaxConnections", &session.max_connections),
        text("MaxOutstandingR2T", &session.max_outstanding_r2t),
        text("ErrorRecoveryLevel", &session.erl),
    ];

    let (account, target_account) = accounts(&session.auth, "node.session.auth")?;
    Ok(ConnectParams {
        group: node.tpgt,
        target: Some(node.name.to_string()),
        account,
        target_account,
        chap_algs: algorithms(&session.auth),
        keys,
        qualifier,
        connections: unsigned("node.session.iscsi.MaxConnections", session.max_connections)?
            .clamp(1, u32::from(u16::MAX)) as u16,
        limits: limits(node)?,
        shared: node.plinth.shared.on(),
        ..common_params(&conn.address, conn.port, &node.iface, names)?
    })
}

/// Returns the parameters of a discovery session for `record` through `iface`.
pub fn discovery(
    record: &DiscoveryRecord,
    iface: &IfaceRecord,
    names: &InitiatorName,
) -> Result<ConnectParams, AdmError> {
    let (account, target_account) = accounts(&record.auth, "discovery.sendtargets.auth")?;
    let segment = record.max_recv_data_segment_length.to_string();
    Ok(ConnectParams {
        account,
        target_account,
        chap_algs: algorithms(&record.auth),
        keys: vec![("MaxRecvDataSegmentLength".to_owned(), segment)],
        limits: SessionLimits {
            login_timeout: unsigned("discovery.sendtargets.timeo.login_timeout", record.login_timeout)?,
            initial_login_retry_max: unsigned("discovery.sendtargets.reopen_max", record.reopen_max)?,
            ..SessionLimits::default()
        },
        ..common_params(&record.address, record.port, iface, names)?
    })
}

fn common_params(
    host: &str,
    port: i32,
    iface: &IfaceRecord,
    names: &InitiatorName,
) -> Result<ConnectParams, AdmError> {
    if &*iface.transport != TRANSPORT {
        let text = format!(
            "iface {} uses transport {:?}; Plinth supports only software iSCSI ({TRANSPORT})",
            iface.name, &*iface.transport
        );
        return Err(AdmError::new(AdmExitCode::NoTransport, text));
    }

    let initiator = iface.initiator.non_empty().or(names.name.non_empty()).ok_or_else(|| {
        AdmError::invalid(
            "/etc/iscsi/initiatorname.iscsi has no InitiatorName; generate one with iscsi-iname",
        )
    })?;

    let source = match iface.ipaddress.non_empty().filter(|a| *a != "default") {
        None => None,
        Some(address) => Some(address.parse::<IpAddr>().map_err(|_| {
            AdmError::invalid(format!(
                "iface {}: iface.ipaddress {address:?} is not an IP address",
                iface.name
            ))
        })?),
    };

    let port = u16::try_from(port).ok().filter(|p| *p != 0);
    let port = port
        .ok_or_else(|| AdmError::invalid(format!("invalid port for portal {host}: expected 1 to 65535")))?;
    Ok(ConnectParams {
        iface: iface.name.to_string(),
        device: device(iface)?,
        source,
        alias: names.alias.as_ref().map(|a| a.to_string()),
        ..ConnectParams::new(host, port, initiator)
    })
}

/// Finds the iface's network device, by name or by hardware address.
fn device(iface: &IfaceRecord) -> Result<Option<String>, AdmError> {
    let named = |text: &str| text != "default";
    if let Some(name) = iface.device.non_empty().filter(|n| named(n)) {
        return Ok(Some(name.to_owned()));
    }

    let Some(address) = iface.hwaddress.non_empty().filter(|a| named(a)) else { return Ok(None) };
    let has = |device: &Path| {
        let device_address = std::fs::read_to_string(device.join("address")).unwrap_or_default();
        device_address.trim().eq_ignore_ascii_case(address)
    };

    let devices = std::fs::read_dir("/sys/class/net").into_iter().flatten().flatten();
    match devices.into_iter().find(|d| has(&d.path())) {
        Some(device) => Ok(Some(device.file_name().to_string_lossy().into_owned())),
        None => Err(AdmError::invalid(format!(
            "iface {}: no network device has the hardware address {address}",
            iface.name
        ))),
    }
}

fn accounts(auth: &AuthSettings, keys: &str) -> Result<(Option<Account>, Option<Account>), AdmError> {
    if auth.authmethod == AuthMethod::None {
        return Ok((None, None));
    }

    let account = |user: &str, secret: &str, suffix: &str| match (user.is_empty(), secret.is_empty()) {
        (true, true) => Ok(None),
        (false, false) => Ok(Some(Account { user: user.to_owned(), secret: secret.to_owned() })),
        _ => Err(AdmError::invalid(format!(
            "{keys}.username{suffix} and {keys}.password{suffix} must be set together"
        ))),
    };

    let initiator_account = account(&auth.username, &auth.password, "")?;
    if initiator_account.is_none() {
        let text = format!("{keys}.authmethod is CHAP, but {keys}.username and password are not set");
        return Err(AdmError::invalid(text));
    }

    Ok((initiator_account, account(&auth.username_in, &auth.password_in, "_in")?))
}

fn algorithms(auth: &AuthSettings) -> Vec<String> {
    auth.chap_algs.0.iter().map(|a| a.name().to_owned()).collect()
}

fn unsigned(key: &str, value: i32) -> Result<u32, AdmError> {
    u32::try_from(value).map_err(|_| AdmError::invalid(format!("{key} is {value}; expected 0 or more")))
}

fn limits(node: &NodeRecord) -> Result<SessionLimits, AdmError> {
    let session = &node.session;
    let conn = &node.conn;
    Ok(SessionLimits {
        login_timeout: unsigned("node.conn[0].timeo.login_timeout", conn.login_timeout)?,
        logout_timeout: unsigned("node.conn[0].timeo.logout_timeout", conn.logout_timeout)?,
        noop_out_interval: unsigned("node.conn[0].timeo.noop_out_interval", conn.noop_out_interval)?,
        noop_out_timeout: unsigned("node.conn[0].timeo.noop_out_timeout", conn.noop_out_timeout)?,
        abort_timeout: unsigned("node.session.err_timeo.abort_timeout", session.abort_timeout)?,
        lu_reset_timeout: unsigned("node.session.err_timeo.lu_reset_timeout", session.lu_reset_timeout)?,
        tgt_reset_timeout: unsigned("node.session.err_timeo.tgt_reset_timeout", session.tgt_reset_timeout)?,
        replacement_timeout: session.replacement_timeout.max(-1),
        initial_login_retry_max: unsigned(
            "node.session.initial_login_retry_max",
            session.initial_login_retry_max,
        )?,
        cmds_max: unsigned("node.session.cmds_max", session.cmds_max)?,
        queue_depth: unsigned("node.session.queue_depth", session.queue_depth)?,
        has_slow_abort: !session.fast_abort.on(),
    })
}

#[cfg(test)]
mod tests {
    use initiator_core::records::Record;
    use initiator_core::records::value::BoundedString;

    use super::*;

    fn names() -> InitiatorName {
        InitiatorName::parse("InitiatorName=iqn.2020-01.com.example:i\nInitiatorAlias=me\n").unwrap()
    }

    fn node() -> NodeRecord {
        let mut node = NodeRecord {
            name: BoundedString::new("iqn.2020-01.com.example:t").unwrap(),
            ..NodeRecord::default()
        };

        node.conn.address = BoundedString::new("fe80::1").unwrap();
        node
    }

    #[test]
    fn node_record_converts_to_session_parameters() {
        let mut node = node();
        for (key, value) in [
            ("node.session.nr_sessions", "2"),
            ("node.session.auth.authmethod", "CHAP"),
            ("node.session.auth.username", "bob"),
            ("node.session.auth.password", "secretsecret"),
            ("node.conn[0].iscsi.HeaderDigest", "CRC32C,None"),
            ("node.plinth.shared", "Yes"),
        ] {
            node.change(key, value).unwrap();
        }

        let all = sessions(&node, &names()).unwrap();
        assert_eq!(all.iter().map(|c| c.qualifier).collect::<Vec<_>>(), [0, 1]);

        let first = &all[0];
        assert_eq!((first.host.as_str(), first.port, first.group), ("fe80::1", 3260, -1));
        assert_eq!(first.keys[0], ("HeaderDigest".to_owned(), "CRC32C,None".to_owned()));
        assert_eq!(first.account.as_ref().unwrap().secret, "secretsecret");
        assert!(first.shared && first.target_account.is_none() && first.alias.as_deref() == Some("me"));
    }

    #[test]
    fn invalid_record_settings_are_reported() {
        for (key, value, expected) in [
            ("node.session.nr_sessions", "0", "nr_sessions is 0"),
            ("node.session.auth.authmethod", "CHAP", "node.session.auth.username and password are not set"),
            ("node.session.cmds_max", "-5", "cmds_max is -5"),
            ("iface.transport_name", "iser", "transport \"iser\""),
            ("iface.ipaddress", "here", "is not an IP address"),
            ("iface.hwaddress", "00:11:22:33:44:zz", "no network device has"),
        ] {
            let mut node = node();
            node.change(key, value).unwrap();
            let error = sessions(&node, &names()).unwrap_err();
            assert!(error.message.contains(expected), "{error}");
        }
        assert!(sessions(&node(), &InitiatorName::default()).is_err());
    }
}
