//! The keys with which the storage nodes command the hosts that have run `plinth share allow`. They are in the replicated state.

use anyhow::{Context as _, Result};
use base::Root;
use ha_admin::channel::credentials::Credential;
use ha_admin::channel::grants;
use ha_admin::invitations::Token;
use ha_admin::known_hosts::AccessKey;
use ha_api::state::{self, Key, Transaction, Version};
use serde::{Deserialize, Serialize};

const SECTION: &str = "share-hosts";

/// A command that was printed for a host.
#[derive(Clone, Serialize, Deserialize)]
pub struct Invitation {
    pub token: String,
    /// The key that replaces the token, which stays in the host's shell history. It is new, so that a revoked key never returns.
    pub successor: AccessKey,
}

impl Invitation {
    /// The key that the host has once the command was pasted.
    pub fn pasted_key(&self) -> Result<AccessKey> {
        Ok(grants::key_of(&self.token.parse()?))
    }
}

#[derive(Serialize, Deserialize)]
enum StoredKeys {
    V1 { key: Option<AccessKey>, invitation: Option<Invitation> },
}

/// What the storage has for one host.
#[derive(Default)]
pub struct HostKeys {
    /// It stays during an invitation, because the host may merely be down.
    key: Option<AccessKey>,
    pub invitation: Option<Invitation>,
    version: Option<Version>,
}

impl HostKeys {
    pub fn read(root: &Root, host: &str) -> Result<HostKeys> {
        let view = state::read(root, &[SECTION])?;
        let Some(entry) = view.state.get(SECTION, host) else { return Ok(HostKeys::default()) };

        // A parser's message could quote the key.
        let StoredKeys::V1 { key, invitation } = StoredKeys::deserialize(&entry.value)
            .ok()
            .with_context(|| format!("the key for {host} is from a later release; upgrade this node"))?;

        Ok(HostKeys { key, invitation, version: Some(entry.version) })
    }

    /// The host's token. It stays the same until it is used, so a command that was printed earlier still works.
    pub fn invite(root: &Root, host: &str) -> Result<String> {
        let keys = HostKeys::read(root, host)?;
        if let Some(invitation) = keys.invitation {
            return Ok(invitation.token);
        }

        let token = Token::new()?.reveal();
        let invitation = Invitation { token: token.clone(), successor: AccessKey::generate()? };
        HostKeys { invitation: Some(invitation), ..keys }.write(root, host).map(|()| token)
    }

    /// Records that the host has exchanged its token for the successor.
    pub fn complete_invitation(self, root: &Root, host: &str) -> Result<()> {
        let key = self.invitation.map(|invitation| invitation.successor).or(self.key);
        HostKeys { key, invitation: None, version: self.version }.write(root, host)
    }

    fn write(self, root: &Root, host: &str) -> Result<()> {
        let name = Key::new(SECTION, host);
        let value = serde_json::to_value(StoredKeys::V1 { key: self.key, invitation: self.invitation })?;
        let transaction = Transaction::default().require(name.clone(), self.version).put(name, value);

        state::commit(root, &transaction).with_context(|| format!("cannot store the key for {host}"))?;
        Ok(())
    }

    /// The credentials to try, in order.
    pub fn credentials(self) -> Result<Vec<Credential>> {
        let mut keys = Vec::from_iter(self.key);
        if let Some(invitation) = self.invitation {
            keys.extend([invitation.pasted_key()?, invitation.successor]);
        }

        Ok(keys.iter().map(Credential::granted).collect())
    }
}
