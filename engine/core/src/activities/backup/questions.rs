//! Passing each question of a backup to its procedure.

use logdrive_shard::LogIndex;

use super::cut::{on_hold, on_release};
use super::entries::on_read_log;
use super::survey::{find_replica, survey};
use crate::activities::snapshots::bases::{open_base, read_base};
use crate::activities::snapshots::pins::{end_lease, on_renew, pin_log, take_lease};
use crate::host::Host;
use crate::ids::PortId;
use crate::states::States;
use crate::wire::maintenance::backup::{
    Finish, Hold, OpenBase, ReadBase, ReadLog, Refusal, Release, Renew, Survey,
};
use crate::wire::maintenance::{Question, Request, encode};

/// `None` if the request cannot be read. `Some(None)` if it is answered later.
pub(crate) fn on_backup_question(
    host: &mut Host,
    states: &mut States,
    from: (PortId, u64),
    request: Request<'_>,
) -> Option<Option<Vec<u8>>> {
    match request.kind {
        Survey::KIND => answer(request, |Survey| Some(survey(host, &states.backups))),
        Hold::KIND => answer(request, |hold: Hold| Some(on_hold(host, &mut states.backups, &hold))),
        Release::KIND => answer(request, |end: Release| on_release(host, &mut states.backups, from, &end)),
        OpenBase::KIND => answer(request, |open: OpenBase| Some(on_open_base(host, states, &open))),
        ReadBase::KIND => answer(request, |read: ReadBase| {
            let leased = take_lease(host, states, read.backup);
            let requests = &mut host.parts.requests;
            leased.and_then(|()| read_base(requests, &mut states.snapshots, from, &read)).err().map(Err)
        }),
        ReadLog::KIND => answer(request, |read: ReadLog| on_read_log(host, states, from, read).transpose()),
        Renew::KIND => answer(request, |renew: Renew| Some(on_renew(host, states, &renew))),
        Finish::KIND => answer(request, |Finish { backup }| {
            end_lease(host, states, backup);
            Some(())
        }),
        _ => None,
    }
}

fn answer<Q: Question>(
    request: Request<'_>,
    procedure: impl FnOnce(Q) -> Option<Q::Answer>,
) -> Option<Option<Vec<u8>>> {
    Some(procedure(request.question()?).map(|answer| encode(&answer)))
}

fn on_open_base(host: &mut Host, states: &mut States, open: &OpenBase) -> Result<Option<Vec<u8>>, Refusal> {
    take_lease(host, states, open.backup)?;
    let slot = find_replica(&host.rafts, &host.parts.groups, open.group, &open.origin)?;
    let opened = open_base(host, states, open.backup, slot);
    let after = match &opened {
        Ok(header) => header.as_ref().map_or(LogIndex(0), |header| header.index),
        // The snapshot may have been frozen some time ago.
        Err(Refusal::Preparing) => LogIndex(host.rafts[slot as usize].first_index().0 - 1),
        Err(refusal) => return Err(refusal.clone()),
    };
    pin_log(&host.parts, &mut states.snapshots, open.backup, slot, after);
    opened.map(|header| header.map(|header| header.encode()))
}
