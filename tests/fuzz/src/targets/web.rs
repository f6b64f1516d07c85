//! Fuzzes the web server's input from browsers and from other hosts.

use crate::FuzzTarget;

/// The input is one header per line, and a body.
pub const REQUEST: FuzzTarget = FuzzTarget {
    name: "web-request",
    description: "a browser's request to the web UI",
    input_bytes_max: 2048,
    run: web::fuzz_request,
};

/// The input is JSON.
pub const REPORT: FuzzTarget = FuzzTarget {
    name: "web-report",
    description: "another host's status report to the web UI",
    input_bytes_max: 8192,
    run: web::fuzz_report,
};
