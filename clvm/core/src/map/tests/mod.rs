mod client;
mod contract;
mod log;
mod raid;
mod tables;
