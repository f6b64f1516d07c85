mod client;
mod log;
mod raid;
mod tables;
