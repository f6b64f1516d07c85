//! The table of LUN parameters, with their names, value types and fields. Everything else is derived from it: tgtadm's
//! `--params`, output and help, the directives of targets.conf, changes and their rollback, tgt-admin's comparison and dump, and
//! the validation of saved state.
//!
//! To add a parameter, add a field to [`LunSpec`] and a row to the table, and apply it in the engine.

use std::sync::LazyLock;

use serde_json::Value as Json;

use super::error::MgmtError;
use super::lun_spec::{LunSpec, ModePage};
use super::strtol::atoi;

/// The syntax and valid range of a parameter's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ParameterKind {
    /// 1 or 0, yes or no.
    Flag,
    /// A number from 0 to this maximum.
    Number(u32),
    /// A number without an upper limit.
    Rate,
    /// Bytes per second. targets.conf accepts units.
    Bytes,
    /// Text that is truncated to this many bytes.
    Text(usize),
    /// Text that must not exceed this many bytes.
    Name(usize),
}

/// Whether a parameter comes from tgt or Plinth, and where it is shown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ParameterOrigin {
    /// A tgt parameter. `--op show` prints it with this title, and includes it in JSON. Without a title, it is not shown at all.
    Tgt(Option<&'static str>),
    /// A Plinth extension, which a stock tgtd refuses.
    Plinth {
        /// `--op show` prints the parameter with this title, after tgt's lines. Without a title, it appears only in JSON.
        title: Option<&'static str>,
        /// The description in tgtadm's help.
        help: &'static str,
    },
}

/// One LUN parameter.
#[derive(Clone, Debug)]
pub struct LunParameter {
    /// The name in tgtadm and targets.conf.
    pub name: &'static str,
    /// The type of the value.
    pub kind: ParameterKind,
    /// Whether the parameter comes from tgt or Plinth.
    pub origin: ParameterOrigin,
    /// Parses a value into a change.
    read: fn(&ParameterKind, &str, &str) -> Result<LunChange, MgmtError>,
    /// Reads a LUN's value. `None` if it was not set.
    value: fn(&LunSpec) -> Option<Json>,
}

/// A type that a parameter's value can have.
trait ParameterValue: Clone + Into<Json> {
    /// Parses `value`. `word` is the whole `name=value` text, for error messages.
    fn read(kind: &ParameterKind, word: &str, value: &str) -> Result<Self, MgmtError>;
}

impl ParameterValue for bool {
    fn read(_: &ParameterKind, word: &str, value: &str) -> Result<Self, MgmtError> {
        match base::parse_bool(value) {
            Some(on) => Ok(on),
            None if value.starts_with(|c: char| c.is_ascii_digit()) => Ok(atoi(value) != 0),
            None => Err(MgmtError::invalid(format!("{word}: expected 1, 0, yes or no"))),
        }
    }
}

macro_rules! numbers {
    ($($type:ty)*) => { $(
        impl ParameterValue for $type {
            fn read(kind: &ParameterKind, word: &str, value: &str) -> Result<Self, MgmtError> {
                let max = if let ParameterKind::Number(max) = kind { *max } else { u32::MAX };
                let read = u32::try_from(atoi(value)).ok().filter(|n| *n <= max);
                read.and_then(|n| <$type>::try_from(n).ok())
                    .ok_or_else(|| MgmtError::invalid(format!("{word}: expected a number from 0 to {max}")))
            }
        }
    )* };
}

numbers!(u8 u16 u32);

impl ParameterValue for u64 {
    fn read(_: &ParameterKind, word: &str, value: &str) -> Result<Self, MgmtError> {
        value.parse().map_err(|_| MgmtError::invalid(format!("{word}: expected a number, or 0 for no limit")))
    }
}

impl ParameterValue for String {
    fn read(kind: &ParameterKind, _: &str, value: &str) -> Result<Self, MgmtError> {
        match kind {
            ParameterKind::Text(max) => Ok(truncate_text(value, *max)),
            ParameterKind::Name(max) if value.len() > *max => {
                Err(MgmtError::invalid(format!("{value}: too long; the limit is {max} characters")))
            }
            _ => Ok(value.to_owned()),
        }
    }
}

fn truncate_text(text: &str, max: usize) -> String {
    let mut end = text.len().min(max);
    while !text.is_char_boundary(end) {
        end -= 1;
    }

    text.get(..end).unwrap_or_default().to_owned()
}

/// A field of a LUN's specification that holds a parameter's value.
trait ParameterField<T> {
    /// `None` if the value was not set.
    fn value(&self) -> Option<T>;

    fn store(&mut self, value: T);
}

impl<T: ParameterValue> ParameterField<T> for T {
    fn value(&self) -> Option<T> {
        Some(self.clone())
    }

    fn store(&mut self, value: T) {
        *self = value;
    }
}

impl<T: ParameterValue> ParameterField<T> for Option<T> {
    fn value(&self) -> Option<T> {
        self.clone()
    }

    fn store(&mut self, value: T) {
        *self = Some(value);
    }
}

macro_rules! parameters {
    ($($(#[$about:meta])* $change:ident($type:ty) $name:literal $kind:expr, $($field:ident).+, $origin:expr;)*) => {
        /// One change to a LUN, as `--mode logicalunit --op update` requests it.
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub enum LunChange {
            $($(#[$about])* $change($type),)*
            /// A mode page.
            ModePage(ModePage),
            /// A new backing store. Allowed only while the LUN is offline or has none. Brings the LUN online.
            Path(String),
        }

        /// All parameters except `path`, `mode_page` and `write-cache`, in the order in which they are applied to a running LUN.
        /// `online` comes last.
        pub static LUN_PARAMETERS: &[LunParameter] = &[$(LunParameter {
            name: $name,
            kind: $kind,
            origin: $origin,
            read: |kind, word, value| <$type as ParameterValue>::read(kind, word, value).map(LunChange::$change),
            value: |spec| ParameterField::<$type>::value(&spec.$($field).+).map(Into::into),
        },)*];

        impl LunChange {
            /// Stores the new value in `spec`.
            fn put(&self, spec: &mut LunSpec) {
                match self {
                    $(Self::$change(value) => ParameterField::<$type>::store(&mut spec.$($field).+, value.clone()),)*
                    Self::ModePage(page) => {
                        spec.mode_pages.retain(|p| (p.page, p.subpage) != (page.page, page.subpage));
                        spec.mode_pages.push(page.clone());
                    }
                    Self::Path(path) => {
                        spec.path = Some(path.clone());
                        spec.online = true;
                    }
                }
            }

            /// The changes that undo this one, in order.
            pub(super) fn inverse(&self, before: &LunSpec) -> Vec<LunChange> {
                match self {
                    $(Self::$change(_) => {
                        let value = ParameterField::<$type>::value(&before.$($field).+);
                        vec![Self::$change(value.unwrap_or_default())]
                    })*
                    Self::ModePage(page) => page.before(&before.mode_pages).map(Self::ModePage).into_iter().collect(),
                    Self::Path(_) => {
                        let offline = Self::Online(false);
                        match &before.path {
                            Some(path) => vec![offline.clone(), Self::Path(path.clone()), offline],
                            None => vec![offline],
                        }
                    }
                }
            }
        }
    };
}

use ParameterOrigin::Tgt;

const RATE_LIMIT_ORIGIN: ParameterOrigin =
    ParameterOrigin::Plinth { title: None, help: "limit its I/O rate (0: no limit)" };

parameters! {
    /// T10 vendor identification designator.
    ScsiId(String) "scsi_id" ParameterKind::Name(target_core::scsi::IDENTITY_MAX), scsi_id, Tgt(Some("SCSI ID"));
    /// Unit serial number.
    ScsiSn(String) "scsi_sn" ParameterKind::Name(target_core::scsi::IDENTITY_MAX), scsi_sn, Tgt(Some("SCSI SN"));
    /// INQUIRY vendor.
    VendorId(String) "vendor_id" ParameterKind::Text(8), vendor_id, Tgt(None);
    /// INQUIRY product.
    ProductId(String) "product_id" ParameterKind::Text(16), product_id, Tgt(None);
    /// INQUIRY revision.
    ProductRev(String) "product_rev" ParameterKind::Text(4), product_rev, Tgt(None);
    /// Descriptor format sense data.
    SenseFormat(bool) "sense_format" ParameterKind::Flag, sense_format, Tgt(None);
    /// The number of logical blocks per physical block, as an exponent of 2.
    Lbppbe(u8) "lbppbe" ParameterKind::Number(15), lbppbe, Tgt(None);
    /// Lowest aligned logical block address.
    LaLba(u16) "la_lba" ParameterKind::Number(0x3fff), la_lba, Tgt(None);
    /// Optimal transfer length granularity.
    OptimalXferGran(u16) "optimal_xfer_gran" ParameterKind::Number(0xffff), optimal_xfer_gran, Tgt(None);
    /// Optimal transfer length.
    OptimalXferLen(u32) "optimal_xfer_len" ParameterKind::Number(i32::MAX as u32), optimal_xfer_len, Tgt(None);
    /// Removable medium.
    Removable(bool) "removable" ParameterKind::Flag, removable, Tgt(Some("Removable media"));
    /// Write protection.
    Readonly(bool) "readonly" ParameterKind::Flag, readonly, Tgt(Some("Readonly"));
    /// Thin provisioning.
    ThinProvisioning(bool) "thin_provisioning" ParameterKind::Flag, thin_provisioning, Tgt(Some("Thin-provisioning"));
    /// Medium rotation rate.
    RotationRate(u16) "rotation_rate" ParameterKind::Number(0xffff), rotation_rate, Tgt(None);
    /// NAA designator.
    Naa(String) "naa" ParameterKind::Name(32), naa, ParameterOrigin::Plinth { title: None, help: "set the LUN's NAA ID (hexadecimal)" };
    /// The initiators that see the LUN, and how they see it.
    Initiators(String) "initiators" ParameterKind::Name(crate::initiator_access::VALUE_BYTES_MAX), initiators,
        ParameterOrigin::Plinth { title: None, help: "select its initiators (NAME[/LUN][/ro] ...)" };
    /// IOPS limit, or 0 for none.
    IopsLimit(u64) "iops_limit" ParameterKind::Rate, limits.iops, RATE_LIMIT_ORIGIN;
    /// Bandwidth limit in bytes per second, or 0 for none.
    BpsLimit(u64) "bps_limit" ParameterKind::Bytes, limits.bytes_per_second, RATE_LIMIT_ORIGIN;
    /// Medium present. While an initiator prevents removal, the engine refuses `false` with
    /// [`TgtError::PreventRemoval`](super::error::TgtError::PreventRemoval).
    Online(bool) "online" ParameterKind::Flag, online, Tgt(Some("Online"));
}

/// tgt-admin's directives, in the order in which it sets them. Other directives follow in table order.
const TGT_ADMIN_DIRECTIVES: [&str; 14] = [
    "scsi_id",
    "sense_format",
    "removable",
    "online",
    "path",
    "readonly",
    "vendor_id",
    "product_id",
    "product_rev",
    "scsi_sn",
    "lbppbe",
    "la_lba",
    "optimal_xfer_gran",
    "optimal_xfer_len",
];

/// The parameters that are directives of targets.conf, in the order in which they are set.
pub static LUN_DIRECTIVES: LazyLock<Vec<&'static str>> = LazyLock::new(|| directives(LUN_PARAMETERS));

fn directives(parameters: &[LunParameter]) -> Vec<&'static str> {
    let extensions = parameters.iter().map(|p| p.name).filter(|name| !TGT_ADMIN_DIRECTIVES.contains(name));
    TGT_ADMIN_DIRECTIVES.into_iter().chain(extensions).collect()
}

impl LunParameter {
    /// Looks up a parameter by name.
    pub fn find(name: &str) -> Option<&'static LunParameter> {
        LUN_PARAMETERS.iter().find(|p| p.name == name)
    }

    /// Parses `word` (`name=value`) into a change.
    pub(super) fn change(&self, word: &str, value: &str) -> Result<LunChange, MgmtError> {
        (self.read)(&self.kind, word, value)
    }

    /// The value in `spec`. `None` if it was not set and the device determines it.
    pub(super) fn value(&self, spec: &LunSpec) -> Option<Json> {
        (self.value)(spec)
    }

    /// The value as text, in the form that [`Self::change`] accepts.
    pub fn text(&self, spec: &LunSpec) -> Option<String> {
        self.value(spec).map(|value| match value {
            Json::Bool(on) => u8::from(on).to_string(),
            Json::String(text) => text,
            number => number.to_string(),
        })
    }

    /// The parameter's label in `--op show`.
    pub fn title(&self) -> Option<&'static str> {
        match self.origin {
            ParameterOrigin::Tgt(title) | ParameterOrigin::Plinth { title, .. } => title,
        }
    }

    /// Whether a stock tgtd reports the parameter.
    pub fn is_reported_by_tgt(&self) -> bool {
        matches!(self.origin, ParameterOrigin::Tgt(Some(_)))
    }

    /// Stores a value in `spec`. If the value is invalid, `spec` is unchanged.
    pub fn store(&self, spec: &mut LunSpec, value: &str) -> Result<(), MgmtError> {
        self.change(&format!("{}={value}", self.name), value).map(|change| change.apply(spec))
    }

    /// Whether the value in `spec` is one that a request could have set.
    pub(super) fn is_valid(&self, spec: &LunSpec) -> bool {
        let Some(text) = self.text(spec) else { return true };
        match self.kind {
            ParameterKind::Number(max) => text.parse::<u32>().is_ok_and(|n| n <= max),
            ParameterKind::Text(max) | ParameterKind::Name(max) => text.len() <= max,
            ParameterKind::Flag | ParameterKind::Rate | ParameterKind::Bytes => true,
        }
    }
}

impl LunChange {
    /// Applies the change to `spec`.
    pub(super) fn apply(&self, spec: &mut LunSpec) {
        self.put(spec);
        match self {
            LunChange::ScsiId(_) => spec.scsi_id_given = true,
            LunChange::ScsiSn(_) => spec.scsi_sn_given = true,
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::lun_spec::DeviceType;
    use super::*;
    use crate::fake_backend::table_with_one_more;

    #[test]
    fn every_parameter_change_can_be_parsed_shown_and_reverted() {
        let mut spec = LunSpec::new(1, DeviceType::Disk);
        spec.path = Some("/a".to_owned());
        spec.lbppbe = Some(3);
        spec.naa = Some("3000000000000001".into());
        spec.initiators = Some("*".into());

        for parameter in table_with_one_more() {
            let before = parameter.text(&spec);
            let (value, shown) = match parameter.kind {
                ParameterKind::Flag if before.as_deref() == Some("1") => ("no", "0"),
                ParameterKind::Flag => ("Yes", "1"),
                ParameterKind::Number(_) | ParameterKind::Rate | ParameterKind::Bytes => ("12", "12"),
                ParameterKind::Text(_) | ParameterKind::Name(_) => ("ABCD", "ABCD"),
            };

            let change = parameter.change("", value).unwrap();
            let mut changed = spec.clone();
            change.apply(&mut changed);
            assert_eq!(parameter.text(&changed).as_deref(), Some(shown), "{}", parameter.name);
            assert!(parameter.is_valid(&changed));

            for c in change.inverse(&spec).iter() {
                c.apply(&mut changed);
            }

            changed.scsi_id_given = false;
            changed.scsi_sn_given = false;
            assert_eq!(changed, spec, "{}", parameter.name);
        }
    }

    #[test]
    fn every_lun_field_is_a_parameter_or_a_listed_exception() {
        let others = [
            "lun",
            "device_type",
            "path",
            "store",
            "flags",
            "bsopts",
            "block_size",
            "identity",
            "scsi_id_given",
            "scsi_sn_given",
            "mode_pages",
        ];

        let plain = LunSpec::new(1, DeviceType::Disk);
        let Ok(Json::Object(mut fields)) = serde_json::to_value(&plain) else {
            panic!("a LunSpec must serialize as an object")
        };

        fields.retain(|name, _| !others.contains(&name.as_str()));
        for parameter in LUN_PARAMETERS {
            let mut spec = plain.clone();
            let value = if parameter.text(&plain).as_deref() == Some("1") { "0" } else { "1" };
            parameter.store(&mut spec, value).unwrap();

            let changed = serde_json::to_value(&spec).unwrap();
            fields.retain(|name, value| changed[name] == *value);
        }

        assert!(fields.is_empty(), "the parameter table lacks {fields:?}");
    }

    #[test]
    fn values_out_of_their_range_are_refused() {
        for (name, value, expected) in [
            ("lbppbe", "16", "lbppbe=16: expected a number from 0 to 15"),
            ("la_lba", "-1", "la_lba=-1: expected a number from 0 to 16383"),
            ("rotation_rate", "65536", "rotation_rate=65536: expected a number from 0 to 65535"),
            ("iops_limit", "5k", "iops_limit=5k: expected a number, or 0 for no limit"),
            ("readonly", "maybe", "readonly=maybe: expected 1, 0, yes or no"),
        ] {
            let refusal = LunParameter::find(name).unwrap().change(&format!("{name}={value}"), value);
            assert_eq!(refusal.unwrap_err().detail, expected);
        }

        let vendor = LunParameter::find("vendor_id").unwrap().change("", "MUCH TOO LONG").unwrap();
        assert_eq!(vendor, LunChange::VendorId("MUCH TOO".into()));
    }

    #[test]
    fn flags_accept_boolean_keywords() {
        let readonly = LunParameter::find("readonly").unwrap();
        for (word, on) in
            [("1", true), ("yes", true), ("On", true), ("7", true), ("0", false), ("False", false)]
        {
            assert_eq!(readonly.change("", word), Ok(LunChange::Readonly(on)), "{word}");
        }
    }

    #[test]
    fn tgt_admin_directives_come_first_in_stock_order() {
        let extensions = [
            "thin_provisioning",
            "rotation_rate",
            "naa",
            "initiators",
            "iops_limit",
            "bps_limit",
            "one_more",
        ];
        assert_eq!(directives(&table_with_one_more()), [&TGT_ADMIN_DIRECTIVES[..], &extensions].concat());
    }
}
