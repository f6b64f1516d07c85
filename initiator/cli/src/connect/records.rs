//! Decides which node records a host needs, and writes them.
//!
//! A discovery replaces the records of the interfaces that it uses, which erases their secrets. These records therefore name
//! an interface of their own. Its file names no transport, so that no discovery uses it. The file must exist, because open-iscsi
//! reads it for `-m session -r`.

use std::collections::BTreeMap;
use std::fmt;

use anyhow::{Context as _, Result, bail, ensure};
use initiator_core::records::iface::DEFAULT;
use initiator_core::records::node::AuthSettings;
use initiator_core::records::value::{AuthMethod, BoundedString, Startup, Switch};
use initiator_core::records::{IfaceRecord, NodeRecord};
use initiator_engine::api::{Account, SessionView};
use initiator_engine::local::db::{Database, StoredNode};

use super::ConnectRequest;

const IFACE: &str = "plinth";
/// All portals of a pool have this tag.
const PORTAL_GROUP: i32 = 1;
/// How long I/O waits at least for a lost session, in seconds.
const REPLACEMENT_TIMEOUT_MIN: i32 = 120;

/// An address of a target.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Portal {
    /// An address or a name. An IPv6 address has no brackets.
    pub host: String,
    /// The TCP port.
    pub port: u16,
}

impl Portal {
    pub(super) fn of(record: &NodeRecord) -> Portal {
        Portal { host: record.conn.address.to_string(), port: u16::try_from(record.conn.port).unwrap_or(0) }
    }
}

impl fmt::Display for Portal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Portal { host, port } = self;
        if host.contains(':') { write!(f, "[{host}]:{port}") } else { write!(f, "{host}:{port}") }
    }
}

/// A target with all of its portals.
#[derive(Clone, Debug)]
pub struct Target {
    /// Its iSCSI name.
    pub name: String,
    /// Its portals.
    pub portals: Vec<Portal>,
}

/// How the host authenticates.
#[derive(Debug)]
pub enum Chap {
    /// As in its records. A new target gets the account that this user has in another record.
    Stored(Option<String>),
    /// With this account.
    Account(Account),
    /// Not at all.
    None,
}

/// The changes to the record database.
#[derive(Debug, Default)]
pub struct Plan {
    /// The records that get a session.
    logins: Vec<NodeRecord>,
    /// Records that a running session still needs, but that the next boot does not use.
    superseded: Vec<NodeRecord>,
    obsolete: Vec<StoredNode>,
}

/// Whether the session leads to the record's portal in a way that makes a login unnecessary.
pub fn is_same_path(record: &NodeRecord, session: &SessionView) -> bool {
    let iface = &session.connect.iface;
    is_at_portal(record, session) && (*iface == *record.iface.name || (is_own(record) && iface == DEFAULT))
}

fn is_at_portal(record: &NodeRecord, session: &SessionView) -> bool {
    let connect = &session.connect;

    connect.target.as_ref().is_some_and(|target| target.eq_ignore_ascii_case(&record.name))
        && Portal::of(record) == Portal { host: connect.host.clone(), port: connect.port }
}

fn is_own(record: &NodeRecord) -> bool {
    &*record.iface.name == IFACE
}

/// Whether the administrator has bound the record to a network interface.
fn is_bound(record: &NodeRecord) -> bool {
    ![IFACE, DEFAULT].contains(&&*record.iface.name)
}

fn bounded<const N: usize>(text: &str, what: &str) -> Result<BoundedString<N>> {
    BoundedString::new(text).map_err(|expected| anyhow::anyhow!("invalid {what}: expected {expected}"))
}

impl Plan {
    pub fn read(db: &Database, request: &ConnectRequest, sessions: &[SessionView]) -> Result<Plan> {
        let stored = db.nodes(None)?.readable;
        let template = db.config()?.node;

        let targets =
            if request.targets.is_empty() { known_targets(&stored) } else { request.targets.clone() };
        ensure!(
            !targets.is_empty(),
            "this host has not been connected to a pool yet; run the command that `plinth host show HOST` prints on a \
             storage node"
        );

        let mut plan = Plan::default();
        for target in &targets {
            let auth = authentication(&request.chap, target, &stored)?;
            let existing =
                Vec::from_iter(stored.iter().filter(|old| old.node.name.eq_ignore_ascii_case(&target.name)));
            plan.add_target(target, &existing, &template, &auth, sessions)?;
        }

        for record in &plan.logins {
            db.check_node(record)?;
        }
        Ok(plan)
    }

    fn add_target(
        &mut self,
        target: &Target,
        existing: &[&StoredNode],
        template: &NodeRecord,
        auth: &AuthSettings,
        sessions: &[SessionView],
    ) -> Result<()> {
        for portal in &target.portals {
            let here = || existing.iter().map(|old| &old.node).filter(|old| Portal::of(old) == *portal);
            let mut records = Vec::from_iter(here().filter(|old| is_bound(old)).cloned());

            if records.is_empty() {
                let model = here().find(|old| is_own(old)).or_else(|| here().next());
                records.push(own_record(model.unwrap_or(template), target, portal)?);
            }
            self.logins
                .extend(records.into_iter().map(|record| configured(record, auth, Startup::Automatic)));
        }

        for old in existing.iter().filter(|old| !is_bound(&old.node)) {
            let is_rewritten = |new: &NodeRecord| {
                (&new.name, &new.iface.name) == (&old.node.name, &old.node.iface.name)
                    && Portal::of(new) == Portal::of(&old.node)
            };
            let is_used = |session: &SessionView| {
                is_at_portal(&old.node, session) && session.connect.iface == *old.node.iface.name
            };

            if self.logins.iter().any(is_rewritten) {
                continue;
            }
            if sessions.iter().any(is_used) {
                self.superseded.push(configured(old.node.clone(), auth, Startup::Manual));
            } else {
                self.obsolete.push((*old).clone());
            }
        }
        Ok(())
    }

    pub fn logins(&self) -> impl Iterator<Item = &NodeRecord> {
        self.logins.iter()
    }

    pub fn has_several_paths(&self) -> bool {
        self.logins().any(|record| self.logins().filter(|other| other.name == record.name).count() > 1)
    }

    pub fn write(&self, db: &Database) -> Result<()> {
        let lock = db.lock()?;

        db.write_iface(
            &lock,
            &IfaceRecord { name: bounded(IFACE, "interface name")?, ..IfaceRecord::default() },
        )?;
        for stored in &self.obsolete {
            db.remove_node(&lock, stored)?;
        }
        for record in self.superseded.iter().chain(&self.logins) {
            // Writing a tagged record removes an untagged one at the same portal.
            db.write_node(&lock, &NodeRecord { tpgt: PORTAL_GROUP, ..record.clone() })?;
        }

        Ok(db.commit(lock)?)
    }
}

/// The targets that an earlier request has connected.
pub fn known_targets(stored: &[StoredNode]) -> Vec<Target> {
    let mut portals: BTreeMap<String, Vec<Portal>> = BTreeMap::new();
    for record in stored.iter().map(|old| &old.node) {
        if is_own(record) && record.starts(Startup::Automatic) {
            portals.entry(record.name.to_string()).or_default().push(Portal::of(record));
        }
    }

    portals.into_iter().map(|(name, portals)| Target { name, portals }).collect()
}

fn authentication(chap: &Chap, target: &Target, stored: &[StoredNode]) -> Result<AuthSettings> {
    let user = match chap {
        Chap::Stored(user) => user,
        Chap::None => return Ok(AuthSettings::default()),
        Chap::Account(Account { user, secret }) => {
            return Ok(AuthSettings {
                authmethod: AuthMethod::Chap,
                username: bounded(user, "host name")?,
                password: bounded(secret, "secret")?,
                ..AuthSettings::default()
            });
        }
    };

    let is_target = |record: &NodeRecord| record.name.eq_ignore_ascii_case(&target.name);
    let is_user = |record: &NodeRecord| user.as_deref() == Some(&*record.session.auth.username);

    // The secret of another vendor's target must not be sent to this one.
    let candidates = stored.iter().map(|old| &old.node).filter(|old| match (is_target(old), is_own(old)) {
        (true, true) => user.is_none() || is_user(old),
        (false, false) => false,
        _ => is_user(old),
    });

    match candidates.max_by_key(|old| (is_target(old), is_own(old))) {
        Some(record) => Ok(record.session.auth.clone()),
        None => bail!(
            "this host has no secret for {}; pass it with --secret-stdin, or use --no-chap if the host has none",
            target.name
        ),
    }
}

fn own_record(model: &NodeRecord, target: &Target, portal: &Portal) -> Result<NodeRecord> {
    let NodeRecord { discovery_address, discovery_port, discovery_type, .. } = NodeRecord::default();
    let mut record = NodeRecord { discovery_address, discovery_port, discovery_type, ..model.clone() };

    record.name = bounded(&target.name, "target name")?;
    record.tpgt = PORTAL_GROUP;
    record.iface.name = bounded(IFACE, "interface name")?;
    record.conn.address = bounded(&portal.host, "portal").with_context(|| target.name.clone())?;
    record.conn.port = portal.port.into();
    Ok(record)
}

fn configured(mut record: NodeRecord, auth: &AuthSettings, startup: Startup) -> NodeRecord {
    let chap_algs = record.session.auth.chap_algs.clone();
    record.session.auth = AuthSettings { chap_algs, ..auth.clone() };
    record.leading_login = Switch::No;

    // The system may be running from the disks of such a record.
    if !record.starts(Startup::OnBoot) {
        record.startup = startup;
        record.conn.startup = Startup::Manual;
    }

    // A negative timeout waits forever.
    if (0..REPLACEMENT_TIMEOUT_MIN).contains(&record.session.replacement_timeout) {
        record.session.replacement_timeout = REPLACEMENT_TIMEOUT_MIN;
    }
    record
}
