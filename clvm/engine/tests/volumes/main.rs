//! Tests volumes on real files with io_uring: the requests that commands make, and what the volumes' users see meanwhile.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, clippy::unwrap_used)]

mod clustered;
mod clustered_races;
mod disks;
mod external_origins;
mod hung_disks;
mod live_changes;
mod merges;
mod mirrors;

mod node;
mod node_pair;
mod ownership;
mod pools;
mod raids;
mod writer;
