//! Finds the kernel's disks by their identities, for replicas, pools, LUNs and fencing.
//!
//! A name such as /dev/sdb can lead to another disk after a reboot. When a [`DiskUser`] first opens a path, it binds the
//! path to the disk's identity. From then on, [`resolve`] returns that disk's current name, or fails. Files and symbolic
//! links are never redirected, because the administrator controls where they lead.

mod bindings;
mod bounded_read;
mod contents;
mod holders;
mod host_rules;
mod inventory;
mod resolver;
mod samples;

pub use bindings::{Binding, Bindings, DiskUser, NO_SCAN_FILE, bind, forget, release, renew_samples, scan};
pub use contents::{DataSearch, ERASE_INTERVAL, RawDisk, SEARCH_TIMEOUT, Scan};
pub use holders::{describe_holders, remove_idle_mappings};
pub use inventory::{Disk, DiskIdentity, is_id_link, is_kernel_name, stable_path};
pub use resolver::{ContentCheck, ResolveError, check_lun_path, resolve};
