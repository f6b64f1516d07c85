//! What `--op show --json` and `--op stat --json` print.

use serde_json::{Value, json};

use super::Report;
use super::show::{address_text, flags_text};
use crate::backend::{Backend, IoStats, LunSpec, NexusStats, Portal, SessionView, StoreType};
use crate::error::{MgmtError, TgtError};
use crate::lun_params::{LUN_PARAMETERS, LunParameter, ParameterOrigin};
use crate::mgmt::{MgmtRequest, MgmtResponse, TID_ALL};
use crate::{AccountBindings, Lun, Target};

impl Report<'_> {
    /// Returns the JSON output for `operation`, which is a mode and an operation, as in `target show`.
    pub fn json(&self, operation: &str, request: &MgmtRequest) -> MgmtResponse {
        let requested_target = || self.conf.target(request.tid);
        let chosen = || -> Result<Vec<&Target>, MgmtError> {
            if request.tid == TID_ALL {
                Ok(self.conf.targets.values().map(|t| &**t).collect())
            } else {
                Ok(vec![requested_target()?])
            }
        };

        let value = match operation {
            "system show" => self.json_system(),
            "target show" => chosen()?.into_iter().map(|t| show_target(t, self.backend)).collect(),
            "system stat" => self.conf.targets.values().flat_map(|t| stat_target(t, self.backend)).collect(),
            "target stat" => chosen()?.into_iter().flat_map(|t| stat_target(t, self.backend)).collect(),
            "lu stat" => {
                self.lun_handle(request.tid, request.lun)?;
                stat_target(requested_target()?, self.backend).filter(|s| s["lun"] == request.lun).collect()
            }
            "portal show" => {
                let portal = |p: &Portal| json!({ "address": p.address.to_string(), "tag": p.tag, "dedicated": p.is_dedicated });
                self.conf.portals.open().iter().map(portal).collect()
            }
            "account show" => self.conf.accounts.iter().map(|a| Value::from(a.user.as_str())).collect(),
            "connection show" => self.backend.sessions(requested_target()?.tid).iter().map(session).collect(),
            "session stat" | "connection stat" => {
                let all = self.conf.targets.values().flat_map(|t| self.backend.sessions(t.tid));
                let found: Vec<_> = all.filter(|s| s.sid == request.sid).map(|s| session(&s)).collect();
                found.into_iter().next().ok_or(TgtError::NoSession)?
            }
            _ => return Err(MgmtError::invalid(format!("--json is not supported for {operation}"))),
        };

        serde_json::to_string_pretty(&value)
            .map(|text| text + "\n")
            .map_err(|e| MgmtError::new(TgtError::Unknown, e.to_string()))
    }

    fn json_system(&self) -> Value {
        json!({
            "state": if self.conf.system.online { "ready" } else { "offline" },
            "debug": self.debug,
            "driver": if self.conf.system.driver_ready { "ready" } else { "stopped" },
            "targets": self.conf.targets.len(),
            "backing_stores": self.backend.stores().into_iter().map(StoreType::name).collect::<Vec<_>>(),
            "device_types": ["disk", "controller"],
            "discovery": bindings(&self.conf.discovery),
        })
    }
}

fn bindings(b: &AccountBindings) -> Value {
    json!({ "incoming": b.incoming, "outgoing": b.outgoing, "required": !b.incoming.is_empty() || b.required })
}

fn session(s: &SessionView) -> Value {
    let connection = |c: &crate::backend::ConnectionView| {
        json!({
            "cid": c.cid,
            "address": address_text(c.address),
            "rx_bytes": c.stats.rx_bytes,
            "tx_bytes": c.stats.tx_bytes,
            "data_out_pdus": c.stats.data_out_pdus,
            "data_in_pdus": c.stats.data_in_pdus,
            "command_pdus": c.stats.command_pdus,
            "response_pdus": c.stats.response_pdus,
        })
    };
    json!({
        "sid": s.sid,
        "initiator": s.initiator,
        "alias": s.alias,
        "connections": s.connections.iter().map(connection).collect::<Value>(),
        "negotiated": s.negotiated.iter().map(|(k, v)| ((*k).to_owned(), Value::from(v.as_str())))
            .collect::<serde_json::Map<_, _>>(),
    })
}

fn show_target(t: &Target, backend: &dyn Backend) -> Value {
    let redirect = (!t.redirect.address.is_empty()).then(|| {
        json!({ "address": t.redirect.address, "port": t.redirect.port, "permanent": t.redirect.permanent })
    });
    let given: serde_json::Map<_, _> = t.params.iter().map(|(k, v)| (k.to_owned(), Value::from(v))).collect();

    json!({
        "tid": t.tid,
        "name": t.name,
        "driver": crate::DRIVER,
        "state": if t.ready { "ready" } else { "offline" },
        "nop_interval": t.params.nop_interval,
        "nop_count": t.params.nop_count,
        "parameters": given,
        "portals": t.params.portals().iter().map(|p| json!({ "address": p.address, "tag": p.tag })).collect::<Value>(),
        "initiator_accounts": t.params.per_initiator_accounts().iter()
            .map(|account| json!({ "initiator": account.initiator, "incoming": account.incoming, "outgoing": account.outgoing }))
            .collect::<Value>(),
        "redirect": redirect,
        "accounts": bindings(&t.bindings),
        "initiator_addresses": t.acl.addresses().collect::<Vec<_>>(),
        "initiator_names": t.acl.names().collect::<Vec<_>>(),
        "sessions": backend.sessions(t.tid).iter().rev().map(session).collect::<Value>(),
        "luns": t.luns.values().map(|l| lun(l, backend)).collect::<Value>(),
    })
}

fn lun(lun: &Lun, backend: &dyn Backend) -> Value {
    let info = backend.lun_info(lun.handle);
    let spec = lun.current_spec(&info);
    let mut value = json!({
        "lun": spec.lun,
        "type": spec.device_type.name(),
        "size": info.size,
        "block_size": spec.block_size,
        "prevent_removal": info.prevent_removal,
        "swp": info.swp,
        "bstype": spec.store.name(),
        "path": spec.path,
        "bsoflags": flags_text(spec.flags),
        "missing": lun.missing,
    });

    for (name, parameter_value) in lun_parameters(LUN_PARAMETERS, &spec) {
        value[name] = parameter_value;
    }
    value
}

fn lun_parameters(
    parameters: &[LunParameter],
    spec: &LunSpec,
) -> impl Iterator<Item = (&'static str, Value)> {
    let shown = parameters.iter().filter(|p| p.origin != ParameterOrigin::Tgt(None));
    shown.map(|p| (p.name, p.value(spec).into()))
}

fn stat_target<'a>(t: &'a Target, backend: &'a dyn Backend) -> impl Iterator<Item = Value> + 'a {
    t.luns.iter().map(move |(number, lun)| {
        let nexuses = backend.lun_stats(lun.handle);
        let mut all = NexusStats::default();

        for n in &nexuses {
            all.add(n);
        }

        let initiators: Value = nexuses
            .iter()
            .map(|n| {
                json!({ "sid": n.sid, "initiator": n.initiator, "read": io(&n.read), "write": io(&n.write),
                    "errors": n.errors })
            })
            .collect();

        json!({
            "tid": t.tid,
            "lun": number,
            "iops_limit": lun.spec.limits.iops,
            "bps_limit": lun.spec.limits.bytes_per_second,
            "read": io(&all.read),
            "write": io(&all.write),
            "errors": all.errors,
            "initiators": initiators,
        })
    })
}

fn io(s: &IoStats) -> Value {
    let bucket = |(upper, n): (u64, u64)| json!({ "below_us": if upper == u64::MAX { Value::Null } else { upper.into() }, "count": n });
    json!({
        "submitted": s.submitted,
        "submitted_bytes": s.submitted_bytes,
        "done": s.done,
        "done_bytes": s.done_bytes,
        "iops": s.per_second,
        "bytes_per_second": s.bytes_per_second,
        "latency_sum_ns": s.latency.sum_ns(),
        "latency": s.latency.buckets().filter(|(_, n)| *n > 0).map(bucket).collect::<Value>(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fake_backend::table_with_one_more;

    #[test]
    fn new_lun_parameter_appears_in_json() {
        let spec = LunSpec { rotation_rate: 7200, ..LunSpec::default() };
        let all: Vec<_> = lun_parameters(&table_with_one_more(), &spec).collect();
        assert!(all.contains(&("one_more", 7200.into())) && all.contains(&("readonly", false.into())));
    }
}
