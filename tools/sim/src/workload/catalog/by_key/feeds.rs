//! Consumers of span feeds. Each saves its token now and then, is dropped, and resumes on any node.

use std::cell::RefCell;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use logdrive_catalog::{Feed, FeedChange, FeedError, FeedOptions, FeedToken, Keys};
use logdrive_rows::wire::{self, Change, Command};

use super::program::{Consumer, Program, Progress};
use crate::check::{CheckResult, Violation, ensure};
use crate::machine::keys::{KEYS, ordered_name};
use crate::machine::rows::Write;
use crate::plan::inputs::RowsBug;
use crate::random::chance;
use crate::workload::programs::builtin::{LONG, patience, pause};

const EXACT: &str = "a span feed delivers each write once and in order";
const KEPT: &str = "a span feed is lost only for a reason";

/// A feed that is silent for this long has caught up, or is cut off.
const SILENCE: Duration = Duration::from_millis(200);

pub(super) async fn consume(mut program: Program) -> CheckResult {
    let is_free = |(_, consumer): &(usize, &Rc<_>)| Rc::strong_count(consumer) == 1;
    let free =
        program.saved.borrow().consumers.iter().enumerate().find(is_free).map(|(n, it)| (n, it.clone()));
    let Some((number, consumer)) = free else { return Ok(()) };
    if consumer.borrow().is_none() {
        consumer.replace(begin(&mut program, format!("consumer {number}")).await);
    }
    let Some((mut feed, mut progress)) = resume(&program, &consumer).await? else { return Ok(()) };
    for _ in 0..=program.random.below(6) {
        for _ in 0..program.random.below(64) {
            match program.within(SILENCE, feed.next()).await {
                Some(Ok(change)) => progress.on_change(&program, &change)?,
                Some(Err(error)) => return on_error(&program, &consumer, error, false),
                None => break,
            }
        }
        if program.bug == Some(RowsBug::EarlyTokens) {
            _ = program.within(SILENCE, feed.next()).await;
        }
        let token = feed.token();
        if !chance(&mut program.random, 4) {
            consumer.replace(Some((token.to_bytes(), progress.clone())));
            if chance(&mut program.random, 2) {
                let patience = patience(&mut program.random);
                _ = feed.ack_by(&token, program.deadline(patience)).await;
            }
        }
    }
    // The consumer waits, and dies before it has saved what it gets.
    if let Some(Ok(change)) = program.within(SILENCE, feed.next()).await {
        progress.on_change(&program, &change)?;
    }
    program.mark("by key: feeds resumed at a bookmark", feed.has_used_bookmark());
    drop(feed);
    // Ranges change while nobody reads.
    let pause_ms = [1, 300, 1_500][program.random.below(3) as usize];
    pause(&program.client, &mut program.random, pause_ms).await;
    Ok(())
}

/// In the healed cluster, each feed delivers all the remaining writes and nothing more, or says that it is lost.
pub(super) async fn drain_all(program: &Program) -> CheckResult {
    let consumers = program.saved.borrow().consumers.clone();
    for consumer in consumers {
        let Some((mut feed, mut progress)) = resume(program, &consumer).await? else { continue };
        loop {
            let behind = progress
                .span
                .clone()
                .find(|key| program.executed(*key, <[Write]>::len) > *progress.passed[*key as usize].end());
            match program.within(if behind.is_some() { LONG } else { SILENCE }, feed.next()).await {
                Some(Ok(change)) => progress.on_change(program, &change)?,
                Some(Err(error @ FeedError::Lost { .. })) => {
                    break on_error(program, &consumer, error, true)?;
                }
                end => {
                    ensure(behind.is_none(), "a span feed delivers every write", || {
                        format!("it ends with {end:?} before the last write to key {behind:?}: {progress:?}")
                    })?;
                    break program.mark("by key: feeds read to their end", true);
                }
            }
        }
    }
    Ok(())
}

/// Begins a feed of a random span.
async fn begin(program: &mut Program, name: String) -> Consumer {
    let (start, patience) = (program.any_key() / 2, patience(&mut program.random));
    // Half of the spans have one key, and so are often quiet.
    let span = start..(KEYS as u32).min(start + 1 + program.any_key() * (1 - start % 2));
    let options = options(program, &name, &span);
    let feed = program.ranges.feed_by(options, is_in_span, None, program.deadline(patience)).await.ok()?;
    let passed = std::array::from_fn(|key| 0..=program.executed(key as u32, <[Write]>::len));
    program.mark("by key: feeds begun", true);
    Some((feed.token().to_bytes(), Progress { name, span, passed }))
}

async fn resume(
    program: &Program,
    consumer: &RefCell<Consumer>,
) -> Result<Option<(Feed, Progress)>, Box<Violation>> {
    let Some((token, progress)) = consumer.borrow().clone() else { return Ok(None) };
    let refused = |error: FeedError| Violation::new("a saved token resumes", error.to_string());
    let (token, options) =
        (FeedToken::from_bytes(&token).map_err(refused)?, options(program, &progress.name, &progress.span));
    let feed = program.ranges.feed_by(options, is_in_span, Some(&token), program.deadline(LONG)).await;
    program.mark("by key: feeds resumed", true);
    Ok(Some((feed.map_err(refused)?, progress)))
}

/// A feed may be lost only for the reasons in the manual. The consumer then begins a new one.
fn on_error(
    program: &Program,
    consumer: &RefCell<Consumer>,
    error: FeedError,
    is_healed: bool,
) -> CheckResult {
    let FeedError::Lost { group, .. } = error else { return Ok(()) };
    let reason = match (program.has_roomy_log, program.is_faultless) {
        // A hold keeps at most a quarter of the log, and nothing while that is nearly full.
        (false, _) => "by key: feeds lost in a small log",
        (true, true) => return Err(Violation::new(KEPT, error.to_string()).in_group(group)),
        // The replicas that have the changes may be down.
        (true, false) if !is_healed => {
            program.mark("by key: feeds lost for now", true);
            return Ok(());
        }
        // A replica may have lost its data, or caught up by a snapshot and then led a move. A move may have replaced a voter that was down.
        (true, false) => "by key: feeds lost to faults",
    };
    program.mark(reason, true);
    consumer.replace(None);
    Ok(())
}

fn options(program: &Program, name: &str, span: &Range<u32>) -> FeedOptions {
    let end = ordered_name(span.end);
    let mut options =
        FeedOptions::new(name, &ordered_name(span.start), (span.end < KEYS as u32).then_some(&end[..]));
    (options.filters_only_by_key, options.skipped_bytes_max) = (true, 0);
    if program.bug == Some(RowsBug::NoHolds) {
        options.held_bytes_max = 0;
    }
    options
}

/// The command in a payload, which begins with its attempt's number.
fn command_of(payload: &[u8]) -> Option<Command<'_>> {
    match wire::decode_changes(payload.get(8..)?).ok()?.1[..] {
        [Change::Command(command)] => Some(command),
        _ => None,
    }
}

/// It passes what is no command, so that the check sees it.
fn is_in_span(payload: &[u8], span: &Keys) -> bool {
    command_of(payload).is_none_or(|command| span.contains(command.key))
}

impl Progress {
    fn on_change(&mut self, program: &Program, change: &FeedChange) -> CheckResult {
        let decoded = command_of(&change.payload).and_then(|it| Some((it.key[0], Write::decode(it.body)?.0)));
        let (key, write) = decoded.ok_or_else(|| Violation::new(EXACT, format!("{change:?} is no write")))?;
        let before = program.executed(key.into(), |writes| writes.iter().position(|other| *other == write));
        let passed = &mut self.passed[usize::from(key)];
        let Some(before) = before.filter(|before| passed.contains(before)) else {
            let what = format!(
                "{} has passed {passed:?} writes to key {key}. At {} it gets {write:?}, which ran after {before:?}",
                self.name, change.index
            );
            return Err(Violation::new(EXACT, what).in_group(change.group));
        };
        *passed = before + 1..=before + 1;
        program.mark("by key: changes delivered", true);
        Ok(())
    }
}
