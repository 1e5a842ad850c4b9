//! The call through which the coordinator of a backup or a recovery questions a core.

use logdrive_shard::{LogIndex, Moment};
use logdrive_wal::Disk;

use crate::activities::backup::questions::on_backup_question;
use crate::activities::dynamic::copies::end_copy;
use crate::activities::dynamic::refound::{abandon, discard, dissolve, fence, probe, refound, survey};
use crate::api::{Error, StateMachine};
use crate::host::Host;
use crate::ids::{CoreId, PortId};
use crate::state::Core;
use crate::wire::maintenance::common::{Describe, Description};
use crate::wire::maintenance::copies::EndCopy;
use crate::wire::maintenance::recovery::{Abandon, Discard, Dissolve, Fence, Probe, Refound, Survey};
use crate::wire::maintenance::{LEVEL_WITH_MAINTENANCE, Question, Request, encode};

/// The answer to a request that cannot be read.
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
        self.host.parts.advance_clock(now);
        let outcome = match Request::read(request) {
            _ if self.host.parts.level < LEVEL_WITH_MAINTENANCE => {
                Err(Error::NeedsLevel { level: LEVEL_WITH_MAINTENANCE })
            }
            Some(request) => self.answer_maintenance((port, token), request),
            None => Err(UNREADABLE),
        };
        match outcome {
            Ok(Some(reply)) => self.host.parts.requests.answer_now(port, token, LogIndex(0), &reply),
            Ok(None) => {}
            Err(error) => self.host.parts.requests.refuse(port, token, error),
        }
    }

    /// Sets the id of the node's data directory, for backups.
    #[doc(hidden)]
    pub fn set_incarnation(&mut self, incarnation: u64) {
        self.states.backups.incarnation = incarnation;
    }

    /// Sets what [`Core::reported_end`] counts from. Call it before the first link.
    #[doc(hidden)]
    pub fn set_log_base(&mut self, base: u64) {
        self.host.parts.log.base = base;
    }

    /// The log's durable end, as peers are told.
    #[doc(hidden)]
    pub fn reported_end(&self) -> u64 {
        self.host.parts.log.reported_end()
    }

    /// `None` if a procedure has taken the request, and answers it later.
    fn answer_maintenance(
        &mut self,
        from: (PortId, u64),
        request: Request<'_>,
    ) -> Result<Option<Vec<u8>>, Error> {
        let Core { host, states, .. } = self;
        match request.kind {
            Describe::KIND => at_once(request, |Describe| describe(host)),
            16..48 => on_backup_question(host, states, from, request).ok_or(UNREADABLE),
            Survey::KIND => at_once(request, |question| survey(host, &states.sessions, question)),
            Probe::KIND => at_once(request, |question| probe(host, &states.machine, question)),
            Fence::KIND => at_once(request, |question| fence(host, states, question)),
            Refound::KIND => at_once(request, |question| refound(host, question)),
            Abandon::KIND => at_once(request, |question| abandon(host, states, question)),
            Discard::KIND => at_once(request, |question| discard(host, question)),
            Dissolve::KIND => at_once(request, |question| dissolve(host, question)),
            EndCopy::KIND => at_once(request, |EndCopy| {
                end_copy(host);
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

fn describe(host: &Host) -> Description {
    let links = host.parts.peers.iter().filter(|link| link.in_contact());
    Description {
        cluster: host.parts.cluster,
        node: host.parts.me.0,
        boot: host.parts.boot,
        cores: host.dynamic.cores(),
        groups: host.dynamic.configured_groups(),
        election_base_ms: host.config.election_base.as_millis() as u64,
        election_spread_ms: host.config.election_spread.as_millis() as u64,
        in_contact: links.map(|link| link.node().0).collect(),
    }
}
