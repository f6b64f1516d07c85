//! The wrapped copies of a pool's data key, as its labels store them.

use base::hex;
use serde::{Deserialize, Serialize};

use crate::keys::{DataKey, Key};

/// The data key, wrapped with one key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeySlot {
    /// The [ID](Key::id) of that key.
    pub key_id: String,
    /// The result of RFC 3394, in hexadecimal.
    wrapped: String,
}

impl KeySlot {
    /// Wraps a data key.
    pub fn new(data_key: &DataKey, key: &Key) -> KeySlot {
        KeySlot { key_id: key.id(), wrapped: hex::encode(&data_key.wrap(key)) }
    }

    /// Returns the data key if `key` is the right one.
    pub fn open(&self, key: &Key) -> Option<DataKey> {
        DataKey::unwrap(&hex::decode(&self.wrapped)?, key)
    }
}

/// All ways to unlock a pool.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeySlots {
    /// The one that the nodes use.
    pub node: KeySlot,
    /// The systemd credential that is the nodes' key, unless they store a generated one.
    pub credential: Option<String>,
    /// The one for the operator.
    pub recovery: Option<KeySlot>,
}

impl KeySlots {
    /// The slots of a new pool, which has no recovery key yet.
    pub fn new(data_key: &DataKey, key: &Key, credential: Option<String>) -> KeySlots {
        KeySlots { node: KeySlot::new(data_key, key), credential, recovery: None }
    }

    /// Returns the data key if `key` fits one of the slots.
    pub fn open(&self, key: &Key) -> Option<DataKey> {
        [&self.node].into_iter().chain(&self.recovery).find_map(|slot| slot.open(key))
    }
}

#[cfg(test)]
mod tests {
    use base::random::SeededRandom;

    use super::*;

    #[test]
    fn only_the_keys_of_its_slots_unlock_a_pool() {
        let entropy = &mut SeededRandom::new(1);
        let data_key = DataKey::generate(entropy);
        let [node, recovery, other] = std::array::from_fn(|_| Key::generate(entropy));
        let slots = KeySlots {
            recovery: Some(KeySlot::new(&data_key, &recovery)),
            ..KeySlots::new(&data_key, &node, None)
        };

        for key in [&node, &recovery] {
            assert_eq!(KeySlot::new(&slots.open(key).unwrap(), &node), slots.node);
        }
        assert!(slots.open(&other).is_none() && slots.open(&recovery.backup_key()).is_none());
    }
}
