//! `csync2`: copies changed configuration files to the other nodes, as SUSE's guides expect after `crm cluster init`.
//!
//! It uses `Hosts` instead of csync2's daemon and key. Each file has a version vector, so a node never overwrites a change that it has
//! not seen, even if it was down while the others synchronized.

use std::path::{Path, PathBuf};

use base::{SharedSort, shell_command};
use serde::de::DeserializeOwned;
use tool::getopt::{LongOption, OptionSpec};
use tool::{ParsedArgs, Terminal};

use crate::error::{Error, Result, refuse, refuse_all};
use crate::host::ToolRequest;
use crate::host::sync_config::{self, CONFIG_PATH, FileSelection};
use crate::host::sync_store::{FileVersion, Inventory, SyncRequest};
use crate::host::{Hosts, files};
use crate::session::Session;
use crate::setup::node_names;

const USAGE: &str = "Usage: csync2 [-v] [-r] {-x [-d] [PATH...] | -f PATH...}

Copy this node's changes to the files in /etc/csync2/csync2.cfg to the other cluster nodes.

Options:
  -x  Copy changed files, and propagate deletions
  -d  With -x, only show what would be done
  -f  Resolve a conflict in favor of this node; the next -x copies the file
  -r  Include the files below each PATH
  -v  Show each file that is copied or deleted
  -h  Print this help
";
const OPTIONS: OptionSpec =
    OptionSpec { short: "xdfrvh", long: &[LongOption::flag("help", 'h')], exact_only: &[] };

#[derive(Clone, Copy, PartialEq, Eq)]
enum SyncMode {
    Copy,
    DryRun,
    Force,
}

/// A run that sends the changes of one node to others.
struct FileSync<'a> {
    hosts: Hosts,
    source: &'a str,
    mode: SyncMode,
    progress: Vec<String>,
    errors: Vec<String>,
}

impl<'a> FileSync<'a> {
    fn new(hosts: Hosts, source: &'a str, mode: SyncMode) -> FileSync<'a> {
        FileSync { hosts, source, mode, progress: Vec::new(), errors: Vec::new() }
    }

    fn call<R: DeserializeOwned>(&self, host: &str, request: SyncRequest) -> Result<R> {
        self.hosts.call(host, &ToolRequest::SyncFiles(Box::new(request)))
    }

    fn scan(&self, host: &str, selection: &FileSelection) -> Result<Inventory> {
        self.call(host, SyncRequest::Scan(selection.clone()))
    }

    /// Synchronizes the files for which `is_requested` holds. A failed file or peer does not stop the others.
    fn run(
        &mut self,
        peers: &[String],
        selection: &FileSelection,
        is_requested: &dyn Fn(&Path) -> bool,
    ) -> Result {
        let mut reachable = Vec::new();
        for peer in peers {
            match self.merge_histories(peer, selection) {
                Ok(()) => reachable.push(peer),
                Err(error) => self.errors.extend(error.messages()),
            }
        }

        self.advance_first_versions(selection, is_requested)?;

        // A peer accepts only the files that its csync2.cfg includes, so that file comes first.
        let mut own: Vec<_> = self.scan(self.source, selection)?.into_iter().collect();
        own.shared_sort_by_key(|(path, _)| path != Path::new(CONFIG_PATH));

        for peer in reachable {
            let mut others = match self.scan(peer, selection) {
                Ok(inventory) => inventory,
                Err(error) => {
                    self.errors.extend(error.messages());
                    continue;
                }
            };
            for (path, own) in own.clone().into_iter().filter(|(path, _)| is_requested(path)) {
                let result = match (own, others.remove(&path).transpose()) {
                    (Ok(own), Ok(other)) => self.sync_file(peer, &path, own, other.unwrap_or_default()),
                    (Err(reason), _) => refuse(format!("{}: {reason}", self.source)),
                    (_, Err(reason)) => refuse(format!("{peer}: {reason}")),
                };
                self.errors.extend(result.err().map(|error| format!("{}: {error}", path.display())));
            }
        }

        refuse_all(std::mem::take(&mut self.errors))
    }

    /// Adds the history of the peer's identical files to the source's. This precedes all updates, so every peer gets the full history.
    fn merge_histories(&self, peer: &str, selection: &FileSelection) -> Result {
        let others = self.scan(peer, selection)?;
        for (path, own) in self.scan(self.source, selection)? {
            if let (Ok(old), Some(Ok(other))) = (own, others.get(&path)) {
                let new = old.merged(other);
                if old.digest == other.digest && new != old {
                    self.call::<()>(self.source, SyncRequest::Update { path, old, new, content: None })?;
                }
            }
        }

        Ok(())
    }

    /// Counts a change for each new file of the source. A peer that has received the file then differs from one that has created it.
    fn advance_first_versions(
        &self,
        selection: &FileSelection,
        is_requested: &dyn Fn(&Path) -> bool,
    ) -> Result {
        for (path, version) in self.scan(self.source, selection)? {
            if let Some(other) = version.ok().filter(|version| version.is_first() && is_requested(&path)) {
                self.call::<()>(self.source, SyncRequest::Supersede { path, other })?;
            }
        }
        Ok(())
    }

    fn sync_file(&mut self, peer: &str, path: &Path, own: FileVersion, other: FileVersion) -> Result {
        let source = self.source;
        let name = path.display();
        let update = |old, new, content| SyncRequest::Update { path: path.into(), old, new, content };

        // A deletion conflicts with a file that the peer has never received, because that may be the only copy.
        let exists = own.digest.is_some();
        if own.digest == other.digest {
            if own.supersedes(&other) {
                self.call::<()>(peer, update(other, own, None))?;
            }
        } else if self.mode == SyncMode::Force {
            self.call::<()>(source, SyncRequest::Supersede { path: path.into(), other })?;
        } else if own.supersedes(&other) && (exists || !other.is_first()) {
            self.progress
                .push(format!("{} {name} on {peer} ...", if exists { "Updating" } else { "Deleting" }));
            if self.mode == SyncMode::Copy {
                let content =
                    exists.then(|| self.call(source, SyncRequest::Read(path.into()))).transpose()?;
                self.call::<()>(peer, update(other, own, content))?;
            }
        } else if other.supersedes(&own) {
            self.progress.push(format!("Skipping {name}: {peer} has a newer version; run `csync2 -x` there"));
        } else {
            return refuse(format!(
                "{source} and {peer} have conflicting versions; on the node with the right one, run `{}` and `csync2 -x`",
                shell_command!("csync2 -f {}", name)
            ));
        }

        Ok(())
    }
}

/// The other nodes in this host's cluster.conf.
fn peers(t: &Terminal<'_>) -> Result<Vec<String>> {
    let Some(text) = files::read_conf(&t.root)? else { return refuse("this host is not in a cluster") };
    let hosts = Hosts::new(t);
    Ok(node_names(&text)?.into_iter().filter(|name| !hosts.is_local(name)).collect())
}

/// Creates csync2.cfg, and copies the files to the other nodes.
pub fn init(session: &Session) -> Result {
    let peers = peers(session.t)?;
    sync_config::create(&session.t.root)?;
    copy_files(session, &session.hosts().local_name(), &peers)
}

/// Copies the files of `member` to this host, which has just joined the cluster.
pub fn join(session: &Session, member: &str) -> Result {
    copy_files(session, member, &[session.hosts().local_name()])
}

/// Copies the files of `source` to `peers`, if `source` has a csync2.cfg.
fn copy_files(session: &Session, source: &str, peers: &[String]) -> Result {
    let mut sync = FileSync::new(session.hosts(), source, SyncMode::Copy);
    let selection: Option<FileSelection> = sync.call(source, SyncRequest::ReadConfig)?;
    selection.map_or(Ok(()), |selection| sync.run(peers, &selection, &|_| true))
}

fn synchronize(args: &ParsedArgs, t: &mut Terminal<'_>) -> Result {
    let mode = match ['x', 'd', 'f'].map(|letter| args.has(letter)) {
        [true, false, false] => SyncMode::Copy,
        [true, true, false] => SyncMode::DryRun,
        [false, false, true] if !args.operands.is_empty() => SyncMode::Force,
        _ => return Err(Error::Usage),
    };

    let Some(selection) = sync_config::read(&t.root)? else {
        return refuse(format!("{CONFIG_PATH} does not exist; create it with `crm cluster init csync2`"));
    };

    let absolute = |path: &String| std::path::absolute(path).map_err(files::io_error(path.as_ref()));
    let operands: Vec<PathBuf> = args.operands.iter().map(absolute).collect::<Result<_>>()?;
    let covers = |operand: &Path, path: &Path| path == operand || args.has('r') && path.starts_with(operand);
    let hosts = Hosts::new(t);
    let source = hosts.local_name();
    let mut sync = FileSync::new(hosts, &source, mode);
    let known = sync.scan(&source, &selection)?;
    if let Some(operand) = operands.iter().find(|operand| !known.keys().any(|path| covers(operand, path))) {
        return refuse(format!(
            "{} is not a file that {CONFIG_PATH} includes; for a directory, add -r",
            operand.display()
        ));
    }

    let is_requested =
        |path: &Path| operands.is_empty() || operands.iter().any(|operand| covers(operand, path));
    let result = sync.run(&peers(t)?, &selection, &is_requested);

    for line in sync.progress.iter().filter(|_| args.has('v') || args.has('d')) {
        t.print_stderr(&format!("{}\n", base::text::escape_unprintable(line)));
    }
    result
}

/// Runs `csync2`. Like the original, it reports on standard error.
pub fn run(args: &[String], t: &mut Terminal<'_>) -> i32 {
    let args = ParsedArgs::read(args, &OPTIONS, t).unwrap_or_default();
    if args.has('h') {
        t.print(USAGE);
        return 0;
    }

    let errors = match synchronize(&args, t) {
        Ok(()) => Vec::new(),
        Err(Error::Usage) => {
            t.print_stderr(USAGE);
            return 1;
        }
        Err(error) => error.messages(),
    };

    for error in &errors {
        t.print_stderr(&format!("ERROR: {error}\n"));
    }

    if args.has('v') || !errors.is_empty() {
        t.print_stderr(&format!("Finished with {} errors.\n", errors.len()));
    }

    i32::from(!errors.is_empty())
}
