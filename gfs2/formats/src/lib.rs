//! GFS2's disk format, and the work on an unmounted file system: creation, journal replay, checks and repair.

pub mod check;
pub mod journal;
pub mod make;
pub mod ondisk;
pub mod repair;
