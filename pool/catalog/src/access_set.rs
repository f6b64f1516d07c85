//! The hosts and tokens of one pool, in a form that does not depend on where they are stored.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::{Catalog, Change, Extension, Host, Role, Secret, Stamp, Token, TokenScope, TokenTerms};

/// Everything about a host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HostRecord {
    /// See [`Host::initiators`].
    pub initiators: BTreeSet<String>,
    /// See [`Host::groups`].
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub groups: BTreeSet<String>,
    /// See [`Host::secret`]. Only an explicit null turns CHAP off.
    #[serde(deserialize_with = "Option::deserialize")]
    pub secret: Option<Secret>,
    /// The secrets that stay valid during a planned rotation.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub old_secrets: BTreeSet<Secret>,
}

impl HostRecord {
    pub(crate) fn host(&self) -> Host {
        Host { initiators: self.initiators.clone(), groups: self.groups.clone(), secret: self.secret.clone() }
    }

    /// Whether everyone who could log in as `initiator` with the record `old` still can.
    pub(crate) fn admits_all_of(&self, old: &HostRecord, initiator: &str) -> bool {
        let is_valid =
            |secret: &Secret| self.secret.as_ref() == Some(secret) || self.old_secrets.contains(secret);
        let keeps_secrets = old.secret.is_some() && old.secret.iter().chain(&old.old_secrets).all(is_valid);

        self.initiators.contains(initiator) && (self.secret.is_none() || keeps_secrets)
    }
}

/// Everything about a token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TokenRecord {
    /// See [`Token::digest`].
    pub digest: [u8; 32],
    /// Its role.
    pub role: Role,
    /// Its scope.
    pub scope: TokenScope,
    /// Its terms.
    pub terms: TokenTerms,
}

impl TokenRecord {
    pub(crate) fn token(&self) -> Token {
        Token { digest: self.digest, role: self.role }
    }

    /// The record that a pool would store. One of format 1 takes only tokens without limits, and does not know that they are
    /// cluster-wide.
    pub(crate) fn for_format(&self, has_format_2: bool) -> Option<TokenRecord> {
        let scope =
            TokenScope { is_cluster_wide: self.scope.is_cluster_wide && has_format_2, ..self.scope.clone() };

        (has_format_2 || scope == TokenScope::default()).then(|| TokenRecord { scope, ..self.clone() })
    }
}

/// The hosts and tokens of one pool, by name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct AccessSet {
    /// The hosts.
    pub hosts: BTreeMap<String, HostRecord>,
    /// The tokens.
    pub tokens: BTreeMap<String, TokenRecord>,
}

impl AccessSet {
    pub(crate) fn is_empty(&self) -> bool {
        self.hosts.is_empty() && self.tokens.is_empty()
    }

    /// The host that has an initiator.
    pub fn host_of(&self, initiator: &str) -> Option<(&String, &HostRecord)> {
        self.hosts.iter().find(|(_, host)| host.initiators.contains(initiator))
    }

    /// The names of the hosts and groups.
    pub(crate) fn names(&self) -> BTreeSet<&String> {
        self.hosts.iter().flat_map(|(name, host)| host.groups.iter().chain([name])).collect()
    }

    /// Adds the hosts whose names, initiators and groups conflict with nothing in this set.
    pub(crate) fn add_free_hosts(&mut self, hosts: &BTreeMap<String, HostRecord>) {
        let names = self.names();
        let initiators: BTreeSet<&String> = self.hosts.values().flat_map(|host| &host.initiators).collect();
        let is_free = |(name, host): &(&String, &HostRecord)| {
            !names.contains(name)
                && !host.initiators.iter().any(|initiator| initiators.contains(initiator))
                && !host.groups.iter().any(|group| self.hosts.contains_key(group))
        };

        let free =
            Vec::from_iter(hosts.iter().filter(is_free).map(|(name, host)| (name.clone(), host.clone())));
        self.hosts.extend(free);
    }

    /// Adds the hosts and tokens that conflict with nothing in this set. No added host gets a volume.
    pub(crate) fn add_free(&mut self, other: &AccessSet, has_format_2: bool) {
        // The two sets may mean different machines by a group's name, and its mappings would pass to them.
        let names = self.names();
        let mut hosts = other.hosts.clone();
        hosts.retain(|_, host| !host.groups.iter().any(|group| names.contains(group)));

        self.add_free_hosts(&hosts);

        for (name, token) in &other.tokens {
            if let Some(token) = token.for_format(has_format_2) {
                self.tokens.entry(name.clone()).or_insert(token);
            }
        }
    }

    pub(crate) fn digest(&self) -> String {
        // Encoding fails only for a map whose keys are not text.
        let encoded = serde_json::to_vec(self);
        debug_assert!(encoded.is_ok());

        base::hex::encode(&Sha256::digest(encoded.unwrap_or_default()))
    }

    /// The old secrets and the tokens' terms, as a catalog stores them.
    pub(crate) fn extensions(&self) -> BTreeSet<Extension> {
        let old_secrets = self.hosts.iter().flat_map(|(name, host)| {
            host.old_secrets.iter().filter_map(|secret| {
                let successor = host.secret.clone()?;
                Some(Extension::OldSecret { host: name.clone(), secret: secret.clone(), successor })
            })
        });
        let with_terms = self.tokens.values().filter(|token| token.terms != TokenTerms::default());

        old_secrets
            .chain(with_terms.map(|token| Extension::TokenTerms(token.digest, token.terms.clone())))
            .collect()
    }

    /// A catalog without volumes, which applies the same rules as a pool's.
    pub fn to_catalog(&self) -> Catalog {
        let mut catalog = Catalog { extensions: self.extensions(), ..Catalog::default() };
        catalog.hosts.extend(self.hosts.iter().map(|(name, host)| (name.clone(), host.host())));

        for (name, token) in &self.tokens {
            let scope = Some(token.scope.clone()).filter(|scope| *scope != TokenScope::default());
            catalog.apply(Change::Token(name.clone(), Some(token.token())));
            catalog.apply(Change::TokenScope(name.clone(), scope));
        }

        catalog
    }
}

impl Catalog {
    pub(crate) fn stamp(&self) -> Option<&Stamp> {
        self.extensions.iter().find_map(|extension| match extension {
            Extension::AccessStamp(stamp) => Some(stamp),
            _ => None,
        })
    }

    pub(crate) fn replace_stamp(&self, new: Stamp) -> Vec<Change> {
        if self.stamp() == Some(&new) {
            return Vec::new();
        }

        let removal = self.stamp().map(|old| Change::Extension(Extension::AccessStamp(old.clone()), false));
        removal.into_iter().chain([Change::Extension(Extension::AccessStamp(new), true)]).collect()
    }

    /// The pool's hosts and tokens.
    pub fn access_set(&self) -> AccessSet {
        let host = |(name, host): (&String, &Host)| {
            let Host { initiators, groups, secret } = host.clone();
            let old_secrets = self.old_secrets(name).cloned().collect();

            (name.clone(), HostRecord { initiators, groups, secret, old_secrets })
        };
        let token = |(name, &Token { digest, role }): (&String, &Token)| {
            let scope = self.token_scopes.get(name).cloned().unwrap_or_default();

            (name.clone(), TokenRecord { digest, role, scope, terms: self.token_terms(&digest) })
        };

        AccessSet {
            hosts: self.hosts.iter().map(host).collect(),
            tokens: self.tokens.iter().map(token).collect(),
        }
    }
}
