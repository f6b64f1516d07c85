mod client;
mod durable_thin;
mod log;
mod raid;
mod tables;
