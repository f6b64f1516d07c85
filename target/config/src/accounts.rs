//! CHAP accounts and their bindings to targets.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::backend::{Account, Backend, Secret};
use super::error::{MgmtError, TgtError};
use super::initiator_access::InitiatorAccount;
use super::{ControlState, Tid};
use crate::mgmt::{MgmtRequest, MgmtResponse, Op, TID_ALL};

/// The accounts bound to one target, or to discovery, by user name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AccountBindings {
    /// The accounts that initiators can authenticate as, in the order in which they were bound.
    pub incoming: Vec<String>,
    /// The account that the target authenticates as.
    pub outgoing: Option<String>,
    /// Requires authentication even though no incoming account is left. Set when the last incoming account is deleted, because
    /// deleting an account is meant to lock someone out, not to admit everyone.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub required: bool,
}

/// Maximum number of accounts in a daemon.
const ACCOUNTS_MAX: usize = 65536;

impl AccountBindings {
    fn bind(&mut self, user: &str, outgoing: bool) -> Result<(), MgmtError> {
        match (outgoing, &self.outgoing) {
            (true, Some(other)) => Err(MgmtError::new(
                TgtError::OutgoingExists,
                format!("the current outgoing account is {other}"),
            )),
            (true, None) => {
                self.outgoing = Some(user.to_owned());
                Ok(())
            }
            (false, _) if self.incoming.iter().any(|u| u == user) => Err(TgtError::UserExists.into()),
            (false, _) => {
                self.incoming.push(user.to_owned());
                self.required = false;
                Ok(())
            }
        }
    }

    fn unbind(&mut self, user: &str, outgoing: bool) -> Result<(), MgmtError> {
        if outgoing {
            if self.outgoing.as_deref() != Some(user) {
                return Err(TgtError::NoUser.into());
            }
            self.outgoing = None;
        } else {
            let at = self.incoming.iter().position(|u| u == user).ok_or(TgtError::NoUser)?;
            self.incoming.remove(at);
        }
        Ok(())
    }

    /// Removes the bindings of a deleted account.
    fn remove_account(&mut self, user: &str) {
        let before = self.incoming.len();
        self.incoming.retain(|u| u != user);
        self.required |= before > 0 && self.incoming.is_empty();
        self.outgoing.take_if(|u| u == user);
    }

    fn has(&self, user: &str) -> bool {
        self.incoming.iter().any(|u| u == user) || self.outgoing.as_deref() == Some(user)
    }

    /// Sets `AuthMethod`, which decides whether a target without accounts requires authentication.
    pub fn require(&mut self, method: &str) -> Result<(), MgmtError> {
        self.required = match method {
            "None" if !self.incoming.is_empty() => {
                return Err(MgmtError::invalid(
                    "cannot set AuthMethod to None: the target has incoming accounts",
                ));
            }
            "None" => false,
            "CHAP" => self.incoming.is_empty(),
            _ => {
                return Err(MgmtError::invalid(format!(
                    "invalid AuthMethod {method}: expected None or CHAP"
                )));
            }
        };
        Ok(())
    }
}

impl ControlState {
    pub(super) fn account_request(
        &mut self,
        op: Op,
        request: &MgmtRequest,
        backend: &dyn Backend,
    ) -> MgmtResponse {
        let user = || {
            let at = request
                .payload
                .find("user=")
                .ok_or_else(|| MgmtError::invalid("missing user= in the request"))?;
            Ok::<_, MgmtError>(request.payload.get(at + 5..).unwrap_or_default())
        };

        match op {
            Op::Show => return Ok(self.report(backend).show_accounts()),
            Op::New => {
                let (user, rest) = user()?.split_once(',').ok_or(TgtError::InvalidRequest)?;
                let password = rest
                    .strip_prefix("password=")
                    .ok_or_else(|| MgmtError::invalid("missing password= after the user name"))?;

                self.new_account(user, password)?;
            }
            Op::Delete => self.delete_account(user()?)?,
            Op::Bind => {
                self.bind_account(request.tid, user()?, request.outgoing, AccountBindings::bind)?;
                return Ok(self.same_secret_warning(request.tid));
            }
            Op::Unbind => {
                self.bind_account(request.tid, user()?, request.outgoing, AccountBindings::unbind)?;
            }
            _ => return Err(TgtError::Unsupported.into()),
        }

        Ok(String::new())
    }

    fn new_account(&mut self, user: &str, password: &str) -> Result<(), MgmtError> {
        if user.is_empty() || password.is_empty() || user.contains(char::is_whitespace) {
            return Err(MgmtError::invalid(
                "the user name and password must not be empty, and the user name must not contain whitespace",
            ));
        }

        if let Some(existing) = self.conf.account(user) {
            // A batch repeats an account for each target that needs it.
            let same = self.transaction.base_revision.is_some() && existing.password.0 == password;
            return if same { Ok(()) } else { Err(TgtError::UserExists.into()) };
        }

        if self.conf.accounts.len() >= ACCOUNTS_MAX {
            return Err(TgtError::TooManyUsers.into());
        }

        let account = Account { user: user.to_owned(), password: Secret(password.to_owned()) };
        self.conf.accounts.insert(0, Arc::new(account));
        self.republish_for_account(user)
    }

    /// Republishes the targets that restrict an initiator to this account, because their snapshots depend on whether the account
    /// exists.
    fn republish_for_account(&mut self, user: &str) -> Result<(), MgmtError> {
        let uses_account =
            |entry: &InitiatorAccount| entry.incoming == user || entry.outgoing.as_deref() == Some(user);
        let dependent =
            self.conf.targets.values().filter(|t| t.params.per_initiator_accounts().iter().any(uses_account));
        let dependent: Vec<Tid> = dependent.map(|t| t.tid).collect();

        dependent.into_iter().try_for_each(|tid| self.target_mut(tid).map(drop))
    }

    fn delete_account(&mut self, user: &str) -> Result<(), MgmtError> {
        let at = self.conf.accounts.iter().position(|a| a.user == user).ok_or(TgtError::NoUser)?;
        self.conf.accounts.remove(at);
        self.conf.discovery.remove_account(user);

        let bound: Vec<Tid> = self
            .conf
            .targets
            .values()
            .filter(|t| t.service.is_none() && t.bindings.has(user))
            .map(|t| t.tid)
            .collect();

        for tid in bound {
            self.target_mut(tid)?.bindings.remove_account(user);
        }

        self.republish_for_account(user)
    }

    fn bind_account(
        &mut self,
        tid: Tid,
        user: &str,
        outgoing: bool,
        change: fn(&mut AccountBindings, &str, bool) -> Result<(), MgmtError>,
    ) -> Result<(), MgmtError> {
        let known = self.conf.account(user).is_some();
        let bindings =
            if tid == TID_ALL { &mut self.conf.discovery } else { &mut self.target_mut(tid)?.bindings };

        if !known {
            return Err(MgmtError::new(TgtError::NoUser, format!("account {user} does not exist")));
        }

        change(bindings, user, outgoing)
    }

    /// Returns a warning if both directions use the same secret (RFC 7143 9.2.1). tgt allows that configuration, and the mistake
    /// only shows when logins fail.
    fn same_secret_warning(&self, tid: Tid) -> String {
        let bindings = match self.conf.targets.get(&tid) {
            Some(target) => &target.bindings,
            None => &self.conf.discovery,
        };

        let secret = |user: &String| self.conf.account(user).map(|a| &a.password);
        let Some(outgoing_user) = &bindings.outgoing else { return String::new() };
        let same = bindings.incoming.iter().find(|user| secret(user) == secret(outgoing_user));
        same.map_or(String::new(), |incoming_user| {
            format!(
                "{incoming_user} and {outgoing_user} have the same password, which CHAP forbids; logins with mutual authentication will be refused\n"
            )
        })
    }
}
