//! The negotiation of text keys (RFC 7143 6.2, 6.3, 13), for a target or an initiator, on one connection.
//!
//! ```text
//!            peer proposes: answer by the rule           peer answers: check against what was proposed
//!   Idle ────────────────────────────────────▶ Done ◀──────────────────────────────────────── Proposed
//!     └───────────────────────── this side proposes ─────────────────────────────────────────────┘
//! ```
//!
//! The session state machine passes each complete text to [`Negotiator::receive`], which writes its answers to a [`TextWriter`]
//! and returns the authentication keys and SendTargets. It calls [`Negotiator::offer`] when this side sends in the operational
//! stage. A target must not complete the login until [`Negotiator::is_complete`] is true.
//!
//! Invariants:
//! * A key is negotiated only once per login. Negotiating it again is an error (RFC 7143 6.3).
//! * An inadmissible proposal is answered with `Reject`, and the value is unchanged. An inadmissible declaration or answer, or a
//!   key from the wrong side or in the wrong stage, is an error that ends the login.
//! * The agreed FirstBurstLength never exceeds MaxBurstLength, whichever order they arrive in.

mod result_functions;
#[cfg(test)]
mod tests;

use base::NodeIncarnation;
use result_functions::{NegotiatedValue, ProposalOutcome};
use smallvec::SmallVec;

use crate::name::{IscsiName, NAME_BYTES_MAX, NameError};
use crate::params::{
    ConnectionParams, Key, KeyUse, LEN_MAX, LEN_MIN, NegotiationRule, NegotiationSettings, SessionParams,
    SessionType,
};
use crate::pdu::{LoginStage, LoginStatus};
use crate::text::value::{self, IRRELEVANT, NOT_UNDERSTOOD, REJECT};
use crate::text::{Text, TextWriter};

/// The reserved values, which answer a proposal without agreeing on a value (RFC 7143 6.2).
const RESERVED_VALUES: [&str; 3] = [NOT_UNDERSTOOD, REJECT, IRRELEVANT];

/// Which end this is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// The initiator.
    Initiator,
    /// The target.
    Target,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum KeyState {
    #[default]
    Idle,
    Proposed,
    Done,
}

/// An error that ends a login. In a text exchange, it is a protocol error.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NegotiationError {
    /// A key was sent a second time (RFC 7143 6.3).
    #[error("{} has already been negotiated", .0.name())]
    Repeated(Key),
    /// The peer sent a key that its role must not send.
    #[error("the peer is not allowed to send {}", .0.name())]
    WrongRole(Key),
    /// A key was sent in the wrong stage.
    #[error("{} is not allowed in the {stage:?} stage", key.name())]
    WrongStage {
        /// The key.
        key: Key,
        /// The stage in which the key arrived.
        stage: LoginStage,
    },
    /// An inadmissible declaration.
    #[error("invalid {}={value}: {expected}", key.name())]
    InvalidDeclaration {
        /// The key.
        key: Key,
        /// The received value.
        value: String,
        /// What was expected.
        expected: &'static str,
    },
    /// An invalid iSCSI name.
    #[error("invalid {}: {error}", key.name())]
    InvalidName {
        /// The key.
        key: Key,
        /// Why the name is invalid.
        error: NameError,
    },
    /// A session type that RFC 7143 13.21 does not define.
    #[error("invalid SessionType={0}: expected Normal or Discovery")]
    InvalidSessionType(String),
    /// An answer that does not follow from the proposal.
    #[error("{}={value} is not a valid reply to the proposal {}={proposed}", key.name(), key.name())]
    InvalidReply {
        /// The key.
        key: Key,
        /// The received value.
        value: String,
        /// What this side had proposed.
        proposed: String,
    },
    /// An answer to a key that this side did not propose.
    #[error("unexpected reply {}={value}: the key was not proposed", key.name())]
    UnsolicitedAnswer {
        /// The key.
        key: Key,
        /// The received value.
        value: &'static str,
    },
    /// FirstBurstLength exceeds MaxBurstLength (RFC 7143 13.14).
    #[error("the negotiated FirstBurstLength ({first}) exceeds the MaxBurstLength ({max}) received later")]
    BurstLengths {
        /// FirstBurstLength.
        first: u32,
        /// MaxBurstLength.
        max: u32,
    },
    /// The two sides have no value in common.
    #[error("no common value for {}: the peer accepts {theirs}, but this side accepts {ours}", key.name())]
    NoCommonValue {
        /// The key.
        key: Key,
        /// The values that the peer accepts.
        theirs: String,
        /// The values that this side accepts.
        ours: String,
    },
}

impl NegotiationError {
    /// The Login Response status for this error (RFC 7143 11.13.5).
    pub const fn login_status(&self) -> LoginStatus {
        match self {
            NegotiationError::InvalidSessionType(_) => LoginStatus::SessionTypeNotSupported,
            _ => LoginStatus::InitiatorError,
        }
    }
}

/// What the peer declared.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerDeclarations {
    /// InitiatorName.
    pub initiator_name: Option<IscsiName>,
    /// InitiatorAlias.
    pub initiator_alias: Option<String>,
    /// TargetName, as received. The target directory decides whether it names a target.
    pub target_name: Option<String>,
    /// TargetAlias.
    pub target_alias: Option<String>,
    /// TargetAddress of a redirection.
    pub target_address: Option<String>,
    /// TargetPortalGroupTag.
    pub target_portal_group_tag: Option<u16>,
    /// SessionType. If none was declared, the session is Normal.
    pub session_type: Option<SessionType>,
    /// The cluster node and incarnation that the initiator belongs to.
    pub incarnation: Option<NodeIncarnation>,
}

/// The keys of a text that the negotiation leaves to the caller.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UnhandledKeys<'t> {
    /// The authentication keys, in order.
    pub security: SmallVec<[(Key, &'t str); 4]>,
    /// SendTargets: `All`, a target's name, or empty for the target of this session (RFC 7143 appendix C).
    pub send_targets: Option<&'t str>,
}

/// The negotiation of one connection.
#[derive(Clone, Debug)]
pub struct Negotiator {
    role: Role,
    leading: bool,
    settings: NegotiationSettings,
    state: [KeyState; Key::ALL.len()],
    declared: PeerDeclarations,
    session: SessionParams,
    connection: ConnectionParams,
}

impl Negotiator {
    /// Creates the negotiation for a session's leading connection.
    pub fn leading(role: Role, settings: NegotiationSettings) -> Self {
        Negotiator {
            role,
            leading: true,
            settings,
            state: [KeyState::Idle; Key::ALL.len()],
            declared: PeerDeclarations::default(),
            session: SessionParams::default(),
            connection: ConnectionParams::default(),
        }
    }

    /// Creates the negotiation for an additional connection of a session with these parameters.
    pub fn joining(role: Role, settings: NegotiationSettings, session: SessionParams) -> Self {
        Negotiator { leading: false, session, ..Negotiator::leading(role, settings) }
    }

    /// Replaces the settings before any operational key is negotiated. A target learns which session a connection is for, and so
    /// which settings apply, only from the first login request.
    pub fn set_settings(&mut self, settings: NegotiationSettings) {
        self.settings = settings;
    }

    /// Makes the connection join an existing session with these parameters.
    pub fn set_joining(&mut self, session: SessionParams) {
        self.leading = false;
        self.session = session;
    }

    /// What the peer declared.
    pub fn declared(&self) -> &PeerDeclarations {
        &self.declared
    }

    /// The type of the session.
    pub fn session_type(&self) -> SessionType {
        self.declared.session_type.unwrap_or_default()
    }

    /// Sets the session type. An initiator calls this before sending anything.
    pub fn set_session_type(&mut self, session_type: SessionType) {
        self.declared.session_type = Some(session_type);
    }

    /// The negotiated session parameters.
    pub fn session(&self) -> &SessionParams {
        &self.session
    }

    /// The negotiated connection parameters. The lengths apply in full feature phase. In login PDUs, each side sends at most
    /// [`crate::params::RECV_LEN_DEFAULT`] bytes (RFC 7143 13.12).
    pub fn connection(&self) -> &ConnectionParams {
        &self.connection
    }

    /// Whether the peer has answered every proposal from this side that needs an answer.
    pub fn is_complete(&self) -> bool {
        Key::ALL.iter().all(|&key| self.state[key as usize] != KeyState::Proposed || self.needs_no_reply(key))
    }

    /// Processes a complete text from the peer in `stage`, and writes the answers to `out`.
    pub fn receive<'t>(
        &mut self,
        text: &'t Text,
        stage: LoginStage,
        out: &mut TextWriter,
    ) -> Result<UnhandledKeys<'t>, NegotiationError> {
        let mut received = UnhandledKeys::default();

        // A key's meaning may depend on others in the same text, so handle the session type first and FirstBurstLength last.
        for pass in 0..3 {
            for (name, value) in text.iter() {
                let Some(key) = Key::parse(name) else {
                    if pass == 1 {
                        self.answer_unknown_key(name, value, out);
                    }
                    continue;
                };
                if pass == key_pass(key) {
                    self.receive_key(key, value, stage, out, &mut received)?;
                }
            }
        }

        self.reconcile_bursts()?;
        Ok(received)
    }

    /// RFC 7143 13.14: FirstBurstLength must not exceed MaxBurstLength.
    fn reconcile_bursts(&mut self) -> Result<(), NegotiationError> {
        let first = self.session.first_burst_len;
        let max = self.session.max_burst_len;
        if first <= max {
            return Ok(());
        }

        // An initiator may always send less. Without unsolicited data, the value is irrelevant.
        if self.role == Role::Initiator || self.is_irrelevant(Key::FirstBurstLength) {
            self.session.first_burst_len = max;
            return Ok(());
        }

        // A target that has not negotiated the key yet will propose a smaller value in `offer`.
        if self.state[Key::FirstBurstLength as usize] == KeyState::Done {
            return Err(NegotiationError::BurstLengths { first, max });
        }

        Ok(())
    }

    /// Answers an unknown key, including X- keys, with NotUnderstood (RFC 7143 6.2). A reserved value is itself an answer, and
    /// replying to it would loop forever.
    fn answer_unknown_key(&self, name: &str, value: &str, out: &mut TextWriter) {
        if !RESERVED_VALUES.contains(&value) {
            out.pair(name, NOT_UNDERSTOOD);
        }
    }

    fn receive_key<'t>(
        &mut self,
        key: Key,
        value: &'t str,
        stage: LoginStage,
        out: &mut TextWriter,
        received: &mut UnhandledKeys<'t>,
    ) -> Result<(), NegotiationError> {
        if key == Key::Life && self.role == Role::Initiator {
            // Other targets answer that they do not know this key. A Plinth target uses the key to say why it refuses a login.
            return Ok(());
        }

        self.check_sender_role(key)?;
        if !stage_allows(key, stage) {
            let negotiated = !matches!(key.rule(), NegotiationRule::Declared | NegotiationRule::Security);
            if stage == LoginStage::FullFeature && negotiated {
                out.pair(key.name(), REJECT);
                return Ok(());
            }

            return Err(NegotiationError::WrongStage { key, stage });
        }

        match key.rule() {
            // The authentication method's state machine enforces the order of its own keys.
            NegotiationRule::Security => {
                received.security.push((key, value));
                Ok(())
            }
            NegotiationRule::Request => {
                received.send_targets = Some(value);
                Ok(())
            }
            NegotiationRule::Declared => self.declare(key, value, stage),
            _ => match self.state[key as usize] {
                KeyState::Done => Err(NegotiationError::Repeated(key)),
                KeyState::Proposed => {
                    self.state[key as usize] = KeyState::Done;
                    self.handle_negotiation_reply(key, value)
                }
                KeyState::Idle => {
                    if let Some(value) = RESERVED_VALUES.into_iter().find(|&constant| constant == value) {
                        return Err(NegotiationError::UnsolicitedAnswer { key, value });
                    }

                    self.state[key as usize] = KeyState::Done;
                    self.respond_to_proposal(key, value, out)
                }
            },
        }
    }

    fn check_sender_role(&self, key: Key) -> Result<(), NegotiationError> {
        let by_initiator = self.role == Role::Target;
        let is_allowed = match key.usage() {
            KeyUse::LoginByInitiator | KeyUse::ByInitiator | KeyUse::FullFeatureByInitiator => by_initiator,
            KeyUse::ByTarget => !by_initiator,
            _ => true,
        };

        if is_allowed { Ok(()) } else { Err(NegotiationError::WrongRole(key)) }
    }

    fn declare(&mut self, key: Key, value: &str, stage: LoginStage) -> Result<(), NegotiationError> {
        // MaxRecvDataSegmentLength and aliases may be declared again, in full feature phase (RFC 7143 13.12).
        if stage == LoginStage::FullFeature {
            return self.receive_declaration(key, value, stage);
        }

        if self.state[key as usize] != KeyState::Done {
            self.state[key as usize] = KeyState::Done;
            return self.receive_declaration(key, value, stage);
        }

        // RFC 7143 6.3 allows each key once per login. libiscsi repeats its names and SessionType in the operational stage if
        // CHAP was offered and None was chosen. Repeating the same value is harmless.
        let before = (self.declared.clone(), self.connection.clone());
        self.receive_declaration(key, value, stage)?;

        if before == (self.declared.clone(), self.connection.clone()) {
            return Ok(());
        }

        (self.declared, self.connection) = before;
        Err(NegotiationError::Repeated(key))
    }

    fn receive_declaration(
        &mut self,
        key: Key,
        value: &str,
        stage: LoginStage,
    ) -> Result<(), NegotiationError> {
        let bad = |expected| NegotiationError::InvalidDeclaration { key, value: value.to_owned(), expected };
        match key {
            Key::SessionType => {
                self.declared.session_type = Some(match value {
                    "Normal" => SessionType::Normal,
                    "Discovery" => SessionType::Discovery,
                    other => return Err(NegotiationError::InvalidSessionType(other.to_owned())),
                });
            }
            Key::InitiatorName => {
                let name =
                    IscsiName::parse(value).map_err(|error| NegotiationError::InvalidName { key, error })?;
                self.declared.initiator_name = Some(name);
            }
            Key::TargetName => {
                if value.is_empty() || value.len() > NAME_BYTES_MAX {
                    let error = NameError::Length(value.len());
                    return Err(NegotiationError::InvalidName { key, error });
                }
                self.declared.target_name = Some(value.to_owned());
            }
            Key::Life => {
                let incarnation =
                    value.parse().map_err(|_| bad("expected CLUSTER/NODE/INCARNATION/EPOCH"))?;
                self.declared.incarnation = Some(incarnation);
            }
            Key::InitiatorAlias => self.declared.initiator_alias = Some(value.to_owned()),
            Key::TargetAlias => self.declared.target_alias = Some(value.to_owned()),
            Key::TargetAddress => self.declared.target_address = Some(value.to_owned()),
            Key::TargetPortalGroupTag => {
                let tag = value::number(value).and_then(|n| u16::try_from(n).ok());
                self.declared.target_portal_group_tag =
                    Some(tag.ok_or_else(|| bad("expected a number from 0 to 65535"))?);
            }
            Key::MaxRecvDataSegmentLength => {
                let len = value::number(value).and_then(|n| u32::try_from(n).ok());
                match len {
                    Some(len) if (LEN_MIN..=LEN_MAX).contains(&len) => self.connection.max_send_len = len,
                    _ => return Err(bad("expected a number from 512 to 16777215")),
                }
            }
            _ => return Err(NegotiationError::WrongStage { key, stage }),
        }

        Ok(())
    }

    fn respond_to_proposal(
        &mut self,
        key: Key,
        value: &str,
        out: &mut TextWriter,
    ) -> Result<(), NegotiationError> {
        let name = key.name();
        if key.rule() == NegotiationRule::Obsolete {
            // RFC 7143 13.25: a responder should answer Reject, but No and Irrelevant are allowed, and old initiators that
            // propose markers accept those without failing.
            let constant = if matches!(key, Key::IfMarker | Key::OfMarker) { value::NO } else { IRRELEVANT };
            out.pair(name, constant);
            return Ok(());
        }

        if self.is_irrelevant(key) {
            out.pair(name, IRRELEVANT);
            return Ok(());
        }

        if key.usage() == KeyUse::Leading && !self.leading {
            out.pair(name, REJECT);
            return Ok(());
        }

        match self.combine(key, value) {
            ProposalOutcome::Agreed(agreed) => {
                out.pair(name, agreed.text(key.rule()));
                self.store_result(key, agreed);
            }
            ProposalOutcome::Inadmissible => out.pair(name, REJECT),
            ProposalOutcome::Impossible => {
                return Err(NegotiationError::NoCommonValue {
                    key,
                    theirs: value.to_owned(),
                    ours: self.proposal(key),
                });
            }
        }

        Ok(())
    }

    fn is_irrelevant(&self, key: Key) -> bool {
        let no_unsolicited_data = self.session.initial_r2t && !self.session.immediate_data;
        (self.session_type() == SessionType::Discovery && key.is_irrelevant_in_discovery())
            || (key == Key::FirstBurstLength && no_unsolicited_data)
    }

    /// Processes the answer to a proposal.
    fn handle_negotiation_reply(&mut self, key: Key, value: &str) -> Result<(), NegotiationError> {
        if RESERVED_VALUES.contains(&value) {
            // This answer leaves the key's current value in effect, so check that this side accepts that value.
            return if value == IRRELEVANT || !self.must_propose(key) {
                Ok(())
            } else {
                Err(self.invalid_reply_error(key, value))
            };
        }
        match self.validate_reply(key, value) {
            Some(agreed) => {
                self.store_result(key, agreed);
                Ok(())
            }
            None => Err(self.invalid_reply_error(key, value)),
        }
    }

    fn invalid_reply_error(&self, key: Key, value: &str) -> NegotiationError {
        NegotiationError::InvalidReply { key, value: value.to_owned(), proposed: self.proposal(key) }
    }

    /// Writes this side's own keys for the operational stage. Both roles declare MaxRecvDataSegmentLength. An initiator proposes every
    /// key. A target proposes a key only if its settings do not allow the key's current value.
    pub fn offer(&mut self, out: &mut TextWriter) {
        if self.connection.max_recv_len != self.settings.recv_len() {
            self.connection.max_recv_len = self.settings.recv_len();
            out.pair(Key::MaxRecvDataSegmentLength.name(), self.settings.recv_len());
        }

        for &key in Key::ALL {
            let negotiable = matches!(
                key.rule(),
                NegotiationRule::And
                    | NegotiationRule::Or
                    | NegotiationRule::Min(..)
                    | NegotiationRule::Max(..)
                    | NegotiationRule::List
            );

            let applies = !self.is_irrelevant(key) && (self.leading || key.usage() != KeyUse::Leading);
            if !negotiable || !applies || self.state[key as usize] != KeyState::Idle {
                continue;
            }

            let wanted = match self.role {
                // Only newer targets know these keys, so propose them only if they change something.
                Role::Initiator if matches!(key, Key::TaskReporting | Key::ProtocolLevel) => {
                    self.differs_from_default(key)
                }
                Role::Initiator => true,
                Role::Target => self.must_propose(key),
            };

            if wanted {
                out.pair(key.name(), self.proposal(key));
                self.state[key as usize] = KeyState::Proposed;
            }
        }

        for &key in Key::ALL {
            if self.state[key as usize] == KeyState::Proposed && self.needs_no_reply(key) {
                self.store_result(key, NegotiatedValue::Number(u32::from(key.rule() == NegotiationRule::Or)));
            }
        }
    }
}

/// The pass over a text in which a key is handled.
fn key_pass(key: Key) -> u8 {
    match key {
        Key::SessionType => 0,
        Key::FirstBurstLength => 2,
        _ => 1,
    }
}

/// Whether a key is allowed in a stage. RFC 7143 12 allows only names, aliases and authentication in the security stage, and
/// "Use" in section 13 covers the other keys. MaxRecvDataSegmentLength, whose use is "ALL", is accepted in the security stage
/// too.
fn stage_allows(key: Key, stage: LoginStage) -> bool {
    match key.usage() {
        KeyUse::LoginByInitiator => stage != LoginStage::FullFeature,
        KeyUse::Always | KeyUse::ByInitiator | KeyUse::ByTarget => true,
        KeyUse::Operational | KeyUse::Leading => stage == LoginStage::Operational,
        KeyUse::SecurityStage => stage == LoginStage::Security,
        KeyUse::FullFeatureByInitiator => stage == LoginStage::FullFeature,
    }
}
