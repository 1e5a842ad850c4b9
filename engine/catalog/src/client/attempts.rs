//! The attempts of one request, until one reaches the range of its key.

use std::sync::Arc;
use std::time::{Duration, Instant};

use logdrive_formats::api::{
    Action, Answer, CallError, CallOutcome, Caller, Error, ReadPolicy, Request, Wait,
};
use logdrive_net::GroupCall;
use logdrive_shard::{GroupId, NodeId};

use super::draft::Draft;
use super::position::Source;
use super::routes::Route;
use super::{ATTEMPT_MAX, KeyClient, LOOK_UP_MAX};
use crate::LOCAL;
use crate::keys::Keys;
use crate::probe::Probe;

/// An attempt that has ended.
struct Attempt {
    route: Arc<Route>,
    began: Instant,
    result: Result<Answer, CallError>,
}

impl KeyClient<'_> {
    /// Sends a request. Usually the `cached` range answers it, and all else is boxed to keep this future small.
    pub(super) async fn call(
        self,
        cached: Option<Arc<Route>>,
        draft: &dyn Draft,
        deadline: Instant,
        is_repeatable: bool,
    ) -> Result<Answer, CallError> {
        let rest = match cached.filter(|_| self.client.1.is_none() && !self.client.0.service.is_cut_off()) {
            Some(route) => {
                let began = self.client.now();
                match self.start(&route, draft, began, deadline).await {
                    Ok(answer) if answer.group.0 == route.group => return Ok(answer),
                    result => Box::pin(self.go_on(
                        Some(Attempt { route, began, result }),
                        draft,
                        deadline,
                        is_repeatable,
                    )),
                }
            }
            None => Box::pin(self.go_on(None, draft, deadline, is_repeatable)),
        };
        rest.await
    }

    #[inline]
    fn start(self, route: &Route, draft: &dyn Draft, began: Instant, deadline: Instant) -> GroupCall {
        let times = self.times(began, deadline);
        self.client.0.any.search_group(GroupId(route.group), &route.members, draft.to_request(), times)
    }

    /// How long an attempt searches for a leader, and how long it may take.
    #[inline]
    fn times(self, began: Instant, deadline: Instant) -> [Duration; 2] {
        let left = deadline.saturating_duration_since(began);
        [left.min(self.client.patience(ATTEMPT_MAX)), left]
    }

    /// Completes a call, and corrects the cache if it went a longer way.
    async fn go_on(
        self,
        first: Option<Attempt>,
        request: &dyn Draft,
        deadline: Instant,
        is_repeatable: bool,
    ) -> Result<Answer, CallError> {
        let position = self.client.1.as_ref().map(|position| (position, self.client.0.any.history()));
        let (asked, answer) = self.send_after(first, request, deadline, is_repeatable).await?;
        // Of the many calls that meet a split, the later ones must not undo what the first has learnt.
        let is_known = || self.client.cached(self.key).is_some_and(|route| route.group == answer.group.0);
        if (asked.group != answer.group.0 || !asked.keys.contains(self.key)) && !is_known() {
            self.client.routes_mut().forget(&asked);
            Box::pin(self.learn_from(&answer, request.head(), deadline)).await;
        }
        if let Some((position, history)) = position {
            // Any range that has ever had the key has had its whole partition.
            let route =
                Some(asked).filter(|it| it.keys.contains(self.key)).or_else(|| self.client.cached(self.key));
            let (all, latest) = (Keys::default(), self.client.0.any.history());
            let keys = route.as_ref().map_or(&all, |route| &route.keys);
            // It may have run in either history.
            for history in Some(latest).filter(|latest| *latest != history).into_iter().chain([history]) {
                position.on_write(keys, Source(history, answer.group.0), answer.index);
            }
        }
        Ok(answer)
    }

    /// Asks the group that has answered for its keys.
    async fn learn_from(self, answer: &Answer, request: &Request, deadline: Instant) {
        let served = self.client.0.any.for_group(answer.group).via(&[answer.node, NodeId::NONE]);
        let policy = if may_be_stale(request) { LOCAL } else { ReadPolicy::Linearizable };
        let probe = Request::read(policy, Probe::Locate { key: self.key }.encode());
        let patience =
            self.client.share_of(deadline, LOOK_UP_MAX).saturating_duration_since(self.client.now());
        if let Ok(located) = served.call(probe, patience).await {
            self.client.learn(&located);
        }
    }

    /// Tries routes until one leads to the key. Returns that route, and the answer.
    pub(super) async fn send(
        self,
        draft: &dyn Draft,
        deadline: Instant,
        is_repeatable: bool,
    ) -> Result<(Arc<Route>, Answer), CallError> {
        self.send_after(None, draft, deadline, is_repeatable).await
    }

    async fn send_after(
        self,
        mut first: Option<Attempt>,
        draft: &dyn Draft,
        deadline: Instant,
        is_repeatable: bool,
    ) -> Result<(Arc<Route>, Answer), CallError> {
        let request = draft.head();
        let (mut below, mut is_in_doubt) = (None, false);
        loop {
            let Attempt { route, began, result } = if let Some(first) = first.take() {
                first
            } else {
                let mut route = self.client.route(self.key, below.as_ref(), deadline).await;
                if self.client.0.service.is_cut_off() && !may_be_stale(request) && below.is_none() {
                    let outcome = if is_in_doubt { CallOutcome::Unknown } else { CallOutcome::NeverRan };
                    let checked = Box::pin(self.client.check_reach(self.key, &mut route, deadline)).await;
                    checked
                        .map_err(|failure| CallError::with_outcome(failure.group, failure.error, outcome))?;
                }
                let began = self.client.now();
                let result = self.start(&route, draft, began, deadline).await;
                Attempt { route, began, result }
            };
            let mut failure = match result {
                Ok(answer) => return Ok((route, answer)),
                Err(failure) => failure,
            };
            if is_in_doubt && failure.outcome == CallOutcome::NeverRan {
                failure.outcome = CallOutcome::Unknown;
            }
            is_in_doubt |= failure.outcome == CallOutcome::Unknown && request.is_command();
            if has_reached_range(&failure) {
                return Err(failure);
            }
            let is_gone = failure.error == Error::NoSuchGroup && route.group != 1;
            let [patience, _] = self.times(began, deadline);
            let has_timed_out = self.client.now().duration_since(began) >= patience.mul_f32(0.9);
            let may_repeat = is_repeatable || failure.outcome == CallOutcome::NeverRan;
            if is_gone || has_timed_out {
                self.client.routes_mut().forget(&route);
            }
            if !(is_gone || has_timed_out) || !may_repeat || self.client.now() >= deadline {
                return Err(failure);
            }
            // While a node is down, a group that was merged cannot be told from one without a leader. So its lower neighbour takes turns
            // with it, unless that may be beyond a cut.
            below = (is_gone || (below.is_none() && !self.client.0.service.is_cut_off()))
                .then(|| route.keys.start.clone());
        }
    }
}

/// Whether a replica can serve it without its leader.
fn may_be_stale(request: &Request) -> bool {
    matches!(request.action, Action::Read { policy: ReadPolicy::Local { .. } | ReadPolicy::Bounded { .. } })
}

/// Whether the route was right, however long the call took. Another attempt would repeat its work.
fn has_reached_range(failure: &CallError) -> bool {
    match failure.waited_for {
        Some(Wait::Query(_) | Wait::LostNode(_)) => true,
        Some(Wait::Admission(_, why)) => why.is_overload(),
        _ => failure.error == Error::QueryFailed || failure.outcome == CallOutcome::Ran,
    }
}
