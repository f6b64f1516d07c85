//! The keys with which a host outside this host's cluster may command it as root. Only root on this host can add the first one.
//!
//! A grant works in one direction: the host that has made it learns no key of the other.

use base::Root;
use runtime::state::Stored;
use serde::{Deserialize, Serialize};

use crate::error::{Result, refuse};
use crate::invitations::Token;
use crate::known_hosts::AccessKey;
use crate::secrets;

const PATH: &str = "/var/lib/plinth/admin/grants";
const GRANTS_MAX: usize = 16;

#[derive(Default, Serialize, Deserialize)]
struct GrantsFile {
    keys: Vec<AccessKey>,
}

impl Stored for GrantsFile {
    const VERSION: u32 = 1;
}

/// The key that a token stands for.
pub fn key_of(token: &Token) -> AccessKey {
    AccessKey { id: token.id(), key: token.key() }
}

/// Lets the holder of `key` command this host.
pub fn add(root: &Root, key: AccessKey) -> Result {
    secrets::update(root, PATH, |file: &mut GrantsFile| {
        file.keys.retain(|old| old.id != key.id);
        if file.keys.len() >= GRANTS_MAX {
            return refuse(format!("this host already has {GRANTS_MAX} grants; revoke them first"));
        }

        file.keys.push(key);
        Ok(())
    })
}

/// Exchanges the key with the ID `old` for `new`, and returns whether `new` is accepted now. Without that key, it grants nothing.
pub fn replace(root: &Root, old: &str, new: &AccessKey) -> Result<bool> {
    let is_either = |key: &AccessKey| key.id == old || key.id == new.id;
    if !read(root)?.iter().any(is_either) {
        return Ok(false);
    }

    secrets::update(root, PATH, |file: &mut GrantsFile| {
        let is_granted = file.keys.extract_if(.., |key| is_either(key)).count() > 0;
        file.keys.extend(is_granted.then(|| new.clone()));
        Ok(is_granted)
    })
}

/// Withdraws all grants, and returns whether there were any.
pub fn revoke_all(root: &Root) -> Result<bool> {
    // An unreadable file is removed too.
    let is_empty = read(root).is_ok_and(|keys| keys.is_empty());

    crate::files::remove(&root.join(PATH))?;
    Ok(!is_empty)
}

/// The keys that this host accepts.
pub(super) fn read(root: &Root) -> Result<Vec<AccessKey>> {
    secrets::read(root, PATH).map(|file: GrantsFile| file.keys)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_granted_key_can_be_replaced_and_it_then_stops_working() {
        let dir = world::TestDir::new();
        let root = dir.root();
        let pasted = key_of(&Token::new().unwrap());
        let permanent = AccessKey::generate().unwrap();
        let accepted = || Vec::from_iter(read(root).unwrap().into_iter().map(|key| key.id));

        assert!(!replace(root, &pasted.id, &permanent).unwrap());
        assert!(accepted().is_empty());

        add(root, pasted.clone()).unwrap();
        assert_eq!(accepted(), [&*pasted.id]);

        for _ in 0..2 {
            assert!(replace(root, &pasted.id, &permanent).unwrap());
            assert_eq!(accepted(), [&*permanent.id]);
        }

        assert!(revoke_all(root).unwrap());
        assert!(accepted().is_empty());
        assert!(!revoke_all(root).unwrap());
    }
}
