//! What the page's server is sent: by a browser, and by another machine.

use crate::Target;

/// Headers, a line each, and a body.
pub const REQUEST: Target = Target {
    name: "web-request",
    about: "a browser's request to the page",
    input_bytes_max: 2048,
    run: web::fuzz_request,
};

/// JSON.
pub const REPORT: Target = Target {
    name: "web-report",
    about: "what a machine tells the page of another one",
    input_bytes_max: 8192,
    run: web::fuzz_report,
};
