//! The magic bytes of on-disk formats, and where they are. ZFS needs more than a table entry; see the parent module.

/// Where magic bytes are.
#[derive(Clone, Copy, Debug)]
pub enum MagicPosition {
    /// This many bytes after the start of the device.
    Start(u64),
    /// `bytes_before_end` bytes before the end of the device, whose size is first rounded down to `alignment`.
    End { alignment: u64, bytes_before_end: u64 },
}

impl MagicPosition {
    /// Returns the offset on a device of `size` bytes. Returns `None` if the position is relative to the end and the device is smaller
    /// than 1 MiB. The formats that use such positions do not fit on so small a device.
    pub fn offset(self, size: u64) -> Option<u64> {
        match self {
            MagicPosition::Start(offset) => Some(offset),
            MagicPosition::End { alignment, bytes_before_end } => {
                (size - size % alignment).checked_sub(bytes_before_end).filter(|_| size >= 1024 * K)
            }
        }
    }
}

/// One way to recognize a format.
#[derive(Clone, Copy, Debug)]
pub struct Magic {
    pub name: &'static str,
    pub position: MagicPosition,
    pub bytes: &'static [u8],
    /// Additional bytes that must match if the magic is short, with their offset relative to the magic.
    pub confirmation: Option<(i64, &'static [u8])>,
}

impl Magic {
    const fn confirmed_by(self, distance: i64, bytes: &'static [u8]) -> Magic {
        Magic { confirmation: Some((distance, bytes)), ..self }
    }
}

const fn at(offset: u64, bytes: &'static [u8], name: &'static str) -> Magic {
    Magic { name, position: MagicPosition::Start(offset), bytes, confirmation: None }
}

const fn magic_at_end(
    alignment: u64,
    bytes_before_end: u64,
    bytes: &'static [u8],
    name: &'static str,
) -> Magic {
    Magic { name, position: MagicPosition::End { alignment, bytes_before_end }, bytes, confirmation: None }
}

const K: u64 = 1024;
pub const MD_MEMBER: &str = "linux_raid_member";
pub const MD_MAGIC: &[u8] = b"\xfc\x4e\x2b\xa9";
const BCACHE: &[u8] = b"\xc6\x85\x73\xf6\x4e\x1a\x45\xca";
const BCACHEFS: &[u8] = b"\xc6\x85\x73\xf6\x66\xce\x90\xa9";
const INTEL_RAID: &[u8] = b"Intel Raid ISM Cfg Sig. ";
const PROMISE_RAID: &[u8] = b"Promise Technology, Inc.";
const STRATIS: &[u8] = b"!Stra0tis\x86\xff\x02^\x41rh";
const LUKS2_BACKUP: &[u8] = b"SKUL\xba\xbe";

/// The known magics. If two entries match at the same offset, the signature gets the name of the first.
pub const MAGICS: &[Magic] = &[
    // Members of arrays.
    at(0, MD_MAGIC, MD_MEMBER),
    at(4 * K, MD_MAGIC, MD_MEMBER),
    magic_at_end(4 * K, 8 * K, MD_MAGIC, MD_MEMBER),
    magic_at_end(64 * K, 64 * K, MD_MAGIC, MD_MEMBER),
    magic_at_end(64 * K, 64 * K, b"\xa9\x2b\x4e\xfc", MD_MEMBER),
    magic_at_end(512, 512, b"\xde\x11\xde\x11", "ddf_raid_member"),
    magic_at_end(512, 257 * 512, b"\xde\x11\xde\x11", "ddf_raid_member"),
    magic_at_end(512, 2 * 512, INTEL_RAID, "isw_raid_member"),
    magic_at_end(4 * K, 8 * K, INTEL_RAID, "isw_raid_member"),
    magic_at_end(512, 512, b"$XIDE$", "lsi_mega_raid_member"),
    magic_at_end(512, 2 * 512, b"NVIDIA  ", "nvidia_raid_member"),
    magic_at_end(512, 512, b"\x37\xfc\x4d\x1e", "adaptec_raid_member"),
    magic_at_end(512, 512, b"JM", "jmicron_raid_member").confirmed_by(3, b"\x01"),
    magic_at_end(512, 11 * 512, b"\xf3\x16\x78\x5a", "hpt45x_raid_member"),
    at(4640, b"\xf0\x16\x78\x5a", "hpt37x_raid_member"),
    magic_at_end(512, 16 * 512, PROMISE_RAID, "promise_fasttrack_raid_member"),
    magic_at_end(512, 63 * 512, PROMISE_RAID, "promise_fasttrack_raid_member"),
    magic_at_end(512, 255 * 512, PROMISE_RAID, "promise_fasttrack_raid_member"),
    magic_at_end(512, 256 * 512, PROMISE_RAID, "promise_fasttrack_raid_member"),
    // Replication, volume managers, caches and encryption.
    magic_at_end(4 * K, 4 * K - 60, b"\x83\x74\x02\x6b", "drbd"),
    magic_at_end(4 * K, 4 * K - 60, b"\x83\x74\x02\x6c", "drbd"),
    magic_at_end(4 * K, 4 * K - 60, b"\x83\x74\x02\x6d", "drbd"),
    // External DRBD metadata starts with its superblock.
    at(60, b"\x83\x74\x02\x6b", "drbd"),
    at(60, b"\x83\x74\x02\x6c", "drbd"),
    at(60, b"\x83\x74\x02\x6d", "drbd"),
    at(0, b"$DRBDmgr=q", "drbdmanage_control_volume"),
    at(0, b"DRBDdlh*", "drbdproxy_datalog"),
    at(0, b"bluestore block device", "ceph_bluestore"),
    at(24, b"LVM2 001", "LVM2_member"),
    at(536, b"LVM2 001", "LVM2_member"),
    at(1048, b"LVM2 001", "LVM2_member"),
    at(1560, b"LVM2 001", "LVM2_member"),
    at(0, b"HM\x01\0", "LVM1_member"),
    at(0, b"HM\x02\0", "LVM1_member"),
    at(0, b"SnAp", "DM_snapshot_cow"),
    at(0, b"verity\0\0", "DM_verity_hash"),
    at(0, b"integrt\0", "DM_integrity"),
    at(0, b"dmvdo001", "vdo"),
    at(0, b"mpoolDev", "mpool"),
    at(0, b"UBI#", "ubi"),
    at(32, b"ORCLDISK", "oracleasm"),
    at(516, STRATIS, "stratis"),
    at(9 * 512 + 4, STRATIS, "stratis"),
    at(1024 * K, b"\x0d\xd0\x01\xc0", "VMFS_volume_member"),
    at(4 * K + 24, BCACHE, "bcache"),
    at(0, b"LUKS\xba\xbe", "crypto_LUKS"),
    at(16 * K, LUKS2_BACKUP, "crypto_LUKS"),
    at(32 * K, LUKS2_BACKUP, "crypto_LUKS"),
    at(64 * K, LUKS2_BACKUP, "crypto_LUKS"),
    at(3, b"-FVE-FS-", "BitLocker"),
    // Swap space, for pages of 4 to 64 KiB.
    at(4 * K - 10, b"SWAP-SPACE", "swap"),
    at(4 * K - 10, b"SWAPSPACE2", "swap"),
    at(8 * K - 10, b"SWAPSPACE2", "swap"),
    at(16 * K - 10, b"SWAPSPACE2", "swap"),
    at(32 * K - 10, b"SWAPSPACE2", "swap"),
    at(64 * K - 10, b"SWAPSPACE2", "swap"),
    at(4 * K - 10, b"S1SUSPEND", "swsuspend"),
    at(4 * K - 10, b"S2SUSPEND", "swsuspend"),
    at(4 * K - 10, b"ULSUSPEND", "swsuspend"),
    at(4 * K - 10, b"LINHIB0001", "swsuspend"),
    at(64 * K - 10, b"S1SUSPEND", "swsuspend"),
    // File systems.
    at(0, b"XFSB", "xfs"),
    at(0, b"\xfe\xed\xba\xbe", "xfs_external_log"),
    at(0, b"EXFS", "exfs"),
    at(0, b"hsqs", "squashfs"),
    at(0, b"sqsh", "squashfs3"),
    at(0, b"\x45\x3d\xcd\x28", "cramfs"),
    at(0, b"\x28\xcd\x3d\x45", "cramfs"),
    at(0, b"-rom1fs-", "romfs"),
    at(0, b"\x31\x18\x10\x06", "ubifs"),
    at(0, b"\xce\xfa\xad\x1b", "bfs"),
    at(0, b"SFOZ", "zonefs"),
    at(3, b"ReFS\0", "ReFS"),
    at(3, b"NTFS    ", "ntfs"),
    at(3, b"EXFAT   ", "exfat"),
    at(32, b"NXSB", "apfs"),
    at(544, b"1SFB", "befs"),
    at(54, b"FAT12   ", "vfat"),
    at(54, b"FAT16   ", "vfat"),
    at(54, b"FAT     ", "vfat"),
    at(54, b"MSDOS", "vfat"),
    at(82, b"FAT32   ", "vfat"),
    at(82, b"MSWIN", "vfat"),
    at(K, b"\x10\x20\xf5\xf2", "f2fs"),
    at(K, b"\xe2\xe1\xf5\xe0", "erofs"),
    at(K, b"\xf5\xfc\x01\xa5", "vxfs"),
    at(K, b"H+\x00\x04", "hfsplus"),
    at(K, b"HX\x00\x05", "hfsplus"),
    at(K, b"BD", "hfs").confirmed_by(20, b"\0"),
    at(K + 6, b"\x34\x34", "nilfs2"),
    at(K + 16, b"\x7f\x13", "minix").confirmed_by(-6, b"\0\0"),
    at(K + 16, b"\x8f\x13", "minix").confirmed_by(-6, b"\0\0"),
    at(K + 16, b"\x68\x24", "minix").confirmed_by(-6, b"\0\0"),
    at(K + 16, b"\x78\x24", "minix").confirmed_by(-6, b"\0\0"),
    at(K + 24, b"\x5a\x4d", "minix").confirmed_by(-12, b"\0\0"),
    at(K + 56, b"\x53\xef", "ext4"),
    at(K, b"OCFSV2", "ocfs2"),
    at(2 * K, b"OCFSV2", "ocfs2"),
    at(4 * K, b"OCFSV2", "ocfs2"),
    at(8 * K, b"OCFSV2", "ocfs2"),
    at(4 * K, b"SPB5", "nss"),
    at(4 * K + 24, BCACHEFS, "bcachefs"),
    at(8 * K, b"OracleCFS", "ocfs"),
    at(8 * K, b"\x49\xe8\x95\xf9", "hpfs"),
    at(8 * K + 1372, b"\x54\x19\x01\x00", "ufs"),
    at(64 * K + 1372, b"\x19\x01\x54\x19", "ufs"),
    at(32 * K, b"JFS1", "jfs"),
    at(32 * K + 1, b"CD001", "iso9660"),
    at(32 * K + 1, b"BEA01", "udf"),
    at(32 * K + 9, b"CDROM", "iso9660"),
    at(64 * K, b"\x01\x16\x19\x70", "gfs2"),
    at(64 * K, b"ReIsEr4", "reiser4"),
    at(64 * K + 4, b"\x8b\x42\x3c\x10", "scoutfs"),
    at(8 * K + 52, b"ReIsErFs", "reiserfs"),
    at(64 * K + 52, b"ReIsErFs", "reiserfs"),
    at(64 * K + 52, b"ReIsEr2Fs", "reiserfs"),
    at(64 * K + 52, b"ReIsEr3Fs", "reiserfs"),
    at(64 * K + 64, b"_BHRfS_M", "btrfs"),
    at(2048 * K, b"\x5e\xf1\xab\x2f", "VMFS"),
    // Partition tables, for sectors of 512 bytes and 4 KiB. A GPT has a backup in the last sector.
    at(510, b"\x55\xaa", "dos"),
    at(512, b"EFI PART", "gpt"),
    at(4 * K, b"EFI PART", "gpt"),
    magic_at_end(512, 512, b"EFI PART", "gpt"),
    magic_at_end(4 * K, 4 * K, b"EFI PART", "gpt"),
    at(0, b"\x0b\xe5\xa9\x41", "sgi"),
    at(0, b"\xc9\xc2\xd4\xc1", "aix"),
    at(0, b"ER", "mac").confirmed_by(512, b"PM"),
    at(512, b"\x57\x45\x56\x82", "bsd"),
];
