//! Leader transfer (dissertation, 3.10): the target catches up, then is told to campaign at once.

use crate::role::Flags;
use crate::state::transfer::Transfer;
use crate::{
    Env, Group, HistoryEvent, LogIndex, NodeId, Refused, Route, Sink, TimeoutNow, TransferEnd, VoteReply,
};

impl Group {
    /// Transfers leadership to `to` once it has caught up, or gives up after one election timeout. Meanwhile
    /// proposals are refused and reads continue. [`Sink::transfer_ended`] reports the outcome. Repeating the
    /// call with the same target does nothing. All this begins only when a [pledged](Group::pledge_lease) lease has ended.
    ///
    /// # Errors
    /// [`Refused::NotLeader`], [`Refused::BadTransferee`], or [`Refused::Transferring`] to another node.
    pub fn transfer_leadership<S: Sink>(&mut self, env: &mut Env<'_, S>, to: NodeId) -> Result<(), Refused> {
        if !self.is_leader() {
            return Err(Refused::NotLeader { leader: self.leader });
        }
        let Some(peer) = self.peer(to).filter(|&peer| self.is_voter(peer)) else {
            return Err(Refused::BadTransferee { to });
        };
        match self.transferring() {
            Some(other) if other == to => return Ok(()),
            Some(to) => return Err(Refused::Transferring { to }),
            None => {}
        }
        let until = env.now.max(self.pledged_until()).after(env.config.election_base);
        self.cold.leader.transfer = Some(Box::new(Transfer { peer, to, until, commit: self.commit }));
        self.flags.set(Flags::TRANSFER);
        self.note(env, HistoryEvent::TransferBegan { to });
        self.arm_retry(env);
        self.deadline = self.deadline.min(until);
        self.send_appends(env, peer);
        self.maybe_order_campaign(env);
        Ok(())
    }

    /// Transfers leadership to the best voter in contact, and returns it. Voters with all committed entries
    /// rank first. Ties go to the highest priority ([`crate::Setup::priorities`]), then the preferred leader,
    /// then the longest log.
    ///
    /// # Errors
    /// As [`Group::transfer_leadership`], and [`Refused::NobodyToTakeOver`].
    pub fn transfer_to_best<S: Sink>(&mut self, env: &mut Env<'_, S>) -> Result<NodeId, Refused> {
        self.transfer_to_best_of(env, |_| true)
    }

    /// Like [`Group::transfer_to_best`], among the voters that are fit.
    #[doc(hidden)]
    pub fn transfer_to_best_of<S: Sink>(
        &mut self,
        env: &mut Env<'_, S>,
        is_fit: impl Fn(NodeId) -> bool,
    ) -> Result<NodeId, Refused> {
        if !self.is_leader() {
            return Err(Refused::NotLeader { leader: self.leader });
        }
        if let Some(to) = self.transferring() {
            return Ok(to);
        }
        let candidates = (0..self.peers())
            .filter(|&peer| self.is_voter(peer) && self.alive.contains(peer) && self.has_route(peer))
            .filter(|&peer| env.sink.takes_leadership(self.id(peer)) && is_fit(self.id(peer)));
        let best = candidates.max_by_key(|&peer| {
            let (node, matched) = (self.id(peer), self.progress(peer).map_or(LogIndex(0), |p| p.matched));
            let wanted = (self.priority(node), node == self.cold.preferred);
            (matched >= self.commit, wanted, matched, std::cmp::Reverse(node))
        });
        let to = self.id(best.ok_or(Refused::NobodyToTakeOver)?);
        self.transfer_leadership(env, to)?;
        Ok(to)
    }

    /// Cancels the transfer in progress, and returns whether there was one. A target that was already told to
    /// campaign may still take over.
    pub fn cancel_transfer<S: Sink>(&mut self, env: &mut Env<'_, S>) -> bool {
        self.finish_transfer(env, TransferEnd::Cancelled)
    }

    /// The target of the transfer in progress, if any.
    pub fn transferring(&self) -> Option<NodeId> {
        if !self.flags.has(Flags::TRANSFER) {
            return None;
        }
        self.cold.leader.transfer.as_ref().map(|transfer| self.id(transfer.peer))
    }

    /// Handles the leader's order to campaign now.
    pub fn on_timeout_now<S: Sink>(&mut self, env: &mut Env<'_, S>, from: NodeId, message: &TimeoutNow) {
        let Some(peer) = self.sender(from, message.term) else { return };
        if message.term < self.term {
            return;
        }
        if !self.follow(env, peer, message.term) {
            return self.refuse_message();
        }
        if env.now >= self.cold.may_vote_from
            && self.may_campaign()
            && !self.has_losses()
            && !self.is_log_unreadable()
        {
            self.become_candidate(env, true);
        } else {
            self.decline(env, peer);
        }
        self.save(env);
    }

    /// Declines the leader's order to campaign, so that the leader can resume taking proposals at once.
    pub fn decline_leadership<S: Sink>(&mut self, env: &mut Env<'_, S>, from: NodeId, message: &TimeoutNow) {
        if let Some(peer) = self.sender(from, message.term).filter(|_| message.term == self.term) {
            self.decline(env, peer);
        }
    }

    /// Sends an unsolicited pre-vote refusal, which versions that do not understand it ignore.
    fn decline<S: Sink>(&self, env: &mut Env<'_, S>, peer: usize) {
        let route = self.route(peer);
        if route != Route::NONE {
            env.sink.vote_reply(route, VoteReply { pre_vote: true, granted: false, term: self.term });
        }
    }

    /// Ends the transfer if `from` is its target. A leader with an unreadable log waits for the timeout
    /// instead, when it may have to step down.
    pub(crate) fn on_transfer_declined<S: Sink>(&mut self, env: &mut Env<'_, S>, from: NodeId) {
        if self.is_leader() && self.transferring() == Some(from) && !self.is_log_unreadable() {
            self.finish_transfer(env, TransferEnd::Declined);
        }
    }

    /// Orders the target to campaign once it has the whole log. For half of the transfer's time, that log must be committed too: after
    /// stepping down, this node may not learn in time what became of its proposals.
    #[cold]
    pub(crate) fn maybe_order_campaign<S: Sink>(&mut self, env: &mut Env<'_, S>) {
        let Some(&Transfer { peer, until, .. }) = self.cold.leader.transfer.as_deref() else { return };
        if env.now < self.pledged_until() {
            self.deadline = self.deadline.min(self.pledged_until());
            return;
        }
        let is_equal = self.progress(peer).is_some_and(|progress| progress.matched == self.tail.last);
        let patience = until.since(env.now).saturating_sub(env.config.election_base / 2);
        let route = self.route(peer);
        if is_equal && self.commit < self.tail.last && !patience.is_zero() {
            self.deadline = self.deadline.min(env.now.after(patience));
        } else if is_equal && route != Route::NONE {
            self.cold.leader.lease.give_up();
            env.sink.timeout_now(route, TimeoutNow { term: self.term });
        }
    }

    /// At the leader's deadline, times out the transfer or resends an order that may have been lost.
    pub(crate) fn repeat_transfer<S: Sink>(&mut self, env: &mut Env<'_, S>) {
        let gone = std::mem::replace(&mut self.cold.handed_to, NodeId::NONE);
        if gone.is_some() {
            return self.report_transfer(env, gone, TransferEnd::Cancelled);
        }
        let Some(&transfer) = self.cold.leader.transfer.as_deref() else { return };
        if env.now >= transfer.until {
            if self.blocks_commits(transfer.commit) {
                return self.step_down(env);
            }
            self.finish_transfer(env, TransferEnd::TimedOut);
        } else {
            self.maybe_order_campaign(env);
            self.deadline = self.deadline.min(transfer.until);
        }
    }

    /// Remaps the target's position. The transfer ends if the target is no longer a peer.
    pub(crate) fn move_transfer(&mut self, moved: impl Fn(usize) -> Option<usize>) {
        if let Some(transfer) = &mut self.cold.leader.transfer {
            match moved(transfer.peer) {
                Some(peer) => transfer.peer = peer,
                // Reported at the leader's deadline, which is always armed during a transfer.
                None => {
                    self.cold.handed_to = transfer.to;
                    self.end_transfer();
                }
            }
        }
    }

    /// A transfer ended while this node leads.
    fn finish_transfer<S: Sink>(&mut self, env: &mut Env<'_, S>, end: TransferEnd) -> bool {
        let Some(to) = self.transferring() else { return false };
        self.end_transfer();
        self.report_transfer(env, to, end);
        true
    }

    fn report_transfer<S: Sink>(&mut self, env: &mut Env<'_, S>, to: NodeId, end: TransferEnd) {
        self.note(env, HistoryEvent::TransferEnded { to, end });
        env.sink.transfer_ended(to, end);
    }

    /// On stepping down during a transfer, remembers the target. The next leader reveals the outcome.
    pub(crate) fn defer_transfer_result(&mut self) {
        if let Some(to) = self.transferring() {
            self.cold.handed_to = to;
        }
        self.end_transfer();
    }

    /// Reports a deferred outcome, once a leader is known or this member stops waiting for one.
    pub(crate) fn resolve_transfer<S: Sink>(&mut self, env: &mut Env<'_, S>) {
        let to = std::mem::replace(&mut self.cold.handed_to, NodeId::NONE);
        if to.is_some() {
            let end = if self.leader == to { TransferEnd::Done } else { TransferEnd::Elsewhere(self.leader) };
            self.report_transfer(env, to, end);
        }
    }

    pub(crate) fn end_transfer(&mut self) {
        self.cold.leader.transfer = None;
        self.flags.clear(Flags::TRANSFER);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use crate::testing::{LeaderOfThree, SingleVoter};
    use crate::{Config, NodeId, Refused, Route, TransferEnd};

    #[test]
    fn a_single_voter_has_nobody_to_hand_over_to() {
        let (config, mut alone) = (Config::default(), SingleVoter::leading());
        let to_a_stranger = alone.step(&config, |group, env| group.transfer_leadership(env, NodeId(2)));
        assert_eq!(to_a_stranger, Err(Refused::BadTransferee { to: NodeId(2) }));
        let to_itself = alone.step(&config, |group, env| group.transfer_leadership(env, NodeId(1)));
        assert!(to_itself.is_err());
        let to_the_best = alone.step(&config, |group, env| group.transfer_to_best(env));
        assert_eq!(to_the_best.err(), Some(Refused::NobodyToTakeOver));
        let transferring = alone.step(&config, |group, _| group.transferring());
        assert_eq!(transferring, None);
        assert!(alone.propose(&config, 1).is_ok(), "nothing is held up");
    }

    fn to(led: &mut LeaderOfThree, node: u32) -> Result<(), Refused> {
        led.step(|group, env| group.transfer_leadership(env, NodeId(node)))
    }

    #[test]
    fn target_is_told_to_campaign_once_caught_up_and_on_retry() {
        let mut led = LeaderOfThree::of_three();
        led.propose().expect("it leads");
        led.flush();
        led.durable(2);
        assert_eq!(to(&mut led, 2), Ok(()));
        assert!(led.outputs.orders.is_empty(), "it lacks entry 2");
        led.matched(3, 2);
        assert!(led.outputs.orders.is_empty(), "that was the other one");
        led.matched(2, 2);
        assert_eq!(led.outputs.orders, [Route(2)]);
        led.wait_for_deadline();
        assert_eq!(led.outputs.orders, [Route(2), Route(2)], "the first may have been lost");
    }

    #[test]
    fn order_to_campaign_waits_a_while_for_the_log_to_be_committed() {
        for has_disk in [true, false] {
            let mut led = LeaderOfThree::of_three();
            led.propose().expect("it leads");
            led.flush();
            led.matched(2, 2);
            let began = led.now;
            assert_eq!(to(&mut led, 2), Ok(()));
            assert!(led.outputs.orders.is_empty(), "only the target has entry 2");
            if has_disk {
                led.durable(2);
            }
            while led.outputs.orders.is_empty() {
                led.wait_for_deadline();
            }
            let waited = if has_disk { Duration::ZERO } else { Config::default().election_base / 2 };
            assert_eq!(led.now.since(began), waited);
            assert!(led.group.transferring().is_some());
        }
    }

    #[test]
    fn transfer_blocks_proposals_and_other_transfers_until_timeout() {
        let mut led = LeaderOfThree::of_three();
        assert_eq!(to(&mut led, 2), Ok(()));
        assert_eq!(to(&mut led, 2), Ok(()), "asking again changes nothing");
        let transferring = Err(Refused::Transferring { to: NodeId(2) });
        assert_eq!(to(&mut led, 3), transferring);
        assert_eq!(led.propose().map(|_| ()), transferring);
        assert!(led.step(|group, env| group.read_index(env)).is_ok(), "reads go on");
        let until = led.now.after(Config::default().election_base);
        while led.now < until {
            led.wait_for_deadline();
        }
        assert_eq!(led.outputs.ended, [(NodeId(2), TransferEnd::TimedOut)]);
        assert!(led.propose().is_ok() && led.group.is_leader());
        assert_eq!(to(&mut led, 3), Ok(()));
    }

    #[test]
    fn cancel_ends_transfer_immediately_and_only_once() {
        let mut led = LeaderOfThree::of_three();
        assert!(!led.step(|group, env| group.cancel_transfer(env)), "there is none");
        assert_eq!(to(&mut led, 2), Ok(()));
        assert!(led.step(|group, env| group.cancel_transfer(env)));
        assert!(!led.step(|group, env| group.cancel_transfer(env)));
        assert_eq!(led.outputs.ended, [(NodeId(2), TransferEnd::Cancelled)]);
        assert!(led.propose().is_ok());
    }

    #[test]
    fn best_target_is_in_contact_and_has_committed_entries() {
        let mut led = LeaderOfThree::of_three();
        led.propose().expect("it leads");
        led.flush();
        led.durable(2);
        led.matched(3, 2);
        let best = led.step(|group, env| group.transfer_to_best(env));
        assert_eq!(best, Ok(NodeId(3)), "node 2 lacks what is committed");
        led.step(|group, env| group.cancel_transfer(env));
        let best = led.step(|group, env| group.transfer_to_best_of(env, |node| node != NodeId(3)));
        assert_eq!(best, Ok(NodeId(2)), "node 3 is not fit");
        led.step(|group, env| group.cancel_transfer(env));
        led.step(|group, env| group.on_contact(env, NodeId(3), false));
        let best = led.step(|group, env| group.transfer_to_best(env));
        assert_eq!(best, Ok(NodeId(2)), "node 3 is out of contact");
    }
}
