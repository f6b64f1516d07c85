//! Authentication in the security stage: AuthMethod (RFC 7143 12.1) and CHAP (12.1.3, RFC 1994), for both ends.
//!
//! ```text
//!   initiator                                   target
//!   AuthMethod=CHAP,None  ───────────────────▶  [Method]     selects what its accounts require
//!                         ◀───────────────────  AuthMethod=CHAP
//!   CHAP_A=7,5            ───────────────────▶  [Algorithm]  selects by its own preference
//!                         ◀───────────────────  CHAP_A=7 CHAP_I=.. CHAP_C=..
//!   CHAP_N=.. CHAP_R=..   ───────────────────▶  [Challenge]  verifies the response
//!   (CHAP_I=.. CHAP_C=..) ◀───────────────────  (CHAP_N=.. CHAP_R=..)   [Done]
//! ```
//!
//! Invariants:
//! * Responses are compared in constant time. An unknown user and a wrong secret run the same code and give the same error.
//! * A target authenticates itself only after the initiator has done so (RFC 7143 12.1.3). It never answers its own challenge,
//!   and never uses a secret that also serves the other direction (RFC 7143 9.2.1), because either would let an attacker obtain a
//!   valid response.
//! * Secrets never appear in `Debug` output or in errors.

use std::fmt;

use base::Entropy;
use md5::Digest;
use subtle::{Choice, ConstantTimeEq};

use crate::params::{Key, join};
use crate::pdu::LoginStatus;
use crate::text::TextWriter;
use crate::text::value::{self, Hex};

/// Maximum size of a challenge or response, in bytes (RFC 7143 12.1.3).
pub const CHAP_BINARY_MAX: usize = 1024;

const METHOD_CHAP: &str = "CHAP";

macro_rules! algorithms {
    ($($(#[$about:meta])* $algorithm:ident = $code:literal, $name:literal, $hash:ty;)*) => {
        /// The hash algorithm of a CHAP response (RFC 7143 12.1.3; IANA, PPP Authentication Algorithms).
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        pub enum Algorithm {
            $($(#[$about])* $algorithm = $code,)*
        }

        impl Algorithm {
            /// All algorithms, strongest first.
            pub const ALL: [Algorithm; [$($code),*].len()] = [$(Algorithm::$algorithm),*];

            /// The algorithm's name in settings.
            pub const fn name(self) -> &'static str {
                match self {
                    $(Algorithm::$algorithm => $name,)*
                }
            }

            /// The size of a response in bytes. Generated challenges have the same size.
            pub fn digest_len(self) -> usize {
                match self {
                    $(Algorithm::$algorithm => <$hash as Digest>::output_size(),)*
                }
            }

            /// Computes the response to a challenge with `secret` (RFC 1994 4.1).
            pub fn response(self, identifier: u8, secret: &[u8], challenge: &[u8]) -> Vec<u8> {
                let parts = [&[identifier][..], secret, challenge];
                match self {
                    $(Algorithm::$algorithm => hash::<$hash>(parts),)*
                }
            }
        }
    };
}

// The strongest first.
algorithms! {
    /// SHA3-256.
    Sha3_256 = 8, "SHA3-256", sha3::Sha3_256;
    /// SHA-256.
    Sha256 = 7, "SHA256", sha2::Sha256;
    /// SHA1.
    Sha1 = 6, "SHA1", sha1::Sha1;
    /// MD5.
    Md5 = 5, "MD5", md5::Md5;
}

fn hash<D: Digest>(parts: [&[u8]; 3]) -> Vec<u8> {
    let mut hash = D::new();
    for part in parts.iter() {
        hash.update(part);
    }

    hash.finalize().to_vec()
}

impl Algorithm {
    /// The algorithm's number in CHAP_A.
    pub const fn code(self) -> u8 {
        self as u8
    }

    /// Looks up an algorithm by number.
    pub fn from_code(code: u64) -> Option<Algorithm> {
        Algorithm::ALL.into_iter().find(|a| u64::from(a.code()) == code)
    }

    /// Looks up an algorithm by name, ignoring case.
    pub fn from_name(name: &str) -> Option<Algorithm> {
        Algorithm::ALL.into_iter().find(|a| a.name().eq_ignore_ascii_case(name))
    }

    /// Lists the valid names, for an error message.
    pub fn valid_names() -> String {
        let [last, others @ ..] = Algorithm::ALL.map(Algorithm::name);
        let others: Vec<_> = others.into_iter().rev().collect();
        format!("{} or {last}", others.join(", "))
    }
}

impl fmt::Display for Algorithm {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.code().fmt(f)
    }
}

/// A user and its secret.
#[derive(Clone, PartialEq, Eq)]
pub struct Account {
    /// The CHAP name.
    pub user: String,
    /// The CHAP secret.
    pub secret: Vec<u8>,
}

impl fmt::Debug for Account {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Account({}, ***)", self.user)
    }
}

/// Why an authentication failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AuthError {
    /// The two sides have no method in common.
    #[error("no common authentication method: the peer sent AuthMethod={theirs}, but {ours} is required")]
    NoMethod {
        /// The methods that the peer accepts.
        theirs: String,
        /// The methods that this side accepts.
        ours: &'static str,
    },
    /// The two sides have no algorithm in common.
    #[error("no common CHAP algorithm: the peer sent CHAP_A={theirs}, but one of {ours} is required")]
    NoAlgorithm {
        /// The algorithms that the peer accepts.
        theirs: String,
        /// The algorithms that this side accepts.
        ours: String,
    },
    /// The user or the secret is wrong. The error does not reveal which.
    #[error("CHAP authentication failed for user {0:?}: unknown user or wrong secret")]
    Refused(String),
    /// The peer reflected this side's challenge.
    #[error("the peer reflected the local CHAP challenge (RFC 7143 9.2.1)")]
    Reflected,
    /// Both directions use the same secret.
    #[error("the same CHAP secret is used in both directions; RFC 7143 9.2.1 requires different secrets")]
    SameSecret,
    /// The initiator asked for mutual authentication, but there is no outgoing account.
    #[error("the initiator requested mutual CHAP, but the target has no outgoing account")]
    NoOutgoingAccount,
    /// A required key is missing.
    #[error("{} is missing", .0.name())]
    Missing(Key),
    /// A key is not allowed in this step.
    #[error("{} is not allowed in this authentication step", .0.name())]
    Unexpected(Key),
    /// A key has an invalid value.
    #[error("invalid value for {}: expected {expected}", key.name())]
    InvalidValue {
        /// The key.
        key: Key,
        /// What was expected.
        expected: &'static str,
    },
    /// A step was attempted after authentication had ended.
    #[error("authentication has already ended")]
    AlreadyFinished,
}

impl AuthError {
    /// The Login Response status for this error (RFC 7143 11.13.5).
    pub const fn login_status(&self) -> LoginStatus {
        match self {
            AuthError::Missing(_) => LoginStatus::MissingParameter,
            AuthError::Unexpected(_) | AuthError::InvalidValue { .. } | AuthError::AlreadyFinished => {
                LoginStatus::InitiatorError
            }
            _ => LoginStatus::AuthenticationFailure,
        }
    }
}

/// The state of an authentication after a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AuthProgress {
    /// The peer must send the next step.
    Continue,
    /// Authentication is complete. Any output that was written must still be sent.
    Done,
}

#[derive(Clone, Debug)]
struct Challenge {
    algorithm: Algorithm,
    identifier: u8,
    bytes: Vec<u8>,
}

impl Challenge {
    fn new(algorithm: Algorithm, entropy: &mut dyn Entropy) -> Self {
        let mut identifier = [0];
        let mut bytes = vec![0; algorithm.digest_len()];
        entropy.fill(&mut identifier);
        entropy.fill(&mut bytes);

        Challenge { algorithm, identifier: identifier[0], bytes }
    }

    fn is_matching_response(&self, secret: &[u8], response: &[u8]) -> Choice {
        self.algorithm.response(self.identifier, secret, &self.bytes).ct_eq(response)
    }

    fn write(&self, out: &mut TextWriter) {
        out.pair(Key::ChapI.name(), self.identifier);
        out.pair(Key::ChapC.name(), Hex(&self.bytes));
    }
}

/// The keys of one step. No unexpected key is allowed.
struct StepKeys<'k, 't> {
    keys: &'k [(Key, &'t str)],
}

impl<'k, 't> StepKeys<'k, 't> {
    /// Rejects any key that is not in `expected`.
    fn only(keys: &'k [(Key, &'t str)], expected: &[Key]) -> Result<Self, AuthError> {
        match keys.iter().find(|(key, _)| !expected.contains(key)) {
            Some(&(key, _)) => Err(AuthError::Unexpected(key)),
            None => Ok(StepKeys { keys }),
        }
    }

    fn get(&self, key: Key) -> Option<&'t str> {
        self.keys.iter().find(|&&(k, _)| k == key).map(|&(_, value)| value)
    }

    fn require(&self, key: Key) -> Result<&'t str, AuthError> {
        self.get(key).ok_or(AuthError::Missing(key))
    }

    fn binary(&self, key: Key) -> Result<Vec<u8>, AuthError> {
        let expected = "1 to 1024 bytes in hexadecimal (0x) or base64 (0b)";
        value::binary(self.require(key)?, CHAP_BINARY_MAX).ok_or(AuthError::InvalidValue { key, expected })
    }

    fn identifier(&self) -> Result<u8, AuthError> {
        let number = value::number(self.require(Key::ChapI)?).and_then(|n| u8::try_from(n).ok());
        number.ok_or(AuthError::InvalidValue { key: Key::ChapI, expected: "a number from 0 to 255" })
    }
}

fn list_of(key: Key, text: &str) -> Result<impl Iterator<Item = &str> + Clone, AuthError> {
    value::list(text).ok_or(AuthError::InvalidValue { key, expected: "a list" })
}

#[derive(Clone, Debug)]
enum TargetAuthState {
    Method,
    Algorithm,
    Challenge(Challenge),
    Done,
    Failed,
}

/// The target's side of an authentication.
#[derive(Clone, Debug)]
pub struct TargetAuth {
    incoming: Vec<Account>,
    outgoing: Option<Account>,
    algorithms: Vec<Algorithm>,
    state: TargetAuthState,
    account: Option<Account>,
}

impl TargetAuth {
    /// Creates an authenticator that admits the users in `incoming`, or everyone if there are none. On request, the target
    /// authenticates as `outgoing`. `algorithms` is in order of preference; if it is empty, all are used, strongest first.
    pub fn new(incoming: Vec<Account>, outgoing: Option<Account>, algorithms: &[Algorithm]) -> Self {
        let algorithms = if algorithms.is_empty() { &Algorithm::ALL } else { algorithms };
        TargetAuth {
            incoming,
            outgoing,
            algorithms: algorithms.to_vec(),
            state: TargetAuthState::Method,
            account: None,
        }
    }

    /// Whether the initiator may leave the security stage (or never enter it).
    pub fn is_satisfied(&self) -> bool {
        match self.state {
            TargetAuthState::Done => true,
            TargetAuthState::Method => self.incoming.is_empty(),
            _ => false,
        }
    }

    /// The authenticated user, once CHAP has succeeded.
    pub fn user(&self) -> Option<&str> {
        self.account().map(|account| account.user.as_str())
    }

    /// The account whose secret the initiator has proved, once CHAP has succeeded.
    pub fn account(&self) -> Option<&Account> {
        self.account.as_ref()
    }

    /// Processes the authentication keys of one text, and writes the reply. Any error is final.
    pub fn step(
        &mut self,
        keys: &[(Key, &str)],
        entropy: &mut dyn Entropy,
        out: &mut TextWriter,
    ) -> Result<AuthProgress, AuthError> {
        if keys.is_empty() && matches!(self.state, TargetAuthState::Method | TargetAuthState::Done) {
            return Ok(if self.is_satisfied() { AuthProgress::Done } else { AuthProgress::Continue });
        }

        let next = match std::mem::replace(&mut self.state, TargetAuthState::Failed) {
            TargetAuthState::Method => self.choose_method(keys, out)?,
            TargetAuthState::Algorithm => self.choose_algorithm(keys, entropy, out)?,
            TargetAuthState::Challenge(challenge) => self.check_response(&challenge, keys, out)?,
            TargetAuthState::Done | TargetAuthState::Failed => return Err(AuthError::AlreadyFinished),
        };

        self.state = next;
        Ok(if matches!(self.state, TargetAuthState::Done) {
            AuthProgress::Done
        } else {
            AuthProgress::Continue
        })
    }

    fn choose_method(
        &self,
        keys: &[(Key, &str)],
        out: &mut TextWriter,
    ) -> Result<TargetAuthState, AuthError> {
        let theirs = StepKeys::only(keys, &[Key::AuthMethod])?.require(Key::AuthMethod)?;
        let (ours, next) = match self.incoming.is_empty() {
            true => (value::NONE, TargetAuthState::Done),
            false => (METHOD_CHAP, TargetAuthState::Algorithm),
        };
        if !list_of(Key::AuthMethod, theirs)?.any(|method| method == ours) {
            return Err(AuthError::NoMethod { theirs: theirs.to_owned(), ours });
        }

        out.pair(Key::AuthMethod.name(), ours);
        Ok(next)
    }

    fn choose_algorithm(
        &self,
        keys: &[(Key, &str)],
        entropy: &mut dyn Entropy,
        out: &mut TextWriter,
    ) -> Result<TargetAuthState, AuthError> {
        let theirs = StepKeys::only(keys, &[Key::ChapA])?.require(Key::ChapA)?;
        let offered = list_of(Key::ChapA, theirs)?.filter_map(|a| Algorithm::from_code(value::number(a)?));
        let algorithm = self.algorithms.iter().copied().find(|&ours| offered.clone().any(|a| a == ours));
        let Some(algorithm) = algorithm else {
            return Err(AuthError::NoAlgorithm { theirs: theirs.to_owned(), ours: join(&self.algorithms) });
        };

        let challenge = Challenge::new(algorithm, entropy);
        out.pair(Key::ChapA.name(), algorithm);
        challenge.write(out);

        Ok(TargetAuthState::Challenge(challenge))
    }

    fn check_response(
        &mut self,
        challenge: &Challenge,
        keys: &[(Key, &str)],
        out: &mut TextWriter,
    ) -> Result<TargetAuthState, AuthError> {
        let keys = StepKeys::only(keys, &[Key::ChapN, Key::ChapR, Key::ChapI, Key::ChapC])?;
        let user = keys.require(Key::ChapN)?;
        let response = keys.binary(Key::ChapR)?;

        let mutual = match (keys.get(Key::ChapI), keys.get(Key::ChapC)) {
            (None, None) => None,
            _ => Some((keys.identifier()?, keys.binary(Key::ChapC)?)),
        };

        let account = self.verify(challenge, user, &response)?;
        if let Some((identifier, theirs)) = mutual {
            if theirs == challenge.bytes {
                return Err(AuthError::Reflected);
            }

            let outgoing = self.outgoing.as_ref().ok_or(AuthError::NoOutgoingAccount)?;
            if bool::from(outgoing.secret.ct_eq(&account.secret)) {
                return Err(AuthError::SameSecret);
            }

            let response = challenge.algorithm.response(identifier, &outgoing.secret, &theirs);
            out.pair(Key::ChapN.name(), &outgoing.user);
            out.pair(Key::ChapR.name(), Hex(&response));
        }

        self.account = Some(account.clone());
        Ok(TargetAuthState::Done)
    }

    /// Returns the account of `user` whose secret `response` proves. A user has several accounts while its secret is being rotated.
    fn verify(&self, challenge: &Challenge, user: &str, response: &[u8]) -> Result<&Account, AuthError> {
        let is_users = |account: &&Account| bool::from(account.user.as_bytes().ct_eq(user.as_bytes()));
        let accounts = Vec::from_iter(self.incoming.iter().filter(is_users));

        // To avoid a timing leak, check the response even if the user is unknown.
        if accounts.is_empty() {
            std::hint::black_box(challenge.is_matching_response(b"nobody's secret.", response));
        }

        let is_proved =
            |account: &&Account| bool::from(challenge.is_matching_response(&account.secret, response));
        accounts.into_iter().find(is_proved).ok_or_else(|| AuthError::Refused(user.to_owned()))
    }
}

#[derive(Clone, Debug)]
enum InitiatorAuthState {
    Start,
    Method,
    Challenge,
    Proof(Challenge),
    Done,
    Failed,
}

/// The initiator's side of an authentication.
#[derive(Clone, Debug)]
pub struct InitiatorAuth {
    account: Option<Account>,
    target: Option<Account>,
    algorithms: Vec<Algorithm>,
    state: InitiatorAuthState,
}

impl InitiatorAuth {
    /// Creates an authenticator that logs in as `account`, if given, and requires the target to authenticate as `target`, if
    /// given. `algorithms` is in order of preference; if it is empty, all are used, strongest first.
    pub fn new(
        account: Option<Account>,
        target: Option<Account>,
        algorithms: &[Algorithm],
    ) -> Result<Self, AuthError> {
        match (&account, &target) {
            (Some(a), Some(t)) if bool::from(a.secret.ct_eq(&t.secret)) => return Err(AuthError::SameSecret),
            (None, Some(_)) => return Err(AuthError::Missing(Key::ChapN)),
            _ => {}
        }

        let algorithms = if algorithms.is_empty() { &Algorithm::ALL } else { algorithms };
        Ok(InitiatorAuth {
            account,
            target,
            algorithms: algorithms.to_vec(),
            state: InitiatorAuthState::Start,
        })
    }

    /// Writes the proposed methods. They include None only if the target need not authenticate.
    pub fn start(&mut self, out: &mut TextWriter) {
        let methods = match (&self.account, &self.target) {
            (None, _) => value::NONE,
            (Some(_), None) => "CHAP,None",
            (Some(_), Some(_)) => METHOD_CHAP,
        };

        out.pair(Key::AuthMethod.name(), methods);
        self.state = InitiatorAuthState::Method;
    }

    /// Processes the authentication keys of one text, and writes the reply. Any error is final.
    pub fn step(
        &mut self,
        keys: &[(Key, &str)],
        entropy: &mut dyn Entropy,
        out: &mut TextWriter,
    ) -> Result<AuthProgress, AuthError> {
        let next = match std::mem::replace(&mut self.state, InitiatorAuthState::Failed) {
            InitiatorAuthState::Method => self.receive_auth_method(keys, out)?,
            InitiatorAuthState::Challenge => self.respond_to_challenge(keys, entropy, out)?,
            InitiatorAuthState::Proof(challenge) => self.check_response(&challenge, keys)?,
            _ => return Err(AuthError::AlreadyFinished),
        };

        self.state = next;
        Ok(if matches!(self.state, InitiatorAuthState::Done) {
            AuthProgress::Done
        } else {
            AuthProgress::Continue
        })
    }

    fn receive_auth_method(
        &self,
        keys: &[(Key, &str)],
        out: &mut TextWriter,
    ) -> Result<InitiatorAuthState, AuthError> {
        let method = StepKeys::only(keys, &[Key::AuthMethod])?.require(Key::AuthMethod)?;
        match (method, &self.account, &self.target) {
            (value::NONE, _, None) => Ok(InitiatorAuthState::Done),
            (METHOD_CHAP, Some(_), _) => {
                out.pair(Key::ChapA.name(), join(&self.algorithms));
                Ok(InitiatorAuthState::Challenge)
            }
            (_, account, target) => {
                let ours = match (account, target) {
                    (None, _) => value::NONE,
                    (Some(_), None) => "CHAP or None",
                    (Some(_), Some(_)) => METHOD_CHAP,
                };
                Err(AuthError::NoMethod { theirs: method.to_owned(), ours })
            }
        }
    }

    fn respond_to_challenge(
        &self,
        keys: &[(Key, &str)],
        entropy: &mut dyn Entropy,
        out: &mut TextWriter,
    ) -> Result<InitiatorAuthState, AuthError> {
        let keys = StepKeys::only(keys, &[Key::ChapA, Key::ChapI, Key::ChapC])?;
        let theirs = keys.require(Key::ChapA)?;
        let algorithm = value::number(theirs).and_then(Algorithm::from_code);
        let Some(algorithm) = algorithm.filter(|a| self.algorithms.contains(a)) else {
            return Err(AuthError::NoAlgorithm { theirs: theirs.to_owned(), ours: join(&self.algorithms) });
        };

        let identifier = keys.identifier()?;
        let challenge = keys.binary(Key::ChapC)?;
        let account = self.account.as_ref().ok_or(AuthError::Missing(Key::ChapN))?;
        let response = algorithm.response(identifier, &account.secret, &challenge);

        out.pair(Key::ChapN.name(), &account.user);
        out.pair(Key::ChapR.name(), Hex(&response));

        if self.target.is_none() {
            return Ok(InitiatorAuthState::Done);
        }

        let ours = Challenge::new(algorithm, entropy);
        if ours.bytes == challenge {
            return Err(AuthError::Reflected);
        }

        ours.write(out);
        Ok(InitiatorAuthState::Proof(ours))
    }

    fn check_response(
        &self,
        challenge: &Challenge,
        keys: &[(Key, &str)],
    ) -> Result<InitiatorAuthState, AuthError> {
        let keys = StepKeys::only(keys, &[Key::ChapN, Key::ChapR])?;
        let user = keys.require(Key::ChapN)?;
        let response = keys.binary(Key::ChapR)?;
        let target = self.target.as_ref().ok_or(AuthError::AlreadyFinished)?;
        let known = target.user.as_bytes().ct_eq(user.as_bytes());

        if bool::from(known & challenge.is_matching_response(&target.secret, &response)) {
            Ok(InitiatorAuthState::Done)
        } else {
            Err(AuthError::Refused(user.to_owned()))
        }
    }
}

#[cfg(test)]
mod tests;
