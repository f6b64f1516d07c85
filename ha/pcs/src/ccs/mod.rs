//! `ccs`, with the syntax and messages of RHEL 6. It edits a local file (`-f`) or the cluster.conf of a host (`-h`), and reaches hosts
//! through ssh instead of ricci.
//!
//! An edit changes only the file. A running cluster adopts that file with `--activate`.

mod edits;
mod listings;
mod services;
mod table;

use std::path::{Path, PathBuf};

use ha_admin::conf_file;
use ha_conf::NewClusterSpec;
use ha_conf::draft::{Draft, Element};
use tool::Terminal;

use self::table::{ACTIONS, Action, Handler};
use crate::attempt::CommandReport;
use crate::error::{Error, Result, refuse};
use crate::host::files::Installation;
use crate::host::{Hosts, NodeRequest};
use crate::session::{self, CommonOptions, MessagePrefixes, Session};
use crate::setup::{node_names, stop_hosts, sync};

const MESSAGE_PREFIXES: MessagePrefixes = MessagePrefixes { error: "", warning: "Warning: ", plain: "" };
/// The options that take a value, with their short forms.
const VALUE_OPTIONS: [(&str, &str); 5] = [
    ("--host", "-h"),
    ("--file", "-f"),
    ("--password", "-p"),
    ("--nodeid", "--nodeid"),
    ("--votes", "--votes"),
];
/// The other options, with their alternative names.
const FLAGS: [(&str, &str); 6] = [
    ("--ignore", "-i"),
    ("--sync", "--sync"),
    ("--activate", "--activate"),
    ("--noenable", "--nodisable"),
    ("--nounfence", "--nounfence"),
    ("--help", "--help"),
];

#[derive(Default)]
struct CommandLine {
    action: Option<&'static Action>,
    operands: Vec<String>,
    /// The options by their long names. A flag has an empty value.
    options: Vec<(&'static str, String)>,
}

impl CommandLine {
    fn parse(args: &[String]) -> Result<CommandLine> {
        let mut line = CommandLine::default();
        let mut rest = args.iter();
        while let Some(arg) = rest.next() {
            let (name, attached) = match (arg.split_once('='), arg.split_at_checked(2)) {
                _ if !arg.starts_with('-') => {
                    line.operands.push(arg.clone());
                    continue;
                }
                (Some((name, value)), _) if name.starts_with("--") => (name, Some(value)),
                (_, Some((name, value))) if name != "--" && !value.is_empty() => (name, Some(value)),
                _ => (arg.as_str(), None),
            };

            let is_named = |(long, other): &&(&str, &str)| name == *long || name == *other;
            if let Some((long, _)) = VALUE_OPTIONS.iter().find(is_named) {
                let value = attached.or_else(|| rest.next().map(String::as_str));
                line.options
                    .push((long, value.ok_or_else(|| format!("option {name} requires an argument"))?.into()));
            } else if let Some((long, _)) = FLAGS.iter().find(is_named).filter(|_| attached.is_none()) {
                line.options.push((long, String::new()));
            } else if let Some(action) = ACTIONS.iter().find(|action| action.name == name) {
                if let Some(first) = line.action.replace(action) {
                    return refuse(format!(
                        "{} and {name} cannot be combined; run ccs once for each",
                        first.name
                    ));
                }

                // As with getopt, the word after the action is its first argument, wherever the other operands are.
                let takes_value = action.syntax.starts_with(|c: char| c.is_ascii_uppercase());
                let first =
                    attached.or_else(|| takes_value.then(|| rest.next()).flatten().map(String::as_str));
                line.operands.splice(..0, first.map(str::to_owned));
            } else {
                return refuse(format!("option {name} is not supported; see `ccs --help`"));
            }
        }

        Ok(line)
    }

    fn value(&self, name: &str) -> Option<&str> {
        self.options.iter().rfind(|(option, _)| *option == name).map(|(_, value)| value.as_str())
    }

    fn has(&self, name: &str) -> bool {
        self.value(name).is_some()
    }

    fn host(&self) -> &str {
        self.value("--host").unwrap_or("localhost")
    }

    /// Rejects the options that the action would not use.
    fn check(&self) -> Result {
        let (syntax, handler) =
            self.action.map_or(("", None), |action| (action.syntax, Some(action.handler)));
        let is_specific = |name: &&str| ["--nodeid", "--votes", "--nounfence", "--noenable"].contains(name);
        if let Some(name) =
            self.options.iter().map(|(name, _)| *name).filter(is_specific).find(|name| !syntax.contains(name))
        {
            return refuse(format!("{name} does not apply to this action"));
        }

        let is_copy = matches!(handler, Some(Handler::SetConf));
        let changes_host =
            is_copy || matches!(handler, Some(Handler::Edit(_) | Handler::SetVersion)) && !self.has("--file");

        match () {
            () if handler.is_none() && !self.has("--sync") => Err(Error::Usage),
            () if syntax.is_empty() && !self.operands.is_empty() => Err(Error::Usage),
            () if self.has("--activate") && !self.has("--sync") && !changes_host => {
                refuse("--activate requires --sync")
            }
            () if is_copy != (self.has("--file") && self.has("--host")) => {
                refuse("--setconf requires both -f and -h; every other action takes only one of them")
            }
            () => Ok(()),
        }
    }
}

/// The state that an action edits or lists.
struct Context<'a> {
    conf: Draft,
    line: &'a CommandLine,
    report: &'a mut CommandReport,
}

fn open(text: &str) -> Result<Draft> {
    Ok(Draft::open(text).map_err(|problem| {
        format!("Cluster configuration file specified is not in a valid xml format: {problem}")
    })?)
}

/// The errors in `conf`, except those that a later step of the usual procedure removes.
fn problems(conf: &Draft) -> Vec<String> {
    let mut conf = conf.clone();
    let nodes = conf.cluster_mut().section("clusternodes");
    if nodes.children().next().is_none() {
        nodes.push(Element::new("clusternode").with("name", "placeholder").with("nodeid", "1"));
    }

    for node in nodes.children_mut() {
        node.section("fence").remove_children(|method| method.children().next().is_none());
    }

    let Ok(text) = conf.text() else { return Vec::new() };
    let found = ha_conf::parse(&text).and_then(|_| ha_conf::rm::read(&text)).err();
    found.into_iter().flatten().map(|problem| problem.message).collect()
}

/// Runs an action that edits or lists `text`. Returns the new text, if it differs.
fn apply(
    line: &CommandLine,
    handler: Handler,
    text: &str,
    report: &mut CommandReport,
) -> Result<Option<String>> {
    let mut context = Context { conf: open(text)?, line, report };
    let known = problems(&context.conf);
    let version = match handler {
        Handler::List(list) => return list(&mut context, &line.operands).map(|()| None),
        Handler::Edit(edit) => {
            edit(&mut context, &line.operands).map(|()| context.conf.version().saturating_add(1))?
        }
        _ => match &line.operands[..] {
            [word] => word.parse().map_err(|_| format!("invalid version '{word}': expected a number"))?,
            _ => return Err(Error::Usage),
        },
    };

    context.conf.set_version(version);
    let next = context.conf.text()?;

    for problem in problems(&context.conf)
        .into_iter()
        .filter(|problem| !known.contains(problem) && !line.has("--ignore"))
    {
        context.report.warn(format!("the cluster cannot use this file yet: {problem}"));
    }

    Ok(Some(next))
}

/// Applies a command line to `text` without access to any host, for the fuzzer. Returns the new text.
#[cfg(feature = "fuzzing")]
pub fn apply_offline(args: &[String], text: &str) -> Option<String> {
    let line = CommandLine::parse(args).ok()?;
    let handler = line
        .action
        .map(|action| action.handler)
        .filter(|handler| matches!(handler, Handler::Edit(_) | Handler::List(_)))?;

    apply(&line, handler, text, &mut CommandReport::default()).ok()?
}

/// One run of the command.
struct Ccs<'a> {
    line: &'a CommandLine,
    hosts: Hosts,
    report: &'a mut CommandReport,
}

impl Ccs<'_> {
    fn file(&self) -> Option<PathBuf> {
        self.line.value("--file").map(Into::into)
    }

    fn read(&self) -> Result<String> {
        match self.file() {
            Some(path) => Ok(conf_file::read(&path)?),
            None => self.hosts.inspect(self.line.host())?.conf.ok_or_else(|| {
                format!("{}: there is no cluster.conf; create one with --createcluster", self.line.host())
                    .into()
            }),
        }
    }

    /// Replaces the host's cluster.conf, which must still be `replaces`.
    fn send(&mut self, conf: String, replaces: Option<String>) -> Result {
        let host = self.line.host();
        if self.line.has("--activate") && !self.line.has("--sync") {
            let warnings: Vec<String> = self.hosts.call(host, &NodeRequest::Activate(conf))?;
            for warning in warnings {
                self.report.warn(warning);
            }

            return Ok(());
        }

        self.hosts.call(host, &NodeRequest::Install(Installation { conf, replaces, key: None, node: None }))
    }

    fn edit(&mut self, handler: Handler) -> Result {
        let _lock = self.file().map(|path| conf_file::lock(&path)).transpose()?;
        let (before, mut report) = (self.read()?, CommandReport::default());
        match (apply(self.line, handler, &before, &mut report)?, self.file()) {
            (Some(text), Some(path)) => session::write(&path, &text)?,
            (Some(text), None) => self.send(text, Some(before))?,
            (None, _) => {}
        }

        self.report.append(report);
        Ok(())
    }

    fn create(&mut self) -> Result {
        let [name] = &self.line.operands[..] else { return Err(Error::Usage) };
        let text = ha_conf::create(&NewClusterSpec { name: name.clone(), ..NewClusterSpec::default() })
            .map_err(|e| e.to_string())?;
        crate::error::refuse_all(problems(&open(&text)?))?;

        let refuse_existing = |path: &Path| match self.line.has("--ignore") {
            true => Ok(()),
            false => refuse(format!("{} already exists, use '-i' to override.", path.display())),
        };

        if let Some(path) = self.file() {
            if path.exists() {
                refuse_existing(&path)?;
            }
            return session::write(&path, &text);
        }

        let host = self.line.host();
        let facts = self.hosts.inspect(self.line.host())?;
        if let Some(cluster) = facts.cluster {
            return refuse(format!(
                "{host} is running cluster '{}'; stop it first with --stop",
                cluster.name
            ));
        }

        if facts.conf.is_some() {
            refuse_existing(Path::new("cluster.conf"))?;
            self.hosts.call::<()>(host, &NodeRequest::Destroy { cluster: None })?;
        }

        self.send(text, None)
    }

    fn set_conf(&mut self) -> Result {
        let (text, host) = (self.read()?, self.line.host());
        if !self.line.has("--ignore") {
            crate::error::refuse_all(problems(&open(&text)?))?;
        }

        let facts = self.hosts.inspect(host)?;
        if let Some(name) = facts.cluster_name().filter(|name| *name != crate::host::cluster_name(&text)) {
            return refuse(format!(
                "{host} belongs to cluster '{name}'; run `pcs cluster destroy` on it first"
            ));
        }

        self.send(text, facts.conf)
    }

    fn check_conf(&mut self) -> Result {
        let text = self.read()?;
        let names = node_names(&text)?;
        let expected = open(&text)?;
        let mut differences = Vec::new();

        for (name, facts) in names.iter().zip(self.hosts.inspect_all(&names)?) {
            let conf = facts.conf.and_then(|text| Draft::open(&text).ok());
            if conf.is_none_or(|conf| conf.cluster() != expected.cluster()) {
                differences.push(format!("Node: {name} does not match"));
            }
        }

        crate::error::refuse_all(differences)?;
        self.report.add_line("All nodes in sync.");
        Ok(())
    }

    /// Starts or stops the host or all nodes, and sets whether they start at boot.
    fn switch(&mut self, is_on: bool, all: bool) -> Result {
        if self.line.has("--file") && !all {
            return refuse("this action requires a host instead of a file");
        }

        let names = if all { node_names(&self.read()?)? } else { vec![self.line.host().to_owned()] };
        let facts = self.hosts.inspect_all(&names)?;

        if is_on {
            if let Some((name, _)) =
                names.iter().zip(&facts).find(|(_, host)| host.conf.is_none() || host.key.is_none())
            {
                return refuse(format!(
                    "{name} lacks cluster.conf or the cluster key; run ccs with --sync first"
                ));
            }
            self.hosts.run_all(&names, &NodeRequest::Start)?;
        } else {
            stop_hosts(&self.hosts, &names, &facts)?;
        }

        if !self.line.has("--noenable") {
            self.hosts.run_all(&names, &NodeRequest::Enable(is_on))?;
            if !is_on {
                self.report.warn("plinthd no longer starts at boot, and neither do its targets and sessions");
            }
        }

        for name in names.iter().filter(|_| all) {
            self.report.add_line(format!("{} {name}", if is_on { "Started" } else { "Stopped" }));
        }
        Ok(())
    }

    fn run(&mut self) -> Result {
        self.line.check()?;
        if self.line.has("--password") {
            self.report.warn(
                "the password is not used: there is no ricci, and hosts are reached through root's ssh",
            );
        }

        match self.line.action.map(|action| action.handler) {
            None => {}
            Some(handler @ (Handler::Edit(_) | Handler::List(_) | Handler::SetVersion)) => {
                self.edit(handler)?;
            }
            Some(Handler::Create) => self.create()?,
            Some(Handler::SetConf) => self.set_conf()?,
            Some(Handler::CheckConf) => self.check_conf()?,
            Some(Handler::Switch { is_on, all }) => self.switch(is_on, all)?,
        }

        if self.line.has("--sync") {
            let warnings = sync::distribute(&self.hosts, &self.read()?, self.line.has("--activate"))?;
            for warning in warnings {
                self.report.warn(warning);
            }
        }
        Ok(())
    }
}

/// Runs the command and returns its exit code.
pub fn run(args: &[String], t: &mut Terminal<'_>) -> i32 {
    let line = CommandLine::parse(args.get(1..).unwrap_or_default());
    if line.as_ref().is_ok_and(|line| line.has("--help")) {
        t.print(&table::usage());
        return 0;
    }

    let usage = line
        .as_ref()
        .ok()
        .and_then(|line| line.action)
        .map(|action| format!("Usage: ccs {} {}", action.name, action.syntax));

    let mut session = Session::new(t, CommonOptions::default(), MESSAGE_PREFIXES);
    let result =
        line.and_then(|line| Ccs { line: &line, hosts: session.hosts(), report: &mut session.report }.run());
    let code = session.finish(&result, &usage.unwrap_or_else(table::usage));
    if result == Err(Error::Usage) { 2 } else { code }
}
