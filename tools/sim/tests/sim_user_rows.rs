//! A user's machine over rows.

use std::sync::atomic::{AtomicU8, Ordering};

use logdrive_rows::{Error, Machine, Rows, RowsMut};
use logdrive_sim::{Random, Simulation};

/// Keeps each user's last item, and beside it what the closure returns.
struct Carts<F>(F);

impl<F: Fn() -> u8 + Send + Sync + 'static> Machine for Carts<F> {
    const VERSION: u32 = 1;

    fn version_of(&self, _: &[u8]) -> Option<u32> {
        Some(1)
    }

    fn apply(&self, key: &[u8], item: &[u8], rows: &mut RowsMut<'_>) -> Result<Vec<u8>, Error> {
        let before = rows.get(key)?.unwrap_or_default();
        rows.put(key, &[item, &rows.time().to_le_bytes()].concat())?;
        rows.put(&[key, b"/note"].concat(), &[self.0()])?;
        if before.starts_with(item) { Err(Error::rejected("it is in the cart")) } else { Ok(before) }
    }

    fn query(&self, key: &[u8], _: &[u8], rows: &Rows<'_>) -> Result<Vec<u8>, Error> {
        Ok(rows.get(key)?.unwrap_or_default())
    }

    fn partition<'k>(&self, key: &'k [u8]) -> &'k [u8] {
        key.split_inclusive(|byte| *byte == b'/').next().unwrap_or(key)
    }
}

fn request(random: &mut Random) -> (String, [u8; 1]) {
    (format!("user{}/cart", random.below(20)), [random.below(4) as u8])
}

#[test]
#[ignore = "long"]
fn sound_machine_passes_through_splits_and_shortages() {
    let simulation = Simulation::on_rows(|| Carts(|| 0), request).row_queries(request).shortages();
    let paths = simulation.run_seeds(0..4).unwrap().paths();
    for wanted in ["groups split", "requests for keys that moved", "writes refused for lack of memory"] {
        assert!(paths.iter().any(|(path, count)| *path == wanted && *count > 0), "{wanted}");
    }
}

#[test]
fn apply_that_reads_a_clock_is_found() {
    static CLOCK: AtomicU8 = AtomicU8::new(0);
    let simulation = Simulation::on_rows(|| Carts(|| CLOCK.fetch_add(1, Ordering::Relaxed)), request);
    assert_eq!(simulation.run_seeds(0..5).unwrap_err().violation.assertion, "the machine is deterministic");
}

#[test]
fn state_outside_the_rows_is_found() {
    let machine = || {
        let count = AtomicU8::new(0);
        Carts(move || count.fetch_add(1, Ordering::Relaxed))
    };
    let failure = Simulation::on_rows(machine, request).run_seeds(0..5).unwrap_err();
    assert_eq!(failure.violation.assertion, "replicas match a sequential replay", "{failure}");
}
