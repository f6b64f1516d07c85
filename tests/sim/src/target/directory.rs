//! The directory that answers logins: one target, open to all initiators.

use std::collections::BTreeMap;

use target_core::session::{
    AuthPolicy, FenceScope, LoginDirectory, LoginInitiator, LoginRefusal, RegisterOutcome, SessionKey,
    SessionLocation, TargetListing, TargetLogin,
};

use super::{TARGET, TargetConfig};

/// The target's configuration, sessions and fenced incarnations, as logins see them.
pub(super) struct SimDirectory {
    pub config: TargetConfig,
    pub sessions: BTreeMap<SessionKey, SessionLocation>,
    pub last_tsih: u16,
    /// The latest incarnations that are refused.
    pub fenced: Vec<base::NodeIncarnation>,
}

impl LoginDirectory for SimDirectory {
    fn discovery_auth(&self) -> AuthPolicy {
        AuthPolicy::default()
    }

    fn visible_targets(&self, _: &LoginInitiator) -> Vec<TargetListing> {
        Vec::new()
    }

    fn login(&self, _: &LoginInitiator, target: &str) -> Result<TargetLogin, LoginRefusal> {
        if target != TARGET {
            return Err(LoginRefusal::NotFound);
        }
        Ok(TargetLogin {
            tid: 1,
            portal_group: None,
            name: TARGET.to_owned(),
            alias: String::new(),
            auth: AuthPolicy::default(),
            params: self.config.params.clone(),
            nop_interval: self.config.nop_interval,
            nop_count: 3,
            max_queue_cmd: base::limits::COMMANDS_PER_SESSION_MAX,
        })
    }

    fn admit(&self, initiator: &LoginInitiator) -> Result<(), FenceScope> {
        match &initiator.incarnation {
            Some(incarnation) if self.fenced.iter().any(|last| incarnation.is_covered_by(last)) => {
                Err(FenceScope::Incarnation)
            }
            _ => Ok(()),
        }
    }

    fn register_session(&mut self, key: &SessionKey, thread: u32) -> RegisterOutcome {
        if let Some(location) = self.sessions.get(key) {
            return RegisterOutcome::OnThread(location.thread);
        }

        self.last_tsih = self.last_tsih.checked_add(1).unwrap_or(1);
        let tsih = self.last_tsih;
        self.sessions.insert(key.clone(), SessionLocation { thread, tsih });

        RegisterOutcome::Registered { tsih }
    }

    fn find_session(&self, key: &SessionKey) -> Option<SessionLocation> {
        self.sessions.get(key).copied()
    }

    fn unregister_session(&mut self, key: &SessionKey, tsih: u16) {
        if self.sessions.get(key).is_some_and(|p| p.tsih == tsih) {
            self.sessions.remove(key);
        }
    }
}
