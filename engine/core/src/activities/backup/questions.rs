//! Passing each question of a backup to its procedure.

use logdrive_shard::{GroupId, LogIndex};

use super::bases::read_base;
use super::cut::{on_hold, on_release};
use super::handler::BackupHandler;
use super::survey::{find_replica, survey};
use crate::ids::PortId;
use crate::wire::maintenance::backup::{
    CALM_MAX, Calm, Finish, HaveEnded, Hold, Inspect, OpenBase, ReadBase, ReadLog, Refusal, Release, Renew,
    Survey, SurveyPart,
};
use crate::wire::maintenance::recovery::ReadRemains;
use crate::wire::maintenance::{Question, Request, encode};

impl BackupHandler<'_> {
    /// `None` if the request cannot be read. `Some(None)` if it is answered later.
    pub(crate) fn on_backup_question(
        &mut self,
        from: (PortId, u64),
        request: Request<'_>,
    ) -> Option<Option<Vec<u8>>> {
        match request.kind {
            Survey::KIND => answer(request, |Survey| {
                let all = SurveyPart { from: 0, tombstones_max: u32::MAX };
                Some(survey(self.parts, self.rafts, self.backups, &all).0)
            }),
            SurveyPart::KIND => {
                answer(request, |part: SurveyPart| Some(survey(self.parts, self.rafts, self.backups, &part)))
            }
            HaveEnded::KIND => answer(request, |HaveEnded { mut groups }| {
                groups.retain(|group| self.parts.dynamic.registry.has_ended(GroupId(*group)));
                Some(groups)
            }),
            Hold::KIND => {
                answer(request, |hold: Hold| Some(on_hold(self.parts, self.rafts, self.backups, &hold)))
            }
            Release::KIND => {
                answer(request, |end: Release| on_release(self.parts, self.rafts, self.backups, from, &end))
            }
            OpenBase::KIND => answer(request, |open: OpenBase| Some(self.on_open_base(&open))),
            ReadBase::KIND => answer(request, |read: ReadBase| {
                let leased = self.take_lease(read.backup);
                let requests = &mut self.parts.requests;
                leased.and_then(|()| read_base(requests, self.snapshots, from, &read)).err().map(Err)
            }),
            ReadLog::KIND => answer(request, |read: ReadLog| self.on_read_log(from, read).transpose()),
            ReadRemains::KIND => answer(request, |read: ReadRemains| self.on_read_remains(from, &read)),
            Renew::KIND => answer(request, |renew: Renew| Some(self.on_renew(&renew))),
            Finish::KIND => answer(request, |Finish { backup }| {
                self.end_lease(backup);
                Some(())
            }),
            Inspect::KIND => answer(request, |Inspect { groups }| Some(self.inspect(groups))),
            Calm::KIND => answer(request, |Calm { limit_ms }| {
                let limit = std::time::Duration::from_millis(limit_ms.into());
                self.parts.dynamic.calm_until = self.parts.now.after(limit.min(CALM_MAX));
                Some(())
            }),
            _ => None,
        }
    }

    fn on_open_base(&mut self, open: &OpenBase) -> Result<Option<Vec<u8>>, Refusal> {
        self.take_lease(open.backup)?;
        let slot = find_replica(self.rafts, &self.parts.groups, open.group, &open.origin)?;
        let opened = self.open_base(open.backup, slot);
        let after = match &opened {
            Ok(header) => header.as_ref().map_or(LogIndex(0), |header| header.index),
            // The snapshot may have been frozen some time ago.
            Err(Refusal::Preparing) => LogIndex(self.rafts[slot as usize].first_index().0 - 1),
            Err(refusal) => return Err(refusal.clone()),
        };
        self.pin_log(open.backup, slot, after);
        opened.map(|header| header.map(|header| header.encode()))
    }
}

fn answer<Q: Question>(
    request: Request<'_>,
    procedure: impl FnOnce(Q) -> Option<Q::Answer>,
) -> Option<Option<Vec<u8>>> {
    Some(procedure(request.question()?).map(|answer| encode(&answer)))
}
