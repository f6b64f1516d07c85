//! `attrd_updater`, which reads and changes transient node attributes.

use ha_services::manager::api::{AttributeChange, AttributeRequest};
use tool::getopt::{JSON, LongOption, OptionSpec};
use tool::{ExitError, ParsedArgs, Terminal};

use super::{EXIT_NO_SUCH_OBJECT, is_permanent, request_transient, to_exit_error, usage_error};

const USAGE: &str = "Usage: attrd_updater -n NAME (-U VALUE | -B VALUE | -Y | -D | -Q) [OPTION...]

Read or change a transient node attribute, which lasts until its node leaves the cluster.

Options:
  -n, --name NAME          Attribute name
  -U, -v, --update VALUE   Set the value
  -B, --update-both VALUE  Set the value and the delay
  -Y, --update-delay       Set only the delay
  -D, --delete             Delete the attribute
  -Q, --query              Print the value
  -d, --delay TIME         How long rules keep seeing the previous value after a change (dampening)
  -p, --private            Hide the attribute from rules and from the status
  -N, --node NODE          Node that has the attribute (default: this node)
  -A, --all                With --query, print the values on all nodes
  -l, --lifetime reboot    The only lifetime; use crm_attribute for permanent attributes
  -q, --quiet              Accepted for compatibility; changes print nothing anyway
      --json               Print JSON
";

const GRAMMAR: OptionSpec = OptionSpec {
    long: &[
        LongOption::value("name", 'n'),
        LongOption::value("update", 'U'),
        LongOption::value("update-both", 'B'),
        LongOption::flag("update-delay", 'Y'),
        LongOption::flag("delete", 'D'),
        LongOption::flag("query", 'Q'),
        LongOption::value("delay", 'd'),
        LongOption::flag("private", 'p'),
        LongOption::value("node", 'N'),
        LongOption::flag("all", 'A'),
        LongOption::value("lifetime", 'l'),
        LongOption::flag("quiet", 'q'),
        LongOption::flag("help", 'h'),
    ],
    ..OptionSpec::short("n:U:v:B:YDQd:pN:Al:qh")
};

/// Runs the command and returns its exit code.
pub fn run(args: &[String], t: &mut Terminal<'_>) -> i32 {
    super::run(args, (&GRAMMAR, USAGE), update, t)
}

fn change(parsed: &ParsedArgs) -> Result<Option<AttributeChange>, ExitError> {
    let parse_delay = |text: &str| {
        ha_conf::rm::duration_ms(text).ok_or_else(|| {
            usage_error(format!("invalid delay '{text}': expected a duration such as 5 or 5s"))
        })
    };

    let delay_ms = parsed.option('d').map(parse_delay).transpose()?;
    let required_delay =
        || delay_ms.ok_or_else(|| usage_error("--update-both and --update-delay require --delay"));

    let (letter, value) =
        parsed.options.iter().rfind(|(letter, _)| "UvBYDQ".contains(*letter)).ok_or_else(|| {
            usage_error("expected --update, --update-both, --update-delay, --delete or --query; see --help")
        })?;

    let set = |delay_ms| AttributeChange::Set { value: value.clone(), delay_ms, is_private: parsed.has('p') };
    Ok(match letter {
        'Q' => None,
        'D' => Some(AttributeChange::Delete),
        'Y' => Some(AttributeChange::Delay { delay_ms: required_delay()? }),
        'B' => Some(set(Some(required_delay()?))),
        _ => Some(set(delay_ms)),
    })
}

fn update(parsed: &ParsedArgs, t: &mut Terminal<'_>) -> Result<(), ExitError> {
    if let Some(word) = parsed.operands.first() {
        return Err(usage_error(format!("unexpected argument '{word}'; see --help")));
    }

    if parsed.option('l').map(is_permanent).transpose()? == Some(true) {
        return Err(usage_error(
            "attrd_updater sets only transient attributes; use crm_attribute --lifetime forever",
        ));
    }

    let name = parsed.option('n').ok_or_else(|| usage_error("--name is required; see --help"))?;
    let request = AttributeRequest {
        name: name.to_owned(),
        node: parsed.option('N').map(Into::into),
        all_nodes: parsed.has('A'),
        change: change(parsed)?,
    };
    if request.all_nodes && request.change.is_some() {
        return Err(usage_error("--all applies only to --query"));
    }

    let values = request_transient(&t.root, &request).map_err(|e| to_exit_error(&e))?;
    if request.change.is_none() && values.is_empty() {
        let message = format!("Could not query value of {name}: attribute does not exist");
        return Err(ExitError::new(EXIT_NO_SUCH_OBJECT, message));
    }

    if parsed.has(JSON) {
        return Ok(t.json(&values)?);
    }

    for (node, value) in values {
        t.print(&format!("name=\"{name}\" host=\"{node}\" value=\"{value}\"\n"));
    }
    Ok(())
}
