//! The rules by which a member stops serving in favour of another cluster. `docs/operating/split-brain.md` states them.
//!
//! A fence changes no data and can be lifted, so a wrong one costs only availability. The evidence is the word of a cluster
//! that serves. A timeout can delay a fence, but never causes one.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::api::join::MemberList;
use crate::api::response::MemberInfo;
use crate::api::standing::{Fence, FenceCause, Standing};

/// Decides whether a member is fenced.
pub(crate) struct Fencing {
    fence: Option<Fence>,
    /// The members that answers say were forced, by their ids. A leader that seems to be superseded has its own id here.
    suspects: BTreeMap<u64, Suspicion>,
    /// For how long a suspicion must go uncontradicted.
    patience: Duration,
}

/// The times of the first and the last answer that has shown it.
struct Suspicion {
    first: Duration,
    last: Duration,
}

impl Fencing {
    /// `fence` is the one that an earlier process has stored with these data.
    pub(crate) fn new(fence: Option<Fence>, election_timeout: Duration) -> Self {
        Self {
            fence,
            suspects: BTreeMap::new(),
            // A member without a leader calls once in each election timeout, and one call may be lost.
            patience: election_timeout * 5 / 2,
        }
    }

    pub(crate) fn fence(&self) -> Option<&Fence> {
        self.fence.as_ref()
    }

    /// Whether this member is about to be fenced, unless its peers contradict. It should then ask all of them.
    pub(crate) fn has_suspects(&self, now: Duration) -> bool {
        // Every step asks this, and there is almost never one.
        !self.suspects.is_empty()
            && (self.suspects.values()).any(|it| now <= it.last + self.patience)
    }

    /// Drops the suspicions that a member of the same history contradicts with a call or an answer.
    fn handle_peer(&mut self, own: &Standing, peer: &Standing) {
        // A member that is catching up may be in the forced history.
        if peer.history == own.history && peer.history.id != 0 && !peer.is_fenced {
            self.suspects
                .retain(|id, _| *id == own.member.id || !contradicts(own, peer, *id));
        }
    }

    /// Judges a call. Returns the fence if this member must stop serving now.
    pub(crate) fn handle_call(
        &mut self,
        now: Duration,
        own: &Standing,
        caller: &Standing,
    ) -> Option<Fence> {
        self.handle_peer(own, caller);
        // The old volume of a sole voter knows no address to ask. Only for that cause a call is evidence, as a message is in
        // etcd. No drill or stranger has this history and a leader.
        let is_own_cluster =
            caller.history == own.history && caller.lists(&own.member.name, &own.member.peer_urls);
        let url = caller.member.peer_urls.first().filter(|_| is_own_cluster)?;
        self.handle_answer(now, own, (url, caller))
    }

    /// Judges the answer of `other` from `url`. Returns the fence if this member must stop serving now.
    pub(crate) fn handle_answer(
        &mut self,
        now: Duration,
        own: &Standing,
        (url, other): (&str, &Standing),
    ) -> Option<Fence> {
        assert!(self.fence.is_none(), "a fenced member asks nobody");
        self.handle_peer(own, other);
        // A member that is catching up knows neither the history nor the members of its own cluster. And giving way to a
        // cluster that does not serve would leave none that does.
        if own.history.id == 0 || !other.serves() {
            return None;
        }
        let mut listed = MemberList(&own.list).entries();
        let cause = if own.history == other.history {
            // A leader that has merely been deposed notices that within two election timeouts.
            let is_confirmed = is_superseded(own, other) && self.confirms(now, own.member.id);
            is_confirmed.then_some(FenceCause::Superseded)?
        } else if own.awaits_majority && listed.any(|it| it == (&*other.member.name, url)) {
            // This cluster has never served, so it has acknowledged nothing. If it went on waiting, a disk that the other
            // one loses later could give it the majority.
            FenceCause::Minority
        } else {
            let forced = forced_member(own, url, other)?;
            if contradicts(own, own, forced) {
                self.suspects.remove(&forced);
                return None;
            }
            self.confirms(now, forced).then_some(FenceCause::Force)?
        };
        self.fence = Some(Fence {
            member_id: own.member.id,
            by: other.to_rival(url),
            cause,
        });
        self.fence.clone()
    }

    /// Records an answer that speaks against a member, and returns whether the peers have had their time to contradict it.
    fn confirms(&mut self, now: Duration, suspect: u64) -> bool {
        // After a gap in the answers, nobody has been asked in between.
        self.suspects.retain(|_, it| now <= it.last + self.patience);
        let (first, last) = (now, now);
        let suspicion = self.suspects.entry(suspect);
        let suspicion = suspicion.or_insert(Suspicion { first, last });
        suspicion.last = now;
        now >= suspicion.first + self.patience
    }
}

/// Whether `own` leads a membership that `other` has left behind, while that has another leader.
///
/// Old volumes may have changed their membership too, so the index of a membership does not say which side is the old one. If
/// each side knows of a change that the other lacks, both go on.
fn is_superseded(own: &Standing, other: &Standing) -> bool {
    own.leads() && other.leader != own.leader && includes(other, own) && !includes(own, other)
}

/// Whether `later` knows of every addition, promotion and removal that `earlier` knows of.
fn includes(later: &Standing, earlier: &Standing) -> bool {
    let is_removed = |id: &u64| later.removed.contains(id);
    let is_known = |member: &MemberInfo| {
        let mut same = later.members.iter().filter(|it| it.id == member.id);
        is_removed(&member.id) || same.any(|it| member.is_learner || !it.is_learner)
    };
    earlier.members.iter().all(is_known) && earlier.removed.iter().all(is_removed)
}

/// The member of `own` that was forced into the cluster of `other`, if that has answered in the place of a member.
fn forced_member(own: &Standing, url: &str, other: &Standing) -> Option<u64> {
    // The id identifies the member, whatever it advertises. A machine that has since joined the forced cluster under a new id
    // counts too, as in etcd. But an address that was only added by hand may still run anything.
    let mut members = own.members.iter();
    let is_member_address = members.any(|member| {
        member.peer_urls.iter().any(|it| it == url)
            && (member.id == other.member.id || !member.name.is_empty())
    });
    let fork = other.forks.iter().find(|it| it.parent == own.history.id)?;
    // A member that has been removed may be forced by somebody who wants to read its data.
    (is_member_address && own.has_member(fork.member_id)).then_some(fork.member_id)
}

/// Whether `witness`, which is in the history of `own`, shows that the force of `suspect` has taken no member away.
fn contradicts(own: &Standing, witness: &Standing, suspect: u64) -> bool {
    // If the member still runs in this history, only a copy of it was forced. A copy that was not forced proves nothing, and
    // it advertises another address.
    let is_original = witness.member.id == suspect
        && (witness.member.id == own.member.id
            || own.lists(&witness.member.name, &witness.member.peer_urls));
    let is_heard = witness.leader == Some(suspect) || witness.followers.contains(&suspect);
    // Even an entry that is not known to be committed counts, because the removal may have been acknowledged.
    let is_removed =
        witness.membership_index > own.membership_index && !witness.has_member(suspect);
    is_original || is_heard || is_removed
}

#[cfg(test)]
pub(super) mod tests;
