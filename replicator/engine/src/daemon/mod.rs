//! Runs the replicator inside the node daemon, and connects it to the cluster and to the users of its devices. Like kernel DRBD
//! devices, replicated devices exist until they are taken down, so the next daemon recreates them.
//!
//! The daemon implements [`DaemonServices`] and [`ReplicaHost`], and owns one [`ReplicaManager`].
//!
//! | module | contents |
//! |---|---|
//! | `manager` | starts and stops the replicator |
//! | `running` | the running replicator, and the saving of its configuration |
//! | `requests` | the control socket operations |
//! | `handlers` | runs the handlers of drbd.conf |
//! | `cluster` | the group through which nodes decide which replica continues |
//! | `peers` | maps the peers of resources to cluster nodes |
//! | [`services`], `service_config` | the replicas that cluster.conf defines as services |
//! | `devices` | the aliases and automatic block devices of replicated devices |
//! | `role_worker` | the threads that change roles without a command, as for `auto-promote` |
//! | `notify` | notifies the users of a device |
//! | `dedup_worker` | a worker thread whose queue merges equal items and never blocks the sender |
//! | `proc` | the replacement for /proc/drbd |
//! | [`status`] | the lines in the daemon's status |

mod cluster;
mod dedup_worker;
mod devices;
mod handlers;
mod host;
mod manager;
mod notify;
mod peers;
mod proc;
mod requests;
mod role_worker;
mod running;
mod service_config;
pub mod services;
pub mod status;

pub use host::{DaemonServices, DeviceUsers, Evicted, HostError, IncarnationSource};
pub use manager::{ReplicaHost, ReplicaManager, is_configured, start};
pub use peers::PeerError;
pub use requests::{OPERATIONS, READ_ONLY_OPERATIONS, handle_request, serve};
