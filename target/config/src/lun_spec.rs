//! The complete configuration of a logical unit.

use std::borrow::Cow;

use serde::{Deserialize, Serialize};

use super::initiator_access::LunMapping;

/// tgt's default block size, in bytes.
const BLOCK_DEFAULT: u32 = 512;
/// The bsopts entry that sends large reads from the page cache without copying.
pub const ZERO_COPY: &str = "zero-copy";
/// The backing store option that allows opening a device that is already in use.
pub const ALLOW_IN_USE: &str = "allow-in-use";

/// The supported SCSI peripheral device types.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DeviceType {
    /// Direct access block device.
    #[default]
    Disk,
    /// Storage array controller: LUN 0 of every target, created by the control state.
    Controller,
}

/// tgt's backing store types. The same engine implements all of them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum StoreType {
    /// Buffered I/O through the page cache, unless the open flags say otherwise.
    #[default]
    Rdwr,
    /// tgt's aio: O_DIRECT.
    Aio,
    /// A 1 TiB device without storage: reads return zeroes, and writes are discarded.
    Null,
    /// A Ceph RBD image. The path is `pool/image[@snapshot]`.
    Rbd,
}

impl DeviceType {
    /// The type's name in tgtadm.
    pub fn name(self) -> &'static str {
        match self {
            DeviceType::Disk => "disk",
            DeviceType::Controller => "controller",
        }
    }
}

impl StoreType {
    /// All backing store types, in tgt's order.
    pub const ALL: [StoreType; 4] = [StoreType::Null, StoreType::Rdwr, StoreType::Aio, StoreType::Rbd];

    /// The type's name in tgtadm.
    pub fn name(self) -> &'static str {
        match self {
            StoreType::Rdwr => "rdwr",
            StoreType::Aio => "aio",
            StoreType::Null => "null",
            StoreType::Rbd => "rbd",
        }
    }

    /// Looks up a type by its name in tgtadm.
    pub fn from_tgtadm_name(name: &str) -> Option<StoreType> {
        StoreType::ALL.into_iter().find(|store| store.name() == name)
    }
}

/// `--bsoflags`: how the backing file is opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenFlags {
    /// O_SYNC: every write is on stable storage before it completes.
    pub sync: bool,
    /// O_DIRECT: bypass the page cache.
    pub direct: bool,
}

/// A MODE SENSE page that the administrator set (`mode_page=page:subpage:length:byte:byte...`).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ModePage {
    /// Page code.
    pub page: u8,
    /// Subpage code.
    pub subpage: u8,
    /// The page's bytes after its header.
    pub data: Vec<u8>,
}

/// The rate limits of one LUN. 0 means unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LunLimits {
    /// Reads and writes per second.
    pub iops: u64,
    /// Bytes read and written per second.
    pub bytes_per_second: u64,
}

/// The complete configuration of a logical unit. A field added in a later release needs `#[serde(default)]`, because older state
/// files lack it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LunSpec {
    /// The logical unit number.
    pub lun: u64,
    /// The SCSI device type.
    pub device_type: DeviceType,
    /// The backing file, device, or registry name. `None` if the LUN has no medium.
    pub path: Option<String>,
    /// The backing store type.
    pub store: StoreType,
    /// The flags with which the backing store is opened.
    pub flags: OpenFlags,
    /// `--bsopts`, kept as given.
    pub bsopts: Option<String>,
    /// The logical block size in bytes, a power of two.
    pub block_size: u32,
    /// T10 vendor identification designator (at most `target_core::scsi::IDENTITY_MAX` bytes).
    pub scsi_id: String,
    /// Unit serial number (at most `target_core::scsi::IDENTITY_MAX` bytes).
    pub scsi_sn: String,
    /// The source of the NAA designator: a digest of `scsi_id`. It is globally unique by default. Two LUNs have the same value if
    /// the administrator gave them the same scsi_id (or, without one, the same scsi_sn).
    pub identity: [u8; 16],
    /// Whether the administrator set scsi_id. Otherwise it is generated.
    pub scsi_id_given: bool,
    /// Whether the administrator set scsi_sn. Otherwise it is generated.
    pub scsi_sn_given: bool,
    /// INQUIRY vendor (at most 8 bytes).
    pub vendor_id: String,
    /// INQUIRY product (at most 16 bytes).
    pub product_id: String,
    /// INQUIRY revision (at most 4 bytes).
    pub product_rev: String,
    /// The medium is removable.
    pub removable: bool,
    /// The medium is present.
    pub online: bool,
    /// Writes are refused.
    pub readonly: bool,
    /// Sense data in descriptor format.
    pub sense_format: bool,
    /// The number of logical blocks per physical block, as an exponent of 2. If `None`, the value comes from the device.
    pub lbppbe: Option<u8>,
    /// Lowest aligned logical block address.
    pub la_lba: u16,
    /// Optimal transfer length granularity, in blocks.
    pub optimal_xfer_gran: u16,
    /// Optimal transfer length, in blocks.
    pub optimal_xfer_len: u32,
    /// UNMAP works and is advertised.
    pub thin_provisioning: bool,
    /// Medium rotation rate (SBC-3 6.6.2): 0 not reported, 1 not rotating.
    pub rotation_rate: u16,
    /// Pages set by the administrator, in the order given; a later one replaces an earlier one of the same code.
    /// Page 8 holds the write cache enable bit (byte 0, bit 2).
    pub mode_pages: Vec<ModePage>,
    /// Rate limits.
    pub limits: LunLimits,
    /// An explicit NAA designator in hexadecimal, instead of the one derived from `identity`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub naa: Option<String>,
    /// The initiators that see the LUN, in the syntax of [`LunMapping::parse`]. If `None`, all initiators see it under the number
    /// `lun`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub initiators: Option<String>,
    /// The LUN's target is a cluster service, so the LUN is not saved in any file.
    #[serde(skip)]
    pub is_service: bool,
    /// The LUN is a volume of a storage pool.
    #[serde(skip)]
    pub is_pool_volume: bool,
    /// Another pool serves the volume's data.
    #[serde(skip)]
    pub is_standby: bool,
    /// The name under which the cluster stores the state of a pool's volume. Other LUNs have it in `bsopts`.
    #[serde(skip)]
    pub cluster_name: Option<String>,
}

impl LunSpec {
    /// The LUN mapping, or `None` if all initiators have the same view of the LUN. An invalid mapping hides the LUN from
    /// everyone.
    pub fn mapping(&self) -> Option<LunMapping> {
        self.initiators.as_ref().map(|text| LunMapping::parse(text, self.lun).unwrap_or_default())
    }

    /// A LUN with tgt's defaults.
    pub fn new(lun: u64, device_type: DeviceType) -> Self {
        let controller = device_type == DeviceType::Controller;
        LunSpec {
            lun,
            device_type,
            store: if controller { StoreType::Null } else { StoreType::Rdwr },
            block_size: if controller { 1 } else { BLOCK_DEFAULT },
            vendor_id: "IET".to_owned(),
            product_id: if controller { "Controller" } else { "VIRTUAL-DISK" }.to_owned(),
            product_rev: "0001".to_owned(),
            online: true,
            ..LunSpec::default()
        }
    }

    /// The name by which this node identifies the backing store. It is the path or, for `bstype rbd`, the image with its Ceph options.
    pub fn medium(&self) -> Option<Cow<'_, str>> {
        let path = self.path.as_deref()?;
        if self.store != StoreType::Rbd {
            return Some(path.into());
        }

        let name = format!("rbd:{}", path.strip_prefix("rbd:").unwrap_or(path));
        Some(
            self.options()
                .filter(|(is_ceph_option, _)| *is_ceph_option)
                .fold(name, |name, (_, word)| name + ":" + word)
                .into(),
        )
    }

    /// The bsopts entries that apply to the LUN itself rather than to Ceph.
    pub fn lun_bsopts(&self) -> impl Iterator<Item = &str> {
        self.options().filter(|(is_ceph_option, _)| !is_ceph_option).map(|(_, word)| word)
    }

    /// The LUN's name in the cluster, and whether several nodes serve it concurrently. A valid LUN has at most one.
    pub fn cluster_names(&self) -> impl Iterator<Item = (&str, bool)> {
        let in_bsopts =
            self.lun_bsopts().filter_map(|option| match option.split_once('=').unwrap_or((option, "")) {
                ("cluster", name) => Some((name, false)),
                ("shared", name) => Some((name, true)),
                _ => None,
            });

        self.cluster_name.iter().map(|name| (name.as_str(), false)).chain(in_bsopts)
    }

    /// Warnings about unknown bsopts entries. They are not errors, because tgt accepts anything.
    pub fn unknown_bsopts_warnings(&self) -> impl Iterator<Item = String> {
        const KNOWN_OPTIONS: [&str; 2] = [ZERO_COPY, ALLOW_IN_USE];

        let is_known = |word: &&str| {
            KNOWN_OPTIONS.contains(word) || matches!(word.split_once('='), Some(("cluster" | "shared", _)))
        };
        self.lun_bsopts().filter(move |word| !is_known(word)).map(|word| match base::nearest(word, KNOWN_OPTIONS) {
            Some(suggestion) => format!("unknown bsopts entry {word:?}; did you mean {suggestion}?"),
            None => format!("unknown bsopts entry {word:?}: expected {}, cluster=NAME or shared=NAME, separated by colons", KNOWN_OPTIONS.join(", ")),
        })
    }

    /// Splits bsopts into entries, each paired with whether it is a Ceph option. In tgt, `cluster=` names the Ceph cluster, and colons
    /// are not used as separators. A `cluster=` after a colon is therefore a LUN option.
    fn options(&self) -> impl Iterator<Item = (bool, &str)> {
        let parts = self.bsopts.iter().flat_map(|options| options.split(':')).enumerate();
        let words = parts.flat_map(|(at, part)| part.split(';').map(move |word| (at, word.trim())));
        words.filter(|(_, word)| !word.is_empty()).map(|(at, word)| {
            let key = word.split_once('=').map_or(word, |(key, _)| key);
            let is_lun_option = key == ALLOW_IN_USE || key == "shared" || (key == "cluster" && at > 0);
            (self.store == StoreType::Rbd && !is_lun_option, word)
        })
    }
}
