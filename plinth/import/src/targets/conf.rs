//! A model of targets.conf, and its conversion to text.

use std::collections::BTreeMap;

use target_cli::texts::quoted;
use target_config::config::{ALLOW_IN_USE, AccountConf, LocatedValue, StoreConf, TargetConf, TargetsConf};

/// Options that can occur only once.
pub type SingleOptions = BTreeMap<String, String>;
/// Options that can be repeated, in order.
pub type RepeatedOptions = Vec<(&'static str, String)>;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TargetsConfModel {
    pub options: SingleOptions,
    pub portals: Vec<String>,
    /// Passwords by user.
    pub accounts: BTreeMap<String, String>,
    pub discovery: ChapUsers,
    pub targets: BTreeMap<String, TargetSection>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ChapUsers {
    pub incoming: Vec<String>,
    pub outgoing: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TargetSection {
    pub options: SingleOptions,
    pub users: ChapUsers,
    /// If both this and `names` are empty, no initiator is admitted.
    pub addresses: Vec<String>,
    pub names: Vec<String>,
    pub luns: BTreeMap<u64, LunSection>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LunSection {
    pub path: String,
    pub is_direct: bool,
    pub options: SingleOptions,
    pub lines: RepeatedOptions,
}

pub fn set(options: &mut SingleOptions, name: &str, value: impl Into<String>) {
    options.insert(name.into(), value.into());
}

fn texts(values: &[LocatedValue]) -> Vec<String> {
    values.iter().map(|value| value.text.clone()).collect()
}

/// All users with a password, in the order in which tgt creates their accounts.
pub fn logins(conf: &TargetsConf) -> impl Iterator<Item = &AccountConf> {
    let target_accounts =
        conf.targets.values().flat_map(|target| target.incoming.iter().chain(&target.outgoing));
    conf.accounts
        .iter()
        .chain(&conf.incoming_discovery)
        .chain(&conf.outgoing_discovery)
        .chain(target_accounts)
}

impl TargetsConfModel {
    pub fn of(parsed: &TargetsConf) -> TargetsConfModel {
        let mut conf = TargetsConfModel { portals: texts(&parsed.portals), ..TargetsConfModel::default() };
        conf.options.extend(parsed.isns.iter().map(|(name, value)| (name.clone(), value.text.clone())));
        conf.options.extend(parsed.control_port.map(|port| ("control-port".into(), port.to_string())));
        conf.options.extend(parsed.ignore_errors.then(|| ("ignore-errors".into(), "yes".into())));

        for login in logins(parsed) {
            conf.accounts.entry(login.user.clone()).or_insert_with(|| login.password.clone());
        }

        conf.discovery = ChapUsers::of(&parsed.incoming_discovery, parsed.outgoing_discovery.as_ref());
        conf.targets =
            parsed.targets.iter().map(|(name, target)| (name.clone(), TargetSection::of(target))).collect();
        conf
    }

    pub fn text(&self) -> String {
        let mut out = String::new();
        for (name, value) in self.options.iter() {
            push_directive(&mut out, 0, name, value);
        }

        for portal in self.portals.iter() {
            push_directive(&mut out, 0, "portal", portal);
        }

        let bound = || {
            self.targets
                .values()
                .map(|target| &target.users)
                .chain([&self.discovery])
                .flat_map(ChapUsers::all)
        };

        for (user, password) in &self.accounts {
            if password.contains(char::is_whitespace) || bound().all(|bound_user| bound_user != user) {
                push_directive(&mut out, 0, "account", &format!("{user} {password}"));
            }
        }

        self.write_users(&mut out, 0, &self.discovery, ["incomingdiscoveryuser", "outgoingdiscoveryuser"]);
        for (name, target) in &self.targets {
            out += &format!("\n<target {name}>\n");
            for (name, value) in target.options.iter() {
                push_directive(&mut out, 1, name, value);
            }

            self.write_users(&mut out, 1, &target.users, ["incominguser", "outgoinguser"]);
            for rule in target.addresses.iter() {
                push_directive(&mut out, 1, "initiator-address", rule);
            }

            for rule in target.names.iter() {
                push_directive(&mut out, 1, "initiator-name", rule);
            }

            if target.addresses.is_empty() && target.names.is_empty() {
                push_directive(&mut out, 1, "initiator-address", "none");
            }

            for (lun, unit) in target.luns.iter() {
                unit.write(&mut out, *lun);
            }

            out += "</target>\n";
        }

        out
    }

    /// Writes each password on the same line as its user, if possible. A stock tgt-admin does not know the `account` directive. If the
    /// password appeared only there, tgt-admin would set up the target without a password.
    fn write_users(
        &self,
        out: &mut String,
        depth: usize,
        users: &ChapUsers,
        [incoming, outgoing]: [&str; 2],
    ) {
        let directives = users
            .incoming
            .iter()
            .map(|user| (incoming, user))
            .chain(users.outgoing.iter().map(|user| (outgoing, user)));
        for (directive, user) in directives {
            match self.accounts.get(user).filter(|password| !password.contains(char::is_whitespace)) {
                Some(password) => push_directive(out, depth, directive, &format!("{user} {password}")),
                None => push_directive(out, depth, directive, user),
            }
        }
    }
}

impl ChapUsers {
    fn of(incoming: &[AccountConf], outgoing: Option<&AccountConf>) -> ChapUsers {
        ChapUsers {
            incoming: incoming.iter().map(|login| login.user.clone()).collect(),
            outgoing: outgoing.map(|login| login.user.clone()),
        }
    }

    pub fn all(&self) -> impl Iterator<Item = &String> {
        self.incoming.iter().chain(&self.outgoing)
    }
}

impl TargetSection {
    pub fn of(parsed: &TargetConf) -> TargetSection {
        let mut options: SingleOptions =
            parsed.keys.iter().map(|(name, value)| (name.clone(), value.text.clone())).collect();
        options.extend(parsed.tid.map(|tid| ("controller_tid".into(), tid.to_string())));

        let is_open = parsed.addresses.is_empty() && parsed.names.is_empty() && !parsed.closed;
        TargetSection {
            options,
            users: ChapUsers::of(&parsed.incoming, parsed.outgoing.as_ref()),
            addresses: if is_open { vec!["ALL".into()] } else { texts(&parsed.addresses) },
            names: texts(&parsed.names),
            luns: parsed.stores.iter().map(|store| (store.lun, LunSection::of(store))).collect(),
        }
    }

    /// Describes the number of LUNs and which initiators are admitted.
    pub fn summary(&self) -> String {
        let rules = [self.addresses.join(", "), self.names.join(", ")];
        let rules: Vec<&str> = rules.iter().map(String::as_str).filter(|rules| !rules.is_empty()).collect();
        let initiators = match rules[..] {
            [] => "no initiators".into(),
            ["ALL"] => "all initiators".into(),
            _ => rules.join(" as "),
        };

        let has_chap = !self.users.incoming.is_empty()
            || self.options.contains_key(target_config::initiator_access::ACCOUNTS_PARAMETER);
        let units = if self.luns.len() == 1 { "LUN" } else { "LUNs" };
        format!("{} {units}, for {initiators}{}", self.luns.len(), if has_chap { ", with CHAP" } else { "" })
    }
}

impl LunSection {
    fn of(store: &StoreConf) -> LunSection {
        let directives = [
            ("bs-type", &store.bs_type),
            ("bsopts", &store.bsopts),
            ("bsoflags", &store.bsoflags),
            ("block-size", &store.block_size),
            ("write-cache", &store.write_cache),
        ];

        let directives = directives.into_iter().filter_map(|(name, value)| Some((name, value.as_ref()?)));
        let all = directives.chain(store.parameters.iter().map(|(name, value)| (*name, value)));
        let mut options: SingleOptions = all.map(|(name, value)| (name.into(), value.text.clone())).collect();
        options.extend(store.allow_in_use.then(|| (ALLOW_IN_USE.into(), "yes".into())));
        options.extend(store.create.map(|bytes| ("create".into(), bytes.to_string())));

        let mut lines: RepeatedOptions =
            store.mode_pages.iter().map(|page| ("mode_page", page.text.clone())).collect();

        // `params` are applied last, so they override directives of the same name.
        for word in store.raw.iter().flat_map(|value| value.text.split(',')).filter(|word| !word.is_empty()) {
            match word
                .split_once('=')
                .filter(|(name, _)| target_config::lun_params::LunParameter::find(name).is_some())
            {
                Some((name, value)) => set(&mut options, name, value),
                None => lines.push(("params", word.into())),
            }
        }

        LunSection { path: store.path.clone(), is_direct: store.direct, options, lines }
    }

    fn write(&self, out: &mut String, lun: u64) {
        let kind = if self.is_direct { "direct-store" } else { "backing-store" };
        *out += &format!("    <{kind} {}>\n", quote_value(&self.path));
        push_directive(out, 2, "lun", &lun.to_string());

        for (name, value) in self.options.iter() {
            push_directive(out, 2, name, value);
        }

        for (name, value) in self.lines.iter() {
            push_directive(out, 2, name, value);
        }

        *out += &format!("    </{kind}>\n");
    }
}

fn quote_value(text: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "/._-:,@+".contains(c);
    // Escape control characters, so that a value cannot start a new line.
    if !text.is_empty() && text.chars().all(is_plain) {
        text.into()
    } else {
        quoted(&base::text::escape_unprintable(text))
    }
}

fn push_directive(out: &mut String, depth: usize, name: &str, text: &str) {
    *out += &format!("{}{name} {}\n", "    ".repeat(depth), quote_value(text));
}
