//! Parses the parameters of targets and LUNs: those of `ocf:heartbeat:iSCSITarget` and `iSCSILogicalUnit`, plus extensions.

use ha_services::manager::agent::AgentCall;
use target_config::acl::is_address_rule;
use target_config::backend::{Account, AuthSnapshot, LunSpec, Secret};
use target_config::error::MgmtError;
use target_config::service_targets::{ServiceTarget, service_lun_spec};

use super::portals::{self, PortalError};

/// The iSCSI key for how long an initiator waits before it logs in again.
const TIME2WAIT: &str = "DefaultTime2Wait";
/// The maximum length of the name under which the cluster stores a LUN's state.
const STATE_NAME_BYTES_MAX: usize = 64;
/// The LUN parameters that have the same name in tgtadm.
const TGTADM_PARAMETERS: [&str; 8] = [
    "scsi_id",
    "scsi_sn",
    "vendor_id",
    "product_id",
    "readonly",
    "thin_provisioning",
    "iops_limit",
    "bps_limit",
];

/// Why the parameters of a target or LUN are invalid.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ParameterError {
    #[error("missing parameter {0}")]
    Missing(&'static str),
    #[error("invalid {name} '{value}': expected a number")]
    NotANumber { name: &'static str, value: String },
    #[error("{0}_username and {0}_password must be set together")]
    IncompleteAccount(&'static str),
    #[error("invalid incoming_accounts: expected USER=PASSWORD pairs separated by spaces")]
    AccountSyntax,
    #[error("an outgoing account requires an incoming account")]
    OnlyOutgoingAccount,
    #[error("the outgoing account has the same password as an incoming account, which CHAP forbids")]
    ReusedPassword,
    #[error("iser_portals: iSER is not supported, only TCP")]
    Iser,
    #[error(
        "invalid entry '{0}' in allowed_initiators: expected an iSCSI name, an address or a network such as 10.0.0.0/24"
    )]
    InitiatorRule(String),
    #[error("invalid entry '{0}' in additional_parameters: expected NAME=VALUE")]
    SettingSyntax(String),
    #[error(
        "invalid entry '{0}' in allowed_initiators: a LUN takes only iSCSI names; add addresses to the target"
    )]
    LunInitiator(String),
    #[error("unsupported tgt_device_type '{0}': a LUN must be a disk")]
    DeviceType(String),
    #[error(transparent)]
    Portals(#[from] PortalError),
    #[error("{}", .0.detail)]
    Refused(MgmtError),
}

/// The value of a parameter, or `None` if it is unset or empty.
pub fn parameter_value<'c>(call: &'c AgentCall, name: &str) -> Option<&'c str> {
    value_in(&call.parameters, name)
}

/// Like [`parameter_value`], for any list of parameters.
pub fn value_in<'p>(parameters: &'p [(String, String)], name: &str) -> Option<&'p str> {
    let found = parameters.iter().find(|(key, _)| key == name);
    found.map(|(_, value)| value.trim()).filter(|value| !value.is_empty())
}

pub fn required<'c>(call: &'c AgentCall, name: &'static str) -> Result<&'c str, ParameterError> {
    parameter_value(call, name).ok_or(ParameterError::Missing(name))
}

fn parameter_list<'c>(call: &'c AgentCall, name: &str) -> impl Iterator<Item = &'c str> {
    parameter_value(call, name).unwrap_or_default().split_whitespace()
}

fn number<T: std::str::FromStr>(name: &'static str, text: &str) -> Result<T, ParameterError> {
    text.parse().map_err(|_| ParameterError::NotANumber { name, value: text.to_owned() })
}

/// The LUN's number.
pub fn lun(call: &AgentCall) -> Result<u64, ParameterError> {
    number("lun", required(call, "lun")?)
}

/// Whether the resource runs on several nodes concurrently.
pub fn is_clone(call: &AgentCall) -> bool {
    call.meta.iter().any(|(name, value)| name == "clone_max" && value != "1")
}

/// Reads `DIRECTION_username` and `DIRECTION_password`, where `DIRECTION` is `incoming` or `outgoing`.
fn account(call: &AgentCall, direction: &'static str) -> Result<Option<Account>, ParameterError> {
    match (
        parameter_value(call, &format!("{direction}_username")),
        parameter_value(call, &format!("{direction}_password")),
    ) {
        (Some(user), Some(password)) => {
            Ok(Some(Account { user: user.into(), password: Secret(password.into()) }))
        }
        (None, None) => Ok(None),
        _ => Err(ParameterError::IncompleteAccount(direction)),
    }
}

fn accounts(call: &AgentCall) -> Result<AuthSnapshot, ParameterError> {
    let mut incoming: Vec<Account> = account(call, "incoming")?.into_iter().collect();
    for word in parameter_list(call, "incoming_accounts") {
        let parts = word.split_once('=').filter(|(user, password)| !user.is_empty() && !password.is_empty());
        let (user, password) = parts.ok_or(ParameterError::AccountSyntax)?;
        incoming.push(Account { user: user.into(), password: Secret(password.into()) });
    }

    let outgoing = account(call, "outgoing")?;
    match &outgoing {
        Some(_) if incoming.is_empty() => Err(ParameterError::OnlyOutgoingAccount),
        Some(account) if incoming.iter().any(|other| other.password == account.password) => {
            Err(ParameterError::ReusedPassword)
        }
        _ => Ok(AuthSnapshot { incoming, outgoing, required: false }),
    }
}

fn is_iscsi_name(word: &str) -> bool {
    ["iqn.", "eui.", "naa."].iter().any(|kind| word.to_lowercase().starts_with(kind))
}

/// Parses a target's parameters.
pub fn target(call: &AgentCall) -> Result<ServiceTarget, ParameterError> {
    if parameter_value(call, "iser_portals").is_some() {
        return Err(ParameterError::Iser);
    }

    let (initiators, mut addresses): (Vec<_>, Vec<_>) =
        parameter_list(call, "allowed_initiators").map(str::to_owned).partition(|rule| is_iscsi_name(rule));
    if let Some(rule) = addresses.iter().find(|rule| !is_address_rule(rule)) {
        return Err(ParameterError::InitiatorRule(rule.clone()));
    }

    if initiators.is_empty() && addresses.is_empty() {
        addresses.push("ALL".into());
    }

    let setting = |word: &str| {
        let parts = word.split_once('=').map(|(name, value)| (name.to_owned(), value.to_owned()));
        parts.ok_or_else(|| ParameterError::SettingSyntax(word.to_owned()))
    };

    let mut parameters: Vec<_> =
        parameter_list(call, "additional_parameters").map(setting).collect::<Result<_, _>>()?;
    let auth = accounts(call)?;

    // Drop `AuthMethod=None` if there are no accounts. LIO users must specify it, but here it is implied.
    parameters.retain(|(name, value)| name != "AuthMethod" || value != "None" || !auth.incoming.is_empty());

    // Default to 0, because negotiation picks the larger value (RFC 7143 13.15). With tgt's default of 2, every initiator would
    // wait at least 2 seconds before it reconnects after a failover.
    if !parameters.iter().any(|(name, _)| name == TIME2WAIT) {
        parameters.insert(0, (TIME2WAIT.into(), "0".into()));
    }

    let target = ServiceTarget {
        name: required(call, "iqn")?.to_owned(),
        tid: parameter_value(call, "tid").map(|text| number("tid", text)).transpose()?,
        addresses,
        initiators,
        auth,
        portals: portals::read(parameter_list(call, "portals"), is_clone(call))?,
        remote_portals: Vec::new(),
        parameters,
        pool: None,
    };

    target.check().map_err(ParameterError::Refused)?;
    Ok(target)
}

/// The backing store options, plus the option under which the cluster stores the LUN's reservations.
fn store_options(call: &AgentCall) -> String {
    let user_options = parameter_value(call, "tgt_bsopts").unwrap_or_default();

    // For a Ceph image, `cluster=` before the first colon is Ceph's own option.
    let is_rbd = parameter_value(call, "tgt_bstype") == Some("rbd");
    let is_state_option = |(at, option): (usize, &str)| {
        option.starts_with("shared=") || (option.starts_with("cluster=") && (at > 0 || !is_rbd))
    };
    if user_options.split(':').enumerate().any(is_state_option) {
        return user_options.to_owned();
    }

    let sanitize = |c: char| if c.is_ascii_alphanumeric() || "._-".contains(c) { c } else { '_' };
    let skip = call.resource.chars().count().saturating_sub(STATE_NAME_BYTES_MAX);
    let name: String = call.resource.chars().skip(skip).map(sanitize).collect();
    let state_option = format!("{}={name}", if is_clone(call) { "shared" } else { "cluster" });
    if user_options.is_empty() && !is_rbd { state_option } else { format!("{user_options}:{state_option}") }
}

/// Parses a LUN's parameters.
pub fn lun_spec(call: &AgentCall) -> Result<LunSpec, ParameterError> {
    if let Some(word) = parameter_list(call, "allowed_initiators").find(|word| !is_iscsi_name(word)) {
        return Err(ParameterError::LunInitiator(word.to_owned()));
    }
    if let Some(kind) = parameter_value(call, "tgt_device_type").filter(|kind| *kind != "disk") {
        return Err(ParameterError::DeviceType(kind.to_owned()));
    }

    let mut options = format!("path={},bsopts={}", required(call, "path")?, store_options(call));
    for (name, option) in
        [("tgt_bstype", "bstype"), ("tgt_bsoflags", "bsoflags"), ("block_size", "blocksize")]
    {
        options.extend(parameter_value(call, name).map(|value| format!(",{option}={value}")));
    }

    let names = TGTADM_PARAMETERS.iter().map(|name| (*name, *name));
    let names = [
        ("emulate_tpu", "thin_provisioning"),
        ("write_cache", "write-cache"),
        ("allowed_initiators", "initiators"),
    ]
    .into_iter()
    .chain(names);

    let named =
        names.filter_map(|(name, parameter)| Some(format!("{parameter}={}", parameter_value(call, name)?)));
    let more = parameter_list(call, "additional_parameters").map(str::to_owned);
    let parameters: Vec<String> = named.chain(more).collect();

    service_lun_spec(required(call, "target_iqn")?, lun(call)?, &options, &parameters)
        .map_err(ParameterError::Refused)
}

#[cfg(test)]
mod tests {
    use ha_conf::rm::Operation;

    use super::*;

    /// Builds a call from `name=value` pairs separated by `|`.
    fn agent_call(parameters: &str) -> AgentCall {
        let pairs = parameters.split('|').filter_map(|word| word.split_once('='));
        AgentCall {
            operation: Operation::Start,
            resource: "san-lun1".into(),
            agent: String::new(),
            parameters: pairs.map(|(name, value)| (name.into(), value.into())).collect(),
            meta: Vec::new(),
            timeout_ms: 1000,
            interval_ms: 0,
        }
    }

    #[test]
    fn target_parameters_set_acls_accounts_and_portals() {
        assert_eq!(target(&agent_call("iqn=iqn.a|implementation=tgt")).unwrap().addresses, ["ALL"]);
        let all = "iqn=iqn.a|allowed_initiators=10.0.0.0/24 iqn.host|portals=10.0.0.5 [fd00::5]:3261 fd00::6|\
                   incoming_username=a|incoming_password=one|incoming_accounts=b=t=wo|additional_parameters=MaxBurstLength=4096";
        let read = target(&agent_call(all)).unwrap();

        assert_eq!((read.addresses, read.initiators), (vec!["10.0.0.0/24".into()], vec!["iqn.host".into()]));
        let portals: Vec<String> = read.portals.iter().map(|portal| portal.address.to_string()).collect();
        assert_eq!(portals, ["10.0.0.5:3260", "[fd00::5]:3261", "[fd00::6]:3260"]);
        assert_eq!(
            read.auth.incoming.iter().map(|a| a.password.0.as_str()).collect::<Vec<_>>(),
            ["one", "t=wo"]
        );
    }

    #[test]
    fn default_time2wait_is_zero_unless_configured() {
        for (more, seconds) in [("", "0"), ("DefaultTime2Wait=5", "5")] {
            let read = target(&agent_call(&format!("iqn=iqn.a|additional_parameters={more}"))).unwrap();
            assert_eq!(read.parameters, [(TIME2WAIT.to_owned(), seconds.to_owned())]);
        }
    }

    #[test]
    fn lun_parameters_are_parsed_and_state_is_stored_in_the_cluster() {
        let mut lun_call = agent_call(
            "target_iqn=iqn.a|lun=2|path=/dev/drbd0|scsi_sn=abc|iops_limit=50|emulate_tpu=1|block_size=4096",
        );
        let read = lun_spec(&lun_call).unwrap();

        assert_eq!(
            (read.lun, read.scsi_sn.as_str(), read.limits.iops, read.block_size),
            (2, "abc", 50, 4096)
        );
        assert!(read.thin_provisioning && read.bsopts.as_deref() == Some("cluster=san-lun1"));

        lun_call.meta.push(("clone_max".into(), "2".into()));
        lun_call.parameters.push(("tgt_bsopts".into(), "allow-in-use".into()));
        assert_eq!(lun_spec(&lun_call).unwrap().bsopts.as_deref(), Some("allow-in-use:shared=san-lun1"));
    }

    #[test]
    fn lun_with_allowed_initiators_is_hidden_from_others() {
        let read =
            lun_spec(&agent_call("target_iqn=iqn.a|lun=0|path=/a|allowed_initiators=iqn.x iqn.y")).unwrap();
        let views =
            ["iqn.x", "iqn.y", "iqn.z"].map(|name| read.mapping().unwrap().view_for(name).map(|v| v.lun));

        assert_eq!(views, [Some(0), Some(0), None]);
    }

    #[test]
    fn invalid_parameter_is_named_in_the_error() {
        for (parameters, word) in [
            ("tid=1", "iqn"),
            ("iqn=iqn a", "target name"),
            ("iqn=iqn.a|tid=one", "tid"),
            ("iqn=iqn.a|portals=san", "portals"),
            ("iqn=iqn.a|allowed_initiators=10.0.0.1/8", "allowed_initiators"),
            ("iqn=iqn.a|incoming_username=a", "incoming_password"),
            ("iqn=iqn.a|incoming_accounts=a=same|outgoing_username=b|outgoing_password=same", "CHAP"),
            ("iqn=iqn.a|additional_parameters=state=ready", "state"),
            ("iqn=iqn.a|additional_parameters=Zork=1", "Zork"),
        ] {
            let message = target(&agent_call(parameters)).unwrap_err().to_string();
            assert!(message.contains(word), "{parameters}: {message}");
        }
        for (more, word) in [
            ("lun=16384|path=/a", "invalid LUN"),
            ("lun=1", "path"),
            ("lun=1|path=/a,b", "comma"),
            ("lun=1|path=/a|bps_limit=fast", "bps_limit"),
            ("lun=1|path=/a|allowed_initiators=10.0.0.1", "to the target"),
        ] {
            let message = lun_spec(&agent_call(&format!("target_iqn=iqn.a|{more}"))).unwrap_err().to_string();
            assert!(message.contains(word), "{more}: {message}");
        }
    }
}
