//! Text requests in the full feature phase (RFC 7143 11.10, 11.11, appendix C): SendTargets, and the keys that may be redeclared.
//!
//! A request may span several PDUs (C bit), and so may the response. Both continue under a target transfer tag, and a connection
//! has only one such exchange at a time. A request without a tag starts a new exchange and discards the old one.

use base::text::same_name;
use iscsi::address::{Host, TargetAddress};
use iscsi::discovery::write_record;
use iscsi::negotiate::{NegotiationError, Negotiator, Role};
use iscsi::params::NegotiationSettings;
use iscsi::pdu::{LoginStage, Tag, TargetSequenceNumbers, TextRequest, TextResponse};
use iscsi::text::{DuplicateKeyPolicy, OutgoingText, Text, TextAccumulator, TextLimits, TextWriter};

use crate::session::api::*;
use crate::session::session_state::{Session, SessionKind};
use crate::session::tx::Payload;

struct TextExchange {
    itt: Tag,
    ttt: Tag,
    incoming: TextAccumulator,
    response: Option<OutgoingText>,
}

/// What a response depends on.
pub(crate) struct TextContext<'a> {
    pub session: &'a Session,
    pub peer: PeerInfo,
    pub directory: &'a dyn LoginDirectory,
    /// The initiator's MaxRecvDataSegmentLength, which a request may redeclare.
    pub max_segment: &'a mut u32,
}

/// Why a Text Request ends its connection.
pub(crate) enum TextRequestError {
    UnknownExchange,
    /// The request has data, although the response to the previous one is incomplete.
    ResponseIncomplete,
    /// The text cannot be parsed or negotiated, for the given reason.
    Invalid(String),
}

/// The text exchange of one connection, if there is one.
#[derive(Default)]
pub(crate) struct TextState(Option<Box<TextExchange>>);

impl TextState {
    pub fn is_idle(&self) -> bool {
        self.0.is_none()
    }

    /// Starts an exchange, and discards the old one.
    pub fn start(&mut self, itt: Tag, ttt: Tag) {
        let incoming = TextAccumulator::new(TextLimits::NEGOTIATION);
        self.0 = Some(Box::new(TextExchange { itt, ttt, incoming, response: None }));
    }

    /// Handles a request. Returns the next piece of the answer, or an empty response if the request is incomplete.
    pub fn on_request(
        &mut self,
        cx: &mut TextContext<'_>,
        pdu: &TextRequest,
        data: &[u8],
    ) -> Result<(TextResponse, Payload), TextRequestError> {
        let exchange =
            self.0.as_mut().filter(|t| pdu.ttt.is_reserved() || (t.ttt, t.itt) == (pdu.ttt, pdu.itt));
        let exchange = exchange.ok_or(TextRequestError::UnknownExchange)?;

        if exchange.response.is_none() {
            let text = exchange.incoming.push(data, pdu.continues, DuplicateKeyPolicy::Refused);
            if let Some(text) = text.map_err(|error| TextRequestError::Invalid(error.to_string()))? {
                let response =
                    answer(cx, &text).map_err(|error| TextRequestError::Invalid(error.to_string()))?;
                exchange.response = Some(response.finish());
            }
        } else if !data.is_empty() || pdu.continues {
            return Err(TextRequestError::ResponseIncomplete);
        }

        let ttt = exchange.ttt;

        let (data, continues, is_final) = match &mut exchange.response {
            None => (Vec::new(), false, false),
            Some(outgoing) => {
                let (piece, more) = outgoing.next_segment(*cx.max_segment);
                (piece.to_vec(), more, !more && pdu.final_)
            }
        };

        if is_final {
            self.0 = None;
        } else if !continues {
            // The initiator may send further requests in the same exchange.
            exchange.response = None;
        }

        let data = Payload::from(data);
        let response = TextResponse {
            final_: is_final,
            continues,
            lun: pdu.lun,
            itt: pdu.itt,
            ttt: if is_final { Tag::RESERVED } else { ttt },
            sn: TargetSequenceNumbers::default(),
            data_len: data.len() as u32,
        };

        Ok((response, data))
    }
}

/// Answers the complete text of a request.
fn answer(cx: &mut TextContext<'_>, text: &Text) -> Result<TextWriter, NegotiationError> {
    let mut out = TextWriter::new();
    let mut negotiator =
        Negotiator::joining(Role::Target, NegotiationSettings::default(), cx.session.info.params.clone());
    let received = negotiator.receive(text, LoginStage::FullFeature, &mut out)?;

    if let Some(query) = received.send_targets {
        send_targets(cx, query, &mut out);
    }

    if text.get("MaxRecvDataSegmentLength").is_some() {
        *cx.max_segment = negotiator.connection().max_send_len;
    }
    Ok(out)
}

/// RFC 7143 appendix C: `All` is only for discovery sessions. A normal session gets only its own target.
fn send_targets(cx: &TextContext<'_>, query: &str, out: &mut TextWriter) {
    let s = cx.session;
    let session_target = s.info.key.target.as_str();

    let wanted = match (s.kind, query) {
        (SessionKind::Discovery, "All") => None,
        (SessionKind::Discovery, "") | (SessionKind::Normal, "All") => {
            out.pair("SendTargets", "Reject");
            return;
        }
        (SessionKind::Discovery, name) => Some(name.to_owned()),
        (SessionKind::Normal, "") => Some(session_target.to_owned()),
        (SessionKind::Normal, name) if same_name(name, session_target) => Some(session_target.to_owned()),
        // A normal session gets no records of other targets.
        (SessionKind::Normal, _) => return,
    };

    let initiator = LoginInitiator {
        initiator: s.info.key.initiator.clone(),
        incarnation: s.info.incarnation.clone(),
        peer: cx.peer.peer,
        local: cx.peer.local,
        portal_group: cx.peer.portal_group,
    };

    for target in cx.directory.visible_targets(&initiator) {
        if wanted.as_ref().is_none_or(|w| same_name(w, &target.name)) {
            let addresses: Vec<TargetAddress> =
                target.portals.iter().map(|(at, group)| address(at, *group)).collect();
            write_record(out, &target.name, &addresses);
        }
    }
}

fn address(at: &PortalAddress, group: u16) -> TargetAddress {
    match at {
        PortalAddress::Socket(at) => TargetAddress::of(*at, Some(group)),
        PortalAddress::Host(host, port) => {
            let ip = host.trim_start_matches('[').trim_end_matches(']').parse();
            let host = ip.map_or_else(|_| Host::Domain(host.clone()), Host::Ip);
            TargetAddress { host, port: *port, group: Some(group) }
        }
    }
}
