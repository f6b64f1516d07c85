//! The settings of each configuration group. A setting is implemented, accepts only the value that describes the target, or tunes
//! something that the target decides by itself. docs/migration/tgt.md lists the last kind.

use crate::error::{Error, Result};

pub const AUTHENTICATION: &str = "authentication";
pub const DEMO_MODE: &str = "generate_node_acls";
pub const BLOCK_SIZE: &str = "block_size";
pub const MODEL_ALIAS: &str = "emulate_model_alias";
pub const WRITE_CACHE: &str = "emulate_write_cache";
pub const DIGEST_KEYS: [&str; 2] = ["HeaderDigest", "DataDigest"];
pub const OPTIONAL_DIGEST: &str = "CRC32C,None";
/// What the names of the group `auth` begin with in saveconfig.json.
pub const AUTH_PREFIX: &str = "chap_";

/// The limit of LIO, which is below that of CHAP.
const CREDENTIAL_BYTES_MAX: usize = 255;
const FLAG: Kind = Kind::OneOf(&["0", "1"]);

/// A preference that changes what commands do.
#[derive(Clone, Copy)]
pub struct Preference {
    pub name: &'static str,
    pub default: bool,
}

impl Preference {
    pub const DEFAULT_PORTAL: Preference = Preference { name: "auto_add_default_portal", default: true };
    pub const MAP_LUNS: Preference = Preference { name: "auto_add_mapped_luns", default: true };
    pub const CD_AFTER_CREATE: Preference = Preference { name: "auto_cd_after_create", default: false };
    pub const ENABLE_GROUP: Preference = Preference { name: "auto_enable_tpgt", default: true };
    pub const SAVE_ON_EXIT: Preference = Preference { name: "auto_save_on_exit", default: true };
    pub const NAME_AS_MODEL: Preference =
        Preference { name: "export_backstore_name_as_model", default: true };

    const fn setting(self) -> Setting {
        setting(self.name, if self.default { "true" } else { "false" }, Kind::Boolean)
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// One of these values.
    OneOf(&'static [&'static str]),
    /// `true` or `false`.
    Boolean,
    /// An iSCSI key that the target validates.
    Key,
    /// A user name or password.
    Credential,
    /// Only the default is supported.
    Fixed,
    /// A number that has no effect.
    Tuning,
    /// A text that has no effect.
    Label,
}

#[derive(Clone, Copy)]
pub struct Setting {
    pub name: &'static str,
    pub default: &'static str,
    pub kind: Kind,
}

const fn setting(name: &'static str, default: &'static str, kind: Kind) -> Setting {
    Setting { name, default, kind }
}

impl Setting {
    /// Validates a value, and returns its canonical form.
    pub fn parse(&self, value: &str) -> Result<String> {
        let name = self.name;
        match self.kind {
            Kind::OneOf(values) if !values.contains(&value) => Err(Error::invalid(name, values.join(" or "))),
            Kind::Boolean => base::parse_bool(value)
                .map(|on| on.to_string())
                .ok_or_else(|| Error::invalid(name, "true or false")),
            Kind::Key if target_config::check_target_parameter(name, value).is_err() => {
                Err(Error::invalid(name, "a value that RFC 7143 permits"))
            }
            Kind::Credential if value.len() > CREDENTIAL_BYTES_MAX => {
                Err(Error::invalid(name, format!("at most {CREDENTIAL_BYTES_MAX} bytes")))
            }
            // The conversion passes through the syntax of targets.conf, where this starts a comment.
            Kind::Credential if value.contains("/*") => Err(Error::invalid(name, "a value without /*")),
            // This is LIO's way to unset a credential.
            Kind::Credential if value == "NULL" => Ok(String::new()),
            Kind::Fixed if !value.eq_ignore_ascii_case(self.default) => {
                Err(Error::Unsupported(format!("{name} with a value other than '{}'", self.default)))
            }
            Kind::Tuning if value.parse::<u32>().is_err() => Err(Error::invalid(name, "a number")),
            _ => Ok(value.to_owned()),
        }
    }
}

/// A configuration group.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Group {
    Global,
    Discovery,
    BlockAttributes,
    FileAttributes,
    PortalGroupAttributes,
    Parameters,
    AclAttributes,
    Auth,
}

impl Group {
    pub fn name(self) -> &'static str {
        match self {
            Group::Global => "global",
            Group::Discovery => "discovery_auth",
            Group::Parameters => "parameter",
            Group::Auth => "auth",
            Group::BlockAttributes
            | Group::FileAttributes
            | Group::PortalGroupAttributes
            | Group::AclAttributes => "attribute",
        }
    }

    pub fn settings(self) -> Vec<Setting> {
        match self {
            Group::Global => GLOBAL.to_vec(),
            Group::Discovery => DISCOVERY.to_vec(),
            // A block device's own cache is reported as it is.
            Group::BlockAttributes => [OBJECT, &[setting(WRITE_CACHE, "0", Kind::Fixed)]].concat(),
            Group::FileAttributes => [OBJECT, &[setting(WRITE_CACHE, "0", FLAG)]].concat(),
            Group::PortalGroupAttributes => PORTAL_GROUP.to_vec(),
            Group::Parameters => PARAMETERS.iter().copied().chain(import::LIO_KEYS.map(key)).collect(),
            Group::AclAttributes => ACL.to_vec(),
            Group::Auth => AUTH.to_vec(),
        }
    }

    pub fn find(self, name: &str) -> Result<Setting> {
        let found = self.settings().into_iter().find(|setting| setting.name == name);

        found.ok_or_else(|| Error::NoSuchSetting { name: name.to_owned(), group: self.name().to_owned() })
    }
}

fn key((name, default): (&'static str, &'static str)) -> Setting {
    if DIGEST_KEYS.contains(&name) {
        // The target cannot refuse an initiator that declines digests.
        return setting(name, OPTIONAL_DIGEST, Kind::OneOf(&[OPTIONAL_DIGEST, "None,CRC32C", "None"]));
    }

    setting(name, default, Kind::Key)
}

const GLOBAL: &[Setting] = &[
    Preference::DEFAULT_PORTAL.setting(),
    Preference::MAP_LUNS.setting(),
    Preference::CD_AFTER_CREATE.setting(),
    Preference::ENABLE_GROUP.setting(),
    Preference::SAVE_ON_EXIT.setting(),
    Preference::NAME_AS_MODEL.setting(),
    setting("auto_use_daemon", "false", Kind::Fixed),
    setting("color_mode", "false", Kind::Fixed),
    setting("max_backup_files", "10", Kind::Fixed),
];

/// Discovery is shared with pools and targets.conf, so `targetcli` does not change it.
const DISCOVERY: &[Setting] = &[
    setting("enable", "0", Kind::Fixed),
    setting("userid", "", Kind::Fixed),
    setting("password", "", Kind::Fixed),
    setting("mutual_userid", "", Kind::Fixed),
    setting("mutual_password", "", Kind::Fixed),
];

pub const AUTH: &[Setting] = &[
    setting("userid", "", Kind::Credential),
    setting("password", "", Kind::Credential),
    setting("mutual_userid", "", Kind::Credential),
    setting("mutual_password", "", Kind::Credential),
];

const OBJECT: &[Setting] = &[
    setting(BLOCK_SIZE, "512", Kind::OneOf(&["512", "1024", "2048", "4096"])),
    setting(MODEL_ALIAS, "0", FLAG),
    setting("emulate_tpu", "0", FLAG),
    setting("emulate_tpws", "0", FLAG),
    setting("is_nonrot", "0", FLAG),
    setting("alua_support", "1", Kind::Fixed),
    setting("emulate_3pc", "1", Kind::Fixed),
    setting("emulate_caw", "1", Kind::Fixed),
    setting("emulate_dpo", "1", Kind::Fixed),
    setting("emulate_fua_read", "1", Kind::Fixed),
    setting("emulate_fua_write", "1", Kind::Fixed),
    setting("emulate_pr", "1", Kind::Fixed),
    setting("emulate_rest_reord", "0", Kind::Fixed),
    setting("emulate_rsoc", "1", Kind::Fixed),
    setting("emulate_tas", "1", Kind::Fixed),
    setting("emulate_ua_intlck_ctrl", "0", Kind::Fixed),
    setting("enforce_pr_isids", "1", Kind::Fixed),
    setting("force_pr_aptpl", "0", Kind::Fixed),
    setting("pgr_support", "1", Kind::Fixed),
    setting("pi_prot_format", "0", Kind::Fixed),
    setting("pi_prot_type", "0", Kind::Fixed),
    setting("pi_prot_verify", "0", Kind::Fixed),
    setting("max_unmap_block_desc_count", "0", Kind::Tuning),
    setting("max_unmap_lba_count", "0", Kind::Tuning),
    setting("max_write_same_len", "0", Kind::Tuning),
    setting("optimal_sectors", "0", Kind::Tuning),
    setting("queue_depth", "128", Kind::Tuning),
    setting("submit_type", "0", Kind::Tuning),
    setting("unmap_granularity", "0", Kind::Tuning),
    setting("unmap_granularity_alignment", "0", Kind::Tuning),
    setting("unmap_zeroes_data", "0", Kind::Tuning),
];

const PORTAL_GROUP: &[Setting] = &[
    setting(AUTHENTICATION, "1", FLAG),
    setting(DEMO_MODE, "0", FLAG),
    setting("demo_mode_write_protect", "1", FLAG),
    setting("default_erl", "0", Kind::Fixed),
    setting("fabric_prot_type", "0", Kind::Fixed),
    setting("prod_mode_write_protect", "0", Kind::Fixed),
    setting("t10_pi", "0", Kind::Fixed),
    setting("tpg_enabled_sendtargets", "1", Kind::Fixed),
    setting("cache_dynamic_acls", "0", Kind::Tuning),
    setting("default_cmdsn_depth", "64", Kind::Tuning),
    setting("demo_mode_discovery", "1", Kind::Tuning),
    setting("login_keys_workaround", "1", Kind::Tuning),
    setting("login_timeout", "15", Kind::Tuning),
    setting("netif_timeout", "2", Kind::Tuning),
];

/// The parameters other than the keys that an import converts.
const PARAMETERS: &[Setting] = &[
    setting("AuthMethod", "CHAP,None", Kind::OneOf(&["CHAP,None", "None,CHAP", "CHAP", "None"])),
    setting("DataPDUInOrder", "Yes", Kind::Fixed),
    setting("DataSequenceInOrder", "Yes", Kind::Fixed),
    setting("IFMarker", "No", Kind::Fixed),
    setting("OFMarker", "No", Kind::Fixed),
    setting("MaxXmitDataSegmentLength", "262144", Kind::Tuning),
    setting("IFMarkInt", "Reject", Kind::Label),
    setting("OFMarkInt", "Reject", Kind::Label),
    setting("TargetAlias", "LIO Target", Kind::Label),
];

const ACL: &[Setting] = &[
    setting(AUTHENTICATION, "-1", Kind::OneOf(&["-1", "0", "1"])),
    setting("default_erl", "0", Kind::Fixed),
    setting("random_datain_pdu_offsets", "0", Kind::Fixed),
    setting("random_datain_seq_offsets", "0", Kind::Fixed),
    setting("random_r2t_offsets", "0", Kind::Fixed),
    setting("dataout_timeout", "3", Kind::Tuning),
    setting("dataout_timeout_retries", "5", Kind::Tuning),
    setting("nopin_response_timeout", "30", Kind::Tuning),
    setting("nopin_timeout", "15", Kind::Tuning),
];
