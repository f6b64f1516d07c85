//! Parses lists of policy routing rules in the syntax of `ip rule`.

use std::net::IpAddr;

use super::addresses::{USE_SCRIPT_HINT, table};
use super::keywords::KeywordArgs;
use crate::conf::diagnostics::{Result, hint, quoted};
use crate::conf::value::{self, ValueResult};
use crate::model::vrrp::Rule;

/// The priority of the first rule that specifies none. As in keepalived, each further rule gets the next lower number.
pub(super) const FIRST_PRIORITY: u32 = 16_384;
const MAIN_TABLE: u32 = 254;
const KEYWORDS: [&str; 15] = [
    "from",
    "to",
    "fwmark",
    "iif",
    "dev",
    "oif",
    "table",
    "lookup",
    "priority",
    "preference",
    "pref",
    "order",
    "inet",
    "inet6",
    "no_track",
];

/// Parses one rule per line.
pub(super) fn rules(into: &mut Vec<Rule>, args: &mut KeywordArgs<'_>) -> Result {
    args.list(|entry| rule(entry).map(|rule| into.push(rule)))
}

fn rule(args: &mut KeywordArgs<'_>) -> Result<Rule> {
    let mut rule = Rule { table: MAIN_TABLE, ..Rule::default() };
    let mut priority = None;
    let mut is_v6 = None;

    while args.has_more() {
        match args.one_of(&KEYWORDS) {
            Some("from") => rule.from = args.parse(network)?,
            Some("to") => rule.to = args.parse(network)?,
            Some("fwmark") => rule.mark = Some(args.parse(mark)?),
            Some("iif" | "dev") => rule.input_interface = Some(args.parse(value::interface)?),
            Some("oif") => rule.output_interface = Some(args.parse(value::interface)?),
            Some("table" | "lookup") => rule.table = table(args)?,
            Some("priority" | "preference" | "pref" | "order") => priority = Some(args.number(0..=u32::MAX)?),
            Some("no_track") => args.notice("no_track has no effect on a rule"),
            Some(family) => is_v6 = Some(family == "inet6"),
            None => {
                let word = args.text()?;
                let (word, hint) = (quoted(&word), hint(&word, KEYWORDS));
                return Err(args.error(format!("{word} is not supported in a rule: {USE_SCRIPT_HINT}{hint}")));
            }
        }
    }

    for (ip, _) in rule.from.into_iter().chain(rule.to) {
        if *is_v6.get_or_insert(ip.is_ipv6()) != ip.is_ipv6() {
            return Err(args.error(format!("{ip} is not in the same address family as the rest of the rule")));
        }
    }

    let priority = priority.unwrap_or_else(|| {
        let assigned = args.parser.next_rule_priority;
        args.parser.next_rule_priority = (assigned - 1).max(1);
        args.notice(format!("rules without a priority get priorities from {FIRST_PRIORITY} downward"));
        assigned
    });

    Ok(Rule { is_v6: is_v6 == Some(true), priority, ..rule })
}

/// Returns `None` for a word that matches every address.
fn network(text: &str) -> ValueResult<Option<(IpAddr, u8)>> {
    match text {
        "all" | "any" | "default" => Ok(None),
        _ => value::network(text).map(Some),
    }
}

/// Parses `MARK[/MASK]`. Both numbers are decimal, or hexadecimal with `0x`.
fn mark(text: &str) -> ValueResult<(u32, u32)> {
    let number = |text: &str| {
        let hexadecimal = text.strip_prefix("0x").and_then(|digits| u32::from_str_radix(digits, 16).ok());
        hexadecimal.map_or_else(|| value::number(text, 0..=u32::MAX), Ok)
    };
    match text.split_once('/') {
        Some((mark, mask)) => Ok((number(mark)?, number(mask)?)),
        None => Ok((number(text)?, u32::MAX)),
    }
}
