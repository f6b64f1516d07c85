//! A cluster's certificate authority (CA), and the server certificates that it issues.
//!
//! Each host creates a root before it knows its cluster, and clients may trust that root already. The nodes therefore merge their
//! roots instead of choosing one. The oldest root signs the server certificates, and each further root cross-signs the previous
//! one, so a client that trusts any of them accepts every node. The chain is linear because OpenSSL tries only one path.
//!
//! A root is valid only for the cluster's [`Scope`]. If the cluster gets a new name, each root signs itself again with a wider scope.
//! Its key and subject stay the same, so a client with the earlier certificate still accepts the earlier names.
//!
//! The roots of release 0.4 are valid for any site, and the clients that trust them are out of reach. [`Authority::restrict`] therefore
//! lets them cross-sign a new root, for the cluster's scope only, and destroys their keys.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context as _, Result};
use base::SharedSort;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyPair, KeyUsagePurpose,
};
use serde::{Deserialize, Serialize};

use super::scope::Scope;
use crate::tls::KeyedChain;
use crate::token;

/// rustls follows at most six intermediate certificates.
const ROOTS_MAX: usize = 5;
const DAY_S: u64 = 86_400;
/// Apple's systems reject a server certificate that is valid for more than 825 days.
const LIFETIME_S: u64 = 800 * DAY_S;
const RENEWAL_AGE_S: u64 = 700 * DAY_S;
/// How far a client's clock may be behind.
const BACKDATING_S: u64 = 7 * DAY_S;

/// A self-signed CA certificate, which never expires.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RootCertificate {
    created_s: u64,
    /// The common name, which is unique.
    name: String,
    /// The key, and its first certificate.
    pem: KeyedChain,
}

/// A root's latest certificate.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct ScopedCertificate {
    /// How often the root has signed itself again.
    revision: u64,
    scope: Scope,
    pem: String,
}

/// Connects a root to the roots that it has succeeded. It cannot be issued again, because their keys are gone.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Succession {
    /// Starts with the successor's cross-signed certificate.
    chain: String,
    /// The certificates that clients had been given.
    former_roots: Vec<String>,
}

fn parameters(common_name: &str, subject_names: Vec<String>) -> Result<CertificateParams> {
    let mut parameters = CertificateParams::new(subject_names)?;
    parameters.distinguished_name = DistinguishedName::new();
    parameters.distinguished_name.push(DnType::CommonName, common_name);
    parameters.use_authority_key_identifier_extension = true;

    // By default the serial number derives from the key. Firefox rejects two certificates with the same issuer and number.
    parameters.serial_number = Some(token()?.as_bytes()[..20].to_vec().into());
    Ok(parameters)
}

fn root_parameters(name: &str) -> Result<CertificateParams> {
    let mut parameters = parameters(name, Vec::new())?;
    parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    parameters.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    parameters.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
    Ok(parameters)
}

fn scoped_parameters(name: &str, scope: &Scope) -> Result<CertificateParams> {
    let mut parameters = root_parameters(name)?;
    parameters.name_constraints = Some(scope.constraints());
    Ok(parameters)
}

fn sign_root(name: &str, key: &KeyPair, scope: &Scope) -> Result<String> {
    Ok(scoped_parameters(name, scope)?.self_signed(key)?.pem())
}

impl RootCertificate {
    fn generate(scope: &Scope, now_s: u64) -> Result<RootCertificate> {
        let name = format!("Plinth CA {}", &token()?[..16]);
        let key = KeyPair::generate()?;
        let certificates = sign_root(&name, &key, scope)?;

        Ok(RootCertificate {
            created_s: now_s,
            name,
            pem: KeyedChain { certificates, key: key.serialize_pem() },
        })
    }

    fn issuer(&self) -> Result<Issuer<'static, KeyPair>> {
        Ok(Issuer::new(root_parameters(&self.name)?, KeyPair::from_pem(&self.pem.key)?))
    }
}

/// A server certificate with its chain.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ServerCertificate {
    issued_s: u64,
    /// The names of the roots in its chain, starting with its issuer.
    roots: Vec<String>,
    /// The host names and addresses for which it is valid.
    pub names: BTreeSet<String>,
    pub pem: KeyedChain,
}

impl ServerCertificate {
    fn is_fresh(&self, now_s: u64) -> bool {
        self.issued_s <= now_s + BACKDATING_S && now_s.saturating_sub(self.issued_s) < RENEWAL_AGE_S
    }
}

/// The part of the certificates that all nodes of a cluster share.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Authority {
    /// Oldest first.
    roots: Vec<RootCertificate>,
    /// By the root's name. The roots of release 0.4 have no scope.
    #[serde(default)]
    scoped: BTreeMap<String, ScopedCertificate>,
    /// While a root is unrestricted: what the nodes need of its successor's scope. Release 0.4 drops this field.
    #[serde(default)]
    needed: Option<Scope>,
    /// By the successor's name.
    #[serde(default)]
    successions: BTreeMap<String, Succession>,
    /// The names of the replaced roots, so that a node that was down cannot bring them back.
    retired: BTreeSet<String>,
    /// All nodes present the same bytes at a floating address, because a browser remembers a user's exception for one chain.
    floating: BTreeMap<IpAddr, ServerCertificate>,
}

impl Authority {
    /// The roots' latest certificates and their keys, oldest first.
    pub fn roots(&self) -> impl Iterator<Item = KeyedChain> {
        self.roots.iter().map(|root| KeyedChain {
            certificates: self.latest_certificate(root).to_owned(),
            key: root.pem.key.clone(),
        })
    }

    fn latest_certificate<'a>(&'a self, root: &'a RootCertificate) -> &'a str {
        self.scoped.get(&root.name).map_or(&root.pem.certificates, |scoped| &scoped.pem)
    }

    /// The certificates of the roots whose keys were destroyed, and whose clients still accept the nodes.
    pub fn former_roots(&self) -> BTreeSet<&String> {
        self.successions.values().flat_map(|succession| &succession.former_roots).collect()
    }

    /// The roots from a server certificate's issuer upwards. A chain can continue to former roots only from its top, so the oldest
    /// successor is last.
    fn chain_order(&self) -> Vec<&RootCertificate> {
        let (successors, others): (Vec<_>, Vec<_>) =
            self.roots.iter().partition(|root| self.successions.contains_key(&root.name));
        others.into_iter().chain(successors.into_iter().rev()).collect()
    }

    /// The first root of the chain, and the certificates that lead from it to all others.
    fn chain(&self) -> Result<(&RootCertificate, String)> {
        let roots = self.chain_order();
        let (first, last) = roots.first().zip(roots.last()).context("the CA has no root")?;

        let mut certificates = String::new();
        for (subject, signer) in roots.iter().zip(&roots[1..]) {
            let subject_key = KeyPair::from_pem(&subject.pem.key)?;
            certificates +=
                &root_parameters(&subject.name)?.signed_by(&subject_key, &signer.issuer()?)?.pem();
        }

        // A self-signed certificate would end OpenSSL's search before it reaches a former root.
        if self.successions.is_empty() {
            certificates += self.latest_certificate(last);
        }
        let successions = roots.iter().rev().filter_map(|root| self.successions.get(&root.name));
        certificates.extend(successions.map(|succession| succession.chain.as_str()));

        Ok((first, certificates))
    }

    /// Records names that the clients of an unrestricted root must still accept after [`Authority::restrict`].
    pub fn add_needed(&mut self, scope: &Scope) {
        if self.is_unrestricted() {
            self.needed.get_or_insert_default().extend(scope);
        } else {
            self.needed = None;
        }
    }

    /// Replaces all roots with a successor if one of them is unrestricted. The names of all other nodes must have been merged,
    /// because the successor's cross-signed certificate keeps its scope forever.
    pub fn restrict(&mut self) -> Result<()> {
        let Some(mut scope) = self.needed.clone().filter(|_| self.is_unrestricted()) else { return Ok(()) };
        self.scoped.values().for_each(|scoped| scope.extend(&scoped.scope));
        if scope.is_full() {
            return Ok(());
        }

        let (issuer, upper_chain) = self.chain()?;
        let successor = RootCertificate::generate(&scope, issuer.created_s)?;
        let key = KeyPair::from_pem(&successor.pem.key)?;
        let cross_signed = scoped_parameters(&successor.name, &scope)?.signed_by(&key, &issuer.issuer()?)?;

        let former_roots =
            self.roots().map(|root| root.certificates).chain(self.former_roots().into_iter().cloned());
        let succession =
            Succession { chain: cross_signed.pem() + &upper_chain, former_roots: former_roots.collect() };

        self.retire_roots();
        self.successions.insert(successor.name.clone(), succession);
        self.add_root(successor, scope);
        Ok(())
    }

    fn add_root(&mut self, root: RootCertificate, scope: Scope) {
        let pem = root.pem.certificates.clone();
        self.scoped.insert(root.name.clone(), ScopedCertificate { revision: 0, scope, pem });
        self.roots.push(root);
    }

    /// Whether a root is valid for any name.
    pub fn is_unrestricted(&self) -> bool {
        self.roots.iter().any(|root| !self.scoped.contains_key(&root.name))
    }

    pub fn covers(&self, name: &str) -> bool {
        self.scoped.values().all(|scoped| scoped.scope.covers(name))
    }

    pub fn floating(&self) -> &BTreeMap<IpAddr, ServerCertificate> {
        &self.floating
    }

    fn root_names(&self) -> Vec<String> {
        self.chain_order().iter().map(|root| root.name.clone()).collect()
    }

    /// Whether the clients of at least one root accept the certificate, and it is not due for renewal.
    pub fn is_usable(&self, certificate: &ServerCertificate, now_s: u64) -> bool {
        certificate.is_fresh(now_s)
            && self.roots.iter().any(|root| certificate.roots.first() == Some(&root.name))
    }

    /// Whether the clients of all roots accept the certificate, and it is not due for renewal.
    pub fn is_current(&self, certificate: &ServerCertificate, now_s: u64) -> bool {
        certificate.is_fresh(now_s) && certificate.roots == self.root_names()
    }

    /// Retires all roots. [`Authority::renew`] creates the next one.
    pub fn retire_roots(&mut self) {
        self.retired.extend(self.roots.drain(..).map(|root| root.name));
        self.scoped.clear();
        self.successions.clear();
        self.needed = None;
    }

    /// Adds another copy's roots. The order of merges does not affect the result.
    pub fn merge(&mut self, other: Authority, now_s: u64) {
        self.retired.extend(other.retired);
        self.roots.extend(other.roots);
        self.roots.retain(|root| !self.retired.contains(&root.name));
        self.roots.shared_sort();
        self.roots.dedup();
        self.roots.truncate(ROOTS_MAX);

        for (name, offered) in other.scoped {
            if self.scoped.get(&name).is_none_or(|own| offered > *own) {
                self.scoped.insert(name, offered);
            }
        }
        self.scoped.retain(|name, _| self.roots.iter().any(|root| root.name == *name));

        self.successions.extend(other.successions);
        self.successions.retain(|name, _| self.scoped.contains_key(name));
        if let Some(needed) = &other.needed {
            self.add_needed(needed);
        }

        for (address, offered) in other.floating {
            let own = self.floating.get(&address).filter(|own| self.is_current(own, now_s));
            if self.is_current(&offered, now_s) && own.is_none_or(|own| offered < *own) {
                self.floating.insert(address, offered);
            }
        }
    }

    /// Makes every root valid for `needed`, and for the names of the other roots.
    fn widen(&mut self, needed: &Scope) -> Result<()> {
        let mut all = needed.clone();
        self.scoped.values().for_each(|scoped| all.extend(&scoped.scope));

        for root in &self.roots {
            let Some(scoped) = self.scoped.get_mut(&root.name) else { continue };
            let mut scope = scoped.scope.clone();
            scope.extend(&all);

            if !scoped.scope.includes(&scope) {
                let pem = sign_root(&root.name, &KeyPair::from_pem(&root.pem.key)?, &scope)?;
                *scoped = ScopedCertificate { revision: scoped.revision + 1, scope, pem };
            }
        }
        Ok(())
    }

    /// Creates a root if there is none, and leaves exactly one current certificate for each of these floating addresses, which
    /// must be in `scope`.
    pub fn renew(&mut self, scope: &Scope, addresses: &BTreeSet<IpAddr>, now_s: u64) -> Result<()> {
        if self.roots.is_empty() {
            self.add_root(RootCertificate::generate(scope, now_s)?, scope.clone());
        }
        self.widen(scope)?;
        self.add_needed(scope);

        self.floating.retain(|address, _| addresses.contains(address));
        for address in addresses {
            if !self.floating.get(address).is_some_and(|certificate| self.is_current(certificate, now_s)) {
                let name = address.to_string();
                let certificate = self.issue(&name, [name.clone()].into(), now_s)?;
                self.floating.insert(*address, certificate);
            }
        }

        Ok(())
    }

    /// Issues a certificate for `names`. `label` appears in its subject.
    pub fn issue(&self, label: &str, names: BTreeSet<String>, now_s: u64) -> Result<ServerCertificate> {
        let (issuer, chain) = self.chain()?;
        let date = |seconds| rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(seconds);

        let mut server = parameters(&format!("Plinth at {label}"), names.iter().cloned().collect())?;
        server.is_ca = IsCa::ExplicitNoCa;
        server.key_usages.push(KeyUsagePurpose::DigitalSignature);
        server.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
        server.not_before = date(now_s.saturating_sub(BACKDATING_S));
        server.not_after = date(now_s + LIFETIME_S);

        let key = KeyPair::generate()?;
        let certificates = server.signed_by(&key, &issuer.issuer()?)?.pem() + &chain;

        let pem = KeyedChain { certificates, key: key.serialize_pem() };
        Ok(ServerCertificate { issued_s: now_s, roots: self.root_names(), names, pem })
    }
}

/// Generates a certificate as releases without a CA did, and returns it followed by its key.
pub fn self_signed(host: &str, names: BTreeSet<String>) -> Result<String> {
    let mut parameters = parameters(&format!("Plinth on {host}"), names.into_iter().collect())?;
    parameters.use_authority_key_identifier_extension = false;
    parameters.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);

    let key = KeyPair::generate()?;
    Ok(parameters.self_signed(&key)?.pem() + &key.serialize_pem())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use rustls::client::WebPkiServerVerifier;
    use rustls::client::danger::ServerCertVerifier;
    use rustls::pki_types::pem::PemObject;
    use rustls::pki_types::{CertificateDer, UnixTime};

    use super::*;

    const NOW_S: u64 = 1_800_000_000;
    const ADDRESS: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 50));

    fn scope() -> Scope {
        let mut scope = Scope::default();
        scope.add_interface(ADDRESS, 24);
        scope.add_name("storage");
        scope
    }

    fn created(now_s: u64) -> Authority {
        let mut authority = Authority::default();
        authority.renew(&scope(), &[ADDRESS].into(), now_s).unwrap();
        authority
    }

    fn pull(into: &mut Authority, from: &Authority, now_s: u64) {
        into.merge(from.clone(), now_s);
        into.renew(&scope(), &[ADDRESS].into(), now_s).unwrap();
    }

    /// Whether a client that trusts the first root of `trusted` accepts the floating address of `server`.
    fn accepts(trusted: &Authority, server: &Authority, now_s: u64) -> bool {
        verifies(trusted, &server.floating[&ADDRESS], now_s)
    }

    fn verifies(trusted: &Authority, certificate: &ServerCertificate, now_s: u64) -> bool {
        let root = trusted.roots().next().unwrap().certificates;
        let mut store = rustls::RootCertStore::empty();
        store.add(CertificateDer::from_pem_slice(root.as_bytes()).unwrap()).unwrap();

        #[allow(deprecated, reason = "the server uses the same provider")]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let verifier = WebPkiServerVerifier::builder_with_provider(store.into(), provider).build().unwrap();

        let pem = certificate.pem.certificates.as_bytes();
        let chain: Vec<_> = CertificateDer::pem_slice_iter(pem).map(Result::unwrap).collect();
        let now = UnixTime::since_unix_epoch(Duration::from_secs(now_s));
        let name = certificate.names.first().unwrap().as_str().try_into().unwrap();
        verifier.verify_server_cert(&chain[0], &chain[1..], &name, &[], now).is_ok()
    }

    fn accepts_name(trusted: &Authority, signer: &Authority, name: &str) -> bool {
        verifies(trusted, &signer.issue(name, [name.to_owned()].into(), NOW_S).unwrap(), NOW_S)
    }

    /// A CA as release 0.4 stored it.
    fn unrestricted(now_s: u64) -> Authority {
        let mut root = RootCertificate::generate(&scope(), now_s).unwrap();
        let key = KeyPair::from_pem(&root.pem.key).unwrap();
        root.pem.certificates = root_parameters(&root.name).unwrap().self_signed(&key).unwrap().pem();

        Authority { roots: vec![root], ..Authority::default() }
    }

    fn restricted(mut authority: Authority) -> Authority {
        authority.restrict().unwrap();
        authority.renew(&scope(), &[ADDRESS].into(), NOW_S).unwrap();
        authority
    }

    #[test]
    fn clients_of_unrestricted_roots_accept_only_the_cluster_from_their_successor() {
        let hosts: Vec<Authority> = (0..ROOTS_MAX as u64).map(|index| unrestricted(NOW_S + index)).collect();
        assert!(accepts_name(&hosts[0], &hosts[0], "bank.example.org"));

        let mut before = Authority::default();
        hosts.iter().for_each(|host| pull(&mut before, host, NOW_S));

        let mut peer = before.clone();
        let mut peers_names = scope();
        peers_names.add_name("san2");
        peer.add_needed(&peers_names);
        pull(&mut before, &peer, NOW_S);

        let after = restricted(before.clone());
        let stored = serde_json::to_string(&after).unwrap();
        assert!(!after.is_unrestricted() && accepts(&after, &after, NOW_S));

        for host in &hosts {
            assert!(accepts(host, &after, NOW_S) && accepts_name(host, &after, "san2"));
            assert!(!accepts_name(host, &after, "bank.example.org"));
            assert!(!stored.contains(&serde_json::to_string(&host.roots[0].pem.key).unwrap()));
        }

        let mut returning = before;
        pull(&mut returning, &after, NOW_S);
        assert!(returning.roots == after.roots && returning.needed.is_none());
    }

    #[test]
    fn concurrent_successors_and_later_hosts_keep_all_clients() {
        let old = unrestricted(NOW_S);
        let mut upgraded = old.clone();
        pull(&mut upgraded, &old, NOW_S);

        let hosts = [restricted(upgraded.clone()), restricted(upgraded), created(NOW_S + 1), old];
        let mut merged = hosts[1].clone();
        hosts.iter().for_each(|host| pull(&mut merged, host, NOW_S));

        assert!(!merged.is_unrestricted());
        assert!(hosts.iter().all(|host| accepts(host, &merged, NOW_S)));
    }

    #[test]
    fn key_cannot_sign_for_foreign_sites() {
        let authority = created(NOW_S);

        for own in ["storage", "localhost", "192.0.2.51"] {
            assert!(accepts_name(&authority, &authority, own), "{own}");
        }
        for foreign in ["bank.example.org", "bank.storage", "198.51.100.1", "2001:db8::1"] {
            assert!(!accepts_name(&authority, &authority, foreign), "{foreign}");
        }
    }

    #[test]
    fn earlier_root_certificate_stays_valid_for_the_earlier_names() {
        let earlier = created(NOW_S);
        let [mut one, mut other] = ["san1", "san2"].map(|name| {
            let mut needed = scope();
            needed.add_name(name);
            let mut authority = earlier.clone();
            authority.renew(&needed, &[ADDRESS].into(), NOW_S).unwrap();
            (authority, needed)
        });

        for _ in 0..2 {
            one.0.merge(other.0.clone(), NOW_S);
            one.0.renew(&one.1, &[ADDRESS].into(), NOW_S).unwrap();
            std::mem::swap(&mut one, &mut other);
        }
        pull(&mut one.0, &other.0, NOW_S);

        let merged = one.0;
        assert!(merged == other.0);
        assert!(accepts_name(&merged, &merged, "san1") && accepts_name(&merged, &merged, "san2"));
        assert!(accepts_name(&earlier, &merged, "storage") && !accepts_name(&earlier, &merged, "san1"));
    }

    #[test]
    fn clients_of_the_oldest_hosts_accept_the_merged_authority() {
        let hosts: Vec<Authority> = (0..=ROOTS_MAX as u64).map(|index| created(NOW_S + index)).collect();
        let mut merged = hosts[2].clone();
        for host in hosts.iter().rev() {
            pull(&mut merged, host, NOW_S);
        }

        let accepted: Vec<bool> = hosts.iter().map(|host| accepts(host, &merged, NOW_S)).collect();
        assert_eq!(accepted, [true, true, true, true, true, false]);
    }

    #[test]
    fn nodes_renew_concurrently_and_agree_on_one_certificate_for_decades() {
        let original = created(NOW_S);
        let mut one = original.clone();
        let mut other = created(NOW_S + 1);

        for now_s in (0..120).map(|quarter| NOW_S + quarter * 90 * DAY_S) {
            let before = one.clone();
            pull(&mut one, &other, now_s);
            pull(&mut other, &before, now_s);
            pull(&mut one, &other, now_s);
            pull(&mut other, &one, now_s);

            assert!(one == other);
            assert!(accepts(&original, &one, now_s + 90 * DAY_S));
        }

        assert!(!accepts(&original, &original, NOW_S + LIFETIME_S + DAY_S));
    }

    #[test]
    fn certificate_from_a_wrong_clock_is_replaced() {
        let mut authority = created(NOW_S + 5000 * DAY_S);
        authority.renew(&scope(), &[ADDRESS].into(), NOW_S).unwrap();
        assert!(accepts(&authority, &authority, NOW_S));
    }

    #[test]
    fn returning_node_does_not_restore_a_replaced_root() {
        let old = created(NOW_S);
        let mut new = old.clone();
        new.retire_roots();
        new.renew(&scope(), &[ADDRESS].into(), NOW_S + 1).unwrap();

        let mut returning = old.clone();
        pull(&mut new, &returning, NOW_S + 2);
        pull(&mut returning, &new, NOW_S + 2);

        assert!(returning == new && accepts(&new, &returning, NOW_S + 2));
        assert!(!accepts(&old, &returning, NOW_S + 2));
    }
}
