//! The script cache for EVALSHA, keyed by digest. As in Redis, it is local to the node and lost on restart; clients resend
//! missing scripts.
//!
//! Each core remembers the digests that it has found, so that running a script takes no lock that cores share.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError};

use sha1::{Digest as _, Sha1};

use crate::script_request::Digest;

pub(super) const NO_SCRIPT: &str = "NOSCRIPT No matching script. Please use EVAL.";

/// The cache's total size. Beyond it, the oldest scripts are evicted.
const BYTES_MAX: usize = 16 << 20;

/// The maximum number of scripts.
const TEXTS_MAX: usize = 10_000;

#[derive(Default)]
struct Store {
    texts: BTreeMap<Digest, Arc<[u8]>>,
    /// Oldest first.
    ages: VecDeque<Digest>,
    bytes: usize,
}

static STORE: LazyLock<Mutex<Store>> = LazyLock::new(Mutex::default);

/// Counts the times that scripts were removed. It changes under the lock.
static REMOVALS: AtomicU64 = AtomicU64::new(0);

thread_local! {
    /// A count of removals, and digests that were in the store after it.
    static FOUND: RefCell<(u64, BTreeSet<Digest>)> = const { RefCell::new((0, BTreeSet::new())) };
}

fn store() -> MutexGuard<'static, Store> {
    // No code panics while holding this lock.
    STORE.lock().unwrap_or_else(PoisonError::into_inner)
}

pub(super) fn digest_of(text: &[u8]) -> Digest {
    Sha1::digest(text).into()
}

/// Caches a script.
pub(super) fn add(digest: Digest, text: &[u8]) {
    let mut store = store();
    if !store.texts.contains_key(&digest) {
        store.bytes += text.len();
        store.texts.insert(digest, text.into());
        store.ages.push_back(digest);
        while store.bytes > BYTES_MAX && store.texts.len() > 1 || store.texts.len() > TEXTS_MAX {
            let Some(oldest) = store.ages.pop_front() else { break };
            store.bytes -= store.texts.remove(&oldest).map_or(0, |text| text.len());
            REMOVALS.fetch_add(1, Ordering::Release);
        }
    }
}

pub(super) fn contains(digest: Digest) -> bool {
    FOUND.with_borrow_mut(|(removals, found)| {
        let latest = REMOVALS.load(Ordering::Acquire);
        if std::mem::replace(removals, latest) != latest {
            found.clear();
        }
        found.contains(&digest) || (store().texts.contains_key(&digest) && found.insert(digest))
    })
}

pub(super) fn text_of(digest: Digest) -> Option<Arc<[u8]>> {
    store().texts.get(&digest).cloned()
}

pub(super) fn forget_all() {
    let mut store = store();
    *store = Store::default();
    REMOVALS.fetch_add(1, Ordering::Release);
}

pub(super) fn hex(digest: Digest) -> String {
    digest.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Parses a hexadecimal digest in either case.
pub(super) fn read_hex(text: &[u8]) -> Option<Digest> {
    let digit = |byte: u8| char::from(byte).to_digit(16).map(|digit| digit as u8);
    let (pairs, rest) = text.as_chunks::<2>();
    let bytes = pairs.iter().map(|[high, low]| Some(digit(*high)? << 4 | digit(*low)?));
    let bytes: Vec<u8> = bytes.collect::<Option<_>>()?;
    if rest.is_empty() { bytes.try_into().ok() } else { None }
}
