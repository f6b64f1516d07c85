//! Runs the login of a session's connections.

use iscsi::pdu::{RequestPdu, ResponsePdu};

use super::Session;
use crate::session::api::{ConnId, SessionContext};
use crate::session::conn::ConnectionPhase;
use crate::session::login::{LoginState, LoginStep, protocol_error};
use crate::session::tasks::TagUse;

impl Session {
    /// Starts the login on a newly established connection.
    pub(super) fn begin_login(&mut self, cx: &mut SessionContext<'_>, conn: ConnId) {
        let itt = TagUse::Login.tag(self.next_tag_number());
        let Some(c) = self.conns.iter_mut().find(|c| c.id == conn && c.phase == ConnectionPhase::Opening)
        else {
            return;
        };

        c.phase = ConnectionPhase::Login;
        c.last_rx = cx.now;
        c.last_tx = cx.now;

        let existing_session = (!c.leading).then_some((&self.params, self.tsih));
        match LoginState::new(&self.config, existing_session, itt) {
            Ok(login) => {
                c.login = Some(Box::new(login));
                self.login_request(conn);
            }
            Err(failure) => self.login_failed(cx, conn, failure),
        }
    }

    fn login_request(&mut self, conn: ConnId) {
        let Some(c) = self.conns.iter_mut().find(|c| c.id == conn) else { return };
        let Some(login) = &mut c.login else { return };
        let (pdu, data) = login.request(&self.config, c.cid, self.cmd_sn);
        self.stats.login_cmd_pdus += 1;
        self.send(conn, &RequestPdu::Login(pdu), data);
    }

    /// Handles a PDU that arrives before the full feature phase.
    pub(super) fn login_pdu(
        &mut self,
        cx: &mut SessionContext<'_>,
        conn: ConnId,
        pdu: &ResponsePdu,
        data: &[u8],
    ) {
        let Some(c) = self.conns.iter_mut().find(|c| c.id == conn) else { return };
        let Some(login) = &mut c.login else { return };
        let ResponsePdu::Login(p) = pdu else {
            self.login_failed(
                cx,
                conn,
                protocol_error(format!("unexpected {:?} PDU during the login", pdu.opcode())),
            );
            return;
        };

        c.exp_stat_sn = p.sn.stat_sn.next();
        match login.response(cx.entropy, p, data) {
            Ok(LoginStep::Send) => self.login_request(conn),
            Ok(LoginStep::Redirect(to, permanent)) => self.redirected(cx, conn, to, permanent),
            Ok(LoginStep::Done) => {
                let negotiated = login.result();
                self.logged_in(cx, conn, negotiated, p.sn);
            }
            Err(failure) => self.login_failed(cx, conn, failure),
        }
    }
}
