//! Shrinks a failing list of faults by delta debugging (Zeller and Hildebrandt, "Simplifying and isolating
//! failure-inducing input", 2002).

/// Removes faults while the list still fails, until removing any single one makes it pass. The number of
/// calls to `fails` is usually logarithmic in the list's length, and quadratic at worst. A list that does not
/// fail is returned unchanged.
pub fn minimise<T: Clone>(faults: &[T], mut fails: impl FnMut(&[T]) -> bool) -> Vec<T> {
    let mut left = faults.to_vec();
    if left.is_empty() || !fails(&left) {
        return left;
    }
    let mut parts = 2usize;
    while !left.is_empty() {
        let size = left.len().div_ceil(parts);
        let mut shorter = None;
        for from in (0..left.len()).step_by(size) {
            let to = (from + size).min(left.len());
            let rest: Vec<T> = left[..from].iter().chain(&left[to..]).cloned().collect();
            if fails(&rest) {
                shorter = Some(rest);
                break;
            }
        }
        match shorter {
            Some(rest) => {
                left = rest;
                parts = parts.saturating_sub(1).max(2);
            }
            None if size == 1 => break,
            None => parts = (parts * 2).min(left.len()),
        }
    }
    left
}
