//! DRBD's formats: the metadata on disk, the packets, and drbd.conf.

pub mod conf;
pub mod ondisk;
pub mod wire;
