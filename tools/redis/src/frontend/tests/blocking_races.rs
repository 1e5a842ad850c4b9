//! Random interleavings of waiters on two cores.

use proptest::prelude::*;

use super::blocking::{apply, settle};
use super::*;

const KEYS: [&str; 2] = ["{t}a", "{t}b"];

/// A client that may still be waiting.
struct Waiter {
    core: usize,
    key: u32,
    /// A range of [`KEYS`].
    lists: std::ops::Range<usize>,
    has_timeout: bool,
}

struct Race {
    fixture: Fixture,
    core: usize,
    waiters: Vec<Waiter>,
    /// By core: a probe that has run, and whose completion is still on its way.
    delayed: [Option<(u64, Vec<u8>)>; 2],
}

impl Race {
    fn step(&mut self, action: u8, choice: usize) {
        let (fixture, list) = (&mut self.fixture, KEYS[choice % 2]);
        match action {
            0..=2 => {
                let (lists, has_timeout) = ([0..1, 1..2, 0..2][choice % 3].clone(), choice.is_multiple_of(5));
                let (key, names) = (fixture.connect(), KEYS[lists.clone()].join(" "));
                let (timeout, count) = (if has_timeout { 0.02 } else { 0.0 }, 1 + choice / 128);
                fixture.send(key, format!("BLMPOP {timeout} {} {names} LEFT COUNT {count}\r\n", lists.len()));
                self.waiters.push(Waiter { core: self.core, key, lists, has_timeout });
            }
            3..=4 => apply(fixture, &format!("RPUSH {list}{}", " v".repeat(1 + choice % 3))),
            5 => apply(fixture, &format!("{} {list}", if choice < 200 { "LPOP" } else { "DEL" })),
            6 => {
                if let Some(at) = self.waiters.iter().position(|it| it.core == self.core && choice < 99) {
                    fixture.frontend.close(self.waiters.remove(at).key);
                }
            }
            7 => fixture.pass(10),
            8..=10 => self.switch(),
            11..=14 => fixture.resume(),
            _ => match fixture.asked().first() {
                _ if self.delayed[self.core].is_some() => self.deliver(),
                None => {}
                Some(_) if choice < 20 => fixture.fail(0, BUSY),
                Some(request) if request.policy.is_some() => {
                    self.delayed[self.core] = Some(fixture.run_query(0))
                }
                Some(_) => fixture.answer(0),
            },
        }
    }

    fn deliver(&mut self) {
        if let Some((token, reply)) = self.delayed[self.core].take() {
            self.fixture.frontend.on_answer(self.fixture.now, token, Ok(logdrive_shard::LogIndex(0)), &reply);
        }
    }

    fn switch(&mut self) {
        self.fixture.switch_core();
        self.core ^= 1;
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn nobody_is_left_waiting_for_a_list_with_elements(steps in prop::collection::vec((0..21u8, 0..256usize), 0..150)) {
        let mut race = Race { fixture: Fixture::on_two_cores(), core: 0, waiters: Vec::new(), delayed: [None, None] };
        steps.into_iter().for_each(|(action, choice)| race.step(action, choice));
        // At worst each waiter hands over to the other core.
        for _ in 0..2 * race.waiters.len() + 8 {
            race.deliver();
            race.fixture.pass(10);
            settle(&mut race.fixture);
            race.switch();
        }
        for waiter in std::mem::take(&mut race.waiters) {
            if waiter.core != race.core {
                race.switch();
            }
            if race.fixture.received(waiter.key).is_empty() {
                prop_assert!(!waiter.has_timeout);
                let reader = race.fixture.connect();
                prop_assert_eq!(race.fixture.ask(reader, &format!("EXISTS {}", KEYS[waiter.lists].join(" "))), ":0\r\n");
            }
        }
    }
}
