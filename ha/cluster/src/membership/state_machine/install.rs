//! Installs a view that all of its members have accepted.

use std::collections::BTreeSet;

use base::NodeId;

use super::{Membership, ViewChangePhase};
use crate::membership::wire::Install;
use crate::membership::{Cx, MemberStanding, MembershipOutput};

impl Membership {
    pub(super) fn install(&mut self, cx: &mut Cx<'_>, install: Install) {
        self.out.log("[TOTEM] entering RECOVERY state");
        let Install { view, log_cut, quorum_requests, groups_sender, .. } = install;
        let standing = view.member(self.config.me).map(|m| m.standing);
        let is_flowing = view.quorate && standing != Some(MemberStanding::Stale);
        let mut fresh = BTreeSet::new();

        if is_flowing {
            fresh = std::mem::take(&mut self.fresh_in_attempts);
            self.order.switch_log(
                &mut self.out,
                &view,
                log_cut,
                standing == Some(MemberStanding::Continuing),
            );
            self.attempts.clear();
            self.past_views.clear();
        }

        let departed: BTreeSet<NodeId> = &self.order.absent_group_members(&view) | &fresh;
        self.out.log("[TOTEM] entering OPERATIONAL state");
        self.phase = ViewChangePhase::Operational;
        self.needs_new_view = false;
        self.has_link_reconnected = false;
        self.failed_rounds = 0;
        self.quorum_requests = quorum_requests.into_iter().collect();
        cx.judge.installed(&view);

        if view.quorate {
            let alone = view.members.len() == 1;
            let renewed = std::mem::take(&mut self.must_renew_view);
            self.has_continued_alone =
                alone && !renewed && (self.has_continued_alone || cx.judge.outlives_fenced_peers());
        }

        self.out.push(MembershipOutput::View {
            view: view.clone(),
            position: self.order.delivered_position(),
            fresh,
        });

        // A node that has accepted the view is responsive again.
        for member in &view.members {
            self.connectivity.mark_responsive(member.id);
        }

        self.view = Some(view);

        if is_flowing {
            self.interrupted = false;
            self.order.drop_from_groups(&mut self.out, &departed);
            self.order.resubmit_pending(&mut self.out, groups_sender);
        }

        self.publish_reachability();
        let local = (self.config.me, self.config.incarnation);
        let incarnations = self.view.iter().flat_map(|v| &v.members).map(|m| (m.id, m.incarnation));
        if incarnations
            .filter(|member| *member != local)
            .any(|(id, incarnation)| self.connectivity.link(id) != Some(incarnation))
        {
            // A member was lost while the view was being agreed on.
            self.needs_new_view = true;
            self.interrupt();
        }

        self.check_forfeited_view();
    }
}
