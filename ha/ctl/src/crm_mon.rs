//! `crm_mon`: shows nodes and resources in Pacemaker's layout, once or continuously.

use std::time::Duration;

use tool::getopt::{JSON, LongOption, OptionSpec};
use tool::{ExitError, ParsedArgs, Terminal};

use crate::mon::{self, MonitorLayout, ServiceSnapshot};

/// Pacemaker's exit code for a usage error.
const EXIT_USAGE: i32 = 64;
/// The internal option letter of `--output-as`.
const OPT_OUTPUT_AS: char = '\u{2}';
/// The internal option letter of Pacemaker's long options that are not supported.
const OPT_UNSUPPORTED: char = '\u{3}';

const USAGE: &str = "Usage: crm_mon [OPTION...]

Shows the nodes and the resources of the cluster, again and again unless -1 or a format is given.

Options:
  -1, --one-shot              Show them once
  -i, --interval=TIME         Between two times: seconds, or a number with ms, s, min or h (1s)
  -r, --inactive              Also resources that do not run
  -f, --failcounts            How often each has failed on each node
  -n, --group-by-node         Resources below their nodes
      --output-as=FORMAT      console, text or xml
  -X, --as-xml                The XML with its older root, crm_mon
      --json                  JSON
  -A, -c, -N, -Q, -V          Taken, and without effect
  -$, --version               Show the version
  -?, --help                  Show this
";

const GRAMMAR: OptionSpec = OptionSpec {
    long: &[
        LongOption::flag("one-shot", '1'),
        LongOption::value("interval", 'i'),
        LongOption::flag("inactive", 'r'),
        LongOption::flag("failcounts", 'f'),
        LongOption::flag("group-by-node", 'n'),
        LongOption::value("output-as", OPT_OUTPUT_AS),
        LongOption::flag("as-xml", 'X'),
        LongOption::flag("show-node-attributes", 'A'),
        LongOption::flag("tickets", 'c'),
        LongOption::flag("disable-ncurses", 'N'),
        LongOption::flag("quiet", 'Q'),
        LongOption::flag("verbose", 'V'),
        LongOption::flag("version", '$'),
        LongOption::flag("help", '?'),
        LongOption::flag("help-all", '?'),
        LongOption::flag("daemonize", OPT_UNSUPPORTED),
        LongOption::value("external-agent", OPT_UNSUPPORTED),
    ],
    ..OptionSpec::short("1i:rfnXAcNQV$?")
};

#[derive(Clone, Copy, PartialEq, Eq)]
enum CrmMonFormat {
    Console,
    Text,
    Xml,
    LegacyXml,
    Json,
}

/// Runs the command and returns its exit code.
pub fn run(args: &[String], t: &mut Terminal<'_>) -> i32 {
    let Some(given) = ParsedArgs::read(args, &GRAMMAR, t) else {
        t.complain("crm_mon --help lists the options that there are\n");
        return EXIT_USAGE;
    };
    let done = monitor(&given, &args.join(" "), t);
    t.end("crm_mon", done.map(|()| 0))
}

fn monitor(given: &ParsedArgs, request: &str, t: &mut Terminal<'_>) -> Result<(), ExitError> {
    if given.has('?') {
        t.print(USAGE);
        return Ok(());
    }
    if given.has('$') {
        t.print(&format!("crm_mon (plinth {})\n", env!("CARGO_PKG_VERSION")));
        return Ok(());
    }
    if given.has(OPT_UNSUPPORTED) {
        return Err(ExitError::new(
            EXIT_USAGE,
            "it does not run in the background; plinthd has metrics and a log",
        ));
    }
    if let Some(operand) = given.operands.first() {
        return Err(ExitError::new(
            EXIT_USAGE,
            format!("{operand:?} is no option; crm_mon --help lists them"),
        ));
    }
    let show =
        MonitorLayout { inactive: given.has('r'), failcounts: given.has('f'), by_node: given.has('n') };
    let (format, pause) = (format(given)?, interval(given.option('i').unwrap_or("1"))?);
    if format == CrmMonFormat::Console && !given.has('1') {
        watch(show, pause, t);
        return Ok(());
    }
    let seen = match ServiceSnapshot::ask(&t.root) {
        Err(stop) if format == CrmMonFormat::Xml => {
            t.print(&mon::failed_xml(&stop, request));
            return Err(ExitError::said(stop.code));
        }
        seen => seen?,
    };
    match format {
        CrmMonFormat::Console | CrmMonFormat::Text => t.print(&mon::text(&seen, show)),
        CrmMonFormat::Xml => t.print(&mon::result_xml(&seen, show, request)),
        CrmMonFormat::LegacyXml => t.print(&mon::legacy_xml(&seen, show)),
        CrmMonFormat::Json => t.json(&mon::json(&seen))?,
    }
    Ok(())
}

/// Refreshes the display until the output is closed. It keeps running if the daemon stops.
fn watch(show: MonitorLayout, pause: Duration, t: &mut Terminal<'_>) {
    loop {
        let text = match ServiceSnapshot::ask(&t.root) {
            Ok(seen) => mon::text(&seen, show),
            Err(stop) => format!("{stop}\nWaiting until the cluster is available on this node ...\n"),
        };
        // Move the cursor to the top left and clear the screen.
        if write!(t.out, "\x1b[H\x1b[J{text}").and_then(|()| t.out.flush()).is_err() {
            return;
        }
        std::thread::sleep(pause);
    }
}

fn format(given: &ParsedArgs) -> Result<CrmMonFormat, ExitError> {
    let named = match given.option(OPT_OUTPUT_AS) {
        None | Some("console") => CrmMonFormat::Console,
        Some("text") => CrmMonFormat::Text,
        Some("xml") => CrmMonFormat::Xml,
        Some(other) => {
            return Err(ExitError::new(
                EXIT_USAGE,
                format!("there is no format {other:?}; there are console, text and xml"),
            ));
        }
    };
    Ok(match (given.has(JSON), given.has('X')) {
        (true, _) => CrmMonFormat::Json,
        (_, true) => CrmMonFormat::LegacyXml,
        _ => named,
    })
}

fn interval(text: &str) -> Result<Duration, ExitError> {
    let (number, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()));
    let each = match unit {
        "ms" | "msec" => Some(1),
        "" | "s" | "sec" => Some(1000),
        "m" | "min" => Some(60_000),
        "h" | "hr" => Some(3_600_000),
        _ => None,
    };
    let ms = number.parse::<u64>().ok().zip(each).and_then(|(number, each)| number.checked_mul(each));
    ms.filter(|ms| *ms > 0).map(Duration::from_millis).ok_or_else(|| {
        ExitError::new(
            EXIT_USAGE,
            format!("the interval is {text:?}; seconds above 0, or a number with ms, s, min or h is right"),
        )
    })
}
