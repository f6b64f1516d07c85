//! The session's timers.

use base::Mono;
use iscsi::pdu::Tag;

use crate::session::conn::{Conn, ConnectionPhase, PendingPing};
use crate::session::state_machine::SessionPhase;
use crate::session::tasks::TagUse;
use crate::session::{
    ConnId, LoginFailure, Session, SessionAction, SessionContext, SessionEndReason, SessionTimeouts,
};

fn connection_deadline(c: &Conn, timeouts: &SessionTimeouts) -> Mono {
    match (c.phase, c.ping) {
        (ConnectionPhase::Opening | ConnectionPhase::Login, _) => c.login_deadline,
        // Any input proves that the target is alive. Until the ping has been sent, progress in sending also restarts the timeout,
        // because a lot of data may be queued ahead of the ping.
        (ConnectionPhase::Full, Some(ping)) => {
            ping.sent.unwrap_or(ping.queued.max(c.last_tx)).max(c.last_rx) + timeouts.ping
        }
        (ConnectionPhase::Full, None) if timeouts.ping_interval.is_zero() => Mono::NEVER,
        (ConnectionPhase::Full, None) => c.last_rx + timeouts.ping_interval,
        (ConnectionPhase::Dead, _) => Mono::NEVER,
    }
}

impl Session {
    /// Returns the latest time at which [`Session::tick`] must be called.
    pub fn next_deadline(&self) -> Mono {
        if self.phase == SessionPhase::Ended {
            return Mono::NEVER;
        }

        let mut due = self
            .next_timeout_check
            .min(self.reconnect.deadline())
            .min(self.replacement_at)
            .min(self.add_connection_at);
        due = due.min(self.logout_deadline).min(self.tmfs.deadline());

        if self.phase == SessionPhase::Up {
            due = due.min(self.requested_logout_deadline.unwrap_or(Mono::NEVER));
        }

        if let Some(exchange) = &self.exchange {
            due = due.min(exchange.deadline);
        }

        self.conns.iter().map(|c| connection_deadline(c, &self.config.timeouts)).fold(due, Mono::min)
    }

    /// Runs the timers that are due.
    pub fn tick(&mut self, cx: &mut SessionContext<'_>) {
        if self.phase == SessionPhase::Ended || self.next_deadline() > cx.now {
            return;
        }

        if self.logout_deadline <= cx.now {
            if self.is_local_logout {
                self.end_session(SessionEndReason::LogoutTimedOut);
                return;
            }
            self.on_session_lost(cx, "the logout that the target requested timed out".into());
        }

        if self.replacement_at <= cx.now {
            self.replacement_at = Mono::NEVER;
            self.actions.push_back(SessionAction::ReplacementTimedOut);
        }

        if self.reconnect.deadline() <= cx.now {
            self.reconnect.cancel();
            self.phase = SessionPhase::Opening;
            self.open_connection(cx, true);
        }

        if self.add_connection_at <= cx.now {
            self.add_connection(cx);
        }

        if self.phase == SessionPhase::Up
            && self.requested_logout_deadline.is_some_and(|deadline| deadline <= cx.now)
        {
            self.send_logout(cx);
        }

        if self.exchange.as_ref().is_some_and(|e| e.deadline <= cx.now) {
            if self.is_discovery() {
                self.on_discovery_interrupted(cx, LoginFailure::TimedOut);
            } else {
                self.on_session_lost(cx, "a text request timed out".into());
            }
        }

        if let Err(reason) = self.check_tmf_timeout(cx) {
            self.on_session_lost(cx, reason.into_owned());
        }

        if self.next_timeout_check <= cx.now {
            self.check_command_timeouts(cx);
        }

        let due = self.conns.iter().filter(|c| connection_deadline(c, &self.config.timeouts) <= cx.now);
        for id in due.map(|c| c.id).collect::<Vec<_>>() {
            self.conn_tick(cx, id);
        }
    }

    fn conn_tick(&mut self, cx: &mut SessionContext<'_>, id: ConnId) {
        let Some(c) = self.conns.iter().find(|c| c.id == id) else { return };
        match (c.phase, c.ping) {
            (ConnectionPhase::Opening | ConnectionPhase::Login, _) => {
                self.login_failed(cx, id, LoginFailure::TimedOut);
            }
            (ConnectionPhase::Full, Some(_)) => {
                let reason = format!("no reply to a ping (NOP-Out) within {:?}", self.config.timeouts.ping);
                self.on_connection_lost(cx, id, &reason, LoginFailure::TimedOut);
            }
            (ConnectionPhase::Full, None) => {
                let itt = TagUse::Ping.tag(self.next_tag_number());
                if let Some(c) = self.conns.iter_mut().find(|c| c.id == id) {
                    c.ping = Some(PendingPing { itt, queued: cx.now, sent: None });
                }

                self.nop_out(id, itt, Tag::RESERVED, 0);
            }
            (ConnectionPhase::Dead, _) => {}
        }
    }
}
