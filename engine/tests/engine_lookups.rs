//! A name service that does not answer for one node.

use std::ffi::{CStr, c_char, c_int};
use std::sync::RwLock;
use std::sync::atomic::{AtomicU32, Ordering};

use libc::addrinfo;
use logdrive_testkit::threads::Cluster;
use logdrive_testkit_base::wait::wait_for;

const DEAD_HOST: &str = "dead.invalid";
/// Lookups of the dead host hang while this is locked.
static OUTAGE: RwLock<()> = RwLock::new(());
static DEAD_LOOKUPS: AtomicU32 = AtomicU32::new(0);

type GetAddrInfo =
    unsafe extern "C" fn(*const c_char, *const c_char, *const addrinfo, *mut *mut addrinfo) -> c_int;

/// Replaces the C library's function in this program, and passes on all other names.
#[unsafe(no_mangle)]
unsafe extern "C" fn getaddrinfo(
    host: *const c_char,
    service: *const c_char,
    hints: *const addrinfo,
    found: *mut *mut addrinfo,
) -> c_int {
    // SAFETY: a host is null or a terminated string.
    if !host.is_null() && unsafe { CStr::from_ptr(host) }.to_bytes() == DEAD_HOST.as_bytes() {
        DEAD_LOOKUPS.fetch_add(1, Ordering::Relaxed);
        drop(OUTAGE.read());
        return libc::EAI_AGAIN;
    }
    // SAFETY: the next function of this name is the C library's, which has this signature and the same contract.
    unsafe {
        let real = libc::dlsym(libc::RTLD_NEXT, c"getaddrinfo".as_ptr());
        std::mem::transmute::<*mut libc::c_void, GetAddrInfo>(real)(host, service, hints, found)
    }
}

#[test]
fn lookup_that_hangs_for_a_dead_node_delays_neither_quorum_nor_shutdown() {
    let _outage = OUTAGE.write().unwrap();
    let mut cluster = Cluster::new(3, 2, 2);
    // Node 1 dials both others, and the dead one first.
    for id in [1, 3] {
        for node in &mut cluster.settings(id).nodes {
            node.peer =
                node.peer.replace("127.0.0.1", if node.node.0 == 2 { DEAD_HOST } else { "localhost" });
        }
    }
    cluster.start_node(1);
    wait_for("the lookup", || (DEAD_LOOKUPS.load(Ordering::Relaxed) > 0).then_some(()));
    cluster.start_node(3);
    (1..=2).for_each(|group| cluster.set(group, "a", "committed by two of three"));
    [1, 3].into_iter().for_each(|id| cluster.shutdown(id));
    assert!(DEAD_LOOKUPS.load(Ordering::Relaxed) <= 2, "a node has one lookup in flight for each peer");
}
