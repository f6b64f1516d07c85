//! `crm_mon`: shows nodes and resources in Pacemaker's layout, once or continuously.

use std::time::Duration;

use tool::getopt::{Grammar, JSON, Long};
use tool::{Given, Stop, Terminal};

use crate::mon::{self, Seen, Show};

/// Pacemaker's exit code for a usage error.
const WRONG: i32 = 64;
/// The internal option letter of `--output-as`.
const FORMAT: char = '\u{2}';
/// The internal option letter of Pacemaker's long options that are not supported.
const LACKING: char = '\u{3}';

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

const GRAMMAR: Grammar = Grammar {
    long: &[
        Long::flag("one-shot", '1'),
        Long::value("interval", 'i'),
        Long::flag("inactive", 'r'),
        Long::flag("failcounts", 'f'),
        Long::flag("group-by-node", 'n'),
        Long::value("output-as", FORMAT),
        Long::flag("as-xml", 'X'),
        Long::flag("show-node-attributes", 'A'),
        Long::flag("tickets", 'c'),
        Long::flag("disable-ncurses", 'N'),
        Long::flag("quiet", 'Q'),
        Long::flag("verbose", 'V'),
        Long::flag("version", '$'),
        Long::flag("help", '?'),
        Long::flag("help-all", '?'),
        Long::flag("daemonize", LACKING),
        Long::value("external-agent", LACKING),
    ],
    ..Grammar::short("1i:rfnXAcNQV$?")
};

#[derive(Clone, Copy, PartialEq, Eq)]
enum Format {
    Console,
    Text,
    Xml,
    LegacyXml,
    Json,
}

/// Runs the command and returns its exit code.
pub fn run(args: &[String], t: &mut Terminal<'_>) -> i32 {
    let Some(given) = Given::read(args, &GRAMMAR, t) else {
        t.complain("crm_mon --help lists the options that there are\n");
        return WRONG;
    };
    let done = monitor(&given, &args.join(" "), t);
    t.end("crm_mon", done.map(|()| 0))
}

fn monitor(given: &Given, request: &str, t: &mut Terminal<'_>) -> Result<(), Stop> {
    if given.has('?') {
        t.print(USAGE);
        return Ok(());
    }
    if given.has('$') {
        t.print(&format!("crm_mon (plinth {})\n", env!("CARGO_PKG_VERSION")));
        return Ok(());
    }
    if given.has(LACKING) {
        return Err(Stop::new(WRONG, "it does not run in the background; plinthd has metrics and a log"));
    }
    if let Some(operand) = given.operands.first() {
        return Err(Stop::new(WRONG, format!("{operand:?} is no option; crm_mon --help lists them")));
    }
    let show = Show { inactive: given.has('r'), failcounts: given.has('f'), by_node: given.has('n') };
    let (format, pause) = (format(given)?, interval(given.option('i').unwrap_or("1"))?);
    if format == Format::Console && !given.has('1') {
        watch(show, pause, t);
        return Ok(());
    }
    let seen = match Seen::ask(&t.root) {
        Err(stop) if format == Format::Xml => {
            t.print(&mon::failed_xml(&stop, request));
            return Err(Stop::said(stop.code));
        }
        seen => seen?,
    };
    match format {
        Format::Console | Format::Text => t.print(&mon::text(&seen, show)),
        Format::Xml => t.print(&mon::result_xml(&seen, show, request)),
        Format::LegacyXml => t.print(&mon::legacy_xml(&seen, show)),
        Format::Json => t.json(&mon::json(&seen))?,
    }
    Ok(())
}

/// Refreshes the display until the output is closed. It keeps running if the daemon stops.
fn watch(show: Show, pause: Duration, t: &mut Terminal<'_>) {
    loop {
        let text = match Seen::ask(&t.root) {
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

fn format(given: &Given) -> Result<Format, Stop> {
    let named = match given.option(FORMAT) {
        None | Some("console") => Format::Console,
        Some("text") => Format::Text,
        Some("xml") => Format::Xml,
        Some(other) => {
            return Err(Stop::new(
                WRONG,
                format!("there is no format {other:?}; there are console, text and xml"),
            ));
        }
    };
    Ok(match (given.has(JSON), given.has('X')) {
        (true, _) => Format::Json,
        (_, true) => Format::LegacyXml,
        _ => named,
    })
}

fn interval(text: &str) -> Result<Duration, Stop> {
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
        Stop::new(
            WRONG,
            format!("the interval is {text:?}; seconds above 0, or a number with ms, s, min or h is right"),
        )
    })
}
