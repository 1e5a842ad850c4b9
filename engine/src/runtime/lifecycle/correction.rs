//! Correcting the cluster's time, on all cores of a node.

use super::engine::Engine;
use crate::api::CorrectTimeError;
use crate::runtime::base::settings::ANSWER_MAX;
use crate::runtime::client::core_client::CoreClient;
use crate::runtime::executor::clock;
use crate::runtime::shared::inbox::InboxItem;
use crate::runtime::task::core_task::CoreTask;

impl Engine {
    /// Sets the cluster's time to the system clocks, and corrects the groups that are led here and have run ahead. What has expired
    /// stays expired, and the rest keeps its remaining time. A cluster that is behind is refused unless `may_advance` is set, because
    /// everything that is due by the new time expires at once.
    ///
    /// Make sure that the system clocks are right, and call this on **every running node**: one that was cut off could later bring the
    /// old time back. The groups are corrected in the background, for up to 30 s, and [`ClockStatus`](crate::api::ClockStatus) shows
    /// the result. Repeating the call is harmless.
    ///
    /// This blocks; on an executor's thread, use [`CoreClient::correct_time`].
    pub fn correct_time(&self, may_advance: bool) -> Result<(), CorrectTimeError> {
        let until = clock::now().after(ANSWER_MAX);
        let asked = self.ask_all(|reply| InboxItem::CorrectTime(may_advance, reply));
        asked.into_iter().try_for_each(|waiting| {
            waiting.and_then(|waiting| waiting.wait_until(until)).unwrap_or(Err(CorrectTimeError::Stopped))
        })
    }
}

impl CoreClient {
    /// See [`Engine::correct_time`].
    pub async fn correct_time(&self, may_advance: bool) -> Result<(), CorrectTimeError> {
        let mut answers = self.ask_cores(|reply| InboxItem::CorrectTime(may_advance, reply)).await;
        answers.resize(self.cores().into(), Err(CorrectTimeError::Stopped));
        answers.into_iter().collect()
    }
}

/// Answers [`InboxItem::CorrectTime`].
pub(super) fn on_core(task: &CoreTask, may_advance: bool) -> Result<(), CorrectTimeError> {
    let (now, time) = clock::now_and_time();
    task.base.turn.notify();
    let corrected = task.with_core(|core| {
        core.set_clock(now, time);
        core.correct_time(now, may_advance)
    });
    corrected.unwrap_or(Err(CorrectTimeError::Stopped))
}
