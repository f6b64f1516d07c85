//! Challenge-response authentication with the shared secret. Each node sends 64 random bytes and gets their HMAC back.
//!
//! * A response is compared in constant time.
//! * If a peer reflects this node's own challenge, it gets no response, because it could send that response back as its own.
//! * The secret never appears in `Debug` output or in an error.

use std::fmt;

use base::Entropy;

use crate::wire::digest::{Algorithm, Digest};

/// Maximum length of a shared secret.
pub const SECRET_MAX: usize = 64;
/// The length of the challenge that this node sends, and the minimum length that it accepts.
pub const CHALLENGE_BYTES: usize = 64;
/// The maximum length of a challenge that this node accepts.
pub const CHALLENGE_BYTES_MAX: usize = 128;

/// An authentication challenge.
#[derive(Clone, Copy)]
pub struct Challenge {
    bytes: [u8; CHALLENGE_BYTES_MAX],
    len: u8,
}

impl Challenge {
    /// Generates a random challenge.
    pub fn random(entropy: &mut dyn Entropy) -> Challenge {
        let mut bytes = [0; CHALLENGE_BYTES_MAX];
        entropy.fill(&mut bytes[..CHALLENGE_BYTES]);
        Challenge { bytes, len: CHALLENGE_BYTES as u8 }
    }

    /// A peer's challenge, which must have 64 to 128 bytes.
    pub fn new(challenge: &[u8]) -> Option<Challenge> {
        let mut bytes = [0; CHALLENGE_BYTES_MAX];
        bytes.get_mut(..challenge.len())?.copy_from_slice(challenge);
        (challenge.len() >= CHALLENGE_BYTES).then_some(Challenge { bytes, len: challenge.len() as u8 })
    }
}

impl std::ops::Deref for Challenge {
    type Target = [u8];
    fn deref(&self) -> &[u8] {
        &self.bytes[..usize::from(self.len)]
    }
}

impl PartialEq for Challenge {
    fn eq(&self, other: &Challenge) -> bool {
        self[..] == other[..]
    }
}

impl Eq for Challenge {}

impl fmt::Debug for Challenge {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Challenge({} bytes)", self.len)
    }
}

/// Why authentication is misconfigured or has failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AuthError {
    /// The cram-hmac-alg is unknown, or is not a cryptographic hash.
    #[error("unsupported cram-hmac-alg {0}: expected md5, sha1, sha224, sha256, sha384 or sha512")]
    Algorithm(String),
    /// The secret is empty or too long.
    #[error("invalid shared-secret: expected 1 to 64 bytes, got {0}")]
    Secret(usize),
    /// The peer reflected this node's challenge.
    #[error("authentication failed: the peer reflected this node's own challenge")]
    Reflected,
    /// The response's length belongs to another algorithm.
    #[error("cram-hmac-alg mismatch: the peer's response has {found} bytes, but {algorithm} produces {}", algorithm.digest_len())]
    Length {
        /// The response's length.
        found: usize,
        /// This node's algorithm.
        algorithm: Algorithm,
    },
    /// The response is wrong.
    #[error("authentication failed: the peer has a different shared-secret")]
    Refused,
}

/// cram-hmac-alg and shared-secret of a connection.
#[derive(Clone, PartialEq, Eq)]
pub struct SharedSecret {
    algorithm: Algorithm,
    secret: Vec<u8>,
}

impl fmt::Debug for SharedSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SharedSecret({}, ***)", self.algorithm)
    }
}

impl SharedSecret {
    /// Creates a secret from the configured options.
    ///
    /// # Errors
    /// The algorithm is unusable, or the secret is empty or too long.
    pub fn new(cram_hmac_alg: &str, secret: &str) -> Result<SharedSecret, AuthError> {
        let algorithm = Algorithm::from_name(cram_hmac_alg).filter(|&a| a != Algorithm::Crc32c);
        let algorithm = algorithm.ok_or_else(|| AuthError::Algorithm(cram_hmac_alg.to_owned()))?;
        if secret.is_empty() || secret.len() > SECRET_MAX {
            return Err(AuthError::Secret(secret.len()));
        }

        Ok(SharedSecret { algorithm, secret: secret.as_bytes().to_vec() })
    }

    fn response(&self, challenge: &Challenge) -> Result<Digest, AuthError> {
        let response = self.algorithm.hmac(&self.secret, challenge);
        response.ok_or_else(|| AuthError::Algorithm(self.algorithm.to_string()))
    }

    /// Computes the response to the challenge `peer`. `own` is the challenge that was sent to that peer.
    ///
    /// # Errors
    /// The peer's challenge starts with this node's own.
    pub fn compute_response(&self, own: &Challenge, peer: &Challenge) -> Result<Digest, AuthError> {
        if peer.starts_with(own) {
            return Err(AuthError::Reflected);
        }
        self.response(peer)
    }

    /// Checks the peer's response to `own`.
    ///
    /// # Errors
    /// The response is wrong.
    pub fn check(&self, own: &Challenge, response: &Digest) -> Result<(), AuthError> {
        if response.len() != self.algorithm.digest_len() {
            return Err(AuthError::Length { found: response.len(), algorithm: self.algorithm });
        }
        if self.response(own)? == *response { Ok(()) } else { Err(AuthError::Refused) }
    }
}

#[cfg(test)]
mod tests {
    use base::random::SeededRandom;

    use super::*;

    fn bytes(hex: &str) -> Vec<u8> {
        (0..hex.len()).step_by(2).map(|i| u8::from_str_radix(&hex[i..i + 2], 16).unwrap()).collect()
    }

    #[test]
    fn recorded_drbd_challenge_response_is_accepted() {
        let challenge = Challenge::new(&bytes(concat!(
            "8dde71d00893882cc23b0b2eb8b1918fd3cbe5e58ea1eb2d6b5a22688084d03c",
            "47cb0f2364fc008733b215a43e05a1fd053431967ecea2af7b665ff43ca8ca76"
        )));

        let response = Digest::new(&bytes("e76c90ffefc30bc8dab872fb5783299837802abe"));
        let challenge = challenge.unwrap();
        let response = response.unwrap();
        let secret = SharedSecret::new("sha1", "plinth-test-1").unwrap();

        assert_eq!(secret.check(&challenge, &response), Ok(()));
        let other = SharedSecret::new("sha1", "another-secret").unwrap();
        assert_eq!(other.check(&challenge, &response), Err(AuthError::Refused));

        let other = SharedSecret::new("sha256", "plinth-test-1").unwrap();
        let refused = other.check(&challenge, &response).unwrap_err().to_string();
        assert_eq!(
            refused,
            "cram-hmac-alg mismatch: the peer's response has 20 bytes, but sha256 produces 32"
        );
    }

    #[test]
    fn challenge_response_works_with_every_algorithm() {
        let mut random = SeededRandom::new(3);
        for algorithm in Algorithm::ALL.into_iter().skip(1) {
            let secret = SharedSecret::new(algorithm.name(), "s").unwrap();
            let a = Challenge::random(&mut random);
            let b = Challenge::random(&mut random);
            let response = secret.compute_response(&a, &b).unwrap();

            assert_eq!(secret.check(&b, &response), Ok(()), "{algorithm}");
            assert_eq!(secret.check(&a, &response), Err(AuthError::Refused), "{algorithm}");
        }
    }

    #[test]
    fn reflected_challenge_is_rejected() {
        let mut random = SeededRandom::new(4);
        let secret = SharedSecret::new("md5", "secret").unwrap();
        let own = Challenge::random(&mut random);
        assert_eq!(secret.compute_response(&own, &own), Err(AuthError::Reflected));

        let longer = Challenge::new(&[&own[..], &[0; 8]].concat()).unwrap();
        assert_eq!(secret.compute_response(&own, &longer), Err(AuthError::Reflected));
    }

    #[test]
    fn invalid_algorithm_secret_or_challenge_is_rejected() {
        assert!(matches!(SharedSecret::new("crc32c", "x"), Err(AuthError::Algorithm(_))));
        assert!(matches!(SharedSecret::new("hmac", "x"), Err(AuthError::Algorithm(_))));
        assert_eq!(SharedSecret::new("sha1", ""), Err(AuthError::Secret(0)));
        assert_eq!(SharedSecret::new("sha1", &"x".repeat(65)), Err(AuthError::Secret(65)));
        assert!(!format!("{:?}", SharedSecret::new("sha1", "hidden")).contains("hidden"));

        for len in [0, 63, 129] {
            assert_eq!(Challenge::new(&vec![0; len]), None);
        }
    }
}
