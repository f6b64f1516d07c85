//! The configuration of a logical unit, and the changes that it allows at runtime.

pub(crate) mod mode_pages;

use mode_pages::CUSTOM_PAGES_MAX;

/// The kind of logical unit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LuKind {
    /// A direct-access block device (SBC-3).
    #[default]
    Disk,
    /// The storage array controller that tgt puts on LUN 0: no medium.
    Controller,
}

/// A manually configured mode page (tgt's `mode_page`): the page code, the subpage code, and the bytes after the page header.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ModePage {
    /// PAGE CODE.
    pub page: u8,
    /// SUBPAGE CODE; 0 is the page without the subpage format.
    pub subpage: u8,
    /// The mode parameters.
    pub data: Vec<u8>,
}

/// Maximum length of a serial number, and of the vendor-specific part of a LUN's identifier. Their VPD pages allow more (SPC-4 7.8),
/// but initiators do not.
pub const IDENTITY_MAX: usize = 128;

/// Identity and behaviour of a logical unit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LuConfig {
    /// Kind.
    pub kind: LuKind,
    /// T10 VENDOR IDENTIFICATION, at most 8 characters.
    pub vendor: String,
    /// PRODUCT IDENTIFICATION, at most 16 characters.
    pub product: String,
    /// PRODUCT REVISION LEVEL, at most 4 characters.
    pub revision: String,
    /// Unit serial number (VPD page 80h), at most [`IDENTITY_MAX`] characters.
    pub serial: String,
    /// Vendor-specific part of the T10 vendor id designator, at most [`IDENTITY_MAX`] characters.
    pub scsi_id: String,
    /// Globally unique NAA designator: 16 bytes beginning with 3 or 6 (SPC-4 7.8.6.6).
    pub naa: [u8; 16],
    /// Do not also report the NAA designator as a SCSI name string. Linux prefers the name string, which is in upper case. If the
    /// string were reported, the LUN's WWID on Linux would differ from the WWID of the same LUN on LIO or tgt.
    pub omits_naa_name_string: bool,
    /// EUI-64 designator.
    pub eui64: Option<[u8; 8]>,
    /// The logical block size in bytes, a power of two from 512 to 65536. A controller has none.
    pub block_bytes: u32,
    /// Logical blocks per physical block exponent; None takes it from the device.
    pub lbppbe: Option<u8>,
    /// Lowest aligned logical block address.
    pub la_lba: u16,
    /// Optimal transfer length granularity in blocks, or 0 if none is specified.
    pub optimal_transfer_granularity: u16,
    /// Optimal transfer length in blocks, or 0 to use the device's value.
    pub optimal_transfer_len: u32,
    /// Nominal rotation rate (VPD page B1h): 0 unknown, 1 non-rotating; None takes it from the device.
    pub rotation_rate: Option<u16>,
    /// Whether the LUN is thin-provisioned: UNMAP frees space, and unmapped blocks read as zeroes.
    pub thin: bool,
    /// The medium can be ejected.
    pub removable: bool,
    /// The LUN accepts commands.
    pub online: bool,
    /// Another LUN with the same identity has the data. This one only describes itself, so that multipath software adds it as a path.
    pub is_standby: bool,
    /// Writes are refused.
    pub read_only: bool,
    /// The backing device currently accepts no writes.
    pub is_protected: bool,
    /// Software write protect (Control mode page SWP).
    pub swp: bool,
    /// Sense data in the descriptor format (Control mode page D_SENSE).
    pub descriptor_sense: bool,
    /// The volatile write cache is used (Caching mode page WCE).
    pub write_cache: bool,
    /// Manually configured mode pages.
    pub mode_pages: Vec<ModePage>,
    /// Other nodes serve the disk at the same time. Commands whose effects those nodes would not see are unsupported.
    pub is_shared: bool,
    /// SANITIZE and FORMAT UNIT are unsupported. On a thin volume, they could not erase snapshots, and would outlive the initiator's access.
    pub forbids_erasure: bool,
    /// The cluster persists the LUN's state ([`crate::scsi::LogicalUnit::attach_to_cluster`]).
    pub is_cluster_managed: bool,
    /// This node's index among the serving nodes, from 0. It makes the node's port numbers distinct from those of the other
    /// nodes.
    pub node_index: u16,
}

impl Default for LuConfig {
    fn default() -> Self {
        LuConfig {
            kind: LuKind::Disk,
            vendor: "IET".into(),
            product: "VIRTUAL-DISK".into(),
            revision: "0001".into(),
            serial: String::new(),
            scsi_id: String::new(),
            naa: [0; 16],
            omits_naa_name_string: false,
            eui64: None,
            block_bytes: 512,
            lbppbe: None,
            la_lba: 0,
            optimal_transfer_granularity: 0,
            optimal_transfer_len: 0,
            rotation_rate: None,
            thin: false,
            removable: false,
            online: true,
            is_standby: false,
            read_only: false,
            is_protected: false,
            swp: false,
            descriptor_sense: false,
            write_cache: true,
            mode_pages: Vec::new(),
            is_shared: false,
            forbids_erasure: false,
            is_cluster_managed: false,
            node_index: 0,
        }
    }
}

/// A change to a running LUN. `None` leaves a parameter unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LuChange {
    /// T10 VENDOR IDENTIFICATION.
    pub vendor: Option<String>,
    /// PRODUCT IDENTIFICATION.
    pub product: Option<String>,
    /// PRODUCT REVISION LEVEL.
    pub revision: Option<String>,
    /// Unit serial number.
    pub serial: Option<String>,
    /// Vendor-specific part of the T10 vendor id designator.
    pub scsi_id: Option<String>,
    /// NAA designator.
    pub naa: Option<[u8; 16]>,
    /// Do not also report the NAA designator as a SCSI name string.
    pub omits_naa_name_string: Option<bool>,
    /// Logical blocks per physical block exponent.
    pub lbppbe: Option<u8>,
    /// Lowest aligned logical block address.
    pub la_lba: Option<u16>,
    /// Optimal transfer length granularity in blocks.
    pub optimal_transfer_granularity: Option<u16>,
    /// Optimal transfer length in blocks.
    pub optimal_transfer_len: Option<u32>,
    /// Nominal rotation rate.
    pub rotation_rate: Option<u16>,
    /// Thin-provisioned.
    pub thin: Option<bool>,
    /// Removable medium.
    pub removable: Option<bool>,
    /// Online.
    pub online: Option<bool>,
    /// On standby.
    pub is_standby: Option<bool>,
    /// Read-only.
    pub read_only: Option<bool>,
    /// The backing device accepts no writes.
    pub is_protected: Option<bool>,
    /// Software write protect.
    pub swp: Option<bool>,
    /// Descriptor format sense data.
    pub descriptor_sense: Option<bool>,
    /// Write cache.
    pub write_cache: Option<bool>,
    /// Adds or replaces a mode page.
    pub mode_page: Option<ModePage>,
    /// Other nodes serve the disk at the same time.
    pub is_shared: Option<bool>,
    /// This node's index among the serving nodes.
    pub node_index: Option<u16>,
}

/// Why a configuration or a change to it is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    /// A text does not fit its field.
    #[error("{field} must be at most {max} printable ASCII characters, not {actual:?}")]
    Text {
        /// The field's name.
        field: &'static str,
        /// The maximum number of characters.
        max: usize,
        /// The given value.
        actual: String,
    },
    /// A number is out of its range.
    #[error("{field} must be {expected}, not {actual}")]
    Number {
        /// The field's name.
        field: &'static str,
        /// What was expected.
        expected: &'static str,
        /// The given value.
        actual: u64,
    },
    /// The device does not support the setting.
    #[error("{0}")]
    Device(&'static str),
    /// A mode page that cannot be set.
    #[error("invalid mode page {page:#04x}/{subpage:#04x}: {reason}")]
    ModePage {
        /// PAGE CODE.
        page: u8,
        /// SUBPAGE CODE.
        subpage: u8,
        /// The reason.
        reason: &'static str,
    },
    /// The persisted state cannot be parsed.
    #[error("cannot read the LUN's persistent state: {0}")]
    State(String),
}

fn check_text(field: &'static str, value: &str, max: usize) -> Result<(), ConfigError> {
    if value.len() <= max && value.bytes().all(|b| (0x20..0x7f).contains(&b)) {
        return Ok(());
    }
    Err(ConfigError::Text { field, max, actual: value.to_owned() })
}

/// Implements [`LuConfig::port_number`] for any node index.
pub(crate) fn port_number(node_index: u16, portal_group: u16) -> u16 {
    portal_group ^ node_index.reverse_bits()
}

impl LuConfig {
    /// Returns the number that initiators see for a portal group, both as its target port and as its target port group. Two nodes that
    /// serve one disk report different numbers, although each node's first portal group is 1.
    pub(crate) fn port_number(&self, portal_group: u16) -> u16 {
        port_number(self.node_index, portal_group)
    }

    /// Whether other nodes write to the disk without sharing its locks and reservations.
    pub(crate) fn has_uncoordinated_writers(&self) -> bool {
        self.is_shared && !self.is_cluster_managed
    }

    /// Checks that all values fit their fields.
    pub fn check(&self) -> Result<(), ConfigError> {
        check_text("vendor_id", &self.vendor, 8)?;
        check_text("product_id", &self.product, 16)?;
        check_text("product_rev", &self.revision, 4)?;
        check_text("scsi_sn", &self.serial, IDENTITY_MAX)?;
        check_text("scsi_id", &self.scsi_id, IDENTITY_MAX)?;

        if self.mode_pages.len() > CUSTOM_PAGES_MAX {
            let actual = self.mode_pages.len() as u64;
            return Err(ConfigError::Number {
                field: "the number of mode pages",
                expected: "at most 32",
                actual,
            });
        }

        self.mode_pages.iter().try_for_each(mode_pages::check)?;
        let number = |field, expected, actual: u64, ok: bool| {
            if ok { Ok(()) } else { Err(ConfigError::Number { field, expected, actual }) }
        };

        if self.kind == LuKind::Disk {
            let b = self.block_bytes;
            let ok = b.is_power_of_two() && (512..=65536).contains(&b);
            number("block-size", "a power of two from 512 to 65536", u64::from(b), ok)?;
        }

        let exponent = self.lbppbe.unwrap_or(0);
        number("lbppbe", "0 to 15", u64::from(exponent), exponent <= 15)?;
        number("la_lba", "0 to 16383", u64::from(self.la_lba), self.la_lba < 1 << 14)
    }

    /// Applies `change`. If the result would be invalid, nothing is changed.
    pub fn apply(&mut self, change: &LuChange) -> Result<(), ConfigError> {
        let mut new = self.clone();
        macro_rules! take {
            ($($field:ident),*) => { $(if let Some(v) = &change.$field { new.$field = v.clone(); })* };
        }

        take!(vendor, product, revision, serial, scsi_id, naa, la_lba, optimal_transfer_granularity);
        take!(optimal_transfer_len, thin, removable, online, read_only, swp, descriptor_sense, write_cache);
        take!(is_protected, is_standby, omits_naa_name_string);

        if !self.is_cluster_managed {
            take!(is_shared, node_index);
        }

        if change.lbppbe.is_some() {
            new.lbppbe = change.lbppbe;
        }

        if change.rotation_rate.is_some() {
            new.rotation_rate = change.rotation_rate;
        }

        if let Some(page) = &change.mode_page {
            mode_pages::adopt(&mut new, page);
            new.mode_pages.retain(|p| (p.page, p.subpage) != (page.page, page.subpage));
            new.mode_pages.push(page.clone());
        }

        new.check()?;
        *self = new;
        Ok(())
    }
}
