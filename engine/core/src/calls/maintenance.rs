//! The call through which the coordinator of a backup or a recovery questions a core.

use logdrive_shard::{LogIndex, Moment};
use logdrive_wal::Disk;

use crate::activities::lifecycle::copies::end_copy;
use crate::activities::lifecycle::refound::survey;
use crate::api::{Busy, Error, StateMachine};
use crate::base::errors::busy;
use crate::consensus::schedule::{after_elections, poll_dynamic_soon};
use crate::ids::{CoreId, PortId};
use crate::inner::Inner;
use crate::mutant;
use crate::state::Core;
use crate::wire::maintenance::common::{Describe, Description};
use crate::wire::maintenance::copies::EndCopy;
use crate::wire::maintenance::recovery::{
    Abandon, Discard, Dismiss, Dissolve, Fence, Forgive, Probe, ReadRemains, Refound, SetAside, Survey,
    SurveyDetails,
};
use crate::wire::maintenance::{LEVEL_WITH_MAINTENANCE, Question, Request, encode};

/// For this many election timeouts after a request, no replica of the node moves between cores.
const CALM_ELECTIONS: u32 = 4;
/// The most requests that wait for such a move to end.
const QUESTIONS_MAX: usize = 64;
/// The answer to a request that cannot be read. A recovery recognises an older build by it.
const UNREADABLE: Error = Error::QueryFailed;

/// The core that a request of a `Transport` is for.
#[doc(hidden)]
pub fn maintenance_core(request: &[u8]) -> Option<CoreId> {
    Request::read(request).map(|request| request.core)
}

impl<D: Disk, M: StateMachine> Core<D, M> {
    /// Takes a request of a `Transport`. It is answered on `port`, at once or later. As after an
    /// event, a turn must follow.
    #[doc(hidden)]
    #[inline(never)]
    pub fn maintain(&mut self, now: Moment, port: PortId, token: u64, request: &[u8]) {
        self.inner.parts.advance_clock(now);
        let parts = &mut self.inner.parts;
        let until = after_elections(&parts.config, parts.now, CALM_ELECTIONS);
        // A coordinator asks the cores one by one, so it could miss a replica that moves between them.
        if mutant::CORE_MOVE_DURING_BACKUP.on() || parts.dynamic.registry.hold_still(until) {
            self.answer_question((port, token), request);
        } else if parts.rehoming.questions.len() < QUESTIONS_MAX {
            parts.requests.ports().expect(port);
            parts.rehoming.questions.push_back(((port, token), request.to_vec(), until));
            poll_dynamic_soon(&mut parts.dynamic, parts.now);
        } else {
            parts.requests.refuse(port, token, busy(Busy::CoreRequests));
        }
    }

    /// Answers the requests that have waited for a replica to arrive on its new core.
    #[cold]
    pub(crate) fn answer_waiting_questions(&mut self, now: Moment) {
        self.inner.parts.advance_clock(now);
        let is_still = self.inner.parts.dynamic.registry.hold_still(Moment(0));
        while let Some((from, request, _)) =
            self.inner.parts.rehoming.questions.pop_front_if(|(.., until)| is_still || *until <= now)
        {
            match is_still {
                true => self.answer_question(from, &request),
                false => self.inner.parts.requests.refuse(from.0, from.1, busy(Busy::Transferring)),
            }
            self.inner.parts.requests.end_waiting(from.0);
        }
    }

    fn answer_question(&mut self, (port, token): (PortId, u64), request: &[u8]) {
        if self.inner.parts.groups.paused.is_some() {
            // Its move has just been called off.
            self.inner.rehome_handler().poll_rehoming();
        }
        let outcome = match Request::read(request) {
            _ if self.inner.parts.level < LEVEL_WITH_MAINTENANCE => {
                Err(Error::NeedsLevel { level: LEVEL_WITH_MAINTENANCE })
            }
            Some(request) => self.answer_maintenance((port, token), request),
            None => Err(UNREADABLE),
        };
        match outcome {
            Ok(Some(reply)) => self.inner.parts.requests.answer_now(port, token, LogIndex(0), &reply),
            Ok(None) => {}
            Err(error) => self.inner.parts.requests.refuse(port, token, error),
        }
    }

    /// Sets the id of the node's data directory, for backups.
    #[doc(hidden)]
    pub fn set_incarnation(&mut self, incarnation: u64) {
        self.inner.backups.incarnation = incarnation;
    }

    /// Sets what [`Core::reported_end`] counts from. Call it before the first link.
    #[doc(hidden)]
    pub fn set_log_base(&mut self, base: u64) {
        self.inner.parts.log.base = base;
    }

    /// The log's durable end, as peers are told.
    #[doc(hidden)]
    pub fn reported_end(&self) -> u64 {
        self.inner.parts.log.reported_end()
    }

    /// `None` if a procedure has taken the request, and answers it later.
    fn answer_maintenance(
        &mut self,
        from: (PortId, u64),
        request: Request<'_>,
    ) -> Result<Option<Vec<u8>>, Error> {
        match request.kind {
            Describe::KIND => at_once(request, |Describe| describe(&self.inner)),
            16..48 | ReadRemains::KIND => {
                self.inner.backup_handler().on_backup_question(from, request).ok_or(UNREADABLE)
            }
            Survey::KIND => at_once(request, |question| {
                survey(&self.inner.parts, &self.inner.rafts, &self.inner.sessions, question)
            }),
            SurveyDetails::KIND => at_once(request, |SurveyDetails(question)| {
                self.inner.lifecycle_handler().survey_details(question)
            }),
            SetAside::KIND => at_once(request, |SetAside { groups }| {
                groups.into_iter().map(|group| self.inner.lifecycle_handler().set_aside(group)).collect()
            }),
            Forgive::KIND => at_once(request, |Forgive| self.inner.lifecycle_handler().forgive()),
            Dismiss::KIND => at_once(request, |question| self.inner.lifecycle_handler().dismiss(question)),
            Probe::KIND => at_once(request, |question| self.inner.lifecycle_handler().probe(question)),
            Fence::KIND => at_once(request, |question| self.inner.lifecycle_handler().fence(question)),
            Refound::KIND => at_once(request, |question| self.inner.lifecycle_handler().refound(question)),
            Abandon::KIND => at_once(request, |question| self.inner.lifecycle_handler().abandon(question)),
            Discard::KIND => at_once(request, |question| self.inner.lifecycle_handler().discard(question)),
            Dissolve::KIND => at_once(request, |question| self.inner.lifecycle_handler().dissolve(question)),
            EndCopy::KIND => at_once(request, |EndCopy| {
                end_copy(&self.inner.parts);
                Ok(())
            }),
            _ => Err(UNREADABLE),
        }
    }
}

fn at_once<Q: Question>(
    request: Request<'_>,
    answer: impl FnOnce(Q) -> Q::Answer,
) -> Result<Option<Vec<u8>>, Error> {
    Ok(Some(encode(&answer(request.question().ok_or(UNREADABLE)?))))
}

fn describe(inner: &Inner) -> Description {
    let links = inner.parts.peers.iter().filter(|link| link.in_contact());
    Description {
        cluster: inner.parts.cluster,
        node: inner.parts.me.0,
        boot: inner.parts.boot,
        cores: inner.parts.dynamic.cores(),
        groups: inner.parts.dynamic.configured_groups(),
        election_base_ms: inner.parts.config.election_base.as_millis() as u64,
        election_spread_ms: inner.parts.config.election_spread.as_millis() as u64,
        in_contact: links.map(|link| link.node().0).collect(),
    }
}
