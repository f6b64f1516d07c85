//! A mounted GFS2: [`fs`] has the file system operations, and [`node`] runs them under glocks.

pub mod fs;
pub mod node;
