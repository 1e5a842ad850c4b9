//! `math.random`. Lua's own shares its state with the whole process. This one is POSIX's `lrand48`, so a seed gives the same numbers as
//! in Redis.

use crate::scripts::lua::{Error, Function, Index, Result, Stack};

pub(super) const FUNCTIONS: &[(&str, Function)] = &[("random", random), ("randomseed", seed)];

const MULTIPLIER: u64 = 0x5_deec_e66d;
const INCREMENT: u64 = 11;
/// The low bits of the state after seeding.
const SEED_SUFFIX: u64 = 0x330e;
const RANGE: u64 = i32::MAX as u64;

fn random(stack: &mut Stack<'_>) -> Result<Index> {
    let state = stack.session.random.get().wrapping_mul(MULTIPLIER).wrapping_add(INCREMENT) % (1 << 48);
    stack.session.random.set(state);
    let fraction = ((state >> 17) % RANGE) as f64 / RANGE as f64;
    let bound = |n| stack.integer_argument(n).map(|bound| f64::from(bound as i32));
    let (low, high) = match stack.top() {
        0 => return stack.push_number(fraction).map(|_| 1),
        1 => (1.0, bound(1)?),
        2 => (bound(1)?, bound(2)?),
        _ => return Err(Error::new("wrong number of arguments")),
    };
    if low > high {
        return Err(Error::Argument(stack.top(), "interval is empty".into()));
    }
    stack.push_number((fraction * (high - low + 1.0)).floor() + low).map(|_| 1)
}

fn seed(stack: &mut Stack<'_>) -> Result<Index> {
    stack.session.random.set(u64::from(stack.integer_argument(1)? as u32) << 16 | SEED_SUFFIX);
    Ok(0)
}
