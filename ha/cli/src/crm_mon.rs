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

Show the cluster's nodes and resources. The display refreshes continuously unless you specify -1 or a format.

Options:
  -1, --one-shot              Show the status once and exit
  -i, --interval=TIME         Refresh interval: seconds, or a number with ms, s, min or h (default: 1s)
  -r, --inactive              Also show inactive resources
  -f, --failcounts            Show each resource's fail count per node
  -n, --group-by-node         Group resources by node
  -A, --show-node-attributes  Show the node attributes
  -D, --hide-headers          Omit the cluster summary
      --output-as=FORMAT      Output format: console, text or xml
  -X, --as-xml                Print legacy XML, with the root element crm_mon
      --json                  Print JSON
  -c, -N, -Q, -V              Accepted for compatibility; ignored
  -$, --version               Show the version
  -?, --help                  Show this help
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
        LongOption::flag("hide-headers", 'D'),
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
    ..OptionSpec::short("1i:rfnXADcNQV$?")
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
    let Some(parsed) = ParsedArgs::read(args, &GRAMMAR, t) else {
        t.print_stderr("Run crm_mon --help for a list of options\n");
        return EXIT_USAGE;
    };

    let result = monitor(&parsed, &args.join(" "), t);
    t.finish("crm_mon", result.map(|()| 0))
}

fn monitor(parsed: &ParsedArgs, request: &str, t: &mut Terminal<'_>) -> Result<(), ExitError> {
    if parsed.has('?') {
        t.print(USAGE);
        return Ok(());
    }

    if parsed.has('$') {
        t.print(&format!("crm_mon (plinth {})\n", env!("CARGO_PKG_VERSION")));
        return Ok(());
    }

    if parsed.has(OPT_UNSUPPORTED) {
        return Err(ExitError::new(
            EXIT_USAGE,
            "running in the background is not supported; use the metrics and the log of plinthd instead",
        ));
    }

    if let Some(operand) = parsed.operands.first() {
        return Err(ExitError::new(
            EXIT_USAGE,
            format!("unexpected argument {operand:?}; see crm_mon --help"),
        ));
    }

    let layout = MonitorLayout {
        inactive: parsed.has('r'),
        failcounts: parsed.has('f'),
        by_node: parsed.has('n'),
        attributes: parsed.has('A'),
        hides_summary: parsed.has('D'),
    };

    let format = format(parsed)?;
    let refresh_interval = interval(parsed.option('i').unwrap_or("1"))?;
    if format == CrmMonFormat::Console && !parsed.has('1') {
        watch(layout, refresh_interval, t);
        return Ok(());
    }

    let snapshot = match ServiceSnapshot::fetch_for_command(&t.root) {
        Err(error) if format == CrmMonFormat::Xml => {
            t.print(&mon::failed_xml(&error, request));
            return Err(ExitError::already_reported(error.code));
        }
        snapshot => snapshot?,
    };

    match format {
        CrmMonFormat::Console | CrmMonFormat::Text => t.print(&mon::text(&snapshot, layout)),
        CrmMonFormat::Xml => t.print(&mon::result_xml(&snapshot, layout, request)),
        CrmMonFormat::LegacyXml => t.print(&mon::legacy_xml(&snapshot, layout)),
        CrmMonFormat::Json => t.json(&mon::json(&snapshot))?,
    }
    Ok(())
}

/// Refreshes the display until the output is closed. It keeps running if the daemon stops.
fn watch(layout: MonitorLayout, refresh_interval: Duration, t: &mut Terminal<'_>) {
    loop {
        let text = match ServiceSnapshot::fetch_for_command(&t.root) {
            Ok(snapshot) => mon::text(&snapshot, layout),
            Err(error) => format!("{error}\nWaiting until the cluster is available on this node ...\n"),
        };

        // Move the cursor to the top left and clear the screen.
        if write!(t.out, "\x1b[H\x1b[J{text}").and_then(|()| t.out.flush()).is_err() {
            return;
        }

        std::thread::sleep(refresh_interval);
    }
}

fn format(parsed: &ParsedArgs) -> Result<CrmMonFormat, ExitError> {
    let named = match parsed.option(OPT_OUTPUT_AS) {
        None | Some("console") => CrmMonFormat::Console,
        Some("text") => CrmMonFormat::Text,
        Some("xml") => CrmMonFormat::Xml,
        Some(other) => {
            return Err(ExitError::new(
                EXIT_USAGE,
                format!("unknown format {other:?}: expected console, text or xml"),
            ));
        }
    };
    Ok(match (parsed.has(JSON), parsed.has('X')) {
        (true, _) => CrmMonFormat::Json,
        (_, true) => CrmMonFormat::LegacyXml,
        _ => named,
    })
}

fn interval(text: &str) -> Result<Duration, ExitError> {
    let (number, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()));
    let unit_ms = match unit {
        "ms" | "msec" => Some(1),
        "" | "s" | "sec" => Some(1000),
        "m" | "min" => Some(60_000),
        "h" | "hr" => Some(3_600_000),
        _ => None,
    };

    let ms =
        number.parse::<u64>().ok().zip(unit_ms).and_then(|(number, unit_ms)| number.checked_mul(unit_ms));
    ms.filter(|ms| *ms > 0).map(Duration::from_millis).ok_or_else(|| {
        ExitError::new(
            EXIT_USAGE,
            format!("invalid interval {text:?}: expected a positive number of seconds, or a number followed by ms, s, min or h"),
        )
    })
}
